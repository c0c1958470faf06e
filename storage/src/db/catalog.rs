//! Which trees there are, and which there are no more (FORMAT.md, its head).

use crate::db::blocking_disk::block_on;
use crate::db::error::Error;
use crate::db::journal::Op;
use crate::db::super_version::DroppedKeyspaces;
use crate::db::{Db, Durability, Tree};
use crate::key::{Direction, KeyRange, NEVER_MS};
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Names of trees are keys here, their keyspaces the values.
const NAMES_KEYSPACE: KeyspaceId = KeyspaceId(1);
/// Keyspaces of removed trees are keys here, big-endian.
const DROPPED_KEYSPACE: KeyspaceId = KeyspaceId(2);
/// The first tree's keyspace.
pub(super) const FIRST_TREE_KEYSPACE: u32 = 16;

/// The trees of a database.
#[derive(Default)]
pub(super) struct Catalog {
    /// Held for a moment only.
    keyspaces: Mutex<BTreeMap<Vec<u8>, KeyspaceId>>,
    /// The next tree's keyspace, which no other tree ever had, none when all were given; held while a tree is made or removed.
    pub next_keyspace: Mutex<Option<u32>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing is left half changed by a panic under these locks.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Catalog {
    fn lookup(&self, name: &str) -> Option<KeyspaceId> {
        lock(&self.keyspaces).get(name.as_bytes()).copied()
    }
}

impl Db {
    /// Reads which trees there are; what is left of others is nobody's from now on.
    pub(super) fn load_catalog(&self) -> Result<(), Error> {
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
            // Nobody makes a checkpoint yet, and each one flushes first what the log holds.
            self.core().set_dropped(remaining, 0);
        }
        Ok(())
    }

    /// Forgets the removed trees of which nothing is left, but for the last one, whose keyspace is not to be used again. What cannot be
    /// read, or written at once, is forgotten another time.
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
            if self.core().try_write(&[op], None)?.is_some() {
                dropped.remove(&id);
            }
        }
        Ok(dropped)
    }

    /// The tree of this name, made when there is none. Names are as durable as buffered writes.
    ///
    /// # Errors
    /// [`Error::Size`] of a name that is no key; [`Error::NoMoreTrees`]; what writing says.
    pub fn tree(&self, name: &str) -> Result<Tree, Error> {
        if let Some(tree) = self.existing_tree(name) {
            return Ok(tree);
        }
        let catalog = &self.0.catalog;
        let mut next = lock(&catalog.next_keyspace);
        // Somebody else may have made it meanwhile.
        if let Some(tree) = self.existing_tree(name) {
            return Ok(tree);
        }
        let id = KeyspaceId(next.ok_or(Error::NoMoreTrees)?);
        Tree::new(self.clone(), NAMES_KEYSPACE).put(name.as_bytes(), &id.0.to_le_bytes())?;
        *next = id.0.checked_add(1);
        lock(&catalog.keyspaces).insert(name.as_bytes().to_vec(), id);
        Ok(Tree::new(self.clone(), id))
    }

    /// The tree of this name, if there is one; waits for nothing.
    pub(super) fn existing_tree(&self, name: &str) -> Option<Tree> {
        Some(Tree::new(self.clone(), self.0.catalog.lookup(name)?))
    }

    /// Names of all trees, in order.
    pub fn tree_names(&self) -> Vec<String> {
        lock(&self.0.catalog.keyspaces).keys().map(|name| String::from_utf8_lossy(name).into_owned()).collect()
    }

    /// Removes a tree with all that is in it; false when there is none of this name. When it returns, the removal survives a power cut.
    ///
    /// Handles of the tree get [`Error::Removed`] from then on, of reads and of writes; a [`Batch`](crate::db::Batch) with a write to it
    /// is not made. A [`Snapshot`](crate::db::Snapshot) or [`Range`](crate::db::Range) from before still sees what it saw. A tree of the
    /// same name that is made later is another one, empty.
    ///
    /// The database's thread gives back its memory and files soon after, [`Db::settle`] waits for that: tables that hold nothing else are
    /// removed, those that hold parts of other trees are written again without it. What a snapshot or range looks at goes with it.
    ///
    /// # Errors
    /// What writing says: it is still there. After an error of the sync nobody knows whether it will be there when the database
    /// is opened again.
    pub fn remove_tree(&self, name: &str) -> Result<bool, Error> {
        let catalog = &self.0.catalog;
        let _guard = lock(&catalog.next_keyspace);
        let Some(id) = catalog.lookup(name) else { return Ok(false) };
        let (key, never) = (id.0.to_be_bytes(), NEVER_MS);
        let ops = [
            Op { keyspace: NAMES_KEYSPACE, key: name.as_bytes(), value: None, expiry_ms: never },
            Op { keyspace: DROPPED_KEYSPACE, key: &key, value: Some(&[]), expiry_ms: never },
        ];
        // Durable first: tables cannot be called back.
        self.core().write_blocking(&ops, Durability::Synced, None)?;
        lock(&catalog.keyspaces).remove(name.as_bytes());
        let view = self.core().super_version.load();
        let dropped = view.dropped.iter().flat_map(|dropped| dropped.iter().copied()).chain([id]);
        self.core().set_dropped(dropped.collect(), self.core().visible_seq.load(Ordering::Acquire));
        // Its memory is to go soon; when nothing can be flushed now, it goes later.
        drop(self.rotate_memtable());
        Ok(true)
    }
}
