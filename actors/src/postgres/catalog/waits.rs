//! Finds the open transactions that block the creation of a slot, or keep a slot from advancing.
//!
//! PostgreSQL creates a logical slot only after all transactions that were open at the start have
//! ended. It waits for each one as for a lock. A prepared transaction has no backend, and ends only
//! when it is explicitly committed or rolled back.

use std::fmt;

use pgcapture_engine::lsn::{Lsn, PgTime};

use crate::{
    clock,
    postgres::{Connection, PgError, Row, quote_literal},
};

/// Maximum number of transactions to report. Listing more adds nothing.
const REPORTED_MAX: u32 = 5;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenTransaction {
    /// The backend PID; `None` for a prepared transaction.
    pub pid: Option<i32>,
    /// The global identifier of a prepared transaction.
    pub gid: Option<String>,
    pub user: String,
    pub database: String,
    /// The client's `application_name`; may be empty.
    pub application: String,
    /// The start time, as formatted by the server.
    pub since: String,
    /// `idle in transaction`, or the first word of the current statement. The rest is omitted
    /// because it may contain data values.
    pub activity: String,
}

impl OpenTransaction {
    /// Returns the statement that aborts the transaction.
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
        if !self.database.is_empty() {
            write!(f, ", database \"{}\"", self.database)?;
        }
        if !self.since.is_empty() {
            write!(f, ", open since {}", self.since)?;
        }
        if !self.activity.is_empty() {
            write!(f, ", {}", self.activity)?;
        }
        write!(f, ")")
    }
}

/// The columns of an `OpenTransaction`, from the `pg_stat_activity` row `a`.
const SESSION: &str = "a.pid, NULL AS gid, a.usename, a.datname, a.application_name, \
     date_trunc('second', a.xact_start)::text AS since, \
     CASE WHEN a.state LIKE 'idle in transaction%' THEN a.state \
     ELSE upper(substring(ltrim(a.query) FROM '^[A-Za-z]+')) END AS activity";

/// The same columns, from the `pg_prepared_xacts` row `p`.
const PREPARED: &str =
    "NULL::int, p.gid, p.owner, p.database, NULL, date_trunc('second', p.prepared)::text, NULL";

fn transaction(row: &Row) -> Result<OpenTransaction, PgError> {
    // A column is NULL if it does not apply, or if the role may not see it.
    let text = |name: &str| {
        row.get::<Option<String>>(name)
            .map(Option::unwrap_or_default)
    };
    Ok(OpenTransaction {
        pid: row.get("pid")?,
        gid: row.get("gid")?,
        user: text("usename")?,
        database: text("datname")?,
        application: text("application_name")?,
        since: text("since")?,
        activity: text("activity")?,
    })
}

/// Returns the transactions that block the session creating `slot`. Empty if no such session is
/// waiting.
pub async fn slot_waits_for(
    connection: &mut Connection,
    slot: &str,
) -> Result<Vec<OpenTransaction>, PgError> {
    // Every role can see the query text of its own sessions.
    let making = "SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid() \
                  AND wait_event = 'transactionid' AND position($1 IN query) > 0";
    let sql = format!(
        "WITH making AS MATERIALIZED ({making}), \
         blocking AS MATERIALIZED (SELECT unnest(pg_blocking_pids(pid)) AS pid FROM making) \
         SELECT {SESSION} FROM pg_stat_activity a JOIN blocking USING (pid) \
         UNION ALL SELECT {PREPARED} FROM pg_prepared_xacts p JOIN pg_locks l \
         ON l.locktype = 'transactionid' AND l.transactionid = p.transaction AND NOT l.granted \
         JOIN making m ON m.pid = l.pid LIMIT {REPORTED_MAX}"
    );
    let rows = connection.query(&sql, &[&slot]).await?;
    rows.iter().map(transaction).collect()
}

/// Returns the long-running transactions that slot creation would wait for, oldest first. Short
/// transactions are omitted, because they end before anyone reads the report.
pub async fn long_transactions(
    connection: &mut Connection,
) -> Result<Vec<OpenTransaction>, PgError> {
    let sql = format!(
        "SELECT * FROM (SELECT {SESSION} FROM pg_stat_activity a WHERE a.backend_xid IS NOT NULL \
         AND a.pid <> pg_backend_pid() AND a.xact_start < clock_timestamp() - interval '1 second' \
         UNION ALL SELECT {PREPARED} FROM pg_prepared_xacts p) o ORDER BY since LIMIT {REPORTED_MAX}"
    );
    let rows = connection.query(&sql, &[]).await?;
    rows.iter().map(transaction).collect()
}

/// Returns the transaction with the ID `xid`, or `None` if it has ended.
pub async fn open_transaction(
    connection: &mut Connection,
    xid: u32,
) -> Result<Option<OpenTransaction>, PgError> {
    let sql = format!(
        "SELECT {SESSION} FROM pg_stat_activity a WHERE a.backend_xid = $1::text::xid \
         UNION ALL SELECT {PREPARED} FROM pg_prepared_xacts p WHERE p.transaction = $1::text::xid LIMIT 1"
    );
    let row = connection.query_opt(&sql, &[&xid.to_string()]).await?;
    row.as_ref().map(transaction).transpose()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LongTransaction {
    pub transaction: OpenTransaction,
    /// When the transaction began, by this node's clock. If the role may not see the start time, this
    /// is when a probe first saw the transaction.
    pub began_at: PgTime,
}

/// Finds the server's oldest write transaction in a series of probes.
#[derive(Clone, Copy, Debug, Default)]
pub struct OldestTransaction {
    /// The oldest transaction ID at the last probe, and when a probe first saw it.
    seen: Option<(u64, PgTime)>,
}

impl OldestTransaction {
    /// Returns the oldest write transaction if it was already the oldest at the previous probe. This
    /// avoids scanning the sessions of a busy server that has no long transactions.
    pub async fn probe(
        &mut self,
        connection: &mut Connection,
    ) -> Result<Option<LongTransaction>, PgError> {
        let sql = "SELECT pg_snapshot_xmin(pg_current_snapshot())";
        let xid: u64 = connection.query_value(sql, &[]).await?;
        let Some((_, seen_at)) = self.seen.filter(|(seen, _)| *seen == xid) else {
            self.seen = Some((xid, clock::now()));
            return Ok(None);
        };
        let sql = format!(
            "SELECT {SESSION}, (1e6 * extract(epoch FROM now() - a.xact_start))::int8 AS age \
             FROM pg_stat_activity a WHERE a.backend_xid = xid($1::xid8) \
             UNION ALL SELECT {PREPARED}, (1e6 * extract(epoch FROM now() - p.prepared))::int8 \
             FROM pg_prepared_xacts p WHERE p.transaction = xid($1::xid8) LIMIT 1"
        );
        let Some(row) = connection.query_opt(&sql, &[&xid.to_string()]).await? else {
            // No session has this ID. On an idle server, `xmin` is the ID that the next transaction will get.
            self.seen = Some((xid, clock::now()));
            return Ok(None);
        };
        let age: Option<i64> = row.get("age")?;
        Ok(Some(LongTransaction {
            transaction: transaction(&row)?,
            began_at: age.map_or(seen_at, |age| PgTime(clock::now().0 - age)),
        }))
    }
}

/// A barrier after all write transactions that had started when it was taken.
#[derive(Clone, Copy, Debug)]
pub struct WriteBarrier {
    /// The ID of the newest transaction that had started.
    newest: u64,
}

impl WriteBarrier {
    /// Takes a barrier now.
    pub async fn of(connection: &mut Connection) -> Result<Self, PgError> {
        let sql = "SELECT pg_current_xact_id()";
        let newest = connection.query_value(sql, &[]).await?;
        Ok(Self { newest })
    }

    /// Returns an LSN after all transactions that started before the barrier, or `None` while any
    /// of them is still running.
    pub async fn end(self, connection: &mut Connection) -> Result<Option<Lsn>, PgError> {
        let sql = "SELECT pg_current_wal_insert_lsn() \
                   WHERE pg_snapshot_xmin(pg_current_snapshot()) > $1::xid8";
        let newest = self.newest.to_string();
        let row = connection.query_opt(sql, &[&newest]).await?;
        row.as_ref().map(Row::value).transpose()
    }
}
