//! Delays the keys that a transaction has locked, so that the other keys of their shard need no backoff.

use crate::call::queued_key::QueuedKey;
use crate::session::handlers::RouteHandler;
use ringkv_wire::ids::Now;

/// The longest delay. The store has already let the key wait, unless the lock is stuck.
const DELAY_NS: u64 = 50_000_000;

/// The delayed keys, each with the index of its shard. They return together, so that few requests contain them.
#[derive(Debug, Default)]
pub(in crate::session) struct LockedKeys {
    keys: Vec<(usize, QueuedKey)>,
    due_ns: u64,
}

impl LockedKeys {
    pub fn push(&mut self, now: Now, s: usize, item: QueuedKey) {
        if self.keys.is_empty() {
            self.due_ns = now.boot_ns + DELAY_NS;
        }
        self.keys.push((s, item));
    }

    pub fn len(&self) -> usize {
        self.keys.len()
    }

    pub fn due_ns(&self) -> u64 {
        if self.keys.is_empty() { u64::MAX } else { self.due_ns }
    }
}

impl RouteHandler<'_> {
    /// Returns the delayed keys to their queues.
    pub(in crate::session) fn release_locked_keys(&mut self) {
        for (s, item) in std::mem::take(&mut self.shards.locked.keys).into_iter().rev() {
            self.requeue(s, vec![item]);
        }
    }
}
