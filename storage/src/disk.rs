//! The [`Disk`] trait, the asynchronous file system interface below the storage engine, and its aligned buffers.
//!
//! Each method documents its durability guarantee. There are three implementations:
//!
//! - [`uring::UringDisk`] submits I/O to the io_uring instance of the calling thread.
//! - [`posix::PosixDisk`] makes blocking system calls on a helper thread.
//! - [`fault::FaultDisk`] is an in-memory disk that injects faults, for tests and simulation.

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

use crate::error::DiskError;
use bytes::Bytes;
use std::cell::RefCell;
use std::io::ErrorKind;
use std::ops::{Deref, Range, RangeInclusive};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

pub mod fault;

/// Alignment for direct I/O, in bytes. Buffer addresses, file offsets and lengths are multiples of it.
pub const ALIGN: usize = 4096;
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
    /// Fills all of `buf` from `offset`, which must be a multiple of [`ALIGN`].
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

/// An owned I/O buffer whose address and length are multiples of [`ALIGN`].
pub struct DiskBuf(Vec<Page>);

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C, align(4096))]
struct Page([u8; ALIGN]);

impl Page {
    fn zeroed(pages: usize) -> Vec<Page> {
        // Zero the pages in place instead of cloning a zeroed page.
        Page::new_vec_zeroed(pages).expect("out of memory for a disk buffer")
    }
}

impl DiskBuf {
    /// Returns a zeroed buffer of `bytes`, rounded up to a multiple of [`ALIGN`].
    pub fn zeroed(bytes: usize) -> DiskBuf {
        DiskBuf(Page::zeroed(bytes.div_ceil(ALIGN)))
    }
    /// Returns a buffer of `bytes`, rounded up to a multiple of [`ALIGN`], for a caller that sets every byte.
    ///
    /// Buffers of the common sizes come from a thread-local pool, so they may hold stale data.
    pub fn for_overwriting(bytes: usize) -> DiskBuf {
        let pages = bytes.div_ceil(ALIGN);
        if let Some(pool) = BUFFER_POOL.with_borrow_mut(|pool| pool.take(pages)) {
            return pool;
        }
        let capacity = if READAHEAD_PAGES.contains(&pages) { READAHEAD_PAGES_MAX } else { pages };
        let mut buf = Page::zeroed(capacity);
        buf.truncate(pages);
        DiskBuf(buf)
    }
    /// Like [`DiskBuf::zeroed`], but awaits `pause` after every `step_bytes`, because touching new memory is slow.
    pub(crate) async fn zeroed_in_steps(bytes: usize, step_bytes: usize, pause: impl AsyncFn()) -> DiskBuf {
        let pages = bytes.div_ceil(ALIGN);
        let mut buf = Vec::with_capacity(pages);
        while buf.len() < pages {
            buf.resize(pages.min(buf.len() + step_bytes.div_ceil(ALIGN)), Page([0; ALIGN]));
            pause().await;
        }
        DiskBuf(buf)
    }
}

/// Size of the largest pooled small buffer, in pages. A table block usually spans 2 pages.
const SMALL_PAGES_MAX: usize = 2;
/// Maximum number of pooled small buffers of each size. It covers the number of reads in flight.
const SMALL_POOL_MAX: usize = 64;

/// Capacity of every readahead buffer, in pages: enough for 128 KiB at an unaligned offset.
const READAHEAD_PAGES_MAX: usize = 33;
/// Sizes, in pages, that are served by a readahead buffer. The range is narrow so that a single large block, which may
/// be retained, does not hold more memory than it needs.
const READAHEAD_PAGES: RangeInclusive<usize> = READAHEAD_PAGES_MAX - 2..=READAHEAD_PAGES_MAX;
/// Maximum number of pooled readahead buffers. An iterator drops one buffer for each that it takes.
const READAHEAD_POOL_MAX: usize = 2;

/// Size of a full WAL batch, in pages. Large values fill one such batch after another.
const BATCH_PAGES: usize = (1 << 20) / ALIGN;
/// Maximum number of pooled buffers of that size.
const BATCH_POOL_MAX: usize = 2;

/// Thread-local pool of I/O buffers. Allocating and zeroing a buffer costs more than a key lookup in it.
struct BufferPool {
    /// Indexed by the number of pages minus 1.
    small: [Vec<Vec<Page>>; SMALL_PAGES_MAX],
    readahead: Vec<Vec<Page>>,
    batches: Vec<Vec<Page>>,
}

impl BufferPool {
    const fn new() -> BufferPool {
        BufferPool { small: [const { Vec::new() }; SMALL_PAGES_MAX], readahead: Vec::new(), batches: Vec::new() }
    }
    /// Returns the free list for buffers of `capacity` pages and its length limit, if that size is pooled.
    fn free_list(&mut self, capacity: usize) -> Option<(&mut Vec<Vec<Page>>, usize)> {
        if capacity == READAHEAD_PAGES_MAX {
            return Some((&mut self.readahead, READAHEAD_POOL_MAX));
        }
        if capacity == BATCH_PAGES {
            return Some((&mut self.batches, BATCH_POOL_MAX));
        }
        Some((self.small.get_mut(capacity.checked_sub(1)?)?, SMALL_POOL_MAX))
    }
    fn take(&mut self, pages: usize) -> Option<DiskBuf> {
        let capacity = if READAHEAD_PAGES.contains(&pages) { READAHEAD_PAGES_MAX } else { pages };
        let mut buf = self.free_list(capacity)?.0.pop()?;
        buf.resize(pages, Page([0; ALIGN]));
        Some(DiskBuf(buf))
    }
    fn release(&mut self, pages: Vec<Page>) {
        if let Some((pool, _)) = self.free_list(pages.capacity()).filter(|(pool, max)| pool.len() < *max) {
            pool.push(pages);
        }
    }
}

thread_local! {
    static BUFFER_POOL: RefCell<BufferPool> = const { RefCell::new(BufferPool::new()) };
}

impl Drop for DiskBuf {
    fn drop(&mut self) {
        let pages = std::mem::take(&mut self.0);
        if !pages.is_empty() {
            // `try_with` fails while the thread exits. The buffer is then simply freed.
            let _ended = BUFFER_POOL.try_with(|pool| pool.borrow_mut().release(pages));
        }
    }
}

impl Deref for DiskBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl std::ops::DerefMut for DiskBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.0.as_mut_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readahead_buffers_are_reused_at_any_readahead_length() {
        let at = |pages: usize| {
            let mut buf = DiskBuf::for_overwriting((pages - 1) * ALIGN + 1);
            assert_eq!(buf.len(), pages * ALIGN);
            buf.fill(7);
            buf.as_ptr()
        };
        let first = at(32);
        for pages in [33, 31] {
            assert_eq!(at(pages), first, "{pages} pages");
        }
        let held: Vec<_> = (0..2 * READAHEAD_POOL_MAX).map(|_| DiskBuf::for_overwriting(32 * ALIGN)).collect();
        drop(held);
        assert_eq!(BUFFER_POOL.with_borrow(|pool| pool.readahead.len()), READAHEAD_POOL_MAX);
        // Buffers of other sizes are not pooled.
        for pages in [3, 16, 30, 34] {
            assert!(DiskBuf::for_overwriting(pages * ALIGN).iter().all(|byte| *byte == 0), "{pages} pages");
        }
        assert_eq!(
            BUFFER_POOL.with_borrow(|pool| (pool.readahead.len(), pool.small.each_ref().map(Vec::len))),
            (READAHEAD_POOL_MAX, [0, 0])
        );
    }

    #[test]
    fn buffers_of_full_batches_are_reused_without_zeroing_up_to_the_pool_limit() {
        let take_all = || Vec::from_iter((0..=BATCH_POOL_MAX).map(|_| DiskBuf::for_overwriting(BATCH_PAGES * ALIGN)));
        take_all().iter_mut().for_each(|buf| buf[0] = 7);
        assert_eq!(DiskBuf::zeroed(BATCH_PAGES * ALIGN)[0], 0);
        assert_eq!(take_all().iter().filter(|buf| buf[0] == 7).count(), BATCH_POOL_MAX);
    }

    #[test]
    fn small_read_buffers_are_reused_up_to_the_pool_limit() {
        let small = |fill: u8| {
            let mut buf = DiskBuf::for_overwriting(ALIGN + 1);
            assert_eq!(buf.len(), 2 * ALIGN);
            buf.fill(fill);
            buf
        };
        let held: Vec<_> = (0..=SMALL_POOL_MAX as u8).map(small).collect();
        for (fill, buf) in held.iter().enumerate() {
            assert!(buf.iter().all(|byte| usize::from(*byte) == fill), "two buffers share memory");
        }
        let of: Vec<_> = held.iter().map(|buf| buf.as_ptr()).collect();
        drop(held);
        let again: Vec<_> = (0..SMALL_POOL_MAX).map(|_| DiskBuf::for_overwriting(2 * ALIGN)).collect();
        assert!(again.iter().all(|buf| of.contains(&buf.as_ptr())), "a buffer did not come from the pool");
        assert_eq!(BUFFER_POOL.with_borrow(|pool| pool.small[1].len()), 0, "the pool exceeded its limit");
        assert!(DiskBuf::zeroed(2 * ALIGN).iter().all(|byte| *byte == 0));
        // A 3-page buffer is not pooled, and 1-page buffers have their own free list.
        assert_eq!([0, 1, 3 * ALIGN].map(|bytes| DiskBuf::for_overwriting(bytes).len()), [0, ALIGN, 3 * ALIGN]);
        assert_eq!(BUFFER_POOL.with_borrow(|pool| pool.small.each_ref().map(Vec::len)), [1, 1]);
    }
}
