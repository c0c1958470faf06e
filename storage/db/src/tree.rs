//! Named trees: point reads, writes, read-modify-write operations and scans.

use crate::background::unix_time_ms;
use crate::error::Error;
use crate::journal::Op;
use crate::state::Precondition;
use crate::super_version::CachedLookup;
use crate::{Db, Durability, Range};
use bytes::Bytes;
use ringkv_storage::internals::{CachedFetcher, RecentBlocks};
use ringkv_storage::key::{KeyRange, NEVER_MS, Value};
use ringkv_storage::tree::LookupKey;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use std::ops::RangeBounds;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Number of keys in [`Tree::get_many`] whose memtable entries are prefetched together.
const PREFETCH_BATCH: usize = 16;

/// A handle to a named, ordered key-value map in a [`Db`]. Clones are cheap and refer to the same tree.
#[derive(Clone, Debug)]
pub struct Tree {
    db: Db,
    id: KeyspaceId,
}

impl Tree {
    pub(crate) fn new(db: Db, id: KeyspaceId) -> Tree {
        Tree { db, id }
    }

    pub(crate) fn keyspace(&self) -> KeyspaceId {
        self.id
    }

    pub(crate) fn belongs_to(&self, db: &Db) -> bool {
        std::sync::Arc::ptr_eq(&self.db.0, &db.0)
    }

    /// Returns the value of `key`, or `None` if the key is absent or has expired.
    ///
    /// # Errors
    /// [`Error::TreeRemoved`] if the tree was removed. [`Error::Storage`] if a table that may hold the key is
    /// unreadable or corrupt.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.find(LookupKey::new(self.id, key))?.map(|value| value.value))
    }

    fn find(&self, key: LookupKey<'_>) -> Result<Option<Value>, Error> {
        let core = self.db.core();
        // Load the sequence number first, so that the super version holds every write up to it.
        let version = core.visible_seq.load(Ordering::Acquire);
        Ok(core.unexpired(core.super_version.load().get(&core.cache, key, version)?))
    }

    /// Returns the values of `keys`, in the same order and all as of one point in time.
    ///
    /// This is faster than separate calls to [`Tree::get`]: memory is prefetched for several keys at once, and a block
    /// is read from disk only once for all its keys.
    ///
    /// # Errors
    /// The first error of any lookup; see [`Tree::get`].
    pub fn get_many(&self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Bytes>>, Error> {
        let core = self.db.core();
        let (view, version) = core.read_view();
        let mut values = Vec::with_capacity(keys.len());
        let mut misses = Vec::new();
        // All index slots are prefetched first, and then the records that they name, so that the cache misses overlap.
        for keys in keys.chunks(PREFETCH_BATCH) {
            let mut lookup_key = [LookupKey::default(); PREFETCH_BATCH];
            for (key, lookup_key) in keys.iter().zip(&mut lookup_key) {
                *lookup_key = LookupKey::new(self.id, key.as_ref());
                view.active.prefetch_slot(lookup_key.hash);
            }
            let lookup_key = &lookup_key[..keys.len()];
            lookup_key.iter().for_each(|key| view.active.prefetch_record(key.hash));
            for key in lookup_key {
                let found = match view.get_cached(&core.cache, *key, version)? {
                    CachedLookup::Resolved(found) => found,
                    CachedLookup::NeedsIo(miss) => {
                        misses.push((miss, values.len()));
                        None
                    }
                };
                values.push(core.unexpired(found).map(|value| value.value));
            }
        }
        // Sort the misses by key, so that keys in the same block are read consecutively.
        misses.sort_unstable_by(|(_, one), (_, other)| keys[*one].as_ref().cmp(keys[*other].as_ref()));
        let fetcher = CachedFetcher { cache: &*core.cache, fetcher: RecentBlocks::default() };
        for (miss, position) in misses {
            let found = view.read_from_disk(&fetcher, LookupKey::new(self.id, keys[position].as_ref()), miss)?;
            values[position] = core.unexpired(found).map(|value| value.value);
        }
        Ok(values)
    }

    /// Sets `key` to `value` with [`Durability::Buffered`]. Keys are 1 to 65,535 bytes, and values at most 16 MiB.
    ///
    /// # Errors
    /// [`Error::InvalidSize`], [`Error::TreeRemoved`] or [`Error::Storage`]: nothing was written.
    /// [`Error::BackgroundFailed`]: the database rejects writes until it is reopened.
    pub fn put(&self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.write(key, Some(value), NEVER_MS, Durability::Buffered)
    }

    /// Sets `key` to `value` and blocks until the write survives a power loss.
    ///
    /// # Errors
    /// As [`Tree::put`]. If only the sync failed, the value is visible but may not be durable.
    pub fn put_synced(&self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.write(key, Some(value), NEVER_MS, Durability::Synced)
    }

    /// Sets `key` to a value that expires after `ttl`, with [`Durability::Buffered`].
    ///
    /// Expiry follows the system clock and has a resolution of 1 ms.
    ///
    /// # Errors
    /// As [`Tree::put`].
    pub fn put_with_ttl(&self, key: &[u8], value: &[u8], ttl: Duration) -> Result<(), Error> {
        self.write(key, Some(value), expiry_ms(ttl), Durability::Buffered)
    }

    /// Deletes `key` with [`Durability::Buffered`]. Deleting an absent key succeeds.
    ///
    /// # Errors
    /// As [`Tree::put`].
    pub fn delete(&self, key: &[u8]) -> Result<(), Error> {
        self.write(key, None, NEVER_MS, Durability::Buffered)
    }

    fn write(&self, key: &[u8], value: Option<&[u8]>, expiry_ms: u64, durability: Durability) -> Result<(), Error> {
        self.db.core().write(&[self.op(key, value, expiry_ms)?], durability, None).map(drop)
    }

    /// Checks the key and value sizes and returns the journal operation.
    fn op<'o>(&self, key: &'o [u8], value: Option<&'o [u8]>, expiry_ms: u64) -> Result<Op<'o>, Error> {
        check_write(key, value)?;
        Ok(Op { keyspace: self.id, key, value, expiry_ms })
    }

    /// Atomically sets `key` to `value` if its current value is `expected`. Returns whether it did.
    ///
    /// An `expected` of `None` requires the key to be absent, and a `value` of `None` deletes it. The write uses
    /// [`Durability::Buffered`].
    ///
    /// # Errors
    /// As [`Tree::put`] and [`Tree::get`].
    pub fn compare_and_set(&self, key: &[u8], expected: Option<&[u8]>, value: Option<&[u8]>) -> Result<bool, Error> {
        self.update(key, cas_update(expected, value, NEVER_MS))
    }

    /// Like [`Tree::compare_and_set`], but the value expires after `ttl`, as in [`Tree::put_with_ttl`].
    ///
    /// With an `expected` of `None`, this acquires a lease.
    ///
    /// # Errors
    /// As [`Tree::compare_and_set`].
    pub fn compare_and_set_with_ttl(
        &self,
        key: &[u8],
        expected: Option<&[u8]>,
        value: &[u8],
        ttl: Duration,
    ) -> Result<bool, Error> {
        self.update(key, cas_update(expected, Some(value), expiry_ms(ttl)))
    }

    /// Atomically adds `delta` to the counter at `key` and returns the new value.
    ///
    /// A counter is an 8-byte little-endian `i64`, and an absent key counts as 0. An existing expiry time (see
    /// [`Tree::put_with_ttl`]) is kept. The write uses [`Durability::Buffered`].
    ///
    /// # Errors
    /// [`Error::NotACounter`] if the value is not 8 bytes long or the sum overflows. Otherwise as [`Tree::put`] and
    /// [`Tree::get`].
    pub fn increment(&self, key: &[u8], delta: i64) -> Result<i64, Error> {
        let mut sum = 0;
        self.update(key, |found| {
            sum = counter_sum(found, delta)?;
            // The counter keeps its expiry time.
            let expiry_ms = found.map_or(NEVER_MS, |found| found.expiry_ms);
            Ok(Some(NewValue { value: Some(Bytes::copy_from_slice(&sum.to_le_bytes())), expiry_ms }))
        })?;
        Ok(sum)
    }

    /// Optimistic read-modify-write: passes the current value to `change` and writes the result. Returns whether it
    /// wrote.
    ///
    /// `change` is called again if the key may have changed in between. If it returns `None`, nothing is written.
    pub(crate) fn update(
        &self,
        key: &[u8],
        mut change: impl FnMut(Option<&Value>) -> Result<Option<NewValue>, Error>,
    ) -> Result<bool, Error> {
        check_key(key)?;
        let core = self.db.core();
        loop {
            let (view, version) = core.read_view();
            let found = core.unexpired(view.get(&core.cache, LookupKey::new(self.id, key), version)?);
            let Some(new) = change(found.as_ref())? else { return Ok(false) };
            let op = self.op(key, new.value.as_deref(), new.expiry_ms)?;
            let precondition = Precondition { version, expiry_ms: found.map_or(NEVER_MS, |found| found.expiry_ms) };
            if core.write(&[op], Durability::Buffered, Some(precondition))? {
                return Ok(true);
            }
        }
    }

    /// Scans the keys within `bounds` in ascending order, as of this call.
    ///
    /// `..` selects all keys, and `&b"a"[..]..&b"m"[..]` selects those from `a` up to but excluding `m`. Use
    /// [`Range::reverse`] for descending order.
    pub fn range<'b>(&self, bounds: impl RangeBounds<&'b [u8]>) -> Range {
        Range::new(self.db.clone(), self.db.core().read_view(), bounds_key_range(self.id, &bounds))
    }

    /// Scans the keys that start with `prefix` in ascending order, as of this call.
    pub fn prefix(&self, prefix: &[u8]) -> Range {
        Range::new(self.db.clone(), self.db.core().read_view(), KeyRange::prefix(self.id, prefix))
    }
}

/// The value to write in a [`Tree::update`].
pub(crate) struct NewValue {
    /// `None` deletes the key.
    pub value: Option<Bytes>,
    pub expiry_ms: u64,
}

/// Returns the [`Tree::update`] callback of a compare-and-set.
fn cas_update(
    expected: Option<&[u8]>,
    value: Option<&[u8]>,
    expiry_ms: u64,
) -> impl Fn(Option<&Value>) -> Result<Option<NewValue>, Error> {
    move |found| {
        let is_expected = found.map(|found| &found.value[..]) == expected;
        Ok(is_expected.then(|| NewValue { value: value.map(Bytes::copy_from_slice), expiry_ms }))
    }
}

/// Returns the counter in `found` plus `delta`.
fn counter_sum(found: Option<&Value>, delta: i64) -> Result<i64, Error> {
    let before = found.map_or(Ok([0; 8]), |found| <[u8; 8]>::try_from(&found.value[..]));
    let before = before.map_err(|_| Error::NotACounter { reason: "the value is not 8 bytes long" })?;
    let added = i64::from_le_bytes(before).checked_add(delta);
    added.ok_or(Error::NotACounter { reason: "the sum overflows a signed 64-bit integer" })
}

pub(crate) fn bounds_key_range<'b>(keyspace: KeyspaceId, bounds: &impl RangeBounds<&'b [u8]>) -> KeyRange {
    KeyRange::of(keyspace, bounds.start_bound().map(|key| *key), bounds.end_bound().map(|key| *key))
}

/// Returns the Unix time in milliseconds at which a value with `ttl` expires.
pub(crate) fn expiry_ms(ttl: Duration) -> u64 {
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    unix_time_ms().saturating_add(ttl_ms).min(NEVER_MS - 1)
}

fn check_key(key: &[u8]) -> Result<(), Error> {
    check_size("key", key.len(), 1, KEY_BYTES_MAX)
}

/// Checks the sizes of a write. A deletion has no `value`.
pub(crate) fn check_write(key: &[u8], value: Option<&[u8]>) -> Result<(), Error> {
    check_key(key)?;
    check_size("value", value.map_or(0, <[u8]>::len), 0, VALUE_BYTES_MAX)
}

pub(crate) fn check_size(what: &'static str, bytes: usize, min: usize, max: usize) -> Result<(), Error> {
    if (min..=max).contains(&bytes) { Ok(()) } else { Err(Error::InvalidSize { what, bytes, min, max }) }
}
