//! What has been given out to be persisted, and what of it is durable.

use ringkv_wire::ids::StoreId;
use std::collections::VecDeque;

/// One ticket that is not durable yet.
#[derive(Debug)]
struct PendingPersist {
    persist_seq: u64,
    /// Once durable, the log is durable up to here: clipped when entries are truncated, so that an old promise says nothing
    /// about new entries in the same places.
    last_index: u64,
    /// Term and vote, when this ticket changed them.
    hard_state: Option<(u64, Option<StoreId>)>,
    since_ns: u64,
}

/// Tickets of one replica: numbers of things to persist, in order.
#[derive(Debug)]
pub(super) struct Unstable {
    last_seq: u64,
    pending: VecDeque<PendingPersist>,
    durable_index: u64,
    durable_hard_state: (u64, Option<StoreId>),
}

impl Unstable {
    /// Everything restored is durable.
    pub fn new(last_index: u64, hard_state: (u64, Option<StoreId>)) -> Unstable {
        Unstable { last_seq: 0, pending: VecDeque::new(), durable_index: last_index, durable_hard_state: hard_state }
    }

    /// The newest ticket; 0 when there was none.
    pub fn last_seq(&self) -> u64 {
        self.last_seq
    }

    /// This replica's own entries are durable up to here.
    pub fn durable_index(&self) -> u64 {
        self.durable_index
    }

    /// Term and vote that are durable.
    pub fn durable_hard_state(&self) -> (u64, Option<StoreId>) {
        self.durable_hard_state
    }

    /// Since when the oldest ticket waits, boot ns.
    pub fn oldest_pending_ns(&self) -> Option<u64> {
        self.pending.front().map(|pending| pending.since_ns)
    }

    /// A step gave something out: the log then ended at `last_index`; `hard` when term or vote changed.
    pub fn push(&mut self, last_index: u64, hard_state: Option<(u64, Option<StoreId>)>, now_ns: u64) {
        self.last_seq += 1;
        self.pending.push_back(PendingPersist { persist_seq: self.last_seq, last_index, hard_state, since_ns: now_ns });
    }

    /// Everything up to `ticket` is durable. A ticket that was never issued counts as the newest one.
    pub fn on_persisted(&mut self, persist_seq: u64) {
        while self.pending.front().is_some_and(|pending| pending.persist_seq <= persist_seq) {
            let Some(done) = self.pending.pop_front() else { break };
            self.durable_index = self.durable_index.max(done.last_index);
            self.durable_hard_state = done.hard_state.unwrap_or(self.durable_hard_state);
        }
    }

    /// The entries behind `index` are gone from the log: neither what is durable nor what will be says anything about them.
    pub fn on_truncated(&mut self, index: u64) {
        self.durable_index = self.durable_index.min(index);
        for pending in &mut self.pending {
            pending.last_index = pending.last_index.min(index);
        }
    }

    /// A snapshot at `index` was installed, and is durable.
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
        unstable.push(6, None, 10);
        unstable.on_truncated(4);
        unstable.push(5, Some((2, None)), 20);
        unstable.push(6, None, 30);
        unstable.on_persisted(1);
        assert_eq!(unstable.durable_index(), 4);
        assert_eq!((unstable.oldest_pending_ns(), unstable.durable_hard_state()), (Some(20), (1, None)));
        unstable.on_persisted(2);
        assert_eq!((unstable.durable_index(), unstable.durable_hard_state()), (5, (2, None)));
        unstable.on_persisted(3);
        assert_eq!((unstable.durable_index(), unstable.oldest_pending_ns()), (6, None));
    }
}
