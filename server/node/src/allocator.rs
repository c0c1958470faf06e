//! The global allocator: mimalloc for small allocations, and a memory mapping for each large one.
//!
//! mimalloc keeps freed memory until [`kvnode::memory`] asks for it back. Purging stalls the core that performs it, and
//! the requests that queue up meanwhile take a page fault for each page that they need again.
//!
//! A large allocation holds a value of several MiB. Its mapping grows without a copy, takes no memory for the part that
//! is never written, and returns to the kernel when it is freed. In mimalloc, a few such values would raise the
//! process's size by many times their length.

#![expect(unsafe_code, reason = "calls mimalloc's C interface")]

use mimalloc::MiMalloc;
use rustix::mm::{MapFlags, MremapFlags, ProtFlags, mmap_anonymous, mremap, munmap};
use std::alloc::{GlobalAlloc, Layout};
use std::ptr::null_mut;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Allocations of at least this size get a mapping.
const MAPPED_BYTES_MIN: usize = 4 << 20;
/// The alignment that every mapping has.
const PAGE_BYTES: usize = 4096;
/// One day, in ms. Turning purging off would also turn off the purge on request.
const PURGE_DELAY_MS: std::ffi::c_long = 86_400_000;

/// Makes mimalloc return freed memory to the kernel only on request, unless `MIMALLOC_PURGE_DELAY` is set.
///
/// # Safety
/// No other thread may use the allocator during the call.
pub unsafe fn defer_purge() {
    // SAFETY: the call sets a global option, and the caller guarantees that no other thread reads it concurrently.
    unsafe { libmimalloc_sys::mi_option_set_default(libmimalloc_sys::mi_option_purge_delay, PURGE_DELAY_MS) };
}

struct Allocator;

#[inline]
fn is_mapped(layout: Layout) -> bool {
    layout.size() >= MAPPED_BYTES_MIN && layout.align() <= PAGE_BYTES
}

/// Returns a new zeroed mapping, or null.
#[cold]
fn map(bytes: usize) -> *mut u8 {
    // SAFETY: a new anonymous mapping overlaps no other memory.
    let start = unsafe { mmap_anonymous(null_mut(), bytes, ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE) };
    start.map_or(null_mut(), <*mut _>::cast)
}

// SAFETY: the layout alone decides whether an allocation is a mapping, and every call for one allocation gets its
// current layout. A mapping is page-aligned and zeroed, and the other allocations follow mimalloc's contract.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's guarantees are passed on.
        if is_mapped(layout) { map(layout.size()) } else { unsafe { MiMalloc.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's guarantees are passed on.
        if is_mapped(layout) { map(layout.size()) } else { unsafe { MiMalloc.alloc_zeroed(layout) } }
    }

    #[inline]
    unsafe fn dealloc(&self, start: *mut u8, layout: Layout) {
        // SAFETY: `start` was allocated with `layout`, and is not used again. A failed `munmap` only leaks.
        unsafe {
            if is_mapped(layout) {
                let _ = munmap(start.cast(), layout.size());
            } else {
                MiMalloc.dealloc(start, layout);
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, start: *mut u8, old: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: `start` was allocated with `old`, and the caller guarantees that `bytes` forms a valid layout. The
        // copy is between two allocations, and fits both.
        unsafe {
            let new = Layout::from_size_align_unchecked(bytes, old.align());
            match (is_mapped(old), is_mapped(new)) {
                (false, false) => MiMalloc.realloc(start, old, bytes),
                (true, true) => {
                    mremap(start.cast(), old.size(), bytes, MremapFlags::MAYMOVE).map_or(null_mut(), <*mut _>::cast)
                }
                _ => {
                    let moved = self.alloc(new);
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(start, old.size().min(bytes));
                        self.dealloc(start, old);
                    }
                    moved
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of page faults that this thread takes to fill 8,192 pages.
    fn page_faults_in_burst() -> u64 {
        let faults = || {
            let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
            stat.rsplit(')').next().unwrap().split_whitespace().nth(7).unwrap().parse::<u64>().unwrap()
        };
        let before = faults();
        std::hint::black_box(vec![vec![1u8; 64 << 10]; 512]);
        faults() - before
    }

    #[test]
    fn freed_memory_is_reused_until_it_is_purged_and_mappings_keep_their_contents() {
        // SAFETY: this is the only test in the binary, and the harness thread only waits for it.
        unsafe { defer_purge() };
        let first = page_faults_in_burst();
        // mimalloc may start at the other end of the 32 MiB chunks that it has opened, and so touch their unused rest.
        page_faults_in_burst();
        let second = page_faults_in_burst();
        kvnode::memory::purge_allocator();
        let third = page_faults_in_burst();
        assert!(second < first / 4 && third > first / 2, "page faults in the bursts: {first}, {second}, {third}");

        let mut words: Vec<u64> = (0..1_000).collect();
        for capacity in [MAPPED_BYTES_MIN / 8, MAPPED_BYTES_MIN + 1, MAPPED_BYTES_MIN / 4, 1_000] {
            words.reserve_exact(capacity - words.len());
            words.shrink_to(capacity);
            assert!(words.iter().copied().eq(0..1_000), "at a capacity of {capacity}");
        }
    }
}
