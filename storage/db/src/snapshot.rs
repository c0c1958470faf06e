//! Point-in-time snapshots.

use crate::error::Error;
use crate::super_version::SuperVersion;
use crate::tree::bounds_key_range;
use crate::{Db, Range, Tree};
use bytes::Bytes;
use ringkv_storage::key::KeyRange;
use ringkv_storage::tree::LookupKey;
use ringkv_wire::ids::KeyspaceId;
use std::ops::RangeBounds;
use std::sync::Arc;

/// A consistent, read-only view of all trees at one point in time. Clones share the same view.
#[derive(Clone)]
pub struct Snapshot {
    db: Db,
    view: Arc<SuperVersion>,
    version: u64,
}

impl Snapshot {
    pub(crate) fn new(db: Db) -> Snapshot {
        let (view, version) = db.core().read_view();
        Snapshot { db, view, version }
    }

    /// Returns the keyspace of `tree`. Panics for another database's tree, whose ID could name a different tree here.
    fn keyspace_of(&self, tree: &Tree) -> KeyspaceId {
        assert!(tree.belongs_to(&self.db), "a snapshot can only read trees of its own database");
        tree.keyspace()
    }

    /// Returns the value of `key` as of the snapshot. A value that has expired since then is not returned.
    ///
    /// # Errors
    /// As [`Tree::get`].
    ///
    /// # Panics
    /// If `tree` belongs to another database.
    pub fn get(&self, tree: &Tree, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let core = self.db.core();
        let found = self.view.get(&core.cache, LookupKey::new(self.keyspace_of(tree), key), self.version)?;
        Ok(core.unexpired(found).map(|value| value.value))
    }

    /// Scans the keys within `bounds` as of the snapshot. See [`Tree::range`].
    ///
    /// # Panics
    /// If `tree` belongs to another database.
    pub fn range<'b>(&self, tree: &Tree, bounds: impl RangeBounds<&'b [u8]>) -> Range {
        Range::new(
            self.db.clone(),
            (self.view.clone(), self.version),
            bounds_key_range(self.keyspace_of(tree), &bounds),
        )
    }

    /// Scans the keys that start with `prefix` as of the snapshot. See [`Tree::prefix`].
    ///
    /// # Panics
    /// If `tree` belongs to another database.
    pub fn prefix(&self, tree: &Tree, prefix: &[u8]) -> Range {
        Range::new(self.db.clone(), (self.view.clone(), self.version), KeyRange::prefix(self.keyspace_of(tree), prefix))
    }
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Snapshot of {:?} at {}", self.db, self.version)
    }
}
