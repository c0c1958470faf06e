//! The [`Disk`] trait, the asynchronous file system interface below the storage engine.
//!
//! Each method documents its durability guarantee. There are three implementations:
//!
//! - [`uring::UringDisk`] submits I/O to the io_uring instance of the calling thread.
//! - [`posix::PosixDisk`] makes blocking system calls on a helper thread.
//! - [`fault::FaultDisk`] is an in-memory disk that injects faults, for tests and simulation.

mod buffer;
#[cfg(test)]
mod conformance;
pub mod displaced;
pub(crate) mod eager_future;
pub mod file_cache;
pub mod files;
pub mod mapped;
pub mod posix;
pub mod private;
pub mod transient;
pub mod uring;

pub use buffer::DiskBuf;

use crate::error::DiskError;
use bytes::Bytes;
use std::io::ErrorKind;
use std::ops::{Deref, Range};

pub mod fault;

/// Alignment for direct I/O, in bytes. Buffer addresses, and the offsets and lengths of writes, are multiples of it.
pub const ALIGN: usize = 4096;
/// The smallest [sector](Disk::sector_bytes) of any disk, in bytes.
pub const SECTOR_BYTES_MIN: usize = 512;
/// Size of one write of a table or of zeros, in bytes.
pub(crate) const WRITE_BYTES: usize = 256 << 10;

/// Access mode for [`Disk::open`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading only.
    ///
    /// The handle does not occupy a descriptor: the [`file_cache`] may close the file and open its path again. The
    /// caller must therefore not rename or remove the file while it still reads from the handle.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Creates a file for reading and writing. Fails if the file exists.
    Create,
}

/// Asynchronous access to the files and directories under one root directory.
///
/// Paths are relative to the root and use `/` as the separator.
///
/// Dropping a future does not cancel the operation: it may still take effect, and the disk keeps its buffer until it
/// completes. Concurrent operations on one file may take effect in any order. Futures need not be `Send`.
#[expect(async_fn_in_trait, reason = "a disk is driven by one thread, so its futures need not be `Send`")]
pub trait Disk: Clone + 'static {
    /// Handle to an open file. The file is closed when the last clone is dropped.
    type File: Clone + 'static;

    /// Opens a file, with `O_DIRECT` if the file system supports it.
    ///
    /// The directory entry of a new file is durable only after [`Disk::sync_dir`].
    async fn open(&self, path: &str, mode: OpenMode) -> Result<Self::File, DiskError>;
    /// Returns the file's size in bytes.
    async fn size(&self, file: &Self::File) -> Result<u64, DiskError>;
    /// Returns the unit of reads, which is a power of 2 from [`SECTOR_BYTES_MIN`] to [`ALIGN`].
    fn sector_bytes(&self) -> usize {
        ALIGN
    }
    /// Fills all of `buf` from `offset`. The offset and the length must be multiples of [`Disk::sector_bytes`].
    ///
    /// Returns the number of bytes read and the buffer. The read is short only at the end of the file.
    async fn read_at(&self, file: &Self::File, offset: u64, buf: DiskBuf) -> (Result<usize, DiskError>, DiskBuf);
    /// Writes all of `buf` at `offset`, which must be a multiple of [`ALIGN`], and returns the buffer.
    ///
    /// The data is not durable until [`Disk::sync`] succeeds. A short write is an error.
    async fn write_at(&self, file: &Self::File, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf);
    /// Writes all of `buf` at `offset` and makes it durable, like `pwrite` followed by `fdatasync`.
    ///
    /// Returns `Ok` only if both steps succeeded, and guarantees nothing about other writes in flight. The range must
    /// lie within the file's current size (see [`Disk::allocate`]).
    async fn write_durable(&self, file: &Self::File, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf);
    /// Makes the file's size and all its completed writes durable (fsync).
    ///
    /// After an error, the durability of those writes is unknown. A retry that succeeds proves nothing, because the
    /// kernel may have marked the pages clean.
    async fn sync(&self, file: &Self::File) -> Result<(), DiskError>;
    /// Extends the file to at least `bytes` by writing zeros, and makes the zeros and the new size durable.
    async fn allocate(&self, file: &Self::File, bytes: u64) -> Result<(), DiskError>;
    /// Makes all creations, renames and removals in a directory durable. `""` is the root.
    async fn sync_dir(&self, path: &str) -> Result<(), DiskError>;
    /// Creates a directory and any missing parents. Succeeds if the directory exists.
    async fn create_dir(&self, path: &str) -> Result<(), DiskError>;
    /// Renames a file, replacing `to` atomically. The rename is durable after [`Disk::sync_dir`] on the directory.
    async fn rename(&self, from: &str, to: &str) -> Result<(), DiskError>;
    /// Creates `to` as a hard link to the immutable file `from`. The new name is durable after [`Disk::sync_dir`].
    ///
    /// A file system without hard links gets a durable copy instead.
    async fn link(&self, from: &str, to: &str) -> Result<(), DiskError>;
    /// Returns the space that new files may use, in bytes, or `None` if it is unknown or unlimited. It needs no I/O.
    fn free_bytes(&self) -> Option<u64> {
        None
    }
    /// Returns the size of the file system, in bytes, or `None` if it is unknown or unlimited. It needs no I/O.
    fn total_bytes(&self) -> Option<u64> {
        None
    }
    /// Removes a file. Handles that are open for writing can still read it.
    async fn remove(&self, path: &str) -> Result<(), DiskError>;
    /// Removes an empty directory. The removal is durable after [`Disk::sync_dir`] on the parent.
    async fn remove_dir(&self, path: &str) -> Result<(), DiskError>;
    /// Returns the names in a directory, sorted, without `.` and `..`.
    async fn list(&self, path: &str) -> Result<Vec<String>, DiskError>;
    /// Checks that `path` still exists and, if `file` is open for writing, that it leads to that file. It needs no I/O.
    ///
    /// The default implementation suits a disk whose files no other process can change.
    ///
    /// # Errors
    /// [`DiskError::Displaced`] if the file or one of its directories was deleted, renamed or replaced.
    fn check_path(&self, _path: &str, _file: Option<&Self::File>) -> Result<(), DiskError> {
        Ok(())
    }
    /// Loads `range` of an immutable file into memory. The caller must verify the bytes, but only once.
    ///
    /// The bytes are locked in memory or copied, so the kernel cannot evict a page and later reread it unverified.
    /// `range` need not be aligned. The result begins at `range.start`.
    ///
    /// # Errors
    /// Fails if `range` extends past the end of the file.
    async fn map(&self, file: &Self::File, range: Range<u64>) -> Result<Mapped, DiskError>;
    /// Returns how many files a flush or compaction may keep open to run faster, beyond the one that it writes.
    fn extra_files_max(&self) -> usize {
        usize::MAX
    }
}

/// Like [`Disk::remove`], but a missing file is not an error.
pub async fn remove_if_exists<D: Disk>(disk: &D, path: &str) -> Result<(), DiskError> {
    match disk.remove(path).await {
        Err(DiskError::NotFound { .. }) => Ok(()),
        removed => removed,
    }
}

/// Durably removes the directory `path` and everything in it. Succeeds if the directory does not exist.
///
/// The removal is not atomic: after an error or a crash, any subset of the files may remain. The caller must therefore
/// record elsewhere that the directory is no longer valid, and repeat the call. Symbolic links are not followed, except
/// in `path` itself.
///
/// # Errors
/// Fails if `path` is the root, or on a disk error.
pub async fn remove_dir_all<D: Disk>(disk: &D, path: &str) -> Result<(), DiskError> {
    if path.is_empty() {
        return Err(DiskError::io(path, "remove the root directory", ErrorKind::InvalidInput.into()));
    }
    let ignore_absent = |result| if matches!(result, Err(DiskError::NotFound { .. })) { Ok(()) } else { result };
    let mut unlisted = vec![path.to_owned()];
    let mut emptied = Vec::new();
    while let Some(dir) = unlisted.pop() {
        let names = match disk.list(&dir).await {
            Err(DiskError::NotFound { .. }) => continue,
            names => names?,
        };
        for entry in names.iter().map(|name| format!("{dir}/{name}")) {
            match disk.remove(&entry).await {
                Err(DiskError::Io { source, .. }) if source.kind() == ErrorKind::IsADirectory => unlisted.push(entry),
                removed => ignore_absent(removed)?,
            }
        }
        disk.sync_dir(&dir).await?;
        emptied.push(dir);
    }
    for dir in emptied.iter().rev() {
        disk.remove_dir(dir).await?;
    }
    // The parent is synced even if the directory was absent, because an earlier call may have failed at this step.
    ignore_absent(disk.sync_dir(path.rsplit_once('/').map_or("", |(parent, _)| parent)).await)
}

/// A section of a file. It stays in memory until the last clone is dropped.
#[derive(Clone)]
pub struct Mapped(Bytes);

impl Mapped {
    /// Takes ownership of `bytes` without copying them.
    pub fn new(bytes: impl AsRef<[u8]> + Send + 'static) -> Mapped {
        Mapped(Bytes::from_owner(bytes))
    }
}

impl Deref for Mapped {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl std::fmt::Debug for Mapped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Mapped({} bytes)", self.len())
    }
}
