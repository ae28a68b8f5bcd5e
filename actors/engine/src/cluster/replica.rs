//! The cluster state of a dump source: a PostgreSQL server that dumps read from.
//!
//! A physical standby has the same page numbers as its source. A logical replica has its own. The
//! definition holds a reference to the password, never the password itself, and the URL contains
//! none.

mod apply;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::source::{InvalidName, SecretRef};
use crate::{
    codes::{self, ErrorCode},
    lsn::PgTime,
    slot::history::History,
};

/// Maximum number of dump sources. Each is health-checked every second.
pub const REPLICAS_MAX: usize = 1_000;

/// Default number of ranges read concurrently from a dump source. Enough for two dumps with default
/// options or one with higher parallelism, and low enough for a small standby to keep serving its
/// own clients.
pub const DEFAULT_RANGES_MAX: u32 = 4;

/// Upper limit for concurrent ranges per dump source. Each range uses a connection.
pub const RANGES_MAX_LIMIT: u32 = 64;

/// By default, dumps pause while a dump source lags by more than this.
pub const DEFAULT_LAG_MAX: Duration = Duration::from_secs(30);

/// A dump source: a PostgreSQL server from which a source's dumps are read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub name: String,
    pub source: String,
    /// The PostgreSQL URL, without a password.
    pub url: String,
    /// `None` if no password is needed.
    pub password: Option<SecretRef>,
    pub kind: ReplicaKind,
    /// The system identifier of the source's server when this dump source was added. A server with
    /// a different identifier is not read.
    pub system_identifier: u64,
    /// Maximum number of ranges read concurrently.
    pub ranges_max: u32,
    /// Dumps pause while the replication lag exceeds this.
    pub lag_max: Duration,
    pub created_at: PgTime,
}

impl Replica {
    /// Returns whether this is a logical replica, whose page numbers differ from the source's.
    #[must_use]
    pub fn is_logical(&self) -> bool {
        self.kind == ReplicaKind::Logical
    }

    /// Returns whether this dump source belongs to the database that its source had before a switchover. Its rows are
    /// then outdated, and its LSNs are unrelated to those of the current database.
    ///
    /// Both databases of an upgrade can be on one server, so the caller compares the names of the databases.
    #[must_use]
    pub fn is_of_former_database(&self, history: &History, has_same_database_name: bool) -> bool {
        let is_current =
            has_same_database_name && self.system_identifier == history.server.system_identifier;
        !self.is_logical() && !history.branches.is_empty() && !is_current
    }

    /// Returns whether both have the same settings, ignoring creation time.
    #[must_use]
    pub fn is_same_definition(&self, other: &Self) -> bool {
        let created_at = self.created_at;
        let other = Self {
            created_at,
            ..other.clone()
        };
        *self == other
    }
}

/// The kind of a dump source, which determines how a snapshot's position is obtained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ReplicaKind {
    /// A physical standby of the source.
    Standby,
    /// The source itself, for small deployments.
    Source,
    /// A database to which the source's change log is applied.
    Logical,
}

impl ReplicaKind {
    /// Returns the kind's stable lower-case name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Standby => "standby",
            Self::Source => "source",
            Self::Logical => "logical",
        }
    }
}

/// The reason why a command on a dump source or logical replica was rejected. The state is
/// unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ReplicaRejection {
    #[error("unknown replica \"{name}\"; known replicas: {known}")]
    Unknown {
        name: String,
        /// The existing replica names, separated by commas, or "none yet".
        known: String,
    },
    #[error("replica \"{name}\" already exists with a different definition")]
    Exists { name: String },
    #[error("a replica can read 1 to {RANGES_MAX_LIMIT} ranges concurrently, not {ranges_max}")]
    RangesMax { ranges_max: u32 },
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    #[error("the limit of {REPLICAS_MAX} replicas has been reached")]
    TooMany,
}

impl ReplicaRejection {
    /// Returns the error code for this rejection.
    #[must_use]
    pub const fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Unknown { .. } => &codes::dump::UNKNOWN_REPLICA,
            Self::Exists { .. } | Self::RangesMax { .. } | Self::InvalidName(_) | Self::TooMany => {
                &codes::dump::BAD_REPLICA
            }
        }
    }
}

#[cfg(test)]
mod tests;
