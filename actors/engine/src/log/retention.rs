//! Retention policy of the change log: decides which segments to delete.
//!
//! Only whole segments are deleted, oldest first. The open segment is never deleted, so the change
//! log may exceed a limit by up to one segment.
//!
//! When disk space is low, segments are deleted early, but only if every consumer has acknowledged
//! them. Otherwise the change log stops accepting writes and the source retains its WAL.

use crate::{checkpoint::Checkpoint, lsn::PgTime};

/// The retention limits of a change log. Exceeding either limit deletes segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Maximum size in bytes. `None` means no limit.
    pub bytes: Option<u64>,
    /// Maximum age of a closed segment in microseconds. `None` means no limit.
    pub micros: Option<i64>,
}

/// The properties of a closed segment that retention uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClosedSegment {
    /// Bytes on disk.
    pub bytes: u64,
    /// The local wall-clock time of the segment's last write. Commit times are not used, so that an
    /// old backlog is not deleted as soon as it is written.
    pub closed: PgTime,
    /// The last entry in this segment or an earlier one. `None` if there is no such entry.
    pub last: Option<Checkpoint>,
}

/// A shortage of disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shortage {
    /// The number of bytes to free.
    pub bytes: u64,
    /// The checkpoint that every consumer has acknowledged. `None` if unknown.
    pub acked: Option<Checkpoint>,
}

/// The segments to delete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expired {
    /// The number of segments, counted from the oldest.
    pub count: usize,
    /// How many of those segments are deleted early because disk space is low.
    pub early: usize,
}

impl Retention {
    /// Returns which of the `closed` segments to delete at `now`. `open_bytes` is the size of the
    /// open segment.
    #[must_use]
    pub fn expired(
        &self,
        closed: &[ClosedSegment],
        open_bytes: u64,
        now: PgTime,
        shortage: Shortage,
    ) -> Expired {
        let total: u64 = closed.iter().map(|segment| segment.bytes).sum();
        let mut retained_bytes = total.saturating_add(open_bytes);
        let mut missing = shortage.bytes;
        let mut expired = Expired::default();
        for segment in closed {
            let too_many = self.bytes.is_some_and(|limit| retained_bytes > limit);
            let age = now.0.saturating_sub(segment.closed.0);
            let too_old = self.micros.is_some_and(|limit| age > limit);
            if !too_many && !too_old {
                if missing == 0 || segment.last > shortage.acked {
                    break;
                }
                expired.early += 1;
            }
            retained_bytes = retained_bytes.saturating_sub(segment.bytes);
            missing = missing.saturating_sub(segment.bytes);
            expired.count += 1;
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    const ENOUGH: Shortage = Shortage {
        bytes: 0,
        acked: None,
    };

    fn at(lsn: i64) -> Checkpoint {
        Checkpoint::new(Lsn(lsn.unsigned_abs()), 1)
    }

    fn segments() -> [ClosedSegment; 3] {
        [10, 20, 30].map(|closed| ClosedSegment {
            bytes: 100,
            closed: PgTime(closed),
            last: Some(at(closed)),
        })
    }

    #[test]
    fn low_disk_space_removes_only_acked_segments_and_only_as_many_as_needed() {
        let removed = |bytes, acked| {
            let shortage = Shortage { bytes, acked };
            let expired = Retention::default().expired(&segments(), 50, PgTime(0), shortage);
            assert_eq!(expired.count, expired.early);
            expired.count
        };
        assert_eq!(removed(1, Some(at(30))), 1);
        assert_eq!(removed(101, Some(at(30))), 2);
        assert_eq!(removed(u64::MAX, Some(at(30))), 3);
        assert_eq!(
            removed(u64::MAX, Some(at(29))),
            2,
            "a subscription still needs the third segment"
        );
        assert_eq!(removed(u64::MAX, Some(at(9))), 0);
        assert_eq!(removed(u64::MAX, None), 0, "the low watermark is unknown");
        assert_eq!(removed(0, Some(at(30))), 0);
    }

    #[test]
    fn without_limits_everything_stays() {
        let retention = Retention::default();
        let expired = retention.expired(&segments(), 50, PgTime(i64::MAX), ENOUGH);
        assert_eq!(expired, Expired::default());
    }

    #[test]
    fn size_removes_the_oldest_until_the_rest_fits() {
        let removed = |limit| {
            let retention = Retention {
                bytes: Some(limit),
                micros: None,
            };
            let expired = retention.expired(&segments(), 50, PgTime(0), ENOUGH);
            assert_eq!(expired.early, 0);
            expired.count
        };
        assert_eq!(removed(350), 0);
        assert_eq!(removed(349), 1);
        assert_eq!(removed(250), 1);
        assert_eq!(removed(249), 2);
        assert_eq!(removed(0), 3);
    }

    #[test]
    fn age_counts_from_when_a_segment_was_closed() {
        let retention = Retention {
            bytes: None,
            micros: Some(100),
        };
        let removed = |now| {
            retention
                .expired(&segments(), 50, PgTime(now), ENOUGH)
                .count
        };
        assert_eq!([removed(110), removed(111), removed(131)], [0, 1, 3]);
    }
}
