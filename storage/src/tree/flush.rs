//! Memtable flush: writes the frozen memtables as a new level-0 run.

use crate::compaction::picker::change_logs::LargeLogs;
use crate::disk::Disk;
use crate::error::StorageError;
use crate::key::{Direction, KeyRange};
use crate::manifest::FlushPoint;
use crate::memtable::Memtable;
use crate::throttle::scheduler::Activity;
use crate::throttle::yield_budget::JobKind;
use crate::tree::Tree;
use crate::tree::iter::MergeIter;
use crate::tree::table_output::{OpenedTables, OutputOptions, UninstalledTables, write_and_cache_tables};
use crate::util::async_mutex::AsyncMutexGuard;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::rc::Rc;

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
        async move {
            let guard = lock.await;
            Activity::Flush.enter();
            let running = tree.engine.shares.begin(JobKind::Flush);
            let flushed = tree.flush_up_to(newest, at, extra_records, &guard).await;
            drop(running);
            let counter = if flushed.is_ok() { &tree.engine.flushes } else { &tree.engine.failures };
            counter.set(counter.get() + 1);
            Activity::TableClose.enter();
            tree.engine.purge_and_repin().await;
            flushed
        }
    }

    async fn flush_up_to(
        &self,
        newest: u64,
        at: FlushPoint,
        extra_records: Vec<(KeyspaceId, Bytes, Bytes)>,
        _: &AsyncMutexGuard,
    ) -> Result<(), StorageError> {
        let memtables = self.state.memtables.frozen_up_to(newest);
        let flushed = self.state.levels.flushed_index();
        if at.index < flushed || (at.index == flushed && memtables.is_empty() && flushed > 0) {
            return Ok(());
        }
        self.write_run(at, memtables, extra_records).await?;
        self.state.memtables.drop_frozen(&self.engine, newest).await;
        Ok(())
    }

    async fn write_run(
        &self,
        at: FlushPoint,
        mut memtables: Vec<Rc<Memtable>>,
        extra_records: Vec<(KeyspaceId, Bytes, Bytes)>,
    ) -> Result<(), StorageError> {
        let highest = memtables.iter().map(|memtable| memtable.version_max()).max().unwrap_or(0);
        assert!(
            self.engine.index_of(highest) <= at.index,
            "the flush point must cover every write in the flushed memtables"
        );
        let mut extra = Memtable::default();
        for (keyspace, key, value) in extra_records {
            let value = (!value.is_empty()).then_some(value);
            extra.write(at.index << self.engine.options.version_bits, (keyspace, &key), value);
        }
        memtables.insert(0, Rc::new(extra));
        let records = MergeIter::new(&memtables, &[], KeyRange::all(), Direction::Forward);
        let factory = self.engine.table_factory();
        let write =
            async move |output| write_and_cache_tables(&factory, records, &output, Some(&self.engine.cache)).await;
        self.write_and_install(at, &memtables, write).await?;
        Activity::MemtableFree.enter();
        Ok(())
    }

    /// Flushes a memtable that the caller owns. `write` must produce tables, as its options specify, with all writes
    /// from the previous flush up to `at`.
    ///
    /// Calls must be sequential, oldest memtable first.
    pub async fn flush_with(
        &self,
        at: FlushPoint,
        write: impl AsyncFnOnce(OutputOptions) -> Result<UninstalledTables, StorageError>,
    ) -> Result<(), StorageError> {
        let _guard = self.state.flush_lock.lock().await;
        let flushed = self.write_and_install(at, &[], write).await;
        let counter = if flushed.is_ok() { &self.engine.flushes } else { &self.engine.failures };
        counter.set(counter.get() + 1);
        // Writers may be waiting for this flush, so leave the deletion of obsolete files for later.
        self.engine.repin().await;
        flushed
    }

    async fn write_and_install(
        &self,
        at: FlushPoint,
        memtables: &[Rc<Memtable>],
        write: impl AsyncFnOnce(OutputOptions) -> Result<UninstalledTables, StorageError>,
    ) -> Result<(), StorageError> {
        let run = self.state.levels.version().next_run();
        let written = write(self.flush_output_options(run, at.log_time_ms, memtables)).await?;
        let opened = OpenedTables::open(&self.engine, written).await?;
        Activity::Manifest.enter();
        let edit = self.engine.manifest.edit().await;
        let version = self.state.levels.version().with_edit(Some(at), &[], opened.live_tables());
        self.state.levels.install(&self.engine, &edit, version).await?;
        self.engine.flushed_bytes.set(self.engine.flushed_bytes.get() + opened.bytes());
        opened.keep();
        self.state.visibility.set_log_time(self.state.levels.version().log_time_ms());
        self.state.memtables.skip_cost().set(0);
        Ok(())
    }

    fn flush_output_options(&self, run: u64, log_time_ms: u64, memtables: &[Rc<Memtable>]) -> OutputOptions {
        let version = self.state.levels.version();
        let unflushed = memtables.iter().flat_map(|memtable| memtable.keyspace_sizes(log_time_ms));
        let logs = LargeLogs::find(&version.table_metas(), unflushed, &self.engine.compaction_options());
        let (boundaries, min_table_bytes) = self.state.levels.level0_split(&self.engine);
        OutputOptions {
            shard: self.state.levels.shard(),
            is_flush: true,
            level: 0,
            run,
            is_in_older_table: version.key_predicate(|_| true),
            key_filter: self.state.visibility.key_filter(&version),
            log_time_ms,
            table_bytes: self.engine.table_bytes_max.get(),
            boundaries,
            min_table_bytes,
            logs,
        }
    }
}
