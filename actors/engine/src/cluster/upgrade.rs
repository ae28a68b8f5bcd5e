//! The cluster state of an upgrade: a source and a full logical replica of it, which swap roles on
//! request.
//!
//! A *switchover* makes the replica's database the source and the source's database the replica, in
//! one command. The change log continues in a new incarnation, so consumers keep their positions.
//! The existing logical replica now replicates in the reverse direction. A cutover and a rollback
//! are the same switchover in opposite directions.
//!
//! # Invariants
//!
//! - Whatever its outcome, a switchover ends by enabling writes on the database that the cluster
//!   state names as the source. The intent to fence is committed first, so that the source's next
//!   owner can finish an interrupted switchover.
//! - Roles are swapped only in [`Phase::Fenced`], and writes are not enabled before
//!   [`Phase::Opening`]. Two nodes therefore never enable writes on different databases.

mod apply;
mod switching;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::source::SecretRef;
use crate::{
    checkpoint::Checkpoint,
    codes::{self, ErrorCode},
    lsn::{Lsn, PgTime},
    slot::history::Server,
};

/// The upgrade of one source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upgrade {
    /// The logical replica that is the other database: the new one before a cutover, the old one
    /// after it.
    pub replica: String,
    /// Whether the upgrade may leave behind rows that the stream does not carry.
    pub is_partial: bool,
    /// Whether the new database is now the source.
    pub is_cut_over: bool,
    /// The most recent switchover.
    pub switchover: Option<Switchover>,
}

impl Upgrade {
    /// Returns the switchover in progress, if any.
    #[must_use]
    pub fn in_progress(&self) -> Option<&Switchover> {
        let newest = self.switchover.as_ref();
        newest.filter(|it| it.phase != Phase::Ended)
    }
}

/// One attempt to swap the source and the replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switchover {
    /// When the switchover was requested. Also serves as its ID.
    pub began_at: PgTime,
    pub kind: SwitchoverKind,
    /// The pooler that queues the application's queries during the switchover.
    pub pooler: Option<Pooler>,
    pub phase: Phase,
    /// The time from which writes may have been blocked.
    pub fenced_at: Option<PgTime>,
    /// How long writes were blocked.
    pub downtime: Option<Duration>,
    /// The reason why the switchover was aborted.
    pub failure: Option<OperatorMessage>,
    /// Follow-up tasks for the operator.
    pub warnings: Vec<OperatorMessage>,
}

impl Switchover {
    /// A switchover that has blocked writes for longer than this makes the cluster unhealthy.
    const OVERDUE_AFTER: Duration = Duration::from_secs(15);

    /// Returns the time since the source was fenced, if it exceeds `OVERDUE_AFTER` and the switchover has not ended.
    #[must_use]
    pub fn overdue_for(&self, now: PgTime) -> Option<Duration> {
        let fenced_at = self.fenced_at.filter(|_| self.phase != Phase::Ended)?;
        let micros = u64::try_from(now.0.saturating_sub(fenced_at.0)).ok()?;
        Some(Duration::from_micros(micros)).filter(|it| *it > Self::OVERDUE_AFTER)
    }

    /// Returns whether the two databases have swapped roles.
    #[must_use]
    pub fn has_moved(&self) -> bool {
        self.phase >= Phase::Opening
            && self.failure.is_none()
            && self.kind != SwitchoverKind::Rehearsal
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwitchoverKind {
    /// From the old database to the new one.
    Cutover,
    /// From the new database back to the old one.
    Rollback,
    /// A dry run: performs every step but does not swap roles.
    Rehearsal,
}

impl SwitchoverKind {
    pub const ALL: [Self; 3] = [Self::Cutover, Self::Rollback, Self::Rehearsal];

    /// Returns the kind's stable lower-case name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Cutover => "cutover",
            Self::Rollback => "rollback",
            Self::Rehearsal => "rehearsal",
        }
    }
}

/// The phase of a switchover. Phases only advance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// The application is not affected yet.
    Preparing,
    /// Neither database may accept writes.
    Fenced,
    /// It is decided which database is the source, and writes are being enabled on that database.
    Opening,
    /// The source accepts writes.
    Ended,
}

impl Phase {
    /// Returns the phase's stable lower-case name.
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
    /// PgBouncer's URL, without a password. The user is an administrator, and the database is the
    /// pool's name.
    pub url: String,
    pub password: Option<SecretRef>,
    /// The pool's target when the switchover began.
    pub led_to: String,
}

/// A failure or warning for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorMessage {
    /// The stable error code.
    pub code: String,
    /// The message.
    pub text: String,
    /// The recommended next step.
    pub next: String,
}

impl OperatorMessage {
    /// Maximum message length, in characters, that is stored in the cluster state.
    const TEXT_MAX: usize = 2_000;

    /// Creates a message with the error code's default next step.
    #[must_use]
    pub fn new(error_code: &ErrorCode, text: &str) -> Self {
        Self {
            code: error_code.code.to_owned(),
            text: text.chars().take(Self::TEXT_MAX).collect(),
            next: error_code.next.to_owned(),
        }
    }
}

/// The point at which a change log switches from one database to another. No row changed between
/// the two positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutoverPoint {
    /// The last commit of the previous database.
    pub from: Lsn,
    /// The start of the next database's slot.
    pub to: Lsn,
}

impl CutoverPoint {
    /// Returns whether a change log that resumes at `resume_lsn` has all changes of the previous
    /// database and none of the next.
    #[must_use]
    pub fn is_next_for(self, resume_lsn: Lsn) -> bool {
        self.from < resume_lsn && resume_lsn < self.to
    }
}

/// The data for swapping the two databases, collected while they are identical and neither accepts
/// writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleSwap {
    /// The end of the change log's last transaction, which both databases have.
    pub drained: Checkpoint,
    /// The server that becomes the source.
    pub server: Server,
    /// The start of the new source's slot, as an LSN of that server.
    pub slot_lsn: Lsn,
    /// OID of the new source's publication.
    pub publication: u32,
    /// The source's password after the swap.
    pub source_password: Option<SecretRef>,
    /// The replica's password after the swap.
    pub replica_password: Option<SecretRef>,
}

/// A change to the upgrade of a source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradeCommand {
    /// Starts an upgrade to a logical replica. Repeating the command updates only `is_partial`.
    Start {
        replica: String,
        /// See [`Upgrade::is_partial`].
        is_partial: bool,
    },
    /// Begins a switchover.
    Begin {
        /// See [`Switchover::began_at`].
        began_at: PgTime,
        kind: SwitchoverKind,
        /// See [`Switchover::pooler`].
        pooler: Option<Pooler>,
    },
    /// Advances the switchover in progress by one step.
    Advance {
        /// Identifies the switchover. The command is rejected if this does not match.
        began_at: PgTime,
        step: SwitchoverStep,
    },
    /// Removes the upgrade. Its replica becomes an ordinary logical replica.
    Finish,
}

/// A switchover step that is committed to the cluster state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwitchoverStep {
    /// Writes may be blocked from this time on.
    Fence(PgTime),
    /// The source and the replica swap roles.
    Exchange(Box<RoleSwap>),
    /// The roles stay as they are, with the failure that caused this, if any. Ignored if the
    /// outcome is already decided.
    Stay(Option<OperatorMessage>),
    /// The source accepts writes again.
    End {
        /// When writes were enabled.
        opened_at: PgTime,
        /// See [`Switchover::warnings`].
        warnings: Vec<OperatorMessage>,
    },
}

/// The reason why an upgrade command was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum UpgradeRejection {
    #[error("source \"{0}\" has no upgrade")]
    Unknown(String),
    /// A switchover is in progress.
    #[error("a {} is in progress", .0.as_str())]
    UnderWay(SwitchoverKind),
    /// A cutover was requested after a cutover.
    #[error("the source is already the new database")]
    CutOver,
    /// A rollback was requested before a cutover.
    #[error("the source is the old database: there is nothing to roll back")]
    NotCutOver,
    /// The step is stale: the switchover is in another phase or was replaced.
    #[error("the switchover was aborted in the meantime")]
    Overtaken,
    /// The logical replica belongs to an upgrade.
    #[error("replica \"{0}\" belongs to an upgrade until that upgrade is finished")]
    ReplicaInUse(String),
    /// An initial copy is using a snapshot of the current source database.
    #[error("replica \"{0}\" has not finished its initial copy")]
    Copying(String),
    /// An open dump depends on the page numbers of the current source database.
    #[error("a dump of the source is still active")]
    Dumping,
    /// All incarnation numbers are used up.
    #[error("the source has had too many histories; remove it and add it again")]
    TooManyBranches,
}

impl UpgradeRejection {
    /// Returns the error code for this rejection.
    #[must_use]
    pub const fn error_code(&self) -> &'static ErrorCode {
        if matches!(self, Self::Unknown(_)) {
            &codes::upgrade::UNKNOWN
        } else {
            &codes::upgrade::WRONG_STATE
        }
    }
}

#[cfg(test)]
mod tests;
