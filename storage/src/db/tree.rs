//! A named tree: keys and values of its own.

use crate::db::error::Error;
use crate::db::journal::Op;
use crate::db::state::{Core, Precondition};
use crate::db::super_version::{CachedLookup, SuperVersion};
use crate::db::{Db, Durability, Range};
use crate::key::{KeyRange, NEVER_MS, Value};
use crate::tree::LookupKey;
use crate::tree::block_fetch::{CachedFetcher, RecentBlocks};
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use std::ops::RangeBounds;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Keys of [`Tree::get_many`] whose memory is fetched side by side.
const PREFETCH_BATCH: usize = 16;

/// A tree of a [`Db`]. A cheap handle; clones are the same tree.
#[derive(Clone, Debug)]
pub struct Tree {
    db: Db,
    id: KeyspaceId,
}

impl Tree {
    pub(super) fn new(db: Db, id: KeyspaceId) -> Tree {
        Tree { db, id }
    }

    pub(super) fn db(&self) -> &Db {
        &self.db
    }

    pub(super) fn keyspace(&self) -> KeyspaceId {
        self.id
    }

    pub(super) fn belongs_to(&self, db: &Db) -> bool {
        std::sync::Arc::ptr_eq(&self.db.0, &db.0)
    }

    /// The value of a key.
    ///
    /// # Errors
    /// [`Error::Removed`]; a table that cannot be read, or is damaged where the key may be.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.find(LookupKey::new(self.id, key))?.map(|value| value.value))
    }

    fn find(&self, key: LookupKey<'_>) -> Result<Option<Value>, Error> {
        let core = self.db.core();
        // In this order: the view is as new as the version, or newer.
        let version = core.visible_seq.load(Ordering::Acquire);
        Ok(core.unexpired(core.super_version.load().get(&core.cache, key, version)?))
    }

    /// The values of many keys, in their order, of one moment. Faster than one by one: memory is fetched side by side, and a block that
    /// must come from the disk is read once for all its keys.
    ///
    /// # Errors
    /// As [`Tree::get`]; the first one.
    pub fn get_many(&self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Bytes>>, Error> {
        let (view, version) = self.db.core().read_view();
        let mut values = Vec::with_capacity(keys.len());
        self.find_many((&view, version), keys, &mut values, true)?;
        Ok(values)
    }

    /// Looks up the keys behind those whose values are there already. False when `reads` is, and a block must be read for the next one.
    pub(super) fn find_many(
        &self,
        (view, version): (&SuperVersion, u64),
        keys: &[impl AsRef<[u8]>],
        values: &mut Vec<Option<Bytes>>,
        allow_io: bool,
    ) -> Result<bool, Error> {
        let (core, mut misses) = (self.db.core(), Vec::new());
        for keys in keys[values.len()..].chunks(PREFETCH_BATCH) {
            let mut lookup_key = [LookupKey::default(); PREFETCH_BATCH];
            for (key, lookup_key) in keys.iter().zip(&mut lookup_key) {
                *lookup_key = LookupKey::new(self.id, key.as_ref());
                view.prefetch_slot(lookup_key.hash);
            }
            let lookup_key = &lookup_key[..keys.len()];
            lookup_key.iter().for_each(|key| view.prefetch_record(key.hash));
            for key in lookup_key {
                let found = match view.get_cached(&core.cache, *key, version)? {
                    CachedLookup::Resolved(found) => found,
                    CachedLookup::NeedsIo(miss) if allow_io => {
                        misses.push((miss, values.len()));
                        None
                    }
                    CachedLookup::NeedsIo(_) => return Ok(false),
                };
                values.push(core.unexpired(found).map(|value| value.value));
            }
        }
        // In every table the keys of a block come one behind the other then.
        misses.sort_unstable_by(|(_, one), (_, other)| keys[*one].as_ref().cmp(keys[*other].as_ref()));
        let fetcher = CachedFetcher { cache: &*core.cache, fetcher: RecentBlocks::default() };
        for (miss, position) in misses {
            let found = view.read_from_disk(&fetcher, LookupKey::new(self.id, keys[position].as_ref()), miss)?;
            values[position] = core.unexpired(found).map(|value| value.value);
        }
        Ok(true)
    }

    /// Writes a value, [`Durability::Buffered`].
    ///
    /// # Errors
    /// [`Error::Size`], [`Error::Removed`], [`Error::Storage`]: nothing was written. [`Error::Failed`]: the database takes nothing until it
    /// is opened again.
    pub fn put(&self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.write(key, Some(value), NEVER_MS, Durability::Buffered)
    }

    /// Writes a value that survives a power cut when this returns.
    ///
    /// # Errors
    /// As [`Tree::put`]; when it is the sync that failed, the value is there but nothing is known of its durability.
    pub fn put_synced(&self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.write(key, Some(value), NEVER_MS, Durability::Synced)
    }

    /// Writes a value that is gone after a time, by the system's clock; [`Durability::Buffered`].
    ///
    /// # Errors
    /// As [`Tree::put`].
    pub fn put_with_ttl(&self, key: &[u8], value: &[u8], ttl: Duration) -> Result<(), Error> {
        self.write(key, Some(value), expiry_ms(self.db.core(), ttl), Durability::Buffered)
    }

    /// Deletes a key, [`Durability::Buffered`]; one that is not there too.
    ///
    /// # Errors
    /// As [`Tree::put`].
    pub fn delete(&self, key: &[u8]) -> Result<(), Error> {
        self.write(key, None, NEVER_MS, Durability::Buffered)
    }

    fn write(&self, key: &[u8], value: Option<&[u8]>, expiry_ms: u64, durability: Durability) -> Result<(), Error> {
        self.db.core().write_blocking(&[self.op(key, value, expiry_ms)?], durability, None).map(drop)
    }

    /// A write of a key, as the log takes it.
    pub(super) fn op<'o>(&self, key: &'o [u8], value: Option<&'o [u8]>, expiry_ms: u64) -> Result<Op<'o>, Error> {
        check_key(key)?;
        check_value(value.unwrap_or(&[]))?;
        Ok(Op { keyspace: self.id, key, value, expiry_ms })
    }

    /// Writes a value, or deletes the key with none, when its value is `expected`; none: it has none. Answers whether it was.
    /// [`Durability::Buffered`].
    ///
    /// # Errors
    /// As [`Tree::put`] and [`Tree::get`].
    pub fn compare_and_set(&self, key: &[u8], expected: Option<&[u8]>, value: Option<&[u8]>) -> Result<bool, Error> {
        self.update(key, cas_update(expected, value, NEVER_MS))
    }

    /// [`Tree::compare_and_set`] of a value that is gone after a time, as [`Tree::put_for`]: a lease, when none is expected.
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
        self.update(key, cas_update(expected, Some(value), expiry_ms(self.db.core(), ttl)))
    }

    /// Adds to a counter: a value of eight bytes, a little-endian signed number; one that is not there is 0. Answers the sum.
    /// A counter that is to be gone some time ([`Tree::put_for`]) still is then. [`Durability::Buffered`].
    ///
    /// # Errors
    /// [`Error::NotACounter`]; as [`Tree::put`] and [`Tree::get`].
    pub fn increment(&self, key: &[u8], delta: i64) -> Result<i64, Error> {
        let mut sum = 0;
        self.update(key, |found| {
            sum = counter_sum(found, delta)?;
            Ok(Some(NewValue::counter(sum, found)))
        })?;
        Ok(sum)
    }

    /// Writes what `change` makes of the value, which nobody else has changed meanwhile; it is asked again when somebody has. With
    /// none it leaves all as it is. Answers whether it wrote.
    pub(super) fn update(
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
            if core.write_blocking(&[op], Durability::Buffered, Some(Precondition::new(version, found.as_ref())))? {
                return Ok(true);
            }
        }
    }

    /// Keys between two bounds with their values, in order, as they are now. `..` are all, `&b"a"[..]..&b"m"[..]` those from `a` on that
    /// are less than `m`; [`Range::backwards`] turns it around.
    pub fn range<'b>(&self, bounds: impl RangeBounds<&'b [u8]>) -> Range {
        Range::new(self.db.clone(), self.db.core().read_view(), bounds_key_range(self.id, &bounds))
    }

    /// Keys that begin so with their values, in order, as they are now.
    pub fn prefix(&self, prefix: &[u8]) -> Range {
        Range::new(self.db.clone(), self.db.core().read_view(), prefix_key_range(self.id, prefix))
    }
}

/// What a value is changed into; see [`Tree::update`].
pub(super) struct NewValue {
    /// None: it is deleted.
    pub value: Option<Bytes>,
    pub expiry_ms: u64,
}

impl NewValue {
    /// A counter, which lives as long as the one before.
    pub fn counter(sum: i64, found: Option<&Value>) -> NewValue {
        let expiry_ms = found.map_or(NEVER_MS, |value| value.expiry_ms);
        NewValue { value: Some(Bytes::copy_from_slice(&sum.to_le_bytes())), expiry_ms }
    }
}

/// Changes what is expected, and nothing else.
pub(super) fn cas_update(
    expected: Option<&[u8]>,
    value: Option<&[u8]>,
    expiry_ms: u64,
) -> impl Fn(Option<&Value>) -> Result<Option<NewValue>, Error> {
    move |found| {
        let is_expected = found.map(|found| &found.value[..]) == expected;
        Ok(is_expected.then(|| NewValue { value: value.map(Bytes::copy_from_slice), expiry_ms }))
    }
}

/// What a counter comes to with `number` more.
pub(super) fn counter_sum(found: Option<&Value>, delta: i64) -> Result<i64, Error> {
    let before = found.map_or(Ok([0; 8]), |found| <[u8; 8]>::try_from(&found.value[..]));
    let before = before.map_err(|_| Error::NotACounter { reason: "its value is not eight bytes long" })?;
    let added = i64::from_le_bytes(before).checked_add(delta);
    added.ok_or(Error::NotACounter { reason: "the sum does not fit into 64 bits" })
}

pub(super) fn bounds_key_range<'b>(keyspace: KeyspaceId, bounds: &impl RangeBounds<&'b [u8]>) -> KeyRange {
    KeyRange::of(keyspace, bounds.start_bound().map(|key| *key), bounds.end_bound().map(|key| *key))
}

pub(super) fn prefix_key_range(keyspace: KeyspaceId, prefix: &[u8]) -> KeyRange {
    KeyRange::prefix(keyspace, prefix)
}

/// When what lives so long is gone, ms.
pub(super) fn expiry_ms(core: &Core, ttl: Duration) -> u64 {
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    core.options.now_ms().saturating_add(ttl_ms).min(NEVER_MS - 1)
}

pub(super) fn check_key(key: &[u8]) -> Result<(), Error> {
    check_size("key", key.len(), 1, KEY_BYTES_MAX)
}

pub(super) fn check_value(value: &[u8]) -> Result<(), Error> {
    check_size("value", value.len(), 0, VALUE_BYTES_MAX)
}

fn check_size(what: &'static str, bytes: usize, min: usize, max: usize) -> Result<(), Error> {
    if (min..=max).contains(&bytes) { Ok(()) } else { Err(Error::InvalidSize { what, bytes, min, max }) }
}
