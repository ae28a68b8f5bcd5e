//! The agreed state as it is kept, and how things are found in it.
//!
//! What has much to say of itself has a file of its own ([`Source`], [`Replica`], [`Dump`]); the rest stands
//! here. Only commands change it: see [`State::apply`].

use std::{
    collections::BTreeMap,
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    cursor::SubscriptionId,
    dump::Dump,
    follower::Follower,
    protocol::PROTOCOL_FIRST,
    refusal::Refusal,
    replica::Replica,
    source::Source,
    upgrade::{Seam, Upgrade},
};
use crate::{
    checkpoint::{Checkpoint, Epoch},
    confirm,
    dump::DumpId,
    history::History,
    log_place::LogPlace,
    lsn::{Lsn, PgTime},
    reader_choice::ReaderWish,
    wal_guard::WalWish,
};

/// The agreed state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// All sources by name.
    pub sources: BTreeMap<String, Source>,
    /// Declared holes of each source, oldest first.
    pub gaps: BTreeMap<String, Vec<Gap>>,
    /// The newest epoch of every source name that ever existed.
    pub epochs: BTreeMap<String, Epoch>,
    /// All replicas by name.
    pub replicas: BTreeMap<String, Replica>,
    /// Pauses between ranges that were set for a subscription: its stream and its name.
    pub cool_downs: BTreeMap<(String, String), Duration>,
    /// The number of the newest dump that ever existed.
    pub last_dump: DumpId,
    /// All nodes by name.
    pub nodes: BTreeMap<String, Node>,
    /// The number of the newest node that ever joined; a removed one's is not given again.
    pub last_node: u64,
    /// Which node runs the agent of each source, under the source's epoch.
    pub owners: BTreeMap<String, String>,
    /// Up to where everything of a source is known to be consumed, as its agent has attested last.
    pub attested: BTreeMap<String, confirm::Origin>,
    /// The home of every subscription that has sessions.
    pub homes: Homes,
    /// What was said of each source about the WAL that may be kept for it.
    pub wal_wishes: BTreeMap<String, WalWish>,
    /// Up to where the slot of each source was let go by a decision, whatever consumers lacked.
    pub let_go: BTreeMap<String, LetGo>,
    /// How far all consumers of a stream had come when one of them went back, or began, behind that.
    pub reached: BTreeMap<String, Checkpoint>,
    /// The newest epoch of each source's name when it was added: what was written under it or before
    /// is of another source, which had that name earlier.
    pub since: BTreeMap<String, Epoch>,
    /// All dumps that are not forgotten. Not serialised with the rest: a store keeps one row each, and
    /// writes only those that changed, which it sees by the pointers.
    #[serde(skip)]
    pub dumps: BTreeMap<DumpId, Arc<Dump>>,
    /// What newer versions of the protocol have added. Not serialised with the rest either: a row of
    /// its own, which is not there while nodes of the first version take part.
    #[serde(skip)]
    pub added: Added,
    /// What the third version has added: a row of its own too.
    #[serde(skip)]
    pub added_third: AddedThird,
    /// What the fourth version has added, in the same way.
    #[serde(skip)]
    pub added_fourth: AddedFourth,
    /// What the fifth version has added, in the same way.
    #[serde(skip)]
    pub added_fifth: AddedFifth,
    /// What the sixth version has added, in the same way.
    #[serde(skip)]
    pub added_sixth: AddedSixth,
    /// What the seventh version has added, in the same way.
    #[serde(skip)]
    pub added_seventh: AddedSeventh,
}

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its name; what users and `application_name` call it.
    pub name: String,
    /// Its number in the Raft group. Never given twice.
    pub id: u64,
    /// Where clients and peers reach it: `host:port`.
    pub address: String,
    /// When it joined.
    pub joined_at: PgTime,
}

/// A declared hole in a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// Changes after this position may be missing.
    pub from: Lsn,
    /// Changes before this position may be missing; `None` while the end is not known.
    pub to: Option<Lsn>,
    /// A stable word, such as `slot_lost`.
    pub reason: String,
    /// When it was declared.
    pub declared_at: PgTime,
}

/// A stretch that the log of a node lacks, though it was captured.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hole {
    /// Number of the node whose log lacks it.
    pub node: u64,
    /// The entry that stands for it there: a gap, and the last one before what that log has again.
    pub until: Checkpoint,
    /// The word of the gap if nobody has it any more; `None`: whoever lacks it went back to it, and is refused
    /// then.
    pub reason: Option<String>,
}

impl Hole {
    /// Returns where the log goes on behind it.
    #[must_use]
    pub const fn end(&self) -> Lsn {
        Lsn(self.until.lsn.0.saturating_add(1))
    }
}

/// How far a slot was let go by a decision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LetGo {
    /// Up to here.
    pub to: Lsn,
    /// The word of the gap that consumers get who lack something before it.
    pub reason: String,
}

/// What the second version has added to the state, and the agreed version itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Added {
    /// The version that was agreed on; 0 before one was.
    pub protocol: u32,
    /// OID of the publication that each source is captured with.
    pub publications: BTreeMap<String, u32>,
    /// Bytes of rows that may be read from each replica a second; none for one without a limit.
    pub replica_rates: BTreeMap<String, u64>,
}

/// What the third version has added to the state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedThird {
    /// The history that each source is read from; none for one that nobody has looked at since.
    pub histories: BTreeMap<String, History>,
}

/// What the fourth version has added to the state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedFourth {
    /// What the logs of each source lack, oldest first; none for one whose logs lack nothing.
    pub holes: BTreeMap<String, Vec<Hole>>,
}

/// What the fifth version has added to the state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedFifth {
    /// Where the log of each source is; none for one whose log is on the node that runs its agent.
    pub logs: BTreeMap<String, LogPlace>,
}

/// What the sixth version has added to the state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedSixth {
    /// The replicas that follow, by name.
    pub followers: BTreeMap<String, Follower>,
    /// The upgrades that are not finished, by source.
    pub upgrades: BTreeMap<String, Upgrade>,
    /// Where the log of a source went over to another database last.
    pub seams: BTreeMap<String, Seam>,
}

/// What the seventh version has added to the state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedSeventh {
    /// Who decodes each source; none for one that leaves it to its node.
    pub readers: BTreeMap<String, ReaderWish>,
}

/// The home of every subscription that has sessions. A clone shares them until one of both changes:
/// every entry of the common log works on a copy of the state, and there may be tens of thousands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Homes(Arc<BTreeMap<SubscriptionId, String>>);

impl Deref for Homes {
    type Target = BTreeMap<SubscriptionId, String>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Homes {
    fn deref_mut(&mut self) -> &mut Self::Target {
        Arc::make_mut(&mut self.0)
    }
}

impl Serialize for Homes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.as_ref().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Homes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BTreeMap::deserialize(deserializer).map(|homes| Self(Arc::new(homes)))
    }
}

/// What an accepted command did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The state changed.
    Done,
    /// It was so already.
    Unchanged,
    /// The new epoch.
    Assigned(Epoch),
    /// The new dump.
    DumpCreated(DumpId),
}

impl State {
    /// Finds the source that feeds a stream.
    #[must_use]
    pub fn source_of_stream(&self, stream: &str) -> Option<&Source> {
        self.sources.values().find(|source| source.stream == stream)
    }

    /// Finds a source.
    ///
    /// # Errors
    ///
    /// [`Refusal::UnknownSource`], which names those that exist.
    pub fn source(&self, name: &str) -> Result<&Source, Refusal> {
        self.sources.get(name).ok_or_else(|| self.unknown(name))
    }

    /// Finds a source whose newest epoch is this one: an agent that was replaced changes nothing.
    pub(super) fn source_at(&self, name: &str, epoch: Epoch) -> Result<&Source, Refusal> {
        let source = self.source(name)?;
        if source.epoch != epoch {
            let (name, epoch) = (name.to_owned(), source.epoch);
            return Err(Refusal::EpochMoved { name, epoch });
        }
        Ok(source)
    }

    /// Returns the names of all sources, joined by commas, or "none yet".
    #[must_use]
    pub fn known_sources(&self) -> String {
        join(self.sources.keys().map(String::as_str))
    }

    /// Returns the names of all streams, joined by commas, or "none yet".
    #[must_use]
    pub fn known_streams(&self) -> String {
        join(self.sources.values().map(|source| source.stream.as_str()))
    }

    pub(super) fn unknown(&self, name: &str) -> Refusal {
        Refusal::UnknownSource {
            name: name.to_owned(),
            known: self.known_sources(),
        }
    }

    pub(super) fn source_mut(&mut self, name: &str) -> Result<&mut Source, Refusal> {
        // Only then: it names all of them.
        let known = if self.sources.contains_key(name) {
            String::new()
        } else {
            self.known_sources()
        };
        self.sources
            .get_mut(name)
            .ok_or_else(|| Refusal::UnknownSource {
                name: name.to_owned(),
                known,
            })
    }

    /// Returns the node that runs a source's agent; `None` before the first assignment and after
    /// its owner was removed.
    #[must_use]
    pub fn owner(&self, source: &str) -> Option<&str> {
        self.owners.get(source).map(String::as_str)
    }

    /// Returns the agreed version of the protocol between nodes.
    #[must_use]
    pub fn protocol(&self) -> u32 {
        self.added.protocol.max(PROTOCOL_FIRST)
    }

    /// Tells whether a version was agreed on.
    pub(super) fn check_agreed(&self, wanted: u32) -> Result<(), Refusal> {
        let agreed = self.protocol();
        if wanted > agreed {
            return Err(Refusal::Protocol { wanted, agreed });
        }
        Ok(())
    }
}

pub(super) const fn changed(is_changed: bool) -> Answer {
    if is_changed {
        Answer::Done
    } else {
        Answer::Unchanged
    }
}

pub(super) fn join<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let joined = names.collect::<Vec<_>>().join(", ");
    if joined.is_empty() {
        "none yet".to_owned()
    } else {
        joined
    }
}
