//! Decides who decodes a source: PostgreSQL through the slot, or the node from the log itself ([`crate::wal`]).
//!
//! The log reader is several times as fast, but is sent the log of all databases with its page images, and takes three
//! connections. So `auto` takes it when the slot falls behind, and keeps it while the load lasts and it is the faster one.

use std::{fmt, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

use crate::lsn::Lsn;

/// Rates are measured over this time. A server notes its running transactions as often, and a slot that takes over
/// decodes again from such a note: after a calm window that is little.
const WINDOW: Duration = Duration::from_secs(15);

/// Bytes of WAL a second that any walsender keeps up with.
const CALM_RATE: u64 = 2 << 20;

/// What the slot is taken to manage until it was measured.
const SLOT_RATE_ASSUMED: u64 = 16 << 20;

/// The slot keeps a source so long after a handover, and twice as long after each further one.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// Which reader is asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReaderWish {
    /// The log while there is a backlog or lasting load.
    #[default]
    Auto,
    /// The log wherever it can be read.
    Log,
    /// Never the log.
    Slot,
}

impl ReaderWish {
    /// Returns the stable lower-case word.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Log => "log",
            Self::Slot => "slot",
        }
    }
}

impl fmt::Display for ReaderWish {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The text names no reader.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no reader; use auto, log or slot")]
pub struct UnknownReader(String);

impl FromStr for ReaderWish {
    type Err = UnknownReader;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::Auto, Self::Log, Self::Slot].into_iter();
        let found = all.find(|wish| wish.as_str() == text);
        found.ok_or_else(|| UnknownReader(text.to_owned()))
    }
}

/// Where a reader stands.
#[derive(Clone, Copy, Debug)]
pub struct Standing {
    /// Everything before was read.
    pub reached: Lsn,
    /// Bytes of WAL behind that.
    pub backlog: u64,
    /// The time since any fixed moment.
    pub now: Duration,
}

/// Why the log reader hands over to the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handover {
    /// The load has ended.
    Calm,
    /// It passes less WAL a second than the slot does: the line is slow, or most of the log is of no use.
    Slower,
    /// It cannot read what ends here.
    Doubt(Lsn),
    /// The server does not send its log.
    Unavailable,
}

impl Handover {
    /// Returns the stable lower-case word.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Calm => "calm",
            Self::Slower => "slower",
            Self::Doubt(_) => "doubt",
            Self::Unavailable => "unavailable",
        }
    }
}

/// See the module.
#[derive(Clone, Debug)]
pub struct ReaderChoice {
    wish: ReaderWish,
    log_above: u64,
    /// The slot keeps the source until it has passed both.
    held_until: (Lsn, Duration),
    pause: Duration,
    /// Where the window began, with the least backlog since.
    window: Option<Standing>,
    slot_rate: u64,
}

impl ReaderChoice {
    /// `log_above` is the backlog from which `auto` takes the log.
    #[must_use]
    pub const fn new(wish: ReaderWish, log_above: u64) -> Self {
        Self {
            wish,
            log_above,
            held_until: (Lsn::ZERO, Duration::ZERO),
            pause: PAUSE_MIN,
            window: None,
            slot_rate: SLOT_RATE_ASSUMED,
        }
    }

    /// Tells the slot reader whether to make way.
    pub fn takes_log(&mut self, at: Standing) -> bool {
        if let Some((rate, true)) = self.measure(at) {
            self.slot_rate = rate;
        }
        let is_wanted = match self.wish {
            ReaderWish::Auto => at.backlog > self.log_above,
            ReaderWish::Log => true,
            ReaderWish::Slot => false,
        };
        let takes = is_wanted && at.reached >= self.held_until.0 && at.now >= self.held_until.1;
        self.window.take_if(|_| takes);
        takes
    }

    /// Tells the log reader, between transactions, whether to make way.
    pub fn leaves_log(&mut self, at: Standing) -> Option<Handover> {
        let (rate, was_behind) = self.measure(at)?;
        let is_auto = self.wish == ReaderWish::Auto;
        // Where our own log is the limit both are equal, and the source has less to do with this one.
        if is_auto && was_behind && rate < self.slot_rate / 3 * 2 {
            return Some(Handover::Slower);
        }
        self.pause = PAUSE_MIN;
        (is_auto && !was_behind && rate < CALM_RATE && at.backlog <= self.log_above)
            .then_some(Handover::Calm)
    }

    /// Records that the slot reader has taken over.
    pub fn handed_over(&mut self, why: Handover, now: Duration) {
        let (until, pause) = match why {
            Handover::Calm => (Lsn::ZERO, Duration::ZERO),
            // Long enough to be measured.
            Handover::Slower => (Lsn::ZERO, self.pause.max(2 * WINDOW)),
            Handover::Doubt(until) => (until, self.pause),
            // Each try interrupts a slot that is behind.
            Handover::Unavailable if self.wish == ReaderWish::Auto => (Lsn::ZERO, PAUSE_MAX),
            Handover::Unavailable => (Lsn::ZERO, self.pause),
        };
        self.held_until = (until, now + pause);
        self.pause = (2 * pause).clamp(PAUSE_MIN, PAUSE_MAX);
        self.window = None;
    }

    /// Returns the rate of a window that ends now, and whether there was a backlog all the time.
    fn measure(&mut self, at: Standing) -> Option<(u64, bool)> {
        let window = self.window.get_or_insert(at);
        window.backlog = window.backlog.min(at.backlog);
        let elapsed = Some(at.now.saturating_sub(window.now)).filter(|it| *it >= WINDOW)?;
        let window = std::mem::replace(window, at);
        let rate = at.reached.bytes_since(window.reached) / elapsed.as_secs();
        Some((rate, window.backlog > self.log_above))
    }
}

/// When the slot is moved behind the log reader. Each move has the server read the WAL from the slot's restart position again.
#[derive(Clone, Copy, Debug, Default)]
pub struct MovePace {
    ended: Duration,
    took: Duration,
}

impl MovePace {
    /// Moves take about one part in so many of a processor of the server.
    const PART_OF_TIME: u32 = 50;
    /// But no pause is longer.
    const PAUSE_MAX: Duration = Duration::from_secs(30);
    /// And no more than this part of the WAL that a source may keep is kept for want of a move.
    const PART_OF_WAL: u64 = 8;

    /// Tells whether to move it by `bytes`; `allowed` is the WAL that may be kept, 0 without a limit.
    #[must_use]
    pub fn is_due(&self, bytes: u64, allowed: u64, is_behind: bool, now: Duration) -> bool {
        let pause = match is_behind {
            true => Self::PAUSE_MAX,
            false => Self::PAUSE_MAX.min(self.took * Self::PART_OF_TIME),
        };
        let is_much = allowed > 0 && bytes >= allowed / Self::PART_OF_WAL;
        bytes > 0 && (is_much || now >= self.ended + pause)
    }

    /// Records a move.
    pub const fn moved(&mut self, began: Duration, ended: Duration) {
        (self.ended, self.took) = (ended, ended.saturating_sub(began));
    }
}

/// When a standby is asked to send the log, and when it is left.
#[derive(Clone, Copy, Debug, Default)]
pub struct StandbyWatch {
    due: Duration,
    failures: usize,
    /// Since when the standby sends.
    since: Duration,
    /// At the last look: how far the log was read, and where the primary's ended.
    last: Option<(Lsn, Lsn)>,
}

impl StandbyWatch {
    /// A standby holds changes back for twice as long at most.
    const LOOK_EVERY: Duration = Duration::from_secs(1);

    /// Tells whether to look at the one that sends, or to try one.
    #[must_use]
    pub fn is_due(&self, now: Duration) -> bool {
        now >= self.due
    }

    /// Returns how often one was left or refused: the next one has its turn then.
    #[must_use]
    pub const fn failures(&self) -> usize {
        self.failures
    }

    /// Records that one sends from now on.
    pub const fn began(&mut self, now: Duration) {
        (self.since, self.last) = (now, None);
    }

    /// Tells whether to stay: it has sent what the primary had at the last look, or has more and is sending.
    pub fn keeps_up(
        &mut self,
        read: Lsn,
        standby_end: Lsn,
        primary_end: Lsn,
        now: Duration,
    ) -> bool {
        // We were held up ourselves: what it has sent meanwhile waits in the socket.
        self.last.take_if(|_| now > self.due + Self::LOOK_EVERY / 2);
        if now > self.since + PAUSE_MAX {
            self.failures = 0;
        }
        self.due = now + Self::LOOK_EVERY;
        let last = self.last.replace((read, primary_end));
        last.is_none_or(|(before, owed)| read >= owed || (read != before && read < standby_end))
    }

    /// Records that the primary sends, for twice as long as the last time.
    pub fn failed(&mut self, now: Duration) {
        self.due = now + PAUSE_MAX.min(PAUSE_MIN * 2_u32.saturating_pow(self.failures as u32));
        self.failures += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// MiB read, MiB of backlog, seconds.
    fn at(reached: u64, backlog: u64, now: u64) -> Standing {
        Standing {
            reached: Lsn(reached << 20),
            backlog: backlog << 20,
            now: Duration::from_secs(now),
        }
    }

    #[test]
    fn auto_takes_the_log_for_a_backlog_and_keeps_it_while_the_load_lasts() {
        let mut choice = ReaderChoice::new(ReaderWish::Auto, 32 << 20);
        assert!(!choice.takes_log(at(0, 32, 0)));
        assert!(choice.takes_log(at(0, 33, 1)));
        assert_eq!(choice.leaves_log(at(0, 33, 1)), None);
        assert_eq!(choice.leaves_log(at(100, 0, 16)), None);
        assert_eq!(choice.leaves_log(at(101, 0, 31)), Some(Handover::Calm));
    }

    #[test]
    fn a_dear_move_delays_the_next_unless_the_kept_wal_nears_its_limit() {
        let (mut pace, seconds) = (MovePace::default(), Duration::from_secs);
        pace.moved(Duration::from_millis(800), seconds(1));
        assert!(!pace.is_due(99, 800, false, seconds(10)));
        assert!(pace.is_due(99, 800, false, seconds(11)));
        assert!(!pace.is_due(99, 0, true, seconds(30)));
        assert!(pace.is_due(100, 800, true, seconds(1)));
    }

    #[test]
    fn a_standby_is_left_when_it_holds_changes_back() {
        for (read, standby_end, stays) in [
            (50, 50, true),
            (20, 40, true),
            (40, 40, false),
            (10, 50, false),
        ] {
            let mut watch = StandbyWatch::default();
            assert!(watch.keeps_up(Lsn(10), Lsn(10), Lsn(50), Duration::ZERO));
            assert_eq!(
                watch.keeps_up(
                    Lsn(read),
                    Lsn(standby_end),
                    Lsn(90),
                    StandbyWatch::LOOK_EVERY
                ),
                stays,
                "{read}"
            );
        }
    }

    #[test]
    fn on_a_slow_line_the_one_that_was_measured_faster_stays() {
        for (slot_mib, then) in [(150, Some(Handover::Slower)), (30, None)] {
            let mut choice = ReaderChoice::new(ReaderWish::Auto, 0);
            choice.leaves_log(at(0, 999, 0));
            assert_eq!(choice.leaves_log(at(60, 999, 15)), Some(Handover::Slower));
            choice.handed_over(Handover::Slower, WINDOW);
            assert!(!choice.takes_log(at(60, 999, 30)));
            assert!(choice.takes_log(at(60 + slot_mib, 999, 45)));
            choice.leaves_log(at(300, 999, 45));
            assert_eq!(choice.leaves_log(at(360, 999, 60)), then);
        }
    }

    #[test]
    fn after_a_doubt_the_slot_passes_it_and_keeps_the_source_longer_each_time() {
        let mut choice = ReaderChoice::new(ReaderWish::Log, 0);
        for pause in [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300] {
            choice.handed_over(Handover::Doubt(Lsn(5 << 20)), Duration::ZERO);
            assert!(!choice.takes_log(at(5, 0, pause - 1)));
            assert!(!choice.takes_log(at(4, 0, pause)));
            assert!(choice.takes_log(at(5, 0, pause)));
        }
    }
}
