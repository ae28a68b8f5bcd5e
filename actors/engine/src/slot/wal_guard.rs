//! Limits on a slot's retained WAL, and a forecast of when the limit will be reached.
//!
//! The agent reports the retained WAL every few seconds. It follows a sawtooth, because the server
//! releases WAL in steps, at most every 15 seconds. The forecast therefore uses the troughs: it
//! compares the minimum in the newer half of a window with the minimum in the older half. A slot
//! that keeps up shows no growth. A stalled slot grows at the WAL write rate.
//!
//! This module does not act on the slot. The agent acts on the [`WalLevel`].

use std::{collections::VecDeque, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

use crate::lsn::Lsn;

/// The history that the forecast uses: about 20 release steps of a slot that keeps up.
const WINDOW: Duration = Duration::from_secs(300);

/// Enough samples for one window at one probe every three seconds, with headroom for early probes.
const SAMPLES_MAX: usize = 128;

/// Forecasts are capped at ten years.
const SECONDS_MAX: u64 = 10 * 365 * 24 * 3_600;

/// Minimum forced advance. A smaller one is not worth a write to the cluster state, because
/// PostgreSQL removes WAL in 16 MiB segments.
const FORCED_ADVANCE_BYTES_MIN: u64 = 1 << 20;

/// What happens when the limit is reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WalPolicy {
    /// Alert and keep the slot. No change is lost, but the source's disk may fill up.
    #[default]
    Alert,
    /// Drop the slot and declare a gap. The source is protected, but changes are lost.
    DropWithGap,
    /// Applies when lagging consumers hold back the slot. Advances the slot until retained WAL
    /// falls to the alert threshold, but never past what the owning node has stored.
    ///
    /// Consumers continue from that node's change log. They get a declared gap if the node is lost
    /// before they have read it.
    Spill,
}

impl WalPolicy {
    /// All policies, from least to most drastic.
    pub const ALL: [Self; 3] = [Self::Alert, Self::Spill, Self::DropWithGap];

    /// Returns the stable lowercase name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alert => "alert",
            Self::Spill => "spill",
            Self::DropWithGap => "drop_with_gap",
        }
    }
}

/// The text is not a valid policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{text}\" is not a valid policy; use alert, spill or drop_with_gap")]
pub struct UnknownPolicy {
    pub text: String,
}

impl FromStr for WalPolicy {
    type Err = UnknownPolicy;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = Self::ALL.into_iter();
        let found = all.find(|policy| policy.as_str() == text);
        found.ok_or_else(|| UnknownPolicy {
            text: text.to_owned(),
        })
    }
}

/// The limit on the WAL that a source retains for its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalGuard {
    pub limit_bytes: u64,
    /// The alert threshold as a percentage of the limit.
    pub alert_percent: u8,
    pub policy: WalPolicy,
}

impl WalGuard {
    /// Returns the alert threshold in bytes for `limit_bytes`.
    fn alert_bytes(self, limit_bytes: u64) -> u64 {
        let alert = u128::from(limit_bytes) * u128::from(self.alert_percent.min(100)) / 100;
        u64::try_from(alert).unwrap_or(limit_bytes)
    }

    /// Returns the LSN to which [`WalPolicy::Spill`] advances the slot, so that retained WAL falls
    /// to the alert threshold.
    ///
    /// The result never exceeds `durable`, the end of the node's change log. `before` is the slot's
    /// position after any earlier advance. Returns `None` if the advance would be too small to be
    /// worthwhile.
    #[must_use]
    pub fn forced_advance_target(self, server_end: Lsn, durable: Lsn, before: Lsn) -> Option<Lsn> {
        let retained_bytes = self.alert_bytes(self.limit_bytes);
        let to = Lsn(server_end.0.saturating_sub(retained_bytes)).min(durable);
        (to.bytes_since(before) >= FORCED_ADVANCE_BYTES_MIN).then_some(to)
    }
}

/// Per-source overrides of the WAL limit. Unset fields use the node's defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalGuardOptions {
    /// Maximum retained WAL. 0 means no limit.
    pub limit_bytes: Option<u64>,
    /// The alert threshold as a percentage of the limit.
    pub alert_percent: Option<u8>,
    pub policy: Option<WalPolicy>,
}

impl WalGuardOptions {
    /// Fills unset fields from the previous settings.
    #[must_use]
    pub fn over(self, before: Self) -> Self {
        Self {
            limit_bytes: self.limit_bytes.or(before.limit_bytes),
            alert_percent: self.alert_percent.or(before.alert_percent),
            policy: self.policy.or(before.policy),
        }
    }

    /// Fills unset fields from `default`. Returns `None` if there is no limit.
    #[must_use]
    pub fn or(self, default: WalGuard) -> Option<WalGuard> {
        let guard = WalGuard {
            limit_bytes: self.limit_bytes.unwrap_or(default.limit_bytes),
            alert_percent: self.alert_percent.unwrap_or(default.alert_percent),
            policy: self.policy.unwrap_or(default.policy),
        };
        (guard.limit_bytes > 0).then_some(guard)
    }
}

/// Retained WAL relative to its limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum WalLevel {
    /// Below the alert threshold.
    #[default]
    Within,
    /// Between the alert threshold and the limit.
    Warning,
    /// At or above the limit.
    Reached,
}

impl WalLevel {
    /// Returns the stable lowercase name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Within => "within",
            Self::Warning => "warning",
            Self::Reached => "reached",
        }
    }
}

/// The level and forecast after a probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalForecast {
    pub level: WalLevel,
    /// The lower of pgcapture's limit and the server's own limit.
    pub limit_bytes: u64,
    /// Seconds until the limit is reached at the growth rate of the last few minutes. `None` if
    /// retained WAL is not growing.
    pub seconds_to_limit: Option<u64>,
}

/// Tracks the retained WAL of one slot over time.
#[derive(Clone, Debug)]
pub struct WalBudget {
    guard: WalGuard,
    /// Pairs of time since any fixed instant and retained bytes, oldest first.
    samples: VecDeque<(Duration, u64)>,
}

impl WalBudget {
    #[must_use]
    pub fn new(guard: WalGuard) -> Self {
        Self {
            guard,
            samples: VecDeque::with_capacity(SAMPLES_MAX),
        }
    }

    /// Records a probe. `retained` is the retained WAL in bytes. The server invalidates the slot
    /// after `safe_bytes` more, or never if that is `None`.
    pub fn observe(
        &mut self,
        now: Duration,
        retained: u64,
        safe_bytes: Option<u64>,
    ) -> WalForecast {
        self.samples.push_back((now, retained));
        let is_old = |sample: &(Duration, u64)| now.saturating_sub(sample.0) > WINDOW;
        while self.samples.len() > SAMPLES_MAX || self.samples.front().is_some_and(is_old) {
            self.samples.pop_front();
        }
        let servers = safe_bytes.map_or(u64::MAX, |safe| retained.saturating_add(safe));
        let limit_bytes = self.guard.limit_bytes.min(servers);
        let alert = self.guard.alert_bytes(limit_bytes);
        // The server enforces its own limit. The policy applies only to pgcapture's limit.
        let level = if retained >= self.guard.limit_bytes {
            WalLevel::Reached
        } else if retained >= alert {
            WalLevel::Warning
        } else {
            WalLevel::Within
        };
        WalForecast {
            level,
            limit_bytes,
            seconds_to_limit: self.seconds_to(limit_bytes, retained),
        }
    }

    fn seconds_to(&self, limit: u64, retained: u64) -> Option<u64> {
        let left = limit.saturating_sub(retained);
        if left == 0 {
            return Some(0);
        }
        let half = self.samples.len() / 2;
        // Among equal minima, take the latest in the older half and the earliest in the newer half.
        // That gives the steepest slope, so the forecast errs on the early side.
        let older = self.samples.iter().take(half).rev();
        let (before, low) = older.min_by_key(|(_, bytes)| *bytes)?;
        let newer = self.samples.iter().skip(half);
        let (after, high) = newer.min_by_key(|(_, bytes)| *bytes)?;
        let grown = high.checked_sub(*low).filter(|grown| *grown > 0)?;
        let millis = after.saturating_sub(*before).as_millis();
        let seconds = u128::from(left) * millis / u128::from(grown) / 1_000;
        Some(u64::try_from(seconds).map_or(SECONDS_MAX, |seconds| seconds.min(SECONDS_MAX)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn budget(limit_bytes: u64) -> WalBudget {
        WalBudget::new(WalGuard {
            limit_bytes,
            alert_percent: 50,
            policy: WalPolicy::Alert,
        })
    }

    const fn probe_time(number: u64) -> Duration {
        Duration::from_secs(number * 3)
    }

    #[test]
    fn the_forecast_predicts_when_a_stalled_slot_reaches_the_limit() {
        let mut budget = budget(1_000 * MIB);
        let first = budget.observe(probe_time(0), 0, None);
        assert_eq!(
            (first.level, first.seconds_to_limit),
            (WalLevel::Within, None)
        );
        // 30 MiB per probe is 10 MiB/s.
        for number in 1..=10 {
            let forecast = budget.observe(probe_time(number), number * 30 * MIB, None);
            assert_eq!(forecast.seconds_to_limit, Some(100 - number * 3));
        }
        assert_eq!(
            budget.observe(probe_time(17), 510 * MIB, None).level,
            WalLevel::Warning
        );
        let reached = budget.observe(probe_time(34), 1_020 * MIB, None);
        assert_eq!(
            (reached.level, reached.seconds_to_limit),
            (WalLevel::Reached, Some(0))
        );
    }

    #[test]
    fn a_flat_sawtooth_is_not_forecast_to_reach_the_limit() {
        let mut budget = budget(1_000 * MIB);
        for number in 0..200 {
            let forecast = budget.observe(probe_time(number), (number % 5) * 100 * MIB, None);
            if number > 20 {
                assert_eq!(forecast.seconds_to_limit, None, "poll {number}");
            }
        }
        // Then the slot stalls.
        let ends = (0..60).map(|number| {
            let retained = number * 10 * MIB;
            let forecast = budget.observe(probe_time(200 + number), retained, None);
            forecast.seconds_to_limit
        });
        assert!(ends.last().flatten().is_some());
    }

    #[test]
    fn the_server_limit_applies_when_it_is_lower() {
        let mut budget = budget(1_000 * MIB);
        let forecast = budget.observe(probe_time(0), 100 * MIB, Some(50 * MIB));
        assert_eq!(
            (forecast.level, forecast.limit_bytes),
            (WalLevel::Warning, 150 * MIB)
        );
        let forecast = budget.observe(probe_time(1), 100 * MIB, Some(2_000 * MIB));
        assert_eq!(
            (forecast.level, forecast.limit_bytes),
            (WalLevel::Within, 1_000 * MIB)
        );
        let lost = budget.observe(probe_time(2), 100 * MIB, Some(0));
        assert_eq!(
            (lost.level, lost.seconds_to_limit),
            (WalLevel::Warning, Some(0))
        );
    }

    #[test]
    fn wal_policy_names_round_trip_and_unknown_names_are_rejected() {
        for policy in WalPolicy::ALL {
            assert_eq!(policy.as_str().parse(), Ok(policy));
        }
        let unknown = "drop".parse::<WalPolicy>().unwrap_err();
        assert!(unknown.to_string().contains("drop_with_gap"), "{unknown}");
    }

    #[test]
    fn unset_source_options_fall_back_to_the_node_defaults() {
        let default = budget(1_000 * MIB).guard;
        let explicit = WalGuardOptions {
            policy: Some(WalPolicy::Spill),
            ..WalGuardOptions::default()
        };
        let spill = WalGuard {
            policy: WalPolicy::Spill,
            ..default
        };
        assert_eq!(WalGuardOptions::default().or(default), Some(default));
        assert_eq!(explicit.or(default), Some(spill));
        let none = WalGuardOptions {
            limit_bytes: Some(0),
            ..explicit
        };
        assert_eq!(none.or(default), None);
    }

    #[test]
    fn a_forced_advance_targets_the_alert_threshold_and_never_passes_the_log() {
        let guard = budget(100 * MIB).guard;
        let mib = |mib: u64| Lsn(mib * MIB);
        for (end, durable, before, wanted) in [
            (200, 200, 10, Some(150)),
            (200, 120, 10, Some(120)),
            (200, 200, 150, None),
            (200, 5, 10, None),
            (20, 20, 0, None),
        ] {
            let to = guard.forced_advance_target(mib(end), mib(durable), mib(before));
            assert_eq!(to, wanted.map(mib), "{end} {durable} {before}");
        }
    }

    proptest! {
        /// For any samples, memory stays bounded, the level depends only on the last sample, and a
        /// forecast requires growth.
        #[test]
        fn the_level_reflects_the_latest_probe(
            samples in prop::collection::vec((0_u64..20_000, 0_u64..2_000), 1..400),
        ) {
            let mut budget = budget(1_000);
            let (mut now, mut lowest) = (Duration::ZERO, u64::MAX);
            for (millis, retained) in samples {
                now += Duration::from_millis(millis);
                let forecast = budget.observe(now, retained, None);
                prop_assert_eq!(forecast.level == WalLevel::Reached, retained >= 1_000);
                prop_assert_eq!(forecast.level == WalLevel::Within, retained < 500);
                prop_assert!(budget.samples.len() <= SAMPLES_MAX);
                lowest = lowest.min(retained);
                if retained < 1_000 && retained == lowest {
                    prop_assert_eq!(forecast.seconds_to_limit, None, "nothing grew");
                }
            }
        }
    }
}
