//! A model of one store under writes. It drives the real picker and throttle without a disk.
//!
//! Time advances from one flush or finished compaction to the next. See `docs/design/load.md`.

mod tree;
mod writers;

use super::picker::tests::{MIB, OPTIONS};
use super::picker::{self, Compaction};
use crate::limits::LAST_LEVEL;
use crate::throttle::{self, Admission, LevelSizes};
use ringkv_wire::splitmix::mix;
use tree::Tree;
use writers::{Keys, Writers};

const GIB: u64 = 1 << 30;
/// The time to serve and flush a written byte.
const WRITE_NS_PER_BYTE: f64 = 10.0;
/// The number of sampled entries that stand for a flush.
const FLUSH_ENTRIES: u64 = 256;

#[derive(Clone, Copy, Debug)]
struct Scenario {
    keys: Keys,
    trees: u64,
    tree_bytes: u64,
    /// The levels that the trees have at the start. Each is a tenth of the next, as leveled compaction leaves them.
    levels: u8,
    flush_bytes: u64,
    /// The written bytes, as a multiple of the live data.
    overwrites: f64,
    offered_mb_per_s: f64,
    /// Whether delayed replies slow the writers down. Otherwise only admission control does.
    awaits_replies: bool,
    compaction_ns_per_byte: f64,
}

/// The results of one half of a run.
#[derive(Clone, Copy, Debug, Default)]
struct Half {
    runs_max: usize,
    tables_max: usize,
    /// The largest input of a compaction.
    input_bytes_max: u64,
    /// The largest ratio of all tables to the live data.
    space_max: f64,
    /// The lowest rate at which the bytes of a flush were written, in MB/s.
    mb_per_s_min: f64,
    flushed_bytes: u64,
    compacted_bytes: u64,
    elapsed_ns: f64,
}

/// A running compaction.
struct Job {
    tree: usize,
    compaction: Compaction,
    left_ns: f64,
}

impl Scenario {
    const DEFAULT: Scenario = Scenario {
        keys: Keys::Overwrites,
        trees: 12,
        tree_bytes: GIB,
        levels: 1,
        flush_bytes: 10 * MIB,
        overwrites: 2.0,
        offered_mb_per_s: f64::INFINITY,
        awaits_replies: true,
        compaction_ns_per_byte: 3.0,
    };

    /// Returns the bytes that are written per nanosecond, and the CPU share of each of `jobs` compactions.
    fn rates(&self, sizes: LevelSizes, runs: usize, jobs: f64) -> (f64, f64) {
        let pressure = sizes.pressure(OPTIONS.table_bytes * OPTIONS.runs_max as u64);
        let share = throttle::background_cpu_share(pressure.max(throttle::runs_pressure(runs)), 0.0, 0.0);
        let delay_ns = match self.awaits_replies {
            true => throttle::write_delay_ns_per_byte(pressure, 0.0) + throttle::runs_delay_ns_per_byte(runs),
            false => Admission::ns_per_byte(runs),
        };
        let serving_share = 1.0 - jobs * share.min(1.0 / (jobs + 1.0));
        let rate = (self.offered_mb_per_s / 1e3).min(1.0 / delay_ns).min(serving_share / WRITE_NS_PER_BYTE);
        (rate, share.min((1.0 - rate * WRITE_NS_PER_BYTE) / jobs))
    }

    /// Gives each free slot to the tree with the most runs, as the store does.
    fn start_jobs(&self, trees: &[Tree], slots: &mut [Option<Job>; 2]) {
        for slot in 0..slots.len() {
            let free = (0..trees.len()).filter(|&at| slots.iter().flatten().all(|job| job.tree != at));
            let due = free.filter_map(|at| Some((at, &trees[at].due.as_ref().filter(|due| due.1 == slot)?.0)));
            if let (None, Some((tree, compaction))) = (&slots[slot], due.max_by_key(|(at, _)| trees[*at].runs)) {
                let input_bytes = if compaction.trivial_move { MIB } else { compaction.input_bytes };
                let left_ns = input_bytes as f64 * self.compaction_ns_per_byte;
                slots[slot] = Some(Job { tree, compaction: compaction.clone(), left_ns });
            }
        }
    }

    fn value_bytes(&self) -> u64 {
        self.flush_bytes / FLUSH_ENTRIES
    }

    fn initial_tree(&self, writers: &Writers, last_number: u64) -> Tree {
        let mut tree = Tree::new(self.value_bytes(), last_number);
        let table_bytes = picker::target_table_bytes(self.tree_bytes, &OPTIONS);
        for height in 0..self.levels {
            tree.add_level(LAST_LEVEL - height, writers.initial_entries(10_u64.pow(height.into())), table_bytes);
        }
        tree
    }

    fn run(&self) -> [Half; 2] {
        let keys = self.tree_bytes / self.value_bytes();
        let mut writers = Vec::from_iter((0..self.trees).map(|at| Writers::new(self.keys, keys, at << 32)));
        let mut trees = Vec::from_iter(writers.iter().zip(0..).map(|(it, at)| self.initial_tree(it, at << 32)));
        let mut halves = [Half { mb_per_s_min: f64::INFINITY, ..Half::default() }; 2];
        let mut slots = [None, None];
        let flushes = (self.overwrites * (self.trees * self.tree_bytes / self.flush_bytes) as f64) as u64;
        for flush in 0..flushes {
            let half = &mut halves[(2 * flush / flushes) as usize];
            let bytes = self.flush_bytes * (90 + mix(flush) % 21) / 100;
            let live_bytes = writers.iter().map(Writers::live_values).sum::<u64>() * self.value_bytes();
            let start_ns = half.elapsed_ns;
            let mut left_bytes = bytes as f64;
            while left_bytes >= 1.0 {
                self.start_jobs(&trees, &mut slots);
                let sizes = trees.iter().fold(LevelSizes::default(), |sum, tree| sum.plus(tree.backlog.sizes));
                let runs = trees.iter().map(|tree| tree.backlog.runs).max().unwrap_or(0);
                let (rate, share) = self.rates(sizes, runs, slots.iter().flatten().count() as f64);
                let step_ns = slots.iter().flatten().map(|job| job.left_ns / share).fold(left_bytes / rate, f64::min);
                left_bytes -= rate * step_ns;
                half.elapsed_ns += step_ns;
                half.space_max = half.space_max.max(sizes.total as f64 / live_bytes as f64);
                slots.iter_mut().flatten().for_each(|job| job.left_ns -= share * step_ns);
                for job in slots.iter_mut().filter_map(|slot| slot.take_if(|job| job.left_ns < 1.0)) {
                    let input_bytes = if job.compaction.trivial_move { 0 } else { job.compaction.input_bytes };
                    half.input_bytes_max = half.input_bytes_max.max(input_bytes);
                    half.compacted_bytes += trees[job.tree].compact(&job.compaction);
                }
            }
            half.mb_per_s_min = half.mb_per_s_min.min(bytes as f64 * 1e3 / (half.elapsed_ns - start_ns));
            let tree = &mut trees[(flush % self.trees) as usize];
            let writers = &mut writers[(flush % self.trees) as usize];
            half.flushed_bytes += tree.flush(writers.write_values(bytes / self.value_bytes()), writers.writes);
            half.runs_max = half.runs_max.max(tree.runs);
            half.tables_max = half.tables_max.max(tree.table_count());
        }
        halves
    }

    /// Prints the results, and asserts that the runs, the waits, the space and the compactions are bounded. Returns
    /// the table bytes that are written per flushed byte in the second half.
    fn check(&self) -> f64 {
        let [first, second] = self.run();
        let runs_max = first.runs_max.max(second.runs_max);
        let input_bytes_max = first.input_bytes_max.max(second.input_bytes_max);
        let space_max = first.space_max.max(second.space_max);
        let mb_per_s = second.flushed_bytes as f64 * 1e3 / second.elapsed_ns;
        let mb_per_s_min = first.mb_per_s_min.min(second.mb_per_s_min);
        let amplification = 1.0 + second.compacted_bytes as f64 / second.flushed_bytes as f64;
        println!(
            "{self:?}\n  write amplification {amplification:.1}, {mb_per_s:.1} MB/s, at least {mb_per_s_min:.1}; at most \
             {runs_max} runs, {} tables, {space_max:.2} times the space and {} MiB per compaction",
            second.tables_max,
            input_bytes_max / MIB,
        );
        assert!((OPTIONS.runs_max..=32).contains(&runs_max));
        assert!(mb_per_s_min > mb_per_s / 16.0, "the writers have stalled");
        assert!(space_max < if self.awaits_replies { 1.5 } else { 2.0 });
        assert!(input_bytes_max <= (self.tree_bytes * 2 / 3).min(2 * GIB));
        amplification
    }
}

#[test]
fn byte_is_written_a_few_times_whatever_the_keys() {
    let amplification = |keys| Scenario { keys, trees: 4, ..Scenario::DEFAULT }.check();
    assert!(amplification(Keys::Overwrites) < 4.6);
    assert!(amplification(Keys::Skewed) < 3.0);
    assert!(amplification(Keys::Inserts) < 5.5);
    assert!(amplification(Keys::Appends) < 1.5);
    assert!(amplification(Keys::Deletes) < 4.6);
    assert!(amplification(Keys::Expiring) < 5.0);
    assert!(amplification(Keys::Watched) < 3.2);
}

#[test]
fn leveled_tree_takes_the_new_shape_without_a_stall_or_a_burst_of_space() {
    Scenario { trees: 1, tree_bytes: 32 * GIB, levels: 3, flush_bytes: 48 * MIB, overwrites: 0.5, ..Scenario::DEFAULT }
        .check();
    Scenario { trees: 4, levels: 2, overwrites: 1.0, ..Scenario::DEFAULT }.check();
}

#[test]
fn small_flushes_keep_the_runs_bounded() {
    let small_flushes = Scenario { trees: 1, tree_bytes: 3_000 * MIB, flush_bytes: 2 * MIB, ..Scenario::DEFAULT };
    Scenario { offered_mb_per_s: 6.0, overwrites: 1.0, ..small_flushes }.check();
}

#[test]
fn admission_alone_bounds_the_runs_on_a_slow_disk() {
    Scenario { trees: 4, awaits_replies: false, compaction_ns_per_byte: 20.0, ..Scenario::DEFAULT }.check();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn byte_is_written_a_few_times_in_trees_of_up_to_32_gib() {
    let amplification =
        |tree_bytes, flush_bytes| Scenario { trees: 2, tree_bytes, flush_bytes, ..Scenario::DEFAULT }.check();
    assert!(amplification(4 * GIB, 10 * MIB) < 5.5);
    assert!(amplification(32 * GIB, 10 * MIB) < 7.5);
    assert!(amplification(32 * GIB, 40 * MIB) < 6.5);
    Scenario { trees: 1, tree_bytes: 16 * GIB, flush_bytes: 48 * MIB, ..Scenario::DEFAULT }.check();
}
