//! The [`Tree`] handle: its writes, and the table of the handlers that do all other work.
//!
//! A *handler* is a short-lived struct of references to the engine and to some parts of the tree. Its methods are in
//! the module that it serves, and cannot reach any other part.

mod jobs;

use crate::disk::Disk;
use crate::engine::EngineState;
use crate::error::StorageError;
use crate::key::{Direction, KeyRange, NEVER_MS, TreeKey, Value};
use crate::tree::trim::Untrimmed;
use crate::tree::{Levels, Memtables, TreeIter, TreeState, TreeView, Visibility, Write};
use crate::util::async_mutex::AsyncMutex;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::cell::Cell;
use std::rc::Rc;

/// Handle to the LSM tree of one shard. Clones share one tree.
#[derive(Clone)]
pub struct Tree<D: Disk> {
    pub(super) engine: Rc<EngineState<D>>,
    state: Rc<TreeState<D>>,
}

impl<D: Disk> Tree<D> {
    pub(crate) fn new(engine: Rc<EngineState<D>>, state: Rc<TreeState<D>>) -> Tree<D> {
        Tree { engine, state }
    }

    /// Returns the unflushed writes.
    pub fn memtables(&self) -> &Memtables {
        &self.state.memtables
    }

    /// Returns the durable tables.
    pub fn levels(&self) -> &Levels<D> {
        &self.state.levels
    }

    /// Returns the key filters and the log time.
    pub fn visibility(&self) -> &Visibility {
        &self.state.visibility
    }

    /// Writes a value. `version` must belong to an [index](crate::engine::EngineOptions::version_bits) above the
    /// flushed one, and be at least the version of every earlier write.
    ///
    /// # Panics
    /// If the version's index is at or below that of [`Levels::flushed`], because the write would shadow newer data.
    pub fn put(&self, version: u64, keyspace: KeyspaceId, key: &[u8], value: Bytes) {
        self.write(version, (keyspace, key), Some(value), NEVER_MS);
    }

    /// Like [`Tree::put`], for a value that expires when the log time reaches `expiry_ms`.
    ///
    /// From then on reads do not see the value, and a later compaction drops it. [`NEVER_MS`] means no expiry.
    pub fn put_with_expiry(&self, version: u64, keyspace: KeyspaceId, key: &[u8], value: Bytes, expiry_ms: u64) {
        self.write(version, (keyspace, key), Some(value), expiry_ms);
    }

    /// Deletes a key. The rules of [`Tree::put`] apply.
    pub fn delete(&self, version: u64, keyspace: KeyspaceId, key: &[u8]) {
        self.write(version, (keyspace, key), None, NEVER_MS);
    }

    /// Applies the writes of the log entry at `index` in order, and prefetches memory for several keys at a time.
    ///
    /// A value of at least 64 KiB that is a slice of `buffer` keeps a reference to it. All other values are copied.
    ///
    /// # Panics
    /// As for [`Tree::put`], or if the `writes` iterator uses the tree.
    pub fn write_batch<'w>(&self, index: u64, buffer: &Bytes, writes: impl Iterator<Item = Write<'w>>) {
        self.memtables_for_write(index).write_batch(&self.engine, buffer, writes);
    }

    fn write(&self, version: u64, key: TreeKey<'_>, value: Option<Bytes>, expiry_ms: u64) {
        self.memtables_for_write(self.engine.index_of(version)).write(&self.engine, version, key, value, expiry_ms);
    }

    /// Returns the memtables, after checking that `index` is above the flushed index.
    fn memtables_for_write(&self, index: u64) -> &Memtables {
        let flushed = self.levels().flushed_index();
        assert!(index > flushed, "replay must start after the flushed index {flushed}, not at {index}");
        self.memtables()
    }

    /// Returns the value of `key` as of this call, and reads blocks from disk as needed.
    ///
    /// The result is `None` if the key is absent, deleted or expired, or if the tree does not own it.
    ///
    /// # Errors
    /// An unreadable or corrupt block fails only the lookups that need it. A table that could not be opened fails
    /// lookups in its key range, unless a newer run or a memtable has the key.
    pub fn get(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
    ) -> impl Future<Output = Result<Option<Value>, StorageError>> + use<D> {
        self.reader().get(keyspace, key)
    }

    /// Returns an iterator over the tree as of this call. Later writes, flushes and compactions do not affect it.
    pub fn iter(&self) -> TreeIter<D> {
        self.reader().range(KeyRange::all(), Direction::Forward)
    }

    /// Returns the tree's state as of this call, without the values that expire by `log_time_ms`.
    ///
    /// The call freezes the active memtable. The owner should flush the tree if
    /// [`Memtables::frozen_count`](super::Memtables::frozen_count) grows.
    pub fn view(&self, log_time_ms: u64) -> TreeView<D> {
        let fixed = Tree::new(self.engine.clone(), self.state.for_view(log_time_ms));
        TreeView { fixed, source: Rc::downgrade(&self.state) }
    }
}

/// Maps the name of a field of [`TreeState`] to its type.
#[rustfmt::skip]
macro_rules! part {
    (memtables) => { Memtables };
    (levels) => { Levels<D> };
    (visibility) => { Visibility };
    (untrimmed) => { Untrimmed };
    (indivisible_bytes) => { Cell<u64> };
    (flush_lock) => { AsyncMutex };
    (compaction_lock) => { AsyncMutex };
}

/// Declares each handler with the parts that it borrows, and gives [`Tree`] a method that creates it.
macro_rules! handlers {
    ($(#[$doc:meta] $method:ident() -> $handler:ident { $($part:ident),* } $(calls $inner:ident: $callee:ident)?)*) => {
        $(
            #[$doc]
            pub struct $handler<'t, D: Disk> {
                pub(super) engine: &'t Rc<EngineState<D>>,
                $(pub(super) $part: &'t part!($part),)*
                $(pub(super) $inner: $callee<'t, D>,)?
            }

            impl<D: Disk> Tree<D> {
                #[$doc]
                #[inline]
                pub fn $method(&self) -> $handler<'_, D> {
                    $handler { engine: &self.engine, $($part: &self.state.$part,)* $($inner: self.$inner())? }
                }
            }
        )*
    };
}

handlers! {
    /// Looks up keys, and starts iterators and scan pages.
    reader() -> Reader { memtables, levels, visibility }

    /// Estimates the live keys and bytes.
    estimator() -> Estimator { memtables, levels, visibility } calls reader: Reader

    /// Installs the tables that move the flush point: those of a flush, a snapshot or a parent.
    installer() -> Installer { memtables, levels, visibility, flush_lock }

    /// Measures the dead data in tables, and picks and runs compactions.
    compactor() -> Compactor { levels, visibility }

    /// Rewrites single tables: those that are inherited or oversized, or have dropped keyspaces.
    rewriter() -> Rewriter { levels, visibility, indivisible_bytes, compaction_lock } calls compactor: Compactor

    /// Removes dead data from single tables, when a compaction does not fit on the disk.
    trimmer() -> Trimmer { levels, visibility, untrimmed, compaction_lock } calls compactor: Compactor

    /// Verifies tables.
    scrubber() -> Scrubber { levels }

    /// Loads tables into the block cache.
    warmer() -> Warmer { levels }
}
