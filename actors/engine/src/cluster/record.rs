//! The complete record of a source with all its user settings, and the commands that add a source
//! or move its change log.
//!
//! The backend changes only after the owner has copied the change log to it.

use std::ops::Deref;

use serde::{Deserialize, Serialize};

use super::{
    protocol::{
        PROTOCOL_BASE, PROTOCOL_HTTP_LOOKUP, PROTOCOL_LOGICAL_REPLICAS, PROTOCOL_PULSAR_LOG,
    },
    rejection::Rejection,
    source::Source,
    source_state::{ForcedAdvance, SourceState},
    state::{CommandResponse, State, changed},
};
use crate::{
    checkpoint::Epoch,
    log::backend::LogBackend,
    slot::{confirm::Origin, wal_guard::WalGuardOptions},
};

/// Gap reason for changes that were moved from a topic to one node's disk, if that disk is then
/// lost.
const LOG_MOVED: &str = "log_moved";

/// Returns the oldest protocol version whose nodes can decode `log`.
#[must_use]
pub const fn protocol_for_log(log: &LogBackend) -> u32 {
    match log.topic() {
        None => PROTOCOL_BASE,
        Some(topic) if topic.scheme.is_http() => PROTOCOL_HTTP_LOOKUP,
        Some(_) => PROTOCOL_PULSAR_LOG,
    }
}

/// A source with all its settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceRecord {
    pub source: Source,
    /// The WAL retention settings.
    pub wal: WalGuardOptions,
    pub log: LogBackend,
}

impl Deref for SourceRecord {
    type Target = Source;

    fn deref(&self) -> &Source {
        &self.source
    }
}

impl From<&SourceState> for SourceRecord {
    fn from(source: &SourceState) -> Self {
        Self {
            source: source.definition.clone(),
            wal: source.wal_guard,
            log: source.log.clone(),
        }
    }
}

impl State {
    /// Returns a source with all its settings. The error lists the known sources.
    pub fn record(&self, name: &str) -> Result<SourceRecord, Rejection> {
        let record = self.sources.get(name).map(SourceRecord::from);
        record.ok_or_else(|| self.unknown(name))
    }

    /// Returns all sources with their settings, ordered by name.
    pub fn records(&self) -> impl Iterator<Item = SourceRecord> {
        self.sources.values().map(SourceRecord::from)
    }

    /// Returns the backend of a source's change log.
    #[must_use]
    pub fn log_backend(&self, name: &str) -> &LogBackend {
        self.sources
            .get(name)
            .map_or(&LogBackend::Embedded, |source| &source.log)
    }

    /// Checks that source `name` may use `log` as its change log backend.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::Protocol`] if some nodes do not support the backend, and
    /// [`Rejection::LogTaken`] if another source uses the same topic.
    pub fn check_log(&self, name: &str, log: &LogBackend) -> Result<(), Rejection> {
        let Some(topic) = log.topic() else {
            return Ok(());
        };
        self.require_protocol(protocol_for_log(log))?;
        let is_it = |other: &LogBackend| other.topic().is_some_and(|other| other.is_same(topic));
        let mut others = self.sources.iter();
        match others.find(|(other, source)| *other != name && is_it(&source.log)) {
            Some((other, _)) => Err(Rejection::LogTaken {
                log: log.to_string(),
                source_name: other.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Adds a source with its settings. Adding an existing source again can update only its topic's
    /// address and its WAL retention settings.
    pub(super) fn add_record(
        &mut self,
        record: SourceRecord,
    ) -> Result<CommandResponse, Rejection> {
        let SourceRecord { source, wal, log } = record;
        let name = source.name.clone();
        self.check_log(&name, &log)?;
        let now = self.log_backend(&name);
        let has_moved = self.sources.contains_key(&name) && now.has_moved_to(&log);
        if self.sources.contains_key(&name) && *now != log && !has_moved {
            return Err(Rejection::SourceExists { name });
        }
        if has_moved {
            // Nodes of the previous version reject an address change, and all nodes must reach the
            // same result.
            self.require_protocol(PROTOCOL_LOGICAL_REPLICAS)?;
        }
        let added = self.add_source(source)?;
        let is_new = added == CommandResponse::Done || has_moved;
        if is_new {
            self.source_mut(&name)?.log = log;
        }
        // For an existing source, unset WAL settings keep the stored ones.
        if added == CommandResponse::Unchanged && wal == WalGuardOptions::default() {
            return Ok(changed(is_new));
        }
        let response = self.set_wal_guard(&name, wal)?;
        Ok(changed(is_new || response == CommandResponse::Done))
    }

    /// Checks that a source's change log may move to the backend `to`.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::Protocol`] if some nodes do not support moves, and [`Rejection::LogTaken`]
    /// if another source uses the same topic.
    pub fn check_move(&self, name: &str, to: &LogBackend) -> Result<(), Rejection> {
        self.require_protocol(PROTOCOL_LOGICAL_REPLICAS)?;
        self.check_log(name, to)
    }

    pub(super) fn move_log(
        &mut self,
        name: &str,
        epoch: Epoch,
        to: LogBackend,
        end: Origin,
    ) -> Result<CommandResponse, Rejection> {
        self.source_at(name, epoch)?;
        self.check_move(name, &to)?;
        if to == LogBackend::Embedded {
            self.keep_on_owner(name, epoch, end)?;
        } else {
            // From now on the topic is the source of truth, not the slot.
            self.source_mut(name)?.attested = None;
        }
        self.source_mut(name)?.log = to;
        // The new epoch makes readers on other nodes locate the change log again.
        self.next_epoch(name)?;
        Ok(CommandResponse::Done)
    }

    /// Records a forced slot advance after a move from a topic to disk. The slot did not wait for
    /// consumers while the change log was a topic, so their unconsumed changes now exist only on
    /// the owner's disk. The next owner must look there instead of treating them as lost.
    fn keep_on_owner(&mut self, name: &str, epoch: Epoch, end: Origin) -> Result<(), Rejection> {
        let owner = self.owner(name).and_then(|owner| self.nodes.get(owner));
        let Some(owner) = owner.map(|owner| owner.id).filter(|_| self.nodes.len() > 1) else {
            return Ok(());
        };
        let source = self.source_mut(name)?;
        if let Some(missing_ranges) = &mut source.missing_ranges {
            missing_ranges.retain(|missing_range| missing_range.node != owner);
        }
        source.attested = Some(end);
        let forced_advance = ForcedAdvance {
            to: end.resume_lsn,
            reason: LOG_MOVED.to_owned(),
        };
        self.record_forced_advance(name, epoch, forced_advance)
            .map(drop)
    }

    /// Returns whether local change log files last written in `epoch` are obsolete, because the
    /// change log is now in a topic. Files of the current epoch are kept: they may be a copy whose
    /// move is about to be committed.
    #[must_use]
    pub fn is_obsolete_log(&self, name: &str, epoch: Epoch) -> bool {
        let is_older = self.sources.get(name).is_some_and(|it| epoch < it.epoch);
        is_older && self.log_backend(name).topic().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{
        Command, Proposal,
        fixtures::{raise, remove_source, source, two_nodes},
    };

    fn record(name: &str, log: &str) -> SourceRecord {
        SourceRecord {
            source: source(name),
            wal: WalGuardOptions::default(),
            log: log.parse().unwrap(),
        }
    }

    fn add(state: &mut State, name: &str, log: &str) -> Result<CommandResponse, Rejection> {
        state.apply(Command::add(record(name, log)))
    }

    const SHOP: &str = "pulsar://b/cdc/shop/changes";

    #[test]
    fn a_log_moves_only_while_no_agent_has_started_since_it_was_copied() {
        let moved = |epoch| Command::MoveLog {
            name: "shop".to_owned(),
            epoch: Epoch(epoch),
            to: SHOP.parse().unwrap(),
            end: Origin::CAPTURED,
        };
        let mut state = two_nodes(6);
        add(&mut state, "shop", "embedded").unwrap();
        state.assign("shop", "n1".to_owned(), Epoch(0)).unwrap();
        assert!(matches!(
            state.apply(moved(0)),
            Err(Rejection::EpochMoved { .. })
        ));
        assert!(!state.is_obsolete_log("shop", Epoch(0)));
        assert_eq!(state.apply(moved(1)), Ok(CommandResponse::Done));
        assert!(state.is_obsolete_log("shop", Epoch(1)));
        assert!(
            !state.is_obsolete_log("shop", Epoch(2)),
            "a copy on its way back"
        );
    }

    #[test]
    fn a_topic_backend_is_rejected_until_the_protocol_supports_it() {
        let mut older = two_nodes(4);
        let rejected = Rejection::Protocol {
            wanted: 5,
            active: 4,
        };
        assert_eq!(add(&mut older, "shop", SHOP), Err(rejected.clone()));
        let proposal = Proposal::State(Command::add(record("shop", SHOP)));
        assert_eq!(older.check_readable(&proposal), Err(rejected));
        assert_eq!(
            add(&mut older, "shop", "embedded"),
            Ok(CommandResponse::Done)
        );
        assert_eq!(
            older.log_backend("shop"),
            &LogBackend::Embedded,
            "the state is unchanged"
        );
        let mut state = two_nodes(5);
        assert_eq!(add(&mut state, "shop", SHOP), Ok(CommandResponse::Done));
        assert_eq!(
            add(&mut state, "audit", "embedded"),
            Ok(CommandResponse::Done)
        );
        assert_eq!(state.log_backend("shop"), &SHOP.parse().unwrap());
        assert_eq!(state.log_backend("audit"), &LogBackend::Embedded);
        assert_eq!(state.record("shop"), Ok(record("shop", SHOP)));
        assert!(state.record("nope").is_err());
    }

    #[test]
    fn a_source_has_one_log_and_a_topic_one_source() {
        let mut state = two_nodes(5);
        add(&mut state, "shop", SHOP).unwrap();
        assert_eq!(
            add(&mut state, "shop", SHOP),
            Ok(CommandResponse::Unchanged)
        );
        let exists = Err(Rejection::SourceExists {
            name: "shop".to_owned(),
        });
        for other in ["embedded", "pulsar://b/cdc/shop/other"] {
            assert_eq!(add(&mut state, "shop", other), exists, "{other}");
        }
        let moved = "pulsar://b,c:7000/cdc/shop/changes";
        let rejected = Rejection::Protocol {
            wanted: 6,
            active: 5,
        };
        assert_eq!(add(&mut state, "shop", moved), Err(rejected));
        raise(&mut state, 6);
        assert_eq!(add(&mut state, "shop", moved), Ok(CommandResponse::Done));
        assert_eq!(state.log_backend("shop"), &moved.parse().unwrap());
        let taken = add(&mut state, "audit", "pulsar+ssl://a,b/cdc/shop/changes").unwrap_err();
        assert!(taken.to_string().ends_with("source \"shop\""), "{taken}");
        state.apply(remove_source("shop")).unwrap();
        assert!(state.sources.is_empty());
        assert_eq!(add(&mut state, "audit", SHOP), Ok(CommandResponse::Done));
    }

    #[test]
    fn an_http_service_url_waits_until_every_node_can_decode_it() {
        let url = "https://b/cdc/shop/changes";
        let mut state = two_nodes(7);
        let rejected = Rejection::Protocol {
            wanted: 8,
            active: 7,
        };
        let moved = Command::MoveLog {
            name: "shop".to_owned(),
            epoch: Epoch(1),
            to: url.parse().unwrap(),
            end: Origin::default(),
        };
        for command in [Command::add(record("shop", url)), moved] {
            let proposal = Proposal::State(command);
            assert_eq!(state.check_readable(&proposal), Err(rejected.clone()));
        }
        assert_eq!(add(&mut state, "shop", url), Err(rejected));
        raise(&mut state, 8);
        assert_eq!(add(&mut state, "shop", url), Ok(CommandResponse::Done));
    }

    #[test]
    fn changing_the_log_backend_changes_the_routes() {
        let mut state = two_nodes(5);
        add(&mut state, "shop", "embedded").unwrap();
        let mut moved = state.clone();
        let log = SHOP.parse().unwrap();
        moved.source_mut("shop").unwrap().log = log;
        assert!(!moved.has_same_routes(&state));
    }
}
