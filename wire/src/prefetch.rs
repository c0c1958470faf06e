//! Asks the processor for memory without waiting for it. Lines that are asked for one right behind the other arrive side by side, each in a
//! tenth of the time that it takes alone: client and stores do so for the keys of a batch.

/// Bytes that the processor's caches fetch together.
const LINE_BYTES: usize = 64;

/// The cache line in which this begins.
#[inline]
pub fn prefetch<T>(at: Option<&T>) {
    if let Some(at) = at {
        hint(std::ptr::from_ref(at).cast());
    }
}

/// All the cache lines that this lies in.
#[inline]
pub fn prefetch_whole<T>(at: Option<&T>) {
    if let Some(at) = at {
        let (start, last) = (std::ptr::from_ref(at).cast::<u8>(), size_of::<T>().saturating_sub(1));
        (0..last).step_by(LINE_BYTES).chain([last]).for_each(|byte| hint(start.wrapping_add(byte)));
    }
}

#[inline]
fn hint(address: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: it reads nothing, and faults at no address.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(address.cast());
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = address;
}
