//! Full compaction, run as a sequence of ordinary compactions.
//!
//! After each step, readers get the new tables, replaced files can be deleted, and more urgent jobs can run.

use super::Reply;
use crate::disk::Disk;
use crate::tree::Tree;

/// State of a running full compaction.
pub(super) struct FullCompaction {
    /// Callers that wait for completion. Empty if the compaction started because the database was idle.
    pub replies: Vec<Reply>,
    /// The flushed sequence number at the start.
    start_flushed_seq: u64,
    /// Steps still allowed after a new flush. Without this limit, concurrent writes could prolong the compaction
    /// forever.
    steps_left: usize,
}

impl FullCompaction {
    /// Starts a full compaction on behalf of `replies`.
    pub fn new<D: Disk>(tree: &Tree<D>, start_flushed_seq: u64, replies: Vec<Reply>) -> FullCompaction {
        FullCompaction { replies, start_flushed_seq, steps_left: tree.upper_table_count() }
    }

    /// Returns whether another step should run. A compaction without waiting callers stops at the first new flush.
    pub fn should_continue<D: Disk>(&mut self, tree: &Tree<D>, flushed: u64) -> bool {
        let flushed_since_start = flushed > self.start_flushed_seq;
        if flushed_since_start && (self.steps_left == 0 || self.replies.is_empty()) {
            return false;
        }
        self.steps_left -= usize::from(flushed_since_start);
        tree.can_compact_fully()
    }
}
