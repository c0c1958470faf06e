//! Parks the shards that wait for a backoff or a connect, so that a poll need not visit thousands of them.
//!
//! A parked shard has queued keys, but is not in `Shards::active`. A new key returns it there early, which is harmless.

use super::{ShardState, Shards};
use crate::conns::Conns;
use ringkv_wire::ids::{Now, StoreId};
use std::collections::BTreeSet;

/// Up to this number of shards with queued keys, visiting them costs less than parking them.
const UNPARKED_MAX: usize = 256;

/// The indexes of the parked shards.
#[derive(Default)]
pub(super) struct Parked {
    by_time_ns: BTreeSet<(u64, usize)>,
    by_store: BTreeSet<(StoreId, usize)>,
}

impl Parked {
    pub fn due_ns(&self) -> u64 {
        self.by_time_ns.first().map_or(u64::MAX, |&(due_ns, _)| due_ns)
    }
}

impl ShardState {
    /// Returns the store for whose connect the requests to the shard's leader wait, if there is one.
    pub fn awaited_store(&self, conns: &Conns) -> Option<StoreId> {
        let rotation = std::iter::successors(Some(self.target), |&store| Some(self.next_replica(store)));
        let next = rotation.take(self.replicas.len()).find(|&store| !conns.is_failing(store));
        next.filter(|&store| conns.is_awaited(store))
    }
}

impl Shards {
    /// Parks the shards that cannot send, if many have queued keys after a poll.
    pub(super) fn park_waiting(&mut self, conns: &Conns) {
        if self.active.len() <= UNPARKED_MAX {
            return;
        }
        self.active.retain(|&s| {
            let shard = &mut self.states[s];
            if shard.stale.iter().any(|reads| !reads.keys.queue.is_empty()) {
                return true;
            }
            if shard.ready_ns > 0 {
                self.parked.by_time_ns.insert((shard.ready_ns, s));
                shard.active = false;
            } else if conns.has_queued_dials()
                && let Some(store) = shard.awaited_store(conns)
            {
                self.parked.by_store.insert((store, s));
                shard.active = false;
            }
            shard.active
        });
    }

    /// Returns the shards whose backoff has ended to the active ones.
    pub(super) fn unpark_due(&mut self, now: Now) {
        while self.parked.due_ns() <= now.boot_ns
            && let Some((_, s)) = self.parked.by_time_ns.pop_first()
        {
            self.states[s].mark_active(s, &mut self.active);
        }
    }

    /// Returns the shards that wait for `store` to the active ones.
    pub(in crate::session) fn unpark(&mut self, store: StoreId) {
        for (_, s) in self.parked.by_store.extract_if((store, 0)..=(store, usize::MAX), |_| true) {
            self.states[s].mark_active(s, &mut self.active);
        }
    }

    pub(super) fn unpark_all(&mut self) {
        let Parked { by_time_ns, by_store } = std::mem::take(&mut self.parked);
        for s in by_time_ns.into_iter().map(|(_, s)| s).chain(by_store.into_iter().map(|(_, s)| s)) {
            self.states[s].mark_active(s, &mut self.active);
        }
    }
}
