//! Decides how a slot is read: followed by walsender, or its backlog caught up by COPY from the
//! slot's SQL functions, and in which chunks.
//!
//! Catching up is up to ten times as fast, but each call decodes from `restart_lsn` again and takes
//! temporary space on the source: it pays only for a backlog, or one that is seen to come, and ends
//! where it is measured to be the slower way. Owns the present mode and when
//! catching up may be tried again. Decides only; the agent changes modes at transaction boundaries.

use std::time::Duration;

use crate::{lsn::Lsn, reader_choice::Standing};

/// The rate of a walsender is measured over at least this time, that of COPY over several chunks.
const FOLLOW_WINDOW: Duration = Duration::from_secs(2);
const COPY_WINDOW: Duration = Duration::from_secs(10);

/// One slow window may be a huge transaction, all of whose rows come at one position.
const SLOW_WINDOWS_MAX: u32 = 1;

/// A backlog counts as what it will be in this time, if it goes on growing. COPY that was the slower one rests as long.
const FORESIGHT: Duration = Duration::from_secs(30);

/// A chunk without any transaction doubles the next one at most up to this many chunks: every call
/// reads again from `restart_lsn`, so that many small ones would take quadratic time to reach the
/// end of one huge transaction, and endless ones would take endless space.
pub const CHUNK_GROWTH_MAX: u64 = 16;

/// What fails again and again is not worth a try every time: the pause between two grows up to this many
/// times its first length.
pub const RETRY_GROWTH_MAX: u32 = 16;

/// Tells by SQLSTATE whether an error of the server is about the way in which a backlog is caught up, so
/// that following goes on all the same: a limit on temporary files, on a statement's or transaction's time,
/// on locks or memory. A walsender has no statement, and no such limit.
#[must_use]
pub fn is_about_catching_up(sqlstate: &str) -> bool {
    let class = sqlstate.get(..2).unwrap_or_default();
    matches!(class, "53" | "54") || matches!(sqlstate, "57014" | "25P03" | "25P04" | "55P03")
}

/// How a slot is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SlotMode {
    /// By walsender.
    Follow,
    /// By COPY, in chunks.
    CatchUp,
}

/// When to change the mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotModeOptions {
    /// Backlog (bytes of WAL) above which catching up starts.
    pub catch_up_above: u64,
    /// Backlog below which the slot is followed again. A value above `catch_up_above` counts as
    /// that one.
    pub follow_below: u64,
    /// WAL distance of one chunk.
    pub chunk_bytes: u64,
    /// Catching up that failed (no free slot, no right, a limit of the server) is tried again after
    /// this long, and after twice as long each further time ([`RETRY_GROWTH_MAX`]).
    pub retry_after: Duration,
}

impl Default for SlotModeOptions {
    fn default() -> Self {
        Self {
            catch_up_above: 256 << 20,
            follow_below: 32 << 20,
            chunk_bytes: 128 << 20,
            retry_after: Duration::from_secs(300),
        }
    }
}

/// The mode of one slot.
#[derive(Clone, Debug)]
pub struct SlotModeSwitch {
    options: SlotModeOptions,
    mode: SlotMode,
    not_before: Option<Duration>,
    /// By how much the next pause is longer than the first.
    retry_growth: u32,
    chunk_growth: u64,
    /// Where the measuring of this mode began.
    window: Option<Standing>,
    /// Bytes of WAL a second of a walsender that was behind, just before the mode changed.
    follow_rate: u64,
    /// By how much the backlog is going to grow within [`FORESIGHT`] from the beginning of `window`.
    growth: u64,
    /// Windows in a row in which COPY has passed less WAL than that.
    slow_windows: u32,
}

impl SlotModeSwitch {
    /// Starts by following; the first [`Self::decide`] changes that if there is a backlog.
    #[must_use]
    pub fn new(options: SlotModeOptions) -> Self {
        let follow_below = options.follow_below.min(options.catch_up_above);
        Self {
            options: SlotModeOptions {
                follow_below,
                ..options
            },
            mode: SlotMode::Follow,
            not_before: None,
            retry_growth: 1,
            chunk_growth: 1,
            window: None,
            follow_rate: 0,
            growth: 0,
            slow_windows: 0,
        }
    }

    /// Returns the present mode.
    #[must_use]
    pub const fn mode(&self) -> SlotMode {
        self.mode
    }

    /// Decides on the mode for what comes next. Inside a transaction it never changes. `backlog` is
    /// the WAL between the position read and the server's end; `now` the time since any fixed
    /// moment.
    pub fn decide(&mut self, backlog: u64, is_at_boundary: bool, now: Duration) -> SlotMode {
        match self.mode {
            _ if !is_at_boundary => {}
            SlotMode::Follow if self.may_catch_up(backlog, now) => {
                (self.mode, self.chunk_growth, self.window) = (SlotMode::CatchUp, 1, None);
            }
            SlotMode::CatchUp if self.slow_windows > SLOW_WINDOWS_MAX => {
                self.not_before = Some(now + FORESIGHT);
                self.follow();
            }
            SlotMode::CatchUp if backlog < self.options.follow_below => self.follow(),
            SlotMode::Follow | SlotMode::CatchUp => {}
        }
        self.mode
    }

    /// Hears where a reader stands that is behind, each time the server has said where its WAL ends.
    pub fn measure(&mut self, at: Standing) {
        let from = *self.window.get_or_insert(at);
        let elapsed = at.now.saturating_sub(from.now);
        let per_second = |bytes: u64| (bytes as f64 / elapsed.as_secs_f64()) as u64;
        let rate = per_second(at.reached.bytes_since(from.reached));
        match self.mode {
            SlotMode::Follow if elapsed >= FOLLOW_WINDOW => {
                let growth = per_second(at.backlog.saturating_sub(from.backlog));
                (self.follow_rate, self.growth) =
                    (rate, growth.saturating_mul(FORESIGHT.as_secs()));
            }
            SlotMode::CatchUp if elapsed >= COPY_WINDOW => {
                let is_slow = rate < self.follow_rate / 4 * 3;
                self.slow_windows = if is_slow { self.slow_windows + 1 } else { 0 };
            }
            SlotMode::Follow | SlotMode::CatchUp => return,
        }
        self.window = Some(at);
    }

    /// Forgets what was measured: another reader has been at work since.
    pub const fn forget_rates(&mut self) {
        (
            self.window,
            self.follow_rate,
            self.growth,
            self.slow_windows,
        ) = (None, 0, 0, 0);
    }

    const fn follow(&mut self) {
        self.mode = SlotMode::Follow;
        self.forget_rates();
    }

    /// Records that catching up is not to be had now; the slot is followed meanwhile.
    pub fn catch_up_failed(&mut self, now: Duration) {
        self.follow();
        let pause = self.options.retry_after.saturating_mul(self.retry_growth);
        self.not_before = Some(now.saturating_add(pause));
        self.retry_growth = (self.retry_growth * 2).min(RETRY_GROWTH_MAX);
    }

    /// Returns up to where the next chunk that starts at `from` should read, or `None` when nothing
    /// is left before `server_end`.
    #[must_use]
    pub fn next_chunk(&self, from: Lsn, server_end: Lsn) -> Option<Lsn> {
        let distance = self.chunk_distance();
        let upto = Lsn(from.0.saturating_add(distance)).min(server_end);
        (upto > from).then_some(upto)
    }

    /// Returns up to where the chunk behind the one that is read should go, from `from` where that
    /// one ends; `None` when what is left is better followed.
    #[must_use]
    pub fn chunk_ahead(&self, from: Lsn, server_end: Lsn) -> Option<Lsn> {
        let is_worth_it = server_end.bytes_since(from) >= self.options.follow_below;
        let upto = self.next_chunk(from, server_end);
        upto.filter(|_| is_worth_it && self.slow_windows <= SLOW_WINDOWS_MAX)
    }

    /// Changes to catching up, whatever the backlog: the walsender does not send what is needed.
    pub const fn must_catch_up(&mut self) {
        self.mode = SlotMode::CatchUp;
    }

    /// Records how a chunk ended. One without any transaction lies inside a huge one, or in WAL of
    /// other databases: the next is twice as long, up to [`CHUNK_GROWTH_MAX`].
    pub fn chunk_finished(&mut self, has_transactions: bool) {
        self.retry_growth = 1;
        self.chunk_growth = if has_transactions {
            1
        } else {
            (self.chunk_growth * 2).min(CHUNK_GROWTH_MAX)
        };
    }

    /// Returns the WAL distance of the next chunk, which bounds the temporary space it takes on the
    /// source, but for the one transaction that crosses its end.
    #[must_use]
    pub fn chunk_distance(&self) -> u64 {
        self.options
            .chunk_bytes
            .max(1)
            .saturating_mul(self.chunk_growth)
    }

    /// Tells whether catching up would begin at the end of the open transaction.
    #[must_use]
    pub fn may_catch_up(&self, backlog: u64, now: Duration) -> bool {
        // A smaller one would be followed again after the first chunk.
        let is_worth_it = backlog / 2 > self.options.follow_below;
        // Nothing is measured while the reader stands or keeps up.
        let is_recent = |from: Standing| now.saturating_sub(from.now) < FORESIGHT;
        let counts = is_worth_it && self.window.is_some_and(is_recent);
        let coming = backlog.saturating_add(if counts { self.growth } else { 0 });
        coming > self.options.catch_up_above && self.not_before.is_none_or(|start| now >= start)
    }
}

#[cfg(test)]
mod tests {
    use super::{
        SlotMode::{CatchUp, Follow},
        *,
    };

    fn switch() -> SlotModeSwitch {
        SlotModeSwitch::new(SlotModeOptions {
            catch_up_above: 100,
            follow_below: 20,
            chunk_bytes: 50,
            retry_after: Duration::from_secs(10),
        })
    }

    #[test]
    fn the_mode_follows_the_backlog_with_hysteresis() {
        let mut switch = switch();
        for (backlog, is_at_boundary, expected) in [
            (100, true, Follow),
            (101, false, Follow),
            (101, true, CatchUp),
            (21, true, CatchUp),
            (20, true, CatchUp),
            (19, false, CatchUp),
            (19, true, Follow),
            (99, true, Follow),
            (u64::MAX, true, CatchUp),
        ] {
            let mode = switch.decide(backlog, is_at_boundary, Duration::ZERO);
            assert_eq!(mode, expected, "{backlog} {is_at_boundary}");
        }
    }

    #[test]
    fn a_growing_backlog_is_caught_up_early_and_while_that_is_faster() {
        let mut switch = switch();
        for (seconds, reached, backlog, expected) in [
            (0, 0, 90, Follow),
            (2, 80, 50, Follow),
            (4, 160, 60, CatchUp),
            (4, 160, 60, CatchUp),
            (14, 900, 500, CatchUp),
            (24, 1_000, 900, CatchUp),
            (34, 1_100, 900, Follow),
            (63, 2_000, 900, Follow),
            (64, 2_040, 900, CatchUp),
        ] {
            let (reached, now) = (Lsn(reached), Duration::from_secs(seconds));
            switch.measure(Standing {
                reached,
                backlog,
                now,
            });
            assert_eq!(switch.decide(backlog, true, now), expected, "{seconds}");
        }
    }

    #[test]
    fn a_growth_that_was_measured_long_ago_foretells_nothing() {
        let mut switch = switch();
        for (seconds, backlog) in [(0, 50), (2, 60)] {
            switch.measure(Standing {
                reached: Lsn(seconds),
                backlog,
                now: Duration::from_secs(seconds),
            });
        }
        let late = Duration::from_secs(2) + FORESIGHT;
        assert!(switch.may_catch_up(60, FORESIGHT));
        assert_eq!(switch.decide(60, true, late), Follow);
        assert_eq!(switch.decide(101, true, late), CatchUp);
    }

    #[test]
    fn a_failed_catch_up_is_tried_again_later() {
        let mut switch = switch();
        assert_eq!(switch.decide(500, true, Duration::from_secs(1)), CatchUp);
        switch.catch_up_failed(Duration::from_secs(2));
        for (seconds, expected) in [(2, Follow), (11, Follow), (12, CatchUp)] {
            let mode = switch.decide(500, true, Duration::from_secs(seconds));
            assert_eq!(mode, expected, "{seconds}");
        }
    }

    #[test]
    fn limits_of_a_statement_do_not_end_a_source() {
        // temp_file_limit, disk full, statement_timeout, transaction_timeout
        for sqlstate in ["53400", "53100", "57014", "25P04"] {
            assert!(is_about_catching_up(sqlstate), "{sqlstate}");
        }
        // Told to end, starting, a slot that is in use or invalid
        for sqlstate in ["57P01", "57P03", "55006", "55000", ""] {
            assert!(!is_about_catching_up(sqlstate), "{sqlstate}");
        }
    }

    #[test]
    fn what_fails_again_is_tried_less_often_until_it_works() {
        let mut switch = switch();
        let mut now = Duration::ZERO;
        let mut pause = |switch: &mut SlotModeSwitch| {
            let failed = now;
            switch.catch_up_failed(now);
            while switch.decide(500, true, now) == Follow {
                now += Duration::from_secs(1);
            }
            (now - failed).as_secs()
        };
        let pauses: Vec<_> = (0..6).map(|_| pause(&mut switch)).collect();
        assert_eq!(pauses, [10, 20, 40, 80, 160, 160]);
        switch.chunk_finished(true);
        assert_eq!(pause(&mut switch), 10);
    }

    #[test]
    fn chunks_are_bounded_by_distance_and_by_the_servers_end() {
        let switch = switch();
        for (from, end, expected) in [
            (0, 200, Some(50)),
            (170, 200, Some(200)),
            (200, 200, None),
            (300, 200, None),
            (u64::MAX - 1, u64::MAX, Some(u64::MAX)),
        ] {
            assert_eq!(
                switch.next_chunk(Lsn(from), Lsn(end)),
                expected.map(Lsn),
                "{from} {end}"
            );
        }
    }

    #[test]
    fn no_chunk_is_asked_for_ahead_of_what_is_better_followed() {
        let switch = switch();
        for (from, expected) in [(100, Some(150)), (180, Some(200)), (181, None), (200, None)] {
            let upto = switch.chunk_ahead(Lsn(from), Lsn(200));
            assert_eq!(upto, expected.map(Lsn), "{from}");
        }
    }

    #[test]
    fn chunks_without_transactions_grow_up_to_a_limit() {
        let mut switch = switch();
        let distances: Vec<_> = (0..6)
            .map(|_| {
                switch.chunk_finished(false);
                switch.chunk_distance()
            })
            .collect();
        assert_eq!(distances, [100, 200, 400, 800, 800, 800]);
        switch.chunk_finished(true);
        assert_eq!(switch.chunk_distance(), 50);
    }

    #[test]
    fn thresholds_in_the_wrong_order_do_not_flap() {
        let mut switch = SlotModeSwitch::new(SlotModeOptions {
            catch_up_above: 10,
            follow_below: 1_000,
            ..SlotModeOptions::default()
        });
        assert_eq!(switch.decide(500, true, Duration::ZERO), CatchUp);
        assert_eq!(switch.decide(500, true, Duration::ZERO), CatchUp);
        assert_eq!(switch.decide(9, true, Duration::ZERO), Follow);
    }
}
