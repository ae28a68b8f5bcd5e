//! Transactions that hold up the making of a slot.
//!
//! PostgreSQL makes a logical slot only once every transaction has ended that was open when it began: for
//! each it waits as for a lock. A transaction that was prepared has no process and waits for a word of its
//! own.

use std::fmt;

use pgcapture_engine::lsn::Lsn;

use crate::postgres::{
    Connection, PgError, quote_literal,
    row::{Row, first_parsed, owned, parsed, text},
};

/// Transactions that are named; more are as good as these.
const NAMED_MAX: u32 = 5;

/// An open transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenTransaction {
    /// Its process; `None` for one that was prepared.
    pub pid: Option<i32>,
    /// The name of one that was prepared.
    pub gid: Option<String>,
    /// Who runs it.
    pub user: String,
    /// What the client calls itself; may be empty.
    pub application: String,
    /// Since when it is open, as the server writes times.
    pub since: String,
    /// What it does: `idle in transaction`, or the first word of its statement. Never more of it: it may
    /// hold values.
    pub doing: String,
}

impl OpenTransaction {
    /// Returns the statements that end it.
    #[must_use]
    pub fn end_sql(&self) -> String {
        match (&self.gid, self.pid) {
            (Some(gid), _) => format!("ROLLBACK PREPARED {};", quote_literal(gid)),
            (None, pid) => format!("SELECT pg_terminate_backend({});", pid.unwrap_or_default()),
        }
    }
}

impl fmt::Display for OpenTransaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.gid, self.pid) {
            (Some(gid), _) => write!(f, "prepared transaction \"{gid}\"")?,
            (None, pid) => write!(f, "process {}", pid.unwrap_or_default())?,
        }
        write!(f, " (user \"{}\"", self.user)?;
        if !self.application.is_empty() {
            write!(f, ", application \"{}\"", self.application)?;
        }
        write!(f, ", open since {}", self.since)?;
        if !self.doing.is_empty() {
            write!(f, ", {}", self.doing)?;
        }
        write!(f, ")")
    }
}

/// The columns of a transaction, of a line of `pg_stat_activity` called `a`.
const SESSION: &str = "a.pid, NULL, a.usename, a.application_name, \
     date_trunc('second', a.xact_start)::text, \
     CASE WHEN a.state LIKE 'idle in transaction%' THEN a.state \
     ELSE upper(substring(ltrim(a.query) FROM '^[A-Za-z]+')) END";

/// The same of a line of `pg_prepared_xacts` called `p`.
const PREPARED: &str =
    "NULL::int, p.gid, p.owner, NULL, date_trunc('second', p.prepared)::text, NULL";

fn transaction(row: &Row) -> OpenTransaction {
    OpenTransaction {
        pid: parsed(row, 0),
        gid: text(row, 1).map(str::to_owned),
        user: owned(row, 2),
        application: owned(row, 3),
        since: owned(row, 4),
        doing: owned(row, 5),
    }
}

/// Returns what a session waits for that makes this slot; nothing when none does.
///
/// # Errors
///
/// A lost connection.
pub async fn slot_waits_for(
    connection: &mut Connection,
    slot: &str,
) -> Result<Vec<OpenTransaction>, PgError> {
    // Our own sessions show their statement to us, whoever we are.
    let making = format!(
        "SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid() \
         AND wait_event = 'transactionid' AND position({} IN query) > 0",
        quote_literal(slot)
    );
    let sql = format!(
        "WITH making AS MATERIALIZED ({making}), \
         blocking AS MATERIALIZED (SELECT unnest(pg_blocking_pids(pid)) AS pid FROM making) \
         SELECT {SESSION} FROM pg_stat_activity a JOIN blocking USING (pid) \
         UNION ALL SELECT {PREPARED} FROM pg_prepared_xacts p JOIN pg_locks l \
         ON l.locktype = 'transactionid' AND l.transactionid = p.transaction AND NOT l.granted \
         JOIN making m ON m.pid = l.pid LIMIT {NAMED_MAX}"
    );
    let rows = connection.query(&sql).await?;
    Ok(rows.iter().map(transaction).collect())
}

/// Returns the transactions that a slot would wait for and that have been open for a while, the oldest
/// first: those of an application at work end by themselves before anybody has read of them.
///
/// # Errors
///
/// A lost connection.
pub async fn long_transactions(
    connection: &mut Connection,
) -> Result<Vec<OpenTransaction>, PgError> {
    let sql = format!(
        "SELECT * FROM (SELECT {SESSION} FROM pg_stat_activity a WHERE a.backend_xid IS NOT NULL \
         AND a.pid <> pg_backend_pid() AND a.xact_start < clock_timestamp() - interval '1 second' \
         UNION ALL SELECT {PREPARED} FROM pg_prepared_xacts p) o ORDER BY 5 LIMIT {NAMED_MAX}"
    );
    let rows = connection.query(&sql).await?;
    Ok(rows.iter().map(transaction).collect())
}

/// A moment in what is written: everything that had begun before it.
#[derive(Clone, Copy, Debug)]
pub struct WrittenMark {
    /// The newest transaction that had begun.
    newest: u64,
}

impl WrittenMark {
    /// Marks now.
    ///
    /// # Errors
    ///
    /// A lost connection.
    pub async fn of(connection: &mut Connection) -> Result<Self, PgError> {
        let rows = connection.query("SELECT pg_current_xact_id()").await?;
        let newest = first_parsed(&rows, 0);
        Ok(Self {
            newest: newest.unwrap_or_default(),
        })
    }

    /// Returns a position after everything that had begun before the mark; `None` while some of it has not
    /// ended.
    ///
    /// # Errors
    ///
    /// A lost connection.
    pub async fn end(self, connection: &mut Connection) -> Result<Option<Lsn>, PgError> {
        let sql = format!(
            "SELECT pg_current_wal_insert_lsn() \
             WHERE pg_snapshot_xmin(pg_current_snapshot())::text::numeric > {}",
            self.newest
        );
        let rows = connection.query(&sql).await?;
        Ok(first_parsed(&rows, 0))
    }
}
