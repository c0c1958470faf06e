//! Trees are flushed in turn while the log fills, evenly over its length, so that none keeps a segment when that is wanted again.
//!
//! All of it is counted in bytes of the log, not in time: whatever the rate of writes, each flush has its stretch. A store that has to
//! flush many trees at once serves little else meanwhile, and their merges then come together too.

/// When trees are to be flushed. A tree's age is how much the log has grown since its oldest entry that is in no table, bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rota {
    /// No younger tree is flushed for the log: its memtable may not have had its share of memory.
    pub(super) least_bytes: u64,
    /// The age at which a flush is to begin at the latest.
    aim_bytes: u64,
    /// The age from which a tree may keep a segment that is wanted.
    most_bytes: u64,
    trees: u64,
}

impl Rota {
    /// For a log that may keep so much, in segments of that length. None when that is less than one: the segment in use stays, however
    /// often its trees are flushed.
    pub(super) fn new(keep_bytes: u64, segment_bytes: u64, trees: usize) -> Option<Rota> {
        // Only whole segments are kept.
        let most_bytes = keep_bytes - keep_bytes % segment_bytes.max(1);
        let (least_bytes, aim_bytes) = (most_bytes / 2, most_bytes / 8 * 7);
        (most_bytes > 0).then_some(Rota { least_bytes, aim_bytes, most_bytes, trees: trees.max(1) as u64 })
    }

    /// Whether the next flush is to begin, `since_bytes` after the last one did: at any wider distance some tree would come too late.
    /// `ages`: oldest first.
    pub(super) fn is_due(&self, ages: &[u64], since_bytes: u64) -> bool {
        let apart_bytes = since_bytes.min(self.aim_bytes / self.trees).max(self.closest_bytes());
        oldest_flushed(ages, apart_bytes) >= self.aim_bytes
    }

    /// How far flushes are behind: 0 while all can begin in time, 1 and more when some tree is going to keep a segment.
    pub(super) fn lateness(&self, ages: &[u64]) -> f64 {
        let late_bytes = oldest_flushed(ages, self.closest_bytes()).saturating_sub(self.aim_bytes);
        late_bytes as f64 / (self.most_bytes - self.aim_bytes).max(1) as f64
    }

    /// Between the flushes of trees that are all of one age, as in a new store.
    fn closest_bytes(&self) -> u64 {
        self.aim_bytes.saturating_sub(self.least_bytes) / self.trees
    }
}

/// The highest age at which one of these trees is flushed, if the first is now and the others follow at such distances.
fn oldest_flushed(ages: &[u64], apart_bytes: u64) -> u64 {
    ages.iter().zip(0..).map(|(age, before)| age.saturating_add(apart_bytes.saturating_mul(before))).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_storage::compaction::pace::part_for_jobs;
    use std::collections::VecDeque;

    const MIB: u64 = 1 << 20;
    const SEGMENT: u64 = 32 * MIB;
    const TREES: usize = 16;
    const STEP: u64 = MIB / 8;

    /// Where in the log flushes begin, and the largest part of the time that one got. All trees are written to all the time; with all of the
    /// time a flush takes as long as the log needs for `work_bytes`.
    fn flushes(keep: u64, work_bytes: u64) -> (Vec<u64>, f64) {
        let rota = Rota::new(keep, SEGMENT, TREES).expect("whole segments");
        let (mut pins, mut begun, mut left, mut most) = (VecDeque::from([0; TREES]), vec![0], 0.0, 0.0_f64);
        for log in (0..10 * keep).step_by(STEP as usize) {
            assert!(pins[0] / SEGMENT + keep / SEGMENT >= log / SEGMENT, "a segment is kept at {log} of {keep}");
            let (ages, last) = (pins.iter().map(|pin| log - pin).collect::<Vec<_>>(), begun[begun.len() - 1]);
            if left > 0.0 {
                let part = part_for_jobs(0.0, 0.0, rota.lateness(&ages));
                (left, most) = (left - part * STEP as f64, most.max(part));
                if left <= 0.0 {
                    pins.pop_front();
                    pins.push_back(last);
                }
            } else if ages[0] >= rota.least_bytes && rota.is_due(&ages, log - last) {
                begun.push(log);
                left = work_bytes as f64;
            }
        }
        (begun.split_off(1), most)
    }

    #[test]
    fn a_log_that_keeps_no_whole_segment_has_nothing_flushed_early() {
        assert!([0, MIB, SEGMENT - 1].iter().all(|keep| Rota::new(*keep, SEGMENT, TREES).is_none()));
    }

    #[test]
    fn flushes_spread_over_the_whole_log() {
        let (begun, most) = flushes(800 * MIB, MIB / 2);
        let apart: Vec<u64> = begun.windows(2).map(|two| (two[1] - two[0]) / MIB).collect();
        assert!(begun[0] >= 400 * MIB && apart.iter().all(|mib| *mib >= 18), "{apart:?}");
        assert!(apart[4 * TREES..].iter().all(|mib| (38..=50).contains(mib)), "{apart:?}");
        assert!(most < 0.06, "nobody hurries: {most}");
    }

    #[test]
    fn flushes_that_fall_behind_get_the_time_that_they_need_and_no_more() {
        let parts = [2, 4, 12].map(|work_mib| flushes(800 * MIB, work_mib * MIB).1);
        assert!(parts.is_sorted() && parts[0] > 0.06 && parts[0] < 0.2 && parts[2] < 1.0, "{parts:?}");
    }

    #[test]
    fn no_tree_waits_for_a_part_of_a_segment_that_the_log_may_keep() {
        for keep in [32, 48, 63, 80, 128, 814] {
            assert!(flushes(keep * MIB, 1).0.len() > 9 * TREES, "{keep}");
        }
    }

    #[test]
    fn a_log_that_has_stopped_growing_leaves_no_haste_behind() {
        let rota = Rota::new(800 * MIB, SEGMENT, TREES).expect("whole segments");
        let mut ages = vec![600 * MIB; TREES];
        assert!(rota.lateness(&ages) > 1.0);
        while rota.is_due(&ages, 0) {
            ages.pop();
        }
        assert_eq!((ages.len(), rota.lateness(&ages)), (6, 0.0));
    }
}
