//! Takes a snapshot on a physical standby and determines its position.
//!
//! # Bracketing the snapshot
//!
//! A standby replays commit records in order, and a transaction becomes visible when its commit
//! record is applied. A snapshot on a standby is therefore a prefix of the commit order. Its
//! position lies between two replay LSNs: R0, read before the snapshot, and R1, read in its first
//! query.
//!
//! - **R0 is always a valid lower bound.** `pg_last_wal_replay_lsn()` is the end of the last
//!   *completely* applied record. Every commit record that starts before it was made visible before
//!   that value was stored. The snapshot therefore contains everything committed before R0. This
//!   must never fail: a row older than an already delivered change would overwrite that change.
//! - **If R0 = R1, the snapshot contains nothing else**, except possibly the record that starts at
//!   R0, which may be half applied. Replay makes a transaction visible
//!   (`ExpireTreeKnownAssignedTransactionIds`), removes the files of dropped tables, and advances
//!   the LSN a few instructions later. A third read, in the next statement, narrows this window to
//!   the case where the replay process was descheduled or removed a file in between.
//! - **If R0 also equals the receive LSN, there is no such record.** Replay never reads beyond what
//!   the standby has received and synced (`pg_last_wal_receive_lsn()`). A standby that keeps up is
//!   in this state between two writes on its source, and otherwise the snapshot is retried a few
//!   times. A standby that is fed from an archive receives nothing and is never in this state. (If
//!   the WAL receiver has died and archive recovery continues from exactly that LSN, the snapshot
//!   is wrongly reported as exact.)
//! - **Extra transactions in the snapshot are harmless.** Their changes are delivered again, in
//!   order, after the rows. A consumer that applies changes by key converges to the source's state.
//!   The rows already hold the outcome of these transactions, and later changes undo or repeat the
//!   effect of each insert, update or delete until that outcome is reached. Only a consumer that
//!   counts rows instead of storing them would notice.
//!
//! `at` is therefore always R0, and retries only improve exactness. The three reads and the
//! transaction are sent in one write, so R0 and R1 are two statements apart rather than two round
//! trips.
//!
//! # Why replay is not paused
//!
//! `pg_wal_replay_pause()` would guarantee an exact position. However, it needs a grant from a
//! superuser, delays every other reader of the standby, waits for the replay process to react, and
//! must be undone by someone else if we crash. Bracketing has none of these costs.
//!
//! Measured on two cores with 8 pgbench clients at 5,500 transactions per second, by repeatedly
//! reading a five-row table from a standby: of 2,000 snapshots, 82% were probably exact on the
//! first try, 96% by the second, and all but 6 within five. On an idle server, all were on the
//! first try. A pause, the wait for it, a snapshot and the resume took a median of 1.6 ms over 300
//! runs (p99 5.6 ms), during which nothing is replayed.

use std::time::Duration;

use pgcapture_engine::{lsn::Lsn, tables::coverage::sql_name};
use tokio::time::Instant;

use super::{
    RangeRequest, ReadError, Replica,
    facts::{self, Facts},
    session::Session,
};
use crate::postgres::{
    PgError, Row,
    read_guard::{self, PlannedCode},
    row::only,
};

/// Maximum attempts to take a snapshot while replay does not advance. Under a load that kept two
/// cores busy, three in a thousand had not succeeded after five attempts. An inexact snapshot is
/// harmless.
const TRIES_MAX: u32 = 8;
/// Maximum attempts to get a provably exact snapshot. A standby that does not keep up never yields
/// one.
const EXACT_TRIES_MAX: u32 = 5;
/// Initial poll interval while replay lags. It doubles up to [`POLL_INTERVAL_MAX`].
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Maximum poll interval, which bounds how much longer than necessary a range waits.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// How accurately a snapshot's position is known. The snapshot always contains everything committed
/// before that position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PositionAccuracy {
    /// The snapshot contains no later transaction.
    Exact,
    /// The snapshot contains no later transaction, unless the replay process stalled within a
    /// window of a few instructions.
    Probable,
    /// Replay advanced meanwhile, so the snapshot may contain later transactions.
    LowerBound,
}

/// An open snapshot, with the table definition that it sees.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) at: Lsn,
    pub(super) accuracy: PositionAccuracy,
    /// The number of snapshots taken to get this one.
    pub(super) tries: u32,
    pub(super) facts: Facts,
    /// Set if the table must be read as its owner.
    pub(super) code: Option<PlannedCode>,
}

const POSITION_COLUMNS: &str = "pg_last_wal_replay_lsn() AS replayed, \
     pg_is_in_recovery() AS is_standby, pg_last_wal_receive_lsn() AS received";

/// One reading of [`POSITION_COLUMNS`].
struct ReplayPosition {
    replayed: Option<Lsn>,
    is_standby: bool,
    /// `None` if the standby reads an archive rather than streaming from its source.
    received: Option<Lsn>,
}

impl ReplayPosition {
    fn read(row: &Row) -> Result<Self, PgError> {
        Ok(Self {
            replayed: row.get("replayed")?,
            is_standby: row.get("is_standby")?,
            received: row.get("received")?,
        })
    }
}

const REPLAYED: &str = "SELECT pg_last_wal_replay_lsn()";

/// Takes a snapshot at or after the required position, waiting for replay if necessary.
pub(super) async fn standby_snapshot(
    session: &mut Session,
    replica: &Replica,
    request: &RangeRequest,
) -> Result<Snapshot, ReadError> {
    let options = replica.options();
    let table = &request.heap.name;
    let lost = |source| ReadError::while_reading(table, source);
    let name = session.name_for(request.dump);
    let mut question = format!("{name}{REPLAYED}");
    // Lock before taking the snapshot, so that any rewrite of the table has committed before the
    // snapshot.
    let snapshot = format!(
        "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; \
         LOCK TABLE ONLY {} IN ACCESS SHARE MODE; \
         SELECT {POSITION_COLUMNS}; SELECT {POSITION_COLUMNS}; {}; {}",
        sql_name(table),
        facts::queries(request),
        read_guard::execute_sql(request.heap.oid)
    );
    let mut tries = 0;
    loop {
        tries += 1;
        let wire = &mut session.wire;
        let questions = [question.as_str(), &snapshot];
        wire.send_queries(&questions).await.map_err(lost)?;
        let before = wire.read_response().await.map_err(lost);
        let inside = wire.read_response().await.map_err(lost);
        let at = only(before?).and_then(|row| row.value::<Option<Lsn>>());
        let at = at.map_err(lost)?.unwrap_or_default();
        if at < request.at_least {
            // The snapshot is too old. Ignore its result, since the table may not even exist yet.
            wire.query("ROLLBACK").await.map_err(lost)?;
            wait_for(session, replica, request).await?;
            REPLAYED.clone_into(&mut question);
            tries = 0;
            continue;
        }
        let inside = match inside {
            Err(ReadError::Missing { .. }) => return Err(missing(session, request).await),
            inside => inside?,
        };
        let positions = inside.iter().filter(|row| row.has("replayed"));
        let positions: Result<Vec<_>, _> = positions.map(ReplayPosition::read).collect();
        let positions = positions.map_err(lost)?;
        let accuracy = position_accuracy(&positions, at, replica)?;
        let is_streaming = positions.iter().any(|it| it.received.is_some());
        let tries_max = match accuracy {
            PositionAccuracy::Exact => 0,
            PositionAccuracy::Probable if is_streaming => EXACT_TRIES_MAX,
            PositionAccuracy::Probable => 0,
            PositionAccuracy::LowerBound => TRIES_MAX,
        };
        if tries < tries_max {
            question = format!("ROLLBACK; {REPLAYED}");
            continue;
        }
        return Ok(Snapshot {
            at,
            accuracy,
            tries,
            facts: Facts::read(&inside, request, options)?,
            code: PlannedCode::find(&inside).map_err(lost)?,
        });
    }
}

/// Determines the snapshot's accuracy from the LSNs read inside it. Fails if the server was not a
/// standby.
fn position_accuracy(
    positions: &[ReplayPosition],
    at: Lsn,
    replica: &Replica,
) -> Result<PositionAccuracy, ReadError> {
    if !positions.first().is_some_and(|it| it.is_standby) {
        let target = replica.options().config.redacted();
        return Err(ReadError::NotAStandby { target });
    }
    let (mut is_unchanged, mut was_all) = (true, false);
    for position in positions {
        is_unchanged &= position.replayed == Some(at) && position.is_standby;
        was_all |= position.received == Some(at);
    }
    Ok(match (is_unchanged, was_all) {
        (true, true) => PositionAccuracy::Exact,
        (true, false) => PositionAccuracy::Probable,
        (false, _) => PositionAccuracy::LowerBound,
    })
}

/// Waits until everything committed before `at_least` has been replayed.
async fn wait_for(
    session: &mut Session,
    replica: &Replica,
    request: &RangeRequest,
) -> Result<(), ReadError> {
    let options = replica.options();
    let behind_max = options.limits.catch_up_timeout;
    let started = Instant::now();
    let mut pause = POLL_INTERVAL_MIN;
    let question = format!("SELECT {POSITION_COLUMNS}");
    loop {
        let rows = session.wire.query(&question).await;
        let position = rows
            .and_then(|rows| ReplayPosition::read(&only(rows)?))
            .map_err(|source| ReadError::while_reading(&request.heap.name, source))?;
        if !position.is_standby {
            let target = options.config.redacted();
            return Err(ReadError::NotAStandby { target });
        }
        let replayed = position.replayed.unwrap_or_default();
        if replayed >= request.at_least {
            return Ok(());
        }
        if started.elapsed() >= behind_max {
            return Err(ReadError::Lagging {
                replayed,
                wanted: request.at_least,
                waited: behind_max,
            });
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(POLL_INTERVAL_MAX);
    }
}

/// Distinguishes a dropped table from a renamed one.
pub(super) async fn missing(session: &mut Session, request: &RangeRequest) -> ReadError {
    let table = request.heap.name.clone();
    let question = format!(
        "ROLLBACK; SELECT c.oid::regclass FROM pg_class c WHERE c.oid = {}",
        request.heap.oid
    );
    let found = session.wire.query(&question).await;
    match found.and_then(|rows| only(rows)?.value::<String>()) {
        Ok(name) => ReadError::Changed {
            table,
            message: format!("it was renamed to {name}"),
        },
        // The dump of a partitioned table can continue without a dropped partition.
        Err(_) if request.heap.label != table => ReadError::Changed {
            table,
            message: "the partition was dropped".to_owned(),
        },
        Err(_) => ReadError::Missing { table },
    }
}
