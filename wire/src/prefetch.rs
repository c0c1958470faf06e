//! Asks the processor for memory without waiting for it. Lines that are asked for one right behind the other arrive side by side, each in a
//! tenth of the time that it takes alone: client and stores do so for the keys of a batch.

/// Bytes that the processor's caches fetch together.
const CACHE_LINE_BYTES: usize = 64;

/// The cache line in which this begins.
#[inline]
pub fn prefetch<T>(at: Option<&T>) {
    if let Some(at) = at {
        prefetch_address(std::ptr::from_ref(at).cast());
    }
}

/// All the cache lines that this lies in.
#[inline]
pub fn prefetch_all_lines<T>(at: Option<&T>) {
    if let Some(at) = at {
        let (start, last) = (std::ptr::from_ref(at).cast::<u8>(), size_of::<T>().saturating_sub(1));
        (0..last).step_by(CACHE_LINE_BYTES).chain([last]).for_each(|byte| prefetch_address(start.wrapping_add(byte)));
    }
}

#[inline]
fn prefetch_address(address: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: it reads nothing, and faults at no address.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(address.cast());
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = address;
}
