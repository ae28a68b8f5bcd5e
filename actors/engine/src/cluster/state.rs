//! The cluster state's data types and lookups.
//!
//! The larger types have their own modules ([`Source`], [`Replica`], [`Dump`]). The state changes
//! only through commands: see [`State::apply`].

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
    protocol::PROTOCOL_BASE,
    rejection::Rejection,
    replica::Replica,
    source::Source,
    upgrade::{CutoverPoint, Upgrade},
};
use crate::{
    checkpoint::{Checkpoint, Epoch},
    dump::DumpId,
    log::backend::LogBackend,
    lsn::{Lsn, PgTime},
    slot::{confirm, history::History, reader_choice::ReaderMode, wal_guard::WalGuardOptions},
};

/// The cluster state, replicated through Raft.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// All sources by name.
    pub sources: BTreeMap<String, Source>,
    /// The declared gaps of each source, oldest first.
    pub gaps: BTreeMap<String, Vec<Gap>>,
    /// The latest epoch of every source name that has ever existed.
    pub epochs: BTreeMap<String, Epoch>,
    /// All dump sources by name.
    pub replicas: BTreeMap<String, Replica>,
    /// Pauses between dump ranges, keyed by stream and consumer name.
    pub cool_downs: BTreeMap<(String, String), Duration>,
    /// The highest dump ID ever assigned.
    pub last_dump: DumpId,
    /// All nodes by name.
    pub nodes: BTreeMap<String, Node>,
    /// The highest node ID ever assigned. The ID of a removed node is not reused.
    pub last_node: u64,
    /// The node that runs each source's agent in the current epoch.
    pub owners: BTreeMap<String, String>,
    /// For each source, the position up to which everything is consumed, as last attested by its
    /// agent.
    pub attested: BTreeMap<String, confirm::Origin>,
    /// The owner node of every subscription that has sessions.
    pub subscription_owners: SubscriptionOwners,
    /// The WAL retention settings of each source.
    pub wal_wishes: BTreeMap<String, WalGuardOptions>,
    /// The latest forced slot advance of each source.
    pub forced_advances: BTreeMap<String, ForcedAdvance>,
    /// For each stream, the low watermark at the time when a consumer moved back or started below
    /// it.
    pub reached: BTreeMap<String, Checkpoint>,
    /// The epoch of each source's name when the source was added. Data written in that epoch or
    /// earlier belongs to a previous source with the same name.
    pub since: BTreeMap<String, Epoch>,
    /// All retained dumps. Not serialised with the rest: the store keeps one row per dump, and
    /// writes only those whose `Arc` pointer changed.
    #[serde(skip)]
    pub dumps: BTreeMap<DumpId, Arc<Dump>>,
    /// State added by protocol version 2. Stored in a separate row, which does not exist while the
    /// cluster has version 1 nodes.
    #[serde(skip)]
    pub added: Added,
    /// State added by protocol version 3, stored in a separate row.
    #[serde(skip)]
    pub added_third: AddedThird,
    /// State added by protocol version 4, stored in a separate row.
    #[serde(skip)]
    pub added_fourth: AddedFourth,
    /// State added by protocol version 5, stored in a separate row.
    #[serde(skip)]
    pub added_fifth: AddedFifth,
    /// State added by protocol version 6, stored in a separate row.
    #[serde(skip)]
    pub added_sixth: AddedSixth,
    /// State added by protocol version 7, stored in a separate row.
    #[serde(skip)]
    pub added_seventh: AddedSeventh,
}

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The name shown to users and in `application_name`.
    pub name: String,
    /// The Raft node ID. Never reused.
    pub id: u64,
    /// The `host:port` that clients and peers connect to.
    pub address: String,
    pub joined_at: PgTime,
}

/// A declared range of lost changes in a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// Changes after this position may be missing.
    pub from: Lsn,
    /// Changes before this position may be missing; `None` while the end is not known.
    pub to: Option<Lsn>,
    /// A stable reason code, such as `slot_lost`.
    pub reason: String,
    pub declared_at: PgTime,
}

/// A range of changes that were captured but are missing from one node's change log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingRange {
    /// ID of the node whose change log lacks the range.
    pub node: u64,
    /// Checkpoint of the gap entry that marks the range in that change log. It is the last entry
    /// before the changes resume.
    pub until: Checkpoint,
    /// The gap reason to report if no node has the changes any more. `None` if only a consumer that
    /// seeks backwards can reach the range. That consumer is then rejected.
    pub reason: Option<String>,
}

impl MissingRange {
    /// Returns the LSN at which the change log resumes after the range.
    #[must_use]
    pub const fn end(&self) -> Lsn {
        Lsn(self.until.lsn.0.saturating_add(1))
    }
}

/// A deliberate advance of a slot past changes that consumers may not have received.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForcedAdvance {
    /// The LSN to which the slot was advanced.
    pub to: Lsn,
    /// The gap reason reported to consumers that missed changes before `to`.
    pub reason: String,
}

/// State added by protocol version 2, including the committed version itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Added {
    /// The committed protocol version. 0 until the version is first raised.
    pub protocol: u32,
    /// OID of the publication that each source is captured with.
    pub publications: BTreeMap<String, u32>,
    /// The rate limit of each dump source, in row bytes per second. No entry means unlimited.
    pub replica_rates: BTreeMap<String, u64>,
}

/// State added by protocol version 3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedThird {
    /// The server history that each source is read from. A source has no entry until its agent
    /// records one.
    pub histories: BTreeMap<String, History>,
}

/// State added by protocol version 4.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedFourth {
    /// The missing ranges of each source, oldest first. A source without any has no entry.
    pub missing_ranges: BTreeMap<String, Vec<MissingRange>>,
}

/// State added by protocol version 5.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedFifth {
    /// The change log backend of each source. No entry means the embedded change log on the agent's
    /// node.
    pub logs: BTreeMap<String, LogBackend>,
}

/// State added by protocol version 6.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedSixth {
    /// Logical replicas by name.
    pub followers: BTreeMap<String, Follower>,
    /// Unfinished upgrades by source name.
    pub upgrades: BTreeMap<String, Upgrade>,
    /// For each source, the point at which its change log last switched to another database.
    pub seams: BTreeMap<String, CutoverPoint>,
}

/// State added by protocol version 7.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedSeventh {
    /// The reader mode of each source. No entry means the node's configuration applies.
    pub readers: BTreeMap<String, ReaderMode>,
}

/// The owner node of every subscription that has sessions. Copy-on-write, because every Raft entry
/// is applied to a clone of the state and there can be tens of thousands of subscriptions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionOwners(Arc<BTreeMap<SubscriptionId, String>>);

impl Deref for SubscriptionOwners {
    type Target = BTreeMap<SubscriptionId, String>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for SubscriptionOwners {
    fn deref_mut(&mut self) -> &mut Self::Target {
        Arc::make_mut(&mut self.0)
    }
}

impl Serialize for SubscriptionOwners {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.as_ref().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SubscriptionOwners {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BTreeMap::deserialize(deserializer).map(|owners| Self(Arc::new(owners)))
    }
}

/// The result of an accepted command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandResponse {
    /// The state changed.
    Done,
    /// The command was a no-op.
    Unchanged,
    /// A source was assigned in this new epoch.
    Assigned(Epoch),
    /// A dump was created with this ID.
    DumpCreated(DumpId),
}

impl State {
    /// Finds the source that feeds a stream.
    #[must_use]
    pub fn source_of_stream(&self, stream: &str) -> Option<&Source> {
        self.sources.values().find(|source| source.stream == stream)
    }

    /// Looks up a source. The error lists the known sources.
    pub fn source(&self, name: &str) -> Result<&Source, Rejection> {
        self.sources.get(name).ok_or_else(|| self.unknown(name))
    }

    /// Looks up a source and checks that `epoch` is current. This fences agents that have been
    /// replaced.
    pub(super) fn source_at(&self, name: &str, epoch: Epoch) -> Result<&Source, Rejection> {
        let source = self.source(name)?;
        if source.epoch != epoch {
            let (name, epoch) = (name.to_owned(), source.epoch);
            return Err(Rejection::EpochMoved { name, epoch });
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

    pub(super) fn unknown(&self, name: &str) -> Rejection {
        Rejection::UnknownSource {
            name: name.to_owned(),
            known: self.known_sources(),
        }
    }

    pub(super) fn source_mut(&mut self, name: &str) -> Result<&mut Source, Rejection> {
        // Build the list of all source names only if the error needs it.
        let known = if self.sources.contains_key(name) {
            String::new()
        } else {
            self.known_sources()
        };
        self.sources
            .get_mut(name)
            .ok_or_else(|| Rejection::UnknownSource {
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

    /// Returns the cluster's committed protocol version.
    #[must_use]
    pub fn protocol(&self) -> u32 {
        self.added.protocol.max(PROTOCOL_BASE)
    }

    /// Checks that the committed protocol version is at least `wanted`.
    pub(super) fn require_protocol(&self, wanted: u32) -> Result<(), Rejection> {
        let active = self.protocol();
        if wanted > active {
            return Err(Rejection::Protocol { wanted, active });
        }
        Ok(())
    }
}

pub(super) const fn changed(is_changed: bool) -> CommandResponse {
    if is_changed {
        CommandResponse::Done
    } else {
        CommandResponse::Unchanged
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
