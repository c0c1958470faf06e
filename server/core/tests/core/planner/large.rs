//! The CPU time of plans with racks, relative to plans without them.

use crate::planner::harness::*;
use ringkv_core::planner::{Cluster, plan};

/// Returns `nodes` nodes with 32 stores and 128 shards each, dealt in turn to `racks`.
pub fn large(nodes: usize, racks: &[&str]) -> Cluster {
    let list = Vec::from_iter(racks.iter().cycle().take(nodes).map(|&rack| (rack, 100)));
    cluster_of(&list, 32, nodes.ilog2() as u8 + 7, 3)
}

/// Adds `count` nodes, in the racks of the first nodes.
pub fn grow(cluster: &mut Cluster, count: usize) {
    for node in 0..count {
        let rack = cluster.nodes[node].rack.clone();
        join(cluster, &rack, 100);
    }
}

/// Returns the result of `work` and its CPU time in milliseconds. The time is 0 if the kernel does not tell it.
pub fn with_cpu_ms<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let cpu_ns = || {
        // The scheduler updates the counter when the thread yields.
        std::thread::yield_now();
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        text.split(' ').next().and_then(|field| field.parse::<f64>().ok()).unwrap_or(0.0)
    };
    let start_ns = cpu_ns();
    let result = work();
    (result, (cpu_ns() - start_ns) / 1e6)
}

fn compare_joins(nodes: usize, joins: usize) {
    let [plain_ms, equal_ms, unequal_ms] =
        [&[""][..], &["a", "b", "c"], &["a", "b", "c", "a", "b", "a"]].map(|racks| {
            let mut cluster = large(nodes, racks);
            grow(&mut cluster, joins);
            let times_ms = (0..3).map(|_| with_cpu_ms(|| assert!(plan(&cluster).moves.len() > 200 * joins)).1);
            times_ms.fold(f64::MAX, f64::min)
        });
    println!("{nodes} + {joins} nodes: no zones {plain_ms:.1} ms, equal {equal_ms:.1} ms, unequal {unequal_ms:.1} ms");
    assert!(equal_ms.max(unequal_ms) <= 3.0 * plain_ms);
}

#[test]
#[ignore = "run by .ci/slow"]
fn racks_at_most_triple_the_cpu_time_of_a_plan() {
    for (nodes, joins) in [(32, 3), (256, 3), (256, 25)] {
        compare_joins(nodes, joins);
    }
}
