//! The outcome of a restore for each source, upgrade and logical replica.

use crate::{lsn::Lsn, slot::fence::ClusterId};

/// How a source continues after a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourcePlan {
    pub name: String,
    pub outcome: SourceOutcome,
    /// Whether the source is paused, by the restore or already in the backup.
    pub is_paused: bool,
    /// `None` if the backup has no upgrade of the source.
    pub upgrade: Option<UpgradeOutcome>,
    /// Whether all later positions are in a new incarnation.
    pub starts_incarnation: bool,
    /// The source's logical replicas by name.
    pub replicas: Vec<(String, ReplicaOutcome)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceOutcome {
    /// The slot or the change log has every change after the committed positions.
    Continues,
    /// The agent will declare a gap, which these consumers receive.
    Gap { consumers: Vec<String> },
    /// An operator must decide whether and where the source continues.
    Paused(PauseReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseReason {
    Unreachable,
    /// The database is read-only and has no slot, like the old database after a cutover.
    Retired,
    NoSlot,
    /// The source was removed with `--keep-slot`.
    SlotReleased,
    /// Another installation owns the slot.
    SlotTaken(ClusterId),
    UpgradeUndecided,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpgradeOutcome {
    /// The databases still have the roles that the backup gives them.
    Continues,
    /// The upgrade was finished after the backup, and the source stayed the source.
    Finished,
    /// The databases have swapped roles since the backup. The source now has the address and the
    /// password reference of `replica`, which is removed together with the upgrade.
    Switched { former_url: String, replica: String },
    /// Neither database, or each of them, looks like the source. The upgrade and its replica are
    /// removed.
    Undecided { other_url: String },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaOutcome {
    /// The replica resumes from the position in its database.
    Continues,
    /// Holds the slot's position. Nothing was committed between the replica's position and the slot's. The caller
    /// stores the slot's position in the replica, so that the replica does not halt at the gap.
    Advances(Lsn),
    /// The replica may lack changes, and halts at the gap.
    Halts,
    /// The replica's database has no position: the replica was removed, or its copy is unfinished.
    NoPosition,
    Unreachable,
    /// The source is paused and its address may be outdated. The replica is paused too, because it also connects to the
    /// source directly.
    SourcePaused,
}

impl ReplicaOutcome {
    /// Returns whether the restore pauses the replica.
    #[must_use]
    pub const fn is_paused(self) -> bool {
        matches!(
            self,
            Self::NoPosition | Self::Unreachable | Self::SourcePaused
        )
    }
}
