//! One attempt of the applier: a database session that applies changes from the stored position
//! until the first error.
//!
//! # Transaction batching
//!
//! A commit costs more than a row. One target transaction therefore contains all whole source
//! transactions that are available in the change log, up to a limit.
//!
//! On a conflict, the batch is rolled back and reread from the change log. It is then applied one
//! transaction at a time in row-by-row mode, up to the point of the failure. The stored position
//! thus ends right before the conflicting transaction, and the conflict identifies its row.
//!
//! A transaction that changes the schema ends the batch. That releases its locks immediately and
//! makes new enum values usable.
//!
//! If capture stops inside a transaction, the batch is rolled back to release its locks. The earlier
//! transactions are applied again, and the incomplete one waits until the change log has all of it.

use std::{convert::Infallible, mem, time::Duration};

use pgcapture_engine::{
    apply::{
        OnConflict,
        change::Change,
        conflict::{Conflict, ConflictKind},
        effects::stale_message,
    },
    backoff::Backoff,
    checkpoint::Checkpoint,
    decode::relations::Operation,
    log::batch::{Batch, Entry, EntryKind, MalformedBatch},
    lsn::{Lsn, PgTime},
};
use pgcapture_proto::pgcapture::{Commit, Gap, LogicalMessage};
use prost::Message as _;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tracing::{info, warn};

use super::{
    ApplyError, ApplyOptions, ApplyState, ApplyStatus,
    schema::Schema,
    stand_ins::StandIns,
    truncate::apply_truncate,
    writer::{Abort, Writer},
};
use crate::{
    log::{LogReader, Start},
    postgres::apply::{Refill, Session, hooks_of_source, position::Position},
};

/// A batch is committed at the next source transaction boundary once it has this many bytes. This
/// limits how much is reread after a conflict.
const BYTES_MAX: usize = 16 << 20;
/// How often an idle replica is polled for the position that it has flushed to disk.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the replica is polled for a changed position, and for tables that an operator has marked for recopying.
const POLL_STALE_INTERVAL: Duration = Duration::from_secs(2);
/// How long the applier holds locks while it waits for the rest of a transaction.
const INCOMPLETE_TIMEOUT: Duration = Duration::from_secs(10);
/// The tolerance in microseconds for out-of-order commit times on one server, whose clock may be
/// adjusted.
const CLOCK_STEP_MAX: i64 = 60_000_000;

/// Applies changes until an error occurs. `former` is the backend PID of the previous attempt.
pub(super) async fn run(
    options: &ApplyOptions,
    status: &watch::Sender<ApplyStatus>,
    backoff: &mut Backoff,
    former: &mut Option<i32>,
) -> Result<Infallible, ApplyError> {
    let mut session = Session::open(&options.target, &options.id, *former).await?;
    *former = Some(session.backend_pid());
    status.send_modify(|status| status.backend_pid = *former);
    session.has_owners = options.has_owners;
    let known = session.position(&options.id).await?;
    let is_new = known.is_none();
    let Some(position) = known.or_else(|| options.start.clone()) else {
        return Err(ApplyError::NoPosition {
            database: options.target.database().to_owned(),
            id: options.id.clone(),
        });
    };
    let tail = *options.log.tail().borrow();
    let is_ahead = tail.last.is_some() && position.checkpoint.lsn > tail.resume_lsn;
    let PgTime(time) = position.commit_time;
    if is_ahead && time != 0 && tail.commit_time.0.saturating_sub(time) > CLOCK_STEP_MAX {
        return Err(ApplyError::ForeignPosition {
            position: position.checkpoint,
        });
    }
    let mut life = Attempt {
        writer: Writer::new(options, status, session, position.clone()),
        schema: Schema::default(),
        open_transaction: None,
        transaction_count: 0,
        bytes: 0,
        pending_position: None,
        last_read: position.checkpoint,
        row_by_row_until: None,
        refill: None,
        held_back: None,
        poll_stale_at: Instant::now() + POLL_STALE_INTERVAL,
    };
    life.prepare().await?;
    if is_new {
        life.writer.session.start_at(&options.id, &position).await?;
    }
    status.send_modify(|status| {
        status.state = ApplyState::Applying;
        status.applied = Some(position.checkpoint);
        status.resumed_at = status.applied;
        status.resume_count += 1;
        status.commit_time = position.commit_time;
        status.has_stale_tables = life.writer.has_stale;
    });
    loop {
        let Err(ended) = life.follow(backoff).await;
        if matches!(ended, Abort::Error(_)) || life.writer.is_row_by_row {
            return Err(life.fail(ended).await?);
        }
        life.row_by_row_until = Some(life.last_read);
        life.roll_back().await?;
        life.writer.check_position().await?;
    }
}

/// The state of an attempt between two change log entries.
struct Attempt<'a> {
    writer: Writer<'a>,
    schema: Schema,
    /// The commit LSN of the source transaction that is being read.
    open_transaction: Option<Lsn>,
    /// Whole source transactions that are written but not committed.
    transaction_count: u64,
    /// Bytes of change log entries in the uncommitted batch.
    bytes: usize,
    /// The position after the last whole transaction in the uncommitted batch.
    pending_position: Option<Position>,
    /// The last entry that was read.
    last_read: Checkpoint,
    /// Changes up to this checkpoint are applied in row-by-row mode.
    row_by_row_until: Option<Checkpoint>,
    /// A snapshot from which stale tables are recopied, right before the first transaction at or
    /// after its position.
    refill: Option<(Lsn, Refill)>,
    /// The commit LSN of a transaction that was rolled back because it stayed incomplete.
    held_back: Option<Lsn>,
    poll_stale_at: Instant,
}

impl Attempt<'_> {
    /// Creates the applier's own tables in the replica and loads their contents.
    async fn prepare(&mut self) -> Result<(), ApplyError> {
        let Writer {
            options, session, ..
        } = &mut self.writer;
        if options.upstream.is_some() {
            session.guard_ddl(options.is_full_copy()).await?;
        }
        let skips = session.skips(&options.id, self.last_read).await?;
        if options.on_conflict != OnConflict::Halt || !skips.is_empty() {
            session.prepare_conflicts().await?;
        }
        if let Some(upstream) = &options.upstream {
            session.prepare_stale().await?;
            if session.has_unknown_hooks().await? {
                let of_source = hooks_of_source(&mut upstream.connect().await?).await?;
                session.classify_hooks(&of_source).await?;
            }
            let renames = session
                .load_renames(&options.id, self.last_read.lsn)
                .await?;
            self.writer.has_stale = session.has_stale().await?;
            self.writer.renames = renames.into();
        }
        self.writer.skips = skips;
        self.writer.session.load_hooks().await?;
        let stand_ins = StandIns::start(self.writer.options, &mut self.writer.session);
        self.writer.stand_ins = Box::pin(stand_ins).await?;
        if self.writer.options.upstream.is_some() {
            self.writer.session.correct_privileges().await?;
        }
        Ok(())
    }

    /// Returns the error that ends this attempt. A conflict is recorded in the replica, so that an
    /// operator can skip it.
    async fn fail(&mut self, ended: Abort) -> Result<ApplyError, ApplyError> {
        if matches!(
            ended,
            Abort::Conflict | Abort::Error(ApplyError::Conflict(_))
        ) {
            self.writer.roll_back().await?;
            self.writer.check_position().await?;
        }
        if let Abort::Error(ApplyError::Conflict(conflict)) = &ended
            && self.writer.options.upstream.is_some()
        {
            let id = &self.writer.options.id;
            self.writer.session.record_halt(id, conflict).await?;
        }
        Ok(self.error(ended))
    }

    /// Reads and applies the change log from the stored position.
    async fn follow(&mut self, backoff: &mut Backoff) -> Result<Infallible, Abort> {
        let log = &self.writer.options.log;
        let mut reader = log.open_reader(self.start()).await?;
        loop {
            let batch = match reader.try_next().await? {
                Some(batch) => batch,
                None => {
                    // Commit only between source transactions. The rest of an open one is about to
                    // arrive, and the earlier ones in the batch wait for it.
                    if self.open_transaction.is_none() {
                        self.commit().await?;
                        if self.poll_stale_at <= Instant::now() {
                            self.poll_stale_at = Instant::now() + POLL_STALE_INTERVAL;
                            self.writer.check_position().await?;
                            self.writer.poll_stale().await?;
                            self.writer.refresh_stand_ins().await?;
                        }
                        if self.refill.is_none() {
                            self.refill = self.writer.snapshot().await?;
                        }
                    }
                    if !self.writer.has_stale {
                        backoff.reset();
                        self.writer.clear_diagnostic();
                    }
                    let Some(batch) = self.wait(&mut *reader).await? else {
                        if self.hold_back_incomplete().await? {
                            reader = log.open_reader(self.start()).await?;
                        }
                        continue;
                    };
                    batch
                }
            };
            for entry in &batch {
                self.take(&entry?).await?;
            }
        }
    }

    const fn start(&self) -> Start {
        Start::After(self.writer.position.checkpoint)
    }

    /// Rolls back if the change log ends inside the open transaction. Returns whether it rolled back.
    async fn hold_back_incomplete(&mut self) -> Result<bool, ApplyError> {
        let options = self.writer.options;
        let complete_before = options.log.tail().borrow().resume_lsn;
        let Some(lsn) = self.open_transaction.filter(|lsn| *lsn >= complete_before) else {
            return Ok(false);
        };
        info!(log = options.id, %lsn, "rolling back an incomplete transaction until capture continues");
        self.roll_back().await?;
        self.held_back = Some(lsn);
        Ok(true)
    }

    /// Commits, and then waits until the change log has passed the transaction at `lsn`.
    async fn wait_until_complete(&mut self, lsn: Lsn) -> Result<(), Abort> {
        self.commit().await?;
        let tail = self.writer.options.log.tail();
        while tail.borrow().resume_lsn <= lsn {
            sleep(FLUSH_POLL_INTERVAL).await;
            self.writer.poll_durability().await?;
        }
        Ok(())
    }

    /// Waits for the next batch while it monitors the replica's connection and flush position.
    /// Returns `None` when it is time to poll for stale tables, or to give up an open transaction.
    async fn wait(&mut self, reader: &mut dyn LogReader) -> Result<Option<Batch>, Abort> {
        let polls = self.open_transaction.is_none() && self.writer.options.upstream.is_some();
        loop {
            let probes = self.open_transaction.is_none() && !self.writer.is_durable();
            tokio::select! {
                batch = reader.next() => return Ok(Some(batch?)),
                () = sleep_until(self.poll_stale_at), if polls => return Ok(None),
                () = sleep(INCOMPLETE_TIMEOUT), if self.open_transaction.is_some() => return Ok(None),
                Err(error) = self.writer.session.wait_closed() => return Err(error.into()),
                () = sleep(FLUSH_POLL_INTERVAL), if probes => {}
            }
            self.writer.poll_durability().await?;
        }
    }

    async fn take(&mut self, entry: &Entry<'_>) -> Result<(), Abort> {
        let at = entry.checkpoint;
        self.last_read = at;
        self.bytes += entry.payload.len();
        // Compare only LSNs. A position stored by the Go implementation or by an initial copy
        // stands for a whole transaction.
        if at.lsn <= self.writer.position.checkpoint.lsn {
            return Ok(());
        }
        if matches!(
            entry.kind,
            EntryKind::Change | EntryKind::Truncate | EntryKind::Commit
        ) && self.open_transaction != Some(at.lsn)
        {
            return Err(self.broken());
        }
        match entry.kind {
            EntryKind::Begin => {
                if self.held_back.take_if(|lsn| *lsn == at.lsn).is_some() {
                    Box::pin(self.wait_until_complete(at.lsn)).await?;
                }
                if self.open_transaction.replace(at.lsn).is_some() {
                    return Err(self.broken());
                }
                if let Some((_, refill)) = self.refill.take_if(|(from, _)| *from <= at.lsn) {
                    self.commit().await?;
                    Box::pin(self.writer.recopy(refill)).await?;
                }
                self.schema.reset();
                self.writer.is_row_by_row = self.row_by_row_until.is_some_and(|until| at <= until);
            }
            EntryKind::Change => self.change(at, &Change::parse(entry.inner()?)?).await?,
            EntryKind::Truncate => {
                apply_truncate(&mut self.writer, at, entry.inner()?).await?;
            }
            EntryKind::Commit => {
                let commit = Commit::decode(entry.inner()?).map_err(|_| MalformedBatch)?;
                self.end(at, PgTime(commit.commit_time.cast_signed()))
                    .await?;
            }
            EntryKind::Gap => {
                let gap = Gap::decode(entry.inner()?).map_err(|_| MalformedBatch)?;
                if self.open_transaction.is_none() {
                    self.commit().await?;
                }
                let after = self.writer.position.checkpoint;
                let reason = gap.reason;
                return Err(ApplyError::Gap { after, reason }.into());
            }
            EntryKind::Logical => {
                let message = LogicalMessage::decode(entry.inner()?).map_err(|_| MalformedBatch)?;
                // Ignore messages outside a transaction: pgcapture's own messages are always transactional.
                if self.open_transaction.is_some() {
                    Box::pin(self.handle_message(at, &message)).await?;
                }
            }
            EntryKind::KeepAlive => {}
        }
        Ok(())
    }

    async fn handle_message(
        &mut self,
        at: Checkpoint,
        message: &LogicalMessage,
    ) -> Result<(), Abort> {
        if message.prefix == "pgcapture.ddl_lost" {
            // The event triggers also write a row that halts the applier, unless their table is
            // broken.
            warn!(log = self.writer.options.id, %at, "a logical message reports that DDL was not recorded; \
                 verify the replica");
        }
        match stale_message(&message.prefix, &message.content) {
            Some(stale) => self.writer.handle_stale_message(at, &stale).await,
            None => Ok(()),
        }
    }

    async fn change(&mut self, at: Checkpoint, change: &Change<'_>) -> Result<(), Abort> {
        if change.schema == "pgcapture" {
            // Apart from DDL records, the `pgcapture` schema holds the source's own state, which is
            // not replicated.
            let is_ddl = change.table == "ddl_logs" && change.operation == Operation::Insert;
            return match is_ddl {
                true => Box::pin(self.schema.run(&mut self.writer, at, change)).await,
                false => Ok(()),
            };
        }
        if !self.schema.should_write(&mut self.writer, change).await? {
            return Ok(());
        }
        if change.is_incomplete_insert() {
            Box::pin(self.schema.mark_incomplete(&mut self.writer, change)).await?;
        }
        self.writer.open();
        self.writer.session.mute(change.schema, change.table);
        match self.writer.is_row_by_row {
            true => self.writer.apply_one(at, change).await,
            false => self.writer.add(change).await,
        }
    }

    /// Records the end of a source transaction, and commits if the batch is complete.
    async fn end(&mut self, at: Checkpoint, commit_time: PgTime) -> Result<(), Abort> {
        self.schema.end(&mut self.writer, at).await?;
        self.writer.commit_renames(commit_time)?;
        if self.schema.has_changed || self.writer.ddl_committed_at.is_none() {
            self.writer.ddl_committed_at = Some(commit_time);
        }
        if self.schema.has_changed_defaults {
            self.writer.defaults_changed_at = commit_time;
        }
        self.open_transaction = None;
        self.transaction_count += 1;
        self.pending_position = Some(Position {
            checkpoint: at,
            commit_time,
        });
        let is_full = self.transaction_count >= u64::from(self.writer.options.transactions_max)
            || self.bytes >= BYTES_MAX;
        if is_full || self.writer.is_row_by_row || self.schema.has_changed {
            self.commit().await?;
        }
        Ok(())
    }

    /// Commits the whole transactions that have been written.
    async fn commit(&mut self) -> Result<(), Abort> {
        let Some(position) = self.pending_position.take() else {
            return Ok(());
        };
        let count = mem::take(&mut self.transaction_count);
        self.bytes = 0;
        self.writer.commit(position, count).await
    }

    /// Rolls back the open batch, so that it can be reread from the change log.
    async fn roll_back(&mut self) -> Result<(), ApplyError> {
        self.writer.roll_back().await?;
        self.open_transaction = None;
        (self.transaction_count, self.bytes) = (0, 0);
        self.pending_position = None;
        Ok(())
    }

    fn broken(&self) -> Abort {
        let after = self.writer.position.checkpoint;
        ApplyError::BrokenLog { after }.into()
    }

    /// Converts the outcome to an error. Row-by-row mode reports a row's conflict as an error, so
    /// any remaining mismatch was raised at commit.
    fn error(&self, ended: Abort) -> ApplyError {
        match ended {
            Abort::Error(error) => error,
            Abort::Conflict => ApplyError::Conflict(Box::new(Conflict {
                at: self.last_read,
                action: "COMMIT",
                table: String::new(),
                key: String::new(),
                kind: ConflictKind::Rejected {
                    what: "the server did not commit the transaction".to_owned(),
                },
            })),
        }
    }
}
