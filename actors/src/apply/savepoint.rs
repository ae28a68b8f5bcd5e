//! Runs one attempt at a DDL statement inside a savepoint, so that a rejected attempt leaves the transaction usable.

use pgcapture_engine::apply::fallback::{is_transient, is_undefined};

use super::{
    row_by_row::{RELEASE_SAVEPOINT, SAVEPOINT},
    statement::Attempt,
    writer::{Abort, Writer},
};
use crate::postgres::{PgError, ServerError, apply::ReplayEffects};

impl Writer<'_> {
    /// Flushes the buffered changes and restores the hooks that were disabled for them.
    pub(super) async fn begin_ddl(&mut self) -> Result<(), Abort> {
        self.open();
        self.flush_and_wait().await?;
        self.session.unmute();
        self.flush_and_wait().await
    }

    pub(super) async fn savepoint(&mut self) -> Result<(), Abort> {
        self.session.run(SAVEPOINT);
        self.flush_and_wait().await
    }

    /// Releases the savepoint, keeping its changes.
    pub(super) async fn release_savepoint(&mut self) -> Result<(), Abort> {
        self.session.run(RELEASE_SAVEPOINT);
        self.flush_and_wait().await?;
        self.session.deallocate_prepared().await?;
        self.forget_tables();
        Ok(self.session.remember_new_hooks().await?)
    }

    /// Rolls back to the savepoint. Also discards the prepared statements, which survive a rollback
    /// and may have been replaced.
    pub(super) async fn undo(&mut self) -> Result<(), Abort> {
        self.roll_back_to_savepoint();
        self.flush_and_wait().await?;
        self.forget_tables();
        Ok(self.session.deallocate_prepared().await?)
    }

    /// Classifies the result of a statement. A permanent server error rolls the statement back and
    /// becomes the inner error. A transient error becomes the outer error.
    pub(super) async fn undo_if_rejected<T>(
        &mut self,
        result: Result<T, PgError>,
    ) -> Result<Result<T, Box<ServerError>>, Abort> {
        match result {
            Ok(value) => Ok(Ok(value)),
            Err(PgError::Server(error)) if !is_transient(&error.sqlstate) => {
                self.undo().await?;
                Ok(Err(error))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Sets a savepoint and runs a statement. On success the savepoint stays open.
    pub(super) async fn try_ddl(
        &mut self,
        attempt: &Attempt,
    ) -> Result<Result<ReplayEffects, Box<ServerError>>, Abort> {
        self.savepoint().await?;
        if let Some(names) = &attempt.shadowing {
            let checked = self.session.check_shadowing(names).await;
            if let Err(error) = self.undo_if_rejected(checked).await? {
                return Ok(Err(error));
            }
        }
        let hidden = self.session.hide(&attempt.hidden).await;
        match self.undo_if_rejected(hidden).await? {
            Ok(()) => {}
            // An overload's owner has just dropped or renamed it. The statement lacks no object, so the applier starts again.
            Err(error) if is_undefined(&error.sqlstate) => {
                return Err(PgError::Server(error).into());
            }
            Err(error) => return Ok(Err(error)),
        }
        for table in &attempt.marks_stale {
            self.session.mark_stale(table, true).await?;
        }
        if attempt.empties_stale {
            self.session.empty_stale_tables().await?;
        }
        let mut own_triggers = None;
        if let Some(facts) = &attempt.trigger_facts {
            own_triggers = self.session.own_triggers(facts).await?;
        }
        let mut lent = None;
        if let (Some(object), Some(author)) = (&attempt.lent_type, &attempt.context.role) {
            lent = self.session.lend_type(object, author).await?;
        }
        let mut result = Box::pin(self.run_attempt(attempt)).await?;
        if let Some((oid, owner)) = lent.filter(|_| result.is_ok()) {
            self.session.set_type_owner(oid, &owner).await?;
        }
        if let Some(triggers) = own_triggers.filter(|_| result.is_ok()) {
            self.session.restore_triggers(&triggers).await?;
        }
        if let Some(uses) = attempt.uses.as_ref().filter(|_| result.is_ok()) {
            result = self.session.check_used(uses).await.and(result);
        }
        if result.is_ok() {
            result = self
                .session
                .restore_hidden(&attempt.hidden)
                .await
                .and(result);
        }
        self.undo_if_rejected(result).await
    }

    /// Runs a statement with its stand-in's rights, if it has one. The inner result is the statement's.
    async fn run_attempt(
        &mut self,
        attempt: &Attempt,
    ) -> Result<Result<ReplayEffects, PgError>, PgError> {
        let (session, mut loan, mut own_objects) = (&mut self.session, None, Vec::new());
        if let Some(setup) = &attempt.setup {
            session.prepare_stand_ins(setup).await?;
            if let Some(member) = &attempt.context.role {
                loan = Some(session.lend_rights(setup, member).await?);
            }
        }
        if attempt.heir.is_some() {
            own_objects = session.own_objects().await?;
        }
        let result = session
            .run_ddl_in(
                &attempt.sql,
                Some(&attempt.context),
                attempt.is_unrestricted,
            )
            .await;
        if let Some(loan) = loan.filter(|_| result.is_ok()) {
            session.end_loan(loan).await?;
        }
        if let Some(heir) = attempt.heir.as_ref().filter(|_| result.is_ok()) {
            session.give_new_objects(&own_objects, heir).await?;
        }
        Ok(result)
    }
}
