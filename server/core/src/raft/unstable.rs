//! Tracks the writes that the replica has requested but that are not durable yet.
//!
//! Each step that produces records gets a persist sequence number. The caller reports these numbers as its writes
//! complete, which advances the durable index and the durable hard state.

use ringkv_wire::ids::MemberId;
use std::collections::VecDeque;

/// The records of one step, not yet durable.
#[derive(Debug)]
struct PendingPersist {
    persist_seq: u64,
    /// The log is durable up to this index once the write completes; 0 if the write has no entries. Truncation lowers
    /// it, so that an old write does not vouch for new entries at the same indexes.
    last_index: u64,
    /// The term and vote, if this write changes them.
    hard_state: Option<(u64, Option<MemberId>)>,
}

/// The pending writes of one replica, in order, and the state known to be durable.
#[derive(Debug)]
pub(super) struct Unstable {
    last_seq: u64,
    pending: VecDeque<PendingPersist>,
    durable_index: u64,
    durable_hard_state: (u64, Option<MemberId>),
}

impl Unstable {
    /// Creates a tracker for recovered state, all of which is durable.
    pub fn new(last_index: u64, hard_state: (u64, Option<MemberId>)) -> Unstable {
        Unstable { last_seq: 0, pending: VecDeque::new(), durable_index: last_index, durable_hard_state: hard_state }
    }

    /// Returns the latest persist sequence number, or 0 if none was assigned.
    pub fn last_seq(&self) -> u64 {
        self.last_seq
    }

    /// Returns the index up to which the local log is durable.
    pub fn durable_index(&self) -> u64 {
        self.durable_index
    }

    /// Returns the durable term and vote.
    pub fn durable_hard_state(&self) -> (u64, Option<MemberId>) {
        self.durable_hard_state
    }

    /// Returns the number of pending writes.
    pub fn len(&self) -> usize {
        self.pending.len()
    }

    /// Registers a write that contains entries up to `last_index` and, optionally, a new term and vote.
    pub fn push(&mut self, last_index: u64, hard_state: Option<(u64, Option<MemberId>)>) {
        self.last_seq += 1;
        self.pending.push_back(PendingPersist { persist_seq: self.last_seq, last_index, hard_state });
    }

    /// Marks all writes up to `persist_seq` as durable. A number above the latest one covers all pending writes.
    pub fn on_persisted(&mut self, persist_seq: u64) {
        while self.pending.front().is_some_and(|pending| pending.persist_seq <= persist_seq) {
            let Some(done) = self.pending.pop_front() else { break };
            self.durable_index = self.durable_index.max(done.last_index);
            self.durable_hard_state = done.hard_state.unwrap_or(self.durable_hard_state);
        }
    }

    /// Records that the entries after `index` were removed. No completed or pending write covers those indexes now.
    pub fn on_truncated(&mut self, index: u64) {
        self.durable_index = self.durable_index.min(index);
        for pending in &mut self.pending {
            pending.last_index = pending.last_index.min(index);
        }
    }

    /// Records that a snapshot up to `index` was durably installed.
    pub fn on_snapshot_installed(&mut self, index: u64) {
        self.durable_index = self.durable_index.max(index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persist_before_truncation_does_not_cover_later_entries() {
        let mut unstable = Unstable::new(4, (1, None));
        unstable.push(6, None);
        unstable.on_truncated(4);
        unstable.push(5, Some((2, None)));
        unstable.push(6, None);
        unstable.on_persisted(1);
        assert_eq!(unstable.durable_index(), 4);
        assert_eq!((unstable.len(), unstable.durable_hard_state()), (2, (1, None)));
        unstable.on_persisted(2);
        assert_eq!((unstable.durable_index(), unstable.durable_hard_state()), (5, (2, None)));
        unstable.on_persisted(3);
        assert_eq!((unstable.durable_index(), unstable.len()), (6, 0));
    }
}
