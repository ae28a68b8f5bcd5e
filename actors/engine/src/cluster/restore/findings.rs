//! The facts that a restore collects from the databases and the data directory.

use std::collections::BTreeMap;

use crate::{
    checkpoint::Checkpoint,
    lsn::Lsn,
    slot::{history::Server, mark::SlotMark},
};

/// The findings about one source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceFindings {
    /// The database that the backup names as the source. `None` if it is unreachable.
    pub database: Option<DatabaseFindings>,
    /// The other database of the source's upgrade. `None` if there is none or it is unreachable.
    pub upgrade_peer: Option<DatabaseFindings>,
    /// The reachable logical replicas by name.
    pub replicas: BTreeMap<String, ReplicaFindings>,
    /// Whether the data directory still has the source's change log.
    pub has_log_files: bool,
}

/// The findings about a database that is or was a source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabaseFindings {
    pub server: Server,
    /// The end of the server's WAL.
    pub flush_lsn: Lsn,
    /// Whether the database was set to read-only, by a switchover or by an operator.
    pub is_read_only: bool,
    pub publication_oid: Option<u32>,
    /// The ownership mark in the publication's comment.
    pub mark: Option<SlotMark>,
    pub has_slot: bool,
    /// The slot's confirmed LSN. `None` if the slot is missing or invalidated.
    pub slot_lsn: Option<Lsn>,
}

/// The findings about a logical replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaFindings {
    /// The applied position that is stored in the replica's database, if any.
    pub position: Option<Checkpoint>,
    /// The number of source commits between `position` and the slot's position. `None` if they cannot be counted from
    /// the WAL.
    pub missing_commits: Option<u64>,
}
