//! Chooses how a source's WAL is decoded: by PostgreSQL through the slot, or by the node's WAL
//! reader ([`crate::decode::wal`]).
//!
//! The WAL reader is several times as fast. However, it receives the WAL of all databases,
//! including full-page images, and uses three connections. `auto` therefore switches to it when the
//! slot lags, and keeps it while the load lasts and it is the faster reader.

use std::{fmt, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

use crate::lsn::Lsn;

/// The period over which rates are measured.
///
/// PostgreSQL writes a running-transactions record at the same interval. When the slot reader takes over, it decodes
/// again from such a record. After a window with low load, that is little WAL.
const WINDOW: Duration = Duration::from_secs(15);

/// A WAL rate in bytes/s that any walsender can keep up with.
const LOW_LOAD_RATE: u64 = 2 << 20;

/// The slot's assumed throughput in bytes/s until it has been measured.
const SLOT_RATE_ASSUMED: u64 = 16 << 20;

/// Back-off before the WAL reader is tried again after a handover to the slot. It doubles with each
/// further handover.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// At startup, the backlog threshold for the WAL reader is divided by this factor. There is no walsender to stop, and a
/// new one would first have to reread the WAL from the restart LSN.
const START_DIVISOR: u64 = 8;

/// The configured reader mode of a source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReaderMode {
    /// Use the WAL reader during a backlog or sustained load.
    #[default]
    Auto,
    /// Use the WAL reader whenever possible.
    Log,
    /// Never use the WAL reader.
    Slot,
}

impl ReaderMode {
    /// Returns the stable lowercase name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Log => "log",
            Self::Slot => "slot",
        }
    }
}

impl fmt::Display for ReaderMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The text is not a valid reader mode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid reader; use auto, log or slot")]
pub struct UnknownReader(String);

impl FromStr for ReaderMode {
    type Err = UnknownReader;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::Auto, Self::Log, Self::Slot].into_iter();
        let found = all.find(|spec| spec.as_str() == text);
        found.ok_or_else(|| UnknownReader(text.to_owned()))
    }
}

/// A sample of a reader's progress.
#[derive(Clone, Copy, Debug)]
pub struct ReadProgress {
    /// All WAL before this LSN has been read.
    pub reached: Lsn,
    /// Bytes of WAL after `reached`.
    pub backlog: u64,
    /// The time since any fixed instant.
    pub now: Duration,
}

impl ReadProgress {
    /// Returns the bytes of WAL that were read per second since an earlier sample.
    pub(super) fn rate_since(self, earlier: Self) -> u64 {
        let seconds = self.now.saturating_sub(earlier.now).as_secs_f64();
        (self.reached.bytes_since(earlier.reached) as f64 / seconds) as u64
    }
}

/// The reason that the WAL reader hands over to the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handover {
    /// The load has ended.
    LowLoad,
    /// The WAL reader's throughput is below the slot's. The network is slow, or most of the WAL is
    /// irrelevant to the source.
    Slower,
    /// The WAL reader cannot decode the WAL that ends at this LSN.
    Fallback(Lsn),
    /// The server does not stream its WAL.
    Unavailable,
}

impl Handover {
    /// Returns the stable lowercase name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::LowLoad => "calm",
            Self::Slower => "slower",
            Self::Fallback(_) => "doubt",
            Self::Unavailable => "unavailable",
        }
    }
}

/// The state for switching one source between the slot and the WAL reader.
#[derive(Clone, Debug)]
pub struct ReaderChoice {
    mode: ReaderMode,
    log_above: u64,
    /// The slot stays in use until both this LSN and this time have passed.
    held_until: (Lsn, Duration),
    pause: Duration,
    /// The sample at the start of the window, with `backlog` lowered to the minimum seen since.
    window: Option<ReadProgress>,
    slot_rate: u64,
    /// No reader has started yet.
    is_starting: bool,
    last_handover: Option<Handover>,
}

impl ReaderChoice {
    /// `log_above` is the backlog in bytes above which `auto` switches to the WAL reader.
    #[must_use]
    pub const fn new(mode: ReaderMode, log_above: u64) -> Self {
        Self {
            mode,
            log_above,
            held_until: (Lsn::ZERO, Duration::ZERO),
            pause: PAUSE_MIN,
            window: None,
            slot_rate: SLOT_RATE_ASSUMED,
            is_starting: true,
            last_handover: None,
        }
    }

    /// Returns whether the slot reader must hand over to the WAL reader.
    pub fn should_switch_to_wal(&mut self, at: ReadProgress) -> bool {
        if let Some((rate, true)) = self.measure(at) {
            self.slot_rate = rate;
        }
        let is_starting = std::mem::take(&mut self.is_starting);
        let is_wanted = match self.mode {
            ReaderMode::Auto if is_starting => at.backlog > self.log_above / START_DIVISOR,
            ReaderMode::Auto => at.backlog > self.log_above,
            ReaderMode::Log => true,
            ReaderMode::Slot => false,
        };
        let takes = is_wanted && at.reached >= self.held_until.0 && at.now >= self.held_until.1;
        self.window.take_if(|_| takes);
        takes
    }

    /// Returns the reason if the WAL reader must hand over to the slot. Call this between
    /// transactions.
    pub fn should_switch_to_slot(&mut self, at: ReadProgress) -> Option<Handover> {
        let (rate, was_behind) = self.measure(at)?;
        let is_auto = self.mode == ReaderMode::Auto;
        // Require a clear margin. If the change log is the bottleneck, both readers are equally
        // fast, and the WAL reader puts less load on the source.
        if is_auto && was_behind && rate < self.slot_rate / 3 * 2 {
            return Some(Handover::Slower);
        }
        self.pause = PAUSE_MIN;
        (is_auto && !was_behind && rate < LOW_LOAD_RATE && at.backlog <= self.log_above)
            .then_some(Handover::LowLoad)
    }

    /// Returns whether the WAL reader was unavailable or too slow when it was last tried.
    #[must_use]
    pub const fn was_wal_reader_unsuitable(&self) -> bool {
        matches!(
            self.last_handover,
            Some(Handover::Unavailable | Handover::Slower)
        )
    }

    /// Records that the slot reader has taken over.
    pub fn handed_over(&mut self, why: Handover, now: Duration) {
        let (until, pause) = match why {
            Handover::LowLoad => (Lsn::ZERO, Duration::ZERO),
            // Keep the slot long enough to measure its rate.
            Handover::Slower => (Lsn::ZERO, self.pause.max(2 * WINDOW)),
            Handover::Fallback(until) => (until, self.pause),
            // Back off for the maximum time, because each attempt interrupts a lagging slot.
            Handover::Unavailable if self.mode == ReaderMode::Auto => (Lsn::ZERO, PAUSE_MAX),
            Handover::Unavailable => (Lsn::ZERO, self.pause),
        };
        self.last_handover = Some(why);
        self.held_until = (until, now + pause);
        self.pause = (2 * pause).clamp(PAUSE_MIN, PAUSE_MAX);
        self.window = None;
    }

    /// If a window ends now, returns its rate and whether the backlog stayed above `log_above`
    /// throughout.
    fn measure(&mut self, at: ReadProgress) -> Option<(u64, bool)> {
        let window = self.window.get_or_insert(at);
        window.backlog = window.backlog.min(at.backlog);
        let elapsed = Some(at.now.saturating_sub(window.now)).filter(|it| *it >= WINDOW)?;
        let window = std::mem::replace(window, at);
        let rate = at.reached.bytes_since(window.reached) / elapsed.as_secs();
        Some((rate, window.backlog > self.log_above))
    }
}

/// Decides when the WAL reader streams from a standby, and when it falls back to the primary.
#[derive(Clone, Copy, Debug, Default)]
pub struct StandbyWatch {
    due: Duration,
    failures: usize,
    /// The time at which streaming from the standby began.
    since: Duration,
    /// The read position and the primary's WAL end at the last probe.
    last: Option<(Lsn, Lsn)>,
}

impl StandbyWatch {
    /// A lagging standby delays changes by at most twice this interval.
    const PROBE_INTERVAL: Duration = Duration::from_secs(1);

    /// Returns whether it is time to probe the current standby or to try one.
    #[must_use]
    pub fn is_due(&self, now: Duration) -> bool {
        now >= self.due
    }

    /// Returns how often a standby was abandoned or refused the connection. The caller uses this
    /// count to rotate through the standbys.
    #[must_use]
    pub const fn failures(&self) -> usize {
        self.failures
    }

    /// Records that streaming from a standby has begun.
    pub const fn began(&mut self, now: Duration) {
        (self.since, self.last) = (now, None);
    }

    /// Returns whether to stay on the standby. That requires that it has sent all WAL that the
    /// primary had at the last probe, or that it has more WAL and is making progress.
    pub fn keeps_up(
        &mut self,
        read: Lsn,
        standby_end: Lsn,
        primary_end: Lsn,
        now: Duration,
    ) -> bool {
        // This probe is late, so this node was stalled and the standby's data may be waiting in the
        // socket. Skip the comparison.
        self.last
            .take_if(|_| now > self.due + Self::PROBE_INTERVAL / 2);
        if now > self.since + PAUSE_MAX {
            self.failures = 0;
        }
        self.due = now + Self::PROBE_INTERVAL;
        let last = self.last.replace((read, primary_end));
        last.is_none_or(|(before, owed)| read >= owed || (read != before && read < standby_end))
    }

    /// Records a fallback to the primary. The time until a standby is tried again doubles with each
    /// fallback.
    pub fn failed(&mut self, now: Duration) {
        self.due = now + PAUSE_MAX.min(PAUSE_MIN * 2_u32.saturating_pow(self.failures as u32));
        self.failures += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Arguments are in MiB, MiB and seconds.
    fn at(reached: u64, backlog: u64, now: u64) -> ReadProgress {
        ReadProgress {
            reached: Lsn(reached << 20),
            backlog: backlog << 20,
            now: Duration::from_secs(now),
        }
    }

    #[test]
    fn auto_switches_to_the_wal_reader_for_a_backlog_and_stays_while_load_lasts() {
        let mut choice = ReaderChoice::new(ReaderMode::Auto, 32 << 20);
        assert!(
            choice.clone().should_switch_to_wal(at(0, 5, 0)),
            "at the start"
        );
        assert!(!choice.should_switch_to_wal(at(0, 4, 0)));
        assert!(!choice.should_switch_to_wal(at(0, 32, 0)));
        assert!(choice.should_switch_to_wal(at(0, 33, 1)));
        assert_eq!(choice.should_switch_to_slot(at(0, 33, 1)), None);
        assert_eq!(choice.should_switch_to_slot(at(100, 0, 16)), None);
        assert_eq!(
            choice.should_switch_to_slot(at(101, 0, 31)),
            Some(Handover::LowLoad)
        );
    }

    #[test]
    fn a_standby_is_abandoned_when_its_lag_delays_changes() {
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
                    StandbyWatch::PROBE_INTERVAL
                ),
                stays,
                "{read}"
            );
        }
    }

    #[test]
    fn on_a_slow_link_the_reader_measured_as_faster_is_kept() {
        for (slot_mib, then) in [(150, Some(Handover::Slower)), (30, None)] {
            let mut choice = ReaderChoice::new(ReaderMode::Auto, 0);
            choice.should_switch_to_slot(at(0, 999, 0));
            assert_eq!(
                choice.should_switch_to_slot(at(60, 999, 15)),
                Some(Handover::Slower)
            );
            choice.handed_over(Handover::Slower, WINDOW);
            assert!(!choice.should_switch_to_wal(at(60, 999, 30)));
            assert!(choice.should_switch_to_wal(at(60 + slot_mib, 999, 45)));
            choice.should_switch_to_slot(at(300, 999, 45));
            assert_eq!(choice.should_switch_to_slot(at(360, 999, 60)), then);
        }
    }

    #[test]
    fn after_a_fallback_the_slot_reads_past_its_lsn_and_the_wal_reader_backs_off() {
        let mut choice = ReaderChoice::new(ReaderMode::Log, 0);
        for pause in [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300] {
            choice.handed_over(Handover::Fallback(Lsn(5 << 20)), Duration::ZERO);
            assert!(!choice.should_switch_to_wal(at(5, 0, pause - 1)));
            assert!(!choice.should_switch_to_wal(at(4, 0, pause)));
            assert!(choice.should_switch_to_wal(at(5, 0, pause)));
        }
    }
}
