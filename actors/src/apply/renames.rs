//! Gives objects the names that they had on the source when a replayed statement ran.
//!
//! [`pgcapture_engine::apply::renames`] explains how a rename can overtake a statement.

use pgcapture_engine::{
    apply::{
        conflict::ConflictKind,
        fallback::is_undefined,
        renames::{Mentions, Move, NameChange, Rename, Step},
    },
    checkpoint::Checkpoint,
    lsn::PgTime,
};
use tracing::debug;

use super::{
    row_by_row::redacted,
    statement::{Attempt, Statement},
    writer::{Abort, Writer},
};
use crate::postgres::ServerError;

/// The renames that are undone for one statement.
#[derive(Default)]
pub(super) struct Undone {
    count: usize,
    /// The statements that restore the current names, in reverse order.
    reversals: Vec<Attempt>,
}

impl Undone {
    /// Returns how many of the latest renames have been undone or passed over.
    pub(super) const fn count(&self) -> usize {
        self.count
    }
}

/// A move that is about to be replayed.
pub(super) struct PendingMove {
    statement: Move,
    /// The schema of each object that has the moved object's name.
    schemas: Vec<String>,
}

impl Writer<'_> {
    /// Returns what [`Self::record_rename`] needs if the statement moves an object to another schema.
    pub(super) async fn before_move(&mut self, sql: &str) -> Result<Option<PendingMove>, Abort> {
        let Some(statement) = Move::parse(sql) else {
            return Ok(None);
        };
        self.flush_and_wait().await?;
        let schemas = self.session.schemas_with(&statement.object_name()).await?;
        Ok(Some(PendingMove { statement, schemas }))
    }

    /// Remembers a replayed statement if it has renamed or moved an object.
    pub(super) async fn record_rename(
        &mut self,
        at: Checkpoint,
        attempt: &Attempt,
        pending: Option<PendingMove>,
    ) -> Result<(), Abort> {
        let change = match pending {
            Some(PendingMove { statement, schemas }) => {
                let after = self.session.schemas_with(&statement.object_name()).await?;
                statement.into_change(&schemas, &after)
            }
            None => NameChange::of_rename(&attempt.sql),
        };
        if let Some(change) = change {
            self.renames
                .record(at, change, &attempt.context, attempt.setup.as_ref());
        }
        Ok(())
    }

    /// Remembers an omitted statement if it renames or moves an object.
    pub(super) fn record_omitted_rename(&mut self, at: Checkpoint, attempt: &Attempt) {
        if let Some(change) = NameChange::of_omitted(&attempt.sql) {
            self.renames
                .record(at, change, &attempt.context, attempt.setup.as_ref());
        }
    }

    /// Returns the renames that may have committed after the statement ran, the latest first.
    pub(super) fn concurrent_renames(
        &self,
        statement: &Statement<'_>,
    ) -> impl Iterator<Item = &Rename> {
        let began = statement.effects.and_then(|it| it.began).into_iter();
        began.flat_map(|began| self.renames.committed_since(PgTime(began)))
    }

    /// Ends the source transaction, and stores its renames in the replica's transaction.
    pub(super) fn commit_renames(&mut self, commit_time: PgTime) -> Result<(), Abort> {
        let renames = self.renames.end_transaction(commit_time);
        if !renames.is_empty() && self.options.upstream.is_some() {
            self.session.store_renames(&self.options.id, &renames)?;
        }
        Ok(())
    }

    /// Undoes the renames that committed after the statement ran and can change its meaning. The statement could otherwise
    /// succeed on another object that now has one of their old names. Returns the reason if it must not run.
    pub(super) async fn undo_later_renames(
        &mut self,
        statement: &Statement<'_>,
        attempt: &Attempt,
        undone: &mut Undone,
    ) -> Result<Option<String>, Abort> {
        let Some(ended) = statement.effects.and_then(|it| it.ended).map(PgTime) else {
            return Ok(None);
        };
        let mentions = Mentions::of(&attempt.sql);
        let renames = match self.renames.affecting(&mentions, ended) {
            Ok(renames) => renames,
            Err(error) => return Ok(Some(error.to_string())),
        };
        for rename in renames {
            undone.count += 1;
            if let Err(error) = self.try_undo(&rename, undone).await?
                && rename.blocks(&mentions, &error.sqlstate)
                && statement.effects.is_none_or(|it| rename.may_be_used_by(it))
            {
                return Ok(Some(format!(
                    "cannot undo `{rename}`, which committed after the statement ran: {}",
                    redacted(&error)
                )));
            }
        }
        Ok(None)
    }

    /// Undoes one more rename that may have committed after the statement ran. Returns whether that has succeeded. After a
    /// failure, the caller reports the statement's own error.
    pub(super) async fn undo_rename(
        &mut self,
        statement: &Statement<'_>,
        undone: &mut Undone,
    ) -> Result<bool, Abort> {
        loop {
            let next = self.concurrent_renames(statement).nth(undone.count);
            let Some(rename) = next.cloned() else {
                return Ok(false);
            };
            match self.try_undo(&rename, undone).await? {
                Ok(()) => {
                    undone.count += 1;
                    return Ok(true);
                }
                // The renamed object has been dropped.
                Err(error) if is_undefined(&error.sqlstate) => undone.count += 1,
                Err(error) => {
                    let (log, error) = (&self.options.id, redacted(&error));
                    debug!(log, error, "cannot undo a concurrent rename");
                    return Ok(false);
                }
            }
        }
    }

    async fn try_undo(
        &mut self,
        rename: &Rename,
        undone: &mut Undone,
    ) -> Result<Result<(), Box<ServerError>>, Abort> {
        let Err(error) = self.take_step(rename, rename.undo(), undone).await? else {
            return Ok(Ok(()));
        };
        let Some(step) = rename.remedy(&error.sqlstate) else {
            return Ok(Err(error));
        };
        match self.take_step(rename, step, undone).await? {
            Ok(()) => self.take_step(rename, rename.undo(), undone).await,
            Err(error) => Ok(Err(error)),
        }
    }

    /// Gives the objects their current names back.
    pub(super) async fn redo_renames(
        &mut self,
        at: Checkpoint,
        undone: Undone,
    ) -> Result<(), Abort> {
        for attempt in undone.reversals.iter().rev() {
            if let Err(error) = self.rename(attempt).await? {
                let what = format!("repeating a concurrent rename: {}", redacted(&error));
                self.handle_ddl_conflict(at, ConflictKind::Ddl { what })
                    .await?;
            }
        }
        Ok(())
    }

    async fn take_step(
        &mut self,
        rename: &Rename,
        step: Step,
        undone: &mut Undone,
    ) -> Result<Result<(), Box<ServerError>>, Abort> {
        let attempt = |sql| Attempt {
            sql,
            context: rename.context.clone(),
            setup: rename.setup.clone(),
            ..Attempt::default()
        };
        let result = self.rename(&attempt(step.sql)).await?;
        if result.is_ok() {
            undone.reversals.push(attempt(step.reverse_sql));
        }
        Ok(result)
    }

    async fn rename(&mut self, attempt: &Attempt) -> Result<Result<(), Box<ServerError>>, Abort> {
        let renamed = Box::pin(self.try_ddl(attempt)).await?;
        if renamed.is_ok() {
            self.release_savepoint().await?;
        }
        Ok(renamed.map(drop))
    }
}
