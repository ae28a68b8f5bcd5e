//! Notices when a restore or a failover of a logical replica's server may have undone a recopy or a repair.
//!
//! The replica applies the lost part of the change log again, but these corrections are not in the change log.

use crate::checkpoint::Checkpoint;

/// The positions that an applier reports.
#[derive(Clone, Copy, Debug)]
pub struct Positions {
    /// The position that the latest session found in the replica.
    pub resumed_at: Option<Checkpoint>,
    /// The number of sessions so far.
    pub resume_count: u64,
    pub durable: Option<Checkpoint>,
}

#[derive(Debug)]
pub struct RewindWatch {
    /// The highest position that was durable on the replica.
    reached: Option<Checkpoint>,
    resume_count: u64,
}

impl RewindWatch {
    /// `committed` is the position of the replica's subscription, which never gets ahead of the replica.
    #[must_use]
    pub const fn new(committed: Option<Checkpoint>) -> Self {
        Self {
            reached: committed,
            resume_count: 0,
        }
    }

    /// Returns the position to which the replica has gone back, until [`Self::advance`] is called.
    #[must_use]
    pub fn rewound_to(&self, now: Positions) -> Option<Checkpoint> {
        let is_new = now.resume_count != self.resume_count;
        now.resumed_at
            .filter(|at| is_new && Some(*at) < self.reached)
    }

    /// Call this only after a rewind has been stored.
    pub fn advance(&mut self, now: Positions) {
        self.resume_count = now.resume_count;
        self.reached = self.reached.max(now.durable);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    #[test]
    fn each_session_that_starts_before_a_durable_position_is_reported_once() {
        let at = |lsn| Some(Checkpoint::new(Lsn(lsn), 0));
        let mut watch = RewindWatch::new(at(5));
        for (resume_count, resumed_at, durable, is_rewound) in [
            (1, 4, 4, true),
            (1, 4, 9, false),
            (2, 9, 9, false),
            (3, 8, 8, true),
        ] {
            let now = Positions {
                resumed_at: at(resumed_at),
                resume_count,
                durable: at(durable),
            };
            assert_eq!(watch.rewound_to(now).is_some(), is_rewound, "{now:?}");
            watch.advance(now);
        }
    }
}
