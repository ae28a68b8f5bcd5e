//! Keeps a replayed statement away from the [objects of the replica's other roles](pgcapture_engine::apply::local_objects).
//!
//! These objects are a risk only if the session's role is a superuser.

use pgcapture_engine::apply::{
    evaluation::may_evaluate,
    local_objects::{HIDDEN_MAX, LocalObject, Lookups, first_reachable, to_hide},
};

use super::{
    statement::Statement,
    writer::{Abort, Writer},
};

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
