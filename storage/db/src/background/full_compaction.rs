//! Full compaction, run as a sequence of ordinary compactions.
//!
//! After each step, readers get the new tables, replaced files can be deleted, and more urgent jobs can run.

use super::Reply;
use ringkv_storage::disk::Disk;
use ringkv_storage::tree::{self, Tree};

/// State of a running full compaction.
pub(super) struct FullCompaction {
    /// Callers that wait for completion. Empty if the compaction started because the database was idle.
    pub replies: Vec<Reply>,
    steps: tree::FullCompaction,
}

impl FullCompaction {
    /// Starts a full compaction on behalf of `replies`.
    pub fn new<D: Disk>(tree: &Tree<D>, replies: Vec<Reply>) -> FullCompaction {
        FullCompaction { replies, steps: tree::FullCompaction::new(tree) }
    }

    /// Returns whether another step should run. A compaction without waiting callers stops at the first new flush.
    pub fn should_continue<D: Disk>(&mut self, tree: &Tree<D>) -> bool {
        (!self.replies.is_empty() || !self.steps.was_flushed(tree)) && self.steps.should_continue(tree)
    }
}
