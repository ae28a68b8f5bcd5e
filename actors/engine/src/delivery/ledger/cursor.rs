//! The durable form of a ledger, from which a restarted subscription resumes without redelivering
//! acknowledged messages.

use serde::{Deserialize, Serialize};

use crate::{checkpoint::Checkpoint, lsn::Lsn};

/// Maximum acknowledged ranges in a saved cursor, which keeps it below 32 KiB. Further ranges are
/// dropped on save and are redelivered after a restart.
pub const ACKED_RUNS_MAX: usize = 1_000;

/// The committed position of a subscription.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The low watermark: all entries up to here are acknowledged or filtered out.
    pub low_watermark: Checkpoint,
    /// Acknowledged ranges above the low watermark as inclusive `(first, last)` pairs, in order.
    /// Holds at most [`ACKED_RUNS_MAX`].
    pub acked_above: Vec<(Checkpoint, Checkpoint)>,
}

/// Builds the acknowledged ranges from the unacknowledged slots, which are visited in order. The
/// range between two such slots is recorded if it contains a delivered entry.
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

/// Returns the checkpoint immediately before `checkpoint`.
#[must_use]
pub const fn before(checkpoint: Checkpoint) -> Checkpoint {
    match (checkpoint.lsn.0, checkpoint.seq) {
        (0, 0) => checkpoint,
        (lsn, 0) => Checkpoint::new(Lsn(lsn - 1), u32::MAX),
        (lsn, seq) => Checkpoint::new(Lsn(lsn), seq - 1),
    }
}

/// Returns the checkpoint immediately after `checkpoint`.
#[must_use]
pub const fn after(checkpoint: Checkpoint) -> Checkpoint {
    match (checkpoint.lsn.0, checkpoint.seq) {
        (lsn, u32::MAX) => Checkpoint::new(Lsn(lsn.saturating_add(1)), 0),
        (lsn, seq) => Checkpoint::new(Lsn(lsn), seq + 1),
    }
}
