//! Completes the old rows of partitions on PostgreSQL 14; see [`pgcapture_engine::decode::old_row`].

use std::{collections::BTreeMap, time::Duration};

use pgcapture_engine::{
    decode::{
        cache_guard::CacheGuard,
        old_row::{AmbiguousRow, Defaults, PrintedRow},
        value_format::RequestedFormat,
    },
    lsn::Lsn,
};
use tokio::time::{Instant, sleep, sleep_until};

use crate::postgres::{
    Config, Connection, PgError, Replication, catalog,
    old_rows::{OldRowCursor, partition_defaults},
};

/// Each cursor makes the server decode from the slot's restart LSN. Before opening another cursor,
/// wait this many times as long as the previous one took to open, up to `PAUSE_MAX`.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// After a server error, old rows pass through unchanged for this long.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Timeout and poll interval for a committed transaction to become visible.
const VISIBLE_MAX: Duration = Duration::from_secs(5);
const VISIBLE_POLL: Duration = Duration::from_millis(5);

/// The source from which old rows are completed.
pub(super) struct Source<'a> {
    pub(super) config: &'a Config,
    pub(super) slot: &'a str,
    pub(super) form: RequestedFormat,
    /// Whether this reader is the synchronous standby. Commits then wait for the reader, so it must not wait for them
    /// to become visible.
    pub(super) is_awaited: bool,
    pub(super) guard: &'a CacheGuard,
}

/// The result of trying to complete an old row.
pub(super) enum Completion {
    Unchanged,
    Completed(Vec<u8>),
    /// The row may lack default values. Holds the reason.
    Unknown(String),
}

#[derive(Debug, Default)]
pub(crate) struct OldRows {
    defaults: BTreeMap<u32, Defaults>,
    /// `defaults` is valid for commits before this position. For later commits it is valid until the server sends
    /// another relation message for a partition.
    read_at: Lsn,
    description_count: u64,
    cursor: Option<OldRowCursor>,
    next_cursor: Option<Instant>,
    failed: Option<Instant>,
}

impl OldRows {
    /// Releases the copy of the slot.
    pub(super) fn close(&mut self) {
        self.cursor = None;
    }

    pub(super) const fn is_open(&self) -> bool {
        self.cursor.is_some()
    }

    /// Skips a transaction to keep the cursor in step with the stream, so that the cursor reaches
    /// its end.
    pub(super) async fn skip_transaction(&mut self, xid: u32) -> Result<(), PgError> {
        if let Some(cursor) = &mut self.cursor {
            cursor.find(xid, None).await?;
        }
        Ok(())
    }

    /// Completes the change at `lsn`. Fails only on a connection error, after which the change is
    /// read again.
    pub(super) async fn complete(
        &mut self,
        source: &Source<'_>,
        relation: u32,
        lsn: Lsn,
        message: &[u8],
    ) -> Result<Completion, PgError> {
        if self.failed.is_some_and(|at| at.elapsed() < RETRY_AFTER) {
            return Ok(Completion::Unchanged);
        }
        let completion = match self.try_complete(source, relation, lsn, message).await {
            Err(PgError::Server(error)) if !is_connection_error(&error.sqlstate) => {
                Completion::Unknown(error.message)
            }
            other => other?,
        };
        if matches!(completion, Completion::Unknown(_)) {
            (self.failed, self.cursor) = (Some(Instant::now()), None);
        }
        Ok(completion)
    }

    async fn try_complete(
        &mut self,
        source: &Source<'_>,
        relation: u32,
        lsn: Lsn,
        message: &[u8],
    ) -> Result<Completion, PgError> {
        let guard = source.guard;
        let Some(((commit, xid), description)) =
            guard.transaction().zip(guard.description(relation))
        else {
            return Ok(Completion::Unchanged);
        };
        if self.description_count != guard.root_description_count() && commit >= self.read_at {
            (self.defaults, self.read_at) = read_defaults(source, xid).await?;
        }
        self.description_count = guard.root_description_count();
        let defaults = self.defaults.get(&relation);
        let Some(row) = defaults.and_then(|it| AmbiguousRow::find(message, description, it)) else {
            return Ok(Completion::Unchanged);
        };
        if !source.form.is_converted {
            return Ok(Completion::Unknown(
                "the database has text that is not valid in its encoding".to_owned(),
            ));
        }
        let mut line = match &mut self.cursor {
            Some(cursor) => cursor.find(xid, Some(lsn)).await?,
            None => None,
        };
        if line.is_none() {
            self.cursor = None;
            sleep_until(self.next_cursor.unwrap_or_else(Instant::now)).await;
            let started = Instant::now();
            let cursor = OldRowCursor::open(source.config, source.slot, commit).await?;
            self.next_cursor =
                Some(Instant::now() + PAUSE_MAX.min(started.elapsed() * PAUSE_FACTOR));
            line = self.cursor.insert(cursor).find(xid, Some(lsn)).await?;
        }
        let printed = line.as_deref().and_then(PrintedRow::parse);
        Ok(match printed.and_then(|printed| row.complete(&printed)) {
            Some(message) => Completion::Completed(message),
            None => Completion::Unknown(format!(
                "the partition of the row at {lsn} was not identified"
            )),
        })
    }
}

/// Returns whether a SQLSTATE means a lost connection, a rejected login or too many sessions.
fn is_connection_error(sqlstate: &str) -> bool {
    ["08", "28", "533", "57"]
        .iter()
        .any(|it| sqlstate.starts_with(it))
}

/// Reads the partitions' column defaults, after waiting for transaction `xid` to become visible.
/// That transaction may have added the column itself, and the slot sends it before other sessions
/// can see it.
async fn read_defaults(
    source: &Source<'_>,
    xid: u32,
) -> Result<(BTreeMap<u32, Defaults>, Lsn), PgError> {
    let mut connection = Connection::connect(source.config, Replication::Off).await?;
    let deadline = Instant::now() + VISIBLE_MAX;
    while !source.is_awaited
        && catalog::pglogical::is_running(&mut connection, xid).await?
        && Instant::now() < deadline
    {
        sleep(VISIBLE_POLL).await;
    }
    partition_defaults(&mut connection, source.form.is_binary).await
}
