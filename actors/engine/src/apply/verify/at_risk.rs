//! Decides which tables the row check compares by default, and how often.
//!
//! A table is *at risk* if its rows can differ on a replica although every change was applied, for example because the replica
//! computes a generated column itself.

use std::{collections::BTreeSet, time::Duration};

use super::row_check::{Round, pause_before_round};
use crate::{dump::TableName, excerpt::short_list, lsn::PgTime};

/// A larger table is omitted, because the snapshot of its scan would hold back VACUUM for too long.
pub const TABLE_BYTES_MAX: u64 = 10 << 30;

const INTERVAL_MIN: Duration = Duration::from_hours(1);
const INTERVAL_MAX: Duration = Duration::from_hours(30 * 24);

/// The interval grows by [`INTERVAL_MIN`] for this many bytes, which limits the average load.
const BYTES_PER_INTERVAL: u64 = 1 << 30;

/// Maximum number of omitted tables that are named. Their text must fit into one option of the cluster state.
const NAMED_MAX: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AtRiskTable {
    pub name: TableName,
    pub bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AtRiskSelection {
    compared: BTreeSet<TableName>,
    /// The tables above [`TABLE_BYTES_MAX`].
    oversized: Vec<TableName>,
    /// The pause between two rounds.
    interval: Duration,
}

/// The work until the tables are selected again.
#[derive(Debug)]
pub struct AtRiskStep {
    /// The round that is due.
    pub round: Option<Round>,
    /// The pause after the round, or without a round.
    pub pause: Duration,
}

impl AtRiskSelection {
    #[must_use]
    pub fn of(tables: Vec<AtRiskTable>) -> Self {
        let (compared, oversized): (Vec<_>, Vec<_>) = tables
            .into_iter()
            .partition(|table| table.bytes <= TABLE_BYTES_MAX);
        let bytes: u64 = compared.iter().map(|table| table.bytes).sum();
        let factor = u32::try_from(bytes.div_ceil(BYTES_PER_INTERVAL)).unwrap_or(u32::MAX);
        Self {
            compared: compared.into_iter().map(|table| table.name).collect(),
            oversized: oversized.into_iter().map(|table| table.name).collect(),
            interval: (INTERVAL_MIN * factor).clamp(INTERVAL_MIN, INTERVAL_MAX),
        }
    }

    /// Returns whether no table is compared.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.compared.is_empty()
    }

    /// Names the tables that are too large to compare.
    #[must_use]
    pub fn omitted(&self) -> Option<String> {
        (!self.oversized.is_empty()).then(|| short_list(&self.oversized, NAMED_MAX, ", "))
    }

    /// `last_end` is the end of the latest round. A wait is cut short, because a changed selection can be due earlier.
    #[must_use]
    pub fn step(self, last_end: Option<PgTime>, now: PgTime) -> AtRiskStep {
        let due_in = pause_before_round(self.interval, last_end, now);
        let (round, pause) = if self.is_empty() {
            (None, INTERVAL_MIN)
        } else if due_in.is_zero() {
            (Some(Round::of_at_risk(self.compared)), self.interval)
        } else {
            (None, due_in.min(INTERVAL_MIN))
        };
        AtRiskStep { round, pause }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selection(sizes: &[u64]) -> AtRiskSelection {
        let tables = sizes.iter().enumerate().map(|(index, bytes)| AtRiskTable {
            name: TableName::public(&format!("t{index}")),
            bytes: *bytes,
        });
        AtRiskSelection::of(tables.collect())
    }

    #[test]
    fn the_interval_is_an_hour_for_each_gibibyte_within_its_limits() {
        for (sizes, hours) in [
            (&[][..], 1),
            (&[8192], 1),
            (&[1 << 30, 1], 2),
            (&[TABLE_BYTES_MAX; 100], 30 * 24),
        ] {
            assert_eq!(selection(sizes).interval, Duration::from_hours(hours));
        }
    }

    #[test]
    fn an_oversized_table_is_named_and_does_not_delay_the_others() {
        let expected = AtRiskSelection {
            compared: [TableName::public("t1")].into(),
            oversized: vec![TableName::public("t0")],
            interval: INTERVAL_MIN,
        };
        assert_eq!(selection(&[TABLE_BYTES_MAX + 1, 8192]), expected);
        assert_eq!(expected.omitted().unwrap(), "public.t0");
        assert_eq!(selection(&[TABLE_BYTES_MAX]).omitted(), None);
    }

    #[test]
    fn a_round_runs_when_it_is_due_and_the_tables_are_selected_again_every_hour_until_then() {
        let minutes = |count: i64| PgTime(count * 60_000_000);
        for (sizes, last_end, now, has_round, pause) in [
            (&[][..], None, 0, false, 60),
            (&[TABLE_BYTES_MAX + 1], None, 0, false, 60),
            (&[3 << 30], None, 0, true, 180),
            (&[3 << 30], Some(0), 10, false, 60),
            (&[3 << 30], Some(0), 170, false, 10),
            (&[3 << 30], Some(0), 180, true, 180),
        ] {
            let step = selection(sizes).step(last_end.map(minutes), minutes(now));
            let expected = (has_round, Duration::from_mins(pause));
            assert_eq!((step.round.is_some(), step.pause), expected, "{now}");
        }
    }
}
