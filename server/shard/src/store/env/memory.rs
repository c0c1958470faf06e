//! The store's part in its node's memory budget. See `docs/design/load.md`.
//!
//! The node's [`MemoryAdvice`] limits the block cache, the memtables and the buffers.

use crate::node_context::MemoryAdvice;
use crate::store::env::Env;
use ringkv_wire::ids::Now;

/// Minimum interval between two requests for advice, ns.
const ADVICE_INTERVAL_NS: u64 = 5_000_000;
/// Replaces `buffer_bytes` while the node is short of memory.
const SHORT_BUFFER_BYTES: usize = 2 << 20;

/// The node's last advice.
#[derive(Default)]
pub(crate) struct Memory {
    advice: MemoryAdvice,
    next_advice_ns: u64,
}

impl Env {
    /// Asks the node for advice if that is due, and resizes the block cache.
    pub(crate) fn follow_memory_advice(&mut self, now: Now) {
        if now.boot_ns < self.memory.next_advice_ns {
            return;
        }
        if let Some(context) = &self.context {
            self.memory.advice = context.advise_memory(self.config.id.store, self.engine.block_cache_bytes());
        }
        if self.engine.limit_block_cache(self.memory.advice.cache_bytes_max) {
            self.memory.next_advice_ns = now.boot_ns + ADVICE_INTERVAL_NS;
        } else {
            self.host.wake();
        }
    }

    /// Returns the current value of [`StoreLimits::buffer_bytes`](crate::config::StoreLimits::buffer_bytes).
    pub(crate) fn buffer_bytes(&self) -> usize {
        self.config.limits.buffer_bytes.min(if self.memory.advice.is_short { SHORT_BUFFER_BYTES } else { usize::MAX })
    }

    /// Returns the size of the flushed memtables above which the store drops the pins that keep them. Without a
    /// shortage, it is the most that the pins admitted within the limit can come to keep.
    pub(crate) fn pinned_bytes_max(&self) -> usize {
        let limits = &self.config.limits;
        limits.memtable_bytes + if self.memory.advice.is_short { 0 } else { limits.memtable_bytes_max() }
    }

    /// Returns whether the store accepts no entries until its jobs catch up: the memtables exceed their hard limit, or
    /// level 0 has too many runs for the write rate. While the node is short of memory, the hard limit is the budget.
    pub(crate) fn is_write_stalled(&self) -> bool {
        self.are_memtables_full() || !self.engine.admits_writes()
    }

    /// Returns whether the store takes a write of `bytes`. A few small ones pass a stall that level 0 causes.
    pub(crate) fn admit_write(&self, bytes: usize) -> bool {
        !self.are_memtables_full() && self.engine.admit_write(bytes)
    }

    fn are_memtables_full(&self) -> bool {
        let limits = &self.config.limits;
        let limit = if self.memory.advice.is_short { limits.memtable_bytes } else { limits.memtable_bytes_max() };
        self.engine.memtable_bytes() > limit
    }
}
