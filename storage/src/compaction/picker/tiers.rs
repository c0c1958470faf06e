//! The triggers that move data from level 0 through the stacks into the last level.

use super::ranges::{is_wide, range_bytes, range_starts};
use super::{
    Candidate, Compaction, CompactionOptions, TableMeta, dead_data, last_level_bytes, newest_runs, overlapping,
    readable_runs, runs_of, target_table_bytes, total_bytes,
};
use crate::key::TreeKey;
use crate::limits::LAST_LEVEL;
use ringkv_wire::splitmix::mix;
use std::cell::OnceCell;
use std::ops::RangeInclusive;

/// Range of the size trigger: the bytes of a range's upper runs, as a percentage of its last-level bytes.
///
/// A lower trigger raises write amplification, and a higher one raises space amplification. Each range draws its own
/// trigger, and draws again after each compaction. With a fixed trigger, uniform writes would make all ranges due at
/// once.
const TRIGGER_PERCENT: RangeInclusive<u64> = 20..=70;
/// A range that must merge runs is compacted into the last level instead, if it has reached this percentage of its size
/// trigger. The merge would postpone that by too little.
const EARLY_SCORE: u64 = 85;
/// A range whose last-level part is smaller than this number of flushes uses [`TRIGGER_FLUSHES`] instead of the size
/// trigger, which would rewrite the range after every one or two flushes.
const SMALL_RANGE_FLUSHES: u64 = 4;
/// Range of the flush-count trigger. It is randomized because a store flushes its trees round-robin: with a fixed
/// trigger, all trees would compact in the same round.
const TRIGGER_FLUSHES: RangeInclusive<u64> = 2..=6;
/// A full level 0 goes to the stacks if it has this fraction of the last level below it. A stack has few runs, so
/// smaller ones would be merged too often there.
const PUSH_DIVISOR: u64 = 12;
/// A level-0 run with this fraction of the last level below it moves to the stacks without a merge. Snapshot transfers
/// leave such runs on both sides.
const MOVE_DIVISOR: u64 = 8;
/// The size that suffices for both in a large tree. It limits the duration of a merge in level 0.
const LARGE_RUN_BYTES: u64 = 512 << 20;

/// Stacks with this percentage of the last level count like a full level 0, and larger ones like more runs. Otherwise
/// the merges of upper runs could take all the time of a slow disk, and the tree would grow without a bound.
const OVERDUE_PERCENT: u64 = 28;

/// The tables of a tree, without those of large change logs.
pub(super) struct Tiers<'t, 'v> {
    tables: &'t [TableMeta<'v>],
    options: &'t CompactionOptions,
    range_bytes: u64,
    /// The target size of a last-level table.
    table_bytes: u64,
    level0_runs: usize,
    /// The number of runs with which a full stack counts. It grows with the size of level 0, which cannot leave.
    blocked_runs: usize,
    /// The number of runs with which a range counts that has reached its size trigger, or 0 if the stacks are small.
    pub(super) overdue_runs: usize,
    range_starts: OnceCell<Vec<TreeKey<'v>>>,
}

impl<'t, 'v> Tiers<'t, 'v> {
    pub(super) fn new(tables: &'t [TableMeta<'v>], options: &'t CompactionOptions) -> Tiers<'t, 'v> {
        let level0 = Vec::from_iter(tables.iter().filter(|t| t.level == 0));
        let runs_max = options.runs_max as u64;
        let stack_bytes: u64 = tables.iter().filter(|t| (1..LAST_LEVEL).contains(&t.level)).map(|t| t.bytes).sum();
        let bytes_below = last_level_bytes(tables).max(runs_max * options.table_bytes).max(1);
        let stack_percent = 100 * stack_bytes / bytes_below;
        let level0_runs = runs_of(&level0).len();
        let waiting_runs = runs_max * total_bytes(&level0) / bytes_below.div_ceil(4).min(2 * LARGE_RUN_BYTES);
        Tiers {
            tables,
            options,
            range_bytes: range_bytes(tables, options),
            table_bytes: target_table_bytes(last_level_bytes(tables), options),
            level0_runs,
            blocked_runs: options.runs_max + level0_runs.min(waiting_runs as usize),
            overdue_runs: if stack_percent < OVERDUE_PERCENT { 0 } else { runs_max * stack_percent / OVERDUE_PERCENT }
                as usize,
            range_starts: OnceCell::new(),
        }
    }

    /// Moves tables of the stacks into a free level below them, so that the upper levels are free for new runs.
    pub(super) fn pick_move(&self) -> Option<Compaction> {
        (1..LAST_LEVEL - 1).rev().find_map(|level| {
            let groups = overlapping(self.tables.iter().filter(|t| (level..=level + 1).contains(&t.level)));
            let alone = groups.into_iter().filter(|group| group.len() == 1).flatten();
            let movable = Vec::from_iter(alone.filter(|t| t.level == level && t.readable && !t.degraded));
            (!movable.is_empty()).then(|| Compaction::shift(&movable, level + 1))
        })
    }

    /// Returns the due compactions.
    pub(super) fn candidates(&self) -> Vec<Candidate> {
        let mut candidates = Vec::from_iter(self.pick_level0());
        for group in overlapping(self.tables.iter()) {
            let is_wide = is_wide(&group, self.range_bytes);
            // Within one range, level 0 can skip the stack.
            if !is_wide && let Some(candidate) = self.pick_last_level(&group) {
                candidates.push(candidate);
                continue;
            }
            let (level0, deeper): (Vec<_>, Vec<_>) = group.into_iter().partition(|t| t.level == 0);
            let early = if is_wide { self.pick_early_push(&level0, &deeper) } else { None };
            candidates.extend(early.or_else(|| dead_data::pick_merge(&level0, self.options)));
            candidates.extend(overlapping(deeper.into_iter()).iter().filter_map(|range| self.pick_stack(range)));
        }
        candidates
    }

    /// Makes room in level 0 if it is full: sends all its runs to the stacks if they are large enough, and otherwise
    /// merges the newest ones.
    fn pick_level0(&self) -> Option<Candidate> {
        let (level0, deeper): (Vec<_>, Vec<_>) = self.tables.iter().partition(|t| t.level == 0);
        let runs = readable_runs(&level0);
        if runs.len() < self.options.runs_max {
            return None;
        }
        let below = Below::find(&level0, &deeper)?;
        let compaction = match below.free_level {
            Some(level) if runs.len() == 1 || below.is_large(&level0, PUSH_DIVISOR) => Compaction::push(&level0, level),
            _ if runs.len() > 1 => Compaction::merge(&newest_runs(&runs)),
            _ => return None,
        };
        Some(Candidate::for_runs(runs.len(), compaction))
    }

    /// Sends the `level0` tables of a wide group to the stacks before level 0 is full, if their size or their dead data
    /// requires that. The other tables of the group are `deeper`.
    fn pick_early_push(&self, level0: &[&TableMeta<'v>], deeper: &[&TableMeta<'v>]) -> Option<Candidate> {
        let below = Below::find(level0, deeper)?;
        let level = below.free_level?;
        let compaction = match runs_of(level0).last() {
            Some(oldest) if below.is_large(oldest, MOVE_DIVISOR) => Compaction::shift(oldest, level),
            _ if self.options.full || dead_data::should_push_down(level0, self.range_bytes, self.options) => {
                Compaction::push(level0, level)
            }
            _ => return None,
        };
        Some(Candidate { runs: self.level0_runs.max(self.options.runs_max), ..Candidate::optional(1, compaction) })
    }

    /// Picks a compaction of a `range`: overlapping tables of the stacks and the last level.
    fn pick_stack(&self, range: &[&TableMeta<'v>]) -> Option<Candidate> {
        let stack = Vec::from_iter(range.iter().copied().filter(|t| t.level < LAST_LEVEL));
        // A table that has arrived without a rewrite may span several ranges. The writer cuts it.
        if is_wide(range, self.range_bytes)
            && let Some(spanning) = stack.iter().find(|t| t.readable && self.spans_ranges(t))
        {
            return Some(Candidate::for_runs(self.blocked_runs, Compaction::merge(&[spanning])));
        }
        let merge = || {
            let runs = readable_runs(&stack);
            let is_full = stack.iter().any(|t| t.level == 1) && runs.len() > 1;
            is_full.then(|| Candidate::for_runs(self.blocked_runs, Compaction::merge(&newest_runs(&runs))))
        };
        self.pick_last_level(range).or_else(merge).or_else(|| dead_data::pick_merge(&stack, self.options))
    }

    fn spans_ranges(&self, table: &TableMeta<'v>) -> bool {
        let starts = self.range_starts.get_or_init(|| range_starts(self.tables, self.range_bytes));
        let next = starts.partition_point(|start| *start <= table.smallest);
        starts.get(next).is_some_and(|start| *start <= table.largest)
    }

    /// Picks the compaction of a whole `group` of overlapping tables into the last level.
    fn pick_last_level(&self, group: &[&TableMeta<'v>]) -> Option<Candidate> {
        let (above, below): (Vec<_>, Vec<_>) = group.iter().copied().partition(|t| t.level < LAST_LEVEL);
        if above.is_empty() || !group.iter().all(|t| t.readable) {
            return None;
        }
        let flushes = runs_of(&above).iter().filter(|run| run[0].level == 0).count();
        // A table with tombstones is rewritten, because a move would keep them.
        let trivial_move = group.len() == 1 && group[0].tombstones == 0;
        let runs = match () {
            () if flushes > 0 && self.level0_runs >= self.options.runs_max => self.level0_runs,
            () if above.iter().any(|t| t.level == 1) => self.blocked_runs,
            () => 0,
        };
        let score = self.size_score(&above, &below, flushes);
        let is_debt = score >= if runs > 0 { EARLY_SCORE } else { 100 };
        let runs = if is_debt { runs.max(self.overdue_runs) } else { runs };
        let score = match () {
            () if is_debt || self.options.full => score.max(1),
            () if dead_data::should_push_down(&above, total_bytes(&below), self.options) => 100,
            () => return None,
        };
        // The output is split into equal tables. A margin of 25% avoids a tiny last table.
        let bytes = total_bytes(&above).max(total_bytes(&below));
        let target_bytes = self.table_bytes.max(target_table_bytes(bytes, self.options));
        let table_bytes = bytes / ((bytes + target_bytes / 2) / target_bytes).max(1) * 5 / 4;
        let compaction = Compaction { trivial_move, table_bytes, ..Compaction::push(group, LAST_LEVEL) };
        Some(Candidate { runs, score, compaction, is_debt })
    }

    /// Returns the percentage of its trigger that a group has reached. It has the tables `below` in the last level,
    /// and `flushes` level-0 runs among the tables `above`.
    fn size_score(&self, above: &[&TableMeta<'_>], below: &[&TableMeta<'_>], flushes: usize) -> u64 {
        let bytes_below = total_bytes(below);
        let is_small = above.iter().all(|t| t.level == 0)
            && bytes_below * (flushes as u64) < total_bytes(above) * SMALL_RANGE_FLUSHES;
        let flushes_score = |trigger: u64| 100 * flushes as u64 / trigger.min(self.options.runs_max as u64).max(1);
        match below {
            // The size trigger would rewrite new keys after every flush. A single run can move.
            [] if is_small && flushes > 1 => flushes_score(u64::MAX),
            [_, ..] if is_small => flushes_score(jittered(TRIGGER_FLUSHES, below)),
            _ => {
                let weight: u64 = above.iter().map(|t| t.compensated_bytes()).sum();
                let percent = weight.saturating_mul(100) / bytes_below.max(1);
                percent.saturating_mul(100) / jittered(TRIGGER_PERCENT, below)
            }
        }
    }
}

/// What lies below some tables of level 0.
struct Below {
    last_level_bytes: u64,
    /// The level above the highest stack, or `None` if a stack is full or one of the tables is unreadable.
    free_level: Option<u8>,
}

impl Below {
    /// Examines the `deeper` tables between the first and the last key of `level0`. Returns `None` if that is empty.
    fn find(level0: &[&TableMeta<'_>], deeper: &[&TableMeta<'_>]) -> Option<Below> {
        let smallest = level0.iter().map(|t| t.smallest).min()?;
        let largest = level0.iter().map(|t| t.largest).max()?;
        let below = || deeper.iter().copied().filter(|t| t.smallest <= largest && smallest <= t.largest);
        let highest = below().map(|t| t.level).min().unwrap_or(LAST_LEVEL);
        let is_free = highest > 1 && level0.iter().all(|t| t.readable);
        Some(Below { last_level_bytes: last_level_bytes(below()), free_level: is_free.then(|| highest - 1) })
    }

    /// Whether `tables` have the fraction `1 / divisor` of the last level, or [`LARGE_RUN_BYTES`].
    fn is_large(&self, tables: &[&TableMeta<'_>], divisor: u64) -> bool {
        total_bytes(tables) >= (self.last_level_bytes / divisor).min(LARGE_RUN_BYTES)
    }
}

/// Returns a pseudo-random value in `from`, seeded by the file numbers of a range's last-level tables. The value is
/// stable until those tables are compacted.
fn jittered(from: RangeInclusive<u64>, below: &[&TableMeta<'_>]) -> u64 {
    let random = mix(below.iter().map(|t| t.number).min().unwrap_or_default());
    from.start() + random % (from.end() - from.start() + 1)
}
