//! The thread behind a database: it merges, and knows the tables; others make those of flushes, and parts of merges, meanwhile. Its disk is
//! a ring of its own, or, where io_uring is refused, ordinary system calls.

#![expect(clippy::disallowed_methods, reason = "this thread has a clock of its own and may wait")]

mod bulk_load;
mod checkpoint;
mod executor;
mod file_purge;
mod full_compaction;
mod scheduler;
mod subcompaction;
mod worker;

pub(crate) use executor::LocalExecutor;
pub(crate) use scheduler::{OpenedEngine, Scheduler};

use crate::disk::Disk;
use crate::disk::blocking_thread::{OneshotReceiver, OneshotSender, oneshot};
use crate::disk::files::Root;
use crate::disk::posix::PosixDisk;
use crate::disk::uring::UringDisk;
use crate::disk::uring::driver::{Uring, UringOptions};
use crate::error::{DiskError, StorageError};
use crate::memtable::concurrent::ConcurrentMemtable;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::db::background::executor::DutyCycle;
use crate::db::error::Error;
use crate::db::state::{Core, THREAD_EXITED};
use crate::db::super_version::DroppedKeyspaces;
use crate::db::{DbOptions, journal};

/// Memory of a memtable is made ready so far ahead of the writer, bytes.
const PREFAULT_AHEAD_BYTES: usize = 16 << 20;
/// How often the preparing thread looks around when nobody calls it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// An answer that somebody waits for.
pub(crate) type Reply = OneshotSender<Result<(), StorageError>>;

/// What the thread is asked to do.
pub(crate) enum Job {
    /// Make tables of a memtable that takes no more writes; the last write in it.
    Flush { memtable: Arc<ConcurrentMemtable>, last_seq: u64 },
    /// Answer when all flushes asked for before are done.
    WaitForFlush(Reply),
    /// Answer when no merge is wanted, all flushes asked for before are done.
    WaitForCompaction(Reply),
    /// Merge until nothing is left to merge, when all flushes asked for before are done.
    CompactAll(Reply),
    /// Link the tables into a new directory, when all flushes asked for before are done.
    Checkpoint(PathBuf, Reply),
    /// These trees are there no more: from when tables hold all writes up to this one, flushes and merges leave out what is theirs, and
    /// tables are to be rid of it.
    DropTrees { trees: Arc<DroppedKeyspaces>, last_seq: u64 },
    /// End.
    Stop,
}

/// Where jobs are put.
pub(crate) struct JobSender {
    jobs: Sender<Job>,
    thread: Thread,
}

impl JobSender {
    /// Asks for a job. A thread that has ended does not answer: see [`Mail::ask`].
    pub fn send(&self, job: Job) {
        let _ = self.jobs.send(job);
        self.thread.unpark();
    }

    /// Asks for a job; [`heard`] says what the answer means.
    pub fn request(&self, job: impl FnOnce(Reply) -> Job) -> OneshotReceiver<Result<(), StorageError>> {
        let (reply, response) = oneshot();
        self.send(job(reply));
        response
    }
}

/// What a job came to; there is no answer when the thread has ended.
pub(crate) fn job_result(response: Option<Result<(), StorageError>>) -> Result<(), Error> {
    Ok(response.ok_or(Error::BackgroundFailed { cause: THREAD_EXITED })??)
}

/// The thread, which has opened the engine, and where to send it what all share.
pub(crate) struct StartedThread {
    pub opened: OpenedEngine,
    pub job_sender: JobSender,
    pub core_sender: SyncSender<Arc<Core>>,
    pub thread: JoinHandle<()>,
}

/// Starts the thread on the database in `root`: it opens the engine and waits for what all share.
pub(crate) fn start(root: Root, options: DbOptions) -> Result<StartedThread, StorageError> {
    let (jobs, mailbox) = channel();
    let (opened, opened_rx) = sync_channel(1);
    let (core_sender, core_rx) = sync_channel(1);
    let failed = |error| DiskError::io("", "start the database's thread", error);
    let work = move || run(root, &options, mailbox, &opened, &core_rx);
    let thread = thread::Builder::new().name("ringkv-db".to_owned()).spawn(work).map_err(failed)?;
    let interrupted = StorageError::Interrupted { what: "opening the database" };
    match opened_rx.recv().unwrap_or(Err(interrupted)) {
        Ok(opened) => {
            let job_sender = JobSender { jobs, thread: thread.thread().clone() };
            Ok(StartedThread { opened, job_sender, core_sender, thread })
        }
        Err(error) => {
            // It has the directory's files open until then.
            let _ = thread.join();
            Err(error)
        }
    }
}

impl StartedThread {
    /// Ends the thread, which never hears of what all share.
    pub fn abort(self) {
        drop(self.core_sender);
        let _ = self.thread.join();
    }
}

type OpenedSender = SyncSender<Result<OpenedEngine, StorageError>>;

fn run(root: Root, options: &DbOptions, mailbox: Receiver<Job>, opened: &OpenedSender, core: &Receiver<Arc<Core>>) {
    match Uring::new(UringOptions { submissions: 64, completions: 256 }) {
        Ok(uring) => {
            let executor = LocalExecutor::new(Some(uring.clone()), DutyCycle::default());
            let disk = UringDisk::with_root(root.clone(), uring.clone());
            Scheduler::open(disk, root, options, executor, opened)
                .iter_mut()
                .for_each(|driver| driver.run(core, &mailbox));
            // What is in flight ends before its memory goes.
            let _ = uring.shutdown();
        }
        Err(uring_error) => {
            tracing::info!(%uring_error, "no io_uring here: the database's thread makes ordinary system calls");
            match PosixDisk::with_root(root.clone()) {
                Ok(disk) => {
                    let last = disk.clone();
                    Scheduler::open(disk, root, options, LocalExecutor::new(None, DutyCycle::default()), opened)
                        .iter_mut()
                        .for_each(|driver| driver.run(core, &mailbox));
                    // The disk's own thread does one thing after the other: what it was asked for is done before the directory may be
                    // somebody else's.
                    let _ = scheduler::run_to_completion(
                        &LocalExecutor::new(None, DutyCycle::default()),
                        last.sync_dir(""),
                    );
                }
                Err(error) => drop(opened.send(Err(error.into()))),
            }
        }
    }
}

/// While it lives, one thread makes memory ready ahead of the writer, and another one log segments, and gives up those that are not needed:
/// both wait for system and disk most of the time, and must not keep flushes waiting, nor the second one the first.
pub(super) struct Preallocator {
    threads: Vec<JoinHandle<()>>,
    stop: Arc<AtomicBool>,
    /// Tables hold everything up to here.
    flushed_seq: Arc<AtomicU64>,
}

impl Preallocator {
    pub fn start(core: &Arc<Core>) -> Result<Preallocator, StorageError> {
        let mut preparer = Preallocator { threads: Vec::new(), stop: Arc::default(), flushed_seq: Arc::default() };
        let (stop, core_clone) = (preparer.stop.clone(), core.clone());
        preparer.spawn("ringkv-db-ready", move || preallocate_memory(&core_clone, &stop))?;
        let (stop, flushed, journal) = (preparer.stop.clone(), preparer.flushed_seq.clone(), core.journal.clone());
        preparer.spawn("ringkv-db-log", move || preallocate_segments(&journal, &flushed, &stop))?;
        Ok(preparer)
    }

    fn spawn(&mut self, name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), StorageError> {
        let failed = |error| DiskError::io("", "start a thread of the database", error);
        self.threads.push(thread::Builder::new().name(name.to_owned()).spawn(work).map_err(failed)?);
        Ok(())
    }

    /// Tables hold everything up to `upto` now.
    pub fn set_flushed_seq(&self, last_seq: u64) {
        self.flushed_seq.store(last_seq, Ordering::Release);
        self.wake();
    }

    /// The writer may have taken one.
    pub fn wake(&self) {
        self.threads.iter().for_each(|thread| thread.thread().unpark());
    }
}

impl Drop for Preallocator {
    /// Waits for their end.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        self.wake();
        // What went wrong they have said themselves.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

fn preallocate_memory(core: &Core, stop: &AtomicBool) {
    core.cache.set_preallocator(thread::current());
    core.journal.add_preallocator(thread::current());
    while !stop.load(Ordering::Acquire) {
        let view = core.super_version.load_full();
        let (active, table_bytes) =
            (view.active.clone(), view.tables.tables().map(|table| table.table_ref().bytes).sum());
        drop(view);
        prefault_journal(&core.journal);
        active.populate_ahead(PREFAULT_AHEAD_BYTES);
        core.memtable_pool.preallocate(active.bytes());
        drop(active);
        // Writers first, whose memory may have run out meanwhile.
        if !core.cache.preallocate(table_bytes) {
            thread::park_timeout(POLL_INTERVAL);
        }
    }
}

fn preallocate_segments(journal: &journal::JournalState, flushed: &AtomicU64, stop: &AtomicBool) {
    journal.add_preallocator(thread::current());
    let (mut fails, mut released) = (false, 0);
    while !stop.load(Ordering::Acquire) {
        prefault_journal(journal);
        fails = prepare_segments(journal, fails);
        let flushed = flushed.load(Ordering::Acquire);
        if flushed > std::mem::replace(&mut released, flushed) {
            release_segments(journal, flushed);
        }
        thread::park_timeout(POLL_INTERVAL);
    }
}

/// Makes pages of the log ready.
fn prefault_journal(journal: &journal::JournalState) {
    if let Err(error) = journal.prefault() {
        tracing::warn!(%error, "no memory for the log");
    }
}

/// Makes a log segment ready; answers whether that failed, which is said once.
fn prepare_segments(journal: &journal::JournalState, failed_before: bool) -> bool {
    match journal.prepare() {
        Ok(()) => false,
        Err(error) if !failed_before => {
            tracing::warn!(%error, "no log segment made ready");
            true
        }
        Err(_) => true,
    }
}

/// Gives up log segments whose records are in tables up to this one. Those that stay go with the next ones.
fn release_segments(journal: &journal::JournalState, flushed: u64) {
    if let Err(error) = journal.release(flushed) {
        tracing::warn!(%error, "log segments stay");
    }
}

/// Milliseconds since 1970, as the system tells.
pub(crate) fn unix_time_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Waits for the end of a thread, then does the rest. On that very thread, where a caller's waker may drop the last handle, both are left to
/// another one.
pub(crate) fn join_then(handle: JoinHandle<()>, cleanup: impl FnOnce() + Send + 'static) {
    let is_current = handle.thread().id() == thread::current().id();
    let finish = move || {
        // It says itself what went wrong.
        let _ = handle.join();
        cleanup();
    };
    if is_current {
        // Where the system gives none, this one ends by itself, a moment after the directory is unlocked.
        let _ = thread::Builder::new().name("ringkv-db-end".to_owned()).spawn(finish);
    } else {
        finish();
    }
}

/// Lets other threads have the processor first.
pub(crate) fn yield_now() {
    thread::yield_now();
}

/// Lets the calling thread rest.
pub(crate) fn sleep(duration: Duration) {
    thread::sleep(duration);
}
