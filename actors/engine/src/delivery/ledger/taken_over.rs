//! Builds the cursor of a subscription taken over from another program, from the ranges that it
//! left unacknowledged.

use super::{
    ACKED_RUNS_MAX, Cursor, before,
    cursor::{Collector, after},
};
use crate::checkpoint::Checkpoint;

/// Collects the unacknowledged ranges of the change log, in order.
#[derive(Default)]
pub struct CursorImport(Collector);

impl CursorImport {
    /// Adds the next unacknowledged range, `first..=last`. `has_done_before` says whether
    /// acknowledged entries lie between the previous range and this one.
    pub fn open(&mut self, first: Checkpoint, last: Checkpoint, has_done_before: bool) {
        self.0.has_done = has_done_before;
        self.0.open(first, ACKED_RUNS_MAX);
        self.0.last_open = Some(last);
    }

    /// Returns whether further acknowledged ranges would be dropped.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.0.runs.len() >= ACKED_RUNS_MAX
    }

    /// Returns the cursor.
    ///
    /// Every entry up to `done` that was not passed to `open` counts as acknowledged. If `done` is
    /// `None`, all entries after the last unacknowledged range count as unacknowledged.
    #[must_use]
    pub fn cursor(self, done: Option<Checkpoint>) -> Cursor {
        let Collector {
            first_open,
            last_open,
            mut runs,
            ..
        } = self.0;
        let behind = last_open.zip(done).filter(|(open, done)| open < done);
        if let Some((open, done)) = behind.filter(|_| runs.len() < ACKED_RUNS_MAX) {
            runs.push((after(open), done));
        }
        Cursor {
            low_watermark: first_open.map(before).or(done).unwrap_or_default(),
            acked_above: runs,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    const fn at(lsn: u64, seq: u32) -> Checkpoint {
        Checkpoint::new(Lsn(lsn), seq)
    }

    #[test]
    fn checkpoints_between_unacked_ranges_are_imported_as_acked() {
        let mut taken = CursorImport::default();
        taken.open(at(5, 0), at(5, 3), true);
        taken.open(at(6, 0), at(6, 2), false);
        taken.open(at(9, 0), at(9, 2), true);
        let cursor = taken.cursor(Some(at(12, 1)));
        assert_eq!(cursor.low_watermark, at(4, u32::MAX));
        let runs = [(at(6, 3), at(8, u32::MAX)), (at(9, 3), at(12, 1))];
        assert_eq!(cursor.acked_above, runs);
    }

    #[test]
    fn possibly_unacked_checkpoints_are_never_imported_as_acked() {
        let mut taken = CursorImport::default();
        taken.open(at(5, 0), at(5, 3), true);
        let cursor = taken.cursor(None);
        assert_eq!(
            (cursor.low_watermark, cursor.acked_above.len()),
            (at(4, u32::MAX), 0)
        );
        let none = CursorImport::default();
        assert_eq!(none.cursor(None), Cursor::default());
        let all = CursorImport::default().cursor(Some(at(7, 1)));
        assert_eq!((all.low_watermark, all.acked_above.len()), (at(7, 1), 0));
    }

    #[test]
    fn runs_are_bounded() {
        let mut taken = CursorImport::default();
        for number in 1..=2_000 {
            taken.open(at(2 * number, 0), at(2 * number, 1), true);
        }
        assert!(taken.is_full());
        assert_eq!(
            taken.cursor(Some(at(9_000, 0))).acked_above.len(),
            ACKED_RUNS_MAX
        );
    }
}
