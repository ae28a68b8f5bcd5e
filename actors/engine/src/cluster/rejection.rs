//! Rejections of cluster state commands. These are sent between nodes, so new variants must be
//! added at the end.

use serde::{Deserialize, Serialize};

use super::{
    dump::DumpRejection, replica::ReplicaRejection, source::InvalidName, upgrade::UpgradeRejection,
};
use crate::checkpoint::Epoch;

/// Maximum number of sources. Each uses two connections and a pipeline.
pub const SOURCES_MAX: usize = 1_000;

/// Maximum number of nodes. Up to five are voters, and the rest are learners.
pub const NODES_MAX: usize = 100;

/// The reason why a command was rejected. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    #[error("unknown source \"{name}\"; known sources: {known}")]
    UnknownSource {
        name: String,
        /// The existing source names, separated by commas, or "none yet".
        known: String,
    },
    #[error("source \"{name}\" already exists with a different definition")]
    SourceExists { name: String },
    #[error("stream \"{stream}\" is already used by source \"{source_name}\"")]
    StreamTaken { stream: String, source_name: String },
    #[error("slot \"{slot}\" is already used by source \"{source_name}\"")]
    SlotTaken { slot: String, source_name: String },
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// The command's epoch is not the source's current epoch.
    #[error("source \"{name}\" is already at epoch {epoch}")]
    EpochMoved {
        name: String,
        /// The current epoch.
        epoch: Epoch,
    },
    /// A node with a different ID has the same name.
    #[error("a node named \"{name}\" is already a member of the cluster")]
    NodeExists { name: String },
    #[error("the limit of {NODES_MAX} nodes has been reached")]
    TooManyNodes,
    #[error("the limit of {SOURCES_MAX} sources has been reached")]
    TooManySources,
    #[error(transparent)]
    Replica(#[from] ReplicaRejection),
    #[error(transparent)]
    Dump(#[from] DumpRejection),
    /// The proposed node ID is not the next in sequence, because another node was added first.
    #[error("node \"{name}\" cannot have ID {id}: the next available ID is {next}")]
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
        "the cluster cannot use protocol version {wanted} now: its committed version is {active}"
    )]
    Protocol {
        /// The version that the command proposes or requires.
        wanted: u32,
        /// The committed version.
        active: u32,
    },
    /// Another source uses the same topic.
    #[error("{log} is already the change log of source \"{source_name}\"")]
    LogTaken { log: String, source_name: String },
    #[error(transparent)]
    Upgrade(#[from] UpgradeRejection),
    #[error("the options exceed the limit of {limit} {what}")]
    OptionLimit { what: String, limit: u64 },
    #[error("{kind} \"{name}\" belongs to source \"{source_name}\"")]
    JobOfOtherSource {
        kind: String,
        name: String,
        source_name: String,
    },
}
