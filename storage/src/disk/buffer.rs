//! Aligned buffers for direct I/O, and the pool that saves zeroing them.

use super::ALIGN;
use std::cell::RefCell;
use std::ops::{Deref, RangeInclusive};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

/// An owned I/O buffer whose address is a multiple of [`ALIGN`]. So is its length, except in [`DiskBuf::for_sectors`].
pub struct DiskBuf {
    pages: Vec<Page>,
    bytes: usize,
}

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
    fn of(pages: Vec<Page>) -> DiskBuf {
        DiskBuf { bytes: pages.len() * ALIGN, pages }
    }
    /// Like [`DiskBuf::for_overwriting`], for a read of exactly `bytes`.
    pub(crate) fn for_sectors(bytes: usize) -> DiskBuf {
        let mut buf = DiskBuf::for_overwriting(bytes);
        buf.bytes = bytes;
        buf
    }
    /// Returns a zeroed buffer of `bytes`, rounded up to a multiple of [`ALIGN`].
    pub fn zeroed(bytes: usize) -> DiskBuf {
        DiskBuf::of(Page::zeroed(bytes.div_ceil(ALIGN)))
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
        DiskBuf::of(buf)
    }
    /// Like [`DiskBuf::zeroed`], but awaits `pause` after every `step_bytes`, because touching new memory is slow.
    pub(crate) async fn zeroed_in_steps(bytes: usize, step_bytes: usize, pause: impl AsyncFn()) -> DiskBuf {
        let pages = bytes.div_ceil(ALIGN);
        let mut buf = Vec::with_capacity(pages);
        while buf.len() < pages {
            buf.resize(pages.min(buf.len() + step_bytes.div_ceil(ALIGN)), Page([0; ALIGN]));
            pause().await;
        }
        DiskBuf::of(buf)
    }
}

/// Size of the largest pooled small buffer, in pages. It covers the block of a 16 KiB value.
const SMALL_PAGES_MAX: usize = 5;
/// The most pages in the pooled small buffers of each size. They cover the reads in flight of ordinary blocks.
const SMALL_POOL_PAGES: usize = 256;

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
        Some((self.small.get_mut(capacity.checked_sub(1)?)?, SMALL_POOL_PAGES / capacity))
    }
    fn take(&mut self, pages: usize) -> Option<DiskBuf> {
        let capacity = if READAHEAD_PAGES.contains(&pages) { READAHEAD_PAGES_MAX } else { pages };
        let mut buf = self.free_list(capacity)?.0.pop()?;
        buf.resize(pages, Page([0; ALIGN]));
        Some(DiskBuf::of(buf))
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
        let pages = std::mem::take(&mut self.pages);
        if !pages.is_empty() {
            // `try_with` fails while the thread exits. The buffer is then simply freed.
            let _ended = BUFFER_POOL.try_with(|pool| pool.borrow_mut().release(pages));
        }
    }
}

impl Deref for DiskBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.pages.as_bytes()[..self.bytes]
    }
}

impl std::ops::DerefMut for DiskBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.pages.as_mut_bytes()[..self.bytes]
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
        for pages in [6, 16, 30, 34] {
            assert!(DiskBuf::for_overwriting(pages * ALIGN).iter().all(|byte| *byte == 0), "{pages} pages");
        }
        assert_eq!(
            BUFFER_POOL.with_borrow(|pool| (pool.readahead.len(), pool.small.each_ref().map(Vec::len))),
            (READAHEAD_POOL_MAX, [0; SMALL_PAGES_MAX])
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
        let held: Vec<_> = (0..=(SMALL_POOL_PAGES / 2) as u8).map(small).collect();
        for (fill, buf) in held.iter().enumerate() {
            assert!(buf.iter().all(|byte| usize::from(*byte) == fill), "two buffers share memory");
        }
        let of: Vec<_> = held.iter().map(|buf| buf.as_ptr()).collect();
        drop(held);
        let again: Vec<_> = (0..SMALL_POOL_PAGES / 2).map(|_| DiskBuf::for_overwriting(2 * ALIGN)).collect();
        assert!(again.iter().all(|buf| of.contains(&buf.as_ptr())), "a buffer did not come from the pool");
        assert_eq!(BUFFER_POOL.with_borrow(|pool| pool.small[1].len()), 0, "the pool exceeded its limit");
        assert!(DiskBuf::zeroed(2 * ALIGN).iter().all(|byte| *byte == 0));
        // A 6-page buffer is not pooled, and 1-page buffers have their own free list.
        assert_eq!([0, 1, 6 * ALIGN].map(|bytes| DiskBuf::for_overwriting(bytes).len()), [0, ALIGN, 6 * ALIGN]);
        assert_eq!(BUFFER_POOL.with_borrow(|pool| pool.small.each_ref().map(Vec::len)), [1, 1, 0, 0, 0]);
    }
}
