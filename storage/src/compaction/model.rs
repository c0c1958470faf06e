//! A model of one store under writes. It drives the real picker and throttle without a disk.
//!
//! A table is a key range that holds a share of the range's keys, in each of two zones. Time advances from one flush or
//! finished compaction to the next. See `docs/design/load.md`.

use super::picker::tests::{MIB, OPTIONS, meta};
use super::picker::{self, Backlog, Compaction, Cuts, TableMeta};
use crate::limits::LAST_LEVEL;
use crate::throttle::{self, Admission, LevelSizes};
use ringkv_wire::splitmix::mix;
use std::collections::BTreeSet;
use std::ops::Range;

const GIB: u64 = 1 << 30;
/// The time to serve and flush a written byte.
const WRITE_NS_PER_BYTE: f64 = 10.0;

/// The keys that the writers choose.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Keys {
    /// Existing keys, uniformly.
    #[default]
    Overwrites,
    /// Existing keys, with 90% of the writes in the first tenth.
    Skewed,
    /// New keys between the existing ones.
    Inserts,
    /// New keys after all others.
    Appends,
}

/// The number of possible keys for each existing one, if the writers insert.
const SPARSENESS: u64 = 1_000;

/// A key is an offset in the possible data of its tree, so a table with all keys of its range has the range's length.
struct Table {
    number: u64,
    level: u8,
    run: u64,
    /// The bytes in each of the tree's zones.
    bytes: [f64; 2],
    keys: Range<u64>,
    bounds: [[u8; 8]; 2],
}

impl Table {
    fn meta(&self) -> TableMeta<'_> {
        let keys = (self.bounds[0].as_slice(), self.bounds[1].as_slice());
        TableMeta {
            bytes: (self.bytes[0] + self.bytes[1]).ceil() as u64,
            ..meta(self.number, self.level, self.run, 0, keys)
        }
    }
}

#[derive(Default)]
struct Tree {
    /// The first tenth of the keys, and the others.
    zones: [Range<u64>; 2],
    tables: Vec<Table>,
    last_number: u64,
    backlog: Backlog,
    runs: usize,
    /// The next compaction, and its slot: 0 for a move or with input in level 0, and otherwise 1.
    due: Option<(Compaction, usize)>,
}

impl Tree {
    fn compacted(live_bytes: u64, keys: Keys, last_number: u64) -> Tree {
        let end = live_bytes * if keys == Keys::Inserts { SPARSENESS } else { 1 };
        let mut tree = Tree { zones: [0..end / 10, end / 10..end], last_number, ..Tree::default() };
        let ranges = tree.zones.clone().map(|zone| (zone, live_bytes as f64 / end as f64));
        tree.write((LAST_LEVEL, 0), &ranges, picker::target_table_bytes(live_bytes, &OPTIONS));
        tree.plan();
        tree
    }

    fn metas(&self) -> Vec<TableMeta<'_>> {
        self.tables.iter().map(Table::meta).collect()
    }

    fn plan(&mut self) {
        let metas = self.metas();
        let has_level0 = |it: &Compaction| metas.iter().any(|t| t.level == 0 && it.inputs.contains(&t.number));
        let slot = |it: &Compaction| usize::from(!it.trivial_move && !has_level0(it));
        let due = picker::pick_compaction(&metas, &OPTIONS).map(|it| (it.clone(), slot(&it)));
        let runs = metas.iter().map(|t| (t.level, t.run)).collect::<BTreeSet<_>>().len();
        self.backlog = picker::backlog(&metas, &OPTIONS);
        self.due = due;
        self.runs = runs;
    }

    fn zone_of(&self, key: u64) -> usize {
        usize::from(key >= self.zones[1].start)
    }

    fn add(&mut self, (level, run): (u8, u64), keys: Range<u64>, bytes: [f64; 2]) {
        self.last_number += 1;
        let bounds = [keys.start, keys.end - 1].map(u64::to_be_bytes);
        self.tables.push(Table { number: self.last_number, level, run, bytes, keys, bounds });
    }

    /// Writes key ranges, each within one zone and with the share of its keys that are present. Returns their bytes.
    fn write(&mut self, place: (u8, u64), ranges: &[(Range<u64>, f64)], table_bytes: u64) -> u64 {
        let metas = self.metas();
        let Cuts { boundaries, min_table_bytes } = Cuts::for_level(&metas, place.0, &OPTIONS);
        let offset = |key: &[u8]| u64::from_be_bytes(key.try_into().expect("a key has 8 bytes"));
        let boundaries: BTreeSet<u64> = boundaries.iter().map(|(_, key)| offset(key)).collect();
        let mut keys = ranges[0].0.start..ranges[0].0.start;
        let mut bytes = [0.0; 2];
        for (range, share) in ranges {
            while keys.end < range.end {
                let boundary = boundaries.range(keys.end + 1..).next().map_or(range.end, |key| range.end.min(*key));
                let room_bytes = table_bytes as f64 - bytes[0] - bytes[1];
                let taken = ((room_bytes / share) as u64).clamp(1, boundary - keys.end);
                bytes[self.zone_of(keys.end)] += taken as f64 * share;
                keys.end += taken;
                let limit_bytes = if boundaries.contains(&keys.end) { min_table_bytes } else { table_bytes };
                if bytes[0] + bytes[1] >= limit_bytes as f64 {
                    self.add(place, keys.clone(), std::mem::take(&mut bytes));
                    keys.start = keys.end;
                }
            }
        }
        if !keys.is_empty() {
            self.add(place, keys, bytes);
        }
        ranges.iter().map(|(range, share)| (range.end - range.start) as f64 * share).sum::<f64>() as u64
    }

    fn flush(&mut self, bytes: u64, keys: Keys) {
        let spread = |zone: usize, percent: f64| {
            let range = self.zones[zone].clone();
            let share = bytes as f64 * percent / 100.0 / (range.end - range.start) as f64;
            (range, share)
        };
        let ranges = match keys {
            Keys::Overwrites | Keys::Inserts => vec![spread(0, 10.0), spread(1, 90.0)],
            Keys::Skewed => vec![spread(0, 90.0), spread(1, 10.0)],
            Keys::Appends => {
                self.zones[1].end += bytes;
                vec![(self.zones[1].end - bytes..self.zones[1].end, 1.0)]
            }
        };
        let run = self.tables.iter().map(|t| t.run).max().unwrap_or(0) + 1;
        self.write((0, run), &ranges, u64::MAX);
        self.plan();
    }

    /// Returns the share of the keys around `key` that any of `tables` has.
    fn share_at(&self, key: u64, tables: &[&Table]) -> f64 {
        let zone = self.zone_of(key);
        let width = |t: &Table| t.keys.end.min(self.zones[zone].end) - t.keys.start.max(self.zones[zone].start);
        let present = tables.iter().filter(|t| t.keys.contains(&key)).map(|t| t.bytes[zone] / width(t) as f64);
        1.0 - present.map(|share| 1.0 - share).product::<f64>()
    }

    /// Carries out `compaction`, and returns the bytes that it writes.
    fn compact(&mut self, compaction: &Compaction) -> u64 {
        let is_input = |t: &Table| compaction.inputs.contains(&t.number);
        let mut written_bytes = 0;
        if compaction.trivial_move {
            for table in self.tables.iter_mut().filter(|t| is_input(t)) {
                table.level = compaction.level;
                table.run = compaction.run;
            }
        } else {
            let inputs = Vec::from_iter(self.tables.iter().filter(|t| is_input(t)));
            let zone_edge = Some(self.zones[1].start).filter(|key| inputs.iter().any(|t| t.keys.contains(key)));
            let edges: BTreeSet<u64> =
                inputs.iter().flat_map(|t| [t.keys.start, t.keys.end]).chain(zone_edge).collect();
            let edges = Vec::from_iter(edges);
            let ranges = Vec::from_iter(edges.windows(2).map(|two| (two[0]..two[1], self.share_at(two[0], &inputs))));
            written_bytes = self.write((compaction.level, compaction.run), &ranges, compaction.table_bytes);
            self.tables.retain(|t| !is_input(t));
        }
        self.plan();
        written_bytes
    }
}

#[derive(Clone, Copy, Debug)]
struct Scenario {
    keys: Keys,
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
    tables_max: usize,
    /// The largest input of a compaction.
    input_bytes_max: u64,
    /// The largest ratio of all tables to those in the last level.
    space_max: f64,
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

    fn run(&self) -> [Half; 2] {
        let mut trees: Vec<_> =
            (0..self.trees).map(|at| Tree::compacted(self.tree_bytes, self.keys, at << 32)).collect();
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
                half.space_max = half.space_max.max(sizes.total as f64 / (sizes.total - sizes.upper) as f64);
                slots.iter_mut().flatten().for_each(|job| job.left_ns -= share * step_ns);
                for job in slots.iter_mut().filter_map(|slot| slot.take_if(|job| job.left_ns < 1.0)) {
                    let input_bytes = if job.compaction.trivial_move { 0 } else { job.compaction.input_bytes };
                    half.input_bytes_max = half.input_bytes_max.max(input_bytes);
                    half.compacted_bytes += trees[job.tree].compact(&job.compaction);
                }
            }
            let tree = &mut trees[(flush % self.trees) as usize];
            tree.flush(bytes, self.keys);
            half.flushed_bytes += bytes;
            half.runs_max = half.runs_max.max(tree.runs);
            half.tables_max = half.tables_max.max(tree.tables.len());
        }
        halves
    }

    /// Prints the results, and asserts that the runs, the space and the compactions are bounded. Returns the table
    /// bytes that are written per flushed byte in the second half.
    fn check(&self) -> f64 {
        let [first, second] = self.run();
        let runs_max = first.runs_max.max(second.runs_max);
        let input_bytes_max = first.input_bytes_max.max(second.input_bytes_max);
        let space_max = first.space_max.max(second.space_max);
        let amplification = 1.0 + second.compacted_bytes as f64 / second.flushed_bytes as f64;
        println!(
            "{self:?}\n  write amplification {amplification:.1}, {:.1} MB/s; at most {runs_max} runs, {} tables, \
             {space_max:.2} times the space and {} MiB per compaction",
            second.flushed_bytes as f64 * 1e3 / second.elapsed_ns,
            second.tables_max,
            input_bytes_max / MIB,
        );
        assert!((OPTIONS.runs_max..=32).contains(&runs_max));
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
    let amplification = |tree_bytes, flush_bytes| Scenario { tree_bytes, flush_bytes, ..Scenario::DEFAULT }.check();
    assert!(amplification(4 * GIB, 10 * MIB) < 5.5);
    assert!(amplification(32 * GIB, 10 * MIB) < 7.5);
    assert!(amplification(32 * GIB, 40 * MIB) < 6.5);
    Scenario { trees: 1, tree_bytes: 16 * GIB, flush_bytes: 48 * MIB, ..Scenario::DEFAULT }.check();
}
