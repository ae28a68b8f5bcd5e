//! Decides when and how the slot moves while the WAL reader is active.
//!
//! An *advance* makes the server read the WAL again from the slot's `restart_lsn`. A *replacement*
//! reads almost nothing: a successor slot is created at the end of the WAL, and takes the slot's
//! name once everything before it may be confirmed.

use std::time::Duration;

use crate::lsn::Lsn;

/// Advances should use about 1/N of one server CPU.
const CPU_SHARE_DIVISOR: u32 = 50;

/// Maximum interval between moves. A node that takes over the source starts at the slot.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Growth factor of the interval between advances while one open transaction holds back the restart LSN.
///
/// Each such advance rereads more WAL and frees none. With this factor, all of them together read 8/7 of that WAL.
/// `PAUSE_MAX` does not apply.
const PINNED_GROWTH: u32 = 8;

/// A move is always due once it would release 1/N of the source's retained WAL limit.
const WAL_LIMIT_DIVISOR: u64 = 8;

/// A move is expensive if an advance would read more WAL than this.
const CHEAP_BYTES_MAX: u64 = 4 << 20;

/// The minimum interval after an expensive move. Also the longest wait for the target to reach the successor slot's
/// position.
const EXPENSIVE_PAUSE: Duration = Duration::from_secs(5);

/// The back-off after a successor slot was abandoned doubles up to this time. It starts lower, so that one slow
/// transaction does not force a minute of expensive advances.
const SUCCESSOR_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The state on which a decision is based. All positions are the server's LSNs.
#[derive(Clone, Copy, Debug, Default)]
pub struct SlotProgress {
    pub restart: Lsn,
    pub confirmed: Lsn,
    /// The slot may move up to here.
    pub target: Lsn,
    /// The retained WAL limit in bytes, or 0 for no limit.
    pub wal_limit: u64,
    /// Whether the reader has a backlog.
    pub is_behind: bool,
    pub may_replace: bool,
    /// The ID of the oldest open transaction. `None` if open transactions must not delay a move.
    pub oldest_xid: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Move {
    /// Drop the successor, if any, and advance the slot to the target.
    Advance,
    CreateSuccessor,
    Replace,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct AdvancePace {
    moved_at: Duration,
    pause: Duration,
    /// The successor's position, and the time of its creation.
    successor: Option<(Lsn, Duration)>,
    no_successor_until: Duration,
    successor_backoff: Duration,
    /// The restart LSN before the last advance, and the time of the first advance from there.
    restart: Option<(Lsn, Duration)>,
    /// The restart LSN and the oldest open transaction before the last advance, and the time of the first advance with
    /// that pair.
    pin: Option<((Lsn, u32), Duration)>,
}

impl SlotProgress {
    fn is_expensive(&self) -> bool {
        self.target.bytes_since(self.restart) > CHEAP_BYTES_MAX
    }

    fn pin(&self) -> Option<(Lsn, u32)> {
        self.is_expensive()
            .then_some((self.restart, self.oldest_xid?))
    }
}

impl AdvancePace {
    /// Returns the move that is due.
    #[must_use]
    pub fn next(&self, slot: &SlotProgress, now: Duration) -> Option<Move> {
        let bytes = slot.target.bytes_since(slot.confirmed);
        let is_urgent = slot.wal_limit > 0 && bytes >= slot.wal_limit / WAL_LIMIT_DIVISOR;
        if let Some((position, created)) = self.successor {
            if position <= slot.target {
                return Some(Move::Replace);
            }
            return (is_urgent || now >= created + EXPENSIVE_PAUSE).then_some(Move::Advance);
        }
        let pause = if slot.is_behind {
            PAUSE_MAX
        } else {
            self.pause
        };
        let pause = pause.max(self.pinned_for(slot) * (PINNED_GROWTH - 1));
        if bytes == 0 || !(is_urgent || now >= self.moved_at + pause) {
            return None;
        }
        let can_replace = slot.may_replace && !slot.is_behind && now >= self.no_successor_until;
        Some(match can_replace && !is_urgent && slot.is_expensive() {
            true => Move::CreateSuccessor,
            false => Move::Advance,
        })
    }

    /// Returns how long the oldest open transaction has held back the restart LSN, measured from the first to the last
    /// advance that freed no WAL.
    #[must_use]
    pub fn pinned_for(&self, slot: &SlotProgress) -> Duration {
        let pin = self.pin.filter(|(pin, _)| Some(*pin) == slot.pin());
        pin.map_or(Duration::ZERO, |(_, since)| {
            self.moved_at.saturating_sub(since)
        })
    }

    /// Records the position of a new successor, or that none could be created.
    pub fn created(&mut self, position: Option<Lsn>, now: Duration) {
        self.successor = position.map(|position| (position, now));
        if position.is_none() {
            self.back_off(now);
        }
    }

    fn back_off(&mut self, now: Duration) {
        self.successor_backoff =
            (2 * self.successor_backoff).clamp(2 * EXPENSIVE_PAUSE, SUCCESSOR_BACKOFF_MAX);
        self.no_successor_until = now + self.successor_backoff;
    }

    pub const fn replaced(&mut self, now: Duration) {
        self.successor_backoff = Duration::ZERO;
        (self.moved_at, self.pause, self.successor) = (now, EXPENSIVE_PAUSE, None);
    }

    /// Records an advance from the state `before`.
    pub fn advanced(&mut self, before: &SlotProgress, started: Duration, now: Duration) {
        if self.successor.take().is_some() {
            self.back_off(now);
        }
        if self.pin.map(|(pin, _)| pin) != before.pin() {
            self.pin = before.pin().map(|pin| (pin, now));
        }
        // While an open transaction keeps the restart LSN in place, an advance frees no WAL.
        self.restart
            .take_if(|(restart, _)| *restart != before.restart || !before.is_expensive());
        let (_, since) = *self.restart.get_or_insert((before.restart, now));
        let stalled = now.saturating_sub(since).clamp(EXPENSIVE_PAUSE, PAUSE_MAX);
        let pause_min = stalled * u32::from(before.is_expensive());
        let pause = now.saturating_sub(started) * CPU_SHARE_DIVISOR;
        (self.moved_at, self.pause) = (now, pause.clamp(pause_min, PAUSE_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn slot(target_mib: u64) -> SlotProgress {
        SlotProgress {
            target: Lsn(target_mib << 20),
            wal_limit: 800 << 20,
            may_replace: true,
            ..SlotProgress::default()
        }
    }

    #[test]
    fn a_slow_advance_delays_the_next_unless_retained_wal_nears_its_limit() {
        let mut pace = AdvancePace::default();
        pace.advanced(&slot(1), Duration::from_millis(800), at(1));
        assert_eq!(pace.next(&slot(1), at(10)), None);
        assert_eq!(pace.next(&slot(1), at(11)), Some(Move::Advance));
        let behind = |mib| SlotProgress {
            is_behind: true,
            ..slot(mib)
        };
        assert_eq!(pace.next(&behind(99), at(30)), None);
        assert_eq!(pace.next(&behind(99), at(31)), Some(Move::Advance));
        assert_eq!(pace.next(&behind(100), at(1)), Some(Move::Advance));
    }

    #[test]
    fn advances_back_off_while_the_restart_lsn_stays_in_place() {
        let (mut pace, mut times) = (AdvancePace::default(), Vec::new());
        for second in 0..=110 {
            let restart = Lsn(u64::from(second > 70));
            let slot = SlotProgress {
                restart,
                may_replace: false,
                ..slot(50)
            };
            if pace.next(&slot, at(second)).is_some() {
                pace.advanced(&slot, at(second), at(second));
                times.push(second);
            }
        }
        assert_eq!(times, [0, 5, 10, 20, 40, 70, 100, 105, 110]);
    }

    #[test]
    fn advances_become_rare_under_one_open_transaction_and_resume_when_it_ends() {
        let (mut pace, mut times) = (AdvancePace::default(), Vec::new());
        for second in 0..=3_600 {
            let oldest_xid = Some(7 + u32::from(second == 3_600));
            let slot = SlotProgress {
                oldest_xid,
                may_replace: false,
                ..slot(50)
            };
            if pace.next(&slot, at(second)).is_some() {
                pace.advanced(&slot, at(second), at(second));
                times.push(second);
            }
        }
        assert_eq!(times, [0, 5, 40, 320, 2_560, 3_600]);
    }

    #[test]
    fn a_successor_replaces_the_slot_only_once_its_position_may_be_confirmed() {
        let mut pace = AdvancePace::default();
        assert_eq!(pace.next(&slot(5), at(0)), Some(Move::CreateSuccessor));
        pace.created(Some(Lsn(7 << 20)), at(0));
        assert_eq!(pace.next(&slot(6), at(4)), None);
        assert_eq!(pace.next(&slot(7), at(4)), Some(Move::Replace));
        pace.replaced(at(4));
        assert_eq!(pace.next(&slot(50), at(8)), None);
        assert_eq!(pace.next(&slot(50), at(9)), Some(Move::CreateSuccessor));
    }

    #[test]
    fn the_slot_is_advanced_for_a_while_after_a_successor_failed_or_was_not_reached() {
        for position in [None, Some(Lsn(90 << 20))] {
            let mut pace = AdvancePace::default();
            pace.created(position, at(0));
            assert_eq!(pace.next(&slot(5), at(5)), Some(Move::Advance));
            pace.advanced(&slot(5), at(5), at(5));
            assert_eq!(pace.next(&slot(5), at(9)), None);
            assert_eq!(pace.next(&slot(5), at(15)), Some(Move::CreateSuccessor));
            for pause in [20, 40, 60, 60] {
                pace.created(None, at(15));
                assert_eq!(pace.next(&slot(5), at(14 + pause)), Some(Move::Advance));
                assert_eq!(
                    pace.next(&slot(5), at(15 + pause)),
                    Some(Move::CreateSuccessor)
                );
            }
        }
    }
}
