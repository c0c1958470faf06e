//! All trees of one store: one manifest, one block cache, one directory of tables.

mod pinning;
pub(crate) mod table_factory;

use crate::cache::BlockCache;
use crate::compaction::picker::CompactionOptions;
use crate::disk::Disk;
use crate::error::{DiskError, StorageError};
use crate::limits::LAST_LEVEL;
use crate::manifest::{Manifest, join};
use crate::sst::block::compression::Compression;
use crate::sst::context::{MemoryBudget, ObsoleteFiles, TableContext};
use crate::sst::reader::{Table, TableRef, table_name, table_number};
use crate::throttle::yield_budget::JobShares;
use crate::throttle::{
    LevelSizes, background_cpu_share, smoothed_pressure, threaded_delay_ns_per_byte, write_delay_ns_per_byte,
    yield_ratio,
};
use crate::tree::single_flight::InflightReads;
use crate::tree::{Tree, TreeState};
use crate::util::pages::PagePool;
use pinning::RepinState;
use ringkv_wire::ids::ShardId;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use table_factory::{FactoryContext, IdAllocator, TableFactory, id_rng, random_id};

/// The block cache gets at least this part of what reads have.
const CACHE_MIN_DIVISOR: usize = 8;
/// Its budget changes by such a part: with each change it forgets a little of what it learnt.
const CACHE_RESIZE_STEPS: usize = 64;

/// How an engine is set up.
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// What reads have: indexes and filters of all tables, and the block cache, which gets the rest, an eighth at least; bytes. Where
    /// indexes and filters do not fit, lookups read what is not in memory.
    pub cache_bytes: usize,
    /// Whether the engine keeps the blocks; else whoever reads does.
    pub caches_blocks: bool,
    /// What memtables have, with those being flushed; bytes. Of less that they use, the memory of flushed ones is kept for the
    /// next ones.
    pub memtable_bytes: usize,
    /// Target size of a block, 512 to 32,768.
    pub block_bytes: usize,
    /// Keys that as many flushes wrote to want a merge: what a read may have to look at.
    pub runs_max: usize,
    /// Smallest table that merges aim at, bytes.
    pub table_bytes: u64,
    /// How the blocks of merged tables are made smaller above the last level. Flushed ones stay as they are: they are soon read
    /// again.
    pub compression: Compression,
    /// The same in the last level, where most of the data is and which is written least often.
    pub bottommost_compression: Compression,
    /// For the hashers of cache and memtables and the ids of tables: random bits that no other store and no other opening has used, else two
    /// tables may get the same id. (A simulation derives it from its own seed, the node and the boot.)
    pub seed: u64,
}

impl EngineOptions {
    /// How tables of a level are made smaller.
    pub fn compression_of(&self, level: u8) -> Compression {
        match level {
            0 => Compression::None,
            LAST_LEVEL => self.bottommost_compression,
            _ => self.compression,
        }
    }
}

impl Default for EngineOptions {
    fn default() -> EngineOptions {
        EngineOptions {
            cache_bytes: 64 << 20,
            caches_blocks: true,
            memtable_bytes: 160 << 20,
            block_bytes: 4096,
            runs_max: 8,
            table_bytes: 8 << 20,
            compression: Compression::Lz4,
            bottommost_compression: Compression::Lz4,
            seed: 0,
        }
    }
}

/// What an engine holds and has done since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Trees.
    pub trees: usize,
    /// Tables of all trees.
    pub tables: usize,
    /// Their files, bytes.
    pub table_bytes: u64,
    /// Index, filter and properties in memory, bytes.
    pub mapped_bytes: u64,
    /// Trees known to be damaged.
    pub trees_corrupt: usize,
    /// Tables whose filter could not be made.
    pub tables_without_filter: usize,
    /// Memtables of all trees, bytes.
    pub memtable_bytes: usize,
    /// Memory kept for the next ones, bytes.
    pub spare_bytes: usize,
    /// Of an embedded database: memtables that are in tables by now, and that snapshots or walks still look at, bytes.
    pub retained_bytes: usize,
    /// Block cache, bytes.
    pub cache_bytes: u64,
    /// Lookups in the block cache that found their block.
    pub cache_hits: u64,
    /// Lookups in the block cache that did not.
    pub cache_misses: u64,
    /// Sorted runs of the tree that has most: what a read of an absent key asks (read amplification).
    pub runs_max: usize,
    /// Of the tables' bytes those in last levels: the rest is what space amplification is made of.
    pub last_level_bytes: u64,
    /// Bytes that merges have to read before none is wanted, about.
    pub debt_bytes: u64,
    /// Bytes of tables that flushes wrote.
    pub flushed_bytes: u64,
    /// Bytes of tables that merges wrote; both together beside `flushed_bytes` are the write amplification.
    pub compacted_bytes: u64,
    /// Flushes done.
    pub flushes: u64,
    /// Merges done.
    pub compactions: u64,
    /// Flushes and merges that failed.
    pub failures: u64,
    /// Files of dropped tables not yet removed.
    pub obsolete_files: usize,
    /// The manifest, bytes.
    pub manifest_bytes: u64,
}

impl EngineStats {
    /// What it takes for its data in memory, bytes: memtables and what is kept for them, what snapshots keep of them, the cache, indexes
    /// and filters.
    pub fn memory_bytes(&self) -> u64 {
        (self.memtable_bytes + self.spare_bytes + self.retained_bytes) as u64 + self.cache_bytes + self.mapped_bytes
    }

    /// Everything with its name.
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

/// The engine. Clones are the same one; single-threaded.
pub struct Engine<D: Disk>(pub(crate) Rc<EngineState<D>>);

impl<D: Disk> Clone for Engine<D> {
    fn clone(&self) -> Engine<D> {
        Engine(self.0.clone())
    }
}

pub(crate) struct EngineState<D: Disk> {
    pub(crate) disk: D,
    pub(crate) tables_dir: String,
    pub(crate) options: EngineOptions,
    pub(crate) cache: BlockCache,
    pub(crate) reads_in_flight: InflightReads,
    /// Memory of memtables that were flushed, for the next ones.
    pub(crate) pool: Rc<PagePool>,
    pub(crate) manifest: Manifest<D>,
    pub(crate) memtable_bytes: Cell<usize>,
    /// What all tables have in common.
    pub(crate) context: TableContext,
    /// Whether it is being decided what of them stays in memory.
    repin_state: Cell<RepinState>,
    /// How merges share the time with flushes.
    pub(crate) shares: Rc<JobShares>,
    /// What the tables of all trees weigh.
    level_sizes: Cell<LevelSizes>,
    /// Bytes written to memtables since writers last asked for their pace, and the pressure that they felt then.
    pub(crate) new_write_bytes: Cell<u64>,
    smoothed_pressure: Cell<f64>,
    /// Memory that memtables took beyond their budget then, as a part of it.
    memtable_fill: Cell<f64>,
    pub(crate) flushes: Cell<u64>,
    pub(crate) flushed_bytes: Cell<u64>,
    pub(crate) compacted_bytes: Cell<u64>,
    pub(crate) compactions: Cell<u64>,
    pub(crate) failures: Cell<u64>,
    trees: RefCell<BTreeMap<ShardId, Rc<TreeState<D>>>>,
    pub(crate) ids: IdAllocator,
    next_cache_id: Cell<u64>,
}

impl<D: Disk> Engine<D> {
    /// Opens the engine in `dir`, made if need be: reads the manifest, moves to a fresh one, maps index and filter of as many
    /// tables as there is room for, removes files that nobody names. Damage to the manifest is an error; a table that is damaged in
    /// footer, index or filter, or is missing, makes its tree damaged ([`Tree::damage`]) and no other.
    pub async fn open(disk: D, dir: &str, options: EngineOptions) -> Result<Engine<D>, StorageError> {
        let tables_dir = join(dir, "tables");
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
        let highest = files.iter().filter_map(|name| table_number(name)).chain(live.iter().copied()).max().unwrap_or(0);
        let cache = BlockCache::new(if options.caches_blocks { options.cache_bytes } else { 0 }, options.seed);
        let context = TableContext {
            obsolete: ObsoleteFiles::default(),
            budget: MemoryBudget::new(metadata_budget_bytes(options.cache_bytes)),
        };
        let names = IdAllocator::new(highest + 1, id_rng(options.seed, manifest.number(), 2));
        let pool = Rc::new(PagePool::new(options.memtable_bytes));
        let state = Rc::new(EngineState {
            disk,
            tables_dir,
            options,
            cache,
            reads_in_flight: InflightReads::default(),
            pool,
            manifest,
            memtable_bytes: Cell::new(0),
            context,
            repin_state: Cell::default(),
            shares: Rc::default(),
            level_sizes: Cell::default(),
            new_write_bytes: Cell::default(),
            smoothed_pressure: Cell::default(),
            memtable_fill: Cell::default(),
            flushes: Cell::new(0),
            flushed_bytes: Cell::new(0),
            compacted_bytes: Cell::new(0),
            compactions: Cell::new(0),
            failures: Cell::new(0),
            trees: RefCell::default(),
            ids: names,
            next_cache_id: Cell::new(1),
        });
        for (shard, record) in records {
            let tree = TreeState::open(state.clone(), shard, record).await?;
            state.trees.borrow_mut().insert(shard, tree);
        }
        let orphans = files.iter().filter(|name| table_number(name).is_none_or(|number| !live.contains(&number)));
        state.context.obsolete.extend(orphans.map(|name| join(&state.tables_dir, name)));
        state.purge_and_repin().await;
        Ok(Engine(state))
    }

    /// The tree of a shard: a cheap handle; empty when the manifest has none.
    pub fn tree(&self, shard: ShardId) -> Tree<D> {
        let mut trees = self.0.trees.borrow_mut();
        let state = trees.entry(shard).or_insert_with(|| TreeState::empty(&self.0, shard));
        Tree::new(self.0.clone(), state.clone())
    }

    /// Shards whose trees the manifest or this process knows, in order.
    pub fn shards(&self) -> Vec<ShardId> {
        self.0.trees.borrow().keys().copied().collect()
    }

    /// Memory of all memtables, also those being flushed.
    pub fn memtable_bytes(&self) -> usize {
        self.0.memtable_bytes.get()
    }

    /// How much time each byte of keys and values gets that is written, ns, so that flushes and merges keep up (for a
    /// [`Pacer`](crate::throttle::Pacer)): hardly any in everyday work, more the further they are behind. To be asked now and then while one writes, once a turn: it goes by
    /// how far behind they were over what was written since. `memtable_bytes`: what memtables may take before they are flushed.
    pub fn write_delay_ns_per_byte(&self, memtable_bytes: usize) -> f64 {
        let state = &self.0;
        let smoothed = smoothed_pressure(
            state.smoothed_pressure.get(),
            state.pressure(),
            state.new_write_bytes.take(),
            memtable_bytes,
        );
        state.smoothed_pressure.set(smoothed);
        let fill = self.memtable_bytes() as f64 / memtable_bytes.max(1) as f64 - 1.0;
        state.memtable_fill.set(fill);
        state.update_job_shares();
        write_delay_ns_per_byte(smoothed, fill)
    }

    /// The part of the thread's time that each flush or merge needs, above 0 and at most 1, with memtables as full as
    /// [`Engine::wait_ns_per_byte`] last saw them. Whoever polls the jobs may hold them to it. `lateness`: of flushes
    /// that he wants for reasons of his own, from 0, in time, to 1, when they are waited for.
    pub fn background_cpu_share(&self, lateness: f64) -> f64 {
        background_cpu_share(self.0.pressure(), self.0.memtable_fill.get(), lateness)
    }

    /// [`Engine::wait_ns_per_byte`] for whoever keeps memtables of his own and writes on another thread: bytes written since this was
    /// last asked, what memtables take now, and what one may take; sorted runs that merges are to make fewer, none when no merge is wanted now.
    pub(crate) fn threaded_delay_ns_per_byte(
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

    /// What it holds and has done.
    pub fn stats(&self) -> EngineStats {
        let state = &self.0;
        let (cache_hits, cache_misses) = state.cache.hits_and_misses();
        let sizes = state.level_sizes.get();
        let mut stats = EngineStats {
            trees: state.trees.borrow().len(),
            memtable_bytes: self.memtable_bytes(),
            spare_bytes: state.pool.spare_bytes(),
            cache_bytes: state.cache.bytes(),
            cache_hits,
            cache_misses,
            table_bytes: sizes.total,
            last_level_bytes: sizes.total - sizes.upper,
            debt_bytes: sizes.debt,
            mapped_bytes: state.context.budget.used_bytes() as u64,
            flushed_bytes: state.flushed_bytes.get(),
            compacted_bytes: state.compacted_bytes.get(),
            flushes: state.flushes.get(),
            compactions: state.compactions.get(),
            failures: state.failures.get(),
            obsolete_files: state.context.obsolete.len(),
            manifest_bytes: state.manifest.bytes(),
            ..EngineStats::default()
        };
        for tree in state.trees.borrow().values() {
            let version = tree.version();
            stats.trees_corrupt += usize::from(version.corruption().is_some());
            stats.runs_max = stats.runs_max.max(version.runs.len());
            for table in version.tables() {
                stats.tables += 1;
                stats.tables_without_filter += usize::from(table.lacks_filter());
            }
        }
        stats
    }

    /// What indexes and filters take, bytes, those of older tables that somebody still reads included. While that does not change, nor the
    /// tables, fitting them once more is in vain: what is let go and stays with a reader makes no room, and the next would go for it.
    pub(crate) fn pinned_bytes(&self) -> usize {
        self.0.context.budget.used_bytes()
    }

    /// Whether [`Engine::fit`] would change anything: readers on other threads had older tables in memory when it was last decided what
    /// stays there.
    pub(crate) fn needs_repin(&self) -> bool {
        self.0.needs_repin()
    }

    /// Lets go what does not fit of indexes and filters, and brings into memory what does again. Flushes, merges and installs do it too.
    pub(crate) fn repin(&self) -> impl Future<Output = ()> + 'static {
        let state = self.0.clone();
        async move { state.repin().await }
    }

    /// Whether there are files to be removed.
    pub(crate) fn has_obsolete_files(&self) -> bool {
        !self.0.context.obsolete.is_empty()
    }

    /// Removes the files of dropped tables whose last reader has gone. Flushes, merges and installs do it too.
    pub async fn purge_obsolete_files(&self) {
        self.0.purge_obsolete_files().await;
    }
}

impl<D: Disk> EngineState<D> {
    /// What makes tables on this thread.
    pub(crate) fn table_factory(&self) -> TableFactory<D> {
        let shares = self.shares.clone();
        TableFactory { disk: self.disk.clone(), shares, context: self.factory_context() }
    }

    /// What makes them on any thread.
    pub(crate) fn factory_context(&self) -> FactoryContext {
        let (dir, ids) = (self.tables_dir.clone(), self.ids.clone());
        FactoryContext { dir, ids, options: self.options.clone(), obsolete: self.context.obsolete.clone() }
    }

    /// Opens a table file.
    pub(crate) async fn open_table(&self, table_ref: TableRef) -> Result<Arc<Table<D>>, StorageError> {
        self.open_table_lenient(table_ref).await?.reject_degraded()
    }

    /// Opens one whose filter may be damaged.
    pub(crate) async fn open_table_lenient(&self, table_ref: TableRef) -> Result<Arc<Table<D>>, StorageError> {
        let cache_id = self.next_cache_id.get();
        self.next_cache_id.set(cache_id + 1);
        let path = self.table_path(table_ref.number);
        Table::open_lenient(self.disk.clone(), path, table_ref, cache_id, &self.context).await
    }

    /// The path of a table file.
    pub(crate) fn table_path(&self, number: u64) -> String {
        join(&self.tables_dir, &table_name(number))
    }

    /// Removes what is in the trash, unless a failed edit may yet bring it back. What cannot be removed stays there.
    pub(crate) async fn purge_obsolete_files(&self) {
        if !self.manifest.is_consistent() {
            return;
        }
        let paths = self.context.obsolete.take();
        for path in paths {
            match self.disk.remove(&path).await {
                Ok(()) | Err(DiskError::NotFound { .. }) => {}
                Err(_) => self.context.obsolete.push(path),
            }
        }
    }

    /// What follows every change of the tables.
    pub(crate) async fn purge_and_repin(&self) {
        self.purge_obsolete_files().await;
        self.repin().await;
        // Deciding what stays in memory holds on to all tables.
        self.purge_obsolete_files().await;
    }

    /// When to merge.
    pub(crate) fn compaction_options(&self) -> CompactionOptions {
        CompactionOptions {
            runs_max: self.options.runs_max,
            table_bytes: self.options.table_bytes,
            full: false,
            log_time_ms: 0,
        }
    }

    /// Merges that read less than a few of the smallest tables are soon done.
    fn pressure(&self) -> f64 {
        self.level_sizes.get().pressure(self.options.table_bytes * self.options.runs_max as u64)
    }

    /// Shares the time between flushes and merges.
    fn update_job_shares(&self) {
        let (flush_yields, compaction_yields) = yield_ratio(self.pressure(), self.memtable_fill.get());
        self.shares.set(flush_yields, compaction_yields);
    }

    /// The tables of a tree weigh other than before.
    pub(crate) fn update_level_sizes(&self, before: LevelSizes, now: LevelSizes) {
        self.level_sizes.set(self.level_sizes.get().minus(before).plus(now));
        self.update_job_shares();
        self.resize_block_cache();
    }

    /// The block cache has what indexes and filters leave.
    fn resize_block_cache(&self) {
        if self.options.caches_blocks {
            self.cache.set_budget(block_cache_bytes(self.options.cache_bytes, self.context.budget.used_bytes()));
        }
    }

    pub(crate) fn count_memtable(&self, grown: isize) {
        self.memtable_bytes.set(self.memtable_bytes.get().checked_add_signed(grown).expect("what shrinks was counted"));
    }
}

/// What indexes and filters may take of what reads have, bytes.
fn metadata_budget_bytes(cache_bytes: usize) -> usize {
    cache_bytes - cache_bytes / CACHE_MIN_DIVISOR
}

/// What blocks may take of what reads have, when indexes and filters have taken so much, bytes.
pub(crate) fn block_cache_bytes(cache_bytes: usize, used_bytes: usize) -> usize {
    let used = used_bytes.next_multiple_of((cache_bytes / CACHE_RESIZE_STEPS).max(1));
    cache_bytes.saturating_sub(used).max(cache_bytes / CACHE_MIN_DIVISOR)
}

/// Makes the names of `dir`, of its parents and of what it holds durable.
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
