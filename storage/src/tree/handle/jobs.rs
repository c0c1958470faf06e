//! The jobs that outlive the call that starts them, so that the owner can spawn or store them.
//!
//! The call fixes the job's inputs and its place in the queue of a lock. The job owns a handle, and runs a handler.

use crate::disk::Disk;
use crate::error::StorageError;
use crate::tree::compact::CompactionWriter;
use crate::tree::{CompactionExemption, FlushPoint, SnapshotReceiver, Tree};
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;

impl<D: Disk> Tree<D> {
    /// Freezes the memtable immediately, and returns a future that writes it as a level-0 run with the flush point
    /// `at`.
    ///
    /// `extra_records` are `(keyspace, key, value)` records for the same run. They get the first version of `at.index`.
    /// An empty value deletes its key. The future completes when the tables and the manifest edit are durable. Until
    /// then, reads use the frozen memtable.
    ///
    /// Flushes of one tree take effect in call order. A flush does nothing if `at.index` is below the flushed index, or
    /// equals it with no memtable to write.
    ///
    /// # Errors
    /// Fails on a disk error, or if a new table fails verification. The frozen memtable then stays readable, and the
    /// next flush includes it.
    ///
    /// # Panics
    /// If a flushed memtable has a write above `at.index`.
    pub fn flush(
        &self,
        at: FlushPoint,
        extra_records: Vec<(KeyspaceId, Bytes, Bytes)>,
    ) -> impl Future<Output = Result<(), StorageError>> + 'static {
        let newest = self.state.memtables.freeze();
        let tree = self.clone();
        let lock = self.state.flush_lock.lock();
        async move { tree.installer().flush(newest, at, extra_records, lock.await).await }
    }

    /// Runs the most urgent compaction, if one is due.
    ///
    /// Reads and flushes continue meanwhile. The input files are deleted once the manifest no longer lists them and
    /// their last reader has finished.
    ///
    /// # Errors
    /// Fails on a disk error or a corrupt input table, and leaves the tree unchanged. Later compactions skip a corrupt
    /// table.
    pub fn compact(&self) -> impl Future<Output = Result<(), StorageError>> + 'static {
        self.compact_with(false, self.compactor().local_writer())
    }

    /// Runs a full compaction. Afterward each key is in one table, and no tombstone remains and no value that had
    /// expired at the flush point, unless a table is unreadable or held.
    ///
    /// This may never finish under concurrent writes. In that case, call [`Tree::compact_fully_step`] while
    /// [`FullCompaction::should_continue`](crate::tree::FullCompaction::should_continue) returns true.
    pub fn compact_fully(&self) -> impl Future<Output = Result<(), StorageError>> + 'static {
        let tree = self.clone();
        async move {
            while tree.compact_fully_step().await? {}
            Ok(())
        }
    }

    /// Runs one of the compactions of [`Tree::compact_fully`]. Returns false if none was left.
    pub fn compact_fully_step(&self) -> impl Future<Output = Result<bool, StorageError>> + 'static {
        self.start_compaction(true, self.compactor().local_writer())
    }

    /// Like [`Tree::compact`], but `write` produces the output tables. If `is_full` is set, runs one step of
    /// [`Tree::compact_fully`].
    pub fn compact_with(
        &self,
        is_full: bool,
        write: impl CompactionWriter<D>,
    ) -> impl Future<Output = Result<(), StorageError>> + 'static {
        let compacting = self.start_compaction(is_full, write);
        async move { compacting.await.map(drop) }
    }

    /// Picks and runs one compaction. Returns false if none was due.
    fn start_compaction(
        &self,
        is_full: bool,
        write: impl CompactionWriter<D>,
    ) -> impl Future<Output = Result<bool, StorageError>> + 'static {
        let options = self.state.levels.compaction_options(&self.engine);
        let options = if is_full { options.for_full_compaction() } else { options };
        let tree = self.clone();
        let lock = self.state.compaction_lock.lock();
        async move { tree.compactor().pick_and_compact(options, write, lock.await).await }
    }

    /// Reads the uncached blocks of the current tables into the free part of the cache, newest run first. Returns the
    /// number of bytes read.
    ///
    /// A read error ends only the warm-up of its table, and [`Levels::corruption`](crate::tree::Levels::corruption)
    /// reports any corruption found. Tables whose index is not pinned are skipped.
    pub fn warm_cache(&self) -> impl Future<Output = u64> + 'static {
        let tables = self.warmer().start();
        let tree = self.clone();
        async move { tree.warmer().warm(&tables).await }
    }

    /// Excludes the current tables from later compactions. A running compaction still finishes.
    ///
    /// Newer tables are compacted only with each other, and the postponed work does not count as compaction debt. The
    /// exemption has no effect while the tree has more than doubled in size, or has more than 6 times `runs_max` sorted
    /// runs. If there are several exemptions, the newest one sets the tables and the size for all.
    pub fn exempt_tables(&self) -> CompactionExemption<D> {
        CompactionExemption::new(self.clone())
    }

    /// Starts receiving a snapshot that will replace this tree.
    ///
    /// The first receiver after a restart has the tables that were [finished](SnapshotReceiver::finish) before it.
    pub fn receive(&self) -> SnapshotReceiver<D> {
        SnapshotReceiver::new(self.clone())
    }
}
