//! A minimal histogram with power-of-two buckets that replaces openraft's `base2histogram`
//! dependency.
//!
//! openraft records its batch sizes for statistics that pgcapture never reads. The original crate
//! keeps 26 MiB of tables for that in every process, more than the rest of an idle node uses. This
//! crate has the same name and the interface that openraft uses, and needs 520 bytes per histogram.

use std::{fmt, marker::PhantomData};

/// The number of buckets: one for zero and one for each number of significant bits.
const BUCKETS: usize = u64::BITS as usize + 1;

/// Counts of recorded values by bucket. `T` is the type of associated data, which is unused here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    counts: [u64; BUCKETS],
    data: PhantomData<T>,
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Histogram<T> {
    #[must_use]
    pub const fn new() -> Self {
        Self {
            counts: [0; BUCKETS],
            data: PhantomData,
        }
    }

    /// Records one value.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records a value `times` times.
    pub fn record_n(&mut self, value: u64, times: u64) {
        let bits = u64::BITS - value.leading_zeros();
        let place = usize::try_from(bits).unwrap_or_default();
        if let Some(count) = self.counts.get_mut(place) {
            *count = count.saturating_add(times);
        }
    }

    /// Returns the number of recorded values.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the percentiles, each rounded down to a power of two.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats {
            samples: self.total(),
            p0_1: self.permille(1),
            p1: self.permille(10),
            p5: self.permille(50),
            p10: self.permille(100),
            p50: self.permille(500),
            p90: self.permille(900),
            p99: self.permille(990),
            p99_9: self.permille(999),
        }
    }

    fn permille(&self, permille: u64) -> u64 {
        let wanted = self.total().saturating_mul(permille).div_ceil(1_000);
        let mut seen = 0;
        let place = self.counts.iter().position(|count| {
            seen += count;
            seen >= wanted.max(1)
        });
        match place {
            None | Some(0) => 0,
            Some(bits) => 1 << (bits - 1),
        }
    }
}

/// The percentiles of a histogram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PercentileStats {
    /// The number of recorded values.
    pub samples: u64,
    /// The 0.1st percentile.
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    /// The 99.9th percentile.
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            samples,
            p50,
            p90,
            p99,
            ..
        } = self;
        write!(f, "{samples} values, p50 {p50}, p90 {p90}, p99 {p99}")
    }
}

/// A list of named histograms for display.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart {
    named: Vec<(&'static str, PercentileStats)>,
}

impl AsciiChart {
    #[must_use]
    pub const fn new() -> Self {
        Self { named: Vec::new() }
    }

    /// Adds a named histogram.
    #[must_use]
    pub fn add(mut self, name: &'static str, histogram: Histogram) -> Self {
        self.named.push((name, histogram.percentile_stats()));
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, stats) in &self.named {
            writeln!(f, "{name}: {stats}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_bucketed_by_magnitude() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!(histogram.percentile_stats().p99, 0);
        for value in [0, 1, 2, 3, 4, u64::MAX] {
            histogram.record(value);
        }
        let stats = histogram.percentile_stats();
        assert_eq!((stats.samples, histogram.total()), (6, 6));
        assert_eq!((stats.p0_1, stats.p50, stats.p99), (0, 2, 1 << 63));
        let chart = AsciiChart::new().add("sizes", histogram);
        assert_eq!(chart.to_string(), format!("sizes: {stats}\n"));
    }

    #[test]
    fn a_histogram_takes_at_most_520_bytes() {
        assert!(size_of::<Histogram>() <= 520);
    }
}
