//! [`PosixDisk`], a [`Disk`] that makes blocking `pread`, `pwrite` and `fdatasync` calls on helper threads.
//!
//! It is the fallback for systems without io_uring. Reads have [threads of their own](readers), and all other calls
//! share one. Consecutive queued durable writes to one file share a single `fdatasync` (group commit).

mod readers;

use crate::disk::file_cache::{FileHandle, extra_descriptors};
use crate::disk::files::{OpenFile, Root};
use crate::disk::mapped::Section;
use crate::disk::{ALIGN, Disk, DiskBuf, Mapped, OpenMode};
use crate::error::DiskError;
use futures_channel::oneshot;
use readers::Readers;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

/// Maximum number of durable writes that share one `fdatasync`.
const WRITES_PER_SYNC_MAX: usize = 16;

/// A [`Disk`] that uses blocking system calls under one root directory. Clones are cheap and share the helper threads.
#[derive(Clone)]
pub struct PosixDisk {
    root: Arc<Root>,
    /// The queue of the helper thread, which exits after the last clone is dropped and the last job has run.
    jobs: Sender<Job>,
    readers: Readers,
}

type WriteResult = (Result<(), DiskError>, DiskBuf);

type Task = Box<dyn FnOnce() + Send>;

enum Job {
    Run(Task),
    WriteDurable(DurableWrite),
}

struct DurableWrite {
    file: Arc<OpenFile>,
    offset: u64,
    buf: DiskBuf,
    reply_to: oneshot::Sender<WriteResult>,
}

impl PosixDisk {
    /// Opens a disk rooted at `dir`, creating the directory if necessary, and starts the helper thread.
    pub fn open(dir: &Path) -> Result<PosixDisk, DiskError> {
        PosixDisk::with_root(Root::open(dir)?)
    }

    /// Creates a disk on an already opened root and starts the helper thread.
    pub fn with_root(root: Root) -> Result<PosixDisk, DiskError> {
        let display_path = root.path().display().to_string();
        let (jobs, queue) = channel();
        let thread = std::thread::Builder::new().name("disk".to_owned());
        thread.spawn(move || run_jobs(queue)).map_err(|e| DiskError::io(&display_path, "start disk thread", e))?;
        Ok(PosixDisk { root: Arc::new(root), jobs, readers: Readers::new(extra_descriptors()) })
    }

    /// Queues a job. If the thread has died, the job is dropped, along with the sender of its reply.
    fn push(&self, job: Job) {
        let _ = self.jobs.send(job);
    }

    async fn run<T: Send + 'static>(
        &self,
        path: &str,
        job: impl FnOnce(&Root, &str) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, DiskError> {
        let (done, reply) = oneshot::channel();
        let root = self.root.clone();
        let name = path.to_owned();
        self.push(Job::Run(Box::new(move || drop(done.send(job(&root, &name))))));
        reply.await.unwrap_or_else(|_| Err(thread_died(path)))
    }
}

/// Returns a job that reads or writes `buf` with `io`, and a future for its result.
fn transfer<T: Send + 'static>(
    file: &FileHandle,
    offset: u64,
    mut buf: DiskBuf,
    io: fn(&OpenFile, u64, &mut [u8]) -> Result<T, DiskError>,
) -> (Task, impl Future<Output = (Result<T, DiskError>, DiskBuf)>) {
    let (done, reply) = oneshot::channel();
    let handle = file.clone();
    let task = Box::new(move || {
        let result = handle.file().and_then(|open| io(&open, offset, &mut buf));
        let _ = done.send((result, buf));
    });
    (task, async { reply.await.unwrap_or_else(|_| (Err(thread_died(file.path())), DiskBuf::zeroed(0))) })
}

fn thread_died(path: &str) -> DiskError {
    DiskError::io(path, "run on disk thread", std::io::Error::other("the thread has exited"))
}

/// Main loop of the helper thread. Runs jobs in order and groups consecutive durable writes to the same file.
fn run_jobs(queue: Receiver<Job>) {
    let mut next = queue.recv().ok();
    while let Some(job) = next.take() {
        match job {
            Job::Run(run) => run(),
            Job::WriteDurable(first) => {
                let mut group = vec![first];
                while group.len() < WRITES_PER_SYNC_MAX {
                    match queue.try_recv() {
                        Ok(Job::WriteDurable(write)) if Arc::ptr_eq(&write.file, &group[0].file) => group.push(write),
                        other => {
                            next = other.ok();
                            break;
                        }
                    }
                }
                write_and_sync(group);
            }
        }
        next = next.or_else(|| queue.recv().ok());
    }
}

/// Performs all writes, then syncs once. A write succeeds only if both it and the sync succeed.
fn write_and_sync(group: Vec<DurableWrite>) {
    let file = group[0].file.clone();
    let written: Vec<_> = group.iter().map(|c| file.write_at(c.offset, &c.buf)).collect();
    // Sync even if some writes failed, because each of the others needs its own result.
    let synced = if written.iter().any(Result::is_ok) { file.sync_data() } else { Ok(()) };
    for (write, written) in group.into_iter().zip(written) {
        let _ = write.reply_to.send((written.and(synced.clone()), write.buf));
    }
}

impl Disk for PosixDisk {
    type File = FileHandle;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<FileHandle, DiskError> {
        self.run(path, move |root, path| FileHandle::open(root, path, mode)).await
    }

    async fn size(&self, file: &FileHandle) -> Result<u64, DiskError> {
        file.file()?.size()
    }

    fn sector_bytes(&self) -> usize {
        self.root.sector_bytes()
    }

    async fn read_at(&self, file: &FileHandle, offset: u64, buf: DiskBuf) -> (Result<usize, DiskError>, DiskBuf) {
        file.check_aligned(offset, self.sector_bytes());
        let (task, result) = transfer(file, offset, buf, OpenFile::read_at);
        if let Err(task) = self.readers.run(task) {
            self.push(Job::Run(task));
        }
        result.await
    }

    async fn write_at(&self, file: &FileHandle, offset: u64, buf: DiskBuf) -> WriteResult {
        file.check_aligned(offset, ALIGN);
        let (task, result) = transfer(file, offset, buf, |file, offset, buf| file.write_at(offset, buf));
        self.push(Job::Run(task));
        result.await
    }

    async fn write_durable(&self, file: &FileHandle, offset: u64, buf: DiskBuf) -> WriteResult {
        file.check_aligned(offset, ALIGN);
        let open = match file.file() {
            Ok(open) => open,
            Err(error) => return (Err(error), buf),
        };
        let (reply_to, reply) = oneshot::channel();
        self.push(Job::WriteDurable(DurableWrite { file: open, offset, buf, reply_to }));
        reply.await.unwrap_or_else(|_| (Err(thread_died(file.path())), DiskBuf::zeroed(0)))
    }

    async fn sync(&self, file: &FileHandle) -> Result<(), DiskError> {
        let open = file.file()?;
        self.run(file.path(), move |_, _| open.sync()).await
    }

    /// Runs each zero-fill step as a separate job, so that durable writes need not wait for the whole allocation.
    async fn allocate(&self, file: &FileHandle, bytes: u64) -> Result<(), DiskError> {
        let open = file.file()?;
        let size = open.size()?;
        let zeroed = self.zero_fill(file, bytes).await;
        if zeroed.is_err() {
            self.run(file.path(), move |_, _| {
                open.undo_allocation(size);
                Ok(())
            })
            .await?;
        }
        zeroed
    }

    async fn sync_dir(&self, path: &str) -> Result<(), DiskError> {
        self.run(path, Root::sync_dir).await
    }

    async fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        self.run(path, Root::create_dir).await
    }

    async fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let to = to.to_owned();
        self.run(from, move |root, from| root.rename(from, &to)).await
    }

    async fn link(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let to = to.to_owned();
        self.run(from, move |root, from| root.link(from, &to)).await
    }

    fn total_bytes(&self) -> Option<u64> {
        self.root.total_bytes()
    }

    fn free_bytes(&self) -> Option<u64> {
        self.root.free_bytes()
    }

    async fn remove(&self, path: &str) -> Result<(), DiskError> {
        self.run(path, Root::remove).await
    }

    async fn remove_dir(&self, path: &str) -> Result<(), DiskError> {
        self.run(path, Root::remove_dir).await
    }

    async fn list(&self, path: &str) -> Result<Vec<String>, DiskError> {
        self.run(path, Root::list).await
    }

    fn check_path(&self, path: &str, file: Option<&FileHandle>) -> Result<(), DiskError> {
        self.root.check_path(path, file.and_then(FileHandle::held_file))
    }

    async fn map(&self, file: &FileHandle, range: Range<u64>) -> Result<Mapped, DiskError> {
        let from = file.clone();
        self.run(file.path(), move |_, _| Section::load(&*from.file()?, range)).await.map(Section::into_mapped)
    }

    fn extra_files_max(&self) -> usize {
        extra_descriptors()
    }
}

impl PosixDisk {
    async fn zero_fill(&self, file: &FileHandle, bytes: u64) -> Result<(), DiskError> {
        let step = file.file()?;
        let mut at = self.run(file.path(), move |_, _| step.reserve(bytes)).await?;
        while at < bytes {
            let step = file.file()?;
            at = self.run(file.path(), move |_, _| step.zero_step(at, bytes)).await?;
        }
        self.sync(file).await
    }
}

#[cfg(test)]
mod tests;
