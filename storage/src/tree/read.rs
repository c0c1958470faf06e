//! Point lookups, and the start of iterators.
//!
//! A lookup checks the active memtable, the frozen memtables and the runs, newest first, and stops at the first record
//! of the key. [`Reader::multi_get`] does all that memory allows. It runs each step for up to 32 keys at a time, so
//! that CPU cache misses overlap. A [`DiskGet`] continues at the block that was missing.

use crate::disk::Disk;
use crate::engine::EngineState;
use crate::error::StorageError;
use crate::key::{Direction, KeyRange, Record, Value};
use crate::memtable::Probe;
use crate::sst::index::Head;
use crate::tree::blocks::block_fetch::CachedFetcher;
use crate::tree::iter::{MergeIter, SkipCounters};
use crate::tree::version::{LOOKUP_BATCH_KEYS, ResumePoint, SearchState, Version};
use crate::tree::{Lookup, LookupKey, Reader, TreeIter};
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::rc::Rc;

/// The rest of a lookup that needs the disk. It sees the tree as of the lookup's start.
pub struct DiskGet<D: Disk> {
    engine: Rc<EngineState<D>>,
    version: Rc<Version<D>>,
    resume: ResumePoint,
    keyspace: KeyspaceId,
    key: Box<[u8]>,
    hash: u64,
    log_time_ms: u64,
}

/// A [`Value`] whose bytes are left out if they are more than the reader needs.
#[derive(Debug)]
pub struct Outline {
    /// Version of the write.
    pub version: u64,
    /// Log time in milliseconds at which the value expires, or [`NEVER_MS`](crate::key::NEVER_MS).
    pub expiry_ms: u64,
    /// The length of the value.
    pub value_bytes: usize,
    /// The value, unless it is left out.
    pub value: Option<Bytes>,
}

impl<D: Disk> DiskGet<D> {
    fn lookup_key(&self) -> LookupKey<'_> {
        LookupKey { keyspace: self.keyspace, key: &self.key, hash: self.hash }
    }

    /// Has even a full cache keep the block, because the key will soon be looked up again.
    pub fn expect_reuse(&self) {
        if let Some((table, block)) = self.version.block_at(self.resume, self.lookup_key()) {
            self.engine.cache.expect_reuse(table.cache_ref().1, block);
        }
    }

    /// Like [`DiskGet::read`], but leaves out a value of more than `bytes_max`. A large one then needs no read.
    pub async fn read_up_to(self, bytes_max: usize) -> Result<Option<Outline>, StorageError> {
        if bytes_max < usize::MAX
            && let Some(Head { version, expiry_ms, value_bytes, .. }) =
                self.version.find_head(self.resume, &self.engine.cache, self.lookup_key())
            && value_bytes > bytes_max as u64
        {
            let outline = Outline { version, expiry_ms, value_bytes: value_bytes as usize, value: None };
            return Ok((expiry_ms > self.log_time_ms).then_some(outline));
        }
        Ok(self.read().await?.map(|Value { value, version, expiry_ms }| {
            let value_bytes = value.len();
            Outline { version, expiry_ms, value_bytes, value: (value_bytes <= bytes_max).then_some(value) }
        }))
    }

    /// Returns the key's value. For the errors, see [`Tree::get`](super::Tree::get).
    pub async fn read(self) -> Result<Option<Value>, StorageError> {
        let cache = CachedFetcher { cache: &self.engine.cache, fetcher: &self.engine.reads_in_flight };
        let found = self.version.resume_get(self.resume, &cache, self.lookup_key()).await?;
        Ok(found.value().filter(|value| value.expiry_ms > self.log_time_ms))
    }
}

impl<D: Disk> Reader<'_, D> {
    /// See [`Tree::get`](super::Tree::get).
    pub(super) fn get(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
    ) -> impl Future<Output = Result<Option<Value>, StorageError>> + use<D> {
        let mut found = None;
        let mut misses = self.multi_get([LookupKey::new(keyspace, key)], |lookup| {
            if let Lookup::Found { version, value, expiry_ms, .. } = lookup {
                found = Some(Value { value: Bytes::copy_from_slice(value), version, expiry_ms });
            }
        });
        async move {
            match misses.pop() {
                Some(miss) => miss.read().await,
                None => Ok(found),
            }
        }
    }

    /// Looks up keys in the memtables, filters and block cache, and calls `on_result` once per key, in order. Returns
    /// the rest of each lookup whose result was [`Lookup::NeedsIo`], in the same order.
    ///
    /// The CPU cache misses of a batch overlap, so a key costs much less in a batch than alone.
    ///
    /// # Panics
    /// If `keys` or `on_result` writes to the tree.
    pub fn multi_get<'k>(
        &self,
        keys: impl IntoIterator<Item = LookupKey<'k>>,
        on_result: impl FnMut(Lookup<'_>),
    ) -> Vec<DiskGet<D>> {
        let mut misses = Vec::new();
        self.look_up(keys.into_iter(), on_result, |key, resume| misses.push(self.disk_get(key, resume)));
        misses
    }

    fn disk_get(&self, LookupKey { keyspace, key, hash }: LookupKey<'_>, resume: ResumePoint) -> DiskGet<D> {
        let log_time_ms = self.visibility.log_time_ms();
        let version = self.levels.version();
        DiskGet { engine: self.engine.clone(), version, resume, keyspace, key: key.into(), hash, log_time_ms }
    }

    /// Like [`Reader::multi_get`], for a caller that will not wait for the disk.
    pub fn multi_get_cached<'k>(
        &self,
        keys: impl IntoIterator<Item = LookupKey<'k>>,
        on_result: impl FnMut(Lookup<'_>),
    ) {
        self.look_up(keys.into_iter(), on_result, |_, _| {});
    }

    /// Returns whether a lookup of `key` would reach the tables: the tree owns the key, and no memtable has it.
    pub fn reaches_tables(&self, key: LookupKey<'_>) -> bool {
        let memtables = self.memtables.borrow();
        let record = memtables.active.get(key.tree_key(), key.hash).or_else(|| memtables.get_from_frozen(key));
        record.is_none() && self.visibility.lookup_filter().as_ref().is_none_or(|owns| owns(key.tree_key()))
    }

    #[inline]
    fn look_up<'k>(
        &self,
        keys: impl Iterator<Item = LookupKey<'k>>,
        on_result: impl FnMut(Lookup<'_>),
        on_miss: impl FnMut(LookupKey<'k>, ResumePoint),
    ) {
        // Initializing the arrays for a full batch would dominate the cost of a single lookup.
        match keys.size_hint().1 {
            Some(1) => self.look_up_batches::<1>(keys, on_result, on_miss),
            _ => self.look_up_batches::<LOOKUP_BATCH_KEYS>(keys, on_result, on_miss),
        }
    }

    /// Looks up `N` keys at a time in three passes: prefetch the index slots, probe the index, and read the records.
    /// Keys that no memtable has continue in the tables.
    fn look_up_batches<'k, const N: usize>(
        &self,
        mut keys: impl Iterator<Item = LookupKey<'k>>,
        mut on_result: impl FnMut(Lookup<'_>),
        mut on_miss: impl FnMut(LookupKey<'k>, ResumePoint),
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
                    if let SearchState::NeedsIo(resume) = *found {
                        on_miss(*key, resume);
                    }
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
