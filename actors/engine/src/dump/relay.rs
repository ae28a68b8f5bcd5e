//! The standalone controller's schedules, which relay page ranges from schedulers to gateways.
//!
//! The controller has no access to the URI's stream or database, so it validates only limits and
//! persists nothing. A schedule lasts until its last range is done or it is stopped. Until then, a
//! failed range is retried with back-off.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::{PageRange, TableName};

/// Memory limit for all schedules together. Enough for about three million ranges.
pub const RELAY_BYTES_MAX: usize = 256 << 20;

/// The pause after failures doubles from 2 seconds up to 2^9 seconds.
const BACKOFF_EXPONENT_MAX: u32 = 9;

pub type TablePages = (TableName, PageRange);

/// The schedules, keyed by URI.
#[derive(Debug, Default)]
pub struct Relay {
    schedules: BTreeMap<String, Schedule>,
}

#[derive(Debug, Default)]
struct Schedule {
    waiting: VecDeque<TablePages>,
    running_count: usize,
    /// Failures since the last success.
    failure_count: u32,
    cool_down: Duration,
    is_stopped: bool,
    /// The schedule's memory use when it was added.
    bytes: usize,
}

/// Why a schedule was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RelayError {
    /// The URI already has a schedule that has not ended.
    #[error("already scheduled; wait for the schedule to end, or call StopSchedule")]
    AlreadyScheduled,
    /// [`RELAY_BYTES_MAX`] would be exceeded.
    #[error("schedules would use more than {RELAY_BYTES_MAX} bytes; schedule fewer, larger ranges")]
    Full,
}

/// The gateway's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RelayAction {
    /// Deliver this range, then report it with [`Relay::end`].
    Range(TablePages),
    /// Poll again after this delay.
    Pause(Duration),
    /// Poll again when a schedule changes.
    Idle,
}

/// How a range ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Its rows were acknowledged.
    Done,
    /// The gateway reported a failure.
    Failed,
    /// The gateway's stream ended.
    Disconnected,
}

impl Relay {
    /// Adds a schedule. An empty schedule has no effect, and neither does a rejected one.
    pub fn schedule(&mut self, uri: &str, ranges: Vec<TablePages>) -> Result<(), RelayError> {
        if self.schedules.contains_key(uri) {
            return Err(RelayError::AlreadyScheduled);
        }
        let size =
            |(name, _): &TablePages| size_of::<TablePages>() + name.schema.len() + name.table.len();
        let bytes = size_of::<Schedule>() + uri.len() + ranges.iter().map(size).sum::<usize>();
        let used: usize = self.schedules.values().map(|it| it.bytes).sum();
        if used + bytes > RELAY_BYTES_MAX {
            return Err(RelayError::Full);
        }
        if !ranges.is_empty() {
            let schedule = Schedule {
                waiting: ranges.into(),
                bytes,
                ..Schedule::default()
            };
            self.schedules.insert(uri.to_owned(), schedule);
        }
        Ok(())
    }

    /// Drops a URI's waiting ranges. The schedule ends when its running ranges have ended.
    pub fn stop(&mut self, uri: &str) {
        if let Some(schedule) = self.schedules.get_mut(uri) {
            schedule.is_stopped = true;
            schedule.waiting.clear();
        }
        self.remove_if_ended(uri);
    }

    /// Sets the pause that each gateway takes after a range, for a URI's current schedule.
    pub fn set_cool_down(&mut self, uri: &str, cool_down: Duration) {
        if let Some(schedule) = self.schedules.get_mut(uri) {
            schedule.cool_down = cool_down;
        }
    }

    /// Assigns a range to a gateway. `idle_for` is the time since that gateway's previous range
    /// ended.
    pub fn take(&mut self, uri: &str, idle_for: Option<Duration>) -> RelayAction {
        let Some(schedule) = self.schedules.get_mut(uri) else {
            return RelayAction::Idle;
        };
        let backoff = match schedule.failure_count {
            0 => Duration::ZERO,
            count => Duration::from_secs(1 << count.min(BACKOFF_EXPONENT_MAX)),
        };
        let pause = schedule.cool_down.saturating_add(backoff);
        let left = idle_for.map_or(Duration::ZERO, |idle_for| pause.saturating_sub(idle_for));
        if !left.is_zero() {
            return RelayAction::Pause(left);
        }
        let Some(range) = schedule.waiting.pop_front() else {
            return RelayAction::Idle;
        };
        schedule.running_count += 1;
        RelayAction::Range(range)
    }

    /// Records the end of a range that [`Self::take`] returned. Returns whether this ended the
    /// schedule.
    pub fn end(&mut self, uri: &str, range: TablePages, outcome: Outcome) -> bool {
        let Some(schedule) = self.schedules.get_mut(uri) else {
            return false;
        };
        schedule.running_count = schedule.running_count.saturating_sub(1);
        match outcome {
            Outcome::Done => schedule.failure_count = 0,
            Outcome::Failed | Outcome::Disconnected if schedule.is_stopped => {}
            Outcome::Failed => {
                schedule.failure_count = schedule.failure_count.saturating_add(1);
                // Requeue at the back, so that a range that always fails does not block the others.
                schedule.waiting.push_back(range);
            }
            Outcome::Disconnected => schedule.waiting.push_front(range),
        }
        self.remove_if_ended(uri)
    }

    fn remove_if_ended(&mut self, uri: &str) -> bool {
        let has_ended = |it: &Schedule| it.waiting.is_empty() && it.running_count == 0;
        self.schedules.get(uri).is_some_and(has_ended) && self.schedules.remove(uri).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Option<Duration> = Some(Duration::ZERO);

    fn page(number: u32) -> TablePages {
        let (first, last) = (number, number);
        (TableName::public("t"), PageRange { first, last })
    }

    fn relay_of(pages: &[u32]) -> Relay {
        let mut relay = Relay::default();
        let ranges = pages.iter().copied().map(page).collect();
        relay.schedule("a", ranges).unwrap();
        relay
    }

    #[test]
    fn each_range_is_handed_out_until_it_is_done() {
        let mut relay = relay_of(&[1, 2]);
        let again = relay.schedule("a", vec![page(3)]);
        assert_eq!(again, Err(RelayError::AlreadyScheduled));
        assert_eq!(relay.take("b", None), RelayAction::Idle);
        assert_eq!(relay.take("a", None), RelayAction::Range(page(1)));
        assert!(!relay.end("a", page(1), Outcome::Disconnected));
        assert_eq!(relay.take("a", NOW), RelayAction::Range(page(1)));
        assert_eq!(relay.take("a", NOW), RelayAction::Range(page(2)));
        assert_eq!(relay.take("a", NOW), RelayAction::Idle);
        assert!(!relay.end("a", page(2), Outcome::Done));
        assert!(relay.end("a", page(1), Outcome::Done));
        assert_eq!(relay.schedule("a", vec![page(3)]), Ok(()));
    }

    #[test]
    fn failures_add_a_capped_back_off_to_the_cool_down() {
        let mut relay = relay_of(&[1, 2]);
        relay.set_cool_down("a", Duration::from_secs(1));
        for (turn, seconds) in (0..).zip([2, 4, 8, 16, 32, 64, 128, 256, 512, 512]) {
            let range = page(1 + turn % 2);
            assert_eq!(relay.take("a", None), RelayAction::Range(range.clone()));
            relay.end("a", range, Outcome::Failed);
            let pause = Duration::from_secs(seconds + 1);
            assert_eq!(relay.take("a", NOW), RelayAction::Pause(pause));
        }
        let long_ago = Some(Duration::from_secs(513));
        assert_eq!(relay.take("a", long_ago), RelayAction::Range(page(1)));
        relay.end("a", page(1), Outcome::Done);
        assert_eq!(
            relay.take("a", NOW),
            RelayAction::Pause(Duration::from_secs(1))
        );
    }

    #[test]
    fn a_stopped_schedule_ends_with_its_running_range() {
        let mut relay = relay_of(&[1, 2]);
        assert_eq!(relay.take("a", None), RelayAction::Range(page(1)));
        relay.stop("a");
        assert_eq!(relay.take("a", None), RelayAction::Idle);
        assert!(relay.end("a", page(1), Outcome::Failed));
    }

    #[test]
    fn schedules_share_a_memory_limit() {
        let mut relay = relay_of(&[1]);
        relay.schedules.get_mut("a").unwrap().bytes = RELAY_BYTES_MAX;
        assert_eq!(relay.schedule("b", vec![page(1)]), Err(RelayError::Full));
        relay.stop("a");
        assert_eq!(relay.schedule("b", vec![page(1)]), Ok(()));
    }
}
