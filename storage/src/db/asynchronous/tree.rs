//! A named tree for futures.

use crate::db::asynchronous::{AsyncRange, find, finish_write, pool, pool_result, read_from_disk};
use crate::db::state::Precondition;
use crate::db::super_version::CachedLookup;
use crate::db::tree::{NewValue, cas_update, check_key, counter_sum, expiry_ms};
use crate::db::{Batch, Db, Durability, Error, Tree};
use crate::key::{NEVER_MS, Value};
use crate::tree::LookupKey;
use arc_swap::Guard;
use bytes::Bytes;
use std::ops::RangeBounds;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A tree of an [`AsyncDb`](super::AsyncDb). A cheap handle; clones are the same tree.
#[derive(Clone, Debug)]
pub struct AsyncTree(Tree);

impl AsyncTree {
    pub(super) fn new(tree: Tree) -> AsyncTree {
        AsyncTree(tree)
    }

    /// The same tree for threads that may wait, and for batches.
    pub fn blocking(&self) -> &Tree {
        &self.0
    }

    fn db(&self) -> &Db {
        self.0.db()
    }

    /// The value of a key; as [`Tree::get`].
    ///
    /// # Errors
    /// As [`Tree::get`].
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let (core, key) = (self.db().core(), LookupKey::new(self.0.keyspace(), key));
        let (view, unread) = {
            // In this order: the view is as new as the version, or newer.
            let version = core.visible_seq.load(Ordering::Acquire);
            let view = core.super_version.load();
            match view.get_cached(&core.cache, key, version)? {
                CachedLookup::Resolved(found) => return Ok(core.unexpired(found).map(|value| value.value)),
                CachedLookup::NeedsIo(unread) => (Guard::into_inner(view), unread),
            }
        };
        Ok(read_from_disk(self.db(), view, key, unread).await?.map(|value| value.value))
    }

    /// The values of many keys, of one moment; as [`Tree::get_many`].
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

    /// Writes a value, [`Durability::Buffered`]; as [`Tree::put`].
    ///
    /// # Errors
    /// As [`Tree::put`].
    pub async fn put(&self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.write(key, Some(value), NEVER_MS, Durability::Buffered).await
    }

    /// Writes a value that survives a power cut when this is done; as [`Tree::put_synced`].
    ///
    /// # Errors
    /// As [`Tree::put_synced`].
    pub async fn put_synced(&self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.write(key, Some(value), NEVER_MS, Durability::Synced).await
    }

    /// Writes a value that is gone after a time; as [`Tree::put_for`].
    ///
    /// # Errors
    /// As [`Tree::put_for`].
    pub async fn put_with_ttl(&self, key: &[u8], value: &[u8], ttl: Duration) -> Result<(), Error> {
        self.write(key, Some(value), expiry_ms(self.db().core(), ttl), Durability::Buffered).await
    }

    /// Deletes a key, [`Durability::Buffered`]; as [`Tree::delete`].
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

    /// Writes a value when the one there is `expected`; as [`Tree::compare_and_set`].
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

    /// [`AsyncTree::compare_and_set`] of a value that is gone after a time; as [`Tree::compare_and_set_for`].
    ///
    /// # Errors
    /// As [`Tree::compare_and_set_for`].
    pub async fn compare_and_set_with_ttl(
        &self,
        key: &[u8],
        expected: Option<&[u8]>,
        value: &[u8],
        ttl: Duration,
    ) -> Result<bool, Error> {
        self.update(key, cas_update(expected, Some(value), expiry_ms(self.db().core(), ttl))).await
    }

    /// Adds to a counter and answers the sum; as [`Tree::add`].
    ///
    /// # Errors
    /// As [`Tree::add`].
    pub async fn increment(&self, key: &[u8], delta: i64) -> Result<i64, Error> {
        let mut sum = 0;
        self.update(key, |found| {
            sum = counter_sum(found, delta)?;
            Ok(Some(NewValue::counter(sum, found)))
        })
        .await?;
        Ok(sum)
    }

    /// As [`Tree::update`].
    pub(super) async fn update(
        &self,
        key: &[u8],
        mut change: impl FnMut(Option<&Value>) -> Result<Option<NewValue>, Error>,
    ) -> Result<bool, Error> {
        check_key(key)?;
        let (db, lookup_key) = (self.db(), LookupKey::new(self.0.keyspace(), key));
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

    /// Keys between two bounds with their values, in order, as they are now; as [`Tree::range`].
    pub fn range<'b>(&self, bounds: impl RangeBounds<&'b [u8]>) -> AsyncRange {
        AsyncRange::new(self.0.range(bounds))
    }

    /// Keys that begin so with their values, in order, as they are now; as [`Tree::prefix`].
    pub fn prefix(&self, prefix: &[u8]) -> AsyncRange {
        AsyncRange::new(self.0.prefix(prefix))
    }
}
