//! The durable tables of a tree, and the compaction work that they need.

use crate::compaction::activity::Load;
use crate::compaction::picker::dead_data::dead_bytes;
use crate::compaction::picker::{Backlog, CompactionOptions, Cuts, Exemption, backlog};
use crate::disk::Disk;
use crate::engine::EngineState;
use crate::error::StorageError;
use crate::key::encoded_key;
use crate::manifest::{Edit, FlushPoint};
use crate::sst::reader::Table;
use crate::throttle::LevelSizes;
use crate::tree::version::Version;
use crate::tree::{CompactionKind, TableSet};
use ringkv_wire::ids::ShardId;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

/// A version's health and skip scores and the input limit, and the compaction that was then due, with its space.
type DueCompaction = ((usize, u64, u64), Option<(CompactionKind, u64)>);

/// The current [`Version`] of a tree, with the inputs and the results of the compaction picker. See
/// [`Tree::levels`](crate::tree::Tree::levels).
///
/// - A set of tables becomes current only after the manifest durably lists it.
/// - The engine's level sizes, which drive the throttle, include those of the backlog until the tree is retired.
/// - A change of the tables, the load or the exemption discards the cached result of the picker.
pub struct Levels<D: Disk> {
    shard: ShardId,
    version: RefCell<Rc<Version<D>>>,
    /// Whether the tree was dropped from the engine.
    is_retired: Cell<bool>,
    /// Whether the tables have changed, or the block cache has grown, since the last warm-up started.
    may_be_cold: Cell<bool>,
    picker: PickerState,
}

#[derive(Default)]
struct PickerState {
    load: Cell<Load>,
    /// Compaction may drop values that have expired by this time, even if the flush point is older.
    expiry_time_ms: Cell<u64>,
    /// The newest compaction exemption, while any of its `holders` exists.
    exemption: Cell<Option<Exemption>>,
    holders: Cell<usize>,
    /// Table sizes of the current version.
    backlog: Cell<Backlog>,
    /// Estimated size of the dead values in the tables, in bytes.
    dead_bytes: Cell<u64>,
    /// Cached result of [`Levels::due_step`], with those of its inputs that do not clear this cache.
    compaction_due: Cell<Option<DueCompaction>>,
}

/// The tables.
impl<D: Disk> Levels<D> {
    pub(super) fn new(engine: &EngineState<D>, shard: ShardId, version: Version<D>) -> Levels<D> {
        let backlog = backlog(&version.table_metas(), &engine.compaction_options());
        let levels = Levels::uncounted(shard, Rc::new(version));
        levels.set_backlog(engine, backlog);
        levels
    }

    /// Returns levels whose tables the engine's accounts do not include.
    pub(super) fn uncounted(shard: ShardId, version: Rc<Version<D>>) -> Levels<D> {
        Levels {
            shard,
            version: version.into(),
            is_retired: false.into(),
            may_be_cold: true.into(),
            picker: PickerState::default(),
        }
    }

    /// Returns the shard that this tree belongs to.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns the current set of durable tables.
    pub fn version(&self) -> Rc<Version<D>> {
        self.version.borrow().clone()
    }

    /// Returns the current durable tables, retained for snapshot transfer.
    pub fn tables(&self) -> TableSet<D> {
        TableSet { version: self.version() }
    }

    /// Returns the flush point of the durable tables, or `None` before the first flush or snapshot install.
    pub fn flushed(&self) -> Option<FlushPoint> {
        self.version.borrow().flush_point.clone()
    }

    /// Returns the index of [`Levels::flushed`], or 0 if there is none.
    pub fn flushed_index(&self) -> u64 {
        self.version.borrow().flushed_index()
    }

    /// Returns the number of durable tables.
    pub fn table_count(&self) -> usize {
        self.version.borrow().live_tables().count()
    }

    /// Returns the total size of the durable tables, in bytes.
    pub fn table_bytes(&self) -> u64 {
        self.sizes().total
    }

    /// Returns the number of sorted runs, which is the most tables that a point lookup may search.
    pub fn run_count(&self) -> usize {
        self.version.borrow().runs.len()
    }

    /// Returns the first known corruption in the tree's tables.
    ///
    /// Opening, reads, compactions, scrubbing and snapshot transfer can all detect corruption. Installing a snapshot
    /// clears it.
    pub fn corruption(&self) -> Option<StorageError> {
        self.version.borrow().corruption()
    }

    pub(crate) fn sizes(&self) -> LevelSizes {
        self.picker.backlog.get().sizes
    }

    /// Records `version` in the manifest, and then makes it current.
    ///
    /// A caller that derives `version` from the current one must hold `edit` by then, or it could undo another job.
    pub(crate) async fn install(
        &self,
        engine: &EngineState<D>,
        edit: &Edit<D>,
        version: Version<D>,
    ) -> Result<(), StorageError> {
        edit.apply(self.shard, version.to_record()).await?;
        self.may_be_cold.set(true);
        self.version.replace(Rc::new(version));
        self.update_compaction_inputs(engine);
        Ok(())
    }

    /// Replaces the handles of `tables` in the current version after a repin. Tables that have left the tree are
    /// ignored.
    pub(crate) fn replace_tables(&self, tables: &[Arc<Table<D>>]) {
        let version = self.version().with_tables(tables);
        self.version.replace(Rc::new(version));
    }

    /// Gives a view the current tables of its tree.
    pub(crate) fn adopt(&self, source: &Levels<D>) {
        debug_assert_eq!(self.table_bytes(), 0, "the engine does not count the tables of a view");
        self.version.replace(source.version());
    }

    /// Takes the tables out of the engine's accounts, and marks them obsolete. They stay readable.
    pub(super) fn retire(&self, engine: &EngineState<D>) {
        debug_assert!(!self.is_retired(), "the engine drops a tree once");
        self.is_retired.set(true);
        self.set_backlog(engine, Backlog::default());
        self.version().mark_obsolete(engine, |_| true);
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.get()
    }

    pub(crate) fn may_be_cold(&self) -> bool {
        self.may_be_cold.get()
    }

    pub(crate) fn set_may_be_cold(&self, may_be_cold: bool) {
        self.may_be_cold.set(may_be_cold);
    }
}

/// The inputs and the results of the picker.
impl<D: Disk> Levels<D> {
    /// Sets the write load, which decides how much dead data makes a compaction due. The initial load is heavy.
    pub fn set_load(&self, load: Load) {
        if self.picker.load.replace(load) != load {
            self.picker.compaction_due.set(None);
        }
    }

    pub(crate) fn load(&self) -> Load {
        self.picker.load.get()
    }

    pub(crate) fn set_expiry_time(&self, engine: &EngineState<D>, time_ms: u64) {
        self.picker.expiry_time_ms.set(time_ms);
        if self.version().tables().any(|table| table.properties().expiring.is_some()) {
            self.update_compaction_inputs(engine);
        }
    }

    /// Whether an exemption exists. A full compaction may then leave dead data in the tree.
    pub fn has_exempt_tables(&self) -> bool {
        self.picker.exemption.get().is_some()
    }

    /// Starts an exemption on the current tables. See [`Tree::exempt_tables`](crate::tree::Tree::exempt_tables).
    pub(crate) fn add_holder(&self, engine: &EngineState<D>) {
        let options = &engine.options;
        // The constant part lets a small tree take a few flushes.
        let tree_bytes_max = 2 * self.table_bytes() + options.table_bytes * options.runs_max as u64;
        self.picker.holders.update(|holders| holders + 1);
        self.set_exemption(engine, Some(Exemption { first_number: engine.ids.next_file_number(), tree_bytes_max }));
    }

    /// Ends the exemption if this was its last holder.
    pub(crate) fn remove_holder(&self, engine: &EngineState<D>) {
        debug_assert!(self.has_exempt_tables(), "an exemption lasts as long as any holder");
        self.picker.holders.update(|holders| holders - 1);
        if self.picker.holders.get() == 0 {
            self.set_exemption(engine, None);
        }
    }

    fn set_exemption(&self, engine: &EngineState<D>, exemption: Option<Exemption>) {
        self.picker.exemption.set(exemption);
        if !self.is_retired.get() {
            self.update_compaction_inputs(engine);
        }
    }

    /// Returns the picker options for a regular compaction of this tree.
    pub(crate) fn compaction_options(&self, engine: &EngineState<D>) -> CompactionOptions {
        let exemption = self.picker.exemption.get();
        let load = self.picker.load.get();
        let log_time_ms = self.picker.expiry_time_ms.get();
        CompactionOptions { exemption, load, log_time_ms, ..engine.compaction_options() }
    }

    /// Returns the kind of the due compaction, and the free bytes that it may need.
    pub(crate) fn due_step(&self, engine: &EngineState<D>) -> Option<(CompactionKind, u64)> {
        let version = self.version();
        let inputs = (version.health_score(), version.skip_score(), engine.input_bytes_max.get());
        match self.picker.compaction_due.get() {
            Some((cached, due)) if cached == inputs => due,
            _ => {
                let due = version.pick_compaction(&self.compaction_options(engine));
                let due = due.map(|it| (CompactionKind::of(&it, &version), version.output_bytes_max(&it, engine)));
                self.picker.compaction_due.set(Some((inputs, due)));
                due
            }
        }
    }

    /// Returns the most level-0 runs that wait for a due compaction, or 0 if none do.
    pub fn due_runs(&self) -> usize {
        self.picker.backlog.get().runs
    }

    /// Returns the estimated size of the deleted, overwritten and expired values in the tables, in bytes.
    pub fn dead_bytes(&self) -> u64 {
        self.picker.dead_bytes.get()
    }

    /// Returns the [`Cuts`] for new tables in `level`, with encoded keys.
    pub(crate) fn cuts(&self, engine: &EngineState<D>, level: u8) -> (Vec<Vec<u8>>, u64) {
        let version = self.version();
        let cuts = Cuts::for_level(&version.table_metas(), level, &engine.compaction_options());
        (cuts.boundaries.into_iter().map(encoded_key).collect(), cuts.min_table_bytes)
    }

    /// Updates the throttle's inputs after a change of the tables, their dead data or the exemption.
    pub(crate) fn update_compaction_inputs(&self, engine: &EngineState<D>) {
        let version = self.version();
        let options = version.with_log_time(&self.compaction_options(engine));
        let metas = version.table_metas();
        self.picker.dead_bytes.set(dead_bytes(&metas, &options));
        self.picker.compaction_due.set(None);
        self.set_backlog(engine, backlog(&metas, &options));
    }

    fn set_backlog(&self, engine: &EngineState<D>, now: Backlog) {
        engine.update_level_sizes(self.picker.backlog.replace(now).sizes, now.sizes);
    }
}
