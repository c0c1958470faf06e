//! Versions: immutable sets of a tree's durable tables, and point lookups in them.
//!
//! As in RocksDB, each flush, compaction or snapshot install replaces the tree's current [`Version`] as a whole. A
//! reader keeps the version that it started with, which also keeps the table files alive.

use crate::cache::{BlockSource, CacheReader, SlotRef};
use crate::compaction::picker::{Compaction, CompactionOptions, TableMeta, pick_compaction};
use crate::disk::Disk;
use crate::engine::EngineState;
use crate::error::StorageError;
use crate::key::{KeyRange, Record, Value};
use crate::limits::LAST_LEVEL;
use crate::manifest::{FlushPoint, TableEntry, TreeRecord};
use crate::memtable::LARGE_VALUE_BYTES;
use crate::sst::index::{Head, Seek};
use crate::sst::reader::{GetResult, Table, find_in};
use crate::tree::run::{LiveTable, Run};
use crate::tree::{Lookup, LookupKey};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum number of keys in one batch of a multi-get.
pub(crate) const LOOKUP_BATCH_KEYS: usize = 32;

/// Growth of a table's skip cost after which the picker runs again.
const SKIP_COST_STEP: u64 = 128 << 10;

/// The opened form of a tree's manifest record.
pub struct Version<D: Disk> {
    /// The log position that the tables reflect, or `None` before the first flush.
    pub flush_point: Option<FlushPoint>,
    /// Newest first: the level-0 runs, then the levels in ascending order.
    pub(crate) runs: Vec<Arc<Run<D>>>,
    /// Outcome of the latest lookup: [`LOOKUP_NONE`], [`LOOKUP_HIT`] or [`LOOKUP_MISS`].
    ///
    /// A key that reaches the oldest run is usually there if recent lookups found their keys, so checking the filter
    /// before a cached block would be wasted work. That run's filter is checked first only after a lookup missed.
    last_lookup: AtomicU8,
}

/// Values of `Version::last_lookup`: no lookup yet, key found, key not found.
const LOOKUP_NONE: u8 = 0;
const LOOKUP_HIT: u8 = 1;
const LOOKUP_MISS: u8 = 2;

/// Progress of one key in a batched lookup.
#[derive(Clone, Copy, Default)]
pub(crate) enum SearchState<'c> {
    /// Not found in the runs searched so far.
    #[default]
    Pending,
    /// Found in a cached block, with the block's buffer if it has one of its own.
    Found(Record<'c>, Option<&'c bytes::Bytes>),
    /// The lookup needs a disk read, or must report an error.
    NeedsIo(ResumePoint),
    /// Already found in a memtable, so the runs are not searched.
    InMemtable,
}

/// Result of a lookup that uses only memory.
pub enum LookupStep {
    /// The lookup is complete.
    Done(GetResult),
    /// The lookup needs a disk read.
    NeedsIo(ResumePoint),
}

/// The run and block at which a lookup stopped for a disk read. `block` is `None` if index pages must be read first.
#[derive(Clone, Copy, Debug)]
pub struct ResumePoint {
    run: usize,
    block: Option<usize>,
}

impl<D: Disk> Version<D> {
    /// Returns the version of a tree that was never flushed.
    pub fn empty() -> Version<D> {
        Version::of(None, Vec::new())
    }

    /// Opens the tables of a manifest record.
    ///
    /// A corrupt or missing table stays closed. A lookup in its key range fails, unless a newer run has the key.
    pub(crate) async fn open(engine: &EngineState<D>, record: TreeRecord) -> Result<Version<D>, StorageError> {
        let open = |entry: TableEntry| async move {
            let opened = match engine.open_table_lenient(entry.file).await {
                // Retry once, as for a block, so that a transient read error does not count as corruption.
                Err(error) if error.is_corruption() => engine.open_table_lenient(entry.file).await,
                opened => opened,
            };
            let (entry, table) = match opened {
                Ok(table) => (entry.with_exact_bounds(table.properties()), Ok(table)),
                Err(error) if error.is_corruption() => (entry, Err(Arc::new(error))),
                Err(error) => return Err(error),
            };
            Ok(LiveTable { entry: Arc::new(entry), table })
        };
        let live_tables = engine.for_each_file(record.tables.into_iter().map(open)).await?;
        Ok(Version::of(Some(record.flush_point), live_tables))
    }

    /// Creates a version from tables that are grouped by run, newest run first.
    pub(crate) fn of(flush_point: Option<FlushPoint>, live_tables: Vec<LiveTable<D>>) -> Version<D> {
        let same = |a: &LiveTable<D>, b: &LiveTable<D>| (a.entry.level, a.entry.run) == (b.entry.level, b.entry.run);
        let mut runs = Vec::new();
        for run in live_tables.chunk_by(same) {
            let (open, closed): (Vec<_>, Vec<_>) = run.iter().cloned().partition(|live| live.table.is_ok());
            // The manifest may hold only truncated bounds of a closed table, which can overlap its neighbors. Give it a
            // run of its own, so that it does not hide them.
            runs.extend(closed.into_iter().map(|live| Arc::new(Run::new(vec![live]))));
            if !open.is_empty() {
                runs.push(Arc::new(Run::new(open)));
            }
        }
        Version { flush_point, runs, last_lookup: AtomicU8::new(LOOKUP_NONE) }
    }

    /// Returns a version that reads the same open files through `disk`.
    pub fn with_disk<E: Disk<File = D::File>>(&self, disk: &E) -> Version<E> {
        let live_tables = self.live_tables().map(|live| {
            let table = live.table.clone().map(|table| table.with_disk(disk.clone()));
            LiveTable { entry: live.entry.clone(), table }
        });
        Version::of(self.flush_point.clone(), live_tables.collect())
    }

    /// Returns all tables, newest run first.
    pub(crate) fn live_tables(&self) -> impl Iterator<Item = &LiveTable<D>> {
        self.runs.iter().flat_map(|run| run.live_tables())
    }

    /// Returns the open tables.
    pub fn tables(&self) -> impl Iterator<Item = &Arc<Table<D>>> {
        self.live_tables().filter_map(|live| live.table.as_ref().ok())
    }

    /// Returns a version with the flush point `at`, without the `removed` file numbers, and with the `added` tables.
    pub(crate) fn with_edit(&self, at: Option<FlushPoint>, removed: &[u64], added: Vec<LiveTable<D>>) -> Version<D> {
        let kept = self.live_tables().filter(|live| !removed.contains(&live.entry.file.number)).cloned();
        let mut live_tables: Vec<_> = added.into_iter().chain(kept).collect();
        live_tables.sort_by_key(|live| (live.entry.level, std::cmp::Reverse(live.entry.run)));
        Version::of(at, live_tables)
    }

    /// Returns a version in which `tables` replace the handles with the same file numbers. Tables that are not in this
    /// version are ignored.
    pub(crate) fn with_tables(&self, tables: &[Arc<Table<D>>]) -> Version<D> {
        let open: BTreeMap<u64, &Arc<Table<D>>> =
            tables.iter().map(|table| (table.table_ref().number, table)).collect();
        let opened = |live: &LiveTable<D>| match open.get(&live.entry.file.number) {
            Some(&table) => LiveTable { entry: live.entry.clone(), table: Ok(table.clone()) },
            None => live.clone(),
        };
        Version::of(self.flush_point.clone(), self.live_tables().map(opened).collect())
    }

    /// Returns a run number greater than all current ones.
    pub(crate) fn next_run(&self) -> u64 {
        self.live_tables().map(|live| live.entry.run).max().unwrap_or(0) + 1
    }

    /// Returns the table metadata for the compaction picker.
    pub(crate) fn table_metas(&self) -> Vec<TableMeta<'_>> {
        let entry_bytes = self.avg_entry_bytes();
        self.live_tables()
            .map(|live| {
                let entry = &live.entry;
                let properties = live.table.as_ref().map(|table| table.properties());
                let dead_data = live.table.as_ref().ok().map(|table| table.dead_data());
                TableMeta {
                    number: entry.file.number,
                    level: entry.level,
                    run: entry.run,
                    bytes: entry.file.bytes,
                    tombstones: properties.map_or(0, |properties| properties.tombstones),
                    reclaimable_bytes: properties.map_or(0, |properties| properties.surplus_tombstones() * entry_bytes),
                    hidden_bytes: dead_data
                        .and_then(|dead| dead.hidden_bytes.get())
                        .filter(|_| entry.level < LAST_LEVEL)
                        .unwrap_or(0),
                    expiring: properties.ok().and_then(|properties| properties.expiring.as_ref()),
                    skip_cost: dead_data.map_or(0, |dead| dead.skip_cost.load(Relaxed)),
                    inherited_skip_cost: dead_data.map_or(0, |dead| dead.inherited_skip_cost.load(Relaxed)),
                    readable: live.is_readable(),
                    degraded: live.is_degraded(),
                    smallest: entry.bounds.smallest(),
                    largest: entry.bounds.largest(),
                }
            })
            .collect()
    }

    /// Returns the estimated table bytes per entry, not counting tombstones as entries.
    fn avg_entry_bytes(&self) -> u64 {
        let of = |table: &Arc<Table<D>>| {
            (table.table_ref().bytes, table.properties().entries - table.properties().tombstones)
        };
        let (bytes, entries) = self.tables().map(of).fold((0, 0), |all, of| (all.0 + of.0, all.1 + of.1));
        bytes.checked_div(entries).unwrap_or(0)
    }

    /// Returns the log time of the flush point, in milliseconds. Compaction may drop values that have expired by then.
    pub(crate) fn log_time_ms(&self) -> u64 {
        self.flush_point.as_ref().map_or(0, |at| at.log_time_ms)
    }

    /// Returns the index of the flush point, or 0 before the first flush.
    #[inline]
    pub fn flushed_index(&self) -> u64 {
        self.flush_point.as_ref().map_or(0, |at| at.index)
    }

    /// Returns the most urgent compaction, if one is due.
    pub(crate) fn pick_compaction(&self, options: &CompactionOptions) -> Option<Compaction> {
        pick_compaction(&self.table_metas(), &self.with_log_time(options))
    }

    /// Returns `options` with a log time that is at least that of the flush point.
    pub(crate) fn with_log_time(&self, options: &CompactionOptions) -> CompactionOptions {
        CompactionOptions { log_time_ms: self.log_time_ms().max(options.log_time_ms), ..*options }
    }

    /// Returns a number that grows whenever scans have added noticeably to the skip cost of a table.
    pub(crate) fn skip_score(&self) -> u64 {
        self.tables().map(|table| table.dead_data().skip_cost.load(Relaxed) / SKIP_COST_STEP).sum()
    }

    /// Returns a number that decreases whenever a table is found corrupt or degraded.
    pub(crate) fn health_score(&self) -> usize {
        self.live_tables().map(|live| usize::from(live.is_readable()) + usize::from(!live.is_degraded())).sum()
    }

    /// Looks up the `Pending` keys using only pinned metadata and the block cache, and updates `found`.
    ///
    /// Each step runs for all keys before the next step starts, so that their CPU cache misses overlap.
    pub(crate) fn multi_get_cached<'c, const N: usize>(
        &'c self,
        cache: &'c CacheReader<'_>,
        keys: &[LookupKey<'_>],
        found: &mut [SearchState<'c>; N],
    ) {
        for (number, run) in self.runs.iter().enumerate() {
            let filtered = self.checks_filter_first(number);
            let needs_io = |block| SearchState::NeedsIo(ResumePoint { run: number, block });
            // Step 1: find each key's table in this run, and check its filter.
            let mut tables = [None; N];
            for ((key, found), table) in keys.iter().zip(found.iter_mut()).zip(&mut tables) {
                if matches!(found, SearchState::Pending) {
                    match table_for(run, *key) {
                        Ok(hit) => *table = hit,
                        Err(_) => *found = needs_io(None),
                    }
                    if let Some(table) = table.filter(|_| filtered && N > 1) {
                        table.prefetch_filter(key.hash);
                    }
                }
            }
            if filtered {
                for (key, table) in keys.iter().zip(&mut tables) {
                    *table = table.filter(|hit| hit.may_contain(key.hash));
                }
            }
            if tables[..keys.len()].iter().all(Option::is_none) {
                continue;
            }
            // Step 2: search the indexes, and prefetch the cached blocks.
            let seeks = start_index_seeks(keys, &tables);
            let mut slots = [None; N];
            let lookups = tables.into_iter().zip(&seeks);
            for (((key, found), (table, seek)), slot) in keys.iter().zip(found.iter_mut()).zip(lookups).zip(&mut slots)
            {
                let Some(table) = table else { continue };
                let full_search = || table.index().and_then(|index| index.find(key.tree_key()));
                // `block` is `None` if the index is not pinned.
                let block = seek.as_ref().and_then(Seek::block_number).or_else(full_search);
                match block.and_then(|block| cache.get(table.cache_ref(), block)) {
                    Some(hit) => *slot = Some(hit.prefetched()),
                    None if !filtered && !table.may_contain(key.hash) => {}
                    None => *found = needs_io(block),
                }
            }
            // Step 3: find a candidate entry in each block by its hash tag.
            let mut entries = [None; N];
            for (((key, found), slot), entry) in keys.iter().zip(found.iter_mut()).zip(slots).zip(&mut entries) {
                match slot.map(SlotRef::view) {
                    Some(Some(view)) => *entry = view.probe(key.hash).map(|at| (view, at)),
                    Some(None) => *found = needs_io(None),
                    None => {}
                }
            }
            // Step 4: compare the full keys.
            for (((key, found), entry), slot) in keys.iter().zip(found.iter_mut()).zip(&entries).zip(&slots) {
                let Some((view, at)) = entry else { continue };
                if let Some((_, entry)) = view.find_from(*at, key.tree_key(), key.hash) {
                    let buffer = if let Some(SlotRef::Heap(block)) = *slot { Some(block.buffer()) } else { None };
                    *found = SearchState::Found(entry.record, buffer);
                }
            }
        }
        let misses = found.iter().take(keys.len()).filter(|found| matches!(found, SearchState::Pending)).count();
        self.record_lookup(2 * misses > keys.len());
    }

    #[inline]
    fn checks_filter_first(&self, run: usize) -> bool {
        run + 1 < self.runs.len() || self.last_lookup.load(Relaxed) == LOOKUP_MISS
    }

    /// Records the outcome of a lookup. Stores only on a change, because other threads share the cache line.
    #[inline]
    fn record_lookup(&self, missed: bool) {
        let last = if missed { LOOKUP_MISS } else { LOOKUP_HIT };
        if self.last_lookup.load(Relaxed) != last {
            self.last_lookup.store(last, Relaxed);
        }
    }

    fn was_read(&self) -> bool {
        self.last_lookup.load(Relaxed) != LOOKUP_NONE
    }

    /// Returns whether this version was read since the previous call, and clears that state.
    pub fn take_was_read(&self) -> bool {
        self.was_read() && self.last_lookup.swap(LOOKUP_NONE, Relaxed) != LOOKUP_NONE
    }

    /// Records a read that does not pass through the lookup functions of this version.
    pub fn mark_read(&self) {
        if !self.was_read() {
            self.record_lookup(false);
        }
    }

    /// Whether any run may have a record of `key`, according to the table bounds and the pinned filters.
    pub fn may_contain(&self, key: LookupKey<'_>) -> bool {
        let may = |run: &Arc<Run<D>>| match table_for(run, key) {
            Ok(table) => table.is_some_and(|table| table.may_contain(key.hash)),
            Err(_) => true,
        };
        self.runs.iter().any(may)
    }

    /// Looks up a key in memory, starting at run `from`. Stops at the first run that needs a disk read.
    pub fn get_cached(
        &self,
        from: usize,
        cache: &impl BlockSource,
        key: LookupKey<'_>,
    ) -> Result<LookupStep, StorageError> {
        for (run, tables) in self.runs.iter().enumerate().skip(from) {
            let Some(table) = table_for(tables, key).map_err(Clone::clone)? else { continue };
            let filtered = self.checks_filter_first(run);
            if filtered && !table.may_contain(key.hash) {
                continue;
            }
            let block = match table.index() {
                Some(index) => index.find(key.tree_key()),
                None => table.find_cached(cache, key.tree_key()).map(|handle| handle.number),
            };
            match block.and_then(|block| get_from_cached_block(table, cache, block, key)) {
                Some(GetResult::NotFound) => {}
                Some(found) => {
                    self.record_lookup(false);
                    return Ok(LookupStep::Done(found));
                }
                None => {
                    // Prefetch the block handle while the filter is checked: the disk read needs it next.
                    block.into_iter().for_each(|block| table.prefetch_handle(block));
                    if filtered || table.may_contain(key.hash) {
                        return Ok(LookupStep::NeedsIo(ResumePoint { run, block }));
                    }
                }
            }
        }
        self.record_lookup(true);
        Ok(LookupStep::Done(GetResult::NotFound))
    }

    /// Continues a lookup from `resume`, and reads blocks from disk as needed.
    pub async fn resume_get(
        &self,
        mut resume: ResumePoint,
        cache: &impl BlockSource,
        key: LookupKey<'_>,
    ) -> Result<GetResult, StorageError> {
        loop {
            let table = table_for(&self.runs[resume.run], key).map_err(Clone::clone)?;
            if let Some(table) = table {
                match get_from_table(table, cache, resume.block, key).await? {
                    GetResult::NotFound => {}
                    found => return Ok(found),
                }
            }
            match self.get_cached(resume.run + 1, cache, key)? {
                LookupStep::Done(found) => return Ok(found),
                LookupStep::NeedsIo(next) => resume = next,
            }
        }
    }

    /// Returns the table and the block that a lookup needs next, if the index has told them.
    pub(crate) fn block_at(&self, resume: ResumePoint, key: LookupKey<'_>) -> Option<(&Table<D>, usize)> {
        table_for(&self.runs[resume.run], key).ok()?.zip(resume.block)
    }

    /// Continues a lookup without a read. Returns the key's head if its newest record is a large value with one.
    pub(crate) fn find_head(
        &self,
        mut resume: ResumePoint,
        cache: &impl BlockSource,
        key: LookupKey<'_>,
    ) -> Option<Head> {
        loop {
            let (table, block) = self.block_at(resume, key)?;
            let head = table.head(block)?;
            if (head.key.0, &head.key.1[..]) == key.tree_key() {
                return Some(head);
            }
            let LookupStep::NeedsIo(next) = self.get_cached(resume.run + 1, cache, key).ok()? else { return None };
            resume = next;
        }
    }

    /// Returns the manifest record for this version.
    pub fn to_record(&self) -> TreeRecord {
        let tables: Vec<TableEntry> = self.live_tables().map(|live| live.entry.as_ref().clone()).collect();
        TreeRecord { flush_point: self.flush_point.clone().unwrap_or_default(), tables }
    }

    /// Returns the error of a closed table that overlaps `range`, if there is one.
    pub fn open_error_in(&self, range: &KeyRange) -> Option<StorageError> {
        self.live_tables()
            .filter(|live| live.overlaps(range))
            .find_map(|live| live.table.as_ref().err().map(|error| error.as_ref().clone()))
    }

    /// Returns the first known corruption in any table.
    pub fn corruption(&self) -> Option<StorageError> {
        self.live_tables().find_map(|live| live.corruption())
    }

    /// Schedules the deletion of tables that the manifest no longer lists. An open table is deleted after its last
    /// reader finishes.
    pub(crate) fn mark_obsolete(&self, engine: &EngineState<D>, removed: impl Fn(u64) -> bool) {
        for live in self.live_tables().filter(|live| removed(live.entry.file.number)) {
            match &live.table {
                Ok(table) => {
                    table.mark_obsolete();
                    engine.uncache_later(table);
                }
                Err(_) => engine.context.obsolete.push(engine.table_path(live.entry.file.number)),
            }
        }
    }
}

/// Looks up a key in a cached block. Returns `None` if the block is not cached.
#[inline]
fn get_from_cached_block<D: Disk>(
    table: &Table<D>,
    cache: &impl BlockSource,
    block: usize,
    key: LookupKey<'_>,
) -> Option<GetResult> {
    cache.with_block(table.cache_ref(), block, |view| find_in(view, key.tree_key(), key.hash))
}

/// Looks up a key in a table by reading its block. If the index is not pinned, reads the necessary index pages first.
pub(super) async fn get_from_table<D: Disk>(
    table: &Table<D>,
    cache: &impl BlockSource,
    block: Option<usize>,
    key: LookupKey<'_>,
) -> Result<GetResult, StorageError> {
    let handle = match block.and_then(|block| table.index()?.handle(block)) {
        Some(handle) => handle,
        None => {
            // The box keeps the future of every other lookup small.
            let handle = Box::pin(table.find_paged(cache, key.tree_key())).await?;
            if let Some(found) = get_from_cached_block(table, cache, handle.number, key) {
                return Ok(found);
            }
            handle
        }
    };
    let block = table.read_block(handle, cache).await?;
    let Some(entry) = block.view().and_then(|view| view.find(key.tree_key(), key.hash)) else {
        return Ok(GetResult::NotFound);
    };
    Ok(match entry.record {
        // A large value is most of its block, and keeps it instead of being copied.
        Record { value: Some(value), version, expiry_ms } if value.len() >= LARGE_VALUE_BYTES => {
            GetResult::Value(Value { value: block.buffer().slice_ref(value), version, expiry_ms })
        }
        record => record.to_value().map_or(GetResult::Deleted, GetResult::Value),
    })
}

/// Returns the table of `run` whose key range contains `key`, or its error if that table is closed.
#[inline]
fn table_for<'c, D: Disk>(run: &'c Run<D>, key: LookupKey<'_>) -> Result<Option<&'c Table<D>>, &'c StorageError> {
    let Some(live) = run.table_for(key.tree_key()) else { return Ok(None) };
    live.table.as_ref().map(|table| Some(table.as_ref())).map_err(Arc::as_ref)
}

/// Starts the index search for each key in its table, up to the point where the remaining memory is prefetched.
#[inline]
fn start_index_seeks<'t, D: Disk, const N: usize>(
    keys: &[LookupKey<'_>],
    tables: &[Option<&'t Table<D>>; N],
) -> [Option<Seek<'t>>; N] {
    let mut seeks = [None; N];
    for ((key, table), seek) in keys.iter().zip(tables).zip(&mut seeks) {
        *seek = table.and_then(|table| table.index()).and_then(|index| index.seek(key.tree_key()));
    }
    seeks.iter_mut().flatten().for_each(Seek::narrow);
    seeks
}

impl SearchState<'_> {
    /// Converts the final state into the result for the caller.
    #[inline]
    pub(crate) fn lookup(&self, log_time_ms: u64) -> Lookup<'_> {
        match self {
            SearchState::Found(record, buffer) => Lookup::of(*record, log_time_ms, || *buffer),
            SearchState::NeedsIo(_) => Lookup::NeedsIo,
            SearchState::Pending | SearchState::InMemtable => Lookup::Absent,
        }
    }
}
