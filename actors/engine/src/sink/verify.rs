//! Compares the rows of one table in a sink's target with those of the source, in bounded memory.
//!
//! Both sides are given in the target's encoding, in any order. A first scan sums the rows of each
//! range of key hashes. If some sums differ, a second scan holds the target's keys in those ranges,
//! and looks up the source's rows among them.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{DefaultHasher, Hash, Hasher as _},
};

use pgcapture_values::text;

use super::event::Row;
use crate::apply::verify::{
    Checksums, Difference, KEY_CHARS_MAX, RANGE_BITS, TableReport, VerifyResult,
};

/// Limits the keys that a [`Search`] holds. It holds at least those of one range.
pub const HELD_BYTES_MAX: usize = 64 << 20;

/// The approximate memory of a held key, without its bytes.
const HELD_OVERHEAD_BYTES: usize = 64;

/// A row in the target's encoding.
#[derive(Clone, Copy, Debug, Hash)]
pub struct StoredRow<'a> {
    /// Empty for a row of the source whose key the target cannot hold.
    pub key: &'a [u8],
    /// The other columns. `None` for a row of the source that the target cannot hold.
    pub values: Option<&'a [u8]>,
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl StoredRow<'_> {
    fn range(&self) -> i64 {
        hash(self.key).cast_signed() >> (u64::BITS - RANGE_BITS)
    }

    /// Adds the row to the checksums of its side.
    pub fn add_to(&self, checksums: &mut Checksums) {
        let (count, sum) = checksums.0.entry(self.range()).or_default();
        *count += 1;
        *sum += i128::from(hash(self));
    }
}

/// Finds the differing keys. It needs all rows of the target, and then all rows of the source.
#[derive(Debug)]
pub struct Search {
    /// For each range that is searched, the hashes of the target's unmatched rows by key.
    ranges: BTreeMap<i64, HashMap<Box<[u8]>, u64>>,
    differing_count: usize,
    held_bytes: usize,
    held_bytes_max: usize,
}

impl Search {
    /// Records the outcome of the first scan in `report`. Returns `None` if the table is equal.
    #[must_use]
    pub fn new(
        source: &Checksums,
        target: &Checksums,
        held_bytes_max: usize,
        report: &mut TableReport,
    ) -> Option<Self> {
        (report.source_rows, report.replica_rows) = (source.row_count(), target.row_count());
        let ranges = source.differing(target);
        if ranges.is_empty() {
            report.result = VerifyResult::Equal;
            return None;
        }
        report.result = VerifyResult::Different;
        Some(Self {
            differing_count: ranges.len(),
            ranges: ranges.into_iter().map(|it| (it, HashMap::new())).collect(),
            held_bytes: 0,
            held_bytes_max,
        })
    }

    /// Adds a row of the target. Ranges whose keys exceed the limit are not searched.
    pub fn add_target(&mut self, row: StoredRow<'_>) {
        let Some(held) = self.ranges.get_mut(&row.range()) else {
            return;
        };
        held.insert(row.key.into(), hash(row));
        self.held_bytes += row.key.len() + HELD_OVERHEAD_BYTES;
        while self.held_bytes > self.held_bytes_max
            && self.ranges.len() > 1
            && let Some((_, dropped)) = self.ranges.pop_last()
        {
            let sizes = dropped.keys().map(|key| key.len() + HELD_OVERHEAD_BYTES);
            self.held_bytes -= sizes.sum::<usize>();
        }
    }

    /// Returns how the target differs from a row of the source, if its range is searched.
    pub fn match_source(&mut self, row: StoredRow<'_>) -> Option<Difference> {
        match self.ranges.get_mut(&row.range())?.remove(row.key) {
            None => Some(Difference::Missing),
            Some(stored) => (stored != hash(row)).then_some(Difference::Changed),
        }
    }

    /// Returns the keys that only the target has.
    pub fn extra_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.ranges.values().flat_map(HashMap::keys).map(|it| &**it)
    }

    /// Returns a note for the report if some differing ranges were not searched.
    #[must_use]
    pub fn limitation(&self) -> Option<String> {
        let (searched, all) = (self.ranges.len(), self.differing_count);
        (searched < all).then(|| {
            format!(
                "more rows differ: the counts cover {searched} of {all} differing ranges of keys"
            )
        })
    }
}

/// Formats a key as PostgreSQL does: `(id)=(7)`. Long names and values are cut.
pub fn format_key<'a>(columns: impl Iterator<Item = (&'a str, String)>) -> String {
    let (names, values): (Vec<_>, Vec<_>) = columns.unzip();
    let cut = |text: String| String::from_iter(text.chars().take(KEY_CHARS_MAX));
    format!("({})=({})", cut(names.join(",")), cut(values.join(",")))
}

/// Formats the key of a row, after masking.
#[must_use]
pub fn key_of(row: &Row) -> String {
    let table = &row.table;
    format_key(table.key.iter().filter_map(|index| {
        let (column, mut out) = (table.columns.get(*index)?, String::new());
        let value = table.value(column, row.cells().get(*index)?)?;
        text::write(&table.types, value, &mut out);
        Some((column.name.as_str(), out))
    }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{dump::TableName, lsn::Lsn};

    type Rows = BTreeMap<[u8; 2], [u8; 1]>;

    fn stored(rows: &Rows) -> impl Iterator<Item = StoredRow<'_>> {
        rows.iter().map(|(key, values)| StoredRow {
            key,
            values: Some(values),
        })
    }

    fn compare(source: &Rows, target: &Rows, held_bytes_max: usize) -> TableReport {
        let [source_sums, target_sums] = [source, target].map(|rows| {
            let mut sums = Checksums::default();
            stored(rows).for_each(|row| row.add_to(&mut sums));
            sums
        });
        let name = TableName {
            schema: "public".to_owned(),
            table: "t".to_owned(),
        };
        let mut report = TableReport::new(name, Lsn(1));
        let search = Search::new(&source_sums, &target_sums, held_bytes_max, &mut report);
        let Some(mut search) = search else {
            return report;
        };
        stored(target).for_each(|row| search.add_target(row));
        assert!(search.held_bytes <= held_bytes_max || search.ranges.len() == 1);
        for difference in stored(source).filter_map(|row| search.match_source(row)) {
            report.record(difference, String::new);
        }
        report.extra = search.extra_keys().count() as u64;
        report.problem = search.limitation();
        report
    }

    fn rows() -> impl Strategy<Value = Rows> {
        prop::collection::btree_map([0..3_u8, 0..3_u8], prop::array::uniform1(0..2_u8), 0..6)
    }

    proptest! {
        #[test]
        fn every_differing_row_is_counted(source in rows(), target in rows()) {
            let only = |one: &Rows, other: &Rows| one.keys().filter(|it| !other.contains_key(*it)).count() as u64;
            let changed = source.iter().filter(|(key, it)| target.get(*key).is_some_and(|other| other != *it));
            let report = compare(&source, &target, HELD_BYTES_MAX);
            prop_assert_eq!(report.result == VerifyResult::Equal, source == target);
            prop_assert_eq!(
                (report.missing, report.extra, report.changed, report.problem),
                (only(&source, &target), only(&target, &source), changed.count() as u64, None)
            );
            prop_assert_eq!(compare(&source, &source, 0).result, VerifyResult::Equal);
        }
    }

    #[test]
    fn a_search_that_exceeds_its_memory_reports_partial_counts_and_no_false_difference() {
        let table = |value| Rows::from_iter((0..20_000_u16).map(|it| (it.to_be_bytes(), [value])));
        let report = compare(&table(0), &table(1), 10_000);
        assert_eq!(report.result, VerifyResult::Different);
        assert_eq!((report.missing, report.extra), (0, 0));
        assert!((1..200).contains(&report.changed), "{report:?}");
        assert!(report.problem.unwrap().starts_with("more rows differ"));
    }
}
