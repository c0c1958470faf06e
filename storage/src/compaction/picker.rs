//! Which tables to merge: a pure function of what there is (leveled compaction; O'Neil and others 1996, and the dynamic level
//! sizes of Dong and others, "Optimizing Space Amplification in RocksDB", CIDR 2017).
//!
//! Flushes are cut where the tables of the level below begin. So what lies above each other falls into small groups that have
//! no keys in common, and each group is merged by itself when it is worth it: many small merges, one after the other, instead of
//! one of everything.

use crate::key::TreeKey;
use crate::limits::LAST_LEVEL;
use crate::util::hash::mix;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// How much larger a level is than the one above it.
const FANOUT: u64 = 10;
/// A group is merged when the bytes above are a part of those below that lies between these: less writes more, more takes more
/// space. Each group has its own, and another one after each merge: were it the same for all, keys that are written evenly would make
/// all groups ripe in one moment, after a time in which there is nothing to do.
const TRIGGER_PERCENT: RangeInclusive<u64> = 35..=75;
/// Above less than so many flushes, about as many are merged at once: else all of it would be written again after every flush or two.
const SMALL_BASE_FLUSHES: u64 = 4;
/// How many exactly is drawn likewise. The trees of a store are flushed in turn: with one number for all, every fourth round had all merges.
const TRIGGER_FLUSHES: RangeInclusive<u64> = 2..=6;
/// Tables of the last level that a tree is cut into, when they are not too small or too large then.
const TABLES_PER_TREE: u64 = 16;
/// Largest table that merges aim at, bytes.
const TARGET_TABLE_BYTES_MAX: u64 = 256 << 20;
/// The last level of a tree may have so many tables before small neighbours are joined: each takes descriptors and memory. (Keys that are
/// written in their order make one of each flush, which nothing is ever merged with.)
const LAST_LEVEL_TABLES_MAX: usize = 4 * TABLES_PER_TREE as usize;

/// What a choice needs to know of a table.
#[derive(Clone, Copy, Debug)]
pub struct TableMeta<'v> {
    /// Its file's number.
    pub number: u64,
    /// Its level; 0: from a flush.
    pub level: u8,
    /// Of level 0: the flush, later ones are higher.
    pub run: u64,
    /// Its bytes.
    pub bytes: u64,
    /// Its tombstones.
    pub tombstones: u64,
    /// Bytes that these free in older tables, about.
    pub reclaimable_bytes: u64,
    /// From this log time on half of its entries have expired, about, ms.
    pub half_expired_ms: u64,
    /// Open, and nothing was found wrong with it, but for its filter or its index.
    pub readable: bool,
    /// Its filter or its index is damaged, which it does without.
    pub degraded: bool,
    /// Its first key.
    pub smallest: TreeKey<'v>,
    /// Its last key.
    pub largest: TreeKey<'v>,
}

impl TableMeta<'_> {
    /// What it is to be merged for: its own bytes, and what it frees.
    fn compensated_bytes(&self) -> u64 {
        self.bytes + self.reclaimable_bytes
    }
}

/// When to merge.
#[derive(Clone, Copy, Debug)]
pub struct CompactionOptions {
    /// A group that as many flushes wrote to is merged, however little they wrote.
    pub runs_max: usize,
    /// Smallest table that merges aim at, bytes.
    pub table_bytes: u64,
    /// Merge all that can be merged: nobody writes.
    pub full: bool,
    /// The log time, ms.
    pub log_time_ms: u64,
}

impl CompactionOptions {
    /// The same with `settle`.
    pub(crate) fn for_full_compaction(self) -> CompactionOptions {
        CompactionOptions { full: true, ..self }
    }
}

/// What to merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// The tables, by number.
    pub inputs: BTreeSet<u64>,
    /// Where the result belongs.
    pub level: u8,
    /// Its run, of level 0.
    pub run: u64,
    /// Nothing older has keys between theirs: tombstones have done their work.
    pub bottommost: bool,
    /// It is one table, and below it is nothing: it goes there as it is.
    pub trivial_move: bool,
    /// Cut the result at about this length.
    pub table_bytes: u64,
    /// Bytes to be read.
    pub input_bytes: u64,
}

/// The length of a table of the last level, for a tree of this many bytes.
pub fn target_table_bytes(tree_bytes: u64, options: &CompactionOptions) -> u64 {
    (tree_bytes / TABLES_PER_TREE).clamp(options.table_bytes, TARGET_TABLE_BYTES_MAX.max(options.table_bytes))
}

/// The level that flushes are merged into: the highest whose wanted size is above what flushes may pile up.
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

/// How large a level above the last one may be.
fn level_target_bytes(level: u8, tables: &[TableMeta<'_>]) -> u64 {
    let last: u64 = tables.iter().filter(|t| t.level == LAST_LEVEL).map(|t| t.bytes).sum();
    (level..LAST_LEVEL).fold(last, |bytes, _| bytes / FANOUT)
}

/// The most urgent merge, if any is wanted.
pub fn pick_compaction(tables: &[TableMeta<'_>], options: &CompactionOptions) -> Option<Compaction> {
    let base = base_level(tables, options);
    let groups =
        overlap_groups(tables, base).into_iter().filter_map(|group| pick_level0(tables, &group, base, options));
    let levels = (base..LAST_LEVEL).filter_map(|level| pick_level(tables, level, options));
    let rewrites = tables.iter().filter_map(|table| pick_rewrite(table, options));
    let urgent = groups.chain(levels).chain(rewrites).max_by_key(|(score, _)| *score).map(|(_, compaction)| compaction);
    urgent.or_else(|| pick_small_tables(tables, options))
}

/// Of the last level the most tables side by side that make one of the usual length, when there are many. None is more than half of it:
/// else one table would be written again with each new neighbour.
fn pick_small_tables(tables: &[TableMeta<'_>], options: &CompactionOptions) -> Option<Compaction> {
    let mut last: Vec<_> = tables.iter().filter(|t| t.level == LAST_LEVEL).collect();
    if last.len() <= LAST_LEVEL_TABLES_MAX {
        return None;
    }
    last.sort_by_key(|t| t.smallest);
    let target = target_table_bytes(total_bytes(&last), options);
    let (mut best, mut from, mut bytes) = (0..0, 0, 0);
    for (at, table) in last.iter().enumerate() {
        bytes += table.bytes;
        while from <= at && (bytes > target || !table.readable) {
            bytes -= last[from].bytes;
            from += 1;
        }
        let largest = last[from..=at].iter().map(|t| t.bytes).max().unwrap_or(0);
        if at + 1 - from > best.len() && 2 * largest <= bytes {
            best = from..at + 1;
        }
    }
    let joined = last.get(best).filter(|joined| joined.len() > 1)?;
    Some(Compaction {
        inputs: joined.iter().map(|t| t.number).collect(),
        level: LAST_LEVEL,
        run: 0,
        bottommost: true,
        trivial_move: false,
        table_bytes: u64::MAX,
        input_bytes: total_bytes(joined),
    })
}

/// A table that is written again by itself: of the last level, when much of it has expired, for nothing else may come by for long; of any
/// level, when it lacks its filter.
fn pick_rewrite(table: &TableMeta<'_>, options: &CompactionOptions) -> Option<(u64, Compaction)> {
    let is_last = table.level == LAST_LEVEL;
    let is_due = table.readable && (table.degraded || is_last && table.half_expired_ms <= options.log_time_ms);
    let compaction = || Compaction {
        inputs: BTreeSet::from([table.number]),
        level: table.level,
        run: table.run,
        bottommost: is_last,
        trivial_move: false,
        table_bytes: u64::MAX,
        input_bytes: table.bytes,
    };
    is_due.then(|| (100, compaction()))
}

/// Bytes that are to be written before nothing is wanted, about: what lies in groups that are ripe.
pub fn debt_bytes(tables: &[TableMeta<'_>], options: &CompactionOptions) -> u64 {
    let base = base_level(tables, options);
    let groups =
        overlap_groups(tables, base).into_iter().filter_map(|group| pick_level0(tables, &group, base, options));
    groups.map(|(_, compaction)| compaction.input_bytes).sum::<u64>()
        + (base..LAST_LEVEL)
            .map(|level| level_bytes(tables, level).saturating_sub(level_target_bytes(level, tables)))
            .sum::<u64>()
}

fn level_bytes(tables: &[TableMeta<'_>], level: u8) -> u64 {
    tables.iter().filter(|t| t.level == level).map(|t| t.bytes).sum()
}

/// Tables of flushes and of the base level that overlap, directly or through others.
fn overlap_groups<'t, 'v>(tables: &'t [TableMeta<'v>], base: u8) -> Vec<Vec<&'t TableMeta<'v>>> {
    let mut sorted: Vec<_> = tables.iter().filter(|t| t.level == 0 || t.level == base).collect();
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

/// How urgent it is to merge a group's flushes, as a percentage, and the merge.
fn pick_level0(
    tables: &[TableMeta<'_>],
    group: &[&TableMeta<'_>],
    base: u8,
    options: &CompactionOptions,
) -> Option<(u64, Compaction)> {
    let (above, below): (Vec<&TableMeta<'_>>, Vec<&TableMeta<'_>>) = group.iter().partition(|t| t.level == 0);
    let (bytes_above, bytes_below) = (total_bytes(&above), total_bytes(&below));
    let runs: BTreeSet<u64> = above.iter().map(|t| t.run).collect();
    let runs_score = runs.len() as u64 * 100 / options.runs_max.max(1) as u64;
    if !group.iter().all(|t| t.readable) {
        return pick_intra_level0(&above, runs_score, options);
    }
    let weight_above: u64 = above.iter().map(|t| t.compensated_bytes()).sum();
    let size_score =
        (weight_above.saturating_mul(100) / bytes_below.max(1)).saturating_mul(100) / jittered(TRIGGER_PERCENT, &below);
    let few = bytes_below * (runs.len() as u64) < bytes_above * SMALL_BASE_FLUSHES;
    let score = match runs.len() as u64 {
        // Above nothing, flushes are merged only when they are many: each would be written again and again.
        2.. if below.is_empty() => runs_score,
        // Above little, when they are some.
        flushes if few && !below.is_empty() => runs_score.max(flushes * 100 / jittered(TRIGGER_FLUSHES, &below)),
        _ => runs_score.max(size_score),
    };
    if above.is_empty() || (score < 100 && !options.full) {
        return None;
    }
    let all = [above, below].concat();
    let older = |t: &&TableMeta<'_>| t.level > base && all.iter().any(|input| overlap(input, t));
    let bottommost = !tables.iter().any(|t| older(&t));
    let trivial_move = all.len() == 1 && (all[0].tombstones == 0 || !bottommost);
    let compaction = Compaction {
        inputs: all.iter().map(|t| t.number).collect(),
        level: base,
        run: 0,
        bottommost,
        trivial_move,
        table_bytes: output_table_bytes(tables, bytes_above.max(bytes_below), options),
        input_bytes: bytes_above + bytes_below,
    };
    Some((score.max(1), compaction))
}

/// The lot of a group with these tables below: the same until they are merged.
fn jittered(from: RangeInclusive<u64>, below: &[&TableMeta<'_>]) -> u64 {
    let random = mix(below.iter().map(|t| t.number).min().unwrap_or_default());
    from.start() + random % (from.end() - from.start() + 1)
}

/// Something older cannot be read: of what is newer, tables are made fewer, so that they do not pile up.
fn pick_intra_level0(
    above: &[&TableMeta<'_>],
    runs_score: u64,
    options: &CompactionOptions,
) -> Option<(u64, Compaction)> {
    let newest_corrupt = above.iter().filter(|t| !t.readable).map(|t| t.run + 1).max().unwrap_or(0);
    let newer: Vec<&TableMeta<'_>> = above.iter().copied().filter(|t| t.run >= newest_corrupt).collect();
    let runs: BTreeSet<u64> = newer.iter().map(|t| t.run).collect();
    let many = if options.full { 1 } else { options.runs_max };
    let run = runs.first().copied().filter(|_| runs.len() > many)?;
    let compaction = Compaction {
        inputs: newer.iter().map(|t| t.number).collect(),
        level: 0,
        run,
        bottommost: false,
        trivial_move: false,
        table_bytes: u64::MAX,
        input_bytes: total_bytes(&newer),
    };
    Some((runs_score, compaction))
}

/// How urgent it is to make a level smaller, and the cheapest merge that does.
fn pick_level(tables: &[TableMeta<'_>], level: u8, options: &CompactionOptions) -> Option<(u64, Compaction)> {
    let level_size: u64 = tables.iter().filter(|t| t.level == level).map(TableMeta::compensated_bytes).sum();
    let target = level_target_bytes(level, tables);
    let score = level_size * 100 / target.max(1);
    // A level that is no longer the base, since the tree shrank, is emptied.
    if level_size == 0 || (score <= 100 && !options.full) {
        return None;
    }
    // What a level above still has to say of these keys stays above.
    let below = |table: &TableMeta<'_>| -> Vec<&TableMeta<'_>> {
        tables.iter().filter(|t| t.level == level + 1 && overlap(t, table)).collect()
    };
    let candidates = tables.iter().filter(|t| t.level == level && t.readable).map(|table| (table, below(table)));
    let readable = candidates.filter(|(_, below)| below.iter().all(|t| t.readable));
    let cost =
        |table: &TableMeta<'_>, below: &[&TableMeta<'_>]| total_bytes(below) * 100 / table.compensated_bytes().max(1);
    let (table, below) = readable.min_by_key(|(table, below)| (cost(table, below), table.number))?;
    let older =
        |t: &&TableMeta<'_>| t.level > level + 1 && (overlap(t, table) || below.iter().any(|input| overlap(input, t)));
    let bottommost = !tables.iter().any(|t| older(&t));
    let input_bytes = table.bytes + total_bytes(&below);
    let compaction = Compaction {
        inputs: below.iter().map(|t| t.number).chain([table.number]).collect(),
        level: level + 1,
        run: 0,
        bottommost,
        trivial_move: below.is_empty() && (table.tombstones == 0 || !bottommost),
        table_bytes: output_table_bytes(tables, input_bytes, options),
        input_bytes,
    };
    Some((score, compaction))
}

/// Where to cut a result of about `bytes`: into parts of one length, with some room, so that no crumb is left.
fn output_table_bytes(tables: &[TableMeta<'_>], bytes: u64, options: &CompactionOptions) -> u64 {
    let target = target_table_bytes(level_bytes(tables, LAST_LEVEL).max(bytes), options);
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
mod tests;
