//! Software prefetch hints for the CPU cache.
//!
//! Prefetches issued back to back overlap their memory latency. The client and the stores use this for the keys of a
//! batch. The functions do nothing on architectures other than x86-64.

#![cfg_attr(all(target_arch = "x86_64", not(miri)), expect(unsafe_code, reason = "a prefetch is a CPU intrinsic"))]

const CACHE_LINE_BYTES: usize = 64;
/// The distance of [`prefetch_ahead`].
const AHEAD_BYTES: usize = 4 * CACHE_LINE_BYTES;

/// Prefetches the cache line that contains the first byte of `at`. Does nothing for `None`.
#[inline]
pub fn prefetch<T>(at: Option<&T>) {
    if let Some(at) = at {
        prefetch_address(std::ptr::from_ref(at).cast());
    }
}

/// Prefetches every cache line that `at` occupies. Does nothing for `None`.
#[inline]
pub fn prefetch_all_lines<T>(at: Option<&T>) {
    if let Some(at) = at {
        let start = std::ptr::from_ref(at).cast::<u8>();
        prefetch_from(start, size_of::<T>());
        prefetch_address(start.wrapping_add(size_of::<T>().saturating_sub(1)));
    }
}

/// Prefetches the memory that a sequential reader or writer of a buffer reaches soon after `at`.
///
/// Unlike the CPU's own prefetcher, this also works if much other work lies between two items. A writer gains most if
/// an atomic operation follows, because that waits for all earlier stores.
#[inline]
pub fn prefetch_ahead<T: ?Sized>(at: Option<&T>) {
    if let Some(at) = at {
        prefetch_from(std::ptr::from_ref(at).cast::<u8>().wrapping_add(AHEAD_BYTES), size_of_val(at));
    }
}

/// Prefetches as many cache lines as `bytes` fill, beginning with that of `start`. The address need not be valid.
#[inline]
pub fn prefetch_from(start: *const u8, bytes: usize) {
    // The compiler unrolls this plain loop, but not a chain of iterators.
    for line in 0..bytes.div_ceil(CACHE_LINE_BYTES) {
        prefetch_address(start.wrapping_add(line * CACHE_LINE_BYTES));
    }
}

#[inline]
fn prefetch_address(address: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: A prefetch is only a hint. It has no visible effect on memory and cannot fault, at any address.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(address.cast());
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = address;
}
