//! Keeps replayed statements out of the schemas on which stand-ins have no privileges.
//!
//! Privileges do not stop two kinds of statements: the replica's role repeats a denied `DROP`, and an extension's script runs
//! as a superuser.

use pgcapture_engine::apply::{conflict::ConflictKind, effects::DroppedObject};

use super::{
    statement::Statement,
    writer::{Abort, Writer},
};
use crate::postgres::apply::ReplayEffects;

const SEE_MANUAL: &str = "see \"Private schemas\" in docs/replicas.md";

impl Writer<'_> {
    /// Returns the private schemas that the statement could change. Call this before it runs, because it can end their privacy.
    pub(super) async fn private_schemas_at_risk(
        &mut self,
        statement: &Statement<'_>,
    ) -> Result<Vec<String>, Abort> {
        let may_intrude = statement.drops.is_some() || statement.tag.ends_with(" EXTENSION");
        if self.stand_ins.is_none() || !may_intrude {
            return Ok(Vec::new());
        }
        Ok(self.session.private_schemas().await?)
    }

    /// Returns the conflict of a statement that has changed one of `schemas`.
    pub(super) async fn change_to_private_schema(
        &mut self,
        tag: &str,
        schemas: &[String],
        replayed: &ReplayEffects,
    ) -> Result<Option<ConflictKind>, Abort> {
        let is_private = |it: &&DroppedObject| schemas.iter().any(|name| it.is_in(name));
        if let Some(object) = replayed.dropped.iter().find(is_private) {
            let what =
                format!("{tag} would drop {object}, which is private to the replica; {SEE_MANUAL}");
            return Ok(Some(ConflictKind::WouldDrop { what }));
        }
        if schemas.is_empty() || !matches!(tag, "ALTER EXTENSION" | "CREATE EXTENSION") {
            return Ok(None);
        }
        let schema = self.session.schema_with_extension(schemas).await?;
        Ok(schema.map(|it| ConflictKind::Ddl {
            what: format!(
                "{tag} would change schema {it}, which is private to the replica; {SEE_MANUAL}"
            ),
        }))
    }
}
