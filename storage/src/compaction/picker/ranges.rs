//! The key ranges of a tree, and the keys at which new tables are cut.
//!
//! A range has about one table of the last level, and the stack above it. No table of a stack spans two ranges, so each
//! range can be compacted on its own.

use super::change_logs::Partition;
use super::{CompactionOptions, TableMeta, last_level_bytes, overlapping};
use crate::key::TreeKey;
use crate::limits::LAST_LEVEL;

/// Target number of tables in the last level, subject to the limits on table size.
const TABLES_PER_TREE: u64 = 16;
/// Upper limit of the target table size, in bytes.
pub(super) const TARGET_TABLE_BYTES_MAX: u64 = 256 << 20;
/// A table of level 0 ends at a boundary only if it has this fraction of a range. Each table costs a file and a sync.
const LEVEL0_TABLE_DIVISOR: u64 = 16;

/// Returns the target size of a last-level table for a tree of `tree_bytes`.
///
/// The target is 1/16 of the tree, at most 256 MiB, and never less than `options.table_bytes`.
pub fn target_table_bytes(tree_bytes: u64, options: &CompactionOptions) -> u64 {
    (tree_bytes / TABLES_PER_TREE).clamp(options.table_bytes, TARGET_TABLE_BYTES_MAX.max(options.table_bytes))
}

/// Returns the usual size of a range's part of the last level.
pub(super) fn range_bytes(tables: &[TableMeta<'_>], options: &CompactionOptions) -> u64 {
    target_table_bytes(last_level_bytes(tables), options).min(options.table_bytes_max)
}

/// Whether a group of overlapping tables joins several ranges, so that one compaction should not rewrite it.
pub(super) fn is_wide(group: &[&TableMeta<'_>], range_bytes: u64) -> bool {
    group.iter().filter(|t| t.level == LAST_LEVEL).count() > 1
        && last_level_bytes(group.iter().copied()) > 2 * range_bytes
}

/// Returns the first key of each range, in ascending order.
///
/// Small tables share a range, and its compaction then joins them. Tables that a stack connects stay in one range,
/// unless they are too many.
pub(super) fn range_starts<'v>(tables: &[TableMeta<'v>], range_bytes: u64) -> Vec<TreeKey<'v>> {
    let mut starts = Vec::new();
    let mut bytes = range_bytes;
    for mut group in overlapping(tables.iter().filter(|t| t.level > 0)) {
        let mut part_tables = group.len();
        if is_wide(&group, range_bytes) {
            group.retain(|t| t.level == LAST_LEVEL);
            part_tables = 1;
        }
        for part in group.chunks(part_tables) {
            if bytes >= range_bytes / 2 {
                starts.push(part[0].smallest);
                bytes = 0;
            }
            bytes += last_level_bytes(part.iter().copied());
        }
    }
    starts
}

/// The keys at which the output of a flush or a compaction starts a new table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cuts<'v> {
    /// The keys, in ascending order.
    pub boundaries: Vec<TreeKey<'v>>,
    /// The size that a table must have to end at a boundary, in bytes.
    pub min_table_bytes: u64,
}

impl<'v> Cuts<'v> {
    /// Returns the cuts for new tables in `level` of the tree that has `tables`.
    pub fn for_level(tables: &[TableMeta<'v>], level: u8, options: &CompactionOptions) -> Cuts<'v> {
        let tables = &Partition::new(tables, options).tiered[..];
        let range_bytes = range_bytes(tables, options);
        match level {
            0 => {
                let mut boundaries =
                    Vec::from_iter(tables.iter().filter(|t| t.level == LAST_LEVEL).map(|t| t.smallest));
                boundaries.sort();
                Cuts { boundaries, min_table_bytes: range_bytes / LEVEL0_TABLE_DIVISOR }
            }
            LAST_LEVEL => Cuts::default(),
            _ => Cuts { boundaries: range_starts(tables, range_bytes), min_table_bytes: 0 },
        }
    }
}
