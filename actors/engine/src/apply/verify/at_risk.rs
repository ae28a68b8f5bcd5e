//! Decides which tables the row check compares by default, and how often.
//!
//! A table is *at risk* if its rows can differ on a replica although every change was applied, for example because the replica
//! computes a generated column itself.

use std::{collections::BTreeSet, time::Duration};

use crate::dump::TableName;

/// A larger table is omitted, because the snapshot of its scan would hold back VACUUM for too long.
pub const TABLE_BYTES_MAX: u64 = 10 << 30;

pub const INTERVAL_MIN: Duration = Duration::from_hours(1);
const INTERVAL_MAX: Duration = Duration::from_hours(30 * 24);

/// The interval grows by [`INTERVAL_MIN`] for this many bytes, which limits the average load.
const BYTES_PER_INTERVAL: u64 = 1 << 30;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AtRiskTable {
    pub name: TableName,
    pub bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AtRiskSelection {
    pub compared: BTreeSet<TableName>,
    /// The tables above [`TABLE_BYTES_MAX`].
    pub oversized: Vec<TableName>,
    /// The pause between two rounds.
    pub interval: Duration,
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
    }
}
