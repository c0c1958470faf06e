//! CPU affinity: lists the allowed CPUs and pins threads.

use crate::config::ConfigError;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::collections::BTreeMap;

/// Returns the CPUs that the calling thread may run on, or only CPU 0 if the query fails.
///
/// One CPU of each physical core comes before any SMT sibling, because two siblings are much slower than two cores.
pub fn allowed_cpus() -> Vec<usize> {
    let siblings = |cpu| std::fs::read(format!("/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list")).ok();
    match sched_getaffinity(None) {
        Ok(set) => siblings_last((0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect(), siblings),
        Err(e) => {
            tracing::warn!("the node assumes one CPU, because it cannot read its CPU affinity: {e}; pass --cores");
            vec![0]
        }
    }
}

/// Sorts `cpus` by the number of earlier ones for which `core_of` returns the same physical core.
fn siblings_last<T: Ord>(mut cpus: Vec<usize>, core_of: impl Fn(usize) -> T) -> Vec<usize> {
    let mut counts = BTreeMap::<T, usize>::new();
    let ranks = cpus.iter().map(|&cpu| (cpu, *counts.entry(core_of(cpu)).and_modify(|n| *n += 1).or_insert(0)));
    let ranks: BTreeMap<usize, usize> = ranks.collect();
    cpus.sort_by_key(|cpu| ranks[cpu]);
    cpus
}

/// Returns how many of the `allowed` CPUs the process can keep busy under its cgroup's CPU quota, at least 1.
pub fn usable_cpus(allowed: &[usize]) -> usize {
    std::thread::available_parallelism().map_or(allowed.len(), usize::from).min(allowed.len()).max(1)
}

/// Checks that a thread can be pinned to `cpu`, by trying it. The inherited affinity mask omits isolated CPUs.
///
/// # Errors
/// Fails if the CPU is offline, or outside the cpuset of the process's cgroup.
pub fn check(cpu: usize) -> Result<(), ConfigError> {
    let tried = sched_getaffinity(None).and_then(|before| pin(cpu).and_then(|()| sched_setaffinity(None, &before)));
    tried.map_err(|_| ConfigError(format!("CPU {cpu} is offline or outside the process's cpuset; list other CPUs")))
}

fn pin(cpu: usize) -> rustix::io::Result<()> {
    let mut set = CpuSet::new();
    set.set(cpu);
    sched_setaffinity(None, &set)
}

/// Pins the calling thread to `cpu`. On failure, logs a warning and leaves the thread unpinned.
pub fn pin_current_thread(cpu: usize) {
    if let Err(e) = pin(cpu) {
        tracing::warn!("a core runs unpinned, because it cannot be pinned to CPU {cpu}: {e}; correct --pin");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_physical_core_comes_before_any_smt_sibling() {
        assert_eq!(siblings_last((0..8).collect(), |cpu| cpu / 2), [0, 2, 4, 6, 1, 3, 5, 7]);
        assert_eq!(siblings_last((0..8).collect(), |cpu| cpu % 4), [0, 1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(siblings_last(vec![1, 2, 3, 4], |cpu| cpu / 2), [1, 2, 4, 3]);
        // The topology is unknown.
        assert_eq!(siblings_last(vec![0, 1, 2], |_| ()), [0, 1, 2]);
    }
}
