//! Keeps a replayed statement away from the [objects of the replica's other roles](pgcapture_engine::apply::local_objects).
//!
//! These objects are a risk only if the session's role is a superuser.

use pgcapture_engine::apply::{
    conflict::ConflictKind,
    local_objects::{HIDDEN_MAX, LocalObject, Lookups, first_reachable, to_hide},
    stand_in_schedule::Urgency,
};

use super::{
    statement::{Attempt, Statement},
    writer::{Abort, Writer},
};

pub(super) fn local_object_conflict(tag: &str, object: &str) -> ConflictKind {
    let what = format!(
        "{tag} could use or change {object}, and the applier does not trust that role; rename that object if the \
         replica needs the statement, or see \"Objects of other roles\" in docs/replicas.md"
    );
    ConflictKind::Ddl { what }
}

/// Continues the error of a statement with the result of [`Writer::elevation_risk`].
pub(super) fn not_as_superuser(risk: &str) -> String {
    format!(
        "; it is not repeated as a superuser, because {risk}; see \"Roles that replay DDL\" in docs/replicas.md"
    )
}

impl Writer<'_> {
    /// Returns the local objects that the statement could use.
    pub(super) async fn local_objects(
        &mut self,
        statement: &Statement<'_>,
        path: &str,
    ) -> Result<Vec<LocalObject>, Abort> {
        let lookups = Lookups::of(statement.tag, statement.sql, path, statement.effects);
        self.look_up(&lookups).await
    }

    /// Returns the local objects that `lookups` could select.
    pub(super) async fn look_up(&mut self, lookups: &Lookups) -> Result<Vec<LocalObject>, Abort> {
        if self.options.has_owners || !self.session.is_superuser() {
            return Ok(Vec::new());
        }
        self.flush_and_wait().await?;
        Ok(self.session.local_objects(lookups).await?)
    }

    /// Makes the session's role run `attempt` instead of the author's stand-in.
    pub(super) async fn elevate(&mut self, attempt: &mut Attempt) -> Result<(), Abort> {
        attempt.heir = attempt.context.role.take();
        attempt.hidden = to_hide(&self.all_local_overloads().await?);
        if let Some(setup) = &mut attempt.setup
            && !self.session.is_superuser()
        {
            setup.admit_new_owners();
            self.note_for_stand_ins(Some(Urgency::Immediate));
        }
        Ok(())
    }

    /// Returns all local routines and operators.
    async fn all_local_overloads(&mut self) -> Result<Vec<LocalObject>, Abort> {
        if !self.session.is_superuser() {
            return Ok(Vec::new());
        }
        Ok(self.session.local_objects(&Lookups::of_any_call()).await?)
    }

    /// Returns why the statement must not run as the session's role. [`Self::local_objects`] cannot tell, because a function's
    /// body can name an object too.
    pub(super) async fn elevation_risk(
        &mut self,
        may_evaluate: bool,
    ) -> Result<Option<String>, Abort> {
        if self.session.is_superuser()
            && may_evaluate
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
