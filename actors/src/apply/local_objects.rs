//! Keeps a replayed statement away from the [objects of the replica's other roles](pgcapture_engine::apply::local_objects).
//!
//! These objects are a risk only if the session's role is a superuser.

use pgcapture_engine::apply::{
    conflict::ConflictKind,
    local_objects::{LocalObject, Lookups},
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
    format!("; it is not repeated as a superuser, because {risk}")
}

/// Continues [`not_as_superuser`] in a conflict.
pub(super) const RUN_AS_SUPERUSER: &str = "; run the statement on the replica yourself and then skip it, or see \"Roles that \
     replay DDL\" in docs/replicas.md; pgcapture.ddl_logs on the source has its text";

impl Writer<'_> {
    /// Returns the local objects that the statement could use.
    pub(super) async fn local_objects(
        &mut self,
        statement: &Statement<'_>,
        path: &str,
    ) -> Result<Vec<LocalObject>, Abort> {
        self.look_up(|| Lookups::of(statement.tag, statement.sql, path, statement.effects))
            .await
    }

    /// Returns the local objects that `lookups` could select.
    pub(super) async fn look_up(
        &mut self,
        lookups: impl FnOnce() -> Lookups,
    ) -> Result<Vec<LocalObject>, Abort> {
        if self.options.has_owners || !self.session.is_superuser() {
            return Ok(Vec::new());
        }
        self.flush_and_wait().await?;
        Ok(self.session.local_objects(&lookups()).await?)
    }

    /// Makes the session's role run `attempt` instead of the author's stand-in.
    pub(super) fn elevate(&mut self, attempt: &mut Attempt) {
        attempt.heir = attempt.context.role.take();
        if let Some(setup) = &mut attempt.setup
            && !self.session.is_superuser()
        {
            setup.admit_new_owners();
            self.note_for_stand_ins(Some(Urgency::Immediate));
        }
    }

    /// Returns why the statement must not run as the session's role. [`Self::local_objects`] cannot tell, because a function's
    /// body or an extension's script can name an object too.
    pub(super) async fn elevation_risk(
        &mut self,
        may_evaluate: bool,
    ) -> Result<Option<String>, Abort> {
        if !self.session.is_superuser() {
            return Ok(None);
        }
        let Some(role) = self.session.local_owner().await? else {
            return Ok(None);
        };
        if may_evaluate {
            return Ok(Some(format!("it could run the code of role {role}")));
        }
        let table = self.session.table_with_code_in_key().await?;
        Ok(table.map(|it| {
            format!("the partition key of {it} runs code, which could use an object of role {role}")
        }))
    }
}
