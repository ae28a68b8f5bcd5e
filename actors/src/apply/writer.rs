//! The applier's writer: holds the target session and the buffered changes for one attempt.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use pgcapture_engine::{
    apply::{
        OnConflict,
        change::Change,
        conflict::{Conflict, Found},
        owner_notices::OwnerNotices,
        planner::{Added, Planner},
    },
    checkpoint::Checkpoint,
    codes::source,
    lsn::{Lsn, PgTime},
};
use tokio::sync::watch;
use tracing::warn;

use super::{ApplyError, ApplyOptions, ApplyState, ApplyStatus, status::CONFLICTS_KEPT_MAX};
use crate::{
    clock,
    postgres::{
        PgError, ServerError,
        apply::{Fault, Session, position::Position},
    },
};

/// Bytes to buffer before sending. The server processes one chunk while the next is buffered.
const PIECE_BYTES: usize = 512 << 10;
/// Minimum interval between queries for the target's flushed WAL position.
const LOOK_AT_DISK_EVERY: Duration = Duration::from_millis(200);

/// The reason why the open transaction will not be committed.
pub(super) enum Ended {
    /// Some change conflicts. Replay from the last position in row-by-row mode to find it.
    Misfit,
    Error(ApplyError),
}

impl<E: Into<ApplyError>> From<E> for Ended {
    fn from(error: E) -> Self {
        Self::Error(error.into())
    }
}

/// Writes to one target database.
pub(super) struct Writer<'a> {
    pub(super) options: &'a ApplyOptions,
    pub(super) status: &'a watch::Sender<ApplyStatus>,
    pub(super) session: Session,
    pub(super) planner: Planner,
    /// End of the last committed transaction.
    pub(super) position: Position,
    /// Row-by-row mode: changes are sent one at a time, and each source transaction is committed
    /// separately.
    pub(super) is_careful: bool,
    /// A transaction is open on the target.
    is_open: bool,
    /// Number of changes in the open transaction.
    change_count: u64,
    /// Number of conflicts in the open transaction, and the most recent ones. They are added to the
    /// status on commit.
    conflicts: (u64, Vec<Conflict>),
    /// At least one table may be waiting to be copied again.
    pub(super) has_stale: bool,
    /// Change log entries whose conflict an operator has chosen to skip.
    pub(super) skips: Vec<Checkpoint>,
    /// The stand-in role, which replays DDL instead of the original authors, owns the replicated
    /// tables.
    pub(super) has_handed_over: bool,
    /// From this position on, the source's event triggers write notices and stale-table logical
    /// messages are ignored.
    pub(super) notices_since: Option<Lsn>,
    /// Publication memberships for which a logical message has already triggered a copy.
    pub(super) memberships: HashSet<String>,
    pub(super) owner_notices: OwnerNotices,
    /// The source's `server_version_num`, fetched on first use.
    pub(super) source_version: Option<u32>,
    /// Default privileges have not changed on the source after this commit time.
    pub(super) defaults_changed_at: PgTime,
    /// Number of the first prepared statement that the session still holds.
    first_statement: u32,
    /// A committed checkpoint that the target may still lose in a crash, with the end of the
    /// target's WAL at that commit.
    unsafe_until: Option<(Lsn, Checkpoint)>,
    looked_at_disk: Instant,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        options: &'a ApplyOptions,
        status: &'a watch::Sender<ApplyStatus>,
        session: Session,
        position: Position,
    ) -> Self {
        Self {
            options,
            status,
            session,
            planner: Planner::default(),
            defaults_changed_at: position.commit_time,
            position,
            is_careful: false,
            is_open: false,
            change_count: 0,
            conflicts: Default::default(),
            has_stale: false,
            skips: Vec::new(),
            has_handed_over: false,
            notices_since: None,
            source_version: None,
            memberships: HashSet::new(),
            owner_notices: OwnerNotices::default(),
            first_statement: 0,
            unsafe_until: None,
            looked_at_disk: Instant::now(),
        }
    }

    /// Begins a transaction if none is open.
    pub(super) fn open(&mut self) {
        if !self.is_open {
            self.session.begin();
            self.is_open = true;
        }
    }

    /// Buffers a change.
    pub(super) async fn add(&mut self, change: &Change<'_>) -> Result<(), Ended> {
        self.open();
        loop {
            match self.planner.add(change) {
                Added::Taken => break,
                Added::DrainFirst => self.flush().await?,
                Added::AskTable => self.learn(change.schema, change.table).await?,
                Added::AskGuard => self.learn_guarded(change).await?,
                Added::Misfit(_) => return Err(Ended::Misfit),
            }
        }
        self.change_count += 1;
        if self.planner.bytes() >= PIECE_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    /// Counts a change that was written without `add`.
    pub(super) const fn count(&mut self) {
        self.change_count += 1;
    }

    /// Sends the buffered changes without waiting for the result.
    async fn flush(&mut self) -> Result<(), Ended> {
        self.planner.drain(self.session.statements());
        self.session.send().await?;
        Ok(())
    }

    /// Sends the buffered changes and waits for the result.
    pub(super) async fn settle(&mut self) -> Result<(), Ended> {
        self.planner.drain(self.session.statements());
        self.session.settle().await.map_err(ended)
    }

    /// Loads a table's definition from the target.
    pub(super) async fn learn(&mut self, schema: &str, name: &str) -> Result<(), Ended> {
        self.describe(schema, name, false).await
    }

    /// Reloads the definition of a change's table, now that its column defaults are used.
    pub(super) async fn learn_guarded(&mut self, change: &Change<'_>) -> Result<(), Ended> {
        self.describe(change.schema, change.table, true).await
    }

    async fn describe(
        &mut self,
        schema: &str,
        name: &str,
        uses_defaults: bool,
    ) -> Result<(), Ended> {
        self.settle().await?;
        if self.planner.has_many_statements(self.first_statement) {
            self.session.forget_prepared().await?;
            self.forget_tables();
        }
        let table = self
            .session
            .describe_for_writing(schema, name, uses_defaults);
        let table = Box::pin(table).await?;
        self.planner.know(schema, name, table);
        Ok(())
    }

    /// Clears the cached table definitions and their statements. Call this when the session's
    /// prepared statements are gone.
    pub(super) fn forget_tables(&mut self) {
        self.planner.forget();
        self.first_statement = self.planner.statement_count();
    }

    /// Commits the open transaction together with `position`, the position after it.
    pub(super) async fn commit(
        &mut self,
        position: Position,
        transactions: u64,
    ) -> Result<(), Ended> {
        self.open();
        self.settle().await?;
        self.has_stale = self.has_stale && self.session.has_stale().await?;
        self.session.commit(&self.options.id, &position);
        self.session.settle().await.map_err(ended)?;
        self.is_open = false;
        self.position = position;
        let (checkpoint, commit_time) = (self.position.checkpoint, self.position.commit_time);
        let change_count = std::mem::take(&mut self.change_count);
        let (conflict_count, conflicts) = std::mem::take(&mut self.conflicts);
        self.status.send_modify(|status| {
            status.state = ApplyState::Applying;
            status.applied = Some(checkpoint);
            status.commit_time = commit_time;
            status.lag = match commit_time {
                PgTime(0) => Duration::ZERO,
                time => Duration::from_secs_f64(clock::seconds_since(time)),
            };
            status.transaction_count += transactions;
            status.change_count += change_count;
            status.conflict_count += conflict_count;
            status.conflicts.extend(conflicts);
            let surplus = status.conflicts.len().saturating_sub(CONFLICTS_KEPT_MAX);
            status.conflicts.drain(..surplus);
            status.has_stale_tables = self.has_stale;
            status.trouble = None;
        });
        if self.looked_at_disk.elapsed() >= LOOK_AT_DISK_EVERY {
            self.look_at_disk().await?;
        }
        Ok(())
    }

    /// Updates the durable position, which survives a crash of the target. The session must have no
    /// pending results.
    pub(super) async fn look_at_disk(&mut self) -> Result<(), Ended> {
        let (end, on_disk) = self.session.wal().await?;
        self.looked_at_disk = Instant::now();
        let written = self.unsafe_until.take_if(|(end, _)| *end <= on_disk);
        if let Some((_, checkpoint)) = written {
            self.status
                .send_modify(|status| status.durable = Some(checkpoint));
        }
        if self.unsafe_until.is_none() && !self.is_durable() {
            self.unsafe_until = Some((end, self.position.checkpoint));
        }
        Ok(())
    }

    /// Returns whether every committed transaction survives a crash of the target.
    pub(super) fn is_durable(&self) -> bool {
        self.status.borrow().durable == Some(self.position.checkpoint)
    }

    /// Clears the last error from the status.
    pub(super) fn is_well(&self) {
        self.status
            .send_if_modified(|status| status.trouble.take().is_some());
    }

    /// Rolls back the open transaction and discards the buffered changes.
    pub(super) async fn roll_back(&mut self) -> Result<(), PgError> {
        self.planner.discard();
        // The rollback may also invalidate the cached table definitions.
        self.forget_tables();
        self.conflicts = Default::default();
        self.is_open = false;
        self.change_count = 0;
        self.has_handed_over = false;
        self.memberships.clear();
        self.session.roll_back().await?;
        self.session.load_hooks().await
    }

    /// Returns the conflict policy for a change log entry.
    pub(super) fn policy(&self, at: Checkpoint) -> OnConflict {
        match self.skips.contains(&at) {
            true => OnConflict::Skip,
            false => self.options.on_conflict,
        }
    }

    /// Handles a conflict that is not about a single row. Skips the operation if the policy allows
    /// it, and fails otherwise.
    pub(super) async fn refuse(
        &mut self,
        at: Checkpoint,
        action: &'static str,
        table: String,
        found: Found,
    ) -> Result<(), Ended> {
        let conflict = Conflict {
            at,
            action,
            table,
            key: String::new(),
            found,
        };
        match self.policy(at) {
            OnConflict::Skip => self.record(conflict).await,
            // Retry in row-by-row mode, so that the earlier transactions are committed first.
            OnConflict::Halt | OnConflict::Overwrite if !self.is_careful => Err(Ended::Misfit),
            OnConflict::Halt | OnConflict::Overwrite => {
                Err(ApplyError::Conflict(Box::new(conflict)).into())
            }
        }
    }

    /// Records a conflict that does not halt the applier.
    pub(super) async fn record(&mut self, conflict: Conflict) -> Result<(), Ended> {
        let (log, code) = (self.options.id.as_str(), conflict.explanation().code);
        warn!(log, code, conflict = %conflict, "a change conflicts with the replica");
        self.open();
        self.settle().await?;
        self.session.record(log, &conflict);
        let (count, last) = &mut self.conflicts;
        *count += 1;
        if last.len() >= CONFLICTS_KEPT_MAX {
            last.remove(0);
        }
        last.push(conflict);
        Ok(())
    }
}

/// Converts a fault into the outcome for all statements that were sent together.
fn ended(fault: Fault) -> Ended {
    match fault {
        Fault::Lost(error) => error.into(),
        Fault::Rows { .. } => Ended::Misfit,
        Fault::Refused(error) => match about_data(error) {
            Ok(_) => Ended::Misfit,
            Err(error) => error.into(),
        },
    }
}

/// Returns `Ok` if the server rejected the data itself, and `Err` if the error is transient or
/// needs an operator.
pub(super) fn about_data(error: Box<ServerError>) -> Result<Box<ServerError>, PgError> {
    if error.explanation().code == source::REFUSED.code {
        return Ok(error);
    }
    Err(PgError::Server(error))
}
