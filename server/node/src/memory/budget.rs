//! The node's memory budget and its division among the stores, as pure functions.

use crate::config::{ConfigError, StoreSettings};
use ringkv_shard::config::StoreLimits;
use std::fmt;

const MIB: u64 = 1 << 20;
/// The memory of a node apart from its stores: code, stacks and I/O buffers.
const BASE_BYTES: u64 = 16 * MIB;
/// Memory per store that the caches leave free, for the copies of a value of the maximum size. It is at most 25% of the
/// budget.
const HEADROOM_BYTES: u64 = 64 * MIB;
/// A node needs this much for each store, and this much again for itself.
const STORE_BYTES_MIN: u64 = 64 * MIB;
/// By default, a node has at most one store for each multiple of this.
const STORE_BYTES_DEFAULT: u64 = 256 * MIB;
/// The largest default for a store's memtables. A restart replays about as much, and reads twice as much of the WAL.
const MEMTABLE_BYTES_MAX: usize = 256 << 20;
/// The most memory per store that the page pool keeps ready. It is at most 1/16 of the budget.
const PAGE_POOL_BYTES: u64 = 64 * MIB;

/// The most memory that a node may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// The size of the budget.
    pub bytes: u64,
    /// Where the size comes from, as a phrase for the operator.
    pub origin: &'static str,
}

impl fmt::Display for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} MiB ({})", self.bytes / MIB, self.origin)
    }
}

impl Budget {
    /// Returns the `configured` size in bytes, or else 70% of the cgroup's limit, or else 50% of the RAM. A configured
    /// size that the process cannot have is lowered to 85% of what it can have.
    pub fn new(configured: Option<u64>, cgroup_limit_bytes: Option<u64>, ram_bytes: u64) -> Budget {
        let usable_bytes = cgroup_limit_bytes.unwrap_or(ram_bytes);
        let (bytes, origin) = match (configured, cgroup_limit_bytes) {
            (Some(bytes), _) if bytes <= usable_bytes => (bytes, "set by --memory or the file"),
            (Some(_), Some(limit)) => (limit / 100 * 85, "85% of the cgroup's limit, which --memory exceeds"),
            (Some(_), None) => (ram_bytes / 100 * 85, "85% of the RAM, which --memory exceeds"),
            (None, Some(limit)) => (limit / 100 * 70, "70% of the cgroup's limit"),
            (None, None) => (ram_bytes / 2, "50% of the RAM"),
        };
        Budget { bytes, origin }
    }

    /// Returns the most stores that a new node has by default. It is at least 1.
    pub fn default_stores_max(self) -> usize {
        usize::try_from(self.bytes / STORE_BYTES_DEFAULT).unwrap_or(usize::MAX).max(1)
    }

    /// Returns the bytes that the caches leave free for sudden needs.
    pub fn headroom_bytes(self, stores: u16) -> u64 {
        (HEADROOM_BYTES * u64::from(stores)).min(self.bytes / 4)
    }

    /// Returns the most bytes that the page pool may keep ready while memory is plentiful.
    pub fn page_pool_bytes(self, stores: u16) -> u64 {
        (PAGE_POOL_BYTES * u64::from(stores)).min(self.bytes / 16)
    }

    /// Returns the limits of each of `stores` stores, which get equal shares.
    ///
    /// # Errors
    /// Fails if the budget is too small for the stores, or for the memtable size in `settings`.
    pub fn store_limits(self, stores: u16, settings: &StoreSettings) -> Result<StoreLimits, ConfigError> {
        let needed = STORE_BYTES_MIN * (u64::from(stores) + 1);
        if self.bytes < needed {
            let fewer = if stores > 1 { ", or lower --stores unless the directory has that many" } else { "" };
            return Err(ConfigError(format!(
                "the memory budget of {self} is too small: a node with {stores} store(s) needs {} MiB; raise --memory \
                 or the container's limit{fewer}",
                needed / MIB
            )));
        }
        let share = (self.bytes - BASE_BYTES - self.headroom_bytes(stores)) / u64::from(stores.max(1));
        let share = usize::try_from(share).unwrap_or(usize::MAX);
        let default = StoreLimits::default();
        // Larger flushes are rewritten less often. Beyond the usual size, the cache gains more from the memory.
        let usual_bytes = (share / 8).min(default.memtable_bytes);
        let memtable_bytes = settings.memtable_bytes.unwrap_or((share / 16).clamp(usual_bytes, MEMTABLE_BYTES_MAX));
        if memtable_bytes > share / 3 {
            return Err(ConfigError(format!(
                "store.memtable_mib is too large for the memory budget of {self}: set it to at most {}, or raise \
                 --memory",
                share as u64 / 3 / MIB
            )));
        }
        let segment_bytes = settings.segment_bytes.unwrap_or(default.segment_bytes);
        let retention_bytes = StoreLimits::wal_retention_for(memtable_bytes).max(segment_bytes);
        let limits = StoreLimits {
            memtable_bytes,
            buffer_bytes: (share / 8).min(default.buffer_bytes),
            session_bytes: (share / 128).clamp(MIB as usize, default.session_bytes),
            segment_bytes,
            wal_retention_bytes: settings.wal_retention_bytes.unwrap_or(retention_bytes),
            disk_reserve_bytes: settings.disk_reserve_bytes,
            compression: settings.compression.unwrap_or(default.compression),
            ..default
        };
        Ok(StoreLimits { cache_bytes: share - limits.memtable_bytes_max(), ..limits })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RAM: u64 = 24 << 30;

    #[test]
    fn budget_follows_the_setting_the_cgroup_and_the_ram() {
        let mib = |configured, limit| Budget::new(configured, limit, RAM).bytes / MIB;
        assert_eq!([mib(None, None), mib(None, Some(512 * MIB)), mib(Some(300 * MIB), None)], [12_288, 358, 300]);
        assert_eq!([mib(Some(RAM), Some(512 * MIB)), mib(Some(u64::MAX), None)], [435, 20_889]);
    }

    #[test]
    fn default_stores_and_their_shares_fit_any_budget() {
        for mib in (128..5_000).step_by(37).chain([1 << 20]) {
            let budget = Budget::new(Some(mib * MIB), None, u64::MAX);
            let stores = budget.default_stores_max().min(64) as u16;
            let limits = budget.store_limits(stores, &StoreSettings::default()).unwrap();
            let all = limits.memory_bytes() as u64 * u64::from(stores) + budget.headroom_bytes(stores);
            assert!(all <= budget.bytes && limits.cache_bytes > limits.memtable_bytes_max(), "{mib} MiB: {limits:?}");
        }
        assert_eq!(Budget::new(None, Some(512 * MIB), RAM).default_stores_max(), 1);
    }

    #[test]
    fn memtables_grow_with_the_share_of_a_store() {
        let memtable_mib = |budget_mib, stores| {
            let budget = Budget::new(Some(budget_mib * MIB), None, u64::MAX);
            budget.store_limits(stores, &StoreSettings::default()).unwrap().memtable_bytes >> 20
        };
        assert_eq!([256, 1_024, 2_128, 8_192, 1 << 20].map(|mib| memtable_mib(mib, 1)), [22, 64, 128, 256, 256]);
        assert_eq!(memtable_mib(8_192, 8), 64);
    }

    #[test]
    fn too_small_a_budget_is_an_error_with_a_remedy() {
        let error = |limit_mib, stores, memtable_bytes| {
            let settings = StoreSettings { memtable_bytes, ..StoreSettings::default() };
            Budget::new(None, Some(limit_mib * MIB), RAM).store_limits(stores, &settings).unwrap_err().0
        };
        assert!(error(100, 1, None).contains("70 MiB (70% of the cgroup's limit) is too small"));
        assert!(error(512, 64, None).contains("needs 4160 MiB; raise --memory"));
        assert!(error(512, 1, Some(usize::MAX)).contains("at most 92"));
    }
}
