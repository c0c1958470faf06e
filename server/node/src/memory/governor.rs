//! The policy that keeps the process within its budget: the block caches get what everything else leaves.
//!
//! The governor works from the resident size, so it also sees memory that no account covers, such as the allocator's
//! fragmentation. It is a pure state machine.

use ringkv_shard::node_context::MemoryAdvice;

/// The least limit of a block cache. Lookups in an unpinned index need a few cached pages.
const CACHE_BYTES_MIN: u64 = 2 << 20;
/// Time for which a lowered limit does not rise, ns. Otherwise each large request would evict blocks that a warm-up
/// then reads again.
const COOLDOWN_NS: u64 = 10_000_000_000;
/// Interval between purges while the caches have nothing left to give, ns.
const PURGE_INTERVAL_NS: u64 = 1_000_000_000;

/// The state of the process at one time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub now_ns: u64,
    pub resident_bytes: u64,
    /// The resident size at which the machine would run low.
    pub ceiling_bytes: u64,
    /// The size of the largest block cache.
    pub cache_bytes: u64,
}

/// Computes one limit for the block cache of every store.
#[derive(Debug)]
pub(super) struct Governor {
    /// The caches shrink above this resident size.
    target_bytes: u64,
    /// The node is short of memory above this resident size.
    short_bytes: u64,
    /// The distance from the target at which the caches settle, so that small changes cause no purge.
    slack_bytes: u64,
    stores: u64,
    cache_bytes_max: u64,
    is_short: bool,
    lowered_ns: u64,
}

impl Governor {
    pub fn new(budget_bytes: u64, headroom_bytes: u64, stores: u16) -> Governor {
        Governor {
            target_bytes: budget_bytes - headroom_bytes,
            short_bytes: budget_bytes - headroom_bytes / 2,
            slack_bytes: headroom_bytes / 8,
            stores: u64::from(stores.max(1)),
            cache_bytes_max: u64::MAX,
            is_short: false,
            lowered_ns: 0,
        }
    }

    /// Takes a sample. `purge` must return the allocator's free memory to the kernel, and return the new resident size.
    pub fn update(&mut self, sample: Sample, purge: impl FnOnce() -> u64) {
        let Sample { now_ns, mut resident_bytes, cache_bytes, .. } = sample;
        let target_bytes = self.target_bytes.min(sample.ceiling_bytes);
        let settled_bytes = target_bytes.saturating_sub(self.slack_bytes);
        let since_ns = now_ns.saturating_sub(self.lowered_ns);
        if resident_bytes <= target_bytes {
            if since_ns >= COOLDOWN_NS {
                let room_bytes = settled_bytes.saturating_sub(resident_bytes) / self.stores;
                self.cache_bytes_max = self.cache_bytes_max.max(cache_bytes + room_bytes);
            }
        } else if self.cache_bytes_max > CACHE_BYTES_MIN
            || resident_bytes > self.short_bytes
            || since_ns >= PURGE_INTERVAL_NS
        {
            // Purge first. Evicted blocks that the allocator still holds would look like a reason to evict more.
            resident_bytes = purge();
            if resident_bytes > settled_bytes {
                let left_bytes = cache_bytes.saturating_sub((resident_bytes - settled_bytes).div_ceil(self.stores));
                self.cache_bytes_max = self.cache_bytes_max.min(left_bytes).max(CACHE_BYTES_MIN);
                self.lowered_ns = now_ns;
            }
        }
        self.is_short = resident_bytes > self.short_bytes;
    }

    /// Returns the limit of the page pool, which held `pool_bytes` at the time of `sample`. The pool gets half of what
    /// the rest of the process leaves, so that filling it causes no purge.
    pub fn page_pool_bytes(&self, sample: Sample, pool_bytes: u64) -> u64 {
        let other_bytes = sample.resident_bytes.saturating_sub(pool_bytes);
        self.target_bytes.min(sample.ceiling_bytes).saturating_sub(other_bytes) / 2
    }

    pub fn advice(&self) -> MemoryAdvice {
        let cache_bytes_max = usize::try_from(self.cache_bytes_max).unwrap_or(usize::MAX);
        MemoryAdvice { cache_bytes_max, is_short: self.is_short }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives the governor a sample in seconds and MiB. Returns the limit in MiB, and whether the node is short.
    fn step(governor: &mut Governor, s: u64, [resident, purged, cache, ceiling]: [u64; 4]) -> (usize, bool) {
        let resident_bytes = resident << 20;
        let ceiling_bytes = ceiling << 20;
        let cache_bytes = cache << 20;
        governor
            .update(Sample { now_ns: s * 1_000_000_000, resident_bytes, ceiling_bytes, cache_bytes }, || purged << 20);
        (governor.advice().cache_bytes_max >> 20, governor.advice().is_short)
    }

    #[test]
    fn caches_yield_to_other_memory_and_regrow_later() {
        let governor = &mut Governor::new(464 << 20, 64 << 20, 2);
        assert_eq!(step(governor, 1, [450, 380, 100, 9_999]), (usize::MAX >> 20, false), "a purge is enough");
        assert_eq!(step(governor, 2, [450, 442, 100, 9_999]), (75, true));
        assert_eq!(step(governor, 3, [300, 300, 75, 9_999]), (75, false));
        assert_eq!(step(governor, 12, [300, 300, 75, 9_999]), (121, false));
    }

    #[test]
    fn page_pool_gets_half_of_the_free_memory() {
        let governor = Governor::new(464, 64, 1);
        let limit = |resident_bytes, pool_bytes, ceiling_bytes| {
            governor.page_pool_bytes(Sample { now_ns: 0, resident_bytes, ceiling_bytes, cache_bytes: 0 }, pool_bytes)
        };
        assert_eq!(limit(380, 0, 9_999), 10);
        assert_eq!(limit(390, 10, 9_999), 10, "filling the pool must not change its limit");
        assert_eq!(limit(420, 10, 9_999), 0);
        assert_eq!(limit(300, 10, 200), 0, "the machine is low");
    }

    #[test]
    fn low_machine_shrinks_the_caches_but_rejects_nothing() {
        let governor = &mut Governor::new(464 << 20, 64 << 20, 1);
        assert_eq!(step(governor, 1, [300, 300, 200, 208]), (100, false));
        assert_eq!(step(governor, 2, [200, 200, 100, 0]), (2, false));
    }
}
