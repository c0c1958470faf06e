//! The store's part in its node's memory budget. See `docs/design/memory.md`.
//!
//! The store follows the node's [`MemoryAdvice`], bounds the writes that wait for a quorum, and fills free cache space.

use crate::host::Host;
use crate::node_context::MemoryAdvice;
use crate::store::slot::ReplicaKey;
use crate::store::{Store, TaskResult};
use ringkv_wire::ids::Now;
use std::cell::Cell;
use std::rc::Rc;

/// Minimum interval between two requests for advice, ns.
const ADVICE_INTERVAL_NS: u64 = 5_000_000;
/// Replaces `buffer_bytes` while the node is short of memory.
const SHORT_BUFFER_BYTES: usize = 2 << 20;

/// The store's memory accounts.
#[derive(Default)]
pub(super) struct Memory {
    advice: MemoryAdvice,
    next_advice_ns: u64,
    /// Upper bound on the uncommitted entries of the shards that the store leads. It is recomputed above its limit.
    proposed_bytes: usize,
    /// Bytes that the disk read tasks hold.
    pub(super) disk_read_bytes: Rc<Cell<usize>>,
    /// Whether a task is warming the cache.
    warming: bool,
}

impl Memory {
    /// Returns whether the node is close to its budget.
    pub(super) fn is_short(&self) -> bool {
        self.advice.is_short
    }

    pub(super) fn count_proposal(&mut self, bytes: usize) {
        self.proposed_bytes += bytes;
    }
}

impl<H: Host> Store<H> {
    /// Asks the node for advice if that is due, and resizes the block cache and the buffer limits.
    pub(super) fn follow_memory_advice(&mut self, now: Now) {
        if now.boot_ns < self.memory.next_advice_ns {
            return;
        }
        if let Some(context) = &self.context {
            self.memory.advice = context.advise_memory(self.config.id.store, self.engine.block_cache_bytes());
        }
        self.net.conns.set_buffer_bytes(self.buffer_bytes());
        if self.engine.limit_block_cache(self.memory.advice.cache_bytes_max) {
            self.memory.next_advice_ns = now.boot_ns + ADVICE_INTERVAL_NS;
        } else {
            self.host.wake();
        }
    }

    /// Returns the current value of [`StoreLimits::buffer_bytes`](crate::config::StoreLimits::buffer_bytes).
    pub(super) fn buffer_bytes(&self) -> usize {
        self.config.limits.buffer_bytes.min(if self.memory.is_short() { SHORT_BUFFER_BYTES } else { usize::MAX })
    }

    /// Returns whether too many bytes wait for a quorum. Only leaders count: a leader without a quorum steps down, so
    /// its entries do not block the other shards for long.
    pub(super) fn has_too_many_proposals(&mut self) -> bool {
        if self.memory.proposed_bytes > self.buffer_bytes() {
            let leaders = self.shards.iter().filter(|state| state.replica.is_leader());
            self.memory.proposed_bytes = leaders.map(|state| state.replica.uncommitted_bytes()).sum();
        }
        self.memory.proposed_bytes > self.buffer_bytes()
    }

    /// Starts to load a tree into the free part of the block cache, unless a task is doing so. Leaders come first.
    ///
    /// The CPU throttle does not apply: the cache misses that the task prevents would cost more than the task.
    pub(super) fn start_warming(&mut self) {
        if self.memory.warming || self.stop_by_ns.is_some() {
            return;
        }
        let leads = |shard| self.shards.slot(shard).is_some_and(|slot| self.shards[slot].replica.is_leader());
        let cold = self.trees().filter(|state| state.tree.needs_warming());
        let Some(state) = cold.min_by_key(|state| !leads(state.shard)) else { return };
        let (key, warm, mailbox) = (state.key(), state.tree.warm_cache(), self.mailbox.clone());
        self.memory.warming = true;
        self.host.spawn(async move { mailbox.post(TaskResult::Warmed { key, bytes: warm.await }) });
    }

    pub(super) fn on_warmed(&mut self, now: Now, key: ReplicaKey, bytes: u64) {
        self.memory.warming = false;
        self.counters.cache_warmed_bytes += bytes;
        if self.failed.is_some() {
            return;
        }
        if let Some(slot) = self.shards.slot_of(key) {
            self.check_corruption(now, slot);
        }
        self.start_warming();
    }
}
