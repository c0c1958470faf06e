//! The background threads of a database.
//!
//! The main background thread runs the [`Scheduler`], which owns the engine, updates the manifest and compacts tables.
//! Worker threads write the tables of flushes and subcompactions. Each of these threads has its own io_uring instance,
//! or falls back to blocking system calls. Two more threads, owned by the [`Preallocator`], prepare memory and journal
//! segments, and the [`Syncer`] syncs the journal.

mod bulk_load;
mod checkpoint;
mod executor;
mod file_purge;
mod fragmentation;
mod full_compaction;
mod reclaim;
mod scheduler;
mod subcompaction;
mod syncer;
mod worker;

pub(crate) use executor::LocalExecutor;
pub(crate) use scheduler::{OpenedEngine, Scheduler};
pub(crate) use syncer::Syncer;

use futures_channel::oneshot;
use ringkv_storage::disk::Disk;
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::disk::uring::UringDisk;
use ringkv_storage::disk::uring::driver::{Uring, UringOptions};
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_storage::internals::ConcurrentMemtable;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, UNIX_EPOCH};

use crate::error::Error;
use crate::state::{Core, THREAD_EXITED};
use crate::super_version::DroppedKeyspaces;
use crate::{DbOptions, journal};

/// Range of the distance ahead of the writer at which memtable memory is prefaulted. The distance is the amount written
/// since the open. Below the range nothing is prefaulted, so that a small database stays small.
const PREFAULT_AHEAD_BYTES: RangeInclusive<u64> = 512 << 10..=16 << 20;
/// How often a preallocator thread checks for work when it is not woken.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Sends a job's result to the waiting caller.
pub(crate) type Reply = oneshot::Sender<Result<(), StorageError>>;

/// A request to the background thread. Requests with a reply start after all earlier flushes have finished.
pub(crate) enum Job {
    /// Flush a frozen memtable, whose last write has the sequence number `last_seq`.
    Flush { memtable: Arc<ConcurrentMemtable>, last_seq: u64 },
    /// Reply when all earlier flushes have finished.
    WaitForFlush(Reply),
    /// Reply when no compaction is pending.
    WaitForCompaction(Reply),
    /// Run a full compaction.
    CompactAll(Reply),
    /// Create a checkpoint in the given directory.
    Checkpoint(PathBuf, Reply),
    /// Drop the data of removed trees. Once all writes up to `last_seq` are flushed, flushes and compactions skip these
    /// keyspaces, and their data is removed from existing tables.
    DropTrees { trees: Arc<DroppedKeyspaces>, last_seq: u64 },
    /// Exit the thread.
    Stop,
}

/// Sends jobs to the background thread and wakes it.
pub(crate) struct JobSender {
    jobs: Sender<Job>,
    thread: Thread,
}

impl JobSender {
    /// Sends `job`. If the thread has exited, the job is dropped; see [`job_result`].
    pub fn send(&self, job: Job) {
        let _ = self.jobs.send(job);
        self.wake();
    }

    /// Makes the thread check for due work now.
    pub fn wake(&self) {
        self.thread.unpark();
    }

    /// Sends a job that has a reply. Pass the receiver to [`job_result`].
    pub fn request(&self, job: impl FnOnce(Reply) -> Job) -> oneshot::Receiver<Result<(), StorageError>> {
        let (reply, response) = oneshot::channel();
        self.send(job(reply));
        response
    }
}

/// Blocks until a job's reply arrives. A missing reply means that the background thread has exited.
pub(crate) fn job_result(response: oneshot::Receiver<Result<(), StorageError>>) -> Result<(), Error> {
    Ok(pollster::block_on(response).map_err(|_| Error::BackgroundFailed { cause: THREAD_EXITED })??)
}

/// A background thread that has opened the engine and waits to receive the shared [`Core`].
pub(crate) struct StartedThread {
    pub opened: OpenedEngine,
    pub job_sender: JobSender,
    pub core_sender: SyncSender<Arc<Core>>,
    pub thread: JoinHandle<()>,
}

/// Starts the background thread for the database in `root`, and waits until the thread has opened the engine.
pub(crate) fn start(root: Root, options: DbOptions) -> Result<StartedThread, StorageError> {
    let (jobs, mailbox) = channel();
    let (opened, opened_rx) = sync_channel(1);
    let (core_sender, core_rx) = sync_channel(1);
    let failed = |error| DiskError::io("", "start the background thread", error);
    let work = move || run(root, &options, mailbox, &opened, &core_rx);
    let thread = thread::Builder::new().name("ringkv-db".to_owned()).spawn(work).map_err(failed)?;
    let interrupted = StorageError::Interrupted { what: "opening the database" };
    match opened_rx.recv().unwrap_or(Err(interrupted)) {
        Ok(opened) => {
            let job_sender = JobSender { jobs, thread: thread.thread().clone() };
            Ok(StartedThread { opened, job_sender, core_sender, thread })
        }
        Err(error) => {
            // Join the thread, because it keeps files in the directory open until it exits.
            let _ = thread.join();
            Err(error)
        }
    }
}

impl StartedThread {
    /// Stops and joins the thread without sending it a [`Core`].
    pub fn abort(self) {
        drop(self.core_sender);
        let _ = self.thread.join();
    }
}

type OpenedSender = SyncSender<Result<OpenedEngine, StorageError>>;

fn run(root: Root, options: &DbOptions, mailbox: Receiver<Job>, opened: &OpenedSender, core: &Receiver<Arc<Core>>) {
    match Uring::new(UringOptions { submissions: 64, completions: 256 }) {
        Ok(uring) => {
            let executor = LocalExecutor::new(Some(uring.clone()));
            let disk = UringDisk::with_root(root.clone(), uring.clone());
            Scheduler::open(disk, root, options, executor, opened)
                .iter_mut()
                .for_each(|scheduler| scheduler.run(core, &mailbox));
            // In-flight I/O must complete before its buffers are freed.
            let _ = uring.shutdown();
        }
        Err(uring_error) => {
            tracing::info!("the database uses blocking system calls, because io_uring is unavailable: {uring_error}");
            match PosixDisk::with_root(root.clone()) {
                Ok(disk) => {
                    let last = disk.clone();
                    Scheduler::open(disk, root, options, LocalExecutor::new(None), opened)
                        .iter_mut()
                        .for_each(|scheduler| scheduler.run(core, &mailbox));
                    // The disk's I/O thread runs requests in order, so this sync is a barrier: all earlier requests
                    // finish before the directory is unlocked.
                    let _ = scheduler::run_to_completion(&LocalExecutor::new(None), last.sync_dir(""));
                }
                Err(error) => drop(opened.send(Err(error.into()))),
            }
        }
    }
}

/// Owns two threads: one prefaults memory ahead of the writer, the other prepares and releases journal segments.
///
/// Both mostly wait for the kernel or the disk. They are separate threads so that they do not delay flushes, and so
/// that segment I/O does not delay prefaulting.
pub(crate) struct Preallocator {
    threads: Vec<JoinHandle<()>>,
    stop: Arc<AtomicBool>,
    /// All writes up to this sequence number are in tables.
    flushed_seq: Arc<AtomicU64>,
}

impl Preallocator {
    pub fn start(core: &Arc<Core>) -> Result<Preallocator, StorageError> {
        let mut preallocator = Preallocator { threads: Vec::new(), stop: Arc::default(), flushed_seq: Arc::default() };
        let stop = preallocator.stop.clone();
        let core_clone = core.clone();
        preallocator.spawn("ringkv-prealloc", move || preallocate_memory(&core_clone, &stop))?;
        let stop = preallocator.stop.clone();
        let flushed = preallocator.flushed_seq.clone();
        let journal = core.journal.clone();
        preallocator.spawn("ringkv-journal", move || preallocate_segments(&journal, &flushed, &stop))?;
        Ok(preallocator)
    }

    fn spawn(&mut self, name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), StorageError> {
        let failed = |error| DiskError::io("", "start a preallocator thread", error);
        self.threads.push(thread::Builder::new().name(name.to_owned()).spawn(work).map_err(failed)?);
        Ok(())
    }

    /// Reports that all writes up to `last_seq` are in tables, so that their segments can be released.
    pub fn set_flushed_seq(&self, last_seq: u64) {
        self.flushed_seq.store(last_seq, Ordering::Release);
        self.wake();
    }

    /// Wakes both threads, because the writer may have consumed prepared memory or a segment.
    pub fn wake(&self) {
        self.threads.iter().for_each(|thread| thread.thread().unpark());
    }
}

impl Drop for Preallocator {
    /// Stops and joins both threads.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        self.wake();
        // The threads log their own errors.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

fn preallocate_memory(core: &Core, stop: &AtomicBool) {
    core.cache.set_preallocator(thread::current());
    core.journal.add_preallocator(thread::current());
    while !stop.load(Ordering::Acquire) {
        let view = core.super_version.load_full();
        let active = view.active.clone();
        let table_bytes = view.tables.tables().map(|table| table.table_ref().bytes).sum();
        drop(view);
        prefault_journal(&core.journal);
        let written = core.written_bytes.load(Ordering::Relaxed).max(active.bytes() as u64);
        if written >= *PREFAULT_AHEAD_BYTES.start() {
            active.populate_ahead(written.min(*PREFAULT_AHEAD_BYTES.end()) as usize);
        }
        core.memtable_pool.preallocate(active.bytes());
        drop(active);
        // Prepare at most one cache chunk per iteration, because the writer's memory has priority.
        if !core.cache.preallocate(table_bytes) {
            thread::park_timeout(POLL_INTERVAL);
        }
    }
}

fn preallocate_segments(journal: &journal::JournalState, flushed: &AtomicU64, stop: &AtomicBool) {
    journal.add_preallocator(thread::current());
    let mut fails = false;
    let mut released = 0;
    while !stop.load(Ordering::Acquire) {
        if let Err(error) = journal.check_files() {
            return tracing::error!("the database rejects all writes: {error}; close it, and restore its directory");
        }
        prefault_journal(journal);
        fails = prepare_segments(journal, fails);
        let flushed = flushed.load(Ordering::Acquire);
        if flushed > std::mem::replace(&mut released, flushed) {
            release_segments(journal, flushed);
        }
        thread::park_timeout(POLL_INTERVAL);
    }
}

/// Prefaults journal pages and logs a failure.
fn prefault_journal(journal: &journal::JournalState) {
    if let Err(error) = journal.prefault() {
        tracing::warn!("cannot load the pages of the database's journal: {error}; check the disk and the free memory");
    }
}

/// Prepares journal segments and returns whether that failed. Only the first of consecutive failures is logged.
fn prepare_segments(journal: &journal::JournalState, failed_before: bool) -> bool {
    match journal.prepare() {
        Ok(()) => false,
        Err(error) if !failed_before => {
            tracing::warn!("writes to the database will fail until it can create a journal segment: {error}");
            true
        }
        Err(_) => true,
    }
}

/// Releases the journal segments that hold only records up to `flushed`, and logs a failure.
fn release_segments(journal: &journal::JournalState, flushed: u64) {
    if let Err(error) = journal.release(flushed) {
        tracing::warn!("cannot free the flushed journal segments of the database: {error}; check the disk");
    }
}

/// Returns the system clock's time in milliseconds since the Unix epoch.
pub(crate) fn unix_time_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}
