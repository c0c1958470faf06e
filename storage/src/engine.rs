//! The LSM storage engine: all trees of one store, sharing a manifest, a block cache and a table directory.
//!
//! The engine spawns no tasks and has no WAL of its own. Its owner decides when to flush and compact each [`Tree`], and
//! polls the resulting futures. The engine tracks the memory and the compaction debt of all trees, which are inputs of
//! the [throttle](crate::throttle). See `docs/design/engine.md`.

mod cache_size;
mod drop_tree;
mod pinning;
pub(crate) mod table_factory;

use crate::cache::BlockCache;
use crate::compaction::activity::Load;
use crate::compaction::picker::CompactionOptions;
use crate::disk::{Disk, remove_if_exists};
use crate::error::{DiskError, StorageError};
use crate::limits::LAST_LEVEL;
use crate::manifest::{Manifest, join};
use crate::sst::block::compression::Compression;
use crate::sst::builder::Grouping;
use crate::sst::context::{MemoryBudget, ObsoleteFiles, TableContext};
use crate::sst::reader::{Table, TableRef, table_name, table_number};
use crate::throttle::yield_budget::JobShares;
use crate::throttle::{
    Admission, LevelSizes, background_cpu_share, runs_delay_ns_per_byte, runs_pressure, smoothed_pressure,
    threaded_delay_ns_per_byte, write_delay_ns_per_byte, yield_ratio,
};
use crate::tree::blocks::single_flight::InflightReads;
use crate::tree::snapshot::ReceivedTables;
use crate::tree::version::Version;
use crate::tree::view::KeptMemtables;
use crate::tree::{Tree, TreeState};
use cache_size::CacheSize;
use futures_util::stream::{self, StreamExt};
use pinning::RepinState;
use ringkv_wire::ids::ShardId;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use table_factory::{FactoryContext, IdAllocator, TableFactory, id_rng, random_id};

/// The directory of the SSTables, within the engine's directory.
pub const TABLES_DIR: &str = "tables";
/// The block cache gets at least `cache_bytes / CACHE_MIN_DIVISOR`.
const CACHE_MIN_DIVISOR: usize = 8;
/// The block cache is resized in steps of `cache_bytes / CACHE_RESIZE_STEPS`, so that not every new table causes
/// evictions.
const CACHE_RESIZE_STEPS: usize = 64;
/// The number of tables that a tree opens or links at the same time.
const CONCURRENT_FILES_MAX: usize = 8;

/// Configuration of an [`Engine`].
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// Memory for reads, in bytes. Indexes and filters use up to 87.5% of it, and the block cache gets the rest.
    /// Lookups read from disk when an index or filter does not fit.
    pub cache_bytes: usize,
    /// Whether the engine has a block cache. The embedded database turns it off and uses its own.
    pub caches_blocks: bool,
    /// Target size of an uncompressed block, from 512 to 32,768 bytes.
    pub block_bytes: usize,
    /// Number of overlapping level-0 runs that triggers a compaction. It limits read amplification.
    pub runs_max: usize,
    /// Lower limit of the target size of compaction output tables, in bytes.
    pub table_bytes: u64,
    /// Compression of the levels above the last one. If both are the same, a flush of new keys can move to the last
    /// level without a rewrite. The tables of large change logs get `bottommost_compression` in every level.
    pub compression: Compression,
    /// Compression of the last level, which holds most of the data and is rewritten least often.
    pub bottommost_compression: Compression,
    /// Seed for table ids and for the hash function of the memtables.
    ///
    /// It must be random and differ for every store and every opening, or two tables may get the same id. The simulator
    /// derives it from its own seed, the node and the boot count.
    pub seed: u64,
    /// Number of low bits of a version that tell apart the writes of one log entry. The other bits are the entry's
    /// index. With the default of 0, a version is an index.
    pub version_bits: u32,
}

impl EngineOptions {
    /// Returns the compression used for tables of `level`.
    pub fn compression_of(&self, level: u8) -> Compression {
        if level == LAST_LEVEL { self.bottommost_compression } else { self.compression }
    }
}

impl Default for EngineOptions {
    fn default() -> EngineOptions {
        EngineOptions {
            cache_bytes: 64 << 20,
            caches_blocks: true,
            block_bytes: 4096,
            runs_max: 8,
            table_bytes: 8 << 20,
            compression: Compression::Lz4,
            bottommost_compression: Compression::Lz4,
            seed: 0,
            version_bits: 0,
        }
    }
}

/// Gauges of an engine, and its counters since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Number of trees.
    pub trees: usize,
    /// Number of open tables in all trees.
    pub tables: usize,
    /// Total size of the table files, in bytes.
    pub table_bytes: u64,
    /// Memory used by indexes, filters and table properties, in bytes.
    pub mapped_bytes: u64,
    /// Number of trees with known corruption.
    pub trees_corrupt: usize,
    /// Number of tables whose filter is corrupt or could not be built.
    pub tables_without_filter: usize,
    /// Memory used by the memtables of all trees, in bytes.
    pub memtable_bytes: usize,
    /// Memory of flushed memtables that is kept for reuse, in bytes. Embedded database only.
    pub spare_bytes: usize,
    /// Memory of flushed memtables that snapshots or iterators still hold, in bytes. Embedded database only.
    pub retained_bytes: usize,
    /// Memory used by the block cache, in bytes.
    pub cache_bytes: u64,
    /// Number of block cache hits.
    pub cache_hits: u64,
    /// Number of block cache misses.
    pub cache_misses: u64,
    /// Largest number of sorted runs in any tree. A lookup of an absent key checks each run (read amplification).
    pub runs_max: usize,
    /// The part of `table_bytes` that is in last levels. The rest is space amplification.
    pub last_level_bytes: u64,
    /// Compaction debt: the estimated bytes that compactions must read until none is due.
    pub debt_bytes: u64,
    /// Table bytes written by flushes.
    pub flushed_bytes: u64,
    /// Table bytes written by compactions. Write amplification is `(flushed_bytes + compacted_bytes) / flushed_bytes`.
    pub compacted_bytes: u64,
    /// Number of completed flushes.
    pub flushes: u64,
    /// Number of completed compactions.
    pub compactions: u64,
    /// Number of dead entries that scans have skipped, not counting up to 2 before each live entry.
    pub skipped_entries: u64,
    /// Number of failed flushes and compactions.
    pub failures: u64,
    /// Number of obsolete table files that await deletion.
    pub obsolete_files: usize,
    /// Size of the manifest, in bytes.
    pub manifest_bytes: u64,
}

impl EngineStats {
    /// Returns the memory used for data, in bytes: memtables (live, spare and retained), block cache, indexes and
    /// filters.
    pub fn memory_bytes(&self) -> u64 {
        (self.memtable_bytes + self.spare_bytes + self.retained_bytes) as u64 + self.cache_bytes + self.mapped_bytes
    }

    /// Returns all statistics as `(name, value)` pairs.
    pub fn named(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let count = |number: usize| number as u64;
        [
            ("cache_bytes", self.cache_bytes),
            ("cache_hits", self.cache_hits),
            ("cache_misses", self.cache_misses),
            ("debt_bytes", self.debt_bytes),
            ("failures", self.failures),
            ("flushed_bytes", self.flushed_bytes),
            ("flushes", self.flushes),
            ("retained_bytes", count(self.retained_bytes)),
            ("last_level_bytes", self.last_level_bytes),
            ("manifest_bytes", self.manifest_bytes),
            ("mapped_bytes", self.mapped_bytes),
            ("memory_bytes", self.memory_bytes()),
            ("memtable_bytes", count(self.memtable_bytes)),
            ("compacted_bytes", self.compacted_bytes),
            ("compactions", self.compactions),
            ("runs_max", count(self.runs_max)),
            ("skipped_entries", self.skipped_entries),
            ("spare_bytes", count(self.spare_bytes)),
            ("table_bytes", self.table_bytes),
            ("tables", count(self.tables)),
            ("tables_without_filter", count(self.tables_without_filter)),
            ("obsolete_files", count(self.obsolete_files)),
            ("trees", count(self.trees)),
            ("trees_corrupt", count(self.trees_corrupt)),
        ]
        .into_iter()
    }
}

/// Handle to a storage engine. Clones share one engine, which is confined to one thread.
#[derive(Clone)]
pub struct Engine<D: Disk>(pub(crate) Rc<EngineState<D>>);

pub(crate) struct EngineState<D: Disk> {
    pub(crate) disk: D,
    pub(crate) tables_dir: String,
    pub(crate) options: EngineOptions,
    pub(crate) cache: BlockCache,
    cache_size: CacheSize,
    pub(crate) reads_in_flight: InflightReads,
    pub(crate) manifest: Manifest<D>,
    pub(crate) memtable_bytes: Cell<usize>,
    pub(crate) kept_memtables: KeptMemtables,
    /// State shared by all tables: the metadata budget and the list of obsolete files.
    pub(crate) context: TableContext,
    repin_state: Cell<RepinState>,
    /// Yield ratio between flushes and compactions.
    pub(crate) shares: Rc<JobShares>,
    /// Table sizes, summed over all trees.
    level_sizes: Cell<LevelSizes>,
    /// Key and value bytes written to memtables since the write delay was last computed.
    new_write_bytes: Cell<u64>,
    smoothed_pressure: Cell<f64>,
    /// The last argument of [`Engine::set_due_runs`].
    due_runs: Cell<usize>,
    admission: RefCell<Admission>,
    /// Memtable usage beyond the budget, as a fraction of the budget, when the write delay was last computed.
    memtable_fill: Cell<f64>,
    /// The counts of flushes, compactions, their bytes and their failures. [`Engine::stats`] fills in the other fields.
    pub(crate) job_stats: RefCell<EngineStats>,
    /// See [`Engine::set_table_bytes_max`].
    pub(crate) table_bytes_max: Cell<u64>,
    /// See [`Engine::set_compaction_space`].
    pub(crate) input_bytes_max: Cell<u64>,
    /// See [`Engine::allow_grouped_indexes`].
    may_group: Cell<bool>,
    pub(crate) skipped_entries: Rc<Cell<u64>>,
    trees: RefCell<BTreeMap<ShardId, Rc<TreeState<D>>>>,
    /// The tables of unfinished snapshots that recovery found and no receiver has taken yet.
    pub(crate) received: ReceivedTables<D>,
    pub(crate) ids: IdAllocator,
    next_cache_id: Cell<u64>,
    /// Each task that puts memtables in key order holds a clone.
    pub ordering_tasks: Rc<()>,
}

impl<D: Disk> Engine<D> {
    /// Opens the engine in `dir`, and creates the directory if necessary.
    ///
    /// Recovers the manifest and switches to a new one, pins the indexes and filters that fit the budget, and deletes
    /// table files that the manifest does not list, except those of [`Engine::discard_received_tables`]. A missing or
    /// corrupt table does not fail the call and affects only its own tree: see
    /// [`Levels::corruption`](crate::tree::Levels::corruption).
    ///
    /// # Errors
    /// Fails if the manifest is corrupt, if a file has an unsupported format version, or on a disk error.
    pub async fn open(disk: D, dir: &str, options: EngineOptions) -> Result<Engine<D>, StorageError> {
        let engine = Engine::open_with_orphans(disk, dir, options).await?;
        engine.purge_obsolete_files().await;
        Ok(engine)
    }

    /// Like [`Engine::open`], but keeps the unlisted tables until [`Engine::purge_obsolete_files`] or the first edit.
    pub async fn open_with_orphans(disk: D, dir: &str, options: EngineOptions) -> Result<Engine<D>, StorageError> {
        let tables_dir = join(dir, TABLES_DIR);
        disk.create_dir(&tables_dir).await?;
        sync_dirs_to(&disk, dir).await?;
        let files = disk.list(&tables_dir).await?;
        let has_tables = files.iter().any(|name| table_number(name).is_some());
        let ids_seed = options.seed;
        let manifest =
            Manifest::open(disk.clone(), dir, has_tables, move |n| random_id(&mut id_rng(ids_seed, n, 1))).await?;
        let records = manifest.trees();
        let live: BTreeSet<u64> =
            records.values().flat_map(|record| &record.tables).map(|table| table.file.number).collect();
        // Orphans count too, so that a new table never takes the name of a file that awaits deletion.
        let highest = files.iter().filter_map(|name| table_number(name)).chain(live.iter().copied()).max().unwrap_or(0);
        let cache = BlockCache::new(if options.caches_blocks { options.cache_bytes } else { 0 });
        let context = TableContext {
            obsolete: ObsoleteFiles::default(),
            budget: MemoryBudget::new(metadata_budget_bytes(options.cache_bytes)),
        };
        let ids = IdAllocator::new(highest + 1, id_rng(options.seed, manifest.number(), 2));
        let state = Rc::new(EngineState {
            ordering_tasks: Rc::default(),
            disk,
            tables_dir,
            options,
            cache,
            cache_size: CacheSize::default(),
            reads_in_flight: InflightReads::default(),
            manifest,
            memtable_bytes: Cell::new(0),
            kept_memtables: KeptMemtables::default(),
            context,
            repin_state: Cell::default(),
            shares: Rc::default(),
            level_sizes: Cell::default(),
            new_write_bytes: Cell::default(),
            smoothed_pressure: Cell::default(),
            due_runs: Cell::default(),
            admission: RefCell::default(),
            memtable_fill: Cell::default(),
            job_stats: RefCell::default(),
            table_bytes_max: Cell::new(u64::MAX),
            input_bytes_max: Cell::new(u64::MAX),
            may_group: Cell::new(false),
            skipped_entries: Rc::default(),
            trees: RefCell::default(),
            received: ReceivedTables::default(),
            ids,
            next_cache_id: Cell::new(1),
        });
        for (shard, record) in records {
            let tree = TreeState::new(&state, shard, Version::open(&state, record).await?);
            state.trees.borrow_mut().insert(shard, tree);
        }
        let orphans = files.iter().filter(|name| table_number(name).is_none_or(|number| !live.contains(&number)));
        state.received.recover(&state, orphans.map(String::as_str).collect());
        state.repin().await;
        Ok(Engine(state))
    }

    /// Returns a cheap handle to the tree of `shard`. The tree is empty if the manifest has no record of it.
    pub fn tree(&self, shard: ShardId) -> Tree<D> {
        let mut trees = self.0.trees.borrow_mut();
        let state = trees.entry(shard).or_insert_with(|| TreeState::new(&self.0, shard, Version::empty()));
        Tree::new(self.0.clone(), state.clone())
    }

    /// Checks that the manifest and the directory of the tables are still in place.
    ///
    /// # Errors
    /// [`DiskError::Displaced`] if one was deleted, renamed or replaced.
    pub fn check_files(&self) -> Result<(), StorageError> {
        self.0.disk.check_path(&self.0.tables_dir, None)?;
        Ok(self.0.manifest.check_files()?)
    }

    /// Returns the shards that have a tree in the manifest or in memory, in ascending order.
    pub fn shards(&self) -> Vec<ShardId> {
        self.0.trees.borrow().keys().copied().collect()
    }

    /// Returns the memory used by all memtables, including those being flushed, in bytes.
    pub fn memtable_bytes(&self) -> usize {
        self.0.memtable_bytes.get()
    }

    /// Returns the bytes of the memtables that have left their trees, but that views or iterators still read.
    pub fn kept_memtable_bytes(&self) -> usize {
        self.0.kept_memtables.bytes()
    }

    /// Returns the write delay, in nanoseconds per key and value byte, that lets flush and compaction keep up.
    ///
    /// The delay is near zero in normal operation and grows with compaction debt and memtable usage. Pass it to a
    /// [`WriteLimiter`](crate::throttle::WriteLimiter). Call this once per event-loop iteration while writing: each
    /// call updates a moving average of the compaction pressure, weighted by the bytes written since the previous call.
    /// `memtable_bytes` is the flush threshold of all memtables together, and `now_ns` any monotonic time.
    pub fn write_delay_ns_per_byte(&self, now_ns: u64, memtable_bytes: usize) -> f64 {
        let state = &self.0;
        let written_bytes = state.new_write_bytes.take();
        let runs = state.due_runs.get();
        state.admission.borrow_mut().update(now_ns, written_bytes, runs);
        let smoothed =
            smoothed_pressure(state.smoothed_pressure.get(), state.pressure(), written_bytes, memtable_bytes);
        state.smoothed_pressure.set(smoothed);
        let fill = self.memtable_bytes() as f64 / memtable_bytes.max(1) as f64 - 1.0;
        state.memtable_fill.set(fill);
        state.update_job_shares();
        write_delay_ns_per_byte(smoothed, fill) + runs_delay_ns_per_byte(runs)
    }

    /// Returns whether a lookup waits because too many blocks or bytes are being read.
    pub fn has_queued_reads(&self) -> bool {
        self.0.reads_in_flight.has_queue()
    }

    /// Gives the throttle the highest [`Levels::due_runs`](crate::tree::Levels::due_runs) among the trees that the
    /// owner is able to compact.
    pub fn set_due_runs(&self, runs: usize) {
        self.0.due_runs.set(runs);
    }

    /// Makes flushes and compactions end a table once it has `bytes`, so that
    /// [`Trimmer::trim`](crate::tree::Trimmer::trim) needs little space. The last record and the index come on top.
    /// Initially there is no limit.
    pub fn set_table_bytes_max(&self, bytes: u64) {
        self.0.table_bytes_max.set(bytes.max(self.0.options.block_bytes as u64));
    }

    /// Makes compactions take fewer runs if their output might exceed `free_bytes`. Initially there is no limit.
    pub fn set_compaction_space(&self, free_bytes: u64) {
        // A third to two thirds of the space leaves room for metadata. The steps spare the trees most new picks.
        self.0.input_bytes_max.set((free_bytes / 3).next_power_of_two());
    }

    /// Lets the engine write tables of version 5, which release 0.4 cannot read.
    pub fn allow_grouped_indexes(&self) {
        self.0.may_group.set(true);
    }

    /// Returns whether [`Admission`] lets new writes in, as of the last [`Engine::write_delay_ns_per_byte`].
    pub fn admits_writes(&self) -> bool {
        !self.0.admission.borrow().is_full()
    }

    /// Like [`Engine::admits_writes`], for one write of `bytes`. See [`Admission::admit`].
    pub fn admit_write(&self, bytes: usize) -> bool {
        self.0.admission.borrow_mut().admit(bytes)
    }

    /// Returns the share of the thread's time that each flush or compaction needs, above 0 and at most 1.
    ///
    /// The caller that polls the jobs may limit them to this share. Memtable usage is taken from the last call of
    /// [`Engine::write_delay_ns_per_byte`]. `lateness` is the urgency of flushes that the caller needs for its own
    /// reasons, such as freeing WAL space: 0 if they are on schedule, 1 if the caller is waiting for them.
    pub fn background_cpu_share(&self, lateness: f64) -> f64 {
        background_cpu_share(self.0.job_pressure(), self.0.memtable_fill.get(), lateness)
    }

    /// Variant of [`Engine::write_delay_ns_per_byte`] for the embedded database, which has its own memtables and writer
    /// threads.
    ///
    /// `written_bytes` were written since the previous call. `used_bytes` is the memory of all memtables, and
    /// `memtable_bytes` is the limit of one. `runs` is the number of sorted runs that count toward the delay, or `None`
    /// if no compaction is wanted now.
    pub fn threaded_delay_ns_per_byte(
        &self,
        written_bytes: u64,
        used_bytes: usize,
        memtable_bytes: usize,
        runs: Option<usize>,
    ) -> f64 {
        let state = &self.0;
        let pressure = if runs.is_some() { state.pressure() } else { 0.0 };
        let smoothed = smoothed_pressure(state.smoothed_pressure.get(), pressure, written_bytes, memtable_bytes);
        state.smoothed_pressure.set(smoothed);
        let fill = used_bytes as f64 / memtable_bytes.max(1) as f64 - 1.0;
        threaded_delay_ns_per_byte(smoothed, fill, runs.unwrap_or(0))
    }

    /// Returns the current statistics.
    pub fn stats(&self) -> EngineStats {
        let state = &self.0;
        let (cache_hits, cache_misses) = state.cache.hits_and_misses();
        let sizes = state.level_sizes.get();
        let mut stats = EngineStats {
            trees: state.trees.borrow().len(),
            memtable_bytes: self.memtable_bytes(),
            cache_bytes: state.cache.bytes(),
            cache_hits,
            cache_misses,
            table_bytes: sizes.total,
            last_level_bytes: sizes.total - sizes.upper,
            debt_bytes: sizes.debt,
            mapped_bytes: state.context.budget.used_bytes() as u64,
            skipped_entries: state.skipped_entries.get(),
            obsolete_files: state.context.obsolete.len(),
            manifest_bytes: state.manifest.bytes(),
            ..*state.job_stats.borrow()
        };
        for tree in state.trees.borrow().values() {
            let version = tree.levels.version();
            stats.trees_corrupt += usize::from(version.corruption().is_some());
            stats.runs_max = stats.runs_max.max(version.runs.len());
            for table in version.tables() {
                stats.tables += 1;
                stats.tables_without_filter += usize::from(table.lacks_filter());
            }
        }
        stats
    }

    /// Returns the memory used by indexes and filters, in bytes, including those that only readers of old versions
    /// hold.
    ///
    /// A repin is useless until this value or the set of tables changes. Unpinning a table that a reader holds frees no
    /// memory, so a repeated repin would only unpin further tables.
    pub fn pinned_bytes(&self) -> usize {
        self.0.context.budget.used_bytes()
    }

    /// Whether [`Engine::repin`] would change anything, for example because readers on other threads have released old
    /// tables since the last repin.
    pub fn needs_repin(&self) -> bool {
        self.0.needs_repin()
    }

    /// Unpins the indexes and filters that exceed the budget, and pins those that fit again. Flushes, compactions and
    /// snapshot installs also do this.
    pub fn repin(&self) -> impl Future<Output = ()> + 'static {
        let state = self.0.clone();
        async move { state.repin().await }
    }

    /// Makes obsolete the tables that unfinished snapshots had received before the engine was opened, unless
    /// [`Tree::receive`] has taken them.
    pub fn discard_received_tables(&self) {
        self.0.received.clear();
    }

    /// Returns a table factory for this thread. Other threads build theirs from its `context`.
    pub fn table_factory(&self) -> TableFactory<D> {
        self.0.table_factory()
    }

    /// Whether any obsolete files await deletion.
    pub fn has_obsolete_files(&self) -> bool {
        !self.0.context.obsolete.is_empty()
    }

    /// Deletes the files of obsolete tables that have no readers left. Flushes, compactions and snapshot installs also
    /// do this.
    pub async fn purge_obsolete_files(&self) {
        self.0.purge_obsolete_files().await;
    }
}

impl<D: Disk> EngineState<D> {
    /// Returns a table factory for this thread.
    pub(crate) fn table_factory(&self) -> TableFactory<D> {
        let context = FactoryContext {
            dir: self.tables_dir.clone(),
            ids: self.ids.clone(),
            options: self.options.clone(),
            grouping: self.grouping(),
            obsolete: self.context.obsolete.clone(),
        };
        TableFactory { disk: self.disk.clone(), shares: self.shares.clone(), context }
    }

    /// Groups all new indexes once the tables exceed the memory. A disk read then outweighs the longer search.
    fn grouping(&self) -> Grouping {
        match self.level_sizes.get().total > self.options.cache_bytes as u64 {
            _ if !self.may_group.get() => Grouping::Never,
            true => Grouping::Always,
            false => Grouping::IfLargeValues,
        }
    }

    /// Opens a table file. A corrupt filter or index is an error.
    pub(crate) async fn open_table(&self, table_ref: TableRef) -> Result<Arc<Table<D>>, StorageError> {
        self.open_table_lenient(table_ref).await?.reject_degraded()
    }

    /// Opens a table file, and accepts a degraded table (corrupt filter or rebuilt index).
    pub(crate) async fn open_table_lenient(&self, table_ref: TableRef) -> Result<Arc<Table<D>>, StorageError> {
        let cache_id = self.next_cache_id.get();
        self.next_cache_id.set(cache_id + 1);
        let path = self.table_path(table_ref.number);
        Table::open_lenient(self.disk.clone(), path, table_ref, cache_id, &self.context).await
    }

    /// Runs `operations` on files, several at a time, and returns their results in order. A split waits for them, and
    /// would otherwise take several round trips to the disk for each table.
    pub(crate) async fn for_each_file<T>(
        &self,
        operations: impl Iterator<Item = impl Future<Output = Result<T, StorageError>>>,
    ) -> Result<Vec<T>, StorageError> {
        let concurrency = self.disk.extra_files_max().clamp(1, CONCURRENT_FILES_MAX);
        // All operations end before an error is returned, so that none creates a file after the cleanup.
        let results: Vec<_> = stream::iter(operations).buffered(concurrency).collect().await;
        results.into_iter().collect()
    }

    pub(crate) fn table_path(&self, number: u64) -> String {
        join(&self.tables_dir, &table_name(number))
    }

    /// Deletes obsolete files, and keeps those that cannot be deleted for the next call.
    ///
    /// Does nothing after a failed manifest edit: that edit may be on disk, so recovery could still need the files.
    pub(crate) async fn purge_obsolete_files(&self) {
        if !self.manifest.is_consistent() {
            return;
        }
        let paths = self.context.obsolete.take();
        for path in paths {
            if remove_if_exists(&self.disk, &path).await.is_err() {
                self.context.obsolete.push(path);
            }
        }
    }

    /// Deletes obsolete files and repins. Call it after every change to the set of tables.
    pub(crate) async fn purge_and_repin(&self) {
        self.uncache_replaced_tables().await;
        self.purge_obsolete_files().await;
        self.repin().await;
        // The repin held a reference to every table, which may have delayed the deletion of some.
        self.purge_obsolete_files().await;
    }

    /// Returns the picker options for a regular compaction. The tree fills in the log time, the load and the exemption.
    pub(crate) fn compaction_options(&self) -> CompactionOptions {
        CompactionOptions {
            runs_max: self.options.runs_max,
            table_bytes: self.options.table_bytes,
            table_bytes_max: self.table_bytes_max.get(),
            input_bytes_max: self.input_bytes_max.get(),
            full: false,
            log_time_ms: 0,
            load: Load::Heavy,
            exemption: None,
        }
    }

    /// Returns the compaction pressure. Debt below `runs_max` minimum-size tables is paid off quickly, and counts less.
    fn pressure(&self) -> f64 {
        self.level_sizes.get().pressure(self.options.table_bytes * self.options.runs_max as u64)
    }

    /// Returns the pressure that sets the CPU time of compactions.
    fn job_pressure(&self) -> f64 {
        self.pressure().max(runs_pressure(self.due_runs.get()))
    }

    /// Recomputes the yield ratio between flushes and compactions.
    fn update_job_shares(&self) {
        let (flush_yields, compaction_yields) = yield_ratio(self.job_pressure(), self.memtable_fill.get());
        self.shares.set(flush_yields, compaction_yields);
    }

    /// Records that the table sizes of one tree changed from `before` to `now`.
    pub(crate) fn update_level_sizes(&self, before: LevelSizes, now: LevelSizes) {
        self.level_sizes.set(self.level_sizes.get().minus(before).plus(now));
        self.update_job_shares();
        self.resize_block_cache();
    }

    /// Returns the log index that `version` belongs to.
    pub(crate) fn index_of(&self, version: u64) -> u64 {
        version >> self.options.version_bits
    }

    /// Records a write of `bytes` of keys and values, by which a memtable has grown by `grown_bytes`.
    pub(crate) fn count_written(&self, bytes: usize, grown_bytes: isize) {
        self.new_write_bytes.update(|new_write_bytes| new_write_bytes + bytes as u64);
        self.count_memtable(grown_bytes);
    }

    pub(crate) fn count_memtable(&self, grown: isize) {
        self.memtable_bytes.set(
            self.memtable_bytes.get().checked_add_signed(grown).expect("released memtable bytes were counted before"),
        );
    }
}

/// Returns the part of `cache_bytes` that indexes and filters may use.
fn metadata_budget_bytes(cache_bytes: usize) -> usize {
    cache_bytes - cache_bytes / CACHE_MIN_DIVISOR
}

/// Returns the block cache's part of `cache_bytes` when indexes and filters use `used_bytes`.
pub fn block_cache_bytes(cache_bytes: usize, used_bytes: usize) -> usize {
    let used = used_bytes.next_multiple_of((cache_bytes / CACHE_RESIZE_STEPS).max(1));
    cache_bytes.saturating_sub(used).max(cache_bytes / CACHE_MIN_DIVISOR)
}

/// Syncs `dir` and all its ancestors, so that their directory entries are durable.
async fn sync_dirs_to<D: Disk>(disk: &D, dir: &str) -> Result<(), DiskError> {
    let mut at = dir;
    loop {
        disk.sync_dir(at).await?;
        if at.is_empty() {
            return Ok(());
        }
        at = at.rsplit_once('/').map_or("", |(parent, _)| parent);
    }
}
