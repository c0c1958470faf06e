//! The catalog, which maps tree names to keyspaces and records removed trees.
//!
//! The catalog is stored in two reserved keyspaces of the database itself. See the introduction of `storage/FORMAT.md`.

use crate::blocking_disk::block_on;
use crate::error::Error;
use crate::journal::Op;
use crate::super_version::DroppedKeyspaces;
use crate::{Db, Durability, Tree, lock};
use ringkv_storage::key::{Direction, KeyRange, NEVER_MS};
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

/// Maps each tree name to its keyspace, a little-endian `u32`.
const NAMES_KEYSPACE: KeyspaceId = KeyspaceId(1);
/// Holds one drop marker per removed tree. The key is the tree's keyspace, a big-endian `u32`.
const DROPPED_KEYSPACE: KeyspaceId = KeyspaceId(2);
/// The keyspace of the first user tree. Lower ones are reserved.
pub(crate) const FIRST_TREE_KEYSPACE: u32 = 16;

/// In-memory copy of the catalog.
#[derive(Default)]
pub(crate) struct Catalog {
    /// Keyspaces by tree name. This lock is held only briefly.
    keyspaces: Mutex<BTreeMap<Vec<u8>, KeyspaceId>>,
    /// The next unused keyspace, or `None` if all are used. This lock is held while a tree is created or removed.
    pub next_keyspace: Mutex<Option<u32>>,
}

impl Catalog {
    fn lookup(&self, name: &str) -> Option<KeyspaceId> {
        lock(&self.keyspaces).get(name.as_bytes()).copied()
    }
}

impl Db {
    /// Loads the catalog on open, and schedules the removal of any data left by removed trees.
    pub(crate) fn load_catalog(&self) -> Result<(), Error> {
        let mut known = lock(&self.0.catalog.keyspaces);
        for item in Tree::new(self.clone(), NAMES_KEYSPACE).range(..) {
            let (name, id) = item?;
            if let Ok(id) = <[u8; 4]>::try_from(&id[..]) {
                known.insert(name.to_vec(), KeyspaceId(u32::from_le_bytes(id)));
            }
        }
        let mut dropped = DroppedKeyspaces::new();
        for item in Tree::new(self.clone(), DROPPED_KEYSPACE).range(..) {
            if let Ok(id) = <[u8; 4]>::try_from(&item?.0[..]) {
                dropped.insert(KeyspaceId(u32::from_be_bytes(id)));
            }
        }
        let last = known.values().chain(&dropped).map(|id| id.0).max();
        *lock(&self.0.catalog.next_keyspace) = last.map_or(Some(FIRST_TREE_KEYSPACE), |last| last.checked_add(1));
        drop(known);
        if !dropped.is_empty() {
            let remaining = self.prune_dropped(dropped)?;
            // Sequence number 0 drops the data at once. That is safe because no checkpoint is queued yet, and a later
            // one first flushes the replayed records.
            self.core().set_dropped(remaining, 0);
        }
        Ok(())
    }

    /// Deletes the drop markers of keyspaces that have no data left, and returns the remaining markers.
    ///
    /// The highest marker always stays, so that its keyspace is never reused. A marker also stays, until a later open,
    /// if its keyspace cannot be read or the deletion would block.
    fn prune_dropped(&self, mut dropped: DroppedKeyspaces) -> Result<DroppedKeyspaces, Error> {
        let (view, version) = self.core().read_view();
        let last = dropped.last().copied();
        let is_empty = |id: KeyspaceId| {
            let iter = view.iter(&self.core().cache, &Arc::new(KeyRange::prefix(id, b"")), Direction::Forward, version);
            iter.is_ok_and(|mut iter| block_on(iter.next()).is_ok_and(|any| !any))
        };
        for id in dropped.clone().into_iter().filter(|id| Some(*id) != last && is_empty(*id)) {
            let key = id.0.to_be_bytes();
            let op = Op { keyspace: DROPPED_KEYSPACE, key: &key, value: None, expiry_ms: NEVER_MS };
            if self.core().try_write(&[op])? {
                dropped.remove(&id);
            }
        }
        Ok(dropped)
    }

    /// Returns the tree called `name`, and creates it if it is missing. The creation is a buffered write.
    ///
    /// # Errors
    /// [`Error::InvalidSize`] unless the name is 1 to 65,535 bytes. [`Error::NoMoreTrees`] if all tree IDs are used.
    /// Otherwise as [`Tree::put`].
    pub fn tree(&self, name: &str) -> Result<Tree, Error> {
        if let Some(tree) = self.existing_tree(name) {
            return Ok(tree);
        }
        let catalog = &self.0.catalog;
        let mut next = lock(&catalog.next_keyspace);
        // Another thread may have created the tree while this one waited for the lock.
        if let Some(tree) = self.existing_tree(name) {
            return Ok(tree);
        }
        let id = KeyspaceId(next.ok_or(Error::NoMoreTrees)?);
        Tree::new(self.clone(), NAMES_KEYSPACE).put(name.as_bytes(), &id.0.to_le_bytes())?;
        *next = id.0.checked_add(1);
        lock(&catalog.keyspaces).insert(name.as_bytes().to_vec(), id);
        Ok(Tree::new(self.clone(), id))
    }

    /// Returns the tree called `name` if it exists. Never waits for a write or for I/O.
    pub(crate) fn existing_tree(&self, name: &str) -> Option<Tree> {
        Some(Tree::new(self.clone(), self.0.catalog.lookup(name)?))
    }

    /// Returns the names of all trees, sorted.
    pub fn tree_names(&self) -> Vec<String> {
        lock(&self.0.catalog.keyspaces).keys().map(|name| String::from_utf8_lossy(name).into_owned()).collect()
    }

    /// Removes the tree called `name` and all its data. Returns false if there is no such tree.
    ///
    /// The removal is durable on return. From then on, reads and writes through the tree's handles fail with
    /// [`Error::TreeRemoved`], as does a [`Batch`](crate::Batch) that writes to the tree. An earlier
    /// [`Snapshot`](crate::Snapshot) or [`Range`](crate::Range) still sees the data. A tree that is later
    /// created with the same name starts empty.
    ///
    /// Memory and disk space are reclaimed in the background, and [`Db::wait_for_compaction`] waits for that. Tables
    /// that hold only this tree are deleted, and tables shared with other trees are rewritten. Data that a snapshot or
    /// range uses is reclaimed when that handle is dropped.
    ///
    /// # Errors
    /// As [`Tree::put_synced`]; the tree then still exists. If the sync failed, the tree may or may not exist after the
    /// database is reopened.
    pub fn remove_tree(&self, name: &str) -> Result<bool, Error> {
        let catalog = &self.0.catalog;
        let _guard = lock(&catalog.next_keyspace);
        let Some(id) = catalog.lookup(name) else { return Ok(false) };
        let key = id.0.to_be_bytes();
        let never = NEVER_MS;
        let ops = [
            Op { keyspace: NAMES_KEYSPACE, key: name.as_bytes(), value: None, expiry_ms: never },
            Op { keyspace: DROPPED_KEYSPACE, key: &key, value: Some(&[]), expiry_ms: never },
        ];
        // Sync the removal first, because dropping table data cannot be undone.
        self.core().write(&ops, Durability::Synced, None)?;
        self.free_spare_space();
        lock(&catalog.keyspaces).remove(name.as_bytes());
        let view = self.core().super_version.load();
        let dropped = view.dropped.iter().flat_map(|dropped| dropped.iter().copied()).chain([id]);
        self.core().set_dropped(dropped.collect(), self.core().visible_seq.load(Ordering::Acquire));
        // Flush to free the tree's memtable memory soon. If that fails, a later flush frees it.
        drop(self.rotate_memtable());
        Ok(true)
    }
}
