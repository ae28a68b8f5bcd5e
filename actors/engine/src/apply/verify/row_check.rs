//! Decides in which order the periodic row check compares a replica's tables, and when it gives up on one.
//!
//! A *round* compares each of its tables once. It consists of *slices*, each with its own pair of snapshots, so that no snapshot
//! gets old and an interruption repeats only one table.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::report::{TableReport, VerifyResult};
use crate::{
    dump::TableName,
    excerpt::{excerpt, short_list},
    lsn::PgTime,
};

/// How often a round tries to compare one table.
const TABLE_ATTEMPTS_MAX: u8 = 5;

/// The number of consecutive failed slices that causes a warning.
const FAILURES_MAX: u32 = 12;

/// A replica that lags by more than this would not reach the source's snapshot in time.
pub const LAG_MAX: Duration = Duration::from_secs(5);

/// How long a round waits for a lagging replica before it causes a warning.
const LAG_WAIT_MAX: Duration = Duration::from_mins(15);

/// Maximum pause after a failure.
const RETRY_PAUSE_MAX: Duration = Duration::from_mins(1);

/// A slice that fails may have paused the replica all the time. The next pause is at least this many times as long.
const FAILURE_PAUSE_FACTOR: u32 = 6;

/// The pause after a failed slice of a round that the user has not asked for. A slice can pause the replica, and a long batch
/// job on the source should cause no warning.
pub const DEFAULT_CHECK_FAILURE_PAUSE: Duration = Duration::from_mins(10);

/// Minimum pause before a difference is confirmed. The node needs some seconds to notice a truncated partition, for example,
/// and then corrects the replica itself.
const CONFIRMATION_PAUSE_MIN: Duration = Duration::from_secs(15);

/// Maximum number of tables that a warning names. Their text must fit into one option of the cluster state.
const NAMED_MAX: usize = 3;

/// The result of one slice.
#[derive(Clone, Debug, Default)]
pub struct Slice {
    /// All tables that the replica has now.
    pub tables: Vec<TableName>,
    /// The tables that the slice has tried to compare.
    pub reports: Vec<TableReport>,
}

/// The result of a complete round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoundEnd {
    /// `None` if the round has covered only some tables.
    pub different_count: Option<usize>,
    /// Describes the tables that could not be compared.
    pub failure: Option<String>,
}

#[derive(Debug)]
enum TableProgress {
    Equal,
    Different,
    Failed { count: u8, cause: String },
}

/// Counts consecutive failures.
#[derive(Debug, Default)]
pub struct Failures {
    count: u32,
    /// How long the latest failed attempt took.
    took: Duration,
}

impl Failures {
    /// Returns the text of a warning once there have been too many failures.
    pub fn record(&mut self, cause: &str, took: Duration) -> Option<String> {
        (self.count, self.took) = (self.count.saturating_add(1), took);
        (self.count >= FAILURES_MAX).then(|| excerpt(cause).into_owned())
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }
}

#[derive(Debug, Default)]
pub struct Round {
    /// The tables to compare. `None` stands for all.
    scope: Option<BTreeSet<TableName>>,
    tables: BTreeMap<TableName, TableProgress>,
    /// The slices that have failed as a whole.
    pub failures: Failures,
    /// Whether the latest recorded slice has failed for a table.
    is_retrying: bool,
    /// The tables that have differed at least once.
    suspects: BTreeSet<TableName>,
    /// Whether the latest slice has added a table to `suspects`.
    is_confirming: bool,
    /// How long the round has waited for the replica to catch up since the latest slice.
    lag_wait: Duration,
}

/// Returns the time until the next round is due. A clock that was set back delays it by one interval at most.
#[must_use]
pub fn pause_before_round(interval: Duration, last_end: Option<PgTime>, now: PgTime) -> Duration {
    last_end.map_or(Duration::ZERO, |end| {
        let micros = u64::try_from(now.0.saturating_sub(end.0)).unwrap_or(0);
        interval.saturating_sub(Duration::from_micros(micros))
    })
}

impl Round {
    /// Returns a round of the default check, which compares only `tables`.
    #[must_use]
    pub fn of_at_risk(tables: BTreeSet<TableName>) -> Self {
        Self {
            scope: Some(tables),
            ..Self::default()
        }
    }

    /// Returns the tables that the next slice should compare. Those that have failed come first, because a table that is
    /// often truncated can be compared only right after the snapshot.
    pub fn pending<T>(&self, mut tables: Vec<T>, name: impl Fn(&T) -> &TableName) -> Vec<T> {
        tables.retain(|it| self.attempts(name(it)).is_some());
        tables.sort_by_key(|it| Reverse(self.attempts(name(it))));
        tables
    }

    /// Returns the number of failed attempts, or `None` if the round is done with the table.
    fn attempts(&self, table: &TableName) -> Option<u8> {
        match self.tables.get(table) {
            None => self
                .scope
                .as_ref()
                .is_none_or(|it| it.contains(table))
                .then_some(0),
            Some(TableProgress::Failed { count, .. }) => {
                Some(*count).filter(|count| *count < TABLE_ATTEMPTS_MAX)
            }
            Some(TableProgress::Equal | TableProgress::Different) => None,
        }
    }

    /// Records a slice, and removes the differences from it that a later slice must confirm. Returns the round's result if no
    /// table is left.
    pub fn record(&mut self, slice: &mut Slice) -> Option<RoundEnd> {
        let suspect_count = self.suspects.len();
        slice.reports.retain(|it| {
            it.result != VerifyResult::Different || !self.suspects.insert(it.name.clone())
        });
        self.is_confirming = self.suspects.len() > suspect_count;
        (self.failures, self.is_retrying) = (Failures::default(), false);
        self.lag_wait = Duration::ZERO;
        for report in &slice.reports {
            let progress = match report.result {
                VerifyResult::Equal | VerifyResult::Repaired => TableProgress::Equal,
                VerifyResult::Different => TableProgress::Different,
                VerifyResult::Unknown | VerifyResult::Uncaptured => {
                    self.is_retrying = true;
                    TableProgress::Failed {
                        count: self.attempts(&report.name).unwrap_or(0) + 1,
                        cause: report.problem.clone().unwrap_or_default(),
                    }
                }
            };
            self.tables.insert(report.name.clone(), progress);
        }
        let is_done = slice.tables.iter().all(|it| self.attempts(it).is_none());
        is_done.then(|| self.end(&slice.tables))
    }

    /// Makes the round compare the tables of a recorded slice again, after a pause.
    pub fn repeat(&mut self, slice: &Slice) {
        self.is_retrying = true;
        for report in &slice.reports {
            self.tables.remove(&report.name);
        }
    }

    fn end(&self, tables: &[TableName]) -> RoundEnd {
        let (mut different_count, mut failed) = (0, Vec::new());
        for (name, progress) in tables.iter().filter_map(|it| self.tables.get_key_value(it)) {
            match progress {
                TableProgress::Equal => {}
                TableProgress::Different => different_count += 1,
                TableProgress::Failed { cause, .. } => {
                    failed.push(excerpt(&format!("{name}: {cause}")).into_owned());
                }
            }
        }
        RoundEnd {
            different_count: self.scope.is_none().then_some(different_count),
            failure: (!failed.is_empty()).then(|| short_list(&failed, NAMED_MAX, "; ")),
        }
    }

    /// Records a wait for a replica that lags by more than [`LAG_MAX`]. Returns the text of a warning once the waits are too long.
    pub fn record_lag(&mut self, wait: Duration) -> Option<String> {
        self.lag_wait = self.lag_wait.saturating_add(wait);
        let seconds = LAG_MAX.as_secs();
        (self.lag_wait >= LAG_WAIT_MAX)
            .then(|| format!("the replica's lag has stayed above {seconds} s"))
    }

    /// Returns the pause before the next slice.
    #[must_use]
    pub fn pause(&self, interval: Duration) -> Duration {
        let is_failing = !self.failures.is_empty();
        if self.scope.is_some() && is_failing {
            return DEFAULT_CHECK_FAILURE_PAUSE;
        }
        let interval = interval.max(self.failures.took.saturating_mul(FAILURE_PAUSE_FACTOR));
        match (self.is_confirming, self.is_retrying || is_failing) {
            (true, _) => interval.clamp(CONFIRMATION_PAUSE_MIN, RETRY_PAUSE_MAX),
            (false, true) => interval.min(RETRY_PAUSE_MAX),
            (false, false) => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::OPTION_VALUE_BYTES_MAX, lsn::Lsn};

    const HOUR: Duration = Duration::from_hours(1);

    fn slice(tables: &[&str], results: &[(&str, VerifyResult)]) -> Slice {
        let report = |&(name, result): &(&str, _)| TableReport {
            result,
            problem: Some("locked".to_owned()),
            ..TableReport::new(TableName::public(name), Lsn::ZERO)
        };
        Slice {
            tables: tables.iter().copied().map(TableName::public).collect(),
            reports: results.iter().map(report).collect(),
        }
    }

    fn pending(round: &Round, tables: &[&str]) -> Vec<String> {
        let pending = round.pending(slice(tables, &[]).tables, |it| it);
        pending.into_iter().map(|it| it.table).collect()
    }

    #[test]
    fn a_table_that_keeps_failing_is_reported_and_does_not_keep_the_others_from_being_compared() {
        let (mut round, all) = (Round::default(), ["a", "b", "busy"]);
        let first = [("a", VerifyResult::Equal), ("busy", VerifyResult::Unknown)];
        assert_eq!(round.record(&mut slice(&all, &first)), None);
        for _ in 1..TABLE_ATTEMPTS_MAX {
            assert_eq!(pending(&round, &all), ["busy", "b"]);
            assert_eq!(round.pause(HOUR), RETRY_PAUSE_MAX);
            assert_eq!(round.record(&mut slice(&all, &first[1..])), None);
        }
        assert_eq!(pending(&round, &all), ["b"]);
        let end = round.record(&mut slice(&all, &[("b", VerifyResult::Equal)]));
        let expected = RoundEnd {
            different_count: Some(0),
            failure: Some("public.busy: locked".to_owned()),
        };
        assert_eq!(end, Some(expected));
    }

    #[test]
    fn the_default_check_covers_only_its_tables_and_retries_slowly() {
        let (mut round, all) = (
            Round::of_at_risk([TableName::public("b")].into()),
            ["a", "b"],
        );
        assert_eq!(pending(&round, &all), ["b"]);
        assert_eq!(round.failures.record("timeout", Duration::ZERO), None);
        assert_eq!(round.pause(HOUR), DEFAULT_CHECK_FAILURE_PAUSE);
        let end = round.record(&mut slice(&all, &[("b", VerifyResult::Equal)]));
        assert_eq!(end.unwrap().different_count, None);
    }

    #[test]
    fn a_difference_counts_only_if_it_is_found_again_after_a_pause() {
        let (mut round, all) = (Round::default(), ["lasting", "passing"]);
        let mut first = slice(&all, &all.map(|it| (it, VerifyResult::Different)));
        assert!(round.record(&mut first).is_none() && first.reports.is_empty());
        assert_eq!(round.pause(Duration::ZERO), CONFIRMATION_PAUSE_MIN);
        let results = [
            ("lasting", VerifyResult::Different),
            ("passing", VerifyResult::Equal),
        ];
        let mut second = slice(&all, &results);
        assert_eq!(round.record(&mut second).unwrap().different_count, Some(1));
        assert_eq!(second.reports.len(), 2);
    }

    #[test]
    fn a_round_follows_the_tables_that_are_created_and_dropped_meanwhile() {
        let mut round = Round::default();
        round.record(&mut slice(&["old"], &[("old", VerifyResult::Unknown)]));
        let mut first = slice(&["a", "new"], &[("a", VerifyResult::Equal)]);
        assert_eq!(round.record(&mut first), None);
        assert_eq!(round.pause(HOUR), Duration::ZERO);
        round.repeat(&first);
        assert_eq!(pending(&round, &["a", "new"]), ["a", "new"]);
        round.record(&mut first);
        let end = round.record(&mut slice(&["a", "new"], &[("new", VerifyResult::Equal)]));
        assert_eq!(end.unwrap().failure, None);
    }

    #[test]
    fn only_consecutive_failures_cause_a_warning() {
        let mut round = Round::default();
        for _ in 0..2 {
            round.record(&mut slice(&["a"], &[]));
            for _ in 1..FAILURES_MAX {
                assert_eq!(round.failures.record("no slot", Duration::ZERO), None);
            }
        }
        assert_eq!(
            round.failures.record("no slot", Duration::ZERO).unwrap(),
            "no slot"
        );
    }

    #[test]
    fn a_long_wait_for_a_lagging_replica_causes_a_warning() {
        let (mut round, wait) = (Round::default(), Duration::from_mins(10));
        assert_eq!(round.record_lag(wait), None);
        round.record(&mut slice(&["a", "b"], &[("a", VerifyResult::Equal)]));
        assert_eq!(round.record_lag(wait), None);
        let warning = round.record_lag(wait).unwrap();
        assert_eq!(warning, "the replica's lag has stayed above 5 s");
    }

    #[test]
    fn a_slow_failure_lengthens_a_short_pause() {
        let (mut round, second) = (Round::default(), Duration::from_secs(1));
        for (took, pause) in [(0, 1), (2, 12), (300, 60)] {
            round.failures.record("timed out", second * took);
            assert_eq!(round.pause(second), second * pause);
        }
    }

    #[test]
    fn a_round_is_due_one_interval_after_the_last_even_if_the_clock_is_set_back() {
        let minutes = |count: i64| PgTime(count * 60_000_000);
        for (last_end, now, pause) in [
            (None, 0, 0),
            (Some(10), 30, 40),
            (Some(10), 500, 0),
            (Some(500), 10, 60),
        ] {
            let found = pause_before_round(HOUR, last_end.map(minutes), minutes(now));
            assert_eq!(found, Duration::from_mins(pause));
        }
    }

    #[test]
    fn the_longest_failure_fits_into_an_option() {
        let names = Vec::from_iter((0..9).map(|it| format!("{it}{}", "🐘".repeat(2_000))));
        let names = Vec::from_iter(names.iter().map(String::as_str));
        let failed = Vec::from_iter(names.iter().map(|it| (*it, VerifyResult::Unknown)));
        let mut round = Round::default();
        let end = (0..TABLE_ATTEMPTS_MAX).find_map(|_| round.record(&mut slice(&names, &failed)));
        assert!(end.unwrap().failure.unwrap().len() <= OPTION_VALUE_BYTES_MAX);
    }
}
