//! Compaction picker: a pure function from table metadata to the next compaction.
//!
//! The policy is lazy leveling (Dayan and Idreos, "Dostoevsky", SIGMOD 2018). The last level is one sorted run with
//! most of the data. Newer runs are merged with each other, and reach the last level only when they have about half of
//! its size. A byte is thus rewritten a few times at any size of the tree. It passes through three places:
//!
//! 1. **Level 0** has the flushes. They are small, so their tables span many tables of the last level.
//! 2. The **stacks**, in levels 1 to 5, have larger runs. These are cut into *ranges* of about one last-level table,
//!    and each range has its own stack, which grows from level 5 upward.
//! 3. The **last level** absorbs one stack at a time, which gives many small compactions instead of one large one.
//!
//! `tiers` has the triggers for these steps, and [`dead_data`] those that return space or speed up scans. The tables of
//! large change logs stay outside the sizes and triggers, and `change_logs` has their policy.

pub(crate) mod change_logs;
pub mod dead_data;
mod exemption;
mod joins;
mod ranges;
mod tiers;

pub use exemption::Exemption;
pub use ranges::{Cuts, target_table_bytes};

use crate::compaction::activity::Load;
use crate::key::TreeKey;
use crate::limits::LAST_LEVEL;
use crate::sst::properties::ExpiryStats;
use crate::throttle::LevelSizes;
use change_logs::Partition;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use tiers::Tiers;

/// The properties of a table that the picker uses.
#[derive(Clone, Copy, Debug)]
pub struct TableMeta<'v> {
    /// File number.
    pub number: u64,
    /// Level, from 0 (flush output) to [`LAST_LEVEL`].
    pub level: u8,
    /// Sorted run within level 0. Newer flushes have higher numbers.
    pub run: u64,
    /// File size in bytes.
    pub bytes: u64,
    /// Number of tombstones.
    pub tombstones: u64,
    /// Estimated bytes that the tombstones free in older tables.
    pub reclaimable_bytes: u64,
    /// Measured bytes that the entries delete or overwrite in older tables, or 0 before the measurement.
    pub hidden_bytes: u64,
    /// Expiry statistics, or `None` if no entry expires.
    pub expiring: Option<&'v ExpiryStats>,
    /// Cost of the dead entries that scans have skipped at this table's keys. See [`dead_data`].
    pub skip_cost: u64,
    /// The skip cost of the tables from which this one was compacted within its level.
    pub inherited_skip_cost: u64,
    /// Whether the table is open and has no known corruption. A degraded table is still readable.
    pub readable: bool,
    /// Whether the filter or the index is corrupt. Lookups then use no filter, or a rebuilt index.
    pub degraded: bool,
    /// Smallest key.
    pub smallest: TreeKey<'v>,
    /// Largest key.
    pub largest: TreeKey<'v>,
}

impl TableMeta<'_> {
    /// Returns a value that is the same for the tables of one run, and greater for older runs.
    fn age(&self) -> (u8, Reverse<u64>) {
        (self.level, Reverse(self.run))
    }

    /// Returns the file size plus the bytes that the tombstones free, like RocksDB's compensated size.
    fn compensated_bytes(&self) -> u64 {
        self.bytes + self.reclaimable_bytes
    }

    fn expired_bytes(&self, options: &CompactionOptions) -> u64 {
        self.expiring.map_or(0, |expiring| expiring.expired_bytes(self.bytes, options.log_time_ms))
    }
}

/// Parameters of the picker.
#[derive(Clone, Copy, Debug)]
pub struct CompactionOptions {
    /// Number of overlapping level-0 runs at which some of them are merged.
    pub runs_max: usize,
    /// Lower limit of the target table size, in bytes.
    pub table_bytes: u64,
    /// Size at which the writer ends a table whatever its target is, in bytes.
    pub table_bytes_max: u64,
    /// Input size above which a compaction leaves out its newest runs, so that its output fits on the disk, in bytes.
    pub input_bytes_max: u64,
    /// Whether to ignore the triggers and compact everything into the last level, and remove all dead data.
    pub full: bool,
    /// Log time against which expiry is checked, in milliseconds.
    pub log_time_ms: u64,
    /// The write load, which decides how much dead data makes a compaction due.
    pub load: Load,
    /// The tables that a snapshot transfer needs unchanged, if any.
    pub exemption: Option<Exemption>,
}

impl CompactionOptions {
    /// Returns these options with `full` set.
    pub(crate) fn for_full_compaction(self) -> CompactionOptions {
        CompactionOptions { full: true, ..self }
    }
}

/// A compaction chosen by the picker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// File numbers of the input tables.
    pub inputs: BTreeSet<u64>,
    /// Output level.
    pub level: u8,
    /// Output run if `level` is 0, otherwise 0.
    pub run: u64,
    /// Whether the input overlaps nothing in the output level, and can move there without a rewrite.
    pub trivial_move: bool,
    /// Approximate size at which the output is split into tables, in bytes.
    pub table_bytes: u64,
    /// Total size of the input tables, in bytes.
    pub input_bytes: u64,
}

impl Compaction {
    /// Returns the compaction that rewrites `tables` in `level`.
    fn push(tables: &[&TableMeta<'_>], level: u8) -> Compaction {
        Compaction {
            inputs: tables.iter().map(|t| t.number).collect(),
            level,
            run: 0,
            trivial_move: false,
            table_bytes: u64::MAX,
            input_bytes: total_bytes(tables),
        }
    }

    /// Returns the compaction that moves `tables` to `level` without a rewrite.
    fn shift(tables: &[&TableMeta<'_>], level: u8) -> Compaction {
        Compaction { trivial_move: true, ..Compaction::push(tables, level) }
    }

    /// Returns the compaction that rewrites `tables` in the oldest of their runs.
    fn merge(tables: &[&TableMeta<'_>]) -> Compaction {
        let (level, Reverse(run)) = tables.iter().map(|t| t.age()).max().unwrap_or_default();
        Compaction { run, ..Compaction::push(tables, level) }
    }

    /// Leaves out the newest runs until the input has at most `bytes_max`, unless nothing would be left to do.
    fn limited_to(self, bytes_max: u64, tables: &[TableMeta<'_>]) -> Compaction {
        if self.trivial_move || self.input_bytes <= bytes_max {
            return self;
        }
        let mut kept = Vec::new();
        for run in runs_of(&Vec::from_iter(tables.iter().filter(|t| self.inputs.contains(&t.number)))).iter().rev() {
            if total_bytes(&kept) + total_bytes(run) > bytes_max {
                break;
            }
            kept.extend(run);
        }
        match kept.iter().all(|t| t.age() == (self.level, Reverse(self.run))) {
            true => self,
            false => Compaction { run: self.run, table_bytes: self.table_bytes, ..Compaction::push(&kept, self.level) },
        }
    }
}

/// A compaction that is due. The one with the most `runs` comes first, and then the one with the highest `score`.
struct Candidate {
    /// The level-0 runs that wait for the compaction, or 0 if it holds up none.
    runs: usize,
    /// The percentage of its trigger that has been reached.
    score: u64,
    compaction: Compaction,
    /// Whether written bytes have made it due, rather than dead data or a repair.
    is_debt: bool,
}

impl Candidate {
    /// Returns a candidate that does not slow down writers.
    fn optional(score: u64, compaction: Compaction) -> Candidate {
        Candidate { runs: 0, score, compaction, is_debt: false }
    }

    /// Returns a candidate that only makes room for `runs`. It yields to one that also reaches the last level.
    fn for_runs(runs: usize, compaction: Compaction) -> Candidate {
        Candidate { runs, score: 0, compaction, is_debt: true }
    }
}

/// Returns the most urgent compaction, or `None` if none is due.
///
/// Small last-level tables are joined only when no other compaction is due.
pub fn pick_compaction(tables: &[TableMeta<'_>], options: &CompactionOptions) -> Option<Compaction> {
    if let Some(exemption) = options.exemption.filter(|exemption| exemption.applies(tables, options)) {
        return exemption.pick(tables, options);
    }
    let partition = Partition::new(tables, options);
    let tiers = Tiers::new(&partition.tiered, options);
    let urgent = || {
        let rewrites = partition.tiered.iter().filter_map(|table| pick_rewrite(table, options));
        let candidates = tiers.candidates().into_iter().chain(rewrites).chain(partition.pick_rewrites(options));
        // Under sustained writes some range is always overdue. The removal of dead data must not wait behind them all.
        candidates.max_by_key(|it| (it.runs.max(tiers.overdue_runs), it.score)).map(|it| it.compaction)
    };
    let moved = partition.pick_move().or_else(|| tiers.pick_move());
    let picked = moved.or_else(urgent).or_else(|| joins::pick(tables, &partition.logs, options));
    picked.map(|compaction| compaction.limited_to(options.input_bytes_max, tables))
}

/// Picks a rewrite of one table within its level.
///
/// A degraded table is rewritten to restore its filter or index. A table is also rewritten to remove its own dead data,
/// because no other compaction may touch it for a long time.
fn pick_rewrite(table: &TableMeta<'_>, options: &CompactionOptions) -> Option<Candidate> {
    let score = if table.degraded { Some(100) } else { dead_data::rewrite_score(table, options) };
    score.filter(|_| table.readable).map(|score| Candidate::optional(score, Compaction::merge(&[table])))
}

/// The compaction work that is due in one tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The table sizes. The debt is the input of all compactions that written bytes have made due.
    pub sizes: LevelSizes,
    /// The most level-0 runs that wait for a due compaction.
    pub runs: usize,
}

/// Returns the inputs of the throttle. Work that an exemption or a corrupt table prevents does not count, because
/// slower writes would not help.
pub fn backlog(tables: &[TableMeta<'_>], options: &CompactionOptions) -> Backlog {
    let upper = || tables.iter().filter(|t| t.level < LAST_LEVEL);
    let mut sizes = LevelSizes {
        total: tables.iter().map(|t| t.bytes).sum(),
        upper: upper().map(|t| t.bytes).sum(),
        reclaimable: upper().map(|t| t.reclaimable_bytes).sum(),
        debt: 0,
    };
    if let Some(exemption) = options.exemption.filter(|exemption| exemption.applies(tables, options)) {
        sizes.debt = exemption.pick(tables, options).map_or(0, |compaction| compaction.input_bytes);
        return Backlog { sizes, runs: 0 };
    }
    let partition = Partition::new(tables, options);
    let mut runs = 0;
    for candidate in Tiers::new(&partition.tiered, options).candidates().iter().filter(|it| it.is_debt) {
        runs = runs.max(candidate.runs);
        sizes.debt += candidate.compaction.input_bytes;
    }
    Backlog { sizes, runs }
}

/// Partitions `tables` into groups that overlap, directly or transitively.
fn overlapping<'t, 'v>(tables: impl Iterator<Item = &'t TableMeta<'v>>) -> Vec<Vec<&'t TableMeta<'v>>> {
    let mut sorted: Vec<_> = tables.collect();
    sorted.sort_by_key(|t| t.smallest);
    let mut groups: Vec<(TreeKey<'v>, Vec<&TableMeta<'v>>)> = Vec::new();
    for table in sorted {
        match groups.last_mut() {
            Some((largest, group)) if table.smallest <= *largest => {
                *largest = table.largest.max(*largest);
                group.push(table);
            }
            _ => groups.push((table.largest, vec![table])),
        }
    }
    groups.into_iter().map(|(_, group)| group).collect()
}

/// Partitions `tables` into sorted runs, newest first.
fn runs_of<'t, 'v>(tables: &[&'t TableMeta<'v>]) -> Vec<Vec<&'t TableMeta<'v>>> {
    let mut sorted = tables.to_vec();
    sorted.sort_by_key(|t| t.age());
    sorted.chunk_by(|a, b| a.age() == b.age()).map(<[_]>::to_vec).collect()
}

/// Returns the runs of `tables` that are newer than any unreadable table, newest first.
fn readable_runs<'t, 'v>(tables: &[&'t TableMeta<'v>]) -> Vec<Vec<&'t TableMeta<'v>>> {
    runs_of(tables).into_iter().take_while(|run| run.iter().all(|t| t.readable)).collect()
}

/// Returns the tables with which to make room in a full list of `runs`, newest first.
///
/// They are the 2 newest runs, and then each older run that is no larger than those taken so far. With runs of equal
/// size, that is close to the binomial schedule, which writes the least for a given number of runs (Mathieu et al.,
/// "Competitive Data-Structure Dynamization", SODA 2021).
fn newest_runs<'t, 'v>(runs: &[Vec<&'t TableMeta<'v>>]) -> Vec<&'t TableMeta<'v>> {
    let mut taken = Vec::new();
    for (newer, run) in runs.iter().enumerate() {
        if newer >= 2 && total_bytes(run) > total_bytes(&taken) {
            break;
        }
        taken.extend(run);
    }
    taken
}

/// Returns the size of those of `tables` that are in the last level.
fn last_level_bytes<'t, 'v: 't>(tables: impl IntoIterator<Item = &'t TableMeta<'v>>) -> u64 {
    tables.into_iter().filter(|t| t.level == LAST_LEVEL).map(|t| t.bytes).sum()
}

fn total_bytes(tables: &[&TableMeta<'_>]) -> u64 {
    tables.iter().map(|t| t.bytes).sum()
}

#[cfg(test)]
pub(super) mod tests;
