//! Running the merge that compaction chose.

use crate::compaction::picker::{Compaction, CompactionOptions};
use crate::disk::Disk;
use crate::error::StorageError;
use crate::key::{Direction, KeyRange};
use crate::limits::LAST_LEVEL;
use crate::manifest::TableEntry;
use crate::throttle::LevelSizes;
use crate::throttle::yield_budget::JobKind;
use crate::tree::Tree;
use crate::tree::cache_warmup::are_mostly_cached;
use crate::tree::iter::MergeIter;
use crate::tree::run::{LiveTable, Run};
use crate::tree::table_output::{OpenedTables, OutputOptions, UninstalledTables, write_tables};
use crate::tree::version::Version;
use std::rc::Rc;
use std::sync::Arc;

/// What may lie above the last levels of a tree that is left alone, as a part of what lies in them.
const FULL_COMPACTION_RATIO: f64 = 1.0 / 16.0;

/// Who writes the tables of merges: of these runs, newest first, in this shape.
pub(crate) trait CompactionWriter<D: Disk>:
    AsyncFn(Vec<Arc<Run<D>>>, OutputOptions) -> Result<UninstalledTables, StorageError> + 'static
{
}

impl<D: Disk, W> CompactionWriter<D> for W where
    W: AsyncFn(Vec<Arc<Run<D>>>, OutputOptions) -> Result<UninstalledTables, StorageError> + 'static
{
}

impl<D: Disk> Tree<D> {
    /// Does the most urgent merge, if one is wanted. Flushes and reads go on meanwhile. The old files go when the manifest has
    /// dropped them and their last reader is gone. A table that cannot be read is an error, changes nothing, and is left alone
    /// by later merges; any other failure changes nothing either.
    pub fn compact(&self) -> impl Future<Output = Result<(), StorageError>> + 'static {
        self.compact_with(false, self.local_writer())
    }

    /// Merges until nothing is left to merge: each key is in one table then, and no tombstone is, as far as tables can be read.
    /// While others write that has no end: they call [`Tree::settle_once`], and look around.
    pub fn compact_fully(&self) -> impl Future<Output = Result<(), StorageError>> + 'static {
        let tree = self.clone();
        async move {
            while tree.compact_fully_step().await? {}
            Ok(())
        }
    }

    /// Does one of the merges that [`Tree::settle`] does; answers whether there was one.
    pub fn compact_fully_step(&self) -> impl Future<Output = Result<bool, StorageError>> + 'static {
        self.pick_and_compact(self.engine.compaction_options().for_full_compaction(), Rc::new(self.local_writer()))
    }

    /// [`Tree::merge`], of which somebody else writes the tables; `settles`: one of those that [`Tree::settle`] does.
    pub(crate) fn compact_with(
        &self,
        is_full: bool,
        write: impl CompactionWriter<D>,
    ) -> impl Future<Output = Result<(), StorageError>> + 'static {
        let options = self.engine.compaction_options();
        let compacting =
            self.pick_and_compact(if is_full { options.for_full_compaction() } else { options }, Rc::new(write));
        async move { compacting.await.map(drop) }
    }

    /// Writes tables on this thread, one after the other.
    pub(super) fn local_writer(&self) -> impl CompactionWriter<D> {
        let engine = self.engine.clone();
        async move |runs: Vec<Arc<Run<D>>>, output: OutputOptions| {
            write_tables(
                &engine.table_factory(),
                MergeIter::new(&[], &runs, KeyRange::all(), Direction::Forward),
                &output,
            )
            .await
        }
    }

    /// Whether there is much above the last levels, or much that it frees in them, that [`Tree::settle`] would merge: for little it would write the last levels again.
    pub fn needs_full_compaction(&self) -> bool {
        let LevelSizes { total, upper, reclaimable, .. } = self.state.level_sizes.get();
        (upper + reclaimable) as f64 > (total - upper) as f64 * FULL_COMPACTION_RATIO && self.can_compact_fully()
    }

    /// Whether [`Tree::settle`] would merge anything.
    pub(crate) fn can_compact_fully(&self) -> bool {
        self.state.version().pick_compaction(&self.engine.compaction_options().for_full_compaction()).is_some()
    }

    /// Tables above the last level.
    pub(crate) fn upper_table_count(&self) -> usize {
        self.state.version().live_tables().filter(|live| live.entry.level < LAST_LEVEL).count()
    }

    /// Answers whether anything was merged.
    fn pick_and_compact(
        &self,
        options: CompactionOptions,
        write: Rc<impl CompactionWriter<D>>,
    ) -> impl Future<Output = Result<bool, StorageError>> + 'static {
        let (tree, lock) = (self.clone(), self.state.compaction_lock.lock());
        async move {
            let _guard = lock.await;
            let version = tree.state.version();
            let Some(compaction) = version.pick_compaction(&options) else { return Ok(false) };
            let running = tree.engine.shares.begin(JobKind::Compaction);
            let result = tree.run_compaction(&version, compaction, &*write).await;
            drop(running);
            drop(version);
            let counter = if result.is_ok() { &tree.engine.compactions } else { &tree.engine.failures };
            counter.set(counter.get() + 1);
            tree.engine.purge_and_repin().await;
            result.map(|()| true)
        }
    }

    pub(super) async fn run_compaction(
        &self,
        before: &Version<D>,
        compaction: Compaction,
        write: &impl CompactionWriter<D>,
    ) -> Result<(), StorageError> {
        let inputs: Vec<Arc<Run<D>>> =
            before.runs.iter().filter_map(|run| run.subset(&compaction.inputs).map(Arc::new)).collect();
        let removed: Vec<u64> = compaction.inputs.iter().copied().collect();
        let options = &self.engine.options;
        let can_move = |live: &LiveTable<D>| {
            !live.is_degraded() && options.compression_of(live.entry.level) == options.compression_of(compaction.level)
        };
        let opened = if compaction.trivial_move && inputs.iter().flat_map(|run| run.live_tables()).all(can_move) {
            None
        } else {
            let output = OutputOptions {
                is_flush: false,
                level: compaction.level,
                run: compaction.run,
                bottommost: compaction.bottommost,
                table_bytes: compaction.table_bytes,
                key_filter: self.state.key_filter(),
                log_time_ms: before.log_time_ms(),
                boundaries: Vec::new(),
                min_table_bytes: 0,
            };
            let opened = OpenedTables::open(&self.engine, write(inputs.clone(), output).await?).await?;
            if are_mostly_cached(&inputs) {
                self.warm_cache(&opened, JobKind::Compaction).await;
            }
            Some(opened)
        };
        let edit = self.engine.manifest.edit().await;
        let current = self.state.version();
        // An install may have replaced the tables meanwhile; flushes only put new ones in front.
        if !removed.iter().all(|number| current.live_tables().any(|live| live.entry.file.number == *number)) {
            return Ok(());
        }
        let added = match &opened {
            Some(opened) => opened.live_tables(),
            None => {
                inputs.iter().flat_map(|run| run.live_tables()).map(|live| trivially_moved(live, &compaction)).collect()
            }
        };
        let version = current.with_edit(current.flush_point.clone(), &removed, added);
        edit.apply(self.state.shard, version.to_record()).await?;
        self.install_version(version);
        if let Some(opened) = opened {
            self.engine.compacted_bytes.set(self.engine.compacted_bytes.get() + opened.bytes());
            opened.keep();
            before.mark_obsolete(&self.engine, |number| removed.contains(&number));
        }
        Ok(())
    }
}

/// The same table in another place of the tree.
fn trivially_moved<D: Disk>(live: &LiveTable<D>, compaction: &Compaction) -> LiveTable<D> {
    let entry = TableEntry { level: compaction.level, run: compaction.run, ..live.entry.as_ref().clone() };
    LiveTable { entry: Arc::new(entry), table: live.table.clone() }
}
