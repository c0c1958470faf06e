//! One moment of a database.

use crate::db::error::Error;
use crate::db::super_version::SuperVersion;
use crate::db::tree::{bounds_key_range, prefix_key_range};
use crate::db::{Db, Range, Tree};
use crate::tree::LookupKey;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::ops::RangeBounds;
use std::sync::Arc;

/// All trees as they were at one moment. Clones are the same moment.
#[derive(Clone)]
pub struct Snapshot {
    db: Db,
    view: Arc<SuperVersion>,
    version: u64,
}

impl Snapshot {
    pub(super) fn new(db: Db) -> Snapshot {
        let (view, version) = db.core().read_view();
        Snapshot { db, view, version }
    }

    pub(super) fn parts(&self) -> (&Db, &Arc<SuperVersion>, u64) {
        (&self.db, &self.view, self.version)
    }

    /// The tree's number here. Another database's may be anybody's.
    pub(super) fn keyspace_of(&self, tree: &Tree) -> KeyspaceId {
        assert!(tree.belongs_to(&self.db), "a snapshot is of the trees of its own database");
        tree.keyspace()
    }

    /// The value of a key then; what has expired since is gone.
    ///
    /// # Panics
    /// When the tree is another database's.
    pub fn get(&self, tree: &Tree, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let core = self.db.core();
        let found = self.view.get(&core.cache, LookupKey::new(self.keyspace_of(tree), key), self.version)?;
        Ok(core.unexpired(found).map(|value| value.value))
    }

    /// Keys between two bounds, as [`Tree::range`].
    ///
    /// # Panics
    /// When the tree is another database's.
    pub fn range<'b>(&self, tree: &Tree, bounds: impl RangeBounds<&'b [u8]>) -> Range {
        Range::new(
            self.db.clone(),
            (self.view.clone(), self.version),
            bounds_key_range(self.keyspace_of(tree), &bounds),
        )
    }

    /// Keys that begin so, as [`Tree::prefix`].
    ///
    /// # Panics
    /// When the tree is another database's.
    pub fn prefix(&self, tree: &Tree, prefix: &[u8]) -> Range {
        Range::new(self.db.clone(), (self.view.clone(), self.version), prefix_key_range(self.keyspace_of(tree), prefix))
    }
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Snapshot of {:?} at {}", self.db, self.version)
    }
}
