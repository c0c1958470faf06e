//! Compaction picker: a pure function from table metadata to the next compaction.
//!
//! The policy is leveled compaction (O'Neil et al., "The Log-Structured Merge-Tree", 1996) with dynamic level sizes
//! (Dong et al., "Optimizing Space Amplification in RocksDB", CIDR 2017).
//!
//! A flush splits its output at the table boundaries of the base level. Level 0 and the base level therefore fall into
//! *overlap groups* with disjoint key ranges. Each group is compacted on its own when it is due, which gives many small
//! compactions instead of one that rewrites the whole level.
//!
//! Each candidate has a score in percent of its trigger, so 100 means due. The candidate with the highest score wins.
//! [`dead_data`] adds the candidates that return space or speed up scans. The tables of large change logs stay
//! outside the levels' sizes and triggers, and `change_logs` has their policy.

pub(crate) mod change_logs;
pub mod dead_data;
mod exemption;

pub use exemption::Exemption;

use crate::compaction::activity::Load;
use crate::key::TreeKey;
use crate::limits::LAST_LEVEL;
use crate::sst::properties::ExpiryStats;
use crate::throttle::LevelSizes;
use change_logs::{LargeLogs, Partition};
use ringkv_wire::splitmix::mix;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// Size ratio between adjacent levels.
const FANOUT: u64 = 10;
/// Range of the per-group size trigger: level-0 bytes as a percentage of base-level bytes.
///
/// A lower trigger raises write amplification, and a higher one raises space amplification. Each group draws its own
/// trigger, and draws again after each compaction. With a fixed trigger, uniform writes would make all groups due at
/// once, after an idle period.
const TRIGGER_PERCENT: RangeInclusive<u64> = 35..=75;
/// A group whose base-level part is smaller than this number of flushes uses [`TRIGGER_FLUSHES`] instead of the size
/// trigger, which would rewrite the group after every one or two flushes.
const SMALL_BASE_FLUSHES: u64 = 4;
/// Range of the per-group flush-count trigger. It is randomized because a store flushes its trees round-robin: with a
/// fixed trigger, all trees would compact in the same round.
const TRIGGER_FLUSHES: RangeInclusive<u64> = 2..=6;
/// A group with too many runs merges them within level 0 if its base-level part is this many times larger. Small
/// flushes would otherwise rewrite a large tree again and again.
const TINY_LEVEL0_RATIO: u64 = 64;
/// In a tree with large change logs, a group with too many runs may merge them within level 0 while its size score is
/// below this. Closer to the size trigger, the merge would postpone the group's compaction by too little.
const POSTPONE_SCORE_MAX: u64 = 75;
/// Target number of tables in the last level, subject to the limits on table size.
const TABLES_PER_TREE: u64 = 16;
/// Upper limit of the target table size, in bytes.
const TARGET_TABLE_BYTES_MAX: u64 = 256 << 20;
/// Target number of tables in an intermediate level, and the upper limit of their target size in bytes. One such table
/// is merged with 10 times its size, and level 0 of its tree waits meanwhile.
const TABLES_PER_LEVEL: u64 = 8;
const INTERMEDIATE_TABLE_BYTES_MAX: u64 = 64 << 20;
/// Range of the number of last-level tables above which small adjacent tables are joined. Within the range, the limit
/// grows by 2 for each [`CompactionOptions::table_bytes`] of data.
///
/// Each table costs a file and memory. Sequential writes add one table per flush, and no other compaction would ever
/// touch these tables.
const LAST_LEVEL_TABLES_MAX: RangeInclusive<u64> = 8..=4 * TABLES_PER_TREE;
/// A flush splits its output at a boundary only if the current table has at least `table_bytes / MIN_TABLE_DIVISOR`.
const MIN_TABLE_DIVISOR: u64 = 32;
/// While a flush has fewer split boundaries than this, it adds those of the next level.
const BOUNDARIES_MIN: usize = 8;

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
    /// Number of level-0 runs at which an overlap group is compacted regardless of their size.
    pub runs_max: usize,
    /// Lower limit of the target table size, in bytes.
    pub table_bytes: u64,
    /// Size at which the writer ends a table whatever its target is, in bytes.
    pub table_bytes_max: u64,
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
    /// Whether no older table overlaps the inputs, so that tombstones can be dropped.
    pub bottommost: bool,
    /// Whether the input overlaps nothing in the output level, and can move there without a rewrite. It is one table,
    /// or tables of change records.
    pub trivial_move: bool,
    /// Approximate size at which the output is split into tables, in bytes.
    pub table_bytes: u64,
    /// Total size of the input tables, in bytes.
    pub input_bytes: u64,
}

impl Compaction {
    /// Returns the compaction that rewrites `tables` as one table in `level`.
    fn merge(tables: &[&TableMeta<'_>], level: u8) -> Compaction {
        Compaction {
            inputs: tables.iter().map(|t| t.number).collect(),
            level,
            run: 0,
            bottommost: level == LAST_LEVEL,
            trivial_move: false,
            table_bytes: u64::MAX,
            input_bytes: total_bytes(tables),
        }
    }
}

/// Returns the target size of a last-level table for a tree of `tree_bytes`.
///
/// The target is 1/16 of the tree, at most 256 MiB, and never less than `options.table_bytes`.
pub fn target_table_bytes(tree_bytes: u64, options: &CompactionOptions) -> u64 {
    (tree_bytes / TABLES_PER_TREE).clamp(options.table_bytes, TARGET_TABLE_BYTES_MAX.max(options.table_bytes))
}

/// Returns the base level, which is the level that level 0 is compacted into.
///
/// It is the lowest-numbered level whose target size exceeds the capacity of level 0 (`runs_max` flushes), or else the
/// last level. A lower-numbered level that still holds tables remains the base level until it is empty.
pub fn base_level(tables: &[TableMeta<'_>], options: &CompactionOptions) -> u8 {
    let mut runs = std::collections::BTreeMap::<u64, u64>::new();
    tables.iter().filter(|t| t.level == 0).for_each(|t| *runs.entry(t.run).or_default() += t.bytes);
    let flush_bytes = runs.values().max().copied().unwrap_or(0).max(options.table_bytes);
    let level0_bytes_max = flush_bytes * options.runs_max as u64;
    let highest = tables.iter().map(|t| t.level).filter(|level| *level > 0).min().unwrap_or(LAST_LEVEL);
    let mut base = LAST_LEVEL;
    while base > 1 && level_target_bytes(base - 1, tables) > level0_bytes_max {
        base -= 1;
    }
    base.min(highest)
}

/// Returns the target size of `level`: the size of the last level, divided by [`FANOUT`] once per level of distance.
fn level_target_bytes(level: u8, tables: &[TableMeta<'_>]) -> u64 {
    let last = level_bytes(tables, LAST_LEVEL);
    (level..LAST_LEVEL).fold(last, |bytes, _| bytes / FANOUT)
}

/// Returns the compaction with the highest score, or `None` if none is due.
///
/// Small last-level tables are joined only when no other compaction is due.
pub fn pick_compaction(tables: &[TableMeta<'_>], options: &CompactionOptions) -> Option<Compaction> {
    if let Some(exemption) = options.exemption.filter(|exemption| exemption.applies(tables, options)) {
        return exemption.pick(tables, options);
    }
    let partition = Partition::new(tables, options);
    let urgent = partition.pick_move().or_else(|| pick_urgent(&partition, options));
    urgent.or_else(|| pick_small_tables(tables, &partition.logs, options))
}

/// Returns the candidate with the highest score.
fn pick_urgent(partition: &Partition<'_>, options: &CompactionOptions) -> Option<Compaction> {
    let tables = &partition.leveled[..];
    let has_logs = !partition.logs.is_empty();
    let base = base_level(tables, options);
    let levels: Vec<_> = (base..LAST_LEVEL).map(|level| pick_level(tables, level, options)).collect();
    // An oversized base level drains first. Otherwise it would keep growing, and each merge into it would take longer.
    let base_score = levels.first().and_then(Option::as_ref).map_or(100, |(score, _)| *score).max(100);
    let groups = overlap_groups(tables, base).into_iter().filter_map(|group| {
        let due = pick_level0(tables, &group, base, has_logs, options);
        due.map(|(score, compaction)| (score.saturating_mul(100) / base_score, compaction))
            .or_else(|| dead_data::pick_group(tables, &group, base, options))
    });
    let levels = levels.into_iter().flatten();
    let rewrites = tables
        .iter()
        .filter_map(|table| pick_rewrite(table, options).or_else(|| dead_data::pick_table(tables, table, options)));
    let candidates = groups.chain(levels).chain(rewrites).chain(partition.pick_rewrites(options));
    candidates.max_by_key(|(score, _)| *score).map(|(_, compaction)| compaction)
}

/// Joins small adjacent tables if the last level has too many. Each large log has a limit of its own.
fn pick_small_tables(tables: &[TableMeta<'_>], logs: &LargeLogs, options: &CompactionOptions) -> Option<Compaction> {
    let mut last: Vec<_> = tables.iter().filter(|t| t.level == LAST_LEVEL).collect();
    last.sort_by_key(|t| t.smallest);
    let others: Vec<_> = last.iter().copied().filter(|t| logs.owner(t).is_none()).collect();
    let has_too_many = others.len() as u64 > last_level_tables_max(&others, options);
    let join = if has_too_many { join_tables(&others, logs, options) } else { None };
    join.or_else(|| change_logs::pick_join(&last, logs, options))
}

/// Returns the number of tables that [`LAST_LEVEL_TABLES_MAX`] allows for the data of `last`.
fn last_level_tables_max(last: &[&TableMeta<'_>], options: &CompactionOptions) -> u64 {
    let tables_max = LAST_LEVEL_TABLES_MAX.start() + total_bytes(last) / (options.table_bytes / 2).max(1);
    tables_max.min(*LAST_LEVEL_TABLES_MAX.end())
}

/// Joins the longest sequence of the sorted tables `last` that is readable, starts in one section of `logs`, and fits
/// the target table size. No table may make up more than half of the sequence, or the same table would be rewritten for
/// each new neighbor.
fn join_tables(last: &[&TableMeta<'_>], logs: &LargeLogs, options: &CompactionOptions) -> Option<Compaction> {
    let target = target_table_bytes(total_bytes(last), options).min(options.table_bytes_max);
    // Try every start for each end. A shorter sequence may qualify where a longer one includes a large table.
    let mut best = 0..0;
    for end in 1..=last.len() {
        let section = logs.section(last[end - 1].smallest);
        let mut bytes = 0;
        let mut largest = 0;
        for (start, table) in last[..end].iter().enumerate().rev() {
            bytes += table.bytes;
            largest = largest.max(table.bytes);
            if bytes > target || !table.readable || logs.section(table.smallest) != section {
                break;
            }
            if end - start > best.len() && 2 * largest <= bytes {
                best = start..end;
            }
        }
    }
    let joined = last.get(best).filter(|joined| joined.len() > 1)?;
    Some(Compaction::merge(joined, LAST_LEVEL))
}

/// Picks a rewrite of one table within its level.
///
/// A degraded table is rewritten to restore its filter or index. A table is also rewritten to remove its own dead data,
/// because no other compaction may touch it for a long time.
fn pick_rewrite(table: &TableMeta<'_>, options: &CompactionOptions) -> Option<(u64, Compaction)> {
    let score = if table.degraded { Some(100) } else { dead_data::rewrite_score(table, options) };
    let compaction = || Compaction { run: table.run, ..Compaction::merge(&[table], table.level) };
    score.filter(|_| table.readable).map(|score| (score, compaction()))
}

/// The compaction work that is due in one tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The table sizes. The debt is the input of all overlap groups that are due, plus the amount by which each level
    /// exceeds its target size.
    pub sizes: LevelSizes,
    /// The most level-0 runs that one due compaction would merge.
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
    let Partition { logs, leveled, .. } = Partition::new(tables, options);
    let tables = &leveled[..];
    let base = base_level(tables, options);
    let mut runs = 0;
    for group in overlap_groups(tables, base) {
        let Some((_, compaction)) = pick_level0(tables, &group, base, !logs.is_empty(), options) else { continue };
        let merged = group.iter().filter(|t| t.level == 0 && compaction.inputs.contains(&t.number));
        runs = runs.max(merged.map(|t| t.run).collect::<BTreeSet<_>>().len());
        sizes.debt += compaction.input_bytes;
    }
    let excess_bytes = |level| level_bytes(tables, level).saturating_sub(level_target_bytes(level, tables));
    sizes.debt += (base..LAST_LEVEL).map(excess_bytes).sum::<u64>();
    Backlog { sizes, runs }
}

/// Returns the keys at which a level-0 run is split, in ascending order, and the minimum size of its tables in bytes.
/// The keys are the first keys of the tables that the run will be compacted with.
pub fn level0_split<'v>(tables: &[TableMeta<'v>], options: &CompactionOptions) -> (Vec<TreeKey<'v>>, u64) {
    let tables = &Partition::new(tables, options).leveled[..];
    // A new base level has few tables, so add boundaries from deeper levels. An unsplit flush would overlap all of the
    // next level.
    let mut boundaries = Vec::new();
    for level in base_level(tables, options)..=LAST_LEVEL {
        if boundaries.len() < BOUNDARIES_MIN {
            boundaries.extend(tables.iter().filter(|t| t.level == level).map(|t| t.smallest));
        }
    }
    boundaries.sort();
    boundaries.dedup();
    (boundaries, options.table_bytes / MIN_TABLE_DIVISOR)
}

fn level_bytes(tables: &[TableMeta<'_>], level: u8) -> u64 {
    tables.iter().filter(|t| t.level == level).map(|t| t.bytes).sum()
}

/// Partitions level 0 and the base level into groups of tables that overlap, directly or transitively.
fn overlap_groups<'t, 'v>(tables: &'t [TableMeta<'v>], base: u8) -> Vec<Vec<&'t TableMeta<'v>>> {
    overlapping(tables.iter().filter(|t| t.level == 0 || t.level == base))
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

/// Returns the score and the compaction of an overlap group, if the group is due. `has_logs` tells whether the tree has
/// large change logs.
fn pick_level0(
    tables: &[TableMeta<'_>],
    group: &[&TableMeta<'_>],
    base: u8,
    has_logs: bool,
    options: &CompactionOptions,
) -> Option<(u64, Compaction)> {
    // `above` is the group's part of level 0, and `below` is its part of the base level.
    let (above, below): (Vec<&TableMeta<'_>>, Vec<&TableMeta<'_>>) = group.iter().partition(|t| t.level == 0);
    let bytes_above = total_bytes(&above);
    let bytes_below = total_bytes(&below);
    let runs: BTreeSet<u64> = above.iter().map(|t| t.run).collect();
    let runs_score = runs.len() as u64 * 100 / options.runs_max.max(1) as u64;
    if !group.iter().all(|t| t.readable) {
        return pick_intra_level0(&above, runs_score, options);
    }
    let weight_above: u64 = above.iter().map(|t| t.compensated_bytes()).sum();
    let size_score =
        (weight_above.saturating_mul(100) / bytes_below.max(1)).saturating_mul(100) / jittered(TRIGGER_PERCENT, &below);
    // Whether the base-level part is smaller than `SMALL_BASE_FLUSHES` flushes of average size.
    let few = bytes_below * (runs.len() as u64) < bytes_above * SMALL_BASE_FLUSHES;
    let score = match runs.len() as u64 {
        // Empty base: only the run count applies. The size trigger would rewrite the data after every flush.
        2.. if below.is_empty() => runs_score,
        // Small base: the flush-count trigger replaces the size trigger.
        flushes if few && !below.is_empty() => runs_score.max(flushes * 100 / jittered(TRIGGER_FLUSHES, &below)),
        _ => runs_score.max(size_score),
    };
    if above.is_empty() || (score < 100 && !options.full) {
        return None;
    }
    let is_tiny = weight_above.saturating_mul(TINY_LEVEL0_RATIO) < bytes_below;
    // Change records take up to half of a memtable, so the run limit would rewrite the base level twice as often.
    let postpones = has_logs && size_score < POSTPONE_SCORE_MAX && is_merge_cheaper(&above, bytes_below);
    if !options.full && runs.len() > 1 && (is_tiny || postpones) {
        return Some((score, merge_level0(&above)));
    }
    let all = [above, below].concat();
    // The tables of a group cover its key range without a gap.
    let smallest = all.iter().map(|t| t.smallest).min()?;
    let largest = all.iter().map(|t| t.largest).max()?;
    let bottommost = !tables.iter().any(|t| t.level > base && t.smallest <= largest && smallest <= t.largest);
    // A table whose tombstones can be dropped is rewritten, because a move would keep them.
    let trivial_move = all.len() == 1 && (all[0].tombstones == 0 || !bottommost);
    let table_bytes = output_table_bytes(tables, base, bytes_above.max(bytes_below), options);
    let compaction = Compaction { bottommost, trivial_move, table_bytes, ..Compaction::merge(&all, base) };
    Some((score.max(1), compaction))
}

/// Whether merging the runs `above` within level 0 writes less per flushed byte than compacting them into the base.
///
/// The merge rewrites all runs, and makes room for as many bytes as the runs after the oldest have brought. The
/// compaction rewrites the base level, for the bytes of all runs.
fn is_merge_cheaper(above: &[&TableMeta<'_>], bytes_below: u64) -> bool {
    let oldest = above.iter().map(|t| t.run).min();
    let newer_bytes: u64 = above.iter().filter(|t| Some(t.run) != oldest).map(|t| t.bytes).sum();
    u128::from(total_bytes(above)).pow(2) < u128::from(newer_bytes) * u128::from(bytes_below)
}

/// Returns a pseudo-random value in `from`, seeded by the group's base-level file numbers. The value is stable until
/// those tables are compacted.
fn jittered(from: RangeInclusive<u64>, below: &[&TableMeta<'_>]) -> u64 {
    let random = mix(below.iter().map(|t| t.number).min().unwrap_or_default());
    from.start() + random % (from.end() - from.start() + 1)
}

/// Picks an intra-level-0 compaction for a group that contains an unreadable table.
///
/// Data cannot move down past that table. The newer runs are compacted with each other, so that their number stays
/// bounded.
fn pick_intra_level0(
    above: &[&TableMeta<'_>],
    runs_score: u64,
    options: &CompactionOptions,
) -> Option<(u64, Compaction)> {
    let newest_corrupt = above.iter().filter(|t| !t.readable).map(|t| t.run + 1).max().unwrap_or(0);
    let newer: Vec<&TableMeta<'_>> = above.iter().copied().filter(|t| t.run >= newest_corrupt).collect();
    let runs: BTreeSet<u64> = newer.iter().map(|t| t.run).collect();
    let many = if options.full { 1 } else { options.runs_max };
    (runs.len() > many).then(|| (runs_score, merge_level0(&newer)))
}

/// Returns the compaction that merges level-0 `tables` into one, in the oldest of their runs.
fn merge_level0(tables: &[&TableMeta<'_>]) -> Compaction {
    Compaction { run: tables.iter().map(|t| t.run).min().unwrap_or_default(), ..Compaction::merge(tables, 0) }
}

/// Returns the score of an oversized level, and the compaction that rewrites the fewest next-level bytes per input
/// byte.
fn pick_level(tables: &[TableMeta<'_>], level: u8, options: &CompactionOptions) -> Option<(u64, Compaction)> {
    let level_size: u64 = tables.iter().filter(|t| t.level == level).map(TableMeta::compensated_bytes).sum();
    let target = level_target_bytes(level, tables);
    let score = level_size * 100 / target.max(1);
    // The target follows the size of the last level, so this level drains when the tree shrinks.
    if level_size == 0 || (score <= 100 && !options.full) {
        return None;
    }
    let candidates = tables.iter().filter(|t| t.level == level);
    let readable = candidates.filter_map(|table| Some((table, next_level_inputs(tables, table)?)));
    let cost =
        |table: &TableMeta<'_>, below: &[&TableMeta<'_>]| total_bytes(below) * 100 / table.compensated_bytes().max(1);
    let (table, _) = readable.min_by_key(|(table, below)| (cost(table, below), table.number))?;
    Some((score, push_down(tables, table, options)?))
}

/// Returns the tables of the next level that `table` overlaps, or `None` if it or one of them is unreadable.
fn next_level_inputs<'t, 'v>(tables: &'t [TableMeta<'v>], table: &TableMeta<'_>) -> Option<Vec<&'t TableMeta<'v>>> {
    let below: Vec<_> = tables.iter().filter(|t| t.level == table.level + 1 && overlap(t, table)).collect();
    (table.readable && below.iter().all(|t| t.readable)).then_some(below)
}

/// Returns the compaction that merges `table` of an intermediate level into the next level. Newer versions of its keys
/// stay in the levels above.
fn push_down(tables: &[TableMeta<'_>], table: &TableMeta<'_>, options: &CompactionOptions) -> Option<Compaction> {
    let below = next_level_inputs(tables, table)?;
    let level = table.level + 1;
    let older =
        |t: &&TableMeta<'_>| t.level > level && (overlap(t, table) || below.iter().any(|input| overlap(input, t)));
    let bottommost = !tables.iter().any(|t| older(&t));
    let merge = Compaction::merge(&[&below[..], &[table]].concat(), level);
    Some(Compaction {
        bottommost,
        trivial_move: below.is_empty() && (table.tombstones == 0 || !bottommost),
        table_bytes: output_table_bytes(tables, level, merge.input_bytes, options),
        ..merge
    })
}

/// Returns the size at which to split about `bytes` of output in `level` into equal tables. A margin of 25% avoids a
/// tiny last table.
fn output_table_bytes(tables: &[TableMeta<'_>], level: u8, bytes: u64, options: &CompactionOptions) -> u64 {
    let mut target = target_table_bytes(level_bytes(tables, LAST_LEVEL).max(bytes), options);
    if level < LAST_LEVEL {
        let part = level_target_bytes(level, tables) / TABLES_PER_LEVEL;
        target = target.min(part.min(INTERMEDIATE_TABLE_BYTES_MAX).max(options.table_bytes));
    }
    let parts = (bytes + target / 2) / target;
    bytes / parts.max(1) * 5 / 4
}

fn total_bytes(tables: &[&TableMeta<'_>]) -> u64 {
    tables.iter().map(|t| t.bytes).sum()
}

fn overlap(a: &TableMeta<'_>, b: &TableMeta<'_>) -> bool {
    a.smallest <= b.largest && b.smallest <= a.largest
}

#[cfg(test)]
pub(super) mod tests;
