//! What the thread does: one merge, and beside it one flush, whose tables another thread makes; everything else between them.

use crate::db::DbOptions;
use crate::db::background::bulk_load::BulkLoadDetector;
use crate::db::background::executor::PARK_TIMEOUT;
use crate::db::background::file_purge::FilePurger;
use crate::db::background::full_compaction::FullCompaction;
use crate::db::background::worker::{TableInput, TableWorker};
use crate::db::background::{
    Job, LocalExecutor, OpenedSender, Preallocator, Reply, checkpoint, release_segments, subcompaction,
};
use crate::db::blocking_disk::BlockingDisk;
use crate::db::state::Core;
use crate::db::super_version::{DroppedKeyspaces, ReaderTables, SuperVersion};
use crate::disk::Disk;
use crate::disk::files::Root;
use crate::engine::{Engine, EngineStats};
use crate::error::StorageError;
use crate::manifest::FlushPoint;
use crate::memtable::concurrent::ConcurrentMemtable;
use crate::tree::Tree;
use crate::tree::compact::CompactionWriter;
use crate::tree::run::{LiveTable, Run};
use crate::tree::table_output::OutputOptions;
use crate::tree::version::Version;
use ringkv_wire::ids::ShardId;
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// The one tree of the engine: named trees are keyspaces in it.
const TREE: ShardId = ShardId(0);
/// A job that failed is tried again after this.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A merge after twice as long each time, up to this: where the disk has no room for it, it writes until that is full.
const COMPACTION_RETRY_MAX: Duration = Duration::from_secs(60);
/// When nothing was flushed for so long, it is merged wholly if there is much to gain: space that nobody needs.
const IDLE_COMPACTION_DELAY: Duration = Duration::from_secs(30);
/// Threads that write parts of a merge beside this one, at most: each has its own files open, and keys in memory.
const SUBCOMPACTION_THREADS_MAX: usize = 3;
/// How often writers hear how long they are to wait.
const THROTTLE_INTERVAL: Duration = Duration::from_millis(2);

type JobFuture = Pin<Box<dyn Future<Output = Result<(), StorageError>>>>;

/// What the engine holds when it was opened.
pub(crate) struct OpenedEngine {
    pub tables: Arc<ReaderTables>,
    /// Everything up to here is in tables.
    pub flushed_seq: u64,
    /// What it was then.
    pub stats: EngineStats,
}

/// What waits for the flushes before it.
enum QueuedJob {
    Flush(Arc<ConcurrentMemtable>, u64),
    /// Its tables are there, and readers do not see them yet.
    Publish(Arc<ConcurrentMemtable>, u64),
    WaitForFlush(Reply),
    WaitForCompaction(Reply),
    CompactAll(Reply),
    Checkpoint(PathBuf, Reply),
}

/// The thread's own.
pub(crate) struct Scheduler<D: Disk> {
    engine: Engine<D>,
    tree: Tree<D>,
    reader_disk: BlockingDisk,
    /// Makes the tables of flushes.
    flusher: TableWorker,
    /// Below which the database lies.
    root: Root,
    /// How many processors there are, and how many of them have nothing to do.
    cpus: usize,
    idle_cpus: Rc<Cell<usize>>,
    /// Somebody wrote when that was last looked at.
    has_recent_writes: bool,
    executor: LocalExecutor,
    queue: VecDeque<QueuedJob>,
    flush: Option<(JobFuture, Arc<ConcurrentMemtable>, u64)>,
    compaction: Option<JobFuture>,
    full_compaction: Option<FullCompaction>,
    bulk_load: BulkLoadDetector,
    purger: FilePurger,
    /// Who waits until no merge is wanted.
    compaction_waiters: Vec<Reply>,
    /// Who wants all merged.
    compact_all_waiters: Vec<Reply>,
    /// Trees that are there no more, and the last write before that was known, until tables hold it: a checkpoint that does not say that
    /// a tree is removed has all of it.
    pending_drops: VecDeque<(u64, Arc<DroppedKeyspaces>)>,
    /// Those that are left out, and whether tables may hold something of them; whether that is what the merge is.
    dropped: Arc<DroppedKeyspaces>,
    needs_drop: bool,
    is_dropping: bool,
    /// Whether it is to be decided anew what of the tables is in memory, and how things stood when that was last asked; none
    /// when tables were merged since. Readers hold older tables, and with them room for the new ones, for as long as they like.
    needs_repin: bool,
    repin_checked_at: Option<usize>,
    /// No flush before this: the last try failed.
    flush_retry_at: Option<Instant>,
    /// No merge before this, and how long that was after the last try.
    compaction_retry: Option<(Instant, Duration)>,
    /// Tables hold everything up to here.
    flushed_seq: u64,
    /// Since when nothing was flushed; none when all is merged.
    idle_since: Option<Instant>,
    last_throttle_update: (Instant, u64),
}

impl<D: Disk> Scheduler<D> {
    /// Opens the engine, telling whoever opens the database; none when it failed.
    pub fn open(
        disk: D,
        root: Root,
        options: &DbOptions,
        executor: LocalExecutor,
        opened: &OpenedSender,
    ) -> Option<Scheduler<D>> {
        let opening = Engine::open(disk, "", options.engine_options());
        let engine = run_to_completion(&executor, opening).and_then(|engine| engine);
        let started = engine.and_then(|engine| Ok((start_flusher(&root, &engine, &executor)?, engine)));
        let (flusher, engine) = match started {
            Ok(started) => started,
            Err(error) => {
                let _ = opened.send(Err(error));
                return None;
            }
        };
        let (tree, now) = (engine.tree(TREE), Instant::now());
        let (reader_disk, queue, last_throttle_update) = (BlockingDisk::new(root.clone()), VecDeque::new(), (now, 0));
        let (flush, compaction, full_compaction, compaction_waiters, compact_all_waiters) =
            (None, None, None, Vec::new(), Vec::new());
        let (flush_retry_at, compaction_retry, idle_since) = (None, None, Some(now));
        let (pending_drops, dropped) = (VecDeque::new(), Arc::default());
        let (needs_drop, is_dropping, needs_repin, repin_checked_at) = (false, false, false, None);
        let flushed_seq = tree.flushed().map_or(0, |flushed_seq| flushed_seq.index);
        let scheduler = Scheduler {
            engine,
            tree,
            reader_disk,
            flusher,
            root,
            cpus: options.cpus(),
            idle_cpus: Rc::default(),
            has_recent_writes: false,
            executor,
            queue,
            flush,
            compaction,
            full_compaction,
            bulk_load: BulkLoadDetector::default(),
            purger: FilePurger::new(now),
            compaction_waiters,
            compact_all_waiters,
            pending_drops,
            dropped,
            needs_drop,
            is_dropping,
            needs_repin,
            repin_checked_at,
            flush_retry_at,
            compaction_retry,
            flushed_seq,
            idle_since,
            last_throttle_update,
        };
        let tables = scheduler.reader_tables(&ReaderTables::empty());
        let result = tables.map(|tables| {
            let flushed_seq = scheduler.flushed_seq;
            OpenedEngine { tables, flushed_seq, stats: scheduler.engine.stats() }
        });
        let is_ok = result.is_ok();
        (opened.send(result).is_ok() && is_ok).then_some(scheduler)
    }

    /// Works until it is told to stop, once it has what all share.
    pub fn run(&mut self, core: &Receiver<Arc<Core>>, mailbox: &Receiver<Job>) {
        let Ok(core) = core.recv() else { return };
        let _exit_guard = ExitGuard(&core);
        let preallocator = match Preallocator::start(&core) {
            Ok(preallocator) => preallocator,
            Err(error) => return core.memtable_pool.set_flush_error(error),
        };
        while self.drain_mailbox(mailbox) {
            let now = Instant::now();
            self.start_jobs(&core, now);
            if self.purger.start_if_due(&self.engine, now) {
                self.executor.waker.wake_by_ref();
            }
            let woken = self.executor.take_woken();
            if woken {
                self.poll(&core, &preallocator, now);
            }
            self.maintain(&core, &preallocator, now);
            // Beside a flush memory fills, also when another thread does all the work, or none can: see `care`.
            let timeout = if self.flush.is_some() || !self.queue.is_empty() { THROTTLE_INTERVAL } else { PARK_TIMEOUT };
            if let Err(error) = self.executor.poll_io(timeout) {
                tracing::error!(%error, "the database's thread ends");
                core.memtable_pool.set_flush_error(error);
                return;
            }
        }
        if self.engine.has_obsolete_files() {
            // Whatever stays goes with the next opening.
            let _ = run_to_completion(&self.executor, self.engine.purge_obsolete_files());
        }
    }

    /// False when the end has come.
    fn drain_mailbox(&mut self, mailbox: &Receiver<Job>) -> bool {
        loop {
            self.queue.push_back(match mailbox.try_recv() {
                Ok(Job::Flush { memtable, last_seq }) => QueuedJob::Flush(memtable, last_seq),
                Ok(Job::WaitForFlush(reply)) => QueuedJob::WaitForFlush(reply),
                Ok(Job::WaitForCompaction(reply)) => QueuedJob::WaitForCompaction(reply),
                Ok(Job::CompactAll(reply)) => QueuedJob::CompactAll(reply),
                Ok(Job::Checkpoint(dir, reply)) => QueuedJob::Checkpoint(dir, reply),
                Ok(Job::DropTrees { trees, last_seq }) => {
                    self.pending_drops.push_back((last_seq, trees));
                    continue;
                }
                Ok(Job::Stop) | Err(TryRecvError::Disconnected) => return false,
                Err(TryRecvError::Empty) => return true,
            });
        }
    }

    /// Begins what may begin.
    fn start_jobs(&mut self, core: &Arc<Core>, now: Instant) {
        let may_flush = self.flush_retry_at.is_none_or(|retry| retry <= now);
        while may_flush && self.flush.is_none() {
            match self.queue.pop_front() {
                Some(QueuedJob::Flush(memtable, last_seq)) => {
                    self.bulk_load.sample_memtable(&self.tree, &memtable);
                    let work = self.flush_future(core, &memtable, last_seq);
                    self.flush = Some((work, memtable, last_seq));
                    self.executor.waker.wake_by_ref();
                }
                Some(QueuedJob::Publish(memtable, last_seq)) => {
                    self.flush = Some((Box::pin(std::future::ready(Ok(()))), memtable, last_seq));
                    self.executor.waker.wake_by_ref();
                }
                Some(QueuedJob::WaitForFlush(reply)) => {
                    // Not some time: who asked may close it now.
                    release_segments(&core.journal, self.flushed_seq);
                    self.publish_stats(core, memtable_bytes(&core.super_version.load()));
                    reply.send(Ok(()));
                }
                Some(QueuedJob::WaitForCompaction(reply)) => {
                    self.compaction_waiters.push(reply);
                    self.compaction_retry = None;
                }
                Some(QueuedJob::CompactAll(reply)) => {
                    self.compact_all_waiters.push(reply);
                    self.compaction_retry = None;
                }
                Some(QueuedJob::Checkpoint(dir, reply)) => {
                    let result = run_to_completion(&self.executor, checkpoint::create(&self.tree, core, &dir));
                    reply.send(result.and_then(|result| result));
                }
                None => break,
            }
        }
        while let Some((_, dropped)) = self.pending_drops.pop_front_if(|(last_seq, _)| *last_seq <= self.flushed_seq) {
            let excluded = dropped.clone();
            self.tree.restrict_keys(move |keyspace, _| !excluded.contains(&keyspace));
            (self.dropped, self.needs_drop) = (dropped, true);
        }
        if self.compaction.is_none() && self.compaction_retry.is_none_or(|(retry, _)| retry <= now) {
            self.start_compaction(core, now);
        }
    }

    fn start_compaction(&mut self, core: &Core, now: Instant) {
        // The flush that it waited for has just ended, perhaps.
        self.update_idle_cpus();
        self.is_dropping = std::mem::take(&mut self.needs_drop);
        let repin_now = !self.is_dropping && std::mem::take(&mut self.needs_repin);
        let (tree, dropped, table_writer) = (self.tree.clone(), self.dropped.clone(), self.compaction_writer());
        let work: JobFuture = if self.is_dropping {
            Box::pin(async move { tree.drop_keyspaces(&dropped).await })
        } else if repin_now {
            let repin = self.engine.repin();
            Box::pin(async move {
                repin.await;
                Ok(())
            })
        } else if self.continue_full_compaction(core, now) {
            Box::pin(tree.compact_with(true, table_writer))
        } else if tree.needs_compaction() && !self.is_compaction_deferred(now) {
            Box::pin(tree.compact_with(false, table_writer))
        } else {
            return self.notify_compaction_waiters(core);
        };
        // Not after a refit that changed nothing: what cannot be read would be tried for ever.
        self.repin_checked_at = self.repin_checked_at.filter(|_| repin_now);
        self.compaction = Some(work);
        self.executor.waker.wake_by_ref();
    }

    /// Whether merges wait although they are wanted.
    fn is_compaction_deferred(&self, now: Instant) -> bool {
        let flushed = if self.flush.is_some() { Some(now) } else { self.idle_since };
        self.compaction_waiters.is_empty()
            && flushed.is_some_and(|flushed| self.bulk_load.should_defer(&self.tree, flushed, now))
    }

    /// Whether the next merge is one of those that merge all there is; whoever waited for the last of them hears of it.
    fn continue_full_compaction(&mut self, core: &Core, now: Instant) -> bool {
        loop {
            if let Some(full_compaction) = &mut self.full_compaction {
                if full_compaction.should_continue(&self.tree, self.flushed_seq) {
                    return true;
                }
                let done = self.full_compaction.take().into_iter().flat_map(|full_compaction| full_compaction.replies);
                self.purger.reply_after_purge(done, &Ok(()));
                self.publish_stats(core, memtable_bytes(&core.super_version.load()));
                self.executor.waker.wake_by_ref();
            }
            let is_idle = self.idle_since.is_some_and(|since| now.duration_since(since) > IDLE_COMPACTION_DELAY);
            let is_requested = |scheduler: &Scheduler<D>| is_idle || !scheduler.compaction_waiters.is_empty();
            let replies = if !self.compact_all_waiters.is_empty() {
                std::mem::take(&mut self.compact_all_waiters)
            } else if self.flush.is_none() && is_requested(self) && self.tree.needs_full_compaction() {
                self.idle_since = None;
                // Once for all who wait: others may write meanwhile.
                std::mem::take(&mut self.compaction_waiters)
            } else {
                return false;
            };
            self.full_compaction = Some(FullCompaction::new(&self.tree, self.flushed_seq, replies));
        }
    }

    /// Nothing is to be merged now.
    fn notify_compaction_waiters(&mut self, core: &Core) {
        if self.flush.is_none() && !self.compaction_waiters.is_empty() {
            self.publish_stats(core, memtable_bytes(&core.super_version.load()));
            self.purger.reply_after_purge(self.compaction_waiters.drain(..), &Ok(()));
            self.executor.waker.wake_by_ref();
        }
    }

    fn flush_future(&self, core: &Arc<Core>, memtable: &Arc<ConcurrentMemtable>, last_seq: u64) -> JobFuture {
        let at = FlushPoint { index: last_seq, log_time_ms: core.options.now_ms(), ..FlushPoint::default() };
        let (tree, tasks, input) =
            (self.tree.clone(), self.flusher.tasks().clone(), TableInput::Memtable(memtable.clone()));
        Box::pin(async move { tree.flush_with(at, async move |output| tasks.write(input, output).await).await })
    }

    /// Writes the tables of merges, with as many threads beside this one as there are idle processors when one begins.
    fn compaction_writer(&self) -> impl CompactionWriter<D> + use<D> {
        let (engine, root, idle) = (self.engine.0.clone(), self.root.clone(), self.idle_cpus.clone());
        async move |runs: Vec<Arc<Run<D>>>, output: OutputOptions| {
            subcompaction::write(&engine.table_factory(), &root, idle.get(), runs, output).await
        }
    }

    fn poll(&mut self, core: &Core, preallocator: &Preallocator, now: Instant) {
        let waker = self.executor.waker.clone();
        let mut cx = Context::from_waker(&waker);
        if let Some((mut work, memtable, last_seq)) = self.flush.take() {
            match work.as_mut().poll(&mut cx) {
                Poll::Pending => self.flush = Some((work, memtable, last_seq)),
                Poll::Ready(Err(error)) => {
                    drop(work);
                    self.on_flush_failed(core, QueuedJob::Flush(memtable, last_seq), error, now);
                    waker.wake_by_ref();
                }
                Poll::Ready(Ok(())) => {
                    drop(work);
                    match self.publish_tables(core, Some(&memtable)) {
                        Ok(()) => {
                            core.memtable_pool.release(memtable);
                            self.idle_since = Some(now);
                            self.flushed_seq = last_seq;
                            preallocator.set_flushed_seq(last_seq);
                        }
                        Err(error) => self.on_flush_failed(core, QueuedJob::Publish(memtable, last_seq), error, now),
                    }
                    waker.wake_by_ref();
                }
            }
        }
        if let Some(mut work) = self.compaction.take() {
            match work.as_mut().poll(&mut cx) {
                Poll::Pending => self.compaction = Some(work),
                Poll::Ready(result) => {
                    // Also what it has done before it failed: readers hold on to the tables that they see, and to their space.
                    let published = self.publish_tables(core, None);
                    let result = result.and(published);
                    let last_backoff = self.compaction_retry.take().map_or(Duration::ZERO, |(_, backoff)| backoff);
                    if let Err(error) = &result {
                        tracing::error!(%error, "a merge failed");
                        let backoff = (2 * last_backoff).clamp(RETRY_DELAY, COMPACTION_RETRY_MAX);
                        self.compaction_retry = Some((now + backoff, backoff));
                        self.needs_drop |= self.is_dropping;
                        let full_compaction =
                            self.full_compaction.take().into_iter().flat_map(|full_compaction| full_compaction.replies);
                        let waiting = full_compaction
                            .chain(self.compaction_waiters.drain(..))
                            .chain(self.compact_all_waiters.drain(..));
                        waiting.for_each(|reply| reply.send(Err(error.clone())));
                    }
                    self.publish_stats(core, memtable_bytes(&core.super_version.load()));
                    waker.wake_by_ref();
                }
            }
        }
        self.purger.poll(&mut cx);
    }

    /// A flush is to be made again.
    fn on_flush_failed(&mut self, core: &Core, job: QueuedJob, error: StorageError, now: Instant) {
        tracing::error!(%error, "a flush failed");
        self.flush_retry_at = Some(now + RETRY_DELAY);
        self.fail_waiters(&error);
        // No checkpoint waits any more, and what was of removed trees may be the room that is missing.
        self.pending_drops.iter_mut().for_each(|(last_seq, _)| *last_seq = 0);
        core.memtable_pool.set_flush_error(error);
        self.queue.push_front(job);
        if self.flusher.is_finished() {
            match start_flusher(&self.root, &self.engine, &self.executor) {
                Ok(another) => self.flusher = another,
                Err(error) => tracing::error!(%error, "nobody flushes"),
            }
        }
    }

    /// Whoever waits for flushes hears that they fail: they are tried again, but nobody knows for how long.
    fn fail_waiters(&mut self, error: &StorageError) {
        for waiting in std::mem::take(&mut self.queue) {
            match waiting {
                QueuedJob::Flush(..) | QueuedJob::Publish(..) => self.queue.push_back(waiting),
                QueuedJob::WaitForFlush(reply) | QueuedJob::WaitForCompaction(reply) => reply.send(Err(error.clone())),
                QueuedJob::CompactAll(reply) | QueuedJob::Checkpoint(_, reply) => reply.send(Err(error.clone())),
            }
        }
        self.compaction_waiters.drain(..).for_each(|reply| reply.send(Err(error.clone())));
    }

    /// Readers see the tables as they are now, and no longer a memtable that is in them.
    fn publish_tables(&mut self, core: &Core, flushed: Option<&Arc<ConcurrentMemtable>>) -> Result<(), StorageError> {
        let tables = self.reader_tables(&core.super_version.load().tables)?;
        let is_flushed =
            |memtable: &Arc<ConcurrentMemtable>| flushed.is_some_and(|flushed| Arc::ptr_eq(flushed, memtable));
        core.super_version.rcu(|view| {
            let frozen = view.frozen.iter().filter(|memtable| !is_flushed(memtable)).cloned().collect();
            SuperVersion { frozen, tables: tables.clone(), ..(**view).clone() }
        });
        core.cache.set_budget(core.options.block_cache_bytes(self.engine.stats().mapped_bytes));
        Ok(())
    }

    /// The tables as readers on other threads have them open; those of `before` stay open.
    fn reader_tables(&self, before: &ReaderTables) -> Result<Arc<ReaderTables>, StorageError> {
        let known: BTreeMap<u64, _> = before.tables().map(|table| (table.table_ref().number, table)).collect();
        let version = self.tree.current_version();
        let live_tables = version.live_tables().map(|live| {
            let table = match &live.table {
                Err(error) => Err(error.clone()),
                Ok(table) => Ok(match known.get(&table.table_ref().number) {
                    Some(&open) if open.shares_state_with(table) => open.clone(),
                    // More of it is in memory, or less.
                    Some(&open) => open.with_state_of(table),
                    None => {
                        table.detach().attach(self.reader_disk.clone(), self.reader_disk.open_blocking(table.path())?)
                    }
                }),
            };
            Ok(LiveTable { entry: live.entry.clone(), table })
        });
        let live_tables = live_tables.collect::<Result<Vec<_>, StorageError>>()?;
        Ok(Arc::new(Version::of(version.flush_point.clone(), live_tables)))
    }

    /// What is done now and then: memory and log segments made ready, writers paced, numbers told.
    fn maintain(&mut self, core: &Core, preallocator: &Preallocator, now: Instant) {
        if now.duration_since(self.last_throttle_update.0) < THROTTLE_INTERVAL {
            return;
        }
        let written = core.written_bytes.load(Ordering::Relaxed);
        let new_bytes = written.wrapping_sub(self.last_throttle_update.1);
        self.last_throttle_update = (now, written);
        self.has_recent_writes = new_bytes > 0;
        self.update_idle_cpus();
        let view = core.super_version.load();
        let memtables = memtable_bytes(&view);
        let (each_bytes, needs_compaction) = (core.options.memtable_bytes(), self.tree.needs_compaction());
        self.bulk_load.observe_reads(&view.tables, now);
        let deferred = self.is_compaction_deferred(now);
        let runs = self.bulk_load.throttled_runs(self.tree.run_count(), deferred);
        let runs = Some(runs).filter(|_| needs_compaction && !deferred);
        let delay = self.engine.threaded_delay_ns_per_byte(new_bytes, memtables, each_bytes, runs);
        core.write_delay_ns_per_byte.store(delay.to_bits(), Ordering::Relaxed);
        if new_bytes > 0 {
            preallocator.wake();
        }
        let pin_state = Some(self.engine.pinned_bytes());
        if self.compaction.is_none() && self.repin_checked_at != pin_state {
            self.repin_checked_at = pin_state;
            self.needs_repin |= self.engine.needs_repin();
        }
        self.publish_stats(core, memtables);
    }

    fn update_idle_cpus(&self) {
        // One for this thread, one for who writes, one for who flushes. A merge that failed may have lacked threads or descriptors.
        let busy = 1 + usize::from(self.has_recent_writes) + usize::from(self.flush.is_some());
        // In a load flushes are all there is to do, and writers wait for their memory.
        self.executor.duty_cycle.set(self.has_recent_writes && self.compaction.is_some() && busy >= self.cpus);
        let idle = if self.compaction_retry.is_some() { 0 } else { self.cpus.saturating_sub(busy) };
        self.idle_cpus.set(idle.min(SUBCOMPACTION_THREADS_MAX));
    }

    /// Whoever asks sees these numbers.
    fn publish_stats(&self, core: &Core, memtables: usize) {
        let mut stats = self.engine.stats();
        stats.memtable_bytes = memtables;
        stats.spare_bytes = core.memtable_pool.spare_bytes();
        stats.retained_bytes = core.memtable_pool.held_bytes();
        stats.cache_bytes = core.cache.bytes();
        (stats.cache_hits, stats.cache_misses) = core.cache.hits_and_misses();
        *core.stats.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = stats;
    }
}

/// Starts the thread that makes the tables of flushes.
fn start_flusher<D: Disk>(
    root: &Root,
    engine: &Engine<D>,
    executor: &LocalExecutor,
) -> Result<TableWorker, StorageError> {
    TableWorker::start("ringkv-db-flush", root.clone(), engine.0.factory_context(), executor.duty_cycle.clone())
}

/// Tells writers when the thread ends, however it does: they would wait for memory that nobody gives.
struct ExitGuard<'c>(&'c Core);

impl Drop for ExitGuard<'_> {
    fn drop(&mut self) {
        self.0.memtable_pool.close();
    }
}

/// Bytes of records in memory.
fn memtable_bytes(view: &SuperVersion) -> usize {
    std::iter::once(&view.active).chain(&view.frozen).map(|memtable| memtable.bytes()).sum()
}

/// Runs a future on this thread to its end; nothing else happens meanwhile.
pub(super) fn run_to_completion<T>(executor: &LocalExecutor, work: impl Future<Output = T>) -> Result<T, StorageError> {
    let mut work = std::pin::pin!(work);
    let mut cx = Context::from_waker(&executor.waker);
    loop {
        executor.take_woken();
        if let Poll::Ready(output) = work.as_mut().poll(&mut cx) {
            executor.waker.wake_by_ref();
            return Ok(output);
        }
        executor.poll_io(PARK_TIMEOUT)?;
    }
}
