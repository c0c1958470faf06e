//! A model of one store under uniformly random overwrites. It drives the real picker and throttle without a disk.
//!
//! A table is a key range that holds a share of the range's keys. Time advances from one flush or finished compaction
//! to the next. See `docs/design/load.md`.

use super::picker::tests::{MIB, OPTIONS, meta};
use super::picker::{self, Backlog, Compaction, TableMeta};
use crate::limits::LAST_LEVEL;
use crate::throttle::{self, Admission, LevelSizes};
use ringkv_wire::splitmix::mix;
use std::collections::BTreeSet;
use std::ops::Range;

const GIB: u64 = 1 << 30;
/// The time to serve and flush a written byte.
const WRITE_NS_PER_BYTE: f64 = 10.0;

/// A key is an offset in the live data of its tree, so a table with all keys of its range has the range's length.
struct Table {
    number: u64,
    level: u8,
    run: u64,
    bytes: u64,
    keys: Range<u64>,
    bounds: [[u8; 8]; 2],
}

impl Table {
    fn meta(&self) -> TableMeta<'_> {
        let keys = (self.bounds[0].as_slice(), self.bounds[1].as_slice());
        TableMeta { bytes: self.bytes, ..meta(self.number, self.level, self.run, 0, keys) }
    }
}

#[derive(Default)]
struct Tree {
    live_bytes: u64,
    tables: Vec<Table>,
    last_number: u64,
    backlog: Backlog,
    runs: usize,
    /// The next compaction, and its slot: 0 if it has input in level 0, and otherwise 1.
    due: Option<(Compaction, usize)>,
}

impl Tree {
    fn compacted(live_bytes: u64, last_number: u64) -> Tree {
        let mut tree = Tree { live_bytes, last_number, ..Tree::default() };
        tree.write((LAST_LEVEL, 0), vec![(0..live_bytes, 1.0)], picker::target_table_bytes(live_bytes, &OPTIONS));
        tree.plan();
        tree
    }

    fn metas(&self) -> Vec<TableMeta<'_>> {
        self.tables.iter().map(Table::meta).collect()
    }

    fn plan(&mut self) {
        let metas = self.metas();
        let slot = |it: &Compaction| usize::from(!metas.iter().any(|t| t.level == 0 && it.inputs.contains(&t.number)));
        let due = picker::pick_compaction(&metas, &OPTIONS).map(|it| (it.clone(), slot(&it)));
        let runs = metas.iter().map(|t| (t.level, t.run)).collect::<BTreeSet<_>>().len();
        self.backlog = picker::backlog(&metas, &OPTIONS);
        self.due = due;
        self.runs = runs;
    }

    fn add(&mut self, (level, run): (u8, u64), keys: Range<u64>, bytes: f64) {
        self.last_number += 1;
        let bounds = [keys.start, keys.end - 1].map(u64::to_be_bytes);
        self.tables.push(Table { number: self.last_number, level, run, bytes: bytes.round() as u64, keys, bounds });
    }

    /// Writes adjacent key ranges, each with the share of its keys that are present, as tables of `table_bytes`.
    fn write(&mut self, place: (u8, u64), ranges: Vec<(Range<u64>, f64)>, table_bytes: u64) {
        let mut keys = ranges[0].0.start..ranges[0].0.start;
        let mut bytes = 0.0;
        for (range, share) in ranges {
            while keys.end < range.end {
                let taken = (((table_bytes as f64 - bytes) / share) as u64).clamp(1, range.end - keys.end);
                keys.end += taken;
                bytes += taken as f64 * share;
                if bytes >= table_bytes as f64 {
                    self.add(place, keys.clone(), std::mem::take(&mut bytes));
                    keys.start = keys.end;
                }
            }
        }
        if !keys.is_empty() {
            self.add(place, keys, bytes);
        }
    }

    fn flush(&mut self, bytes: u64) {
        let (boundaries, min_bytes) = picker::level0_split(&self.metas(), &OPTIONS);
        let offset = |key: &[u8]| u64::from_be_bytes(key.try_into().expect("a key has 8 bytes"));
        let ends: Vec<u64> = boundaries.iter().map(|(_, key)| offset(key)).chain([self.live_bytes]).collect();
        let run = self.tables.iter().map(|t| t.run).max().unwrap_or(0) + 1;
        let mut start = 0;
        for end in ends {
            let table_bytes = bytes as f64 * (end - start) as f64 / self.live_bytes as f64;
            if table_bytes >= min_bytes as f64 || end == self.live_bytes {
                self.add((0, run), std::mem::replace(&mut start, end)..end, table_bytes);
            }
        }
        self.plan();
    }

    /// Carries out `compaction`, and returns the bytes that it writes.
    fn compact(&mut self, compaction: &Compaction) -> u64 {
        let inputs: Vec<_> = self.tables.extract_if(.., |t| compaction.inputs.contains(&t.number)).collect();
        let edges = Vec::from_iter(inputs.iter().flat_map(|t| [t.keys.start, t.keys.end]).collect::<BTreeSet<_>>());
        let absent = |t: &Table| 1.0 - t.bytes as f64 / (t.keys.end - t.keys.start) as f64;
        let share = |key| 1.0 - inputs.iter().filter(|t| t.keys.contains(&key)).map(absent).product::<f64>();
        // A table of level 0 is rewritten even in a trivial move, because it is not compressed.
        let is_moved = compaction.trivial_move && inputs[0].level > 0;
        let kept = self.tables.len();
        let ranges = edges.windows(2).map(|pair| (pair[0]..pair[1], share(pair[0]))).collect();
        self.write(
            (compaction.level, compaction.run),
            ranges,
            if is_moved { u64::MAX } else { compaction.table_bytes },
        );
        self.plan();
        if is_moved { 0 } else { self.tables[kept..].iter().map(|t| t.bytes).sum() }
    }
}

#[derive(Clone, Copy, Debug)]
struct Scenario {
    trees: u64,
    tree_bytes: u64,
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
    debt_max: u64,
    last_debt: u64,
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
        trees: 12,
        tree_bytes: GIB,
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
                let left_ns = compaction.input_bytes as f64 * self.compaction_ns_per_byte;
                slots[slot] = Some(Job { tree, compaction: compaction.clone(), left_ns });
            }
        }
    }

    fn run(&self) -> [Half; 2] {
        let mut trees: Vec<_> = (0..self.trees).map(|at| Tree::compacted(self.tree_bytes, at << 32)).collect();
        let mut halves = [Half::default(); 2];
        let mut slots = [None, None];
        let flushes = (self.overwrites * (self.trees * self.tree_bytes / self.flush_bytes) as f64) as u64;
        for flush in 0..flushes {
            let half = &mut halves[(2 * flush / flushes) as usize];
            let bytes = self.flush_bytes * (90 + mix(flush) % 21) / 100;
            let mut left_bytes = bytes as f64;
            while left_bytes >= 1.0 {
                self.start_jobs(&trees, &mut slots);
                let sizes = trees.iter().fold(LevelSizes::default(), |sum, tree| sum.plus(tree.backlog.sizes));
                let runs = trees.iter().map(|tree| tree.backlog.runs).max().unwrap_or(0);
                let (rate, share) = self.rates(sizes, runs, slots.iter().flatten().count() as f64);
                let step_ns = slots.iter().flatten().map(|job| job.left_ns / share).fold(left_bytes / rate, f64::min);
                left_bytes -= rate * step_ns;
                half.elapsed_ns += step_ns;
                half.last_debt = sizes.debt;
                half.debt_max = half.debt_max.max(sizes.debt);
                slots.iter_mut().flatten().for_each(|job| job.left_ns -= share * step_ns);
                for job in slots.iter_mut().filter_map(|slot| slot.take_if(|job| job.left_ns < 1.0)) {
                    half.compacted_bytes += trees[job.tree].compact(&job.compaction);
                }
            }
            let tree = &mut trees[(flush % self.trees) as usize];
            tree.flush(bytes);
            half.flushed_bytes += bytes;
            half.runs_max = half.runs_max.max(tree.runs);
        }
        halves
    }

    /// Prints the results of the second half, and asserts that the runs and the debt are bounded.
    fn check(&self) {
        let [first, second] = self.run();
        let runs_max = first.runs_max.max(second.runs_max);
        println!(
            "{self:?}\n  {runs_max} runs, write amplification {:.1}, {:.1} MB/s, debt {} MiB after a peak of {} MiB",
            1.0 + second.compacted_bytes as f64 / second.flushed_bytes as f64,
            second.flushed_bytes as f64 * 1e3 / second.elapsed_ns,
            second.last_debt / MIB,
            first.debt_max / MIB,
        );
        assert!((OPTIONS.runs_max..=32).contains(&runs_max) && second.last_debt <= first.debt_max);
    }
}

#[test]
fn runs_and_debt_level_off() {
    Scenario { trees: 4, ..Scenario::DEFAULT }.check();
    let small_flushes = Scenario { trees: 1, tree_bytes: 3_000 * MIB, flush_bytes: 2 * MIB, ..Scenario::DEFAULT };
    Scenario { offered_mb_per_s: 6.0, overwrites: 1.0, ..small_flushes }.check();
}

#[test]
fn admission_alone_bounds_the_runs_on_a_slow_disk() {
    Scenario { trees: 4, awaits_replies: false, compaction_ns_per_byte: 20.0, ..Scenario::DEFAULT }.check();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn runs_and_debt_level_off_in_12_trees_of_up_to_32_gib() {
    for tree_bytes in [GIB, 4 * GIB, 32 * GIB] {
        Scenario { tree_bytes, ..Scenario::DEFAULT }.check();
    }
}
