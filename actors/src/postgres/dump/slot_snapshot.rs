//! Takes a snapshot on the source itself and determines its position.
//!
//! On a primary, a transaction becomes visible some time after its commit record is written, and
//! not in record order. No snapshot taken with SQL is therefore a prefix of the change stream. The
//! initial snapshot of a logical slot is such a prefix: it contains exactly the transactions
//! committed before the slot's consistent point. Each range creates a temporary slot, adopts its
//! snapshot (`USE_SNAPSHOT`), and drops the slot before reading the first row. The slot thus
//! retains neither WAL nor catalog rows during the read.
//!
//! # Cost
//!
//! Slot creation waits for open write transactions. Reading a five-row table 300 times in a row
//! took 2 ms per range on an idle source. With 8 pgbench clients on two cores, the median was 4 ms,
//! p90 was 18 ms and p99 was 31 ms. A transaction that stays open blocks the range until a timeout,
//! and the error names that transaction.
//!
//! # Why not watermarks
//!
//! Watermarks written to the WAL before and after the read (`pg_logical_emit_message`) wait for no
//! transaction. However, the splicer would have to hold the rows until the second watermark
//! arrives, know the table's keys, and drop the rows whose keys changed in between. That costs
//! memory, needs write access, and does not work for tables without a key. With snapshots, a range
//! has a single position on every kind of dump source.

use pgcapture_engine::{lsn::Lsn, tables::coverage::sql_name};

use super::{
    RangeRequest, ReadError, Replica,
    facts::{self, Facts},
    position::{PositionAccuracy, Snapshot, missing},
    replica::connect,
    session::Session,
};
use crate::postgres::{
    PgError, Row, quote_ident,
    read_guard::{self, PlannedCode},
    row::only,
};

/// Finds the oldest open write transaction of another session. Every role can see locks, but the
/// age is NULL without `pg_monitor`.
const BLOCKER: &str = "SELECT l.pid, l.transactionid, \
       date_trunc('second', clock_timestamp() - a.xact_start)::text AS open_for, p.gid \
     FROM pg_locks l LEFT JOIN pg_stat_activity a ON a.pid = l.pid \
     LEFT JOIN pg_prepared_xacts p ON p.transaction = l.transactionid \
     WHERE l.locktype = 'transactionid' AND l.granted AND l.mode = 'ExclusiveLock' \
     ORDER BY age(l.transactionid) DESC LIMIT 1";

/// Creates a temporary slot and opens a transaction with its snapshot.
pub(super) async fn source_snapshot(
    session: &mut Session,
    replica: &Replica,
    request: &RangeRequest,
) -> Result<Snapshot, ReadError> {
    let waited = replica.options().limits.snapshot_timeout;
    let taken = tokio::time::timeout(waited, take(session, replica, request)).await;
    match taken {
        Ok(Err(ReadError::SnapshotBlocked { .. })) | Err(_) => {
            let blocker = blocker(replica).await;
            Err(ReadError::SnapshotBlocked { waited, blocker })
        }
        Ok(taken) => taken,
    }
}

async fn take(
    session: &mut Session,
    replica: &Replica,
    request: &RangeRequest,
) -> Result<Snapshot, ReadError> {
    let options = replica.options();
    let table = &request.heap.name;
    let lost = |source| ReadError::while_reading(table, source);
    // A temporary slot's name only needs to be unique on this server while the slot exists.
    let slot = quote_ident(&format!("pgcapture_dump_{}", session.backend_pid));
    let begin = format!(
        "{}BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY",
        session.name_for(request.dump)
    );
    let create = format!("CREATE_REPLICATION_SLOT {slot} TEMPORARY LOGICAL pgoutput USE_SNAPSHOT");
    let drop_slot = format!("DROP_REPLICATION_SLOT {slot}");
    // Slot creation must come first, so the lock is taken after the snapshot. A rewrite in between
    // is detected by comparing the table's current file with its file in the snapshot.
    let inside = format!(
        "LOCK TABLE ONLY {} IN ACCESS SHARE MODE; {}; {}",
        sql_name(table),
        facts::queries(request),
        read_guard::execute_sql(request.heap.oid)
    );
    let wire = &mut session.wire;
    // Send nothing after the CREATE: a walsender that is waiting for WAL treats another query as a
    // protocol violation.
    wire.send_queries(&[&begin, &create]).await.map_err(lost)?;
    wire.read_response().await.map_err(lost)?;
    let created = wire.read_response().await;
    let created = created.map_err(|error| no_slot(table, error))?;
    wire.send_queries(&[&drop_slot, &inside])
        .await
        .map_err(lost)?;
    wire.read_response().await.map_err(lost)?;
    let inside = wire.read_response().await.map_err(lost);
    let inside = match inside {
        Err(ReadError::Missing { .. }) => return Err(missing(session, request).await),
        inside => inside?,
    };
    let at = only(created).and_then(|row| row.get::<Lsn>("consistent_point"));
    let at = at.map_err(lost)?;
    if at < request.at_least {
        // The source can lag its own change stream only if it is no longer the same server.
        return Err(ReadError::Lagging {
            replayed: at,
            wanted: request.at_least,
            waited: std::time::Duration::ZERO,
        });
    }
    Ok(Snapshot {
        at,
        accuracy: PositionAccuracy::Exact,
        tries: 1,
        facts: Facts::read(&inside, request, options)?,
        code: PlannedCode::find(&inside).map_err(lost)?,
    })
}

/// Classifies an error from slot creation.
fn no_slot(table: &pgcapture_engine::dump::TableName, source: PgError) -> ReadError {
    let sqlstate = source.server_error().map(|server| server.sqlstate.as_str());
    match sqlstate {
        Some("55P03") => ReadError::SnapshotBlocked {
            waited: std::time::Duration::ZERO,
            blocker: String::new(),
        },
        // No free slot, a missing privilege, or wal_level is not logical.
        Some("53400" | "42501" | "55000") => ReadError::NoSlot { source },
        _ => ReadError::while_reading(table, source),
    }
}

/// Describes the transaction that blocks the snapshot, as far as it can be determined.
async fn blocker(replica: &Replica) -> String {
    let unknown = "the open transaction could not be identified".to_owned();
    let Ok(mut connection) = connect(replica.options()).await else {
        return unknown;
    };
    let Ok(row) = connection.query_one(BLOCKER, &[]).await else {
        return unknown;
    };
    describe_blocker(&row).ok().flatten().unwrap_or(unknown)
}

fn describe_blocker(row: &Row) -> Result<Option<String>, PgError> {
    let xid: u32 = row.get("transactionid")?;
    let gid: Option<String> = row.get("gid")?;
    let pid: Option<i32> = row.get("pid")?;
    let age: Option<String> = row.get("open_for")?;
    Ok(Some(match (gid, pid, age) {
        (Some(gid), ..) => format!("prepared transaction \"{gid}\" ({xid}) is open"),
        (None, Some(pid), Some(age)) => {
            format!("transaction {xid} of process {pid} has been open for {age}")
        }
        (None, Some(pid), None) => format!("transaction {xid} of process {pid} is open"),
        (None, None, None) => format!("transaction {xid} of process ? is open"),
        (None, None, Some(_)) => return Ok(None),
    }))
}
