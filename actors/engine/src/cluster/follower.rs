//! The cluster state of a logical replica: a separate database to which every change of a source is
//! applied.
//!
//! This holds the user's settings and whether the initial copy has finished. The applied position
//! is stored in the replica itself. A subscription named after the replica retains the change log
//! from that position on.

mod apply;

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{cursor::SubscriptionId, source::SecretRef};
use crate::{apply::OnConflict, checkpoint::Epoch, lsn::PgTime};

/// Maximum number of logical replicas. Each uses one database session and one change log session.
pub const FOLLOWERS_MAX: usize = 200;

/// A logical replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follower {
    /// Unique among all logical replicas and dump sources.
    pub name: String,
    pub source: String,
    /// The PostgreSQL URL, without a password.
    pub url: String,
    /// `None` if no password is needed.
    pub password: Option<SecretRef>,
    /// Patterns of the replicated tables. Empty means all captured tables.
    pub tables: Vec<String>,
    pub on_conflict: ConflictRule,
    pub created_at: PgTime,
    /// While paused, no changes are applied, and the change log retains them.
    pub is_paused: bool,
    /// Whether the initial copy has finished.
    pub is_copied: bool,
    /// Incremented on every resume. A new value restarts a halted applier.
    pub attempt: u32,
    /// Whether the replica has the source's whole schema, with owners and grants, instead of only
    /// the objects that the captured tables need.
    pub is_whole: bool,
}

/// The conflict policy, in the form that is stored and that users enter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConflictRule {
    /// Stop applying until an operator intervenes.
    #[default]
    Halt,
    /// Skip the change.
    Skip,
    /// Overwrite the replica's row with the source's row.
    Overwrite,
}

impl ConflictRule {
    pub const ALL: [Self; 3] = [Self::Halt, Self::Skip, Self::Overwrite];

    /// Returns the rule's stable lower-case name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Halt => "halt",
            Self::Skip => "skip",
            Self::Overwrite => "overwrite",
        }
    }
}

/// The text is not the name of a conflict rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not a conflict rule; use halt, skip or overwrite")]
pub struct UnknownConflictRule(pub String);

impl FromStr for ConflictRule {
    type Err = UnknownConflictRule;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = Self::ALL.into_iter();
        let found = all.find(|rule| rule.as_str() == text);
        found.ok_or_else(|| UnknownConflictRule(text.to_owned()))
    }
}

impl From<ConflictRule> for OnConflict {
    fn from(rule: ConflictRule) -> Self {
        match rule {
            ConflictRule::Halt => Self::Halt,
            ConflictRule::Skip => Self::Skip,
            ConflictRule::Overwrite => Self::Overwrite,
        }
    }
}

impl Follower {
    /// Returns whether both have the same settings, ignoring creation time and runtime state.
    #[must_use]
    pub fn is_same_definition(&self, other: &Self) -> bool {
        let other = Self {
            created_at: self.created_at,
            is_paused: self.is_paused,
            is_copied: self.is_copied,
            attempt: self.attempt,
            ..other.clone()
        };
        *self == other
    }

    /// Returns the ID under which the replica records its position in the source's change log. A
    /// replica that is removed and added again gets a new ID, because its database may have changed
    /// in between.
    #[must_use]
    pub fn log_id(&self) -> String {
        let Self { name, source, .. } = self;
        format!("{source}/{name}/{}", self.created_at.0)
    }

    /// Returns the subscription that retains the changes that the replica has not applied yet.
    #[must_use]
    pub fn subscription(&self, stream: &str) -> SubscriptionId {
        SubscriptionId {
            stream: stream.to_owned(),
            consumer: format!("replica:{}", self.name),
        }
    }
}

/// An action on a logical replica, by an operator or by the node that owns the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowerAction {
    /// Stops applying changes.
    Pause,
    /// Resumes applying changes, including after a halt.
    Resume,
    /// Records that the initial copy has finished. Rejected for a stale epoch of the source.
    Copied {
        /// The epoch in which the copy was made.
        epoch: Epoch,
    },
    /// Changes the conflict rule. Rejected during a switchover, because it restarts the applier.
    SetConflictRule(ConflictRule),
}
