//! Gives objects the names that they had on the source when a replayed statement ran.
//!
//! [`pgcapture_engine::apply::renames`] explains how a rename can overtake a statement.

use pgcapture_engine::{
    apply::{
        conflict::ConflictKind,
        renames::{Rename, Step},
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

/// The SQLSTATEs for a name that a type or label, a routine, a schema or a sequence already has.
const DUPLICATE_NAME: [&str; 4] = ["42710", "42723", "42P06", "42P07"];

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

impl Writer<'_> {
    /// Returns the renames that may have committed after the statement ran, the latest first.
    pub(super) fn concurrent_renames(
        &self,
        statement: &Statement<'_>,
    ) -> impl Iterator<Item = &Rename> {
        let began = statement.effects.and_then(|it| it.began).into_iter();
        began.flat_map(|began| self.renames.committed_since(PgTime(began)))
    }

    /// Undoes the renames that certainly committed after the statement ran. It could otherwise succeed on another object that
    /// now has one of their old names. A rename that cannot be undone is passed over, because its object has usually been dropped.
    pub(super) async fn undo_later_renames(
        &mut self,
        statement: &Statement<'_>,
        undone: &mut Undone,
    ) -> Result<(), Abort> {
        let ended = statement.effects.and_then(|it| it.ended);
        let count = ended.map_or(0, |it| self.renames.committed_since(PgTime(it)).count());
        for index in 1..=count {
            self.undo_rename(statement, undone).await?;
            undone.count = index;
        }
        Ok(())
    }

    /// Undoes one more rename that may have committed after the statement ran. Returns whether that has succeeded.
    pub(super) async fn undo_rename(
        &mut self,
        statement: &Statement<'_>,
        undone: &mut Undone,
    ) -> Result<bool, Abort> {
        let next = self.concurrent_renames(statement).nth(undone.count);
        let Some(rename) = next.cloned() else {
            return Ok(false);
        };
        let mut result = self.take_step(&rename, rename.undo(), undone).await?;
        if result
            .as_ref()
            .is_err_and(|it| DUPLICATE_NAME.contains(&it.sqlstate.as_str()))
            && self
                .take_step(&rename, rename.move_aside(), undone)
                .await?
                .is_ok()
        {
            result = self.take_step(&rename, rename.undo(), undone).await?;
        }
        // After a failure, the caller reports the statement's own error.
        match &result {
            Ok(()) => undone.count += 1,
            Err(error) => debug!(
                log = self.options.id,
                error = redacted(error),
                "cannot undo a concurrent rename"
            ),
        }
        Ok(result.is_ok())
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
