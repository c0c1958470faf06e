//! The global allocator: mimalloc, configured to never return memory to the kernel.
//!
//! Purging freed pages stalls the core that performs it for milliseconds. The requests that queue up during the stall
//! then need the same pages again and take a page fault for each. Memory budgets and bounded queues limit how much
//! memory the process retains. Setting `MIMALLOC_PURGE_DELAY=1000` in the environment restores purging after 1 s.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The value of `mi_option_purge_delay` in `mimalloc.h`. The bindings have no constant for it.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

/// Stops mimalloc from returning freed memory to the kernel, unless `MIMALLOC_PURGE_DELAY` is set.
///
/// # Safety
/// No other thread may use the allocator during the call.
pub unsafe fn disable_purge() {
    // SAFETY: the call sets a global option, and the caller guarantees that no other thread reads it concurrently.
    unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, -1) };
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Forces a collection, then returns the number of page faults that this thread takes to fill 8,192 pages.
    fn page_faults_in_burst() -> u64 {
        let faults = || {
            let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
            stat.rsplit(')').next().unwrap().split_whitespace().nth(7).unwrap().parse::<u64>().unwrap()
        };
        // SAFETY: `mi_collect` has no preconditions.
        unsafe { libmimalloc_sys::mi_collect(true) };
        let before = faults();
        std::hint::black_box(vec![vec![1u8; 64 << 10]; 512]);
        faults() - before
    }

    /// Fails if a new mimalloc version renumbers its options. `kvbench` hard-codes the same option number.
    #[test]
    fn second_allocation_burst_reuses_pages() {
        // SAFETY: this is the only test in the binary, and the harness thread only waits for it.
        unsafe { disable_purge() };
        let (first, second) = (page_faults_in_burst(), page_faults_in_burst());
        assert!(second < first / 4, "page faults: {first} in the first burst, {second} in the second");
    }
}
