//! Output stage of flushes and compactions: writes a sorted record stream as table files.
//!
//! New tables pass through `UninstalledTables` (durable) and `OpenedTables` (verified) before a manifest edit installs
//! them. Dropping either type discards the files.

use crate::cache::BlockCache;
use crate::compaction::picker::change_logs::LargeLogs;
use crate::disk::Disk;
use crate::engine::EngineState;
use crate::engine::table_factory::TableFactory;
use crate::error::StorageError;
use crate::key::{CurrentEntry, KeyFilter, TreeKey, decode_key};
use crate::limits::LAST_LEVEL;
use crate::sst::reader::TableRef;
use crate::sst::reader::pinned::Pinning;
use crate::sst::writer::{SyncingTable, TableWriter, TempFile, has_large_value};
use crate::throttle::scheduler::Activity;
use crate::throttle::yield_budget::{JobKind, YieldBudget};
use crate::tree::blocks::cache_warmup::OutputCache;
use crate::tree::iter::MergeIter;
use crate::tree::run::LiveTable;
use ringkv_wire::ids::ShardId;
use std::collections::VecDeque;
use std::iter::Peekable;
use std::rc::Rc;

/// Specifies where the output is split into tables, and which records are dropped.
#[derive(Clone)]
pub struct OutputOptions {
    /// The shard whose tree gets the tables.
    pub(crate) shard: ShardId,
    /// Whether the job is a flush rather than a compaction.
    pub(crate) is_flush: bool,
    /// Output level.
    pub(crate) level: u8,
    /// Output run.
    pub(crate) run: u64,
    /// Tells whether a table older than the output may have a key. If none may, the key's tombstone is dropped.
    pub(crate) is_in_older_table: KeyFilter,
    /// Selects the keys that the tree owns. Other keys are dropped. `None` keeps all keys.
    pub(crate) key_filter: Option<KeyFilter>,
    /// Values that have expired by this log time, in milliseconds, become tombstones.
    pub(crate) log_time_ms: u64,
    /// Size at which a new table starts, in bytes.
    pub table_bytes: u64,
    /// Encoded keys, in ascending order, at which a new table starts if the current one has at least `min_table_bytes`.
    pub(crate) boundaries: Vec<Vec<u8>>,
    /// Minimum table size for a split at one of the `boundaries`, in bytes.
    pub(crate) min_table_bytes: u64,
    /// The change logs whose records get tables of their own, however small.
    pub(crate) logs: LargeLogs,
}

/// Durable table files that the manifest does not list yet. Dropping this value discards the files.
pub struct UninstalledTables {
    level: u8,
    run: u64,
    tables: Vec<(TableRef, TempFile)>,
    cached: OutputCache,
}

impl UninstalledTables {
    /// Appends `other`, whose tables belong to the same run and have greater keys.
    pub fn concat(mut self, other: UninstalledTables) -> UninstalledTables {
        self.tables.extend(other.tables);
        self
    }
}

/// Open tables that the manifest does not list yet. Dropping this value discards the files.
pub(crate) struct OpenedTables<D: Disk> {
    tables: Vec<(LiveTable<D>, TempFile)>,
}

impl<D: Disk> OpenedTables<D> {
    /// Opens the written tables, which reads back and verifies their metadata.
    pub(crate) async fn open(
        engine: &Rc<EngineState<D>>,
        written: UninstalledTables,
    ) -> Result<OpenedTables<D>, StorageError> {
        let UninstalledTables { level, run, tables, cached } = written;
        let mut opened = OpenedTables { tables: Vec::with_capacity(tables.len()) };
        let mut yielder = YieldBudget::default();
        for (file, temp_file) in tables {
            Activity::TableOpen.enter();
            yielder.consume_long_step().await;
            let table = engine.open_table(file).await?;
            if table.pinning() < Pinning::All {
                // The install discards the inputs, so verify the index and filter now, even if they cannot stay pinned.
                table.with_pinning(Pinning::All).await?.reject_degraded()?;
            }
            cached.hand_over(&engine.cache, &table).await;
            opened.tables.push((LiveTable::new(table, level, run), temp_file));
        }
        Ok(opened)
    }

    /// Returns the tables in the form that a version holds.
    pub(crate) fn live_tables(&self) -> Vec<LiveTable<D>> {
        self.tables.iter().map(|(live, _)| live.clone()).collect()
    }

    /// Returns the total file size, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.tables.iter().map(|(live, _)| live.entry.file.bytes).sum()
    }

    /// Keeps the files. Call this once the manifest lists them.
    pub(crate) fn keep(self) {
        self.tables.into_iter().for_each(|(_, temp_file)| temp_file.keep());
    }
}

/// Maximum number of concurrent table fsyncs. Concurrent fsyncs can share the file system's journal writes.
const SYNCS_MAX: usize = 8;

/// Finished tables, whose fsyncs run while the next table is being built.
struct SyncQueue {
    /// Maximum length of `syncing`. Each entry holds a file descriptor.
    syncs_max: usize,
    synced: Vec<(TableRef, TempFile)>,
    syncing: VecDeque<SyncingTable>,
}

impl SyncQueue {
    fn new(disk: &impl Disk) -> SyncQueue {
        SyncQueue { syncs_max: SYNCS_MAX.min(disk.extra_files_max()), synced: Vec::new(), syncing: VecDeque::new() }
    }

    async fn add(&mut self, finished: SyncingTable) -> Result<(), StorageError> {
        self.syncing.push_back(finished);
        self.drain_to(self.syncs_max).await
    }

    /// Waits until at most `left` fsyncs are in flight.
    async fn drain_to(&mut self, left: usize) -> Result<(), StorageError> {
        while self.syncing.len() > left {
            if let Some(first) = self.syncing.pop_front() {
                self.synced.push(first.wait_synced().await?);
            }
        }
        Ok(())
    }

    /// Waits for all fsyncs, and returns the tables.
    async fn finish(mut self) -> Result<Vec<(TableRef, TempFile)>, StorageError> {
        self.drain_to(0).await?;
        Ok(self.synced)
    }
}

/// Writes the newest version of each key into new tables, and syncs the files and their directory.
pub async fn write_tables<D: Disk>(
    factory: &TableFactory<D>,
    records: MergeIter<D>,
    output: &OutputOptions,
) -> Result<UninstalledTables, StorageError> {
    write_and_cache_tables(factory, records, output, None).await
}

/// Like [`write_tables`], and puts the new blocks into the free part of `cache`.
pub(crate) async fn write_and_cache_tables<D: Disk>(
    factory: &TableFactory<D>,
    mut records: MergeIter<D>,
    output: &OutputOptions,
    cache: Option<&BlockCache>,
) -> Result<UninstalledTables, StorageError> {
    let mut cached = OutputCache::default();
    let kind = if output.is_flush { JobKind::Flush } else { JobKind::Compaction };
    let yielder = YieldBudget::for_job(&factory.shares, kind);
    let mut writer = None;
    let mut syncs = SyncQueue::new(&factory.disk);
    let mut splitter = OutputSplitter::new(output, yielder);
    let mut any = records.next().await?;
    while let Some(current) = records.current().filter(|_| any) {
        match splitter.put(current, &mut writer) {
            PutOutcome::Done => {}
            PutOutcome::NeedsYield => splitter.yielder.yield_now().await,
            PutOutcome::NeedsWrite => {
                if let Some(writer) = &mut writer {
                    Activity::CacheFill.run(|| cached.take_blocks(cache, writer));
                    writer.write_and_yield().await?;
                }
            }
            PutOutcome::NeedsSteps => {
                // Read the record again, so that `current` does not live across an await.
                if let Some((writer, large)) = writer.as_mut().zip(records.current()) {
                    writer.add(large.key, &large.record).await?;
                    Activity::CacheFill.run(|| cached.take_blocks(cache, writer));
                }
            }
            PutOutcome::NeedsNewTable => {
                // Change records move to the last level without a rewrite, so they get its compression at once.
                let level = if output.logs.has_record(current.key) { LAST_LEVEL } else { output.level };
                if let Some(mut full) = writer.take() {
                    cached.take_last_blocks(cache, &mut full);
                    syncs.add(full.finish().await?).await?;
                }
                cached.take_blocks(cache, writer.insert(factory.create_table(output.shard, level, kind).await?));
                continue;
            }
        }
        any = match records.try_next() {
            Some(any) => any,
            None => records.next().await?,
        };
    }
    if let Some(mut last) = writer {
        cached.take_last_blocks(cache, &mut last);
        syncs.add(last.finish().await?).await?;
    }
    let tables = syncs.finish().await?;
    if !tables.is_empty() {
        factory.disk.sync_dir(&factory.context.dir).await?;
    }
    Ok(UninstalledTables { level: output.level, run: output.run, tables, cached })
}

/// Result of [`OutputSplitter::put`].
enum PutOutcome {
    /// The record was added or dropped.
    Done,
    /// The record was dropped, and the time slice is used up.
    NeedsYield,
    /// The record was added, and the caller must call [`TableWriter::write_and_yield`].
    NeedsWrite,
    /// The record has a large value that has not expired. The caller must pass it to [`TableWriter::add`].
    NeedsSteps,
    /// The record was not added. The caller must start a new table and retry.
    NeedsNewTable,
}

/// Decides which records are kept, and where each output table ends.
struct OutputSplitter<'s> {
    output: &'s OutputOptions,
    boundaries: Peekable<std::slice::Iter<'s, Vec<u8>>>,
    /// The section of the previous record. See [`LargeLogs`].
    section: usize,
    yielder: YieldBudget,
}

impl<'s> OutputSplitter<'s> {
    fn new(output: &'s OutputOptions, yielder: YieldBudget) -> OutputSplitter<'s> {
        OutputSplitter { output, boundaries: output.boundaries.iter().peekable(), section: 0, yielder }
    }

    /// Adds a record to the current table, or drops it.
    ///
    /// This function is deliberately not async. A future keeps its locals in memory across an await, and storing and
    /// reloading the record field by field would cost more than all other work on it.
    #[inline]
    fn put<D: Disk>(&mut self, current: CurrentEntry<'_>, writer: &mut Option<TableWriter<D>>) -> PutOutcome {
        let output = self.output;
        let record = current.record.as_of(output.log_time_ms);
        let is_foreign = output.key_filter.as_ref().is_some_and(|key_filter| !key_filter(current.key));
        if is_foreign || (record.value.is_none() && !(output.is_in_older_table)(current.key)) {
            return if self.yielder.spend(current.key.1.len()) { PutOutcome::NeedsYield } else { PutOutcome::Done };
        }
        let passed = self.skip_boundaries(current.key);
        let section = output.logs.section(current.key);
        let starts_section = std::mem::replace(&mut self.section, section) != section;
        match writer {
            Some(open) if starts_section || self.is_full(open, passed) => PutOutcome::NeedsNewTable,
            Some(_) if has_large_value(&record) => PutOutcome::NeedsSteps,
            Some(open) => match open.add_buffered(current.key, &record) {
                true => PutOutcome::NeedsWrite,
                false => PutOutcome::Done,
            },
            None => PutOutcome::NeedsNewTable,
        }
    }

    /// Skips the boundaries at or before `key`, and returns their number.
    #[inline]
    fn skip_boundaries(&mut self, key: TreeKey<'_>) -> usize {
        let mut passed = 0;
        while self.boundaries.next_if(|boundary| is_at_or_after(key, boundary)).is_some() {
            passed += 1;
        }
        passed
    }

    /// Whether the current table must end before a record that crossed `passed` boundaries.
    #[inline]
    fn is_full<D: Disk>(&self, writer: &TableWriter<D>, passed: usize) -> bool {
        let output = self.output;
        // Split at a large key gap, such as between the session table and sequential user keys, even if the table is
        // small. A single table would overlap everything in between.
        let is_large_gap = passed > 1 && passed >= output.boundaries.len() / 2;
        writer.bytes() >= output.table_bytes || is_large_gap || (passed > 0 && writer.bytes() >= output.min_table_bytes)
    }
}

fn is_at_or_after(key: TreeKey<'_>, boundary: &[u8]) -> bool {
    decode_key(boundary).is_none_or(|boundary| boundary <= key)
}

#[cfg(test)]
pub(super) mod tests;
