//! The allocator of the process keeps what it once had. To give memory back stops the core that happens to notice it for milliseconds,
//! and the requests that queue up meanwhile need the same pages again, one fault after the other. Budgets and bounded queues say how much
//! that can become; `MIMALLOC_PURGE_DELAY=1000` in the environment has it given back after a second.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` of mimalloc.h, which the bindings do not name.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

/// From now on.
///
/// # Safety
/// No other thread uses the allocator meanwhile.
pub unsafe fn disable_purge() {
    // SAFETY: it sets a number that nobody else reads now.
    unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, -1) };
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Page faults of this thread while it fills 8,192 pages, after the allocator was asked to tidy up.
    fn page_faults_in_burst() -> u64 {
        let faults = || {
            let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
            stat.rsplit(')').next().unwrap().split_whitespace().nth(7).unwrap().parse::<u64>().unwrap()
        };
        // SAFETY: it may be called at any time.
        unsafe { libmimalloc_sys::mi_collect(true) };
        let before = faults();
        std::hint::black_box(vec![vec![1u8; 64 << 10]; 512]);
        faults() - before
    }

    /// Fails when a new mimalloc numbers its options otherwise; `kvbench` has the same number.
    #[test]
    fn second_allocation_burst_reuses_pages() {
        // SAFETY: this is the program's only test, for which the other thread waits.
        unsafe { disable_purge() };
        let (first, second) = (page_faults_in_burst(), page_faults_in_burst());
        assert!(second < first / 4, "{first} faults, then {second}");
    }
}
