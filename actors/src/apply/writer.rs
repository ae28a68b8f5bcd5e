//! What one life of an applier holds: the session, and what was gathered for it.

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

/// What is gathered before it is sent. The server works on one piece while the next is gathered.
const PIECE_BYTES: usize = 512 << 10;
/// How often the server is asked at most what it has on disk.
const LOOK_AT_DISK_EVERY: Duration = Duration::from_millis(200);

/// Why what is in the open transaction will not be committed.
pub(super) enum Ended {
    /// Something does not fit: change by change, from the last position, will show what.
    Misfit,
    /// An error.
    Error(ApplyError),
}

impl<E: Into<ApplyError>> From<E> for Ended {
    fn from(error: E) -> Self {
        Self::Error(error.into())
    }
}

/// Writes into one database.
pub(super) struct Writer<'a> {
    pub(super) options: &'a ApplyOptions,
    pub(super) status: &'a watch::Sender<ApplyStatus>,
    pub(super) session: Session,
    pub(super) planner: Planner,
    /// The end of what is committed.
    pub(super) position: Position,
    /// Changes go one by one, and each transaction of the source is committed alone.
    pub(super) is_careful: bool,
    /// A transaction is open on the server.
    is_open: bool,
    /// Changes in it.
    change_count: u64,
    /// Conflicts in it, and the last of them: they count once it is committed.
    conflicts: (u64, Vec<Conflict>),
    /// Some table may wait to be copied again.
    pub(super) has_stale: bool,
    /// Entries of the log whose conflict an operator has accepted.
    pub(super) skips: Vec<Checkpoint>,
    /// The role that replays DDL in place of its authors owns the followed tables.
    pub(super) has_handed_over: bool,
    /// From this position on the source's event triggers write notices, and logical messages count for nothing.
    pub(super) notices_since: Option<Lsn>,
    /// Memberships in the publication for which a logical message has had a table copied.
    pub(super) memberships: HashSet<String>,
    pub(super) owner_notices: OwnerNotices,
    /// The source's `server_version_num`, once it was needed.
    pub(super) source_version: Option<u32>,
    /// Default privileges have not changed on the source after this commit time.
    pub(super) defaults_changed_at: PgTime,
    /// Number of the first statement that the session has.
    first_statement: u32,
    /// What the server may still lose: the end of its WAL when that was committed.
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

    /// Gathers a change.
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

    /// Counts a change that was written in another way.
    pub(super) const fn count(&mut self) {
        self.change_count += 1;
    }

    /// Sends what is gathered, without waiting for the outcome.
    async fn flush(&mut self) -> Result<(), Ended> {
        self.planner.drain(self.session.statements());
        self.session.send().await?;
        Ok(())
    }

    /// Sends what is gathered and waits for the outcome.
    pub(super) async fn settle(&mut self) -> Result<(), Ended> {
        self.planner.drain(self.session.statements());
        self.session.settle().await.map_err(ended)
    }

    /// Asks what a table is.
    pub(super) async fn learn(&mut self, schema: &str, name: &str) -> Result<(), Ended> {
        self.describe(schema, name, false).await
    }

    /// Describes the table of a change again, now that its defaults are used.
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

    /// Forgets what is known of tables, and the statements for them: the session has none any more.
    pub(super) fn forget_tables(&mut self) {
        self.planner.forget();
        self.first_statement = self.planner.statement_count();
    }

    /// Commits what is open, with the position after it.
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

    /// Finds out which position outlives a crash of the server. The session must be settled.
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

    /// Tells whether everything that is committed outlives a crash of the server.
    pub(super) fn is_durable(&self) -> bool {
        self.status.borrow().durable == Some(self.position.checkpoint)
    }

    /// Notes that what was wrong before is mended.
    pub(super) fn is_well(&self) {
        self.status
            .send_if_modified(|status| status.trouble.take().is_some());
    }

    /// Throws away what is open.
    pub(super) async fn roll_back(&mut self) -> Result<(), PgError> {
        self.planner.discard();
        // What was learnt of tables may be rolled back too.
        self.forget_tables();
        self.conflicts = Default::default();
        self.is_open = false;
        self.change_count = 0;
        self.has_handed_over = false;
        self.memberships.clear();
        self.session.roll_back().await?;
        self.session.load_hooks().await
    }

    /// Returns what happens to a conflict at an entry of the log.
    pub(super) fn policy(&self, at: Checkpoint) -> OnConflict {
        match self.skips.contains(&at) {
            true => OnConflict::Skip,
            false => self.options.on_conflict,
        }
    }

    /// Goes on without something other than a row that does not fit, if the policy allows it.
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
            // The transactions before this one are to be committed first.
            OnConflict::Halt | OnConflict::Overwrite if !self.is_careful => Err(Ended::Misfit),
            OnConflict::Halt | OnConflict::Overwrite => {
                Err(ApplyError::Conflict(Box::new(conflict)).into())
            }
        }
    }

    /// Keeps a record of a conflict that does not end the applier.
    pub(super) async fn record(&mut self, conflict: Conflict) -> Result<(), Ended> {
        let (log, code) = (self.options.id.as_str(), conflict.explanation().code);
        warn!(log, code, conflict = %conflict, "a change does not fit");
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

/// Tells what a fault means for everything that was sent together.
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

/// Tells apart what a server refuses because of the data, and what passes or is for an operator.
pub(super) fn about_data(error: Box<ServerError>) -> Result<Box<ServerError>, PgError> {
    if error.explanation().code == source::REFUSED.code {
        return Ok(error);
    }
    Err(PgError::Server(error))
}
