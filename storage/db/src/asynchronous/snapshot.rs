//! Async snapshot handle.

use crate::asynchronous::{AsyncRange, AsyncTree, find};
use crate::{Error, Snapshot};
use bytes::Bytes;
use ringkv_storage::tree::LookupKey;
use std::ops::RangeBounds;

/// A point-in-time view of all trees, with async reads. See [`Snapshot`]. Clones share the same view.
#[derive(Clone, Debug)]
pub struct AsyncSnapshot(Snapshot);

impl AsyncSnapshot {
    pub(super) fn new(snapshot: Snapshot) -> AsyncSnapshot {
        AsyncSnapshot(snapshot)
    }

    /// Returns the blocking handle to the same snapshot.
    pub fn blocking(&self) -> &Snapshot {
        &self.0
    }

    /// Returns the value of `key` as of the snapshot. See [`Snapshot::get`].
    ///
    /// # Errors
    /// As [`Snapshot::get`].
    ///
    /// # Panics
    /// If `tree` belongs to another database.
    pub async fn get(&self, tree: &AsyncTree, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let (db, view, version) = self.0.parts();
        let found = find(db, view, LookupKey::new(self.0.keyspace_of(tree.blocking()), key), version).await?;
        Ok(found.map(|value| value.value))
    }

    /// Scans the keys within `bounds` as of the snapshot. See [`AsyncTree::range`].
    pub fn range<'b>(&self, tree: &AsyncTree, bounds: impl RangeBounds<&'b [u8]>) -> AsyncRange {
        AsyncRange::new(self.0.range(tree.blocking(), bounds))
    }

    /// Scans the keys that start with `prefix` as of the snapshot. See [`AsyncTree::prefix`].
    pub fn prefix(&self, tree: &AsyncTree, prefix: &[u8]) -> AsyncRange {
        AsyncRange::new(self.0.prefix(tree.blocking(), prefix))
    }
}
