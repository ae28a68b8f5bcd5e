//! Keeps replayed statements from changing the replica's private schemas, and from dropping objects that no stand-in owns.
//!
//! The stand-ins' privileges are not enough for that. The replica's role repeats a denied `DROP` and a superuser's denied
//! statement, and an extension's script runs as a superuser.

use pgcapture_engine::apply::{
    conflict::ConflictKind,
    local_objects::{LocalObject, Lookups},
    private_schemas::changed_schemas,
    stand_ins::altered_tables,
};

use super::{
    statement::{Attempt, Statement},
    writer::{Abort, Writer},
};
use crate::postgres::apply::ReplayEffects;

/// The replica's own objects that a statement might change, as they were before it ran.
#[derive(Default)]
pub(super) struct OwnObjects {
    /// The private schemas, if the statement can put an extension into one that it does not name.
    private_schemas: Vec<String>,
    drops: Lookups,
    /// The objects that `drops` names.
    named: Vec<LocalObject>,
}

pub(super) fn private_schema_conflict(tag: &str, schema: &str) -> ConflictKind {
    let what = format!(
        "{tag} would change schema {schema}, which is private to the replica; share the schema or skip the statement, as \
         \"Private schemas\" in docs/replicas.md describes"
    );
    ConflictKind::Ddl { what }
}

impl Writer<'_> {
    /// The handover matches names with the source's current catalog. It misses the objects that its own transaction drops
    /// or renames, so they would count as the replica's.
    fn knows_own_objects(&self, statement: &Statement<'_>) -> bool {
        let stand_ins = self.stand_ins.as_ref();
        stand_ins.is_some_and(|it| it.handover_at != Some(statement.at.lsn))
    }

    /// Returns a private schema that the statement would change.
    pub(super) async fn changed_private_schema(
        &mut self,
        statement: &Statement<'_>,
        attempt: &Attempt,
    ) -> Result<Option<String>, Abort> {
        let Statement {
            tag, sql, effects, ..
        } = *statement;
        if !self.knows_own_objects(statement) {
            return Ok(None);
        }
        let mut schemas = changed_schemas(tag, sql, effects, statement.drops);
        if !schemas.is_empty() {
            self.flush_and_wait().await?;
            schemas = self.session.private_schemas(Some(&schemas)).await?;
        }
        // A captured table that an administrator has created becomes a replicated object now, which shares its schema.
        let tables = effects
            .map(|it| altered_tables(tag, it))
            .unwrap_or_default();
        if let Some((author, setup)) = statement.context.role.as_ref().zip(attempt.setup.as_ref())
            && tables.iter().any(|it| schemas.contains(&it.schema))
        {
            self.ask_source_for_rights(author, Some(&tables), &mut setup.clone())
                .await?;
            schemas = self.session.private_schemas(Some(&schemas)).await?;
        }
        Ok(schemas.into_iter().next())
    }

    /// Call this before the statement runs.
    pub(super) async fn own_objects_at_risk(
        &mut self,
        statement: &Statement<'_>,
    ) -> Result<OwnObjects, Abort> {
        let mut own = OwnObjects::default();
        if !self.knows_own_objects(statement) {
            return Ok(own);
        }
        self.flush_and_wait().await?;
        if statement.tag == "CREATE EXTENSION" {
            own.private_schemas = self.session.private_schemas(None).await?;
        }
        if let Some(drops) = statement.drops {
            own.drops = Lookups::of_drops(drops);
            own.named = self.session.unreplicated_objects(&own.drops).await?;
        }
        Ok(own)
    }

    /// Returns the conflict of a statement that has changed one of the objects in `before`.
    pub(super) async fn change_to_own_objects(
        &mut self,
        tag: &str,
        before: &OwnObjects,
        replayed: &ReplayEffects,
    ) -> Result<Option<ConflictKind>, Abort> {
        if !before.private_schemas.is_empty()
            && let Some(schema) = self
                .session
                .schema_with_extension(&before.private_schemas)
                .await?
        {
            return Ok(Some(private_schema_conflict(tag, &schema)));
        }
        if before.named.is_empty() {
            return Ok(None);
        }
        let left = self.session.unreplicated_objects(&before.drops).await?;
        let has_lost_part = matches!(tag, "DROP POLICY" | "DROP RULE" | "DROP TRIGGER")
            && !replayed.dropped.is_empty();
        let changed = before
            .named
            .iter()
            .find(|it| has_lost_part || !left.contains(it));
        Ok(changed.map(|it| ConflictKind::WouldDrop {
            what: format!(
                "{tag} would drop or change {}, which is not a stand-in; if that is your copy of the source's object, make \
                 pgcapture_replay its owner",
                it.description
            ),
        }))
    }
}
