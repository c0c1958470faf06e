//! Compaction policy for a tree whose tables are being copied to a peer.
//!
//! The copied tables must stay as they are, or the next round of the transfer would carry their data again. Only the
//! level-0 runs that are newer than the exemption are compacted, with each other.

use super::{Compaction, CompactionOptions, TableMeta, newest_runs, runs_of};
use std::collections::BTreeSet;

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
    pub(super) fn pick(&self, tables: &[TableMeta<'_>], options: &CompactionOptions) -> Option<Compaction> {
        let level0 = Vec::from_iter(tables.iter().filter(|t| t.level == 0));
        let is_free = |run: &Vec<&TableMeta<'_>>| run.iter().all(|t| t.readable && t.number >= self.first_number);
        let free: Vec<_> = runs_of(&level0).into_iter().take_while(is_free).collect();
        (free.len() >= options.runs_max.max(2)).then(|| Compaction::merge(&newest_runs(&free)))
    }
}
