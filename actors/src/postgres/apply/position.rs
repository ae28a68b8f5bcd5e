//! Where the appliers of a database stand: the table `pgcapture.sources`, one row a log.
//!
//! The row is written in the transaction that applies the changes before it, so that it is right whatever
//! ends a session. It is the row of the Go program, which can read ours and go on, and leaves one that we go on
//! from: `commit` and `seq` are a position of the *log*, with the source's incarnation above the server's
//! LSN, as in the keys of a topic. So they order a whole life of the source, and no column more is needed.
//!
//! One applier serves a database. Whoever holds its [`lock`] may write positions.

use pgcapture_engine::{
    checkpoint::Checkpoint,
    codes::{Explanation, apply as codes},
    lsn::{Lsn, PgTime},
};

use crate::postgres::{
    Connection, PgError,
    connection::wire::Wire,
    quote_literal,
    row::{first_flag, first_text, parsed},
};

/// The lock that the Go program takes as well.
const LOCK_KEY: &str = "('x' || md5(current_database()))::bit(64)::bigint";

/// As the extension of the Go program makes them. It fails on objects that are not its own: they are made
/// only where it has not been.
const TABLE: &str = "CREATE TABLE pgcapture.sources (id text PRIMARY KEY, commit pg_lsn, seq integer, \
     commit_ts timestamptz, mid bytea, apply_ts timestamptz DEFAULT current_timestamp)";

/// From here PostgreSQL counts its microseconds.
const ORIGIN_OF_TIME: &str = "timestamptz '2000-01-01 00:00:00+00'";

/// How the Go program reads a moment.
const RFC_3339: &str = "'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"'";

/// Up to where a database has the changes of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The end of the last transaction that it has.
    pub checkpoint: Checkpoint,
    /// When that was committed; zero when unknown.
    pub commit_time: PgTime,
}

impl Position {
    /// Returns the position of a database that has every transaction that commits before `lsn` and no other: a
    /// copy that was made in the snapshot of a slot which starts there.
    #[must_use]
    pub const fn before(lsn: Lsn) -> Self {
        Self::through(Lsn(lsn.0.saturating_sub(1)))
    }

    /// Returns the position of a database that has every transaction that commits up to and at `lsn`: a standby that
    /// was promoted there.
    #[must_use]
    pub const fn through(lsn: Lsn) -> Self {
        Self {
            checkpoint: Checkpoint::new(lsn, SEQ_MAX),
            commit_time: PgTime(0),
        }
    }
}

/// The column holds no larger number. Only whole transactions are noted, and the place of the end of one with
/// more changes does not matter.
const SEQ_MAX: u32 = i32::MAX.unsigned_abs();

/// Why a database cannot be applied to.
#[derive(Debug, thiserror::Error)]
pub enum PositionError {
    /// Another session has the lock.
    #[error("database \"{database}\" is applied to by {holder}")]
    Held {
        /// The database.
        database: String,
        /// Process and `application_name` of the other.
        holder: String,
        /// Its process on the server; 0 when it is gone already.
        backend_pid: i32,
    },
    /// PostgreSQL, or the way to it.
    #[error(transparent)]
    Postgres(#[from] PgError),
}

impl PositionError {
    /// Returns what the error means.
    #[must_use]
    pub fn explanation(&self) -> &'static Explanation {
        match self {
            Self::Held { .. } => &codes::SECOND_APPLIER,
            Self::Postgres(error) => error.explanation(),
        }
    }
}

/// Takes the right to apply to the database of a session. It lasts as long as the session.
///
/// # Errors
///
/// [`PositionError::Held`] when another session has it.
pub async fn lock(connection: &mut Connection) -> Result<(), PositionError> {
    let rows = connection
        .query(&format!("SELECT pg_try_advisory_lock({LOCK_KEY})"))
        .await?;
    if first_flag(&rows, 0) {
        return Ok(());
    }
    let holder = format!(
        "SELECT current_database(), l.pid, a.application_name FROM (SELECT {LOCK_KEY} AS key) k \
         LEFT JOIN pg_locks l ON l.locktype = 'advisory' AND l.granted AND l.objsubid = 1 \
         AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database()) \
         AND (l.classid::bigint << 32) | l.objid::bigint = k.key \
         LEFT JOIN pg_stat_activity a ON a.pid = l.pid"
    );
    let rows = connection.query(&holder).await?;
    let column = |at| first_text(&rows, at);
    let backend_pid = column(1).and_then(|pid| pid.parse().ok()).unwrap_or(0);
    Err(PositionError::Held {
        database: column(0).unwrap_or_default().to_owned(),
        holder: match (column(1), column(2)) {
            (Some(pid), Some(name)) => format!("process {pid} (\"{name}\")"),
            (Some(pid), None) => format!("process {pid}"),
            (None, _) => "a session that has just ended".to_owned(),
        },
        backend_pid,
    })
}

/// Makes schema and table where they are not. For whoever holds the [`lock`].
///
/// # Errors
///
/// What the server refuses: the right to create in the database.
pub async fn prepare(connection: &mut Connection) -> Result<(), PgError> {
    // Even with IF NOT EXISTS a schema asks for the right to create one.
    let found = "SELECT to_regnamespace('pgcapture') IS NOT NULL, \
                 to_regclass('pgcapture.sources') IS NOT NULL";
    let rows = connection.query(found).await?;
    let has = |at| first_flag(&rows, at);
    if !has(0) {
        connection.query("CREATE SCHEMA pgcapture").await?;
    }
    if !has(1) {
        connection.query(TABLE).await?;
    }
    Ok(())
}

/// Returns where the log `id` stands; `None` when nobody has applied anything of it.
///
/// # Errors
///
/// A lost connection, or a table that is not there.
pub async fn read(connection: &mut Connection, id: &str) -> Result<Option<Position>, PgError> {
    read_by(&mut connection.wire, id).await
}

pub(super) async fn read_by(wire: &mut Wire, id: &str) -> Result<Option<Position>, PgError> {
    let sql = format!(
        "SELECT commit, coalesce(seq, 0), \
         (extract(epoch FROM commit_ts - {ORIGIN_OF_TIME}) * 1000000)::bigint \
         FROM pgcapture.sources WHERE id = {} AND commit IS NOT NULL",
        quote_literal(id)
    );
    let rows = wire.query(&sql).await?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let malformed =
        || PgError::Protocol("a row of pgcapture.sources that is no position".to_owned());
    let lsn = parsed(row, 0).ok_or_else(malformed)?;
    let seq = parsed(row, 1).ok_or_else(malformed)?;
    Ok(Some(Position {
        checkpoint: Checkpoint::new(lsn, seq),
        commit_time: PgTime(parsed(row, 2).unwrap_or_default()),
    }))
}

/// Returns the statement that notes a position, for the transaction of the changes before it.
///
/// The Go program begins to read its topic at the message `mid`, or, where that is a moment in RFC 3339, a second before
/// it, and drops what the position says it has. So the moment of the commit serves, whatever the log is.
#[must_use]
pub fn write_sql(id: &str, position: &Position) -> String {
    let Checkpoint { lsn, seq } = position.checkpoint;
    let seq = seq.min(SEQ_MAX);
    let time = match position.commit_time {
        PgTime(0) => "NULL::timestamptz".to_owned(),
        PgTime(micros) => format!("{ORIGIN_OF_TIME} + {micros} * interval '1 microsecond'"),
    };
    format!(
        "INSERT INTO pgcapture.sources AS s (id, commit, seq, commit_ts, mid, apply_ts) \
         SELECT {}, '{lsn}', {seq}, t, convert_to(to_char(t AT TIME ZONE 'UTC', {RFC_3339}), 'UTF8'), now() \
         FROM (SELECT {time}) v (t) ON CONFLICT (id) DO UPDATE \
         SET commit = excluded.commit, seq = excluded.seq, commit_ts = excluded.commit_ts, \
         mid = coalesce(excluded.mid, s.mid), apply_ts = excluded.apply_ts",
        quote_literal(id)
    )
}

/// Notes a position, in the transaction that is open or in one of its own.
///
/// # Errors
///
/// As for [`read`].
pub async fn write(
    connection: &mut Connection,
    id: &str,
    position: &Position,
) -> Result<(), PgError> {
    connection.query(&write_sql(id, position)).await.map(drop)
}

/// Forgets a log: for a database that is to be filled anew.
///
/// # Errors
///
/// As for [`read`].
pub async fn forget(connection: &mut Connection, id: &str) -> Result<(), PgError> {
    let id = quote_literal(id);
    let sql = format!("DELETE FROM pgcapture.sources WHERE id = {id}");
    connection.query(&sql).await.map(drop)
}
