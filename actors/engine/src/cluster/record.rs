//! The complete record of a source with all its user settings, and the commands that add a source
//! or move its change log.
//!
//! The state stores the source, its WAL retention settings and its change log backend separately,
//! because each was added in a different protocol version. The backend changes only after the owner
//! has copied the change log to it.

use std::ops::Deref;

use serde::{Deserialize, Serialize};

use super::{
    protocol::{PROTOCOL_FIFTH, PROTOCOL_FIRST, PROTOCOL_HTTP_LOOKUP, PROTOCOL_SIXTH},
    refusal::Refusal,
    source::Source,
    state::{Answer, LetGo, State, changed},
};
use crate::{
    checkpoint::Epoch,
    log::backend::LogPlace,
    slot::{confirm::Origin, wal_guard::WalWish},
};

/// Gap reason for changes that were moved from a topic to one node's disk, if that disk is then
/// lost.
const LOG_MOVED: &str = "log_moved";

/// Returns the oldest protocol version whose nodes can decode `log`.
#[must_use]
pub const fn protocol_for_log(log: &LogPlace) -> u32 {
    match log.topic() {
        None => PROTOCOL_FIRST,
        Some(topic) if topic.scheme.is_http() => PROTOCOL_HTTP_LOOKUP,
        Some(_) => PROTOCOL_FIFTH,
    }
}

/// A source with all its settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceRecord {
    pub source: Source,
    /// The WAL retention settings.
    pub wal: WalWish,
    pub log: LogPlace,
}

impl Deref for SourceRecord {
    type Target = Source;

    fn deref(&self) -> &Source {
        &self.source
    }
}

impl State {
    /// Returns a source with all its settings. The error lists the known sources.
    pub fn record(&self, name: &str) -> Result<SourceRecord, Refusal> {
        self.source(name).map(|source| self.record_of(source))
    }

    /// Returns all sources with their settings, ordered by name.
    pub fn records(&self) -> impl Iterator<Item = SourceRecord> {
        self.sources.values().map(|source| self.record_of(source))
    }

    fn record_of(&self, source: &Source) -> SourceRecord {
        let wal = self.wal_wishes.get(&source.name).copied();
        SourceRecord {
            source: source.clone(),
            wal: wal.unwrap_or_default(),
            log: self.log_place(&source.name).clone(),
        }
    }

    /// Returns the backend of a source's change log.
    #[must_use]
    pub fn log_place(&self, name: &str) -> &LogPlace {
        self.added_fifth
            .logs
            .get(name)
            .unwrap_or(&LogPlace::Embedded)
    }

    /// Checks that source `name` may use `log` as its change log backend.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::Protocol`] if some nodes do not support the backend, and
    /// [`Refusal::LogTaken`] if another source uses the same topic.
    pub fn check_log(&self, name: &str, log: &LogPlace) -> Result<(), Refusal> {
        let Some(topic) = log.topic() else {
            return Ok(());
        };
        self.check_agreed(protocol_for_log(log))?;
        let is_it = |other: &LogPlace| other.topic().is_some_and(|other| other.is_same(topic));
        let mut others = self.added_fifth.logs.iter();
        match others.find(|(other, log)| *other != name && is_it(log)) {
            Some((other, _)) => Err(Refusal::LogTaken {
                log: log.to_string(),
                source_name: other.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Adds a source with its settings. Adding an existing source again can update only its topic's
    /// address and its WAL retention settings.
    pub(super) fn add_record(&mut self, record: SourceRecord) -> Result<Answer, Refusal> {
        let SourceRecord { source, wal, log } = record;
        let name = source.name.clone();
        self.check_log(&name, &log)?;
        let now = self.log_place(&name);
        let has_moved = self.sources.contains_key(&name) && now.has_moved_to(&log);
        if self.sources.contains_key(&name) && *now != log && !has_moved {
            return Err(Refusal::SourceExists { name });
        }
        if has_moved {
            // Nodes of the previous version reject an address change, and all nodes must reach the
            // same result.
            self.check_agreed(PROTOCOL_SIXTH)?;
        }
        let added = self.add_source(source)?;
        let is_new = added == Answer::Done || has_moved;
        if is_new && log != LogPlace::Embedded {
            self.added_fifth.logs.insert(name.clone(), log);
        }
        // For an existing source, unset WAL settings keep the stored ones.
        if added == Answer::Unchanged && wal == WalWish::default() {
            return Ok(changed(is_new));
        }
        let said = self.set_wal_guard(&name, wal)?;
        Ok(changed(is_new || said == Answer::Done))
    }

    /// Checks that a source's change log may move to the backend `to`.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::Protocol`] if some nodes do not support moves, and [`Refusal::LogTaken`]
    /// if another source uses the same topic.
    pub fn check_move(&self, name: &str, to: &LogPlace) -> Result<(), Refusal> {
        self.check_agreed(PROTOCOL_SIXTH)?;
        self.check_log(name, to)
    }

    pub(super) fn move_log(
        &mut self,
        name: &str,
        epoch: Epoch,
        to: LogPlace,
        end: Origin,
    ) -> Result<Answer, Refusal> {
        self.source_at(name, epoch)?;
        self.check_move(name, &to)?;
        if to == LogPlace::Embedded {
            self.added_fifth.logs.remove(name);
            self.keep_on_owner(name, epoch, end)?;
        } else {
            self.added_fifth.logs.insert(name.to_owned(), to);
            // From now on the topic is the source of truth, not the slot.
            self.attested.remove(name);
        }
        // The new epoch makes readers on other nodes locate the change log again.
        let next = Epoch(epoch.0 + 1);
        self.source_mut(name)?.epoch = next;
        self.epochs.insert(name.to_owned(), next);
        Ok(Answer::Done)
    }

    /// Records a forced slot advance after a move from a topic to disk. The slot did not wait for
    /// consumers while the change log was a topic, so their unconsumed changes now exist only on
    /// the owner's disk. The next owner must look there instead of treating them as lost.
    fn keep_on_owner(&mut self, name: &str, epoch: Epoch, end: Origin) -> Result<(), Refusal> {
        let owner = self.owner(name).and_then(|owner| self.nodes.get(owner));
        let Some(owner) = owner.map(|owner| owner.id).filter(|_| self.nodes.len() > 1) else {
            return Ok(());
        };
        if let Some(holes) = self.added_fourth.holes.get_mut(name) {
            holes.retain(|hole| hole.node != owner);
        }
        self.attested.insert(name.to_owned(), end);
        let let_go = LetGo {
            to: end.resume_lsn,
            reason: LOG_MOVED.to_owned(),
        };
        self.let_slot_go(name, epoch, let_go).map(drop)
    }

    /// Returns whether local change log files last written in `epoch` are obsolete, because the
    /// change log is now in a topic. Files of the current epoch are kept: they may be a copy whose
    /// move is about to be committed.
    #[must_use]
    pub fn is_left_log(&self, name: &str, epoch: Epoch) -> bool {
        let is_older = self.sources.get(name).is_some_and(|it| epoch < it.epoch);
        is_older && self.log_place(name).topic().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{
        AddedFifth, Command, Proposal,
        fixtures::{raise, remove_source, source, two_nodes},
    };

    fn record(name: &str, log: &str) -> SourceRecord {
        SourceRecord {
            source: source(name),
            wal: WalWish::default(),
            log: log.parse().unwrap(),
        }
    }

    fn add(state: &mut State, name: &str, log: &str) -> Result<Answer, Refusal> {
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
            Err(Refusal::EpochMoved { .. })
        ));
        assert!(!state.is_left_log("shop", Epoch(0)));
        assert_eq!(state.apply(moved(1)), Ok(Answer::Done));
        assert!(state.is_left_log("shop", Epoch(1)));
        assert!(
            !state.is_left_log("shop", Epoch(2)),
            "a copy on its way back"
        );
    }

    #[test]
    fn a_topic_is_named_once_every_node_knows_of_topics() {
        let mut older = two_nodes(4);
        let refused = Refusal::Protocol {
            wanted: 5,
            agreed: 4,
        };
        assert_eq!(add(&mut older, "shop", SHOP), Err(refused.clone()));
        let proposal = Proposal::State(Command::add(record("shop", SHOP)));
        assert_eq!(older.check_readable(&proposal), Err(refused));
        assert_eq!(add(&mut older, "shop", "embedded"), Ok(Answer::Done));
        assert_eq!(older.added_fifth, AddedFifth::default(), "no trace");
        let mut state = two_nodes(5);
        assert_eq!(add(&mut state, "shop", SHOP), Ok(Answer::Done));
        assert_eq!(add(&mut state, "audit", "embedded"), Ok(Answer::Done));
        assert_eq!(state.log_place("shop"), &SHOP.parse().unwrap());
        assert_eq!(state.log_place("audit"), &LogPlace::Embedded);
        assert_eq!(state.record("shop"), Ok(record("shop", SHOP)));
        assert!(state.record("nope").is_err());
    }

    #[test]
    fn a_source_has_one_log_and_a_topic_one_source() {
        let mut state = two_nodes(5);
        add(&mut state, "shop", SHOP).unwrap();
        assert_eq!(add(&mut state, "shop", SHOP), Ok(Answer::Unchanged));
        let exists = Err(Refusal::SourceExists {
            name: "shop".to_owned(),
        });
        for other in ["embedded", "pulsar://b/cdc/shop/other"] {
            assert_eq!(add(&mut state, "shop", other), exists, "{other}");
        }
        let moved = "pulsar://b,c:7000/cdc/shop/changes";
        let refused = Refusal::Protocol {
            wanted: 6,
            agreed: 5,
        };
        assert_eq!(add(&mut state, "shop", moved), Err(refused));
        raise(&mut state, 6);
        assert_eq!(add(&mut state, "shop", moved), Ok(Answer::Done));
        assert_eq!(state.log_place("shop"), &moved.parse().unwrap());
        let taken = add(&mut state, "audit", "pulsar+ssl://a,b/cdc/shop/changes").unwrap_err();
        assert!(taken.to_string().ends_with("source \"shop\""), "{taken}");
        state.apply(remove_source("shop")).unwrap();
        assert_eq!(state.added_fifth, AddedFifth::default());
        assert_eq!(add(&mut state, "audit", SHOP), Ok(Answer::Done));
    }

    #[test]
    fn an_http_service_url_waits_until_every_node_can_decode_it() {
        let url = "https://b/cdc/shop/changes";
        let mut state = two_nodes(7);
        let refused = Refusal::Protocol {
            wanted: 8,
            agreed: 7,
        };
        let moved = Command::MoveLog {
            name: "shop".to_owned(),
            epoch: Epoch(1),
            to: url.parse().unwrap(),
            end: Origin::default(),
        };
        for command in [Command::add(record("shop", url)), moved] {
            let proposal = Proposal::State(command);
            assert_eq!(state.check_readable(&proposal), Err(refused.clone()));
        }
        assert_eq!(add(&mut state, "shop", url), Err(refused));
        raise(&mut state, 8);
        assert_eq!(add(&mut state, "shop", url), Ok(Answer::Done));
    }

    #[test]
    fn another_log_is_another_way() {
        let mut state = two_nodes(5);
        add(&mut state, "shop", "embedded").unwrap();
        let mut moved = state.clone();
        let log = SHOP.parse().unwrap();
        moved.added_fifth.logs.insert("shop".to_owned(), log);
        assert!(!moved.has_ways_of(&state));
    }
}
