//! Polls for DDL that leaves pgoutput's cache stale, makes the slot reader reconnect, and warns
//! about the rows in between.
//!
//! With DDL capture, the slot reader has already reconnected at the exact position
//! ([`pgcapture_engine::decode::cache_guard`]). Only rows written by the attaching transaction itself can
//! then be missing.
//!
//! A partitioned table that has moved into a published schema needs a second reconnect, after its writers have ended
//! ([`MovedTable`]).

use std::{collections::BTreeSet, time::Duration};

use pgcapture_engine::{
    codes::source::STALE_CACHE,
    decode::{
        partition_watch::{Change, Entries, Entry, MovedTable, compare},
        wal::Format,
    },
    dump::TableName,
    lsn::Lsn,
    slot::reader_choice::ReaderMode,
};
use tokio::{
    sync::{Mutex, watch},
    time::Instant,
};
use tracing::debug;

use super::{
    spec::AgentSpec,
    status::{AgentState, AgentStatus, raise_warning},
};
use crate::postgres::{
    Connection, PgError, catalog,
    ddl::{DdlRecorder, can_invalidate_pgoutput},
    read_guard::has_planned_code,
};

/// Partitions that could not be examined within this time count as affected.
const PROBES_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum objects listed in one warning.
const NAMED_MAX: usize = 20;

#[derive(Debug, Default)]
pub(super) struct PartitionWatch {
    last: Mutex<Option<Poll>>,
    /// A pgoutput session that started before this server LSN must be replaced once it has passed
    /// that LSN.
    pub(super) stale_before: watch::Sender<Lsn>,
}

#[derive(Debug)]
struct Poll {
    entries: Entries,
    /// The moved tables whose writers still need a restart. Each table is listed once.
    moved: Vec<MovedTable>,
    /// The WAL reader's handover count at this poll. `None` unless the WAL reader was in use and keeping up.
    wal_reader: Option<u64>,
}

impl PartitionWatch {
    /// Compares the catalog with the state at the previous call. This is cancellation-safe: after a
    /// cancellation, the next call finds the same changes. Returns `false` if another call must follow soon.
    pub(super) async fn poll(
        &self,
        connection: &mut Connection,
        spec: &AgentSpec,
        status: &watch::Sender<AgentStatus>,
        recorder: DdlRecorder,
    ) -> Result<bool, PgError> {
        let has_ddl = recorder != DdlRecorder::Disabled;
        let mut last = self.last.lock().await;
        let (entries, end) =
            catalog::cached_entries(connection, &spec.slot, &spec.publication).await?;
        let mut changes = compare(last.as_ref().map(|it| &it.entries), &entries);
        let earlier = last.iter().flat_map(|it| it.moved.iter().cloned());
        let (mut settled, mut moved): (Vec<_>, Vec<_>) = earlier.partition(MovedTable::is_settled);
        if changes.needs_restart || !settled.is_empty() {
            self.stale_before.send_replace(end);
        }
        moved.retain(|old| changes.moved.iter().all(|new| new.oid != old.oid));
        let is_invalidated =
            !changes.moved.is_empty() && invalidates_at_move(connection, recorder).await?;
        for mut table in changes.moved.drain(..) {
            table.is_invalidated = is_invalidated;
            moved.push(table);
        }
        for table in &mut moved {
            table.observe_writers(catalog::open_writers(connection, &[table.oid]).await?);
        }
        settled.retain(|table| table.may_lack_rows(!has_ddl));
        let wal_reader = wal_reader(&status.borrow());
        if wal_reader.is_some() && last.as_ref().is_some_and(|it| it.wal_reader == wal_reader) {
            changes.objects.clear();
        }
        let (deadline, mut affected) = (Instant::now() + PROBES_TIMEOUT, Vec::new());
        for (change, oid, entry) in &changes.objects {
            let is_possible =
                !has_ddl || (*change == Change::Attached && entry.attached_by_creator.is_some());
            let needs_probe = *change != Change::Altered && Instant::now() < deadline;
            if is_possible
                && (!needs_probe || is_affected(connection, *oid, entry, has_ddl).await?)
            {
                affected.push(describe(*change, entry));
            }
        }
        let late = |it: &MovedTable| {
            format!(
                "{} was altered, possibly while a transaction that wrote to it was open",
                it.name
            )
        };
        affected.extend(settled.iter().map(late));
        if !affected.is_empty() {
            raise_warning(&spec.source, status, &STALE_CACHE, warning(end, affected));
        }
        let is_done = moved.is_empty();
        *last = Some(Poll {
            entries,
            moved,
            wal_reader,
        });
        Ok(is_done)
    }
}

/// Returns whether the event triggers invalidate pgoutput's cache at a move. Only the minor versions that the WAL reader
/// supports pass that on to open transactions.
async fn invalidates_at_move(
    connection: &mut Connection,
    recorder: DdlRecorder,
) -> Result<bool, PgError> {
    Ok(recorder == DdlRecorder::Triggers
        && Format::of(connection.server_version()).is_some()
        && can_invalidate_pgoutput(connection).await?)
}

fn warning(end: Lsn, mut affected: Vec<String>) -> String {
    let more = affected.len().saturating_sub(NAMED_MAX);
    affected.truncate(NAMED_MAX);
    affected.extend((more > 0).then(|| format!("{more} more changes")));
    format!(
        "rows written shortly before {end} may be missing or have the wrong table name: {}",
        affected.join("; ")
    )
}

/// Returns the names of those new partitions that were attached and have rows, or that cannot be examined.
pub(super) async fn attached_with_rows(
    connection: &mut Connection,
    partitions: &[(u32, TableName)],
) -> Result<Vec<TableName>, PgError> {
    if partitions.is_empty() {
        return Ok(Vec::new());
    }
    let oids = Vec::from_iter(partitions.iter().map(|(oid, _)| *oid));
    let attached = BTreeSet::from_iter(catalog::attached_partitions(connection, &oids).await?);
    let (deadline, mut names) = (Instant::now() + PROBES_TIMEOUT, Vec::new());
    for (oid, name) in partitions.iter().filter(|(oid, _)| attached.contains(oid)) {
        let may_have_rows = Instant::now() >= deadline
            || match catalog::has_had_rows(connection, *oid).await {
                Err(PgError::Server(error)) => {
                    debug!(partition = %name, %error, "the partition could not be examined");
                    true
                }
                found => found?,
            };
        names.extend(may_have_rows.then(|| name.clone()));
    }
    Ok(names)
}

fn wal_reader(status: &AgentStatus) -> Option<u64> {
    let keeps_up =
        status.reader.name == ReaderMode::Log.as_str() && status.state == AgentState::Following;
    keeps_up.then_some(status.reader.handover_count)
}

/// A partition that cannot be examined counts as affected.
async fn is_affected(
    connection: &mut Connection,
    oid: u32,
    entry: &Entry,
    has_ddl: bool,
) -> Result<bool, PgError> {
    let mut found = catalog::has_had_rows(connection, oid).await;
    if let Some((xid, command)) = entry
        .attached_by_creator
        .filter(|_| has_ddl && !matches!(found, Ok(false)))
    {
        found = match has_planned_code(connection, oid).await {
            Ok(false) => catalog::has_rows_around(connection, &entry.name, xid, command).await,
            unexamined => unexamined,
        };
    }
    if let Err(error @ PgError::Server(_)) = &found {
        debug!(partition = entry.name, %error, "the partition could not be examined");
        return Ok(true);
    }
    found
}

fn describe(change: Change, entry: &Entry) -> String {
    let verb = match change {
        Change::Altered => "renamed or altered",
        Change::Attached => "attached",
        Change::Detached => "detached",
    };
    format!("{} was {verb}", entry.name)
}
