//! Keeps a replayed statement away from the [objects of the replica's other roles](pgcapture_engine::apply::local_objects).
//!
//! These objects are a risk only if the session's role is a superuser.

use pgcapture_engine::apply::{
    conflict::ConflictKind,
    evaluation::may_evaluate,
    local_objects::{HIDDEN_MAX, LocalObject, Lookups, first_reachable, to_hide},
};

use super::{
    statement::Statement,
    writer::{Abort, Writer},
};
use crate::postgres::quote_ident;

pub(super) fn local_object_conflict(tag: &str, object: &str) -> ConflictKind {
    let what = format!(
        "{tag} could use or change {object}, and the applier does not trust that role; rename that object if the \
         replica needs the statement, or see \"Objects of other roles\" in docs/replicas.md"
    );
    ConflictKind::Ddl { what }
}

impl Writer<'_> {
    /// Returns the local objects that the statement could use.
    pub(super) async fn local_objects(
        &mut self,
        statement: &Statement<'_>,
        path: &str,
    ) -> Result<Vec<LocalObject>, Abort> {
        if self.options.has_owners || !self.session.is_superuser() {
            return Ok(Vec::new());
        }
        let lookups = Lookups::of(statement.tag, statement.sql, path, statement.effects);
        self.flush_and_wait().await?;
        Ok(self.session.local_objects(&lookups).await?)
    }

    /// Returns the local objects that a message of the Go program's extension could use, if it runs as the session's role.
    pub(super) async fn local_objects_of_message(
        &mut self,
        tag: &str,
        sql: &str,
    ) -> Result<Vec<LocalObject>, Abort> {
        if !self.options.is_partial_copy() || !self.session.is_superuser() {
            return Ok(Vec::new());
        }
        let path = format!("{}, public", quote_ident(self.options.target.user()));
        let lookups = Lookups::of_message(tag, sql, &path);
        Ok(self.session.local_objects(&lookups).await?)
    }

    /// Returns all local routines and operators.
    pub(super) async fn all_local_overloads(&mut self) -> Result<Vec<LocalObject>, Abort> {
        if !self.session.is_superuser() {
            return Ok(Vec::new());
        }
        Ok(self.session.local_objects(&Lookups::of_any_call()).await?)
    }

    /// Returns why the statement must not run as the session's role. [`Self::local_objects`] cannot tell, because a function's
    /// body can name an object too.
    pub(super) async fn elevation_risk(
        &mut self,
        statement: &Statement<'_>,
    ) -> Result<Option<String>, Abort> {
        if self.session.is_superuser()
            && may_evaluate(statement.tag, statement.sql)
            && let Some(role) = self.session.local_owner().await?
        {
            return Ok(Some(format!("it could run the code of role {role}")));
        }
        let overloads = self.all_local_overloads().await?;
        let exposed = first_reachable(&overloads, &to_hide(&overloads));
        Ok(exposed.map(|it| {
            format!(
                "other roles own more than {HIDDEN_MAX} functions and operators, such as {}",
                it.description
            )
        }))
    }
}
