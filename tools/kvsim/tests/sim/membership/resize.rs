//! Tests of nodes that restart with more stores.

use crate::harness::{Harness, Setup, TIMEOUT_MS};
use ringkv_wire::ids::{NodeId, ShardId, StoreId};

impl Harness {
    fn restart_with_another_store(&self, n: usize) {
        self.cluster.add_stores(n, 1);
        self.cluster.start(n);
    }

    /// Returns the number of data replicas on each store.
    fn store_loads(&self) -> Vec<usize> {
        let map = self.cluster.map();
        map.stores().map(|store| map.shards_on(store).filter(|shard| shard.id != ShardId::META).count()).collect()
    }
}

#[test]
fn added_stores_are_filled_despite_a_power_loss() {
    for nodes in [1, 3] {
        let harness = Setup { nodes, shards: 4, ..Setup::default() }.start();
        (0..nodes).for_each(|n| harness.restart_with_another_store(n));
        assert!(harness.run_until(TIMEOUT_MS, || harness.cluster.map().receiving_stores(NodeId(1)) > 0));
        harness.restart(0, true);
        harness.write_all();
        harness.settle();
        assert_eq!((harness.store_loads(), harness.placed_replicas().len()), (vec![2; 2 * nodes], 2 * nodes));
        harness.verify();
    }
}

#[test]
fn only_the_added_store_waits_for_the_meta_group() {
    let harness = Setup { shards: 2, ..Setup::default() }.start();
    (1..3).for_each(|n| harness.cluster.kill(n, false));
    harness.restart_with_another_store(0);
    harness.sleep(5_000);
    assert_eq!(Vec::from_iter(harness.cluster.views().iter().map(|view| view.id)), [StoreId::new(1, 0)]);
    (1..3).for_each(|n| harness.cluster.start(n));
    harness.settle();
    assert_eq!(harness.store_loads(), [1, 1, 2, 2]);
    harness.verify();
}

#[test]
fn store_that_is_added_again_to_an_older_directory_is_reset() {
    let harness = Setup { shards: 2, ..Setup::default() }.start();
    let cluster = &harness.cluster;
    let image = harness.cluster.image(0);
    harness.restart_with_another_store(0);
    harness.settle();
    harness.write_all();
    harness.sleep(3_000);
    cluster.end_observation();
    cluster.restore(0, image);
    cluster.add_stores(0, 1);
    (0..3).for_each(|n| cluster.start(n));
    harness.wait_until("the store is reset", || cluster.map().reset_epoch(StoreId::new(1, 1)) > 0);
    cluster.clear();
}

#[test]
fn stores_that_wait_for_the_same_sender_do_not_dilute_the_move_rate() {
    let harness = Setup { nodes: 1, shards: 8, ..Setup::default() }.start();
    harness.cluster.add_stores(0, 7);
    harness.cluster.start(0);
    assert!(harness.run_until(TIMEOUT_MS, || harness.store_loads().iter().filter(|&&load| load > 0).count() > 3));
    assert_eq!(harness.cluster.map().receiving_stores(NodeId(1)), 2);
    harness.settle();
    harness.verify();
}
