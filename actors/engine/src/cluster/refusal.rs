//! Rejections of cluster state commands. These are sent between nodes, so new variants must be
//! added at the end.

use serde::{Deserialize, Serialize};

use super::{
    dump::DumpRefusal, replica::ReplicaRefusal, source::InvalidName, upgrade::UpgradeRefusal,
};
use crate::checkpoint::Epoch;

/// Maximum number of sources. Each uses two connections and a pipeline.
pub const SOURCES_MAX: usize = 1_000;

/// Maximum number of nodes. Up to five are voters, and the rest are learners.
pub const NODES_MAX: usize = 100;

/// The reason why a command was rejected. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("unknown source \"{name}\"; known sources: {known}")]
    UnknownSource {
        name: String,
        /// The existing source names, separated by commas, or "none yet".
        known: String,
    },
    #[error("source \"{name}\" exists already with another definition")]
    SourceExists {
        name: String,
    },
    #[error("stream \"{stream}\" is fed by source \"{source_name}\"")]
    StreamTaken {
        stream: String,
        source_name: String,
    },
    #[error("slot \"{slot}\" is read by source \"{source_name}\"")]
    SlotTaken {
        slot: String,
        source_name: String,
    },
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// The command's epoch is not the source's current epoch.
    #[error("source \"{name}\" is at epoch {epoch} already")]
    EpochMoved {
        name: String,
        /// The current epoch.
        epoch: Epoch,
    },
    /// A node with a different ID has the same name.
    #[error("a node \"{name}\" belongs to the cluster already")]
    NodeExists {
        name: String,
    },
    #[error("there are {NODES_MAX} nodes already, which is the limit")]
    TooManyNodes,
    #[error("there are {SOURCES_MAX} sources already, which is the limit")]
    TooManySources,
    #[error(transparent)]
    Replica(#[from] ReplicaRefusal),
    #[error(transparent)]
    Dump(#[from] DumpRefusal),
    /// The proposed node ID is not the next in sequence, because another node was added first.
    #[error("node \"{name}\" cannot have the number {id}: the next one is {next}")]
    NodeNumber {
        name: String,
        /// The proposed ID.
        id: u64,
        /// The next available ID.
        next: u64,
    },
    /// The command needs a protocol version that is not committed, or the version cannot be raised
    /// with the current nodes.
    #[error(
        "version {wanted} of the protocol is not for this cluster now: it has agreed on {agreed}"
    )]
    Protocol {
        /// The version that the command proposes or requires.
        wanted: u32,
        /// The committed version.
        agreed: u32,
    },
    /// Another source uses the same topic.
    #[error("{log} is the log of source \"{source_name}\"")]
    LogTaken {
        log: String,
        source_name: String,
    },
    #[error(transparent)]
    Upgrade(#[from] UpgradeRefusal),
}
