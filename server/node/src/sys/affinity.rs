//! CPU affinity: lists the allowed CPUs and pins threads.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Returns the CPUs that the calling thread may run on, in ascending order, or only CPU 0 if the query fails.
pub fn allowed_cpus() -> Vec<usize> {
    match sched_getaffinity(None) {
        Ok(set) => (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect(),
        Err(e) => {
            tracing::warn!("the node assumes one CPU, because it cannot read its CPU affinity: {e}; pass --cores");
            vec![0]
        }
    }
}

/// Returns how many of the `allowed` CPUs the process can keep busy under its cgroup's CPU quota, at least 1.
pub fn usable_cpus(allowed: &[usize]) -> usize {
    std::thread::available_parallelism().map_or(allowed.len(), usize::from).min(allowed.len()).max(1)
}

/// Pins the calling thread to `cpu`. On failure, logs a warning and leaves the thread unpinned.
pub fn pin_current_thread(cpu: usize) {
    let mut set = CpuSet::new();
    set.set(cpu);
    if let Err(e) = sched_setaffinity(None, &set) {
        tracing::warn!("a core runs unpinned, because it cannot be pinned to CPU {cpu}: {e}; correct --pin");
    }
}
