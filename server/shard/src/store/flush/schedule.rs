//! Staggered flushes: spreads the flushes of a store's trees evenly over the WAL's retention.
//!
//! The goal is that no tree still pins a segment when the WAL needs to recycle it. Flushing many trees at once would
//! stall requests, and their compactions would then coincide too. The schedule counts WAL bytes instead of time, so it
//! works at any write rate.

/// Decides when trees are flushed. A tree's *age* is the growth of the WAL since the tree's oldest unflushed entry,
/// bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct FlushSchedule {
    /// Younger trees are not flushed for the WAL's sake, because their memtables may still be small. 50% of the maximum
    /// age.
    pub(super) min_age_bytes: u64,
    /// The age by which a flush should have started. 87.5% of the maximum age.
    target_age_bytes: u64,
    /// The age at which a tree may pin a segment that the WAL needs to recycle.
    max_age_bytes: u64,
    trees: u64,
}

impl FlushSchedule {
    /// Creates the schedule for `trees` trees. Returns `None` if the retention is less than one segment, because no
    /// flush can release the active segment.
    pub(super) fn new(retention_bytes: u64, segment_bytes: u64, trees: usize) -> Option<FlushSchedule> {
        // The WAL retains whole segments only.
        let max_age_bytes = retention_bytes - retention_bytes % segment_bytes.max(1);
        let min_age_bytes = max_age_bytes / 2;
        let target_age_bytes = max_age_bytes / 8 * 7;
        (max_age_bytes > 0).then_some(FlushSchedule {
            min_age_bytes,
            target_age_bytes,
            max_age_bytes,
            trees: trees.max(1) as u64,
        })
    }

    /// Returns whether the next flush should start, `since_bytes` after the previous one. It should if, at this
    /// spacing, some tree would reach the target age before its flush. `ages` is sorted oldest first.
    pub(super) fn is_due(&self, ages: &[u64], since_bytes: u64) -> bool {
        let spacing_bytes = since_bytes.min(self.target_age_bytes / self.trees).max(self.min_spacing_bytes());
        max_age_at_flush(ages, spacing_bytes) >= self.target_age_bytes
    }

    /// Returns the flush lag: 0 if all flushes can start on time, 1 or more if some tree will reach the maximum age.
    pub(super) fn flush_lag(&self, ages: &[u64]) -> f64 {
        let late_bytes = max_age_at_flush(ages, self.min_spacing_bytes()).saturating_sub(self.target_age_bytes);
        late_bytes as f64 / (self.max_age_bytes - self.target_age_bytes).max(1) as f64
    }

    /// Returns the spacing of flushes when all trees have the same age, as in a new store.
    fn min_spacing_bytes(&self) -> u64 {
        self.target_age_bytes.saturating_sub(self.min_age_bytes) / self.trees
    }
}

/// Returns the highest age of any tree at its flush, if the first flush starts now and the others follow every
/// `spacing_bytes`.
fn max_age_at_flush(ages: &[u64], spacing_bytes: u64) -> u64 {
    ages.iter()
        .zip(0..)
        .map(|(age, before)| age.saturating_add(spacing_bytes.saturating_mul(before)))
        .max()
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_storage::throttle::background_cpu_share;
    use std::collections::VecDeque;

    const MIB: u64 = 1 << 20;
    const SEGMENT: u64 = 32 * MIB;
    const TREES: usize = 16;
    const STEP: u64 = MIB / 8;

    /// Returns the WAL positions at which flushes start, and the largest CPU share that a flush received.
    ///
    /// All trees receive writes continuously. At a share of 1, the WAL grows by `work_bytes` during one flush.
    fn simulate_flushes(retention: u64, work_bytes: u64) -> (Vec<u64>, f64) {
        let schedule = FlushSchedule::new(retention, SEGMENT, TREES).expect("the retention is at least one segment");
        let mut pins = VecDeque::from([0; TREES]);
        let mut starts = vec![0];
        let mut left = 0.0;
        let mut max_share = 0.0_f64;
        for wal_end in (0..10 * retention).step_by(STEP as usize) {
            assert!(
                pins[0] / SEGMENT + retention / SEGMENT >= wal_end / SEGMENT,
                "a tree pins a segment at WAL position {wal_end} with retention {retention}"
            );
            let ages = pins.iter().map(|pin| wal_end - pin).collect::<Vec<_>>();
            let last = starts[starts.len() - 1];
            if left > 0.0 {
                let share = background_cpu_share(0.0, 0.0, schedule.flush_lag(&ages));
                left -= share * STEP as f64;
                max_share = max_share.max(share);
                if left <= 0.0 {
                    pins.pop_front();
                    pins.push_back(last);
                }
            } else if ages[0] >= schedule.min_age_bytes && schedule.is_due(&ages, wal_end - last) {
                starts.push(wal_end);
                left = work_bytes as f64;
            }
        }
        (starts.split_off(1), max_share)
    }

    #[test]
    fn no_schedule_when_retention_is_below_one_segment() {
        assert!([0, MIB, SEGMENT - 1].iter().all(|retention| FlushSchedule::new(*retention, SEGMENT, TREES).is_none()));
    }

    #[test]
    fn flushes_are_spread_evenly_over_the_wal() {
        let (starts, max_share) = simulate_flushes(800 * MIB, MIB / 2);
        let spacing: Vec<u64> = starts.windows(2).map(|two| (two[1] - two[0]) / MIB).collect();
        assert!(starts[0] >= 400 * MIB && spacing.iter().all(|mib| *mib >= 18), "{spacing:?}");
        assert!(spacing[4 * TREES..].iter().all(|mib| (38..=50).contains(mib)), "{spacing:?}");
        assert!(max_share < 0.06, "the CPU share should stay near its minimum: {max_share}");
    }

    #[test]
    fn lagging_flushes_get_a_proportional_cpu_share() {
        let shares = [2, 4, 12].map(|work_mib| simulate_flushes(800 * MIB, work_mib * MIB).1);
        assert!(shares.is_sorted() && shares[0] > 0.06 && shares[0] < 0.2 && shares[2] < 1.0, "{shares:?}");
    }

    #[test]
    fn retention_is_rounded_down_to_whole_segments() {
        for retention in [32, 48, 63, 80, 128, 814] {
            assert!(simulate_flushes(retention * MIB, 1).0.len() > 9 * TREES, "{retention}");
        }
    }

    #[test]
    fn flush_lag_returns_to_zero_when_the_wal_stops_growing() {
        let schedule = FlushSchedule::new(800 * MIB, SEGMENT, TREES).expect("the retention is at least one segment");
        let mut ages = vec![600 * MIB; TREES];
        assert!(schedule.flush_lag(&ages) > 1.0);
        while schedule.is_due(&ages, 0) {
            ages.pop();
        }
        assert_eq!((ages.len(), schedule.flush_lag(&ages)), (6, 0.0));
    }
}
