//! Compaction job: runs the compaction that the picker chose, and installs its output.

pub(super) mod exemption;
mod oversized;

use crate::compaction::picker::change_logs::{LargeLogs, log_of};
use crate::compaction::picker::dead_data::inherited_skip_cost;
use crate::compaction::picker::{Compaction, CompactionOptions};
use crate::disk::{ALIGN, Disk};
use crate::engine::{EngineOptions, EngineState};
use crate::error::StorageError;
use crate::key::KeyRange;
use crate::limits::LAST_LEVEL;
use crate::manifest::TableEntry;
use crate::throttle::LevelSizes;
use crate::throttle::scheduler::Activity;
use crate::throttle::yield_budget::{JobKind, YieldBudget};
use crate::tree::iter::MergeIter;
use crate::tree::run::{LiveTable, Run};
use crate::tree::table_output::{OpenedTables, OutputOptions, UninstalledTables, write_and_cache_tables};
use crate::tree::version::Version;
use crate::tree::{Compactor, Tree};
use crate::util::async_mutex::AsyncMutexGuard;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Ratio of upper-level bytes to last-level bytes above which an idle tree needs a full compaction.
const FULL_COMPACTION_RATIO: f64 = 1.0 / 16.0;

impl<D: Disk> Version<D> {
    /// Returns whether `compaction` writes no table. The trivial move of a single table becomes a rewrite if the table
    /// is degraded or the output level uses another compression.
    fn only_moves(&self, compaction: &Compaction, options: &EngineOptions) -> bool {
        let can_move = |live: &LiveTable<D>| {
            // Change records have the compression of the last level from the start.
            let is_log = log_of(live.entry.bounds.smallest(), live.entry.bounds.largest()).is_some();
            let keeps_codec = options.compression_of(live.entry.level) == options.compression_of(compaction.level);
            is_log || (keeps_codec && !live.is_degraded())
        };
        let mut inputs = self.live_tables().filter(|live| compaction.inputs.contains(&live.entry.file.number));
        // One rewrite of several tables could span the tables between them.
        compaction.trivial_move && (compaction.inputs.len() > 1 || inputs.all(can_move))
    }

    /// Returns the disk space that the output of `compaction` may take. Dead data counts too, because its size is only
    /// an estimate.
    pub(crate) fn output_bytes_max(&self, compaction: &Compaction, engine: &EngineState<D>) -> u64 {
        if self.only_moves(compaction, &engine.options) {
            return 0;
        }
        // Each further table has its own metadata, and ends with a whole page.
        let table_bytes = compaction.table_bytes.min(engine.table_bytes_max.get());
        compaction.input_bytes + compaction.input_bytes / table_bytes.max(1) * ALIGN as u64
    }
}

/// Writes the output of a compaction, given the input runs (newest first) and the output options.
pub trait CompactionWriter<D: Disk>:
    AsyncFn(Vec<Arc<Run<D>>>, OutputOptions) -> Result<UninstalledTables, StorageError> + 'static
{
}

impl<D: Disk, W> CompactionWriter<D> for W where
    W: AsyncFn(Vec<Arc<Run<D>>>, OutputOptions) -> Result<UninstalledTables, StorageError> + 'static
{
}

/// The class of a compaction. An owner of several trees can run one compaction of each kind at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionKind {
    /// The compaction has input in level 0, which grows with every flush, or it only moves tables.
    Level0,
    /// The compaction rewrites tables of deeper levels.
    Deep,
}

impl CompactionKind {
    pub(super) fn of<D: Disk>(compaction: &Compaction, version: &Version<D>) -> CompactionKind {
        let mut level0 = version.live_tables().take_while(|live| live.entry.level == 0);
        match compaction.trivial_move || level0.any(|live| compaction.inputs.contains(&live.entry.file.number)) {
            true => CompactionKind::Level0,
            false => CompactionKind::Deep,
        }
    }
}

/// The stop condition of a full compaction that runs concurrently with writes.
#[derive(Clone, Copy, Debug)]
pub struct FullCompaction {
    /// The flushed index at the start.
    start_index: u64,
    /// Steps still allowed after a new flush. Without this limit, writes could prolong the compaction forever.
    steps_left: usize,
}

impl FullCompaction {
    /// Starts a full compaction of the current tables of `tree`.
    pub fn new<D: Disk>(tree: &Tree<D>) -> FullCompaction {
        // Each table may need a step, and level 0 may pass through all levels.
        let steps_left = tree.levels().table_count() + usize::from(LAST_LEVEL);
        FullCompaction { start_index: tree.levels().flushed_index(), steps_left }
    }

    /// Whether `tree` was flushed since the start.
    pub fn was_flushed<D: Disk>(&self, tree: &Tree<D>) -> bool {
        tree.levels().flushed_index() > self.start_index
    }

    /// Returns whether the caller should run [`Tree::compact_fully_step`] once more, and counts that step.
    pub fn should_continue<D: Disk>(&mut self, tree: &Tree<D>) -> bool {
        let Some(steps_left) = self.steps_left.checked_sub(usize::from(self.was_flushed(tree))) else { return false };
        self.steps_left = steps_left;
        tree.compactor().can_compact_fully()
    }
}

impl<D: Disk> Compactor<'_, D> {
    /// Whether a compaction is due.
    pub fn needs_compaction(&self) -> bool {
        self.due_compaction().is_some()
    }

    /// Returns the kind of the compaction that [`Tree::compact`] would run now. The result is cached until an input of
    /// the picker changes.
    pub fn due_compaction(&self) -> Option<CompactionKind> {
        self.levels.due_step(self.engine).map(|(kind, _)| kind)
    }

    /// Returns the free bytes that the due compaction may need before it frees any.
    pub fn due_compaction_bytes(&self) -> u64 {
        self.levels.due_step(self.engine).map_or(0, |(_, bytes)| bytes)
    }

    /// Lets compaction drop the values that have expired by `time_ms`, without a flush at that time.
    ///
    /// Only the embedded database may do this. A replica must be able to replay its log from the flush point with the
    /// same results, so it advances the time with [`Tree::flush`].
    pub fn set_expiry_time(&self, time_ms: u64) {
        self.levels.set_expiry_time(self.engine, time_ms);
    }

    /// Returns a writer that writes the output tables sequentially on this thread.
    pub(super) fn local_writer(&self) -> impl CompactionWriter<D> + use<D> {
        let engine = self.engine.clone();
        async move |runs: Vec<Arc<Run<D>>>, output: OutputOptions| {
            let records = MergeIter::of_runs(&runs, KeyRange::all());
            write_and_cache_tables(&engine.table_factory(), records, &output, Some(&engine.cache)).await
        }
    }

    /// Whether [`Tree::compact_fully`] is worth the cost of rewriting the last level.
    ///
    /// It is if the upper levels, plus the bytes that their tombstones free, exceed 1/16 of the last level.
    pub fn needs_full_compaction(&self) -> bool {
        let LevelSizes { total, upper, reclaimable, .. } = self.levels.sizes();
        (upper + reclaimable) as f64 > (total - upper) as f64 * FULL_COMPACTION_RATIO && self.can_compact_fully()
    }

    /// Whether [`Tree::compact_fully`] has any work to do.
    pub(crate) fn can_compact_fully(&self) -> bool {
        self.next_full_step().is_some()
    }

    fn next_full_step(&self) -> Option<Compaction> {
        self.levels.version().pick_compaction(&self.levels.compaction_options(self.engine).for_full_compaction())
    }

    /// Returns the free bytes that the next [`Tree::compact_fully_step`] may need before it frees any.
    pub fn full_step_bytes(&self) -> u64 {
        self.next_full_step().map_or(0, |step| self.levels.version().output_bytes_max(&step, self.engine))
    }

    /// Picks and runs one compaction under the compaction lock. Returns false if none was due.
    pub(super) async fn pick_and_compact(
        &self,
        options: CompactionOptions,
        write: impl CompactionWriter<D>,
        _guard: AsyncMutexGuard,
    ) -> Result<bool, StorageError> {
        Activity::Picker.enter();
        let version = self.levels.version();
        let Some(compaction) = version.pick_compaction(&options) else { return Ok(false) };
        let mut inputs: Vec<_> = version.tables().cloned().collect();
        inputs.retain(|table| compaction.inputs.contains(&table.table_ref().number));
        let running = self.engine.shares.begin(JobKind::Compaction);
        let result = self.run_compaction(&version, compaction, &write).await;
        drop(running);
        Activity::TableClose.enter();
        drop(version);
        match result {
            Ok(()) => self.engine.job_stats.borrow_mut().compactions += 1,
            Err(_) => self.engine.job_stats.borrow_mut().failures += 1,
        }
        // Release the input tables, so that the purge can delete their files. Each takes several system calls.
        let mut budget = YieldBudget::default();
        for table in inputs {
            budget.consume_long_step().await;
            drop(table);
        }
        self.engine.purge_and_repin().await;
        result.map(|()| true)
    }

    /// Rewrites a table within its level and run, without the keys that the tree no longer owns.
    pub(super) async fn rewrite_table(
        &self,
        live: &LiveTable<D>,
        write: &impl CompactionWriter<D>,
    ) -> Result<(), StorageError> {
        let entry = &live.entry;
        let compaction = Compaction {
            inputs: BTreeSet::from([entry.file.number]),
            level: entry.level,
            run: entry.run,
            trivial_move: false,
            table_bytes: u64::MAX,
            input_bytes: entry.file.bytes,
        };
        let version = self.levels.version();
        self.run_compaction(&version, compaction, write).await
    }

    /// Runs `compaction`, which was picked from `before`, and installs the result with one manifest edit.
    async fn run_compaction(
        &self,
        before: &Version<D>,
        compaction: Compaction,
        write: &impl CompactionWriter<D>,
    ) -> Result<(), StorageError> {
        Activity::Compaction.enter();
        let inputs: Vec<Arc<Run<D>>> =
            before.runs.iter().filter_map(|run| run.subset(&compaction.inputs).map(Arc::new)).collect();
        let removed: Vec<u64> = compaction.inputs.iter().copied().collect();
        let opened = if before.only_moves(&compaction, &self.engine.options) {
            None
        } else {
            let (boundaries, min_table_bytes) = self.levels.cuts(self.engine, compaction.level);
            let picker_options = self.levels.compaction_options(self.engine);
            let is_older = |entry: &TableEntry| {
                let is_below = (entry.level, Reverse(entry.run)) >= (compaction.level, Reverse(compaction.run));
                compaction.level < LAST_LEVEL && is_below && !compaction.inputs.contains(&entry.file.number)
            };
            let output = OutputOptions {
                shard: self.levels.shard(),
                is_flush: false,
                level: compaction.level,
                run: compaction.run,
                is_in_older_table: before.key_predicate(is_older),
                table_bytes: compaction.table_bytes.min(self.engine.table_bytes_max.get()),
                key_filter: self.visibility.key_filter(before),
                log_time_ms: before.with_log_time(&picker_options).log_time_ms,
                boundaries,
                min_table_bytes,
                logs: LargeLogs::find(&before.table_metas(), [], &picker_options),
            };
            Some(OpenedTables::open(self.engine, write(inputs.clone(), output).await?).await?)
        };
        Activity::Manifest.enter();
        let edit = self.engine.manifest.edit().await;
        let current = self.levels.version();
        // A snapshot install may have replaced the inputs meanwhile. Flushes are harmless: they only add newer tables.
        if !removed.iter().all(|number| current.live_tables().any(|live| live.entry.file.number == *number)) {
            return Ok(());
        }
        let added = match &opened {
            Some(opened) => opened.live_tables(),
            None => {
                inputs.iter().flat_map(|run| run.live_tables()).map(|live| trivially_moved(live, &compaction)).collect()
            }
        };
        pass_on_skip_cost(before, &compaction, &added);
        let version = current.with_edit(current.flush_point.clone(), &removed, added);
        self.levels.install(self.engine, &edit, version).await?;
        if let Some(opened) = opened {
            self.engine.job_stats.borrow_mut().compacted_bytes += opened.bytes();
            opened.keep();
            before.mark_obsolete(self.engine, |number| removed.contains(&number));
        }
        Ok(())
    }
}

/// Gives the output of a merge of upper runs the skip cost that the merge could not remove.
fn pass_on_skip_cost<D: Disk>(before: &Version<D>, compaction: &Compaction, output: &[LiveTable<D>]) {
    let mut inputs = before.table_metas();
    inputs.retain(|input| compaction.inputs.contains(&input.number));
    if inputs.iter().any(|input| input.level == compaction.level)
        && let Some(Ok(table)) = output.first().map(|live| &live.table)
    {
        table.dead_data().inherited_skip_cost.store(inherited_skip_cost(&inputs), Ordering::Relaxed);
    }
}

/// Returns the same table, assigned to the output level and run of `compaction`.
fn trivially_moved<D: Disk>(live: &LiveTable<D>, compaction: &Compaction) -> LiveTable<D> {
    let entry = TableEntry { level: compaction.level, run: compaction.run, ..live.entry.as_ref().clone() };
    LiveTable { entry: Arc::new(entry), table: live.table.clone() }
}
