//! Read pacing for a replication socket: timed reads while the stream is fast, reads on readiness
//! otherwise.
//!
//! The walsender calls `send()` once per message. If a TCP reader waits for readiness, each message
//! costs a segment, a wake-up and an ACK, which saturates the server's CPU core. A reader that
//! sleeps between reads lets its receive window fill. `send()` then only appends to a buffer, and
//! the server is two to three times as fast.
//!
//! A Unix socket has no segments but also costs one wake-up per message. It buffers less than half
//! a millisecond of a fast stream, so its read delays are shorter than that.
//!
//! A read delay adds latency, so it is used only while the stream is fast. This module only
//! decides, and has no clock. The caller reads, sleeps, waits and passes in `now`.

mod trial;

use std::time::Duration;

use self::trial::DelayTrial;

/// Backlog in bytes of WAL above which longer read delays are tried. The changes have then already
/// waited longer than any delay.
const TRIAL_ABOVE: u64 = 8 << 20;

/// The maximum send rate of a logical walsender, and the minimum receive window. A window smaller
/// than a loopback segment stalls the stream.
const SENT_BYTES_PER_MICROSECOND: u128 = 256;
const WINDOW_BYTES_MIN: usize = 64 << 10;

/// A stream that starts with at least this backlog uses a narrow receive window until the backlog
/// is read. With concurrent writers on the server, a wide window gives more throughput.
const NARROW_FROM: u64 = 16 << 20;
const WIDE_BELOW: u64 = 1 << 20;

/// Returns whether a TCP stream that starts with this backlog uses the receive buffer size from
/// [`window_bytes`].
#[must_use]
pub const fn begins_narrow(backlog: u64) -> bool {
    backlog >= NARROW_FROM
}

/// Returns the receive buffer size for a logical walsender. It is no larger than the
/// bandwidth-delay product requires, so that it fills during a read delay.
#[must_use]
pub fn window_bytes(round_trip: Duration) -> usize {
    WINDOW_BYTES_MIN.max((round_trip.as_micros() * SENT_BYTES_PER_MICROSECOND) as usize)
}

/// Pacing thresholds. Rates refer to bytes of the replication stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPaceOptions {
    /// Rate in bytes/s at which timed reads start. 8 MB/s is about 30,000 single-row transactions
    /// per second, far above latency-sensitive workloads. It is also half of the rate that the
    /// server reaches with reads on readiness, so a backlog is always detected.
    pub fast_from: u64,
    /// Rate in bytes/s below which reads on readiness resume. It is half of `fast_from`, to prevent
    /// flapping.
    pub slow_below: u64,
    /// Minimum period over which the rate is measured. A burst goes undetected for this long.
    pub window: Duration,
    /// How long a fast stream must be slow before reads on readiness resume. A server that is
    /// descheduled for a few milliseconds must not count as slow. After falling back to one segment
    /// per message, it recovers slowly (measured: a third of the rate for the rest of a backlog).
    pub slow_window: Duration,
    /// Shortest read delay. In measurements over TCP, the window did not fill in less than 1.5 ms.
    pub delay_min: Duration,
    /// Longest read delay, which is the maximum latency added to a fast stream.
    pub delay_max: Duration,
    /// The adjustment of the delay from one read to the next.
    pub delay_step: Duration,
    /// If a delay yields fewer bytes, the window did not fill, and the next delay is longer.
    pub read_bytes_min: usize,
    /// If a delay yields more bytes, the server may have blocked, and the next delay is shorter.
    pub read_bytes_max: usize,
}

impl ReadPaceOptions {
    pub const TCP: Self = Self {
        fast_from: 8_000_000,
        slow_below: 4_000_000,
        window: Duration::from_millis(4),
        slow_window: Duration::from_millis(20),
        delay_min: Duration::from_millis(2),
        delay_max: Duration::from_millis(5),
        delay_step: Duration::from_micros(500),
        read_bytes_min: 48 * 1024,
        read_bytes_max: 256 * 1024,
    };

    /// Always reads on readiness. For request-response traffic.
    pub const READINESS: Self = Self {
        fast_from: u64::MAX,
        ..Self::TCP
    };

    /// Options for Unix sockets.
    ///
    /// The sender's buffer limits the data in flight and is accounted in kernel memory. It holds
    /// 277 messages of 170 bytes (about 48 KB), or 100 KB of 2 KB messages. A delay should yield a
    /// quarter to a half of the 48 KB, so that the server never blocks.
    pub const UNIX: Self = Self {
        delay_min: Duration::from_micros(50),
        delay_max: Duration::from_micros(400),
        delay_step: Duration::from_micros(25),
        read_bytes_min: 12 * 1024,
        read_bytes_max: 24 * 1024,
        ..Self::TCP
    };
}

/// What to do before the next read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Read again immediately, because more data is pending.
    Now,
    /// Sleep, then read the available data without waiting for readiness.
    Delay(Duration),
    /// Wait until the socket is readable.
    OnReadiness,
}

/// The pacing state of one socket.
#[derive(Clone, Debug)]
pub struct ReadPace {
    options: ReadPaceOptions,
    is_fast: bool,
    delay: Duration,
    window_start: Option<Duration>,
    window_bytes: u64,
    /// Bytes read since the last delay.
    bytes_since_delay: usize,
    trial: DelayTrial,
    is_trying: bool,
    /// The receive buffer size while it is narrowed.
    narrow_bytes: Option<usize>,
}

impl ReadPace {
    /// Starts with reads on readiness.
    #[must_use]
    pub fn new(options: ReadPaceOptions) -> Self {
        Self {
            options,
            is_fast: false,
            delay: options.delay_min,
            window_start: None,
            window_bytes: 0,
            bytes_since_delay: 0,
            trial: DelayTrial::default(),
            is_trying: false,
            narrow_bytes: None,
        }
    }

    /// Records that the receive buffer was narrowed to `bytes`.
    pub const fn narrowed(&mut self, bytes: usize) {
        self.narrow_bytes = Some(bytes);
    }

    /// Records the bytes of WAL that remain to be sent. With a backlog over TCP, longer delays are
    /// tried. Returns whether the caller must now widen the receive buffer.
    #[must_use]
    pub fn set_backlog(&mut self, bytes: u64) -> bool {
        self.is_trying = bytes > TRIAL_ABOVE && self.options == ReadPaceOptions::TCP;
        if !self.is_trying {
            self.trial.interrupt();
        }
        self.narrow_bytes.take_if(|_| bytes < WIDE_BELOW).is_some()
    }

    /// Returns what to do before the next read.
    ///
    /// `bytes_read` is 0 if no data was available. `buffer_was_filled` means that the read stopped
    /// because the caller's buffer was full. `now` is the time since any fixed instant.
    pub fn after_read(
        &mut self,
        bytes_read: usize,
        buffer_was_filled: bool,
        now: Duration,
    ) -> Pace {
        // A read of almost the whole narrow window means that the window was full, so more data is
        // waiting at the sender.
        let is_shut = self
            .narrow_bytes
            .is_some_and(|bytes| bytes_read >= bytes / 4 * 3);
        let buffer_was_filled = buffer_was_filled || is_shut;
        self.window_bytes += bytes_read as u64;
        self.bytes_since_delay = self.bytes_since_delay.saturating_add(bytes_read);
        self.measure(now);
        if self.is_trying {
            self.trial.count(bytes_read, !buffer_was_filled, now);
            match self.trial.delay() {
                Some(_) if bytes_read == 0 => return Pace::OnReadiness,
                Some(_) if buffer_was_filled => return Pace::Now,
                Some(delay) => return Pace::Delay(delay),
                None => {}
            }
        }
        if buffer_was_filled && bytes_read > 0 {
            return Pace::Now;
        }
        if !self.is_fast {
            return Pace::OnReadiness;
        }
        if bytes_read > 0 {
            self.adjust_delay();
        }
        Pace::Delay(self.delay)
    }

    /// Returns whether timed reads are in use.
    #[must_use]
    pub const fn is_fast(&self) -> bool {
        self.is_fast || self.is_trying
    }

    /// Ends the measurement window if it is long enough, and compares its rate with the thresholds.
    fn measure(&mut self, now: Duration) {
        let Some(start) = self.window_start else {
            self.window_start = Some(now);
            return;
        };
        let elapsed = now.saturating_sub(start);
        let window = if self.is_fast {
            self.options.slow_window
        } else {
            self.options.window
        };
        if elapsed < window {
            return;
        }
        let rate = u128::from(self.window_bytes) * 1_000_000_000 / elapsed.as_nanos().max(1);
        let threshold = if self.is_fast {
            self.options.slow_below
        } else {
            self.options.fast_from
        };
        let was_fast = self.is_fast;
        self.is_fast = rate >= u128::from(threshold);
        if self.is_fast && !was_fast {
            self.delay = self.options.delay_min;
            self.bytes_since_delay = 0;
        }
        self.window_start = Some(now);
        self.window_bytes = 0;
    }

    /// Adjusts the delay according to the bytes that the last delay yielded.
    fn adjust_delay(&mut self) {
        let brought = std::mem::take(&mut self.bytes_since_delay);
        if brought < self.options.read_bytes_min {
            self.delay = (self.delay + self.options.delay_step).min(self.options.delay_max);
        } else if brought > self.options.read_bytes_max {
            self.delay = self
                .delay
                .saturating_sub(self.options.delay_step)
                .max(self.options.delay_min);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MICROS: fn(u64) -> Duration = Duration::from_micros;

    /// Feeds `count` reads of `bytes` at intervals of `every` and returns the decisions.
    fn feed(
        pace: &mut ReadPace,
        now: &mut Duration,
        count: u32,
        every: Duration,
        bytes: usize,
    ) -> Vec<Pace> {
        (0..count)
            .map(|_| {
                *now += every;
                pace.after_read(bytes, false, *now)
            })
            .collect()
    }

    #[test]
    fn five_thousand_small_transactions_a_second_stay_on_readiness() {
        let (mut pace, mut now) = (ReadPace::new(ReadPaceOptions::TCP), Duration::ZERO);
        let paces = feed(&mut pace, &mut now, 20_000, MICROS(200), 300);
        assert!(paces.iter().all(|pace| *pace == Pace::OnReadiness));
    }

    #[test]
    fn a_backlog_switches_to_timed_reads_within_two_windows() {
        let (mut pace, mut now) = (ReadPace::new(ReadPaceOptions::TCP), Duration::ZERO);
        // One 150-byte message per wake-up, as with reads on readiness: 15 MB/s.
        let paces = feed(&mut pace, &mut now, 1_000, MICROS(10), 150);
        let first_delay = paces.iter().position(|pace| matches!(pace, Pace::Delay(_)));
        assert!(
            first_delay.is_some_and(|index| index <= 800),
            "{first_delay:?}"
        );
    }

    #[test]
    fn the_read_delay_grows_until_reads_are_large_and_shrinks_when_too_large() {
        let (mut pace, mut now) = (ReadPace::new(ReadPaceOptions::TCP), Duration::ZERO);
        feed(&mut pace, &mut now, 1_000, MICROS(10), 150);
        let paces = feed(&mut pace, &mut now, 20, MICROS(1_500), 30_000);
        assert_eq!(
            paces.last(),
            Some(&Pace::Delay(ReadPaceOptions::TCP.delay_max))
        );
        let paces = feed(&mut pace, &mut now, 20, MICROS(1_500), 100_000);
        assert_eq!(
            paces.last(),
            Some(&Pace::Delay(ReadPaceOptions::TCP.delay_max)),
            "held"
        );
        let paces = feed(&mut pace, &mut now, 20, MICROS(1_500), 400_000);
        assert_eq!(
            paces.last(),
            Some(&Pace::Delay(ReadPaceOptions::TCP.delay_min))
        );
    }

    #[test]
    fn a_brief_pause_does_not_end_timed_reads() {
        let (mut pace, mut now) = (ReadPace::new(ReadPaceOptions::TCP), Duration::ZERO);
        feed(&mut pace, &mut now, 1_000, MICROS(10), 150);
        let paces = feed(&mut pace, &mut now, 4, MICROS(2_000), 0);
        assert!(paces.iter().all(|pace| matches!(pace, Pace::Delay(_))));
        let paces = feed(&mut pace, &mut now, 20, MICROS(2_000), 150_000);
        assert!(paces.iter().all(|pace| matches!(pace, Pace::Delay(_))));
    }

    #[test]
    fn a_stream_that_stays_idle_or_slow_goes_back_to_readiness() {
        for bytes in [0, 1_500] {
            let (mut pace, mut now) = (ReadPace::new(ReadPaceOptions::TCP), Duration::ZERO);
            feed(&mut pace, &mut now, 1_000, MICROS(10), 150);
            assert!(pace.is_fast());
            let paces = feed(&mut pace, &mut now, 21, MICROS(2_000), bytes);
            assert_eq!(
                paces.last(),
                Some(&Pace::OnReadiness),
                "{bytes} bytes a read"
            );
        }
    }

    #[test]
    fn long_read_delays_end_with_the_backlog() {
        let (mut pace, mut now) = (ReadPace::new(ReadPaceOptions::TCP), Duration::ZERO);
        let is_long = |pace: &Pace| matches!(pace, Pace::Delay(delay) if *delay > ReadPaceOptions::TCP.delay_max);
        for (backlog, has_long) in [(TRIAL_ABOVE + 1, true), (TRIAL_ABOVE, false)] {
            assert!(!pace.set_backlog(backlog), "it was never narrow");
            let paces = feed(&mut pace, &mut now, 200, MICROS(2_000), 30_000);
            assert_eq!(paces.iter().any(is_long), has_long);
        }
    }

    #[test]
    fn a_narrow_window_is_emptied_at_once_and_widened_when_the_backlog_is_read() {
        assert!(begins_narrow(NARROW_FROM) && !begins_narrow(NARROW_FROM - 1));
        let mut pace = ReadPace::new(ReadPaceOptions::TCP);
        pace.narrowed(64_000);
        assert!(!pace.set_backlog(WIDE_BELOW));
        assert_eq!(pace.after_read(47_999, false, MICROS(1)), Pace::OnReadiness);
        assert_eq!(pace.after_read(48_000, false, MICROS(2)), Pace::Now);
        assert!(pace.set_backlog(WIDE_BELOW - 1));
        assert!(!pace.set_backlog(0), "it is wide already");
        assert_eq!(pace.after_read(48_000, false, MICROS(3)), Pace::OnReadiness);
    }

    #[test]
    fn a_filled_buffer_is_read_again_at_once() {
        for options in [ReadPaceOptions::TCP, ReadPaceOptions::UNIX] {
            let mut pace = ReadPace::new(options);
            assert_eq!(pace.after_read(65_536, true, MICROS(1)), Pace::Now);
        }
    }

    #[test]
    fn unix_socket_read_delays_end_before_the_server_blocks() {
        let (mut pace, mut now) = (ReadPace::new(ReadPaceOptions::UNIX), Duration::ZERO);
        feed(&mut pace, &mut now, 1_000, MICROS(10), 150);
        assert!(pace.is_fast());
        // The stream delivers 100 MB/s regardless of the delay. The delay must settle where reads
        // are within the size limits.
        let mut delay = ReadPaceOptions::UNIX.delay_min;
        for _ in 0..50 {
            now += delay;
            let bytes = usize::try_from(delay.as_micros()).unwrap() * 100;
            let Pace::Delay(next) = pace.after_read(bytes, false, now) else {
                panic!("a fast stream is read on a timer");
            };
            delay = next;
        }
        assert!((MICROS(120)..=MICROS(250)).contains(&delay), "{delay:?}");
        let paces = feed(&mut pace, &mut now, 50, MICROS(500), 47_000);
        assert_eq!(
            paces.last(),
            Some(&Pace::Delay(ReadPaceOptions::UNIX.delay_min))
        );
    }

    #[test]
    fn a_slow_unix_socket_stays_on_readiness() {
        let (mut pace, mut now) = (ReadPace::new(ReadPaceOptions::UNIX), Duration::ZERO);
        let paces = feed(&mut pace, &mut now, 5_000, MICROS(200), 300);
        assert!(paces.iter().all(|pace| *pace == Pace::OnReadiness));
    }
}
