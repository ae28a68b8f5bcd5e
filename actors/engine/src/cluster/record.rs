//! A source with everything that users decide about it: one record, from the wish to the answer.
//!
//! The state keeps it in parts, since each came with another version of the protocol: the source itself, what
//! was said about its WAL, and where its log is. The log has another place from the moment at which its owner
//! has copied it there.

use std::ops::Deref;

use serde::{Deserialize, Serialize};

use super::{
    protocol::{PROTOCOL_FIFTH, PROTOCOL_FIRST, PROTOCOL_HTTP_LOOKUP, PROTOCOL_SIXTH},
    refusal::Refusal,
    source::Source,
    state::{Answer, LetGo, State, changed},
};
use crate::{checkpoint::Epoch, confirm::Origin, log_place::LogPlace, wal_guard::WalWish};

/// The word of the gap that a consumer gets when the only disk is lost that had its changes from a topic.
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

/// A source and what was said of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceRecord {
    /// The source itself.
    pub source: Source,
    /// What was said about the WAL that may be kept for it.
    pub wal: WalWish,
    /// Where its log is.
    pub log: LogPlace,
}

impl Deref for SourceRecord {
    type Target = Source;

    fn deref(&self) -> &Source {
        &self.source
    }
}

impl State {
    /// Returns a source with what was said of it.
    ///
    /// # Errors
    ///
    /// [`Refusal::UnknownSource`], which names those that exist.
    pub fn record(&self, name: &str) -> Result<SourceRecord, Refusal> {
        self.source(name).map(|source| self.record_of(source))
    }

    /// Returns all sources with what was said of each, by name.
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

    /// Returns where the log of a source is.
    #[must_use]
    pub fn log_place(&self, name: &str) -> &LogPlace {
        self.added_fifth
            .logs
            .get(name)
            .unwrap_or(&LogPlace::Embedded)
    }

    /// Refuses a place that cannot be the log of a new source: two would write one topic.
    ///
    /// # Errors
    ///
    /// [`Refusal::Protocol`] while there are nodes that know no such place, and [`Refusal::LogTaken`].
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

    /// Adds a source with what was said of it. The same again changes nothing but the address of its topic.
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
            // Nodes of the version before refuse it: all must decide alike.
            self.check_agreed(PROTOCOL_SIXTH)?;
        }
        let added = self.add_source(source)?;
        let is_new = added == Answer::Done || has_moved;
        if is_new && log != LogPlace::Embedded {
            self.added_fifth.logs.insert(name.clone(), log);
        }
        // Of a source that is there, nothing said leaves what was said.
        if added == Answer::Unchanged && wal == WalWish::default() {
            return Ok(changed(is_new));
        }
        let said = self.set_wal_guard(&name, wal)?;
        Ok(changed(is_new || said == Answer::Done))
    }

    /// Refuses a place that the log of a source cannot move to.
    ///
    /// # Errors
    ///
    /// [`Refusal::Protocol`] while there are nodes that know no moves, and [`Refusal::LogTaken`].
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
            // The topic is the truth from now on, not the slot.
            self.attested.remove(name);
        }
        // Readers on other nodes look for the log again under a new epoch.
        let next = Epoch(epoch.0 + 1);
        self.source_mut(name)?.epoch = next;
        self.epochs.insert(name.to_owned(), next);
        Ok(Answer::Done)
    }

    /// The slot has not waited for consumers while the log was a topic. What they lack lies on the owner's disk alone,
    /// where the next owner must look for it instead of taking it for lost.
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

    /// Tells whether files that were written under `epoch` last are of no use, as the log is in a topic. Those of the
    /// newest epoch may be a copy that is about to be agreed on.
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
