//! The applier's writer: holds the target session and the buffered changes for one attempt.

use std::{
    collections::HashSet,
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use pgcapture_engine::{
    apply::{
        OnConflict,
        change::Change,
        conflict::{Conflict, ConflictKind},
        effects::{Effects, MissedDdl},
        owner_notices::OwnerNotices,
        planner::{AddOutcome, Planner},
        renames::Renames,
        stand_in_schedule::Urgency,
        stand_ins::Setup,
    },
    checkpoint::Checkpoint,
    codes::source,
    dump::TableName,
    lsn::{Lsn, PgTime},
};
use tokio::sync::watch;
use tracing::warn;

use super::{
    ApplyError, ApplyOptions, ApplyState, ApplyStatus, stand_ins::StandIns,
    status::RECENT_CONFLICTS_MAX,
};
use crate::{
    clock,
    postgres::{
        PgError, ServerError,
        apply::{PipelineError, Session, position::Position},
    },
};

/// Bytes to buffer before sending. The server processes one chunk while the next is buffered.
const FLUSH_BYTES: usize = 512 << 10;
/// Minimum interval between queries for the target's flushed WAL position.
const DURABILITY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The reason why the open transaction will not be committed.
pub(super) enum Abort {
    /// Some change conflicts. Replay from the last position in row-by-row mode to find it.
    Conflict,
    Error(ApplyError),
}

impl<E: Into<ApplyError>> From<E> for Abort {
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
    pub(super) is_row_by_row: bool,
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
    /// `None` if the replica has the source's roles, or if its role cannot use stand-ins.
    pub(super) stand_ins: Option<StandIns<'a>>,
    /// The positions at which the source's event triggers are known to have written notices. Stale-table logical
    /// messages are ignored there.
    pub(super) notices: Option<RangeInclusive<Lsn>>,
    /// Publication memberships for which a logical message has already triggered a copy.
    pub(super) memberships: HashSet<String>,
    pub(super) owner_notices: OwnerNotices,
    /// An incarnation of the source and its `server_version_num`, fetched on first use.
    pub(super) source_version: Option<(u16, u32)>,
    /// Default privileges have not changed on the source after this commit time.
    pub(super) defaults_changed_at: PgTime,
    /// No DDL has committed on the source after this time. `None` before the first transaction after an initial copy.
    pub(super) ddl_committed_at: Option<PgTime>,
    pub(super) renames: Renames,
    /// Number of the first prepared statement that the session still holds.
    first_statement: u32,
    /// A committed checkpoint that the target may still lose in a crash, with the end of the
    /// target's WAL at that commit.
    awaiting_flush: Option<(Lsn, Checkpoint)>,
    durability_polled_at: Instant,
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
            stand_ins: None,
            session,
            planner: Planner::default(),
            defaults_changed_at: position.commit_time,
            ddl_committed_at: Some(position.commit_time).filter(|it| *it != PgTime(0)),
            renames: Renames::default(),
            position,
            is_row_by_row: false,
            is_open: false,
            change_count: 0,
            conflicts: Default::default(),
            has_stale: false,
            skips: Vec::new(),
            notices: None,
            source_version: None,
            memberships: HashSet::new(),
            owner_notices: OwnerNotices::default(),
            first_statement: 0,
            awaiting_flush: None,
            durability_polled_at: Instant::now(),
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
    pub(super) async fn add(&mut self, change: &Change<'_>) -> Result<(), Abort> {
        self.open();
        loop {
            match self.planner.add(change) {
                AddOutcome::Accepted => break,
                AddOutcome::DrainFirst => self.flush().await?,
                AddOutcome::NeedsTable => self.load_table(change.schema, change.table).await?,
                AddOutcome::NeedsGuard => self.load_guarded_table(change).await?,
                AddOutcome::SchemaMismatch(_) => return Err(Abort::Conflict),
            }
        }
        self.change_count += 1;
        if self.planner.bytes() >= FLUSH_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    /// Counts a change that was written without `add`.
    pub(super) const fn count(&mut self) {
        self.change_count += 1;
    }

    /// Sends the buffered changes without waiting for the result.
    async fn flush(&mut self) -> Result<(), Abort> {
        self.planner.drain(self.session.statements());
        self.session.send().await?;
        Ok(())
    }

    /// Sends the buffered changes and waits for the result.
    pub(super) async fn flush_and_wait(&mut self) -> Result<(), Abort> {
        self.planner.drain(self.session.statements());
        self.session.sync().await.map_err(classify_fault)
    }

    /// Loads a table's definition from the target.
    pub(super) async fn load_table(&mut self, schema: &str, name: &str) -> Result<(), Abort> {
        self.describe(schema, name, false).await
    }

    /// Reloads the definition of a change's table, now that its column defaults are used.
    pub(super) async fn load_guarded_table(&mut self, change: &Change<'_>) -> Result<(), Abort> {
        self.describe(change.schema, change.table, true).await
    }

    async fn describe(
        &mut self,
        schema: &str,
        name: &str,
        uses_defaults: bool,
    ) -> Result<(), Abort> {
        self.flush_and_wait().await?;
        if self.planner.has_many_statements(self.first_statement) {
            self.session.deallocate_prepared().await?;
            self.forget_tables();
        }
        loop {
            let table = self
                .session
                .describe_for_writing(schema, name, uses_defaults);
            let table = Box::pin(table).await?;
            // The table's code must run with its owner's current privileges, so refresh the stand-ins.
            // A refresh invalidates the table's guard, so the loop then describes the table again.
            let has_code = table.as_ref().is_some_and(|it| it.guard.is_some());
            if let Some(stand_ins) = self.stand_ins.as_mut().filter(|_| has_code) {
                stand_ins.schedule.before_code();
            }
            if !has_code || !self.refresh_stand_ins().await? {
                self.planner.register_table(schema, name, table);
                return Ok(());
            }
        }
    }

    /// Compares the stand-ins with the source's roles if a comparison is due, and returns whether it
    /// ran. The session must have no pending results.
    pub(super) async fn refresh_stand_ins(&mut self) -> Result<bool, PgError> {
        let Some(stand_ins) = &mut self.stand_ins else {
            return Ok(false);
        };
        let is_compared = Box::pin(stand_ins.refresh(&mut self.session)).await?;
        if is_compared {
            self.forget_tables();
        }
        Ok(is_compared)
    }

    /// See [`StandIns::after_ddl`].
    pub(super) fn note_for_stand_ins(&mut self, urgency: Option<Urgency>) {
        if let Some(stand_ins) = &mut self.stand_ins {
            stand_ins.after_ddl(urgency);
        }
    }

    /// See [`StandIns::ask_source_for_rights`].
    pub(super) async fn ask_source_for_rights(
        &mut self,
        author: &str,
        tables: Option<&[TableName]>,
        setup: &mut Setup,
    ) -> Result<(), PgError> {
        if let Some(stand_ins) = &mut self.stand_ins {
            Box::pin(stand_ins.ask_source_for_rights(&mut self.session, author, tables, setup))
                .await?;
            self.forget_tables();
        }
        Ok(())
    }

    /// Clears the cached table definitions and their statements. Call this when the session's
    /// prepared statements are gone.
    pub(super) fn forget_tables(&mut self) {
        self.planner.clear_cache();
        self.first_statement = self.planner.statement_count();
    }

    /// Commits the open transaction together with `position`, the position after it.
    pub(super) async fn commit(
        &mut self,
        position: Position,
        transactions: u64,
    ) -> Result<(), Abort> {
        self.open();
        self.planner.drain(self.session.statements());
        let stored = self.position.checkpoint.lsn;
        self.session.advance(&self.options.id, stored, &position);
        self.session.sync().await.map_err(classify_fault)?;
        self.has_stale = self.has_stale && self.session.has_stale().await?;
        self.session.commit();
        self.session.sync().await.map_err(classify_fault)?;
        self.is_open = false;
        self.position = position;
        if let Some(stand_ins) = &mut self.stand_ins {
            stand_ins.schedule.after_commit();
        }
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
            let surplus = status.conflicts.len().saturating_sub(RECENT_CONFLICTS_MAX);
            status.conflicts.drain(..surplus);
            status.has_stale_tables = self.has_stale;
            status.diagnostic = None;
        });
        if self.durability_polled_at.elapsed() >= DURABILITY_POLL_INTERVAL {
            self.poll_durability().await?;
        }
        Ok(())
    }

    /// Fails if another session has replaced the stored position, as a restore of the database does. The rows then
    /// belong to that position. No transaction may be open.
    pub(super) async fn check_position(&mut self) -> Result<(), ApplyError> {
        let stored = self.position.checkpoint;
        let found = self.session.position(&self.options.id).await?;
        match found.is_some_and(|it| it.checkpoint.lsn == stored.lsn) {
            true => Ok(()),
            false => Err(ApplyError::PositionChanged { stored }),
        }
    }

    /// Updates the durable position, which survives a crash of the target. The session must have no
    /// pending results.
    pub(super) async fn poll_durability(&mut self) -> Result<(), Abort> {
        let (end, on_disk) = self.session.wal().await?;
        self.durability_polled_at = Instant::now();
        let written = self.awaiting_flush.take_if(|(end, _)| *end <= on_disk);
        if let Some((_, checkpoint)) = written {
            self.status
                .send_modify(|status| status.durable = Some(checkpoint));
        }
        if self.awaiting_flush.is_none() && !self.is_durable() {
            self.awaiting_flush = Some((end, self.position.checkpoint));
        }
        Ok(())
    }

    /// Returns whether every committed transaction survives a crash of the target.
    pub(super) fn is_durable(&self) -> bool {
        self.status.borrow().durable == Some(self.position.checkpoint)
    }

    /// Clears the last error from the status.
    pub(super) fn clear_diagnostic(&self) {
        self.status
            .send_if_modified(|status| status.diagnostic.take().is_some());
    }

    /// Rolls back the open transaction and discards the buffered changes.
    pub(super) async fn roll_back(&mut self) -> Result<(), PgError> {
        self.planner.discard();
        // The rollback may also invalidate the cached table definitions.
        self.forget_tables();
        self.conflicts = Default::default();
        self.is_open = false;
        self.change_count = 0;
        self.stand_ins = self.stand_ins.take().map(|_| StandIns::new(self.options));
        self.memberships.clear();
        self.renames.roll_back_to(self.position.checkpoint);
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
    pub(super) async fn handle_conflict(
        &mut self,
        at: Checkpoint,
        action: &'static str,
        table: String,
        kind: ConflictKind,
    ) -> Result<(), Abort> {
        let conflict = Conflict {
            at,
            action,
            table,
            key: String::new(),
            kind,
        };
        match self.policy(at) {
            OnConflict::Skip => self.record(conflict).await,
            // Retry in row-by-row mode, so that the earlier transactions are committed first.
            OnConflict::Halt | OnConflict::Overwrite if !self.is_row_by_row => Err(Abort::Conflict),
            OnConflict::Halt | OnConflict::Overwrite => {
                Err(ApplyError::Conflict(Box::new(conflict)).into())
            }
        }
    }

    pub(super) async fn handle_ddl_conflict(
        &mut self,
        at: Checkpoint,
        found: ConflictKind,
    ) -> Result<(), Abort> {
        self.handle_conflict(at, "DDL", String::new(), found).await
    }

    /// Treats a report of missed DDL as a conflict, unless the report names another source's publication.
    pub(super) async fn handle_missed_ddl(
        &mut self,
        at: Checkpoint,
        tag: &str,
        effects: &Effects,
    ) -> Result<(), Abort> {
        let upstream = self.options.upstream.as_ref();
        let is_ours =
            |missed: &&MissedDdl| upstream.is_none_or(|it| it.publication() == missed.publication);
        let Some(what) = effects
            .missed
            .as_ref()
            .filter(is_ours)
            .map(|it| it.describe(tag))
        else {
            return Ok(());
        };
        self.handle_ddl_conflict(at, ConflictKind::Ddl { what })
            .await
    }

    /// Records a conflict that does not halt the applier.
    pub(super) async fn record(&mut self, conflict: Conflict) -> Result<(), Abort> {
        let (log, code) = (self.options.id.as_str(), conflict.error_code().code);
        warn!(log, code, conflict = %conflict, "a change conflicts with the replica");
        self.open();
        self.flush_and_wait().await?;
        self.session.record(log, &conflict);
        let (count, last) = &mut self.conflicts;
        *count += 1;
        if last.len() >= RECENT_CONFLICTS_MAX {
            last.remove(0);
        }
        last.push(conflict);
        Ok(())
    }
}

/// Converts a fault into the outcome for all statements that were sent together.
fn classify_fault(fault: PipelineError) -> Abort {
    match fault {
        PipelineError::Connection(error) => error.into(),
        PipelineError::RowCountMismatch { .. } => Abort::Conflict,
        PipelineError::Rejected(error) => match into_data_error(error) {
            Ok(_) => Abort::Conflict,
            Err(error) => error.into(),
        },
    }
}

/// Returns `Ok` if the server rejected the data itself, and `Err` if the error is transient or
/// needs an operator.
pub(super) fn into_data_error(error: Box<ServerError>) -> Result<Box<ServerError>, PgError> {
    if error.error_code().code == source::REFUSED.code {
        return Ok(error);
    }
    Err(PgError::Server(error))
}
