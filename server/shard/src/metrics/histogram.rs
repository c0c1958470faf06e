//! A latency histogram with fixed buckets, for use by one thread.

/// The inclusive upper bounds of the buckets, microseconds. One more bucket holds the longer durations.
pub const BOUNDS_US: [u64; 18] = [
    25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000,
];

/// Counts durations in the buckets of [`BOUNDS_US`].
///
/// ```
/// let mut histogram = ringkv_shard::metrics::Histogram::default();
/// histogram.record(40_000, 3);
/// assert_eq!((histogram.counts[1], histogram.count(), histogram.sum_us), (3, 3, 120));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    /// The observations of each bucket. The counts are not cumulative.
    pub counts: [u64; BOUNDS_US.len() + 1],
    /// The sum of all observations, microseconds.
    pub sum_us: u64,
}

impl Histogram {
    /// Adds `count` observations of `duration_ns`, rounded to the nearest microsecond.
    pub fn record(&mut self, duration_ns: u64, count: u64) {
        let duration_us = duration_ns.saturating_add(500) / 1_000;
        self.counts[BOUNDS_US.partition_point(|&bound| bound < duration_us)] += count;
        self.sum_us = self.sum_us.saturating_add(duration_us.saturating_mul(count));
    }

    /// Returns the number of observations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Adds the observations that another histogram has made between its states `old` and `new`.
    pub(super) fn add_growth(&mut self, old: &Histogram, new: &Histogram) {
        super::add_growth(&mut self.counts, &old.counts, &new.counts);
        self.sum_us = self.sum_us.saturating_add(new.sum_us.saturating_sub(old.sum_us));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive_and_the_last_bucket_takes_the_rest() {
        assert!(BOUNDS_US.is_sorted());
        let mut histogram = Histogram::default();
        for bound_us in BOUNDS_US {
            histogram.record(bound_us * 1_000, 1);
            histogram.record((bound_us + 1) * 1_000, 1);
        }
        histogram.record(0, 1);
        assert_eq!(histogram.sum_us, 2 * BOUNDS_US.iter().sum::<u64>() + 18);
        histogram.record(u64::MAX, 1);
        assert_eq!((histogram.counts, histogram.count()), ([2; 19], 38));
    }
}
