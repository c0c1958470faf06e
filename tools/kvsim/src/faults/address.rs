//! Address faults: nodes that restart with swapped or new addresses, and names that do not resolve.

use super::{Fault, MS};

impl Fault {
    /// Restarts two nodes, or all of them, with rotated IP addresses. A name may lead to another node for a while.
    pub(super) async fn swap_addresses(&self) {
        let cluster = self.cluster();
        let count = self.nodes().len();
        let first = self.random_node();
        let moving = if self.rng.ratio(1, 2) { count } else { count.min(2) };
        let moving: Vec<usize> = (first..first + moving).map(|n| n % count).collect();
        let power_loss = self.rng.ratio(1, 2);
        moving.iter().for_each(|&n| cluster.kill(n, power_loss));
        cluster.rotate_addresses(&moving);
        // Each node starts, and each record changes, in random order.
        let mut steps: Vec<(usize, bool)> = moving.iter().flat_map(|&n| [(n, true), (n, false)]).collect();
        while !steps.is_empty() {
            self.sleep_between_ms(0, 400).await;
            match steps.swap_remove(self.rng.below(steps.len() as u64) as usize) {
                (n, true) => cluster.start(n),
                (n, false) => cluster.update_record(n),
            }
        }
    }

    /// Restarts one node, or all of them, with a new advertised address.
    pub(super) async fn change_addresses(&self) {
        let cluster = self.cluster();
        let moving = if self.rng.ratio(1, 3) { self.enabled_nodes() } else { vec![self.random_node()] };
        for &n in &moving {
            cluster.kill(n, true);
            cluster.change_address(n);
        }
        for n in moving {
            self.sleep_between_ms(0, 400).await;
            cluster.start(n);
        }
    }

    /// Makes the lookups of one name, or of all names, fail. Open connections need no lookup, so the node may restart.
    pub(super) async fn fail_lookups(&self) {
        let cluster = self.cluster();
        let n = self.random_node();
        let names = if self.rng.ratio(1, 4) { 0..self.nodes().len() } else { n..n + 1 };
        let after_ns = *self.rng.pick(&[MS, 100 * MS, 3_000 * MS]);
        names.clone().for_each(|n| cluster.set_lookup_failure(n, Some(after_ns)));
        if self.rng.ratio(1, 2) {
            cluster.kill(n, false);
            self.sleep_between_ms(20, 500).await;
            cluster.start(n);
        }
        self.sleep_between_ms(50, 6_000).await;
        names.for_each(|n| cluster.set_lookup_failure(n, None));
    }
}
