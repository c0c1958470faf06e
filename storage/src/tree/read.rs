//! Point lookups, and the start of iterators.
//!
//! [`Reader::get`] is the reference implementation of a point lookup, so read it first. It checks the active memtable,
//! the frozen memtables and the runs, newest first, and stops at the first record of the key.
//!
//! [`Reader::multi_get_cached`] is its fast path. It uses only memory, and either gives the same result or returns
//! [`Lookup::NeedsIo`], after which the caller uses `get`. It runs each step for up to 32 keys at a time, so that CPU
//! cache misses overlap.

use crate::disk::Disk;
use crate::error::StorageError;
use crate::key::{Direction, KeyRange, Record, Value};
use crate::memtable::Probe;
use crate::tree::blocks::block_fetch::CachedFetcher;
use crate::tree::iter::{MergeIter, SkipCounters};
use crate::tree::version::{LOOKUP_BATCH_KEYS, SearchState, Version};
use crate::tree::{Lookup, LookupKey, Reader, TreeIter};
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;

impl<D: Disk> Reader<'_, D> {
    /// See [`Tree::get`](super::Tree::get).
    #[inline]
    pub(super) fn get(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
    ) -> impl Future<Output = Result<Option<Value>, StorageError>> + use<D> {
        let lookup_key = LookupKey::new(keyspace, key);
        let is_owned = self.visibility.lookup_filter().as_ref().is_none_or(|owns| owns(lookup_key.tree_key()));
        let memory = if is_owned { self.get_from_memtables(lookup_key) } else { Some(None) };
        let engine = self.engine.clone();
        let hash = lookup_key.hash;
        let log_time_ms = self.visibility.log_time_ms();
        // Copy the key and retain the version only if the memtables do not resolve the lookup.
        let disk = memory.is_none().then(|| (self.levels.version(), Bytes::copy_from_slice(key)));
        async move {
            let Some((version, key)) = disk else { return Ok(memory.flatten()) };
            let cache = CachedFetcher { cache: &engine.cache, fetcher: &engine.reads_in_flight };
            let found = version.get(&cache, LookupKey { keyspace, key: &key, hash }).await?;
            Ok(found.value().filter(|value| value.expiry_ms > log_time_ms))
        }
    }

    /// Looks up a key in the memtables. Returns `None` if they have no record of it, and `Some(None)` if it is deleted
    /// or expired.
    fn get_from_memtables(&self, key: LookupKey<'_>) -> Option<Option<Value>> {
        let memtables = self.memtables.borrow();
        let slot = memtables.active.get(key.tree_key(), key.hash).or_else(|| memtables.get_from_frozen(key))?;
        Some(slot.as_of(self.visibility.log_time_ms()).to_value())
    }

    /// Looks up keys in the memtables, filters and block cache, and calls `on_result` once per key, in order.
    ///
    /// This fast path of [`Tree::get`](super::Tree::get) never waits: a key that needs the disk yields
    /// [`Lookup::NeedsIo`]. The CPU cache misses of a batch overlap, so a key costs much less in a batch than alone.
    ///
    /// # Panics
    /// If `keys` or `on_result` writes to the tree.
    pub fn multi_get_cached<'k>(
        &self,
        keys: impl IntoIterator<Item = LookupKey<'k>>,
        on_result: impl FnMut(Lookup<'_>),
    ) {
        let keys = keys.into_iter();
        let max_keys = keys.size_hint().1;
        // Initializing the arrays for a full batch would dominate the cost of a single lookup.
        match max_keys {
            Some(1) => self.multi_get_batched::<1>(keys, on_result),
            _ => self.multi_get_batched::<LOOKUP_BATCH_KEYS>(keys, on_result),
        }
    }

    /// Looks up `N` keys at a time in three passes: prefetch the index slots, probe the index, and read the records.
    /// Keys that no memtable has continue in the tables.
    fn multi_get_batched<'k, const N: usize>(
        &self,
        mut keys: impl Iterator<Item = LookupKey<'k>>,
        mut on_result: impl FnMut(Lookup<'_>),
    ) {
        let memtables = self.memtables.borrow();
        let active = &*memtables.active;
        let version = self.levels.version();
        let log_time_ms = self.visibility.log_time_ms();
        let key_filter = self.visibility.lookup_filter();
        let mut batch = [LookupKey::default(); N];
        loop {
            let mut count = 0;
            for (slot, key) in batch.iter_mut().zip(&mut keys) {
                active.prefetch_slot(key.hash);
                *slot = key;
                count += 1;
            }
            if count == 0 {
                return;
            }
            let batch = &batch[..count];
            let mut probes = [Probe::default(); N];
            batch.iter().zip(&mut probes).for_each(|(key, probe)| *probe = active.probe(key.hash));
            let mut slots = [None; N];
            let mut missing = 0;
            for ((key, probe), slot) in batch.iter().zip(probes).zip(&mut slots) {
                // Assign only on a hit. Storing `None` and reloading it at another width stalls store forwarding.
                if let Some(record) =
                    active.get_probed(key.tree_key(), probe).or_else(|| memtables.get_from_frozen(*key))
                {
                    *slot = Some(record);
                }
                // A key that the tree does not own reads as a tombstone.
                if key_filter.as_ref().is_some_and(|key_filter| !key_filter(key.tree_key())) {
                    *slot = Some(Record::new(0, None));
                }
                missing += usize::from(slot.is_none());
            }
            let in_memory = |record, key| Lookup::of(record, log_time_ms, || memtables.large_value(key));
            if missing == 0 || version.runs.is_empty() {
                for (slot, key) in slots.iter().zip(batch) {
                    on_result(slot.map_or(Lookup::Absent, |record| in_memory(record, key)));
                }
            } else {
                let mut found = [SearchState::Pending; N];
                for (found, _) in found.iter_mut().zip(&slots).filter(|(_, slot)| slot.is_some()) {
                    *found = SearchState::InMemtable;
                }
                let cache = self.engine.cache.reader();
                version.multi_get_cached(&cache, batch, &mut found);
                for ((slot, found), key) in slots.iter().zip(&found).zip(batch) {
                    on_result(match *slot {
                        Some(record) => in_memory(record, key),
                        None => found.lookup(log_time_ms),
                    });
                }
            }
            if count < N {
                return;
            }
        }
    }

    /// Returns an iterator over `range` in `direction`. See [`Tree::iter`](super::Tree::iter).
    ///
    /// The call freezes a large active memtable, so frequent scans should use [`Reader::page`].
    pub fn range(&self, range: KeyRange, direction: Direction) -> TreeIter<D> {
        let memtables = self.memtables.copy_or_freeze();
        let version = self.levels.version();
        let open_error = version.open_error_in(&range);
        let merge = MergeIter::new(&memtables, &version.runs, range, direction);
        let counters = self.skip_counters(&version);
        TreeIter::new(merge, open_error, self.visibility.key_filter(&version), self.visibility.log_time_ms(), counters)
    }

    pub(super) fn skip_counters(&self, version: &Version<D>) -> SkipCounters {
        SkipCounters {
            entries: self.engine.skipped_entries.clone(),
            memtable_cost: self.memtables.skip_cost().clone(),
            flushed_time_ms: version.log_time_ms(),
        }
    }
}
