//! Software prefetch hints for the CPU cache.
//!
//! Prefetches issued back to back overlap their memory latency. The client and the stores use this for the keys of a
//! batch. The functions do nothing on architectures other than x86-64.

#![cfg_attr(all(target_arch = "x86_64", not(miri)), expect(unsafe_code, reason = "a prefetch is a CPU intrinsic"))]

const CACHE_LINE_BYTES: usize = 64;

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
        // The compiler unrolls this plain loop, but not a chain of iterators.
        for line in 0..size_of::<T>().div_ceil(CACHE_LINE_BYTES) {
            prefetch_address(start.wrapping_add(line * CACHE_LINE_BYTES));
        }
        prefetch_address(start.wrapping_add(size_of::<T>().saturating_sub(1)));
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
