//! Event loop of the main background thread, which schedules flushes and compactions.
//!
//! At most one flush and one compaction run at a time, concurrently. A worker thread writes the flush's tables. Between
//! polls, the loop accepts jobs, publishes new tables to readers, and updates the write throttle and the statistics.

use crate::background::bulk_load::BulkLoadDetector;
use crate::background::executor::PARK_TIMEOUT;
use crate::background::file_purge::FilePurger;
use crate::background::fragmentation::compact_while_fragmented;
use crate::background::full_compaction::FullCompaction;
use crate::background::reclaim::Reclaimer;
use crate::background::worker::{TableInput, TableWorker};
use crate::background::{
    Job, LocalExecutor, OpenedSender, Preallocator, Reply, checkpoint, release_segments, subcompaction, unix_time_ms,
};
use crate::blocking_disk::BlockingDisk;
use crate::state::Core;
use crate::super_version::{DroppedKeyspaces, ReaderTables, SuperVersion};
use crate::{DbOptions, lock};
use ringkv_storage::compaction::activity::Load;
use ringkv_storage::disk::Disk;
use ringkv_storage::disk::file_cache::FileHandle;
use ringkv_storage::disk::files::Root;
use ringkv_storage::engine::{Engine, EngineStats};
use ringkv_storage::error::StorageError;
use ringkv_storage::internals::{CompactionWriter, ConcurrentMemtable, OutputOptions, Run};
use ringkv_storage::manifest::FlushPoint;
use ringkv_storage::tree::Tree;
use ringkv_wire::ids::ShardId;
use std::cell::Cell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// The engine's only tree. The database's named trees are keyspaces in it.
const TREE: ShardId = ShardId(0);
/// Delay before a failed flush is retried, and the initial backoff of a failed compaction.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Limit of the exponential backoff for compactions. On a nearly full disk, every attempt fills the disk again.
const COMPACTION_RETRY_MAX: Duration = Duration::from_secs(60);
/// Maximum number of extra threads per compaction. Each opens its own files and holds keys in memory.
const SUBCOMPACTION_THREADS_MAX: usize = 3;
/// Interval between updates of the write delay.
const THROTTLE_INTERVAL: Duration = Duration::from_millis(2);

type JobFuture = Pin<Box<dyn Future<Output = Result<(), StorageError>>>>;

/// The engine's state right after it was opened.
pub(crate) struct OpenedEngine {
    pub tables: Arc<ReaderTables>,
    /// Initial statistics.
    pub stats: EngineStats,
}

/// State of the main background thread.
pub(crate) struct Scheduler<D: Disk> {
    engine: Engine<D>,
    tree: Tree<D>,
    reader_disk: BlockingDisk,
    /// The worker thread that writes the tables of flushes.
    flusher: TableWorker,
    /// The database's directory.
    root: Root,
    /// Number of CPUs. `idle_cpus` is the number available for subcompactions.
    cpus: usize,
    idle_cpus: Rc<Cell<usize>>,
    /// Whether a write happened in the last throttle interval.
    has_recent_writes: bool,
    executor: LocalExecutor,
    queue: VecDeque<Job>,
    flush: Option<(JobFuture, Arc<ConcurrentMemtable>, u64)>,
    compaction: Option<JobFuture>,
    full_compaction: Option<FullCompaction>,
    bulk_load: BulkLoadDetector,
    purger: FilePurger,
    reclaimer: Reclaimer,
    /// Callers that wait until no compaction is pending.
    compaction_waiters: Vec<Reply>,
    /// Callers whose full compaction has not started yet.
    compact_all_waiters: Vec<Reply>,
    /// Sets of removed trees, each waiting until its sequence number is flushed. The data is dropped only then, so that
    /// a checkpoint either records a tree's removal or has all of its data.
    pending_drops: VecDeque<(u64, Arc<DroppedKeyspaces>)>,
    /// Keyspaces that flushes and compactions skip. `needs_drop` is set while tables may still hold their data, and
    /// `is_dropping` while the compaction slot is removing that data.
    dropped: Arc<DroppedKeyspaces>,
    needs_drop: bool,
    is_dropping: bool,
    /// Whether the choice of indexes and filters to pin in memory must be revised.
    ///
    /// `repin_checked_at` is the pinned size at the last check, or `None` after a compaction. The check repeats
    /// whenever that size changes, because readers can keep old tables, and their pinned memory, for any length of
    /// time.
    needs_repin: bool,
    repin_checked_at: Option<usize>,
    /// Earliest time for the next flush, after a failure.
    flush_retry_at: Option<Instant>,
    /// Earliest time for the next compaction after a failure, and the current backoff.
    compaction_retry: Option<(Instant, Duration)>,
    /// All writes up to this sequence number are in tables.
    flushed_seq: u64,
    /// Time of the last flush or of the open. `None` from the start of an automatic full compaction to the next flush.
    idle_since: Option<Instant>,
    last_throttle_update: (Instant, u64),
}

impl<D: Disk<File = FileHandle>> Scheduler<D> {
    /// Opens the engine and sends the outcome to `opened`. Returns `None` on failure.
    pub fn open(
        disk: D,
        root: Root,
        options: &DbOptions,
        executor: LocalExecutor,
        opened: &OpenedSender,
    ) -> Option<Scheduler<D>> {
        let opening = async {
            let engine = Engine::open(disk, "", options.engine_options()).await?;
            engine.allow_grouped_indexes();
            compact_while_fragmented(&engine.tree(TREE)).await;
            Ok(engine)
        };
        let engine = run_to_completion(&executor, opening).and_then(|engine| engine);
        let started = engine.and_then(|engine| Ok((start_flusher(&root, &engine)?, engine)));
        let (flusher, engine) = match started {
            Ok(started) => started,
            Err(error) => {
                let _ = opened.send(Err(error));
                return None;
            }
        };
        let tree = engine.tree(TREE);
        let now = Instant::now();
        let reader_disk = BlockingDisk::new(root.clone());
        let flushed_seq = tree.levels().flushed_index();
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
            queue: VecDeque::new(),
            flush: None,
            compaction: None,
            full_compaction: None,
            bulk_load: BulkLoadDetector::default(),
            purger: FilePurger::new(now),
            reclaimer: Reclaimer::new(now),
            compaction_waiters: Vec::new(),
            compact_all_waiters: Vec::new(),
            pending_drops: VecDeque::new(),
            dropped: Arc::default(),
            needs_drop: false,
            is_dropping: false,
            needs_repin: false,
            repin_checked_at: None,
            flush_retry_at: None,
            compaction_retry: None,
            flushed_seq,
            idle_since: Some(now),
            last_throttle_update: (now, 0),
        };
        let result = OpenedEngine { tables: scheduler.reader_tables(), stats: scheduler.engine.stats() };
        opened.send(Ok(result)).is_ok().then_some(scheduler)
    }

    /// Waits for the shared [`Core`], then runs the event loop until [`Job::Stop`] arrives.
    pub fn run(&mut self, core: &Receiver<Arc<Core>>, mailbox: &Receiver<Job>) {
        let Ok(core) = core.recv() else { return };
        let _exit_guard = ExitGuard(&core);
        let preallocator = match Preallocator::start(&core) {
            Ok(preallocator) => preallocator,
            Err(error) => return core.memtable_pool.set_flush_error(error),
        };
        while self.drain_mailbox(mailbox) {
            let now = Instant::now();
            // A full compaction keeps its expiry time. It would never end while values keep expiring.
            self.reclaimer.tick(&core, &self.tree, self.full_compaction.is_none(), now);
            self.start_jobs(&core, now);
            if self.purger.start_if_due(&self.engine, now) {
                self.executor.waker.wake_by_ref();
            }
            let woken = self.executor.take_woken();
            if woken {
                self.poll(&core, &preallocator, now);
            }
            self.maintain(&core, &preallocator, now);
            // Memtables fill up while a flush runs or awaits a retry, so `maintain` must update the throttle often.
            let timeout = if self.flush.is_some() || !self.queue.is_empty() { THROTTLE_INTERVAL } else { PARK_TIMEOUT };
            if let Err(error) = self.executor.poll_io(timeout) {
                tracing::error!(
                    "the database rejects writes after an I/O error in its background thread: {error}; reopen it"
                );
                core.memtable_pool.set_flush_error(error);
                return;
            }
        }
        if self.engine.has_obsolete_files() {
            // The next open deletes any file that remains.
            let _ = run_to_completion(&self.executor, self.engine.purge_obsolete_files());
        }
    }

    /// Moves new jobs from `mailbox` to the queues. Returns false if the thread should exit.
    fn drain_mailbox(&mut self, mailbox: &Receiver<Job>) -> bool {
        loop {
            match mailbox.try_recv() {
                Ok(Job::DropTrees { trees, last_seq }) => self.pending_drops.push_back((last_seq, trees)),
                Ok(Job::Stop) | Err(TryRecvError::Disconnected) => return false,
                Ok(job) => self.queue.push_back(job),
                Err(TryRecvError::Empty) => return true,
            }
        }
    }

    /// Starts queued jobs in order, up to the next flush, and starts a compaction if none is running.
    fn start_jobs(&mut self, core: &Arc<Core>, now: Instant) {
        let may_flush = self.flush_retry_at.is_none_or(|retry| retry <= now);
        while may_flush && self.flush.is_none() {
            match self.queue.pop_front() {
                Some(Job::Flush { memtable, last_seq }) => {
                    self.bulk_load.sample_memtable(&self.tree, &memtable);
                    let work = self.flush_future(&memtable, last_seq);
                    self.flush = Some((work, memtable, last_seq));
                    self.executor.waker.wake_by_ref();
                }
                Some(Job::WaitForFlush(reply)) => {
                    // Release the segments before replying, because the caller may close the database at once.
                    release_segments(&core.journal, self.flushed_seq);
                    self.publish_stats(core);
                    let _ = reply.send(Ok(()));
                }
                Some(Job::WaitForCompaction(reply)) => {
                    self.compaction_waiters.push(reply);
                    self.compaction_retry = None;
                }
                Some(Job::CompactAll(reply)) => {
                    self.compact_all_waiters.push(reply);
                    self.compaction_retry = None;
                }
                Some(Job::Checkpoint(dir, reply)) => {
                    let result = run_to_completion(&self.executor, checkpoint::create(&self.tree, core, &dir));
                    let _ = reply.send(result.and_then(|result| result));
                }
                Some(Job::DropTrees { .. } | Job::Stop) => unreachable!("`drain_mailbox` does not queue these jobs"),
                None => break,
            }
        }
        while let Some((_, dropped)) = self.pending_drops.pop_front_if(|(last_seq, _)| *last_seq <= self.flushed_seq) {
            let excluded = dropped.clone();
            self.tree.visibility().restrict_keys(move |keyspace, _| !excluded.contains(&keyspace));
            self.dropped = dropped;
            self.needs_drop = true;
        }
        if self.compaction.is_none() && self.compaction_retry.is_none_or(|(retry, _)| retry <= now) {
            self.start_compaction(core, now);
        }
    }

    /// Fills the compaction slot. In order of priority: drop removed trees, repin, full compaction, normal compaction,
    /// measure hidden bytes.
    fn start_compaction(&mut self, core: &Core, now: Instant) {
        // A flush may have just finished and freed a CPU.
        self.update_idle_cpus();
        self.is_dropping = std::mem::take(&mut self.needs_drop);
        let repin_now = !self.is_dropping && std::mem::take(&mut self.needs_repin);
        let tree = self.tree.clone();
        let dropped = self.dropped.clone();
        let table_writer = self.compaction_writer();
        let work: JobFuture = if self.is_dropping {
            Box::pin(async move { tree.rewriter().drop_keyspaces(&dropped.iter().collect()).await.map(drop) })
        } else if repin_now {
            let repin = self.engine.repin();
            Box::pin(async move {
                repin.await;
                Ok(())
            })
        } else if self.continue_full_compaction(core) {
            Box::pin(tree.compact_with(true, table_writer))
        } else if tree.compactor().needs_compaction() && !self.is_compaction_deferred(now) {
            Box::pin(tree.compact_with(false, table_writer))
        } else {
            self.notify_compaction_waiters(core);
            if !tree.compactor().needs_measurement() {
                return;
            }
            Box::pin(async move {
                tree.compactor().measure_hidden_bytes().await;
                Ok(())
            })
        };
        // Any job but a repin triggers a new check. Otherwise an unreadable table would be retried forever.
        self.repin_checked_at = self.repin_checked_at.filter(|_| repin_now);
        self.compaction = Some(work);
        self.executor.waker.wake_by_ref();
    }

    /// Returns whether compaction is deferred for a bulk load. A waiting caller overrides the deferral.
    fn is_compaction_deferred(&self, now: Instant) -> bool {
        let flushed = if self.flush.is_some() { Some(now) } else { self.idle_since };
        self.compaction_waiters.is_empty()
            && flushed.is_some_and(|flushed| self.bulk_load.should_defer(&self.tree, flushed, now))
    }

    /// Returns whether the next compaction is a step of a full compaction.
    ///
    /// Completes a finished full compaction and queues its replies. Starts a new one if a caller requested it, or if it
    /// is worthwhile and the database is idle or a caller waits for compaction.
    fn continue_full_compaction(&mut self, core: &Core) -> bool {
        loop {
            if let Some(full_compaction) = &mut self.full_compaction {
                if full_compaction.should_continue(&self.tree) {
                    return true;
                }
                let done = self.full_compaction.take().into_iter().flat_map(|full_compaction| full_compaction.replies);
                self.purger.reply_after_purge(done, &Ok(()));
                self.publish_stats(core);
                self.executor.waker.wake_by_ref();
            }
            let is_idle = self.idle_since.is_some() && self.reclaimer.load() != Load::Heavy;
            // A waiter must not depend on a pause between flushes, because a slow disk never has one.
            let is_requested = is_idle && self.flush.is_none() || !self.compaction_waiters.is_empty();
            let replies = if !self.compact_all_waiters.is_empty() {
                std::mem::take(&mut self.compact_all_waiters)
            } else if is_requested && self.tree.compactor().needs_full_compaction() {
                self.idle_since = None;
                // One full compaction serves all current waiters, even if more writes arrive meanwhile.
                std::mem::take(&mut self.compaction_waiters)
            } else {
                return false;
            };
            self.tree.compactor().set_expiry_time(unix_time_ms());
            self.full_compaction = Some(FullCompaction::new(&self.tree, replies));
        }
    }

    /// Queues the replies to the compaction waiters. Called when no compaction is due.
    fn notify_compaction_waiters(&mut self, core: &Core) {
        if !self.compaction_waiters.is_empty() {
            self.publish_stats(core);
            self.purger.reply_after_purge(self.compaction_waiters.drain(..), &Ok(()));
            self.executor.waker.wake_by_ref();
        }
    }

    fn flush_future(&self, memtable: &Arc<ConcurrentMemtable>, last_seq: u64) -> JobFuture {
        let at = FlushPoint { index: last_seq, log_time_ms: unix_time_ms(), ..FlushPoint::default() };
        let tree = self.tree.clone();
        let tasks = self.flusher.tasks().clone();
        let input = TableInput::Memtable(memtable.clone());
        Box::pin(
            async move { tree.installer().flush_with(at, async move |output| tasks.write(input, output).await).await },
        )
    }

    /// Returns the table writer for a compaction. It uses one extra thread per CPU that is idle when it starts.
    fn compaction_writer(&self) -> impl CompactionWriter<D> + use<D> {
        let engine = self.engine.clone();
        let root = self.root.clone();
        let idle = self.idle_cpus.clone();
        async move |runs: Vec<Arc<Run<D>>>, output: OutputOptions| {
            subcompaction::write(&engine.table_factory(), &root, idle.get(), runs, output).await
        }
    }

    /// Polls the running flush, compaction and file purge, and handles their completion.
    fn poll(&mut self, core: &Core, preallocator: &Preallocator, now: Instant) {
        let waker = self.executor.waker.clone();
        let mut cx = Context::from_waker(&waker);
        if let Some((mut work, memtable, last_seq)) = self.flush.take() {
            match work.as_mut().poll(&mut cx) {
                Poll::Pending => self.flush = Some((work, memtable, last_seq)),
                Poll::Ready(Err(error)) => {
                    drop(work);
                    self.on_flush_failed(core, Job::Flush { memtable, last_seq }, error, now);
                    waker.wake_by_ref();
                }
                Poll::Ready(Ok(())) => {
                    drop(work);
                    self.publish_tables(core, Some(&memtable));
                    core.memtable_pool.release(memtable);
                    self.idle_since = Some(now);
                    self.flushed_seq = last_seq;
                    preallocator.set_flushed_seq(last_seq);
                    waker.wake_by_ref();
                }
            }
        }
        if let Some(mut work) = self.compaction.take() {
            match work.as_mut().poll(&mut cx) {
                Poll::Pending => self.compaction = Some(work),
                Poll::Ready(result) => {
                    // Publish even after a failure: earlier steps may have replaced tables, and their space is freed
                    // only when readers drop them.
                    self.publish_tables(core, None);
                    let last_backoff = self.compaction_retry.take().map_or(Duration::ZERO, |(_, backoff)| backoff);
                    if let Err(error) = &result {
                        tracing::error!(
                            "a compaction of the database in {} failed and will be retried: {error}",
                            core.options.path.display()
                        );
                        let backoff = (2 * last_backoff).clamp(RETRY_DELAY, COMPACTION_RETRY_MAX);
                        self.compaction_retry = Some((now + backoff, backoff));
                        self.needs_drop |= self.is_dropping;
                        let full_compaction =
                            self.full_compaction.take().into_iter().flat_map(|full_compaction| full_compaction.replies);
                        let waiting = full_compaction
                            .chain(self.compaction_waiters.drain(..))
                            .chain(self.compact_all_waiters.drain(..));
                        waiting.for_each(|reply| drop(reply.send(Err(error.clone()))));
                    }
                    self.publish_stats(core);
                    waker.wake_by_ref();
                }
            }
        }
        self.purger.poll(&mut cx);
    }

    /// Reports a failed flush to waiting callers and writers, and queues `job` for a retry.
    fn on_flush_failed(&mut self, core: &Core, job: Job, error: StorageError, now: Instant) {
        tracing::error!(
            "a flush of the database in {} failed and will be retried: {error}",
            core.options.path.display()
        );
        self.flush_retry_at = Some(now + RETRY_DELAY);
        self.fail_waiters(&error);
        // No checkpoint is queued any more, so drop removed trees now. That may free the space that the flush needs.
        self.pending_drops.iter_mut().for_each(|(last_seq, _)| *last_seq = 0);
        core.memtable_pool.set_flush_error(error);
        self.queue.push_front(job);
        if self.flusher.is_finished() {
            match start_flusher(&self.root, &self.engine) {
                Ok(another) => self.flusher = another,
                Err(error) => tracing::error!(
                    "cannot restart the database's flush thread yet: {error}; check `ulimit -u` and `ulimit -n`"
                ),
            }
        }
    }

    /// Fails all requests that wait for a flush, because the retries could take arbitrarily long.
    fn fail_waiters(&mut self, error: &StorageError) {
        for waiting in std::mem::take(&mut self.queue) {
            match waiting {
                Job::WaitForFlush(reply)
                | Job::WaitForCompaction(reply)
                | Job::CompactAll(reply)
                | Job::Checkpoint(_, reply) => drop(reply.send(Err(error.clone()))),
                flush => self.queue.push_back(flush),
            }
        }
        self.compaction_waiters.drain(..).for_each(|reply| drop(reply.send(Err(error.clone()))));
    }

    /// Installs a super version with the current tables and without the `flushed` memtable.
    fn publish_tables(&mut self, core: &Core, flushed: Option<&Arc<ConcurrentMemtable>>) {
        let tables = self.reader_tables();
        let is_flushed =
            |memtable: &Arc<ConcurrentMemtable>| flushed.is_some_and(|flushed| Arc::ptr_eq(flushed, memtable));
        core.super_version.rcu(|view| {
            let frozen = view.frozen.iter().filter(|memtable| !is_flushed(memtable)).cloned().collect();
            SuperVersion { frozen, tables: tables.clone(), ..(**view).clone() }
        });
        core.cache.set_budget(core.options.block_cache_bytes(self.engine.stats().mapped_bytes));
    }

    /// Returns the current tables for reader threads. They share the engine's file handles.
    fn reader_tables(&self) -> Arc<ReaderTables> {
        Arc::new(self.tree.levels().version().with_disk(&self.reader_disk))
    }

    /// Periodic work: updates the write delay, wakes the preallocator, checks pinning and publishes statistics.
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
        let each_bytes = core.options.memtable_bytes();
        let needs_compaction = self.tree.compactor().needs_compaction();
        self.bulk_load.observe_reads(&view.tables, now);
        let deferred = self.is_compaction_deferred(now);
        let runs = self.bulk_load.throttled_runs(self.tree.levels().run_count(), deferred);
        let runs = (needs_compaction && !deferred).then_some(runs);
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
        self.publish_stats(core);
    }

    fn update_idle_cpus(&self) {
        // Count one CPU each for this thread, the writers and a running flush.
        let busy = 1 + usize::from(self.has_recent_writes) + usize::from(self.flush.is_some());
        // Retry a failed compaction on one thread, because it may have run out of threads or file descriptors.
        let idle = if self.compaction_retry.is_some() { 0 } else { self.cpus.saturating_sub(busy) };
        self.idle_cpus.set(idle.min(SUBCOMPACTION_THREADS_MAX));
    }

    /// Updates the statistics that `Db::stats` returns.
    fn publish_stats(&self, core: &Core) {
        let mut stats = self.engine.stats();
        stats.memtable_bytes = memtable_bytes(&core.super_version.load());
        stats.spare_bytes = core.memtable_pool.spare_bytes();
        stats.retained_bytes = core.memtable_pool.held_bytes();
        stats.cache_bytes = core.cache.bytes();
        (stats.cache_hits, stats.cache_misses) = core.cache.hits_and_misses();
        *lock(&core.stats) = stats;
    }
}

/// Starts the worker thread that writes the tables of flushes.
fn start_flusher<D: Disk>(root: &Root, engine: &Engine<D>) -> Result<TableWorker, StorageError> {
    TableWorker::start("ringkv-db-flush", root.clone(), engine.table_factory().context)
}

/// Closes the memtable pool when the thread exits, even by panic. Writers would otherwise wait for memory forever.
struct ExitGuard<'c>(&'c Core);

impl Drop for ExitGuard<'_> {
    fn drop(&mut self) {
        self.0.memtable_pool.close();
    }
}

/// Returns the size of the records in all memtables.
fn memtable_bytes(view: &SuperVersion) -> usize {
    view.memtables().map(|memtable| memtable.bytes()).sum()
}

/// Runs `work` to completion on this thread. No other job is polled meanwhile.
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
