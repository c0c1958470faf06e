//! Memory that lies in one piece also where the disk looks at it: what is written from there is one address and one length for it, and not
//! one for each page, which takes the disk up to half as long again.

use super::{ALIGN, HUGE_BUF_BYTES, Page};
use memmap2::{Advice, MmapMut};
use std::sync::{Mutex, PoisonError};
use zerocopy::FromBytes;

/// One huge page of the machines we know.
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// So many huge pages at most are kept by all threads together. Nobody waits for a piece: he who finds none writes from other memory.
const HUGE_PAGES_MAX: usize = 32;
#[cfg(test)]
pub(super) const BUFFERS_MAX: usize = HUGE_PAGES_MAX * HUGE_PAGE_BYTES / HUGE_BUF_BYTES;

type HugeBuf = &'static mut [Page];

struct Pool {
    free: Vec<HugeBuf>,
    pages: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool { free: Vec::new(), pages: 0 });

/// A piece of [`WHOLE_BYTES`]; it holds what its last user left. `may_grow`: of a new page when none is free. Its first touch costs up to 9 ms,
/// which a table has, and a commit has not.
pub(super) fn take(may_grow: bool) -> Option<HugeBuf> {
    let mut pool = POOL.lock().unwrap_or_else(PoisonError::into_inner);
    if may_grow && pool.free.is_empty() && pool.pages < HUGE_PAGES_MAX && !cfg!(miri) {
        // Not again where the system gave none.
        pool.pages += 1;
        pool.free
            .extend(allocate_huge_page().into_iter().flat_map(|page| page.chunks_exact_mut(HUGE_BUF_BYTES / ALIGN)));
    }
    pool.free.pop()
}

/// Takes one back.
pub(super) fn release(buf: HugeBuf) {
    POOL.lock().unwrap_or_else(PoisonError::into_inner).free.push(buf);
}

/// A huge page, or as many small ones where the system has none: it stays until the process ends.
fn allocate_huge_page() -> Option<HugeBuf> {
    // Twice as much, so that a whole one lies in it; what nobody touches takes no memory.
    let map = Box::leak(Box::new(MmapMut::map_anon(2 * HUGE_PAGE_BYTES).ok()?));
    let padding = map.as_ptr().addr().wrapping_neg() % HUGE_PAGE_BYTES;
    drop(map.advise_range(Advice::HugePage, padding, HUGE_PAGE_BYTES));
    <[Page]>::mut_from_bytes(&mut map[padding..padding + HUGE_PAGE_BYTES]).ok()
}
