//! From memtable to table.

use crate::compaction::picker::{TableMeta, base_level};
use crate::disk::Disk;
use crate::error::StorageError;
use crate::key::{Direction, KeyRange, encode_key};
use crate::limits::LAST_LEVEL;
use crate::manifest::FlushPoint;
use crate::memtable::Memtable;
use crate::throttle::yield_budget::JobKind;
use crate::tree::iter::MergeIter;
use crate::tree::table_output::{OpenedTables, OutputOptions, UninstalledTables, write_tables};
use crate::tree::{FrozenMemtable, Tree};
use crate::util::async_mutex::AsyncMutexGuard;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::rc::Rc;

/// A flushed table is not cut before it has this part of the smallest table that merges aim at.
const MIN_TABLE_DIVISOR: u64 = 32;
/// Below so many places where a flush may be cut, those of the next level are taken too.
const BOUNDARIES_MIN: usize = 8;

impl<D: Disk> Tree<D> {
    /// Freezes the memtable now and writes it, and whatever earlier flushes failed to write, as a run of tables that reflects
    /// `at`; `sealed` are records of (keyspace, key, value) written into the same run at version `at.index`. Done when the
    /// tables are synced and the manifest says so. Until then reads see the frozen memtable; after an error it stays, and
    /// the next flush takes it along. Flushes of one tree take effect in the order of the calls; one that is at or
    /// below what is already flushed does nothing.
    pub fn flush(
        &self,
        at: FlushPoint,
        extra_records: Vec<(KeyspaceId, Bytes, Bytes)>,
    ) -> impl Future<Output = Result<(), StorageError>> + 'static {
        let newest = self.state.freeze();
        let (tree, lock) = (self.clone(), self.state.flush_lock.lock());
        async move {
            let guard = lock.await;
            let running = tree.engine.shares.begin(JobKind::Flush);
            let flushed = tree.flush_up_to(newest, at, extra_records, &guard).await;
            drop(running);
            let counter = if flushed.is_ok() { &tree.engine.flushes } else { &tree.engine.failures };
            counter.set(counter.get() + 1);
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
        let mut memtables = self.state.frozen_up_to(newest);
        let flushed = self.flushed().map_or(0, |flushed| flushed.index);
        if at.index < flushed || (at.index == flushed && memtables.is_empty() && flushed > 0) {
            return Ok(());
        }
        let highest = memtables.iter().map(|memtable| memtable.version_max()).max().unwrap_or(0);
        assert!(highest <= at.index, "a flush reflects all that was written before it");
        let mut extra = Memtable::default();
        for (keyspace, key, value) in extra_records {
            extra.write(at.index, (keyspace, &key), Some(value));
        }
        memtables.insert(0, Rc::new(extra));
        let records = MergeIter::new(&memtables, &[], KeyRange::all(), Direction::Forward);
        let factory = self.engine.table_factory();
        let write = async move |output| write_tables(&factory, records, &output).await;
        self.write_and_install(at, write).await?;
        drop(memtables);
        self.drop_frozen(newest).await;
        Ok(())
    }

    /// Takes the tables that somebody else writes, in the shape that they are to have, of all that was written since the last flush, up to
    /// `at`. Calls are in the order of what they hold, one after the other.
    pub(crate) async fn flush_with(
        &self,
        at: FlushPoint,
        write: impl AsyncFnOnce(OutputOptions) -> Result<UninstalledTables, StorageError>,
    ) -> Result<(), StorageError> {
        let _guard = self.state.flush_lock.lock().await;
        let flushed = self.write_and_install(at, write).await;
        let counter = if flushed.is_ok() { &self.engine.flushes } else { &self.engine.failures };
        counter.set(counter.get() + 1);
        // Files are removed when somebody has the time: writers wait for this.
        self.engine.repin().await;
        flushed
    }

    async fn write_and_install(
        &self,
        at: FlushPoint,
        write: impl AsyncFnOnce(OutputOptions) -> Result<UninstalledTables, StorageError>,
    ) -> Result<(), StorageError> {
        let run = self.state.version().next_run();
        let written = write(self.flush_output_options(run, at.log_time_ms)).await?;
        let opened = OpenedTables::open(&self.engine, written).await?;
        // Reads that are fewer than the blocks leave most of them where they are.
        if self.state.lookups_since_flush.take() >= opened.blocks() {
            self.warm_cache(&opened, JobKind::Flush).await;
        }
        let edit = self.engine.manifest.edit().await;
        let version = self.state.version().with_edit(Some(at), &[], opened.live_tables());
        edit.apply(self.state.shard, version.to_record()).await?;
        self.engine.flushed_bytes.set(self.engine.flushed_bytes.get() + opened.bytes());
        opened.keep();
        self.install_version(version);
        Ok(())
    }

    /// Drops frozen memtables up to a number: they are in tables, or void. Nobody sees them from the call on; their memory
    /// goes slice by slice.
    pub(super) async fn drop_frozen(&self, newest: u64) {
        let (dropped, kept): (Vec<FrozenMemtable>, _) =
            self.state.frozen.take().into_iter().partition(|frozen| frozen.number <= newest);
        self.state.frozen.replace(kept);
        let bytes: usize = dropped.iter().map(|frozen| frozen.memtable.bytes()).sum();
        self.engine.count_memtable(-(bytes as isize));
        for frozen in dropped {
            if let Ok(memtable) = Rc::try_unwrap(frozen.memtable) {
                memtable.free(self.engine.memtable_bytes.get()).await;
            }
        }
    }

    /// Cut where the tables begin that this flush will be merged with.
    fn flush_output_options(&self, run: u64, log_time_ms: u64) -> OutputOptions {
        let version = self.state.version();
        let metas = version.table_metas();
        let base = base_level(&metas, &self.engine.compaction_options());
        let encoded = |meta: &TableMeta<'_>| {
            let mut encoded = Vec::new();
            encode_key(meta.smallest, &mut encoded);
            encoded
        };
        // A level that has just come into use has hardly any tables yet: uncut, this flush would lie above all of the next one.
        let mut boundaries = Vec::new();
        for level in base..=LAST_LEVEL {
            if boundaries.len() < BOUNDARIES_MIN {
                boundaries.extend(metas.iter().filter(|meta| meta.level == level).map(encoded));
            }
        }
        boundaries.sort();
        boundaries.dedup();
        let min_table_bytes = self.engine.options.table_bytes / MIN_TABLE_DIVISOR;
        OutputOptions {
            is_flush: true,
            level: 0,
            run,
            bottommost: false,
            key_filter: self.state.key_filter(),
            log_time_ms,
            table_bytes: u64::MAX,
            boundaries,
            min_table_bytes,
        }
    }
}
