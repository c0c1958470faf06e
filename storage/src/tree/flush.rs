//! Memtable flush: writes the frozen memtables as a new level-0 run.

use crate::compaction::picker::change_logs::LargeLogs;
use crate::disk::Disk;
use crate::error::StorageError;
use crate::key::{Direction, KeyRange};
use crate::manifest::FlushPoint;
use crate::memtable::Memtable;
use crate::throttle::scheduler::Activity;
use crate::throttle::yield_budget::JobKind;
use crate::tree::Installer;
use crate::tree::iter::MergeIter;
use crate::tree::table_output::{OpenedTables, OutputOptions, UninstalledTables, write_and_cache_tables};
use crate::util::async_mutex::AsyncMutexGuard;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::rc::Rc;

impl<D: Disk> Installer<'_, D> {
    /// Runs [`Tree::flush`](super::Tree::flush) for the frozen memtables numbered up to `newest`, under the flush lock.
    pub(super) async fn flush(
        &self,
        newest: u64,
        at: FlushPoint,
        extra_records: Vec<(KeyspaceId, Bytes, Bytes)>,
        guard: AsyncMutexGuard,
    ) -> Result<(), StorageError> {
        Activity::Flush.enter();
        let running = self.engine.shares.begin(JobKind::Flush);
        let flushed = self.flush_up_to(newest, at, extra_records, &guard).await;
        drop(running);
        self.count_flush(&flushed);
        Activity::TableClose.enter();
        self.engine.purge_and_repin().await;
        flushed
    }

    async fn flush_up_to(
        &self,
        newest: u64,
        at: FlushPoint,
        extra_records: Vec<(KeyspaceId, Bytes, Bytes)>,
        _: &AsyncMutexGuard,
    ) -> Result<(), StorageError> {
        let memtables = self.memtables.frozen_up_to(newest);
        let flushed = self.levels.flushed_index();
        if at.index < flushed || (at.index == flushed && memtables.is_empty() && flushed > 0) {
            return Ok(());
        }
        self.write_run(at, memtables, extra_records).await?;
        self.memtables.drop_frozen(self.engine, newest).await;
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
        let _guard = self.flush_lock.lock().await;
        let flushed = self.write_and_install(at, &[], write).await;
        self.count_flush(&flushed);
        // Writers may be waiting for this flush, so leave the deletion of obsolete files for later.
        self.engine.repin().await;
        flushed
    }

    fn count_flush(&self, result: &Result<(), StorageError>) {
        let mut stats = self.engine.job_stats.borrow_mut();
        match result {
            Ok(()) => stats.flushes += 1,
            Err(_) => stats.failures += 1,
        }
    }

    async fn write_and_install(
        &self,
        at: FlushPoint,
        memtables: &[Rc<Memtable>],
        write: impl AsyncFnOnce(OutputOptions) -> Result<UninstalledTables, StorageError>,
    ) -> Result<(), StorageError> {
        let run = self.levels.version().next_run();
        let written = write(self.flush_output_options(run, at.log_time_ms, memtables)).await?;
        let opened = OpenedTables::open(self.engine, written).await?;
        Activity::Manifest.enter();
        let edit = self.engine.manifest.edit().await;
        let version = self.levels.version().with_edit(Some(at), &[], opened.live_tables());
        self.levels.install(self.engine, &edit, version).await?;
        self.engine.job_stats.borrow_mut().flushed_bytes += opened.bytes();
        opened.keep();
        self.visibility.set_log_time(self.levels.version().log_time_ms());
        self.memtables.skip_cost().set(0);
        Ok(())
    }

    fn flush_output_options(&self, run: u64, log_time_ms: u64, memtables: &[Rc<Memtable>]) -> OutputOptions {
        let version = self.levels.version();
        let unflushed = memtables.iter().flat_map(|memtable| memtable.keyspace_sizes(log_time_ms));
        let logs = LargeLogs::find(&version.table_metas(), unflushed, &self.engine.compaction_options());
        let (boundaries, min_table_bytes) = self.levels.cuts(self.engine, 0);
        OutputOptions {
            shard: self.levels.shard(),
            is_flush: true,
            level: 0,
            run,
            is_in_older_table: version.key_predicate(|_| true),
            key_filter: self.visibility.key_filter(&version),
            log_time_ms,
            table_bytes: self.engine.table_bytes_max.get(),
            boundaries,
            min_table_bytes,
            logs,
        }
    }
}
