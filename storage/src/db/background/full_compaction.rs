//! Merging all there is: one merge after the other, so that readers see each, its files go, and what is more urgent comes in between.

use super::Reply;
use crate::disk::Disk;
use crate::tree::Tree;

/// While it goes on.
pub(super) struct FullCompaction {
    /// Who waits for its end; nobody: the database was left alone for a while.
    pub replies: Vec<Reply>,
    /// Tables held everything up to here when it began.
    start_flushed_seq: u64,
    /// So many merges more when something was flushed since: else one who writes meanwhile would keep it going for ever.
    steps_left: usize,
}

impl FullCompaction {
    /// Begins it for these.
    pub fn new<D: Disk>(tree: &Tree<D>, start_flushed_seq: u64, replies: Vec<Reply>) -> FullCompaction {
        FullCompaction { replies, start_flushed_seq, steps_left: tree.upper_table_count() }
    }

    /// Whether another merge is to be done.
    pub fn should_continue<D: Disk>(&mut self, tree: &Tree<D>, flushed: u64) -> bool {
        let flushed_since_start = flushed > self.start_flushed_seq;
        if flushed_since_start && (self.steps_left == 0 || self.replies.is_empty()) {
            return false;
        }
        self.steps_left -= usize::from(flushed_since_start);
        tree.can_compact_fully()
    }
}
