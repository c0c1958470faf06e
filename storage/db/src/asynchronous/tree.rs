//! Async tree handle.

use crate::asynchronous::{AsyncRange, find, finish_write, pool, pool_result, read_from_disk};
use crate::state::Precondition;
use crate::super_version::CachedLookup;
use crate::tree::{NewValue, cas_update, check_key, counter_sum, expiry_ms};
use crate::{Batch, Db, Durability, Error, Tree};
use arc_swap::Guard;
use bytes::Bytes;
use ringkv_storage::key::{NEVER_MS, Value};
use ringkv_storage::tree::LookupKey;
use std::ops::RangeBounds;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A handle to a named tree of an [`AsyncDb`](super::AsyncDb). Clones are cheap and refer to the same tree.
#[derive(Clone, Debug)]
pub struct AsyncTree(Tree);

impl AsyncTree {
    pub(super) fn new(tree: Tree) -> AsyncTree {
        AsyncTree(tree)
    }

    /// Returns the blocking handle to the same tree, which [`Batch`] methods also take.
    pub fn blocking(&self) -> &Tree {
        &self.0
    }

    fn db(&self) -> &Db {
        self.0.db()
    }

    /// Returns the value of `key`. See [`Tree::get`].
    ///
    /// # Errors
    /// As [`Tree::get`].
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let core = self.db().core();
        let key = LookupKey::new(self.0.keyspace(), key);
        let (view, unread) = {
            // Load the sequence number first, so that the super version holds every write up to it.
            let version = core.visible_seq.load(Ordering::Acquire);
            let view = core.super_version.load();
            match view.get_cached(&core.cache, key, version)? {
                CachedLookup::Resolved(found) => return Ok(core.unexpired(found).map(|value| value.value)),
                CachedLookup::NeedsIo(unread) => (Guard::into_inner(view), unread),
            }
        };
        Ok(read_from_disk(self.db(), view, key, unread).await?.map(|value| value.value))
    }

    /// Returns the values of `keys`, all as of one point in time. See [`Tree::get_many`].
    ///
    /// # Errors
    /// As [`Tree::get_many`].
    pub async fn get_many(&self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Bytes>>, Error> {
        let (view, version) = self.db().core().read_view();
        let mut values = Vec::with_capacity(keys.len());
        if self.0.find_many((&view, version), keys, &mut values, false)? {
            return Ok(values);
        }
        let keys: Vec<Vec<u8>> = keys.iter().map(|key| key.as_ref().to_vec()).collect();
        let tree = self.0.clone();
        let read = move || tree.find_many((&view, version), &keys, &mut values, true).map(|_| values);
        pool_result(pool::run(read).await)
    }

    /// Sets `key` to `value` with [`Durability::Buffered`]. See [`Tree::put`].
    ///
    /// # Errors
    /// As [`Tree::put`].
    pub async fn put(&self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.write(key, Some(value), NEVER_MS, Durability::Buffered).await
    }

    /// Sets `key` to `value` and completes when the write is durable. See [`Tree::put_synced`].
    ///
    /// # Errors
    /// As [`Tree::put_synced`].
    pub async fn put_synced(&self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.write(key, Some(value), NEVER_MS, Durability::Synced).await
    }

    /// Sets `key` to a value that expires after `ttl`. See [`Tree::put_with_ttl`].
    ///
    /// # Errors
    /// As [`Tree::put_with_ttl`].
    pub async fn put_with_ttl(&self, key: &[u8], value: &[u8], ttl: Duration) -> Result<(), Error> {
        self.write(key, Some(value), expiry_ms(self.db().core(), ttl), Durability::Buffered).await
    }

    /// Deletes `key` with [`Durability::Buffered`]. See [`Tree::delete`].
    ///
    /// # Errors
    /// As [`Tree::delete`].
    pub async fn delete(&self, key: &[u8]) -> Result<(), Error> {
        self.write(key, None, NEVER_MS, Durability::Buffered).await
    }

    async fn write(
        &self,
        key: &[u8],
        value: Option<&[u8]>,
        expiry_ms: u64,
        durability: Durability,
    ) -> Result<(), Error> {
        let op = self.0.op(key, value, expiry_ms)?;
        let attempt = self.db().core().try_write(&[op], None)?;
        finish_write(self.db(), attempt, || Batch::single(self.db(), op), None, durability).await.map(drop)
    }

    /// Atomically sets or deletes `key` if its current value is `expected`. See [`Tree::compare_and_set`].
    ///
    /// # Errors
    /// As [`Tree::compare_and_set`].
    pub async fn compare_and_set(
        &self,
        key: &[u8],
        expected: Option<&[u8]>,
        value: Option<&[u8]>,
    ) -> Result<bool, Error> {
        self.update(key, cas_update(expected, value, NEVER_MS)).await
    }

    /// Like [`AsyncTree::compare_and_set`], but the value expires after `ttl`. See [`Tree::compare_and_set_with_ttl`].
    ///
    /// # Errors
    /// As [`Tree::compare_and_set_with_ttl`].
    pub async fn compare_and_set_with_ttl(
        &self,
        key: &[u8],
        expected: Option<&[u8]>,
        value: &[u8],
        ttl: Duration,
    ) -> Result<bool, Error> {
        self.update(key, cas_update(expected, Some(value), expiry_ms(self.db().core(), ttl))).await
    }

    /// Atomically adds `delta` to the counter at `key` and returns the new value. See [`Tree::increment`].
    ///
    /// # Errors
    /// As [`Tree::increment`].
    pub async fn increment(&self, key: &[u8], delta: i64) -> Result<i64, Error> {
        let mut sum = 0;
        self.update(key, |found| {
            sum = counter_sum(found, delta)?;
            Ok(Some(NewValue::counter(sum, found)))
        })
        .await?;
        Ok(sum)
    }

    /// Async version of [`Tree::update`].
    pub(super) async fn update(
        &self,
        key: &[u8],
        mut change: impl FnMut(Option<&Value>) -> Result<Option<NewValue>, Error>,
    ) -> Result<bool, Error> {
        check_key(key)?;
        let db = self.db();
        let lookup_key = LookupKey::new(self.0.keyspace(), key);
        loop {
            let (view, version) = db.core().read_view();
            let found = find(db, &view, lookup_key, version).await?;
            let Some(new) = change(found.as_ref())? else { return Ok(false) };
            let op = self.0.op(key, new.value.as_deref(), new.expiry_ms)?;
            let precondition = Some(Precondition::new(version, found.as_ref()));
            let attempt = db.core().try_write(&[op], precondition)?;
            if finish_write(db, attempt, || Batch::single(db, op), precondition, Durability::Buffered).await? {
                return Ok(true);
            }
        }
    }

    /// Scans the keys within `bounds` in order, as of this call. See [`Tree::range`].
    pub fn range<'b>(&self, bounds: impl RangeBounds<&'b [u8]>) -> AsyncRange {
        AsyncRange::new(self.0.range(bounds))
    }

    /// Scans the keys that start with `prefix` in order, as of this call. See [`Tree::prefix`].
    pub fn prefix(&self, prefix: &[u8]) -> AsyncRange {
        AsyncRange::new(self.0.prefix(prefix))
    }
}
