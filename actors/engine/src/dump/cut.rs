//! Splits a table's requested pages into dump ranges.
//!
//! Ranges have a target size in bytes. The page count for that size is first estimated from the
//! catalog, then corrected from the bytes actually delivered. A fast dump gets larger ranges
//! ([`stretch`]).
//!
//! The last range of a whole table is open-ended, so that rows appended later are read too. An
//! empty table is one such range. Explicit page ranges are assigned unchanged.
//!
//! # Invariants
//!
//! - Every page of a whole table is in exactly one range.
//! - Each explicit range is returned once, unless it is already finished.

use std::time::Duration;

use super::{PageRange, PageSet};
use crate::{
    cluster::{DumpOptions, DumpTable},
    delivery::splice::RANGES_OPEN_MAX,
};

/// Maximum factor by which delivered bytes may correct the catalog's estimate. A bloated or
/// half-empty start is not representative of the whole table.
const CORRECTION_MAX: u64 = 8;

/// Minimum finished pages before the delivered bytes are used to correct the estimate.
const SAMPLE_PAGES_MIN: u64 = 16;

/// Minimum allowance for a table's growth during a dump, however small the table: 8 MiB.
const GROWTH_PAGES_MIN: u32 = 1_024;

/// The highest page number for external readers, which use signed 32-bit numbers and must also
/// represent the following page. Corresponds to a 16 TiB table.
const FOREIGN_PAGE_MAX: u32 = i32::MAX.cast_unsigned() - 1;

/// Assumed bytes per page when the table had no pages at planning time.
const PAGE_BYTES: u64 = 8_192;

/// Target upper bound for a range's duration, from assignment to its last acknowledgement. This
/// bounds the work lost on a retry, and how long the range delays its consumer's changes.
pub const RANGE_TIME: Duration = Duration::from_millis(500);

/// Maximum multiple of the default range size, which gives 256 MiB. At that size, the few
/// milliseconds needed to open a range are negligible at any speed.
pub const STRETCH_MAX: u32 = 8;

/// Produces the ranges for one generation of one table.
#[derive(Debug, Default)]
pub struct Cutter {
    /// For a whole table: the pages that are already assigned or finished.
    taken: PageSet,
    /// For explicit ranges: the index of the next range to consider.
    next_index: usize,
    /// Explicit ranges to skip. Each entry skips one occurrence.
    skipped: Vec<PageRange>,
}

impl Cutter {
    /// Creates a cutter that skips the finished pages.
    #[must_use]
    pub fn new(table: &DumpTable) -> Self {
        Self {
            taken: table.done.clone(),
            next_index: 0,
            skipped: Vec::new(),
        }
    }

    /// Skips a range that is already being read.
    pub fn skip(&mut self, table: &DumpTable, pages: PageRange) {
        match table.wanted.ranges() {
            None => drop(self.taken.insert(pages)),
            Some(_) => self.skipped.push(pages),
        }
    }

    /// Skips the pages that have finished since this cutter was created, including ranges that another cutter produced.
    pub fn skip_done(&mut self, table: &DumpTable) {
        if table.wanted.ranges().is_none() {
            self.taken.insert_all(&table.done);
        }
    }

    /// Returns the next range, or `None` if no pages remain.
    pub fn next(&mut self, table: &DumpTable, range_bytes: u64) -> Option<PageRange> {
        match table.wanted.ranges() {
            None => self.next_of_whole(table, range_bytes),
            Some(ranges) => loop {
                let pages = *ranges.get(self.next_index)?;
                self.next_index += 1;
                let left_out = self.skipped.iter().position(|known| *known == pages);
                if let Some(index) = left_out {
                    self.skipped.swap_remove(index);
                } else if !table.done.contains(pages) {
                    return Some(pages);
                }
            },
        }
    }

    #[must_use]
    pub fn has_next(&self, table: &DumpTable) -> bool {
        match table.wanted.ranges() {
            None => self.taken.first_gap(0).is_some(),
            Some(ranges) => {
                let mut left_out = self.skipped.clone();
                let mut rest = ranges.get(self.next_index..).unwrap_or_default().iter();
                rest.any(|pages| {
                    let known = left_out.iter().position(|known| known == pages);
                    known.map(|index| left_out.swap_remove(index)).is_none()
                        && !table.done.contains(*pages)
                })
            }
        }
    }

    fn next_of_whole(&mut self, table: &DumpTable, range_bytes: u64) -> Option<PageRange> {
        let gap = self.taken.first_gap(0)?;
        let count = page_count(table, range_bytes);
        let last = gap.first.saturating_add(count - 1);
        // Include a remainder that is too small to justify its own snapshot.
        let rest = u64::from(table.layout.pages_end).saturating_sub(u64::from(last) + 1);
        let is_last = rest <= u64::from(count / 4);
        let range = PageRange {
            first: gap.first,
            last: if is_last {
                gap.last
            } else {
                last.min(gap.last)
            },
        };
        self.taken.insert(range);
        Some(range)
    }
}

/// Gives an open-ended range a finite last page, which every reader can represent and scan to.
///
/// The range ends at twice the planned page count plus `GROWTH_PAGES_MIN`. Rows beyond that were
/// written after planning, so they arrive as changes.
#[must_use]
pub fn with_end(table: &DumpTable, pages: PageRange) -> PageRange {
    if pages.last != PageRange::OPEN {
        return pages;
    }
    let pages_end = table.layout.pages_end;
    let last = pages_end.saturating_mul(2).saturating_add(GROWTH_PAGES_MIN);
    let last = last.min(FOREIGN_PAGE_MAX).max(pages.first);
    PageRange { last, ..pages }
}

/// Returns the range size in bytes before stretching.
///
/// The rows of all open ranges, and their consumer's changes, wait in fixed-size buffers until they
/// are delivered. Ranges therefore shrink as parallelism grows, so that together they equal two
/// default-size ranges. An explicitly configured size is used unchanged.
#[must_use]
pub fn base_bytes(options: &DumpOptions) -> u64 {
    if options.range_bytes != DumpOptions::DEFAULT_RANGE_BYTES {
        return options.range_bytes;
    }
    let parallel = u64::from(options.parallel.clamp(2, RANGES_OPEN_MAX));
    DumpOptions::DEFAULT_RANGE_BYTES * 2 / parallel
}

/// Returns the size multiplier for the next ranges, after a range with multiplier `stretch` took
/// `took`. It doubles below half of [`RANGE_TIME`] and halves above [`RANGE_TIME`].
///
/// The multiplier stays 1 in three cases:
///
/// - The range size was set explicitly.
/// - A rate limit or cool-down is set, which needs small steps.
/// - More than two ranges run in parallel, which already hides the cost of opening a range.
#[must_use]
pub fn stretch(options: &DumpOptions, stretch: u32, took: Duration) -> u32 {
    let is_default = options.range_bytes == DumpOptions::DEFAULT_RANGE_BYTES;
    let wants_small = options.parallel > DumpOptions::DEFAULT_PARALLEL
        || options.rate_bytes_per_second.is_some()
        || !options.cool_down.is_zero();
    if !is_default || wants_small {
        1
    } else if took < RANGE_TIME / 2 {
        stretch.saturating_mul(2).min(STRETCH_MAX)
    } else if took > RANGE_TIME {
        (stretch / 2).max(1)
    } else {
        stretch
    }
}

/// Estimates the bytes in a page range. Pages past the table's planned end count as empty.
#[must_use]
pub fn estimate_bytes(table: &DumpTable, pages: PageRange) -> u64 {
    let end = u64::from(pages.last)
        .saturating_add(1)
        .min(u64::from(table.layout.pages_end));
    let count = end.saturating_sub(u64::from(pages.first));
    count.saturating_mul(bytes_per_page(table))
}

/// Estimates the bytes in the requested pages that are not finished.
#[must_use]
pub fn estimate_bytes_left(table: &DumpTable) -> u64 {
    let (done, total) = page_counts(table);
    total
        .saturating_sub(done)
        .saturating_mul(bytes_per_page(table))
}

/// Returns the numbers of finished and requested pages, up to the table's planned end.
#[must_use]
pub fn page_counts(table: &DumpTable) -> (u64, u64) {
    let end = table.layout.pages_end;
    let total = match table.wanted.ranges() {
        None => u64::from(end),
        Some(ranges) => {
            let mut wanted = PageSet::new();
            for pages in ranges {
                wanted.insert(*pages);
            }
            wanted.count_below(end)
        }
    };
    (table.done.count_below(end), total)
}

/// Returns the number of pages in a range of `range_bytes`, at least one.
fn page_count(table: &DumpTable, range_bytes: u64) -> u32 {
    let count = range_bytes / bytes_per_page(table);
    u32::try_from(count).unwrap_or(u32::MAX).max(1)
}

fn bytes_per_page(table: &DumpTable) -> u64 {
    let planned = match table.layout.pages_end {
        0 => PAGE_BYTES,
        pages => (table.layout.bytes / u64::from(pages)).max(1),
    };
    let seen_pages = table.done.count_below(table.layout.pages_end);
    if seen_pages < SAMPLE_PAGES_MIN {
        return planned;
    }
    let least = (planned / CORRECTION_MAX).max(1);
    let most = planned.saturating_mul(CORRECTION_MAX);
    (table.bytes / seen_pages).clamp(least, most)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{super::schedule::fixtures::table, *};
    use crate::cluster::PageSelection;

    const MIB: u64 = 1 << 20;

    fn cut_all(table: &DumpTable, range_bytes: u64) -> Vec<(u32, u32)> {
        let mut cutter = Cutter::new(table);
        let mut ranges = Vec::new();
        while cutter.has_next(table) {
            let range = cutter.next(table, range_bytes).unwrap();
            ranges.push((range.first, range.last));
        }
        assert_eq!(cutter.next(table, range_bytes), None);
        ranges
    }

    fn finish(table: &mut DumpTable, first: u32, last: u32, bytes: u64) {
        table.done.insert(PageRange { first, last });
        table.bytes += bytes;
    }

    #[test]
    fn ranges_have_the_target_size_and_the_last_is_open_ended() {
        const END: u32 = u32::MAX;
        for (pages_end, ranges) in [
            (0, vec![(0, END)]),
            (1, vec![(0, END)]),
            (128, vec![(0, END)]),
            (160, vec![(0, END)]),
            (161, vec![(0, 127), (128, END)]),
            (288, vec![(0, 127), (128, END)]),
            (300, vec![(0, 127), (128, 255), (256, END)]),
            (400, vec![(0, 127), (128, 255), (256, END)]),
        ] {
            assert_eq!(cut_all(&table(pages_end), MIB), ranges, "{pages_end} pages");
        }
    }

    #[test]
    fn an_open_ended_range_is_bounded_past_the_end_of_the_table() {
        const OPEN: u32 = PageRange::OPEN;
        for (pages_end, first, last, given) in [
            (0, 0, OPEN, 1_024),
            (100, 0, OPEN, 1_224),
            (100, 64, OPEN, 1_224),
            (100, 10, 19, 19),
            (100, 10, 5_000_000, 5_000_000),
            (100, 5_000, OPEN, 5_000),
            (3_000_000_000, 2_000_000_000, OPEN, 2_147_483_646),
            (u32::MAX, u32::MAX, OPEN, OPEN),
        ] {
            let pages = with_end(&table(pages_end), PageRange { first, last });
            assert_eq!(
                (pages.first, pages.last),
                (first, given),
                "{pages_end} pages"
            );
        }
    }

    #[test]
    fn fast_ranges_grow_and_slow_ones_shrink_within_limits() {
        let options = DumpOptions::default();
        let millis = Duration::from_millis;
        for (before, took, after) in [
            (1, 80, 2),
            (4, 249, 8),
            (8, 0, 8),
            (4, 250, 4),
            (4, 500, 4),
            (4, 501, 2),
            (1, 60_000, 1),
        ] {
            assert_eq!(
                stretch(&options, before, millis(took)),
                after,
                "{before} {took}"
            );
        }
        let requested = DumpOptions {
            range_bytes: DumpOptions::DEFAULT_RANGE_BYTES + 1,
            ..DumpOptions::default()
        };
        let limited = DumpOptions {
            rate_bytes_per_second: Some(1 << 30),
            ..DumpOptions::default()
        };
        let paused = DumpOptions {
            cool_down: millis(1),
            ..DumpOptions::default()
        };
        for options in [requested, limited, paused] {
            assert_eq!(stretch(&options, 4, millis(1)), 1);
        }
    }

    #[test]
    fn wide_rows_shorten_ranges_to_a_minimum_of_one_page() {
        let mut wide = table(10);
        wide.layout.bytes = 10 * MIB;
        assert_eq!(cut_all(&wide, MIB).len(), 10);
        wide.layout.bytes = 100_000 * MIB;
        assert_eq!(cut_all(&wide, MIB).len(), 10);
    }

    #[test]
    fn delivered_bytes_adjust_the_range_size_within_limits() {
        for (bytes_seen, next) in [
            (128 * 8_192, 128),
            (128 * 16_384, 64),
            (128 * 4_096, 256),
            (0, 1_024),
            (128 * MIB, 16),
        ] {
            let mut table = table(100_000);
            finish(&mut table, 0, 127, bytes_seen);
            let range = Cutter::new(&table).next(&table, MIB).unwrap();
            assert_eq!(range.last - range.first + 1, next, "{bytes_seen} bytes");
        }
    }

    #[test]
    fn finished_pages_are_left_out() {
        let mut table = table(1_000);
        finish(&mut table, 0, 99, 100 * 8_192);
        finish(&mut table, 150, 899, 750 * 8_192);
        assert_eq!(cut_all(&table, MIB), [(100, 149), (900, u32::MAX)]);
    }

    #[test]
    fn explicit_ranges_are_returned_unchanged() {
        let mut table = table(1_000);
        let given =
            [(0, 9), (5, 14), (990, 2_000), (0, 9)].map(|(first, last)| PageRange { first, last });
        table.wanted = PageSelection::Ranges(given.to_vec());
        let cut = cut_all(&table, 1);
        assert_eq!(cut, given.map(|pages| (pages.first, pages.last)));
        finish(&mut table, 5, 14, 0);
        assert_eq!(cut_all(&table, 1), [(0, 9), (990, 2_000), (0, 9)]);
        finish(&mut table, 0, 4, 0);
        assert_eq!(cut_all(&table, 1), [(990, 2_000)]);
    }

    #[test]
    fn ranges_in_progress_are_skipped() {
        let pages = |first, last| PageRange { first, last };
        let mut table = table(1_000);
        let mut cutter = Cutter::new(&table);
        cutter.skip(&table, pages(0, 127));
        assert_eq!(cutter.next(&table, MIB), Some(pages(128, 255)));

        table.wanted = PageSelection::Ranges(vec![pages(0, 9), pages(0, 9), pages(10, 19)]);
        let mut cutter = Cutter::new(&table);
        cutter.skip(&table, pages(0, 9));
        cutter.skip(&table, pages(10, 19));
        assert!(cutter.has_next(&table));
        assert_eq!(cutter.next(&table, MIB), Some(pages(0, 9)));
        assert!(!cutter.has_next(&table));
        assert_eq!(cutter.next(&table, MIB), None);
    }

    proptest! {
        #[test]
        fn every_page_is_cut_exactly_once(
            pages_end in 0_u32..3_000,
            done in proptest::collection::vec((0_u32..3_500, 0_u32..300), 0..8),
            range_bytes in 1_u64..4 * MIB,
        ) {
            let mut table = table(pages_end);
            for (first, length) in done {
                finish(&mut table, first, first + length, u64::from(length) * 5_000);
            }
            let mut cutter = Cutter::new(&table);
            let mut covered = table.done.clone();
            while let Some(range) = cutter.next(&table, range_bytes) {
                prop_assert!(range.first <= range.last);
                let before = covered.count_below(u32::MAX);
                covered.insert(range);
                let added = covered.count_below(u32::MAX) - before;
                let length = u64::from(range.last).min(u64::from(u32::MAX) - 1) + 1 - u64::from(range.first);
                prop_assert_eq!(added, length, "{:?} overlaps", range);
            }
            prop_assert!(covered.contains(PageRange::ALL));
        }
    }
}
