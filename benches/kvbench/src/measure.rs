//! Measurement primitives: latency histograms, per-second counters, and detection of host noise.

pub(crate) mod counters;
pub(crate) mod hiccups;
pub(crate) mod latency;
pub(crate) mod stalls;

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the CPU time of the calling thread.
pub fn thread_cpu() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Returns the CPU time of this process, including the kernel's io_uring worker threads.
pub fn process_cpu() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}
