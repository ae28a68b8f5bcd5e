//! Apply positions, stored in the replica's `pgcapture.sources` table with one row per change log.
//!
//! The row is written in the same transaction as the changes it covers, so it is correct however a
//! session ends. The Go implementation uses the same row, so either implementation can resume from
//! the other's position. `commit` and `seq` are a *change log* position: the source's incarnation
//! is stored above the server's LSN, as in Pulsar message keys. They therefore order changes across
//! all incarnations without an extra column.
//!
//! A database has one applier. Only the holder of the [`lock`] may write positions.

use pgcapture_engine::{
    checkpoint::Checkpoint,
    codes::{ErrorCode, apply as codes},
    lsn::{Lsn, PgTime},
};

use super::readers::REVOKE_DEFAULT_WRITES;
use crate::postgres::{
    Connection, PgError, former_sessions::has_same_owner, ownership::check_owners, quote_literal,
};

/// Advisory lock key, shared with the Go implementation.
pub(in crate::postgres) const LOCK_KEY: &str = "('x' || md5(current_database()))::bit(64)::bigint";

/// Same definition as in the Go implementation's extension. The extension fails on objects that it
/// does not own, so we create the table only if the extension has not done so.
const TABLE: &str = "CREATE TABLE pgcapture.sources (id text PRIMARY KEY, commit pg_lsn, seq integer, \
     commit_ts timestamptz, mid bytea, apply_ts timestamptz DEFAULT current_timestamp)";

/// The epoch of PostgreSQL's microsecond timestamps.
const POSTGRES_EPOCH: &str = "timestamptz '2000-01-01 00:00:00+00'";

/// The timestamp format that the Go implementation parses.
const RFC_3339: &str = "'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"'";

/// How far a database has applied a change log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The end of the last applied transaction.
    pub checkpoint: Checkpoint,
    /// Commit time of that transaction; zero if unknown.
    pub commit_time: PgTime,
}

impl Position {
    /// Returns the position of a database that contains exactly the transactions committed before
    /// `lsn`, such as a copy taken in the snapshot of a slot that starts at `lsn`.
    #[must_use]
    pub const fn before(lsn: Lsn) -> Self {
        Self::through(Lsn(lsn.0.saturating_sub(1)))
    }

    /// Returns the position of a database that contains every transaction committed at or before
    /// `lsn`, such as a standby promoted at `lsn`.
    #[must_use]
    pub const fn through(lsn: Lsn) -> Self {
        Self {
            checkpoint: Checkpoint::new(lsn, SEQ_MAX),
            commit_time: PgTime(0),
        }
    }
}

/// The largest value of the `seq` column. Clamping is safe because only whole transactions are
/// recorded, so the exact `seq` at the end of a larger transaction does not matter.
const SEQ_MAX: u32 = i32::MAX.unsigned_abs();

/// Why changes cannot be applied to a database.
#[derive(Debug, thiserror::Error)]
pub enum PositionError {
    /// Another session holds the apply lock.
    #[error("{} database \"{database}\" by {holder}", if *is_ddl { "DDL is being run in" } else { "changes are already being applied to" })]
    Held {
        /// The holder is a transaction that the DDL guard has admitted, not an applier.
        is_ddl: bool,
        database: String,
        /// PID and `application_name` of the session that holds the lock.
        holder: String,
        /// The holder's backend PID; 0 if it has already exited.
        backend_pid: i32,
    },
    /// A server or connection error.
    #[error(transparent)]
    Postgres(#[from] PgError),
}

impl PositionError {
    #[must_use]
    pub fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Held { .. } => &codes::SECOND_APPLIER,
            Self::Postgres(error) => error.error_code(),
        }
    }
}

/// Takes the database's apply lock, which is held until the session ends.
///
/// # Errors
///
/// [`PositionError::Held`] if another session holds the lock.
pub async fn lock(connection: &mut Connection) -> Result<(), PositionError> {
    let try_lock = format!("SELECT pg_try_advisory_lock({LOCK_KEY})");
    if connection.query_value::<bool>(&try_lock, &[]).await? {
        return Ok(());
    }
    let row = connection.query_one(&holder_sql(), &[]).await?;
    let backend_pid: Option<i32> = row.get("pid")?;
    let application: Option<String> = row.get("application_name")?;
    Err(PositionError::Held {
        is_ddl: row.get::<Option<String>>("mode")?.as_deref() == Some("ShareLock"),
        database: row.get("database")?,
        holder: match (backend_pid, application) {
            (Some(pid), Some(name)) => format!("process {pid} (\"{name}\")"),
            (Some(pid), None) => format!("process {pid}"),
            (None, _) => "a session that has just ended".to_owned(),
        },
        backend_pid: backend_pid.unwrap_or(0),
    })
}

/// Returns whether any session holds the [`lock`], without taking it.
pub(in crate::postgres) async fn is_locked(connection: &mut Connection) -> Result<bool, PgError> {
    let row = connection.query_one(&holder_sql(), &[]).await?;
    Ok(row.get::<Option<i32>>("pid")?.is_some())
}

fn holder_sql() -> String {
    format!(
        "SELECT current_database() AS database, l.pid, l.mode, a.application_name FROM (SELECT {LOCK_KEY} AS key) k \
         LEFT JOIN pg_locks l ON l.locktype = 'advisory' AND l.granted AND l.objsubid = 1 \
         AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database()) \
         AND (l.classid::bigint << 32) | l.objid::bigint = k.key \
         LEFT JOIN pg_stat_activity a ON a.pid = l.pid LIMIT 1"
    )
}

/// Like [`lock`], but terminates a holder that this node has abandoned: the process `former`, or a session of the same job and
/// epoch. The server may not have noticed that their connections were lost.
///
/// # Errors
///
/// [`PositionError::Held`] if any other session holds the lock.
pub async fn reclaim_lock(
    connection: &mut Connection,
    former: Option<i32>,
) -> Result<(), PositionError> {
    let locked = lock(connection).await;
    let Err(PositionError::Held { backend_pid, .. }) = locked else {
        return locked;
    };
    if former != Some(backend_pid) && !has_same_owner(connection, backend_pid).await? {
        return locked;
    }
    connection.terminate_sessions(&[backend_pid]).await?;
    lock(connection).await
}

/// Creates the `pgcapture` schema and the position table if they are missing. The caller must hold
/// the [`lock`].
///
/// # Errors
///
/// Fails if the role lacks the `CREATE` privilege on the database, or if an untrusted role owns a part of the schema.
pub async fn prepare(connection: &mut Connection) -> Result<(), PgError> {
    // CREATE SCHEMA requires the CREATE privilege even with IF NOT EXISTS, so check first.
    let sql = "SELECT to_regnamespace('pgcapture') IS NOT NULL AS has_schema, \
               to_regclass('pgcapture.sources') IS NOT NULL AS has_table";
    let found = connection.query_one(sql, &[]).await?;
    if found.get("has_schema")? {
        check_owners(connection).await?;
    } else {
        let create = format!("CREATE SCHEMA pgcapture; {REVOKE_DEFAULT_WRITES}");
        connection.batch_execute(&create).await?;
    }
    if !found.get::<bool>("has_table")? {
        let create = format!("{TABLE}; {REVOKE_DEFAULT_WRITES}");
        connection.batch_execute(&create).await?;
    }
    Ok(())
}

/// Returns the applied position of change log `id`, or `None` if nothing has been applied from it.
///
/// # Errors
///
/// Fails if the connection is lost or the position table does not exist.
pub async fn read(connection: &mut Connection, id: &str) -> Result<Option<Position>, PgError> {
    let sql = format!(
        "SELECT commit, coalesce(seq, 0) AS seq, \
         coalesce((extract(epoch FROM commit_ts - {POSTGRES_EPOCH}) * 1000000)::bigint, 0) AS commit_micros \
         FROM pgcapture.sources WHERE id = $1 AND commit IS NOT NULL"
    );
    let Some(row) = connection.query_opt(&sql, &[&id]).await? else {
        return Ok(None);
    };
    let seq = u32::try_from(row.get::<i64>("seq")?).map_err(|_| {
        PgError::Protocol("a row of pgcapture.sources that is not a valid position".to_owned())
    })?;
    Ok(Some(Position {
        checkpoint: Checkpoint::new(row.get("commit")?, seq),
        commit_time: PgTime(row.get("commit_micros")?),
    }))
}

/// Returns a query for the columns of a position's row.
///
/// The Go implementation starts reading its topic at message `mid`. If `mid` is an RFC 3339
/// timestamp, it starts one second earlier and drops the changes that the position already covers.
/// Storing the commit time in `mid` therefore works for every change log backend.
fn row_sql(id: &str, position: &Position) -> String {
    let Checkpoint { lsn, seq } = position.checkpoint;
    let seq = seq.min(SEQ_MAX);
    let time = match position.commit_time {
        PgTime(0) => "NULL::timestamptz".to_owned(),
        PgTime(micros) => format!("{POSTGRES_EPOCH} + {micros} * interval '1 microsecond'"),
    };
    format!(
        "SELECT {}::text AS id, '{lsn}'::pg_lsn AS commit, {seq} AS seq, t AS commit_ts, \
         convert_to(to_char(t AT TIME ZONE 'UTC', {RFC_3339}), 'UTF8') AS mid, now() AS apply_ts FROM (SELECT {time}) v (t)",
        quote_literal(id)
    )
}

const SET_ROW: &str = "SET commit = excluded.commit, seq = excluded.seq, commit_ts = excluded.commit_ts, \
     mid = coalesce(excluded.mid, s.mid), apply_ts = excluded.apply_ts";

/// Returns the statement that stores a position. Run it in the same transaction as the changes that
/// the position covers.
#[must_use]
pub fn write_sql(id: &str, position: &Position) -> String {
    let row = row_sql(id, position);
    format!(
        "INSERT INTO pgcapture.sources AS s (id, commit, seq, commit_ts, mid, apply_ts) {row} \
         ON CONFLICT (id) DO UPDATE {SET_ROW}"
    )
}

/// Like [`write_sql`], but the statement updates no row unless the stored position has the LSN `expected`.
pub(super) fn advance_sql(id: &str, expected: Lsn, position: &Position) -> String {
    let row = row_sql(id, position);
    format!(
        "UPDATE pgcapture.sources s {SET_ROW} FROM ({row}) excluded WHERE s.id = excluded.id AND s.commit = '{expected}'"
    )
}

/// Stores a position, in the open transaction if there is one.
///
/// # Errors
///
/// Same as [`read`].
pub async fn write(
    connection: &mut Connection,
    id: &str,
    position: &Position,
) -> Result<(), PgError> {
    connection.batch_execute(&write_sql(id, position)).await
}

/// Deletes the position of change log `id`, so that the database can be loaded again from scratch.
///
/// # Errors
///
/// Same as [`read`].
pub async fn delete(connection: &mut Connection, id: &str) -> Result<(), PgError> {
    let sql = "DELETE FROM pgcapture.sources WHERE id = $1";
    connection.execute(sql, &[&id]).await
}
