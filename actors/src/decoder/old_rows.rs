//! Completes the old rows of partitions on PostgreSQL 14; see [`pgcapture_engine::old_row`].

use std::{collections::BTreeMap, time::Duration};

use pgcapture_engine::{
    asked_form::AskedForm,
    cache_guard::CacheGuard,
    lsn::Lsn,
    old_row::{AmbiguousRow, Defaults, PrintedRow},
};
use tokio::time::{Instant, sleep, sleep_until};

use crate::postgres::{
    Config, Connection, PgError, Replication, catalog,
    old_rows::{OldRowCursor, partition_defaults},
};

/// Each cursor makes the server decode from the slot's restart position. The next one waits this many times as long as
/// the last one took, up to a limit.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// After the server has refused, old rows pass unchanged for this long.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// The wait for a committed transaction to become visible, and the pause between two checks.
const VISIBLE_MAX: Duration = Duration::from_secs(5);
const VISIBLE_POLL: Duration = Duration::from_millis(5);

/// Where the rows come from.
pub(super) struct Source<'a> {
    pub(super) config: &'a Config,
    pub(super) slot: &'a str,
    pub(super) form: AskedForm,
    /// Commits wait for this reader as their synchronous standby, so it must not wait for them.
    pub(super) is_awaited: bool,
    pub(super) guard: &'a CacheGuard,
}

/// What has become of a row.
pub(super) enum Completion {
    Unchanged,
    Completed(Vec<u8>),
    /// It may lack defaults, for this reason.
    Unknown(String),
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct OldRows {
    defaults: BTreeMap<u32, Defaults>,
    /// The defaults hold for commits before this position, and for later ones until a partition is described again.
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

    /// Keeps the cursor in step with the stream, so that it reaches its end.
    pub(super) async fn skip_transaction(&mut self, xid: u32) -> Result<(), PgError> {
        if let Some(cursor) = &mut self.cursor {
            cursor.find(xid, None).await?;
        }
        Ok(())
    }

    /// Completes the change at `lsn`. Fails only when the connection does: the change is then read again.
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
            let began = Instant::now();
            let cursor = OldRowCursor::open(source.config, source.slot, commit).await?;
            self.next_cursor = Some(Instant::now() + PAUSE_MAX.min(began.elapsed() * PAUSE_FACTOR));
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

/// Tells whether a SQLSTATE means a lost connection, a refused login or too many sessions.
fn is_connection_error(sqlstate: &str) -> bool {
    ["08", "28", "533", "57"]
        .iter()
        .any(|it| sqlstate.starts_with(it))
}

/// The transaction may have added the column itself, and is sent before other sessions see it.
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
