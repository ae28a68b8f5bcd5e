//! Compares the server's history with the history that the change log has followed, before reading
//! starts.
//!
//! A promoted server reports a new timeline and the end of the previous one. A restored server
//! reports nothing, because its data directory is an older copy with the same identity. It is
//! detected by lacking the last transaction of the change log: its WAL has a different record at
//! that LSN, or has not reached it. See [`pgcapture_engine::slot::history`].

use pgcapture_engine::{
    checkpoint::Checkpoint,
    decode::wal::commit::FirstMissing,
    log::batch::EntryKind,
    lsn::{Lsn, PgTime},
    slot::history::{History, Server},
};
use pgcapture_proto::pgcapture as wire;
use prost::Message as _;

use super::error::AgentError;
use crate::{
    log::{ChangeLog, LogError, LogReader, Start, Tail},
    postgres::{
        Config, Connection, Replication,
        catalog::SourceProbe,
        history::{WalRecordAt, switches, wal_record_at},
    },
};

/// A transaction in the change log, as it should appear in the server's WAL.
#[derive(Clone, Copy, Debug)]
struct Logged {
    position: Lsn,
    commit_time: PgTime,
}

/// Returns the server's identity and timeline history. The history is queried only if it is not
/// already known.
pub(super) async fn identify(
    config: &Config,
    known: Option<&Server>,
    probe: &SourceProbe,
) -> Result<Server, AgentError> {
    let is_same = |known: &&Server| {
        known.system_identifier == probe.system_identifier && known.timeline == probe.timeline
    };
    // Two standbys may have been promoted to the same timeline at different LSNs. The later check
    // of the change log's last transaction distinguishes them.
    if let Some(known) = known.filter(is_same) {
        return Ok(known.clone());
    }
    let switches = if probe.timeline <= 1 {
        Vec::new()
    } else {
        let mut connection = Connection::connect(config, Replication::Database).await?;
        switches(&mut connection, probe.timeline).await?
    };
    Ok(Server {
        system_identifier: probe.system_identifier,
        timeline: probe.timeline,
        switches,
    })
}

/// Compares the change log with a server that may have lost some of its transactions.
pub(super) struct Comparison<'a> {
    pub(super) log: &'a dyn ChangeLog,
    pub(super) config: &'a Config,
    pub(super) history: &'a History,
}

impl Comparison<'_> {
    /// For a server with unchanged timelines, returns the LSN from which it lacks transactions that
    /// the change log holds. Returns `None` if it has all of them.
    pub(super) async fn find_restored(
        &self,
        tail: &Tail,
        probe: &SourceProbe,
    ) -> Result<Option<Lsn>, AgentError> {
        let history = self.history;
        let last = tail.last.unwrap_or_default().lsn;
        let is_undone = history.position(last.on_server()) != last;
        if tail.last.is_none() || is_undone {
            return Ok(None);
        }
        let is_short = probe.flush_lsn < history.lsn(tail.resume_lsn);
        let slot = probe.slot.as_ref();
        let confirmed = slot.and_then(|slot| slot.confirmed_flush_lsn);
        let is_confirmed = confirmed.is_some_and(|confirmed| last.on_server() < confirmed);
        let after_last = Lsn(last.on_server().0 + 1);
        if is_confirmed {
            return Ok(is_short.then_some(after_last));
        }
        let Some(logged) = self.transaction_from(last).await? else {
            return Ok(is_short.then_some(after_last));
        };
        match self.has(logged).await? {
            Some(true) => Ok(is_short.then_some(after_last)),
            Some(false) => {
                let shared = confirmed.unwrap_or_default();
                let missing = logged.position.on_server();
                self.find_missing(shared, missing).await.map(Some)
            }
            // The transaction cannot be checked, so changes are read again from the slot's
            // position.
            None => Ok(is_short.then_some(confirmed.unwrap_or(probe.flush_lsn))),
        }
    }

    /// Searches for the end of the prefix of the change log that the server has.
    async fn find_missing(&self, shared: Lsn, missing: Lsn) -> Result<Lsn, AgentError> {
        let mut search = FirstMissing::new(shared, missing);
        while let Some(from) = search.next() {
            let found = self.transaction_from(self.history.position(from)).await?;
            match found {
                Some(logged) => {
                    let is_there = self.has(logged).await?.unwrap_or(false);
                    search.record_probe(from, logged.position.on_server(), is_there);
                }
                None => search.record_probe(from, missing, false),
            }
        }
        Ok(search.boundary())
    }

    /// Returns whether the server has a transaction of the change log, or `None` if that cannot be
    /// determined.
    async fn has(&self, logged: Logged) -> Result<Option<bool>, AgentError> {
        let at = logged.position.on_server();
        Ok(
            match wal_record_at(self.config, &self.history.server, at).await? {
                WalRecordAt::Commit(time) => Some(time == logged.commit_time),
                WalRecordAt::Other => Some(false),
                WalRecordAt::Unknown => None,
            },
        )
    }

    /// Returns the first transaction in the change log that committed at or after `at`.
    async fn transaction_from(&self, at: Lsn) -> Result<Option<Logged>, AgentError> {
        let start = Start::AtLsn(at);
        let mut reader: Box<dyn LogReader> = match self.log.open_reader(start).await {
            Err(LogError::Removed { .. }) => self.log.open_reader(Start::Earliest).await?,
            opened => opened?,
        };
        while let Some(batch) = reader.try_next().await? {
            for entry in batch.iter().filter_map(Result::ok) {
                let is_next =
                    entry.kind == EntryKind::Begin && entry.checkpoint >= Checkpoint::new(at, 0);
                let begin = entry.inner().ok().filter(|_| is_next);
                if let Some(begin) = begin.and_then(|bytes| wire::Begin::decode(bytes).ok()) {
                    return Ok(Some(Logged {
                        position: entry.checkpoint.lsn,
                        commit_time: PgTime(begin.commit_time.cast_signed()),
                    }));
                }
            }
        }
        Ok(None)
    }
}
