//! Process-wide pool of physically contiguous write buffers, cut from transparent huge pages.
//!
//! A write from such a buffer is one DMA segment instead of one per 4 KiB page, so the device completes it sooner.

use super::{ALIGN, HUGE_BUF_BYTES, Page};
use crate::util::page_pool::{HUGE_PAGE_BYTES, PAGE_POOL};
use memmap2::{Advice, MmapMut};
use std::sync::{Mutex, PoisonError};
use zerocopy::FromBytes;

/// Maximum number of huge pages in the pool. If no buffer is free, the caller uses the heap instead of waiting.
const HUGE_PAGES_MAX: usize = 32;
#[cfg(test)]
pub(super) const BUFFERS_MAX: usize = HUGE_PAGES_MAX * HUGE_PAGE_BYTES / HUGE_BUF_BYTES;

type HugeBuf = &'static mut [Page];

struct Pool {
    free: Vec<HugeBuf>,
    pages: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool { free: Vec::new(), pages: 0 });

/// Takes a buffer of [`HUGE_BUF_BYTES`] with arbitrary contents, if one is available.
///
/// With `may_grow`, an empty pool allocates another huge page. If the page pool is off or idle, its first
/// access can take milliseconds, which is acceptable for a table write but not for a WAL append.
pub(super) fn take(may_grow: bool) -> Option<HugeBuf> {
    let mut pool = POOL.lock().unwrap_or_else(PoisonError::into_inner);
    if may_grow && pool.free.is_empty() && pool.pages < HUGE_PAGES_MAX && !cfg!(miri) {
        let chunk = PAGE_POOL.allocate_unless_idle(HUGE_PAGE_BYTES);
        if chunk.as_ref().is_some_and(|chunk| !chunk.is_reusable) {
            // The page pool had no huge page ready, and now prepares one for a later call.
            return None;
        }
        // A failed allocation counts too, so that the number of attempts is bounded.
        pool.pages += 1;
        let page = allocate_huge_page(chunk.map(|chunk| chunk.map));
        pool.free.extend(page.into_iter().flat_map(|page| page.chunks_exact_mut(HUGE_BUF_BYTES / ALIGN)));
    }
    pool.free.pop()
}

/// Returns a buffer to the pool.
pub(super) fn release(buf: HugeBuf) {
    POOL.lock().unwrap_or_else(PoisonError::into_inner).free.push(buf);
}

/// Returns one huge page, which is never freed. The kernel uses normal pages if it has no huge page.
fn allocate_huge_page(prefaulted: Option<MmapMut>) -> Option<HugeBuf> {
    // Kernels before Linux 6.7 do not align the page pool's chunks.
    let is_aligned = |map: &MmapMut| map.as_ptr().addr().is_multiple_of(HUGE_PAGE_BYTES);
    if let Some(map) = prefaulted.filter(is_aligned) {
        return <[Page]>::mut_from_bytes(&mut Box::leak(Box::new(map))[..]).ok();
    }
    // Map twice the size, so that the mapping contains an aligned huge page. The untouched rest uses no memory.
    let map = Box::leak(Box::new(MmapMut::map_anon(2 * HUGE_PAGE_BYTES).ok()?));
    let padding = map.as_ptr().addr().wrapping_neg() % HUGE_PAGE_BYTES;
    drop(map.advise_range(Advice::HugePage, padding, HUGE_PAGE_BYTES));
    <[Page]>::mut_from_bytes(&mut map[padding..padding + HUGE_PAGE_BYTES]).ok()
}
