//! A replica that follows its source: a database of its own, into which every change is written.
//!
//! What the user said of it, and how far it is in the large: whether its first copy is there. Where it is among the
//! changes stands in the replica itself; up to there a subscription keeps the log, named after the replica.

mod apply;

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{cursor::SubscriptionId, source::SecretRef};
use crate::{apply::OnConflict, checkpoint::Epoch, lsn::PgTime};

/// At most this many; each has a session in its database and one in the log.
pub const FOLLOWERS_MAX: usize = 200;

/// A replica that follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follower {
    /// Its name; no other replica has it.
    pub name: String,
    /// The source whose changes it gets.
    pub source: String,
    /// Where PostgreSQL is, without a password.
    pub url: String,
    /// Where the password is; `None` when none is needed.
    pub password: Option<SecretRef>,
    /// Patterns of the tables that it holds; all that are captured when there is none.
    pub tables: Vec<String>,
    /// What happens to a change that does not fit.
    pub on_conflict: ConflictRule,
    /// When it was added.
    pub created_at: PgTime,
    /// It gets nothing for now; the log keeps what it lacks.
    pub is_paused: bool,
    /// Its first copy is there.
    pub is_copied: bool,
    /// How often an operator has let it go on: another number than before begins anew what has halted.
    pub attempt: u32,
    /// It has the whole schema of the source, with owners and grants, and not only what captured tables need.
    pub is_whole: bool,
}

/// What happens to a change that does not fit, as it is kept and typed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConflictRule {
    /// Nothing more is applied until somebody has looked.
    #[default]
    Halt,
    /// The change is left out.
    Skip,
    /// The replica gets what the source has.
    Overwrite,
}

impl ConflictRule {
    /// Every rule.
    pub const ALL: [Self; 3] = [Self::Halt, Self::Skip, Self::Overwrite];

    /// Returns the stable lower-case word.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Halt => "halt",
            Self::Skip => "skip",
            Self::Overwrite => "overwrite",
        }
    }
}

/// The text names no rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is no rule for conflicts; use halt, skip or overwrite")]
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
    /// Tells whether both mean the same, whenever they were added and however far they are.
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

    /// Returns the name of the source's log in the replica. One that is removed and added again is another one: its
    /// database may have changed meanwhile.
    #[must_use]
    pub fn log_id(&self) -> String {
        let Self { name, source, .. } = self;
        format!("{source}/{name}/{}", self.created_at.0)
    }

    /// Returns the subscription that keeps what the replica lacks.
    #[must_use]
    pub fn subscription(&self, stream: &str) -> SubscriptionId {
        SubscriptionId {
            stream: stream.to_owned(),
            consumer: format!("replica:{}", self.name),
        }
    }
}

/// What an operator, or the node that runs the source, does to a follower.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowerAction {
    /// It gets nothing for now.
    Pause,
    /// It goes on, also when it had halted.
    Resume,
    /// Its first copy is there. Refused for another epoch of the source than the newest.
    Copied {
        /// The epoch of the node that has made it.
        epoch: Epoch,
    },
    /// Changes its conflict rule. Refused during a switchover, because it restarts the applier.
    SetConflictRule(ConflictRule),
}
