//! The cluster state's data types and lookups.
//!
//! The larger types have their own modules ([`SourceState`], [`Replica`], [`Dump`]). The state changes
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
    source_state::{Gap, SourceState},
    spec::{Spec, SpecId},
    upgrade::Upgrade,
};
use crate::{
    checkpoint::{Checkpoint, Epoch},
    dump::DumpId,
    lsn::PgTime,
};

/// The cluster state, replicated through Raft. The node's store decides how it is encoded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The committed protocol version, or 0 until it is first raised. See [`Self::protocol`].
    pub raised_protocol: u32,
    /// All nodes by name.
    pub nodes: BTreeMap<String, Node>,
    /// The highest node ID ever assigned. The ID of a removed node is not reused.
    pub last_node: u64,
    /// All sources by name.
    pub sources: BTreeMap<String, SourceState>,
    /// The latest epoch of every source name that has ever existed.
    pub epochs: BTreeMap<String, Epoch>,
    /// The owner node of every subscription that has sessions.
    pub subscription_owners: SubscriptionOwners,
    /// For each stream, the low watermark at the time when a consumer moved back or started below
    /// it.
    pub reached: BTreeMap<String, Checkpoint>,
    /// Logical replicas by name.
    pub followers: BTreeMap<String, Follower>,
    /// The options of sources and other jobs.
    pub specs: BTreeMap<SpecId, Spec>,
    /// All dump sources by name.
    pub replicas: BTreeMap<String, Replica>,
    /// The rate limit of each dump source, in row bytes per second. No entry means unlimited.
    pub replica_rates: BTreeMap<String, u64>,
    /// All retained dumps. The store writes only those whose `Arc` pointer changed.
    pub dumps: BTreeMap<DumpId, Arc<Dump>>,
    /// The highest dump ID ever assigned.
    pub last_dump: DumpId,
    /// Pauses between dump ranges, keyed by stream and consumer name.
    pub cool_downs: BTreeMap<(String, String), Duration>,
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
        self.definitions().find(|source| source.stream == stream)
    }

    /// Looks up a source. The error lists the known sources.
    pub fn source(&self, name: &str) -> Result<&Source, Rejection> {
        self.definition(name).ok_or_else(|| self.unknown(name))
    }

    #[must_use]
    pub fn definition(&self, name: &str) -> Option<&Source> {
        self.sources.get(name).map(|source| &source.definition)
    }

    /// Returns the definitions of all sources, ordered by name.
    pub fn definitions(&self) -> impl Iterator<Item = &Source> {
        self.sources.values().map(|source| &source.definition)
    }

    /// Returns the declared gaps of a source, oldest first.
    #[must_use]
    pub fn gaps(&self, name: &str) -> &[Gap] {
        self.sources.get(name).map_or(&[], |source| &source.gaps)
    }

    /// Returns the name of each source that has an owner, with the owner's name.
    pub fn owners(&self) -> impl Iterator<Item = (&String, &String)> {
        let sources = self.sources.iter();
        sources.filter_map(|(name, source)| Some((name, source.owner.as_ref()?)))
    }

    /// Returns the unfinished upgrades with the names of their sources.
    pub fn upgrades(&self) -> impl Iterator<Item = (&String, &Upgrade)> {
        let sources = self.sources.iter();
        sources.filter_map(|(name, source)| Some((name, source.upgrade.as_ref()?)))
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

    pub(super) fn source_mut(&mut self, name: &str) -> Result<&mut SourceState, Rejection> {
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

    /// Starts the next epoch of a source, which fences its current agent.
    pub(super) fn next_epoch(&mut self, name: &str) -> Result<Epoch, Rejection> {
        let source = &mut self.source_mut(name)?.definition;
        source.epoch.0 += 1;
        let epoch = source.epoch;
        self.epochs.insert(name.to_owned(), epoch);
        Ok(epoch)
    }

    /// Returns the node that runs a source's agent; `None` before the first assignment and after
    /// its owner was removed.
    #[must_use]
    pub fn owner(&self, source: &str) -> Option<&str> {
        self.sources.get(source)?.owner.as_deref()
    }

    /// Returns the cluster's committed protocol version.
    #[must_use]
    pub fn protocol(&self) -> u32 {
        self.raised_protocol.max(PROTOCOL_BASE)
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
