//! Worker thread that writes tables for the scheduler.
//!
//! One permanent worker runs flushes, so that they never wait for a compaction. Temporary workers run subcompactions. A
//! worker only writes files; the scheduler installs them in the manifest.

use crate::background::executor::{LocalExecutor, PARK_TIMEOUT};
use crate::background::scheduler::run_to_completion;
use crate::state::THREAD_EXITED;
use futures_channel::oneshot;
use ringkv_storage::disk::Disk;
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::disk::uring::UringDisk;
use ringkv_storage::disk::uring::driver::{Uring, UringOptions};
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_storage::internals::{
    ConcurrentMemtable, DetachedRun, FactoryContext, MergeIter, OutputOptions, TableFactory, UninstalledTables,
    write_tables,
};
use ringkv_storage::key::KeyRange;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::task::{Context, Poll};
use std::thread::{self, JoinHandle};

/// The source of the records to write.
pub(super) enum TableInput {
    /// A frozen memtable.
    Memtable(Arc<ConcurrentMemtable>),
    /// The records of these runs, newest run first, within a key range.
    Runs(Vec<DetachedRun>, KeyRange),
}

struct Task {
    input: TableInput,
    output: OutputOptions,
    reply: oneshot::Sender<Result<UninstalledTables, StorageError>>,
}

/// Owns a worker thread. Dropping it abandons unfinished tasks and joins the thread.
pub(super) struct TableWorker {
    tasks: TaskSender,
    stop_flag: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// Sends tasks to a worker. A `None` message stops the worker.
#[derive(Clone)]
pub(super) struct TaskSender(Sender<Option<Task>>);

impl TableWorker {
    /// Starts a worker thread called `name` for the database in `root`.
    pub fn start(name: &str, root: Root, common: FactoryContext) -> Result<TableWorker, StorageError> {
        let (tasks, queue) = channel();
        let stop_flag = Arc::new(AtomicBool::new(false));
        let stop_clone = stop_flag.clone();
        let (ready, ready_rx) = sync_channel(1);
        let failed = |error| DiskError::io("", "start a table writer thread", error);
        let work = move || run(root, common, &queue, (&ready, &stop_clone));
        let thread = thread::Builder::new().name(name.to_owned()).spawn(work).map_err(failed)?;
        let worker = TableWorker { tasks: TaskSender(tasks), stop_flag, thread: Some(thread) };
        ready_rx.recv().unwrap_or(Err(THREAD_EXITED)).map(|()| worker)
    }

    /// Returns whether the thread has exited.
    pub fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Signals the thread to stop, without waiting for it.
    pub fn stop(&self) {
        self.stop_flag.store(true, Ordering::Release);
        let _ = self.tasks.0.send(None);
        self.thread.iter().for_each(|thread| thread.thread().unpark());
    }

    /// Returns the sender for this worker's tasks.
    pub fn tasks(&self) -> &TaskSender {
        &self.tasks
    }
}

impl TaskSender {
    /// Has the worker write `input` to new tables. The work starts at once, before the future is polled.
    pub fn write(
        &self,
        input: TableInput,
        output: OutputOptions,
    ) -> impl Future<Output = Result<UninstalledTables, StorageError>> + use<> {
        let (reply, response) = oneshot::channel();
        // If the worker has exited, the task and its reply sender are dropped, and the future fails.
        let _ = self.0.send(Some(Task { input, output, reply }));
        async { response.await.unwrap_or(Err(THREAD_EXITED)) }
    }
}

impl Drop for TableWorker {
    fn drop(&mut self) {
        self.stop();
        if let Some(thread) = self.thread.take() {
            // Errors have already been reported through the tasks' replies.
            let _ = thread.join();
        }
    }
}

/// Opens the thread's disk, reports the outcome to `ready`, and runs tasks until the worker is stopped.
fn run(
    root: Root,
    context: FactoryContext,
    queue: &Receiver<Option<Task>>,
    (ready, stop_flag): (&SyncSender<Result<(), StorageError>>, &AtomicBool),
) {
    match Uring::new(UringOptions { submissions: 64, completions: 256 }) {
        Ok(uring) => {
            let _ = ready.send(Ok(()));
            let disk = UringDisk::with_root(root, uring.clone());
            let executor = LocalExecutor::new(Some(uring.clone()));
            worker_loop(&TableFactory::new(disk, context), &executor, queue, stop_flag);
            // In-flight I/O must complete before its buffers are freed.
            let _ = uring.shutdown();
        }
        Err(_) => match PosixDisk::with_root(root) {
            Ok(disk) => {
                let _ = ready.send(Ok(()));
                let last = disk.clone();
                let executor = LocalExecutor::new(None);
                worker_loop(&TableFactory::new(disk, context), &executor, queue, stop_flag);
                // The disk's I/O thread runs requests in order, so this sync is a barrier: all earlier requests finish
                // before the directory is unlocked.
                let _ = run_to_completion(&executor, last.sync_dir(""));
            }
            Err(error) => drop(ready.send(Err(error.into()))),
        },
    }
}

fn worker_loop<D: Disk>(
    factory: &TableFactory<D>,
    executor: &LocalExecutor,
    queue: &Receiver<Option<Task>>,
    stop_flag: &AtomicBool,
) {
    while let Ok(Some(Task { input, output, reply })) = queue.recv() {
        match run_unless_stopped(stop_flag, executor, write(factory, input, &output)) {
            Some(result) => drop(reply.send(result)),
            None => return,
        }
    }
}

async fn write<D: Disk>(
    factory: &TableFactory<D>,
    input: TableInput,
    output: &OutputOptions,
) -> Result<UninstalledTables, StorageError> {
    let records = match input {
        TableInput::Memtable(memtable) => MergeIter::of_memtable(&memtable),
        TableInput::Runs(runs, key_range) => {
            let mut opened = Vec::with_capacity(runs.len());
            for run in runs {
                opened.push(Arc::new(run.attach(&factory.disk).await?));
            }
            MergeIter::of_runs(&opened, key_range)
        }
    };
    write_tables(factory, records, output).await
}

/// Runs `work` on this thread. Returns `None` if `stop_flag` is set first, or if polling for I/O fails.
fn run_unless_stopped<T>(stop_flag: &AtomicBool, executor: &LocalExecutor, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    let mut cx = Context::from_waker(&executor.waker);
    while !stop_flag.load(Ordering::Acquire) {
        executor.take_woken();
        if let Poll::Ready(output) = work.as_mut().poll(&mut cx) {
            return Some(output);
        }
        executor.poll_io(PARK_TIMEOUT).ok()?;
    }
    None
}
