//! The durable form of a ledger: what a new life needs to go on without delivering twice.

use serde::{Deserialize, Serialize};

use crate::{checkpoint::Checkpoint, lsn::Lsn};

/// Runs of a cursor beyond this many are forgotten on save and are delivered again after a
/// restart; a cursor then stays below 32 KiB.
pub const ACKED_RUNS_MAX: usize = 1_000;

/// How far a subscription has acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// Everything up to here is acknowledged or filtered out.
    pub floor: Checkpoint,
    /// Runs acknowledged above the floor: first and last, both included, in order; at most
    /// [`ACKED_RUNS_MAX`].
    pub acked_above: Vec<(Checkpoint, Checkpoint)>,
}

/// Walks the open slots; what lies between two of them is done if anything there was delivered.
#[derive(Default)]
pub(super) struct Collector {
    pub(super) first_open: Option<Checkpoint>,
    pub(super) last_open: Option<Checkpoint>,
    pub(super) has_done: bool,
    pub(super) runs: Vec<(Checkpoint, Checkpoint)>,
}

impl Collector {
    pub(super) fn open(&mut self, checkpoint: Checkpoint, runs_max: usize) {
        if let Some(previous) = self.last_open
            && self.has_done
            && self.runs.len() < runs_max
            && after(previous) <= before(checkpoint)
        {
            self.runs.push((after(previous), before(checkpoint)));
        }
        self.first_open.get_or_insert(checkpoint);
        self.last_open = Some(checkpoint);
        self.has_done = false;
    }
}

/// Returns the greatest position before `checkpoint`; nothing lies between the two.
#[must_use]
pub const fn before(checkpoint: Checkpoint) -> Checkpoint {
    match (checkpoint.lsn.0, checkpoint.seq) {
        (0, 0) => checkpoint,
        (lsn, 0) => Checkpoint::new(Lsn(lsn - 1), u32::MAX),
        (lsn, seq) => Checkpoint::new(Lsn(lsn), seq - 1),
    }
}

/// Returns the least position after `checkpoint`.
#[must_use]
pub const fn after(checkpoint: Checkpoint) -> Checkpoint {
    match (checkpoint.lsn.0, checkpoint.seq) {
        (lsn, u32::MAX) => Checkpoint::new(Lsn(lsn.saturating_add(1)), 0),
        (lsn, seq) => Checkpoint::new(Lsn(lsn), seq + 1),
    }
}
