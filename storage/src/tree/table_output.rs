//! Writing records in order as tables, slice by slice.

use crate::disk::Disk;
use crate::engine::EngineState;
use crate::engine::table_factory::TableFactory;
use crate::error::StorageError;
use crate::key::{CurrentEntry, KeyFilter, TreeKey, compare_keys, decode_key};
use crate::manifest::{Bounds, TableEntry};
use crate::sst::reader::TableRef;
use crate::sst::reader::pinned::Pinning;
use crate::sst::writer::{SyncingTable, TableWriter, TempFile};
use crate::throttle::yield_budget::{JobKind, YieldBudget};
use crate::tree::iter::MergeIter;
use crate::tree::run::LiveTable;
use std::cmp::Ordering;
use std::collections::VecDeque;
use std::iter::Peekable;
use std::rc::Rc;
use std::sync::Arc;

/// Where tables are cut, and what is left out.
#[derive(Clone)]
pub(crate) struct OutputOptions {
    /// From memtables: not from tables.
    pub(crate) is_flush: bool,
    /// The level of the result.
    pub(crate) level: u8,
    /// Its run.
    pub(crate) run: u64,
    /// Nothing is older: tombstones are left out.
    pub(crate) bottommost: bool,
    /// What of it is the tree's, when not all is.
    pub(crate) key_filter: Option<KeyFilter>,
    /// What has expired by then is a tombstone, ms.
    pub(crate) log_time_ms: u64,
    /// Cut before a table gets longer.
    pub(crate) table_bytes: u64,
    /// Cut before each of these keys, as they are laid, unless the table is still shorter than `piece_bytes`.
    pub(crate) boundaries: Vec<Vec<u8>>,
    /// See `guards`.
    pub(crate) min_table_bytes: u64,
}

/// Tables that are durable with their names, and that nobody knows yet. Dropped, they go.
pub(crate) struct UninstalledTables {
    level: u8,
    run: u64,
    tables: Vec<(TableRef, TempFile)>,
}

impl UninstalledTables {
    /// These, and those of the same run that lie behind them.
    pub(crate) fn concat(mut self, other: UninstalledTables) -> UninstalledTables {
        self.tables.extend(other.tables);
        self
    }
}

/// The same, open. Dropped, they go.
pub(crate) struct OpenedTables<D: Disk> {
    tables: Vec<(LiveTable<D>, TempFile)>,
}

impl<D: Disk> OpenedTables<D> {
    /// Opens what was written.
    pub(crate) async fn open(
        engine: &Rc<EngineState<D>>,
        written: UninstalledTables,
    ) -> Result<OpenedTables<D>, StorageError> {
        let UninstalledTables { level, run, tables } = written;
        let mut opened = OpenedTables { tables: Vec::with_capacity(tables.len()) };
        for (file, temp_file) in tables {
            let table = engine.open_table(file).await?;
            if table.pinning() < Pinning::All {
                // What it is made of goes when the manifest names it: until then all of it was read back.
                table.with_pinning(Pinning::All).await?.reject_degraded()?;
            }
            let bounds = Bounds::new(table.properties().smallest(), table.properties().largest());
            let entry = Arc::new(TableEntry { file, level, run, bounds });
            opened.tables.push((LiveTable { entry, table: Ok(table) }, temp_file));
        }
        Ok(opened)
    }

    /// As members of a version.
    pub(crate) fn live_tables(&self) -> Vec<LiveTable<D>> {
        self.tables.iter().map(|(live, _)| live.clone()).collect()
    }

    /// Bytes of their files.
    pub(crate) fn bytes(&self) -> u64 {
        self.tables.iter().map(|(live, _)| live.entry.file.bytes).sum()
    }

    /// Their blocks.
    pub(crate) fn blocks(&self) -> usize {
        let tables = self.tables.iter().filter_map(|(live, _)| live.table.as_ref().ok());
        tables.map(|table| table.footer().blocks as usize).sum()
    }

    /// The manifest names them now.
    pub(crate) fn keep(self) {
        self.tables.into_iter().for_each(|(_, temp_file)| temp_file.keep());
    }
}

/// Tables whose files are synced at once: what the file system writes for one sync serves others that wait.
const SYNCS_MAX: usize = 8;

/// Tables that are written; the last ones are synced while the next one is made.
#[derive(Default)]
struct SyncQueue {
    synced: Vec<(TableRef, TempFile)>,
    syncing: VecDeque<SyncingTable>,
}

impl SyncQueue {
    async fn add(&mut self, finished: SyncingTable) -> Result<(), StorageError> {
        self.syncing.push_back(finished);
        self.drain_to(SYNCS_MAX).await
    }

    /// Until so many are not synced yet.
    async fn drain_to(&mut self, left: usize) -> Result<(), StorageError> {
        while self.syncing.len() > left {
            if let Some(first) = self.syncing.pop_front() {
                self.synced.push(first.wait_synced().await?);
            }
        }
        Ok(())
    }

    /// All of them, synced.
    async fn finish(mut self) -> Result<Vec<(TableRef, TempFile)>, StorageError> {
        self.drain_to(0).await?;
        Ok(self.synced)
    }
}

/// Writes the newest version of each key into new tables, durable with their names. The guards remove the files unless they are
/// kept.
pub(crate) async fn write_tables<D: Disk>(
    factory: &TableFactory<D>,
    mut records: MergeIter<D>,
    output: &OutputOptions,
) -> Result<UninstalledTables, StorageError> {
    let kind = if output.is_flush { JobKind::Flush } else { JobKind::Compaction };
    let yielder = YieldBudget::for_job(&factory.shares, kind);
    let (mut writer, mut syncs, mut splitter) = (None, SyncQueue::default(), OutputSplitter::new(output, yielder));
    let mut any = records.next().await?;
    while let Some(current) = records.current().filter(|_| any) {
        match splitter.put(current, &mut writer) {
            PutOutcome::Done => {}
            PutOutcome::NeedsYield => splitter.yielder.yield_now().await,
            PutOutcome::NeedsWrite => {
                if let Some(writer) = &mut writer {
                    writer.write_and_yield().await?;
                }
            }
            PutOutcome::NeedsNewTable => {
                if let Some(full) = writer.take() {
                    syncs.add(full.finish().await?).await?;
                }
                writer = Some(factory.create_table(output.level, kind).await?);
                continue;
            }
        }
        any = match records.try_next() {
            Some(any) => any,
            None => records.next().await?,
        };
    }
    if let Some(last) = writer {
        syncs.add(last.finish().await?).await?;
    }
    let tables = syncs.finish().await?;
    if !tables.is_empty() {
        factory.disk.sync_dir(&factory.context.dir).await?;
    }
    Ok(UninstalledTables { level: output.level, run: output.run, tables })
}

/// What became of a record.
enum PutOutcome {
    /// It is where it belongs, or left out.
    Done,
    /// The same, and the slice of time is used up.
    NeedsYield,
    /// The same, and the writer wants [`TableWriter::care`].
    NeedsWrite,
    /// Nothing yet: it begins a table.
    NeedsNewTable,
}

/// Says what comes into which table.
struct OutputSplitter<'s> {
    output: &'s OutputOptions,
    boundaries: Peekable<std::slice::Iter<'s, Vec<u8>>>,
    yielder: YieldBudget,
}

impl<'s> OutputSplitter<'s> {
    fn new(output: &'s OutputOptions, yielder: YieldBudget) -> OutputSplitter<'s> {
        OutputSplitter { output, boundaries: output.boundaries.iter().peekable(), yielder }
    }

    /// Puts a record where it belongs. Not async: what a future keeps while something is waited for stands in memory, and a record
    /// that is stored and read again field by field is waited for longer than anything else is done for it.
    #[inline]
    fn put<D: Disk>(&mut self, current: CurrentEntry<'_>, writer: &mut Option<TableWriter<D>>) -> PutOutcome {
        let output = self.output;
        let record = current.record.as_of(output.log_time_ms);
        let is_foreign = output.key_filter.as_ref().is_some_and(|key_filter| !key_filter(current.key));
        if is_foreign || (record.value.is_none() && output.bottommost) {
            return if self.yielder.spend(current.key.1.len()) { PutOutcome::NeedsYield } else { PutOutcome::Done };
        }
        let passed = self.skip_boundaries(current.key);
        match writer {
            Some(open) if !self.is_full(open, passed) => match open.add_buffered(current.key, &record) {
                true => PutOutcome::NeedsWrite,
                false => PutOutcome::Done,
            },
            _ => PutOutcome::NeedsNewTable,
        }
    }

    /// Goes on to a key; answers how many guards it passed.
    #[inline]
    fn skip_boundaries(&mut self, key: TreeKey<'_>) -> usize {
        let mut passed = 0;
        while self.boundaries.next_if(|boundary| is_at_or_after(key, boundary)).is_some() {
            passed += 1;
        }
        passed
    }

    /// Whether a table ends in front of a record that passed so many guards.
    #[inline]
    fn is_full<D: Disk>(&self, writer: &TableWriter<D>, passed: usize) -> bool {
        let output = self.output;
        // Keys far from each other, as those of sessions and of sequences: one table would lie above all between them.
        let is_large_gap = passed > 1 && passed >= output.boundaries.len() / 2;
        writer.bytes() >= output.table_bytes || is_large_gap || (passed > 0 && writer.bytes() >= output.min_table_bytes)
    }
}

fn is_at_or_after(key: TreeKey<'_>, boundary: &[u8]) -> bool {
    decode_key(boundary).is_none_or(|boundary| compare_keys(boundary, key) != Ordering::Greater)
}

#[cfg(test)]
mod tests;
