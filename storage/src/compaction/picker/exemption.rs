//! Compaction policy for a tree whose tables are being copied to a peer.
//!
//! The copied tables must stay as they are, or the next round of the transfer would carry their data again. Only the
//! level-0 runs that are newer than the exemption are compacted, with each other. The policy is size-tiered, like
//! RocksDB's universal compaction, so that a byte is rewritten only a few times however long the exemption lasts.

use super::{Compaction, CompactionOptions, TableMeta, merge_level0, total_bytes};
use std::collections::{BTreeMap, BTreeSet};

/// An exemption has no effect while the tree has more sorted runs than this multiple of `runs_max`.
const RUNS_MAX_FACTOR: usize = 6;

/// The tables that compaction must leave alone, and the limit of that restriction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exemption {
    /// Tables with a lower file number are exempt.
    pub first_number: u64,
    /// The exemption has no effect while the tree is larger than this, in bytes.
    pub tree_bytes_max: u64,
}

impl Exemption {
    /// Whether the tree is within the limits on space amplification and read amplification.
    pub(super) fn applies(&self, tables: &[TableMeta<'_>], options: &CompactionOptions) -> bool {
        let runs: BTreeSet<(u8, u64)> = tables.iter().map(|t| (t.level, t.run)).collect();
        runs.len() <= RUNS_MAX_FACTOR * options.runs_max
            && tables.iter().map(|t| t.bytes).sum::<u64>() <= self.tree_bytes_max
    }

    /// Picks a compaction of the newest runs, once `runs_max` runs are newer than the exemption.
    ///
    /// It takes the 2 newest runs, and then each older run that is no larger than those taken so far.
    pub(super) fn pick(&self, tables: &[TableMeta<'_>], options: &CompactionOptions) -> Option<Compaction> {
        let mut runs = BTreeMap::<u64, Vec<&TableMeta<'_>>>::new();
        tables.iter().filter(|t| t.level == 0).for_each(|t| runs.entry(t.run).or_default().push(t));
        let is_free = |run: &&Vec<&TableMeta<'_>>| run.iter().all(|t| t.readable && t.number >= self.first_number);
        let free: Vec<_> = runs.values().rev().take_while(is_free).collect();
        if free.len() < options.runs_max.max(2) {
            return None;
        }
        let mut inputs = Vec::new();
        for (taken, run) in free.into_iter().enumerate() {
            if taken >= 2 && total_bytes(run) > total_bytes(&inputs) {
                break;
            }
            inputs.extend(run);
        }
        Some(merge_level0(&inputs))
    }
}
