//! Read-only [`Disk`] that makes blocking system calls on the calling thread.
//!
//! A reader therefore waits only for its own I/O, never for another thread's work.

use ringkv_storage::disk::file_cache::FileHandle;
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::mapped::Section;
use ringkv_storage::disk::{Disk, DiskBuf, Mapped, OpenMode};
use ringkv_storage::error::DiskError;
use std::io;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// A disk for readers on any thread. Its futures complete in their first poll, and all modifications fail.
#[derive(Clone, Debug)]
pub(crate) struct BlockingDisk(Arc<Root>);

impl BlockingDisk {
    /// Creates a disk whose paths are relative to `root`.
    pub fn new(root: Root) -> BlockingDisk {
        BlockingDisk(Arc::new(root))
    }
}

/// Polls `future` in a loop until it completes. Use it only for futures that may yield but never wait for an event.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let mut cx = Context::from_waker(Waker::noop());
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
            return output;
        }
    }
}

fn read_only_error<T>(path: &str) -> Result<T, DiskError> {
    Err(DiskError::io(path, "modify", io::ErrorKind::ReadOnlyFilesystem.into()))
}

impl Disk for BlockingDisk {
    type File = FileHandle;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<FileHandle, DiskError> {
        if mode == OpenMode::Read { FileHandle::open(&self.0, path, mode) } else { read_only_error(path) }
    }
    async fn size(&self, file: &FileHandle) -> Result<u64, DiskError> {
        file.file()?.size()
    }
    fn sector_bytes(&self) -> usize {
        self.0.sector_bytes()
    }
    async fn read_at(&self, file: &FileHandle, offset: u64, mut buf: DiskBuf) -> (Result<usize, DiskError>, DiskBuf) {
        (file.file().and_then(|file| file.read_at(offset, &mut buf)), buf)
    }
    async fn write_at(&self, file: &FileHandle, _: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        (read_only_error(file.path()), buf)
    }
    async fn write_durable(&self, file: &FileHandle, _: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        (read_only_error(file.path()), buf)
    }
    async fn sync(&self, file: &FileHandle) -> Result<(), DiskError> {
        read_only_error(file.path())
    }
    async fn allocate(&self, file: &FileHandle, _: u64) -> Result<(), DiskError> {
        read_only_error(file.path())
    }
    async fn sync_dir(&self, path: &str) -> Result<(), DiskError> {
        read_only_error(path)
    }
    async fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        read_only_error(path)
    }
    async fn rename(&self, from: &str, _: &str) -> Result<(), DiskError> {
        read_only_error(from)
    }
    async fn link(&self, from: &str, _: &str) -> Result<(), DiskError> {
        read_only_error(from)
    }

    async fn remove(&self, path: &str) -> Result<(), DiskError> {
        read_only_error(path)
    }
    async fn remove_dir(&self, path: &str) -> Result<(), DiskError> {
        read_only_error(path)
    }
    async fn list(&self, path: &str) -> Result<Vec<String>, DiskError> {
        self.0.list(path)
    }
    async fn map(&self, file: &FileHandle, range: Range<u64>) -> Result<Mapped, DiskError> {
        // Copy the range: it serves a single scan, which does not justify mapping the file.
        Section::load_copy(&*file.file()?, range).map(Section::into_mapped)
    }
}
