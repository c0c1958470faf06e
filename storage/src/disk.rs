//! The disk: what the log and the tables ask of it, with its guarantees per method.

pub mod blocking_thread;
#[cfg(test)]
mod conformance;
pub(crate) mod eager_future;
pub mod files;
mod huge_buffers;
pub mod mapped;
pub mod posix;
pub mod uring;

use crate::error::DiskError;
use bytes::Bytes;
use std::cell::RefCell;
use std::ops::{Deref, Range, RangeInclusive};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

pub mod fault;

/// Buffers, offsets and lengths of direct files are multiples of this.
pub const ALIGN: usize = 4096;
/// As much as there is in one piece of memory: [`DiskBuf::for_writing`].
pub(crate) const HUGE_BUF_BYTES: usize = 256 << 10;

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, read only.
    Read,
    /// An existing file, for reading and writing.
    Write,
    /// A new file for reading and writing; an existing one is an error.
    Create,
}

/// A place for bytes and names. Paths are relative to its root, with `/` between parts.
///
/// A dropped future leaves its buffer with the disk until the operation completes; the operation may still take effect.
/// Operations on one file that are in flight together may take effect in any order. Futures need not be `Send`.
#[expect(async_fn_in_trait, reason = "one core drives one disk: its futures never leave the thread")]
pub trait Disk: Clone + 'static {
    /// An open file; closed with its last clone.
    type File: Clone + 'static;

    /// Opens a file, past the page cache (O_DIRECT) where the disk can. A new name is durable only after
    /// [`Disk::sync_dir`].
    async fn open(&self, path: &str, mode: OpenMode) -> Result<Self::File, DiskError>;
    /// The file's length in bytes.
    async fn size(&self, file: &Self::File) -> Result<u64, DiskError>;
    /// Fills `buf` (its whole length) from `offset`; both aligned to [`ALIGN`]. Answers the number of bytes read, smaller
    /// only at the file's end.
    async fn read_at(&self, file: &Self::File, offset: u64, buf: DiskBuf) -> (Result<usize, DiskError>, DiskBuf);
    /// Writes all of `buf` at `offset`; both aligned. Not durable before [`Disk::sync`]. A short write is an error.
    async fn write_at(&self, file: &Self::File, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf);
    /// Writes all of `buf`, then makes the file's data durable. `Ok` only when both were. Nothing is said about other
    /// writes in flight. The file's size must already cover the range.
    async fn write_durable(&self, file: &Self::File, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf);
    /// Makes every completed write to the file durable, and its size. After an error nothing is known of any of them;
    /// asking again proves nothing.
    async fn sync(&self, file: &Self::File) -> Result<(), DiskError>;
    /// Makes the file at least `bytes` long; what is new is written zeros, durable with the size.
    async fn allocate(&self, file: &Self::File, bytes: u64) -> Result<(), DiskError>;
    /// Makes names made, renamed or removed in a directory durable. `""` is the root.
    async fn sync_dir(&self, path: &str) -> Result<(), DiskError>;
    /// Makes a directory, and its parents; an existing one is no error.
    async fn create_dir(&self, path: &str) -> Result<(), DiskError>;
    /// Renames a file, replacing `to` atomically. Durable after `sync_dir` of the directory.
    async fn rename(&self, from: &str, to: &str) -> Result<(), DiskError>;
    /// Removes a file. Open handles keep reading.
    async fn remove(&self, path: &str) -> Result<(), DiskError>;
    /// Names in a directory, sorted, without `.` and `..`.
    async fn list(&self, path: &str) -> Result<Vec<String>, DiskError>;
    /// A section of a file that is never written again, in memory: read once, checked once by `verify`, locked there, so
    /// that no page is dropped and read again unverified. `range` may start anywhere; the bytes begin at `range.start`.
    async fn map(
        &self,
        file: &Self::File,
        range: Range<u64>,
        verify: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Mapped, DiskError>;
}

/// A verified section of a file, in memory until its last clone is dropped.
#[derive(Clone)]
pub struct Mapped(Bytes);

impl Mapped {
    /// Wraps whatever holds the bytes, which stay where they are.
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

/// An owned buffer whose start and length are multiples of [`ALIGN`].
pub struct DiskBuf(Backing);

enum Backing {
    Heap(Vec<Page>),
    /// The first so many of a [`whole`] piece.
    Huge(&'static mut [Page], usize),
}

impl Backing {
    fn pages(&self) -> &[Page] {
        match self {
            Backing::Heap(pages) => pages,
            Backing::Huge(huge, pages) => &huge[..*pages],
        }
    }
}

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C, align(4096))]
struct Page([u8; ALIGN]);

impl Page {
    fn zeroed(pages: usize) -> Vec<Page> {
        // Cleared where they are, not copied from one that is clear.
        Page::new_vec_zeroed(pages).expect("memory for a buffer")
    }
}

impl DiskBuf {
    /// A zeroed buffer of at least `bytes`, rounded up to [`ALIGN`].
    pub fn zeroed(bytes: usize) -> DiskBuf {
        DiskBuf(Backing::Heap(Page::zeroed(bytes.div_ceil(ALIGN))))
    }
    /// The same, to be written to the disk: from memory that it takes in one piece, when some is free.
    pub fn for_writing(bytes: usize) -> DiskBuf {
        let pages = bytes.div_ceil(ALIGN);
        // One page lies in one piece anyhow.
        let huge = (2..=HUGE_BUF_BYTES / ALIGN)
            .contains(&pages)
            .then(|| huge_buffers::take(bytes == HUGE_BUF_BYTES))
            .flatten();
        let Some(huge) = huge else { return DiskBuf::zeroed(bytes) };
        huge[..pages].as_mut_bytes().fill(0);
        DiskBuf(Backing::Huge(huge, pages))
    }
    /// A buffer of at least `bytes`, rounded up to [`ALIGN`], to be read into: what it holds was read before, or zeros. Small ones,
    /// and those of walks that read ahead, come from those that this thread dropped.
    pub fn for_reading(bytes: usize) -> DiskBuf {
        let pages = bytes.div_ceil(ALIGN);
        if let Some(pool) = BUFFER_POOL.with_borrow_mut(|pool| pool.take(pages)) {
            return pool;
        }
        let capacity = if READAHEAD_PAGES.contains(&pages) { READAHEAD_PAGES_MAX } else { pages };
        let mut buf = Page::zeroed(capacity);
        buf.truncate(pages);
        DiskBuf(Backing::Heap(buf))
    }
    /// Its length in bytes, a multiple of [`ALIGN`].
    pub fn len(&self) -> usize {
        size_of_val(self.0.pages())
    }
    /// Whether it holds nothing.
    pub fn is_empty(&self) -> bool {
        self.0.pages().is_empty()
    }
}

/// Most chunks of a buffer that is kept for the next read: blocks of tables lie across two pages.
const SMALL_PAGES_MAX: usize = 2;
/// Most of them, of each length: as many as reads are in flight.
const SMALL_POOL_MAX: usize = 64;

/// Chunks of a buffer that is read ahead of a walk: 128 KiB that begin inside a page, at most. All of them have room for as many.
const READAHEAD_PAGES_MAX: usize = 33;
/// What they are all about as long as: a single large block, which may be kept, gets no more memory than it needs.
const READAHEAD_PAGES: RangeInclusive<usize> = READAHEAD_PAGES_MAX - 2..=READAHEAD_PAGES_MAX;
/// Most of them that are kept: a walk drops one for each that it takes.
const READAHEAD_POOL_MAX: usize = 2;

/// Buffers that were dropped: memory for each read, cleared, costs more than looking a key up in it.
struct BufferPool {
    /// By their chunks.
    small: [Vec<Vec<Page>>; SMALL_PAGES_MAX],
    readahead: Vec<Vec<Page>>,
}

impl BufferPool {
    const fn new() -> BufferPool {
        BufferPool { small: [const { Vec::new() }; SMALL_PAGES_MAX], readahead: Vec::new() }
    }
    /// Those that have room for so many chunks and little more, and how many are kept.
    fn free_list(&mut self, capacity: usize) -> Option<(&mut Vec<Vec<Page>>, usize)> {
        if capacity == READAHEAD_PAGES_MAX {
            return Some((&mut self.readahead, READAHEAD_POOL_MAX));
        }
        Some((self.small.get_mut(capacity.checked_sub(1)?)?, SMALL_POOL_MAX))
    }
    fn take(&mut self, pages: usize) -> Option<DiskBuf> {
        let capacity = if READAHEAD_PAGES.contains(&pages) { READAHEAD_PAGES_MAX } else { pages };
        let mut buf = self.free_list(capacity)?.0.pop()?;
        buf.resize(pages, Page([0; ALIGN]));
        Some(DiskBuf(Backing::Heap(buf)))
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
        match std::mem::replace(&mut self.0, Backing::Heap(Vec::new())) {
            Backing::Huge(huge, _) => huge_buffers::release(huge),
            Backing::Heap(pages) if pages.capacity() <= READAHEAD_PAGES_MAX && !pages.is_empty() => {
                // A thread that ends has no use for it.
                let _ended = BUFFER_POOL.try_with(|pool| pool.borrow_mut().release(pages));
            }
            Backing::Heap(_) => {}
        }
    }
}

impl Deref for DiskBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.0.pages().as_bytes()
    }
}

impl std::ops::DerefMut for DiskBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        match &mut self.0 {
            Backing::Heap(pages) => pages.as_mut_bytes(),
            Backing::Huge(huge, pages) => huge[..*pages].as_mut_bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_buffers_are_exclusive_and_zeroed() {
        let make = |fill: usize| {
            // Of any length that fits, of memory that others left dirty.
            let bytes = if fill.is_multiple_of(2) { HUGE_BUF_BYTES } else { ALIGN + 1 };
            let mut buf = DiskBuf::for_writing(bytes);
            assert_eq!(buf.len(), bytes.next_multiple_of(ALIGN));
            assert!(buf.iter().all(|byte| *byte == 0), "not clear");
            assert!(buf.as_ptr().addr().is_multiple_of(ALIGN));
            buf.fill(fill as u8 | 1);
            buf
        };
        for _ in 0..2 {
            // More than there are pieces.
            let held: Vec<_> = (0..2 * huge_buffers::BUFFERS_MAX).map(make).collect();
            assert!(cfg!(miri) || held.iter().any(|buf| matches!(buf.0, Backing::Huge(..))));
            for (fill, buf) in held.iter().enumerate() {
                assert!(buf.iter().all(|byte| *byte == fill as u8 | 1), "two hold the same memory");
            }
        }
        let is_huge = |bytes| matches!(DiskBuf::for_writing(bytes).0, Backing::Huge(..));
        assert!(!is_huge(HUGE_BUF_BYTES + 1) && !is_huge(1));
    }

    #[test]
    fn readahead_buffers_are_reused_at_any_readahead_length() {
        let at = |pages: usize| {
            let mut buf = DiskBuf::for_reading((pages - 1) * ALIGN + 1);
            assert_eq!(buf.len(), pages * ALIGN);
            buf.fill(7);
            buf.as_ptr()
        };
        let first = at(32);
        for pages in [33, 31] {
            assert_eq!(at(pages), first, "{pages} chunks");
        }
        let held: Vec<_> = (0..2 * READAHEAD_POOL_MAX).map(|_| DiskBuf::for_reading(32 * ALIGN)).collect();
        drop(held);
        assert_eq!(BUFFER_POOL.with_borrow(|pool| pool.readahead.len()), READAHEAD_POOL_MAX);
        // Of other lengths none is kept.
        for pages in [3, 16, 30, 34] {
            assert!(DiskBuf::for_reading(pages * ALIGN).iter().all(|byte| *byte == 0), "{pages} chunks");
        }
        assert_eq!(
            BUFFER_POOL.with_borrow(|pool| (pool.readahead.len(), pool.small.each_ref().map(Vec::len))),
            (READAHEAD_POOL_MAX, [0, 0])
        );
    }

    #[test]
    fn small_read_buffers_are_reused_up_to_the_pool_limit() {
        let small = |fill: u8| {
            let mut buf = DiskBuf::for_reading(ALIGN + 1);
            assert_eq!(buf.len(), 2 * ALIGN);
            buf.fill(fill);
            buf
        };
        let held: Vec<_> = (0..=SMALL_POOL_MAX as u8).map(small).collect();
        for (fill, buf) in held.iter().enumerate() {
            assert!(buf.iter().all(|byte| usize::from(*byte) == fill), "two hold the same memory");
        }
        let of: Vec<_> = held.iter().map(|buf| buf.as_ptr()).collect();
        drop(held);
        let again: Vec<_> = (0..SMALL_POOL_MAX).map(|_| DiskBuf::for_reading(2 * ALIGN)).collect();
        assert!(again.iter().all(|buf| of.contains(&buf.as_ptr())), "memory that was not kept");
        assert_eq!(BUFFER_POOL.with_borrow(|pool| pool.small[1].len()), 0, "more are kept than are wanted");
        assert!(DiskBuf::zeroed(2 * ALIGN).iter().all(|byte| *byte == 0));
        // What is larger is not kept, and of one page there are others.
        assert_eq!([0, 1, 3 * ALIGN].map(|bytes| DiskBuf::for_reading(bytes).len()), [0, ALIGN, 3 * ALIGN]);
        assert_eq!(BUFFER_POOL.with_borrow(|pool| pool.small.each_ref().map(Vec::len)), [1, 1]);
    }
}
