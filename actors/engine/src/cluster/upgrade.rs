//! An upgrade: a source and a whole replica of it, which change places on request.
//!
//! A *switchover* makes the replica's database the source and the source's database the replica, in one command. The
//! log goes on in a new incarnation, so consumers keep their positions, and replication back is the replica that was
//! there already. A cutover and a rollback are the same switchover in two directions.
//!
//! # Invariants
//!
//! - Whatever becomes of a switchover, it ends by opening the database that the state calls the source. That it
//!   fences is agreed on before, so that whoever runs the source next finishes it.
//! - The places change in [`Phase::Fenced`] only, and nothing is opened before [`Phase::Opening`]: two nodes never
//!   open different databases.

mod apply;
mod switching;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::source::SecretRef;
use crate::{
    checkpoint::Checkpoint,
    codes::{self, Explanation},
    history::Server,
    lsn::{Lsn, PgTime},
};

/// The upgrade of one source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upgrade {
    /// The follower that is the other database: the new one before a cutover, the old one after it.
    pub replica: String,
    /// Rows that the stream does not carry may stay behind.
    pub is_partial: bool,
    /// The source is the new database.
    pub is_cut_over: bool,
    /// The newest switchover.
    pub switchover: Option<Switchover>,
}

impl Upgrade {
    /// Returns the switchover that has not ended.
    #[must_use]
    pub fn under_way(&self) -> Option<&Switchover> {
        let newest = self.switchover.as_ref();
        newest.filter(|it| it.phase != Phase::Ended)
    }
}

/// One attempt to change places.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switchover {
    /// When it was asked for; tells it from others.
    pub began_at: PgTime,
    /// What it is for.
    pub kind: SwitchoverKind,
    /// What holds the application's queries meanwhile.
    pub pooler: Option<Pooler>,
    /// How far it is.
    pub phase: Phase,
    /// Since when writes may have been refused.
    pub fenced_at: Option<PgTime>,
    /// For how long they were.
    pub downtime: Option<Duration>,
    /// Why it was given up.
    pub failure: Option<Remark>,
    /// What is left for an operator to do.
    pub warnings: Vec<Remark>,
}

/// What a switchover is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwitchoverKind {
    /// From the old database to the new one.
    Cutover,
    /// From the new one back to the old one.
    Rollback,
    /// Every step, but the source stays where it is.
    Rehearsal,
}

impl SwitchoverKind {
    /// Every kind.
    pub const ALL: [Self; 3] = [Self::Cutover, Self::Rollback, Self::Rehearsal];

    /// Returns the stable lower-case word.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Cutover => "cutover",
            Self::Rollback => "rollback",
            Self::Rehearsal => "rehearsal",
        }
    }
}

/// How far a switchover is; it only goes forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// The application notices nothing yet.
    Preparing,
    /// Neither database may take writes.
    Fenced,
    /// It is decided which one will.
    Opening,
    /// That one does.
    Ended,
}

impl Phase {
    /// Returns the stable lower-case word.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Preparing => "preparing",
            Self::Fenced => "fenced",
            Self::Opening => "opening",
            Self::Ended => "ended",
        }
    }
}

/// A PgBouncer in front of the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pooler {
    /// Where it is, with an administrator as the user and the pool as the database; without a password.
    pub url: String,
    /// Where the password is.
    pub password: Option<SecretRef>,
    /// Where the pool led when the switchover began.
    pub led_to: String,
}

/// Something that an operator is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remark {
    /// Its stable code.
    pub code: String,
    /// What happened.
    pub text: String,
    /// What to do.
    pub next: String,
}

impl Remark {
    /// Characters of a text that are kept in the agreed state.
    const TEXT_MAX: usize = 2_000;

    /// Makes one with the usual next step.
    #[must_use]
    pub fn new(explanation: &Explanation, text: &str) -> Self {
        Self {
            code: explanation.code.to_owned(),
            text: text.chars().take(Self::TEXT_MAX).collect(),
            next: explanation.next.to_owned(),
        }
    }
}

/// Where a log goes over from one database to another: no row was changed between the two positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seam {
    /// The last commit of the database that was left.
    pub from: Lsn,
    /// Where the slot of the next one begins.
    pub to: Lsn,
}

impl Seam {
    /// Tells whether a log that resumes there has all of the one database and nothing of the other.
    #[must_use]
    pub fn is_next_for(self, resume_lsn: Lsn) -> bool {
        self.from < resume_lsn && resume_lsn < self.to
    }
}

/// What is known of the two databases when they are equal and neither takes writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    /// The end of the last transaction of the log; both have it.
    pub drained: Checkpoint,
    /// The server that becomes the source.
    pub server: Server,
    /// Where its slot begins, as that server counts.
    pub slot_lsn: Lsn,
    /// OID of its publication.
    pub publication: u32,
    /// Where the source's password is from now on.
    pub source_password: Option<SecretRef>,
    /// Where the replica's is.
    pub replica_password: Option<SecretRef>,
}

/// What is done about the upgrade of a source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradeCommand {
    /// Makes a follower the other database. Again it only changes what may stay behind.
    Start {
        /// The follower.
        replica: String,
        /// See [`Upgrade::is_partial`].
        is_partial: bool,
    },
    /// Begins a switchover.
    Begin {
        /// See [`Switchover::began_at`].
        began_at: PgTime,
        /// What for.
        kind: SwitchoverKind,
        /// See [`Switchover::pooler`].
        pooler: Option<Pooler>,
    },
    /// Takes the switchover that is under way a step further.
    Advance {
        /// Which; refused for another one.
        began_at: PgTime,
        /// The step.
        step: SwitchoverStep,
    },
    /// Forgets the upgrade; its follower is one like any other then.
    Finish,
}

/// A step of a switchover that nodes agree on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwitchoverStep {
    /// Writes may be refused from this moment on.
    Fence(PgTime),
    /// Source and replica change places.
    Exchange(Box<Exchange>),
    /// They stay where they are, and why, unless it is decided already.
    Stay(Option<Remark>),
    /// The source takes writes.
    End {
        /// Since when.
        opened_at: PgTime,
        /// See [`Switchover::warnings`].
        warnings: Vec<Remark>,
    },
}

/// Why a command about an upgrade was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum UpgradeRefusal {
    /// The source has none.
    #[error("source \"{0}\" has no upgrade")]
    Unknown(String),
    /// A switchover has not ended.
    #[error("a {} is under way", .0.as_str())]
    UnderWay(SwitchoverKind),
    /// A cutover after a cutover.
    #[error("the source is the new database already")]
    CutOver,
    /// A rollback before a cutover.
    #[error("the source is the old database: there is nothing to roll back")]
    NotCutOver,
    /// A step of a switchover that has gone on without it.
    #[error("the switchover was given up meanwhile")]
    Overtaken,
    /// A follower that an upgrade needs.
    #[error("replica \"{0}\" belongs to an upgrade, until that is finished")]
    ReplicaInUse(String),
    /// A first copy has a snapshot of the database that would be left.
    #[error("replica \"{0}\" has not finished its first copy")]
    Copying(String),
    /// A dump counts the pages of a database that would be another one.
    #[error("a dump of the source is open")]
    Dumping,
    /// No incarnation is left.
    #[error("the source had too many histories; remove it and add it again")]
    TooManyBranches,
}

impl UpgradeRefusal {
    /// Returns what it means.
    #[must_use]
    pub const fn explanation(&self) -> &'static Explanation {
        if matches!(self, Self::Unknown(_)) {
            &codes::upgrade::UNKNOWN
        } else {
            &codes::upgrade::NOT_NOW
        }
    }
}

#[cfg(test)]
mod tests;
