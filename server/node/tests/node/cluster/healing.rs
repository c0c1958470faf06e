//! Tests on real processes of nodes that start with corrupt or missing files.

use super::membership::{assert_serves_without, filled};
use super::nodes::{Cluster, ClusterSpec, assert_keys, put_keys};
use ringkv_testbed::{eventually, files_under};
use ringkv_wire::ids::StoreId;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Returns the content of every file under `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    files_under(dir).into_keys().map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
}

/// Inverts the first 16 KiB of each file under `dir` whose name starts with `prefix`. A second call restores them.
fn corrupt(dir: &Path, prefix: &str) {
    let mut found = files(dir);
    found.retain(|path, _| path.file_name().unwrap().to_string_lossy().starts_with(prefix));
    assert!(!found.is_empty(), "no file {prefix}*");
    for (path, mut bytes) in found {
        bytes.iter_mut().take(16 << 10).for_each(|byte| *byte = !*byte);
        std::fs::write(path, bytes).unwrap();
    }
}

/// Applies `damage` to the data directory of node 1, and checks that the node gets all its data back.
fn check_heals(damage: impl Fn(&Path)) {
    let mut cluster = filled(ClusterSpec::default());
    cluster.settle(|_| true);
    cluster.kill(1);
    damage(&cluster.data_dir(1));
    cluster.boot(1);
    cluster.settle(|map| {
        let mut replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
        map.reset_epoch(StoreId::new(1, 0)) > 0 && replicas.clone().count() == 9 && !replicas.any(|r| map.is_lost(r))
    });
    let old_dir = cluster.data_dir(1).join("store-0000");
    eventually(|| if old_dir.exists() { Err("the corrupt directory still exists") } else { Ok(()) });
    // The store must find its new directory again.
    cluster.kill(1);
    cluster.boot(1);
    assert_serves_without(&mut cluster, 2);
}

#[test]
fn store_with_a_corrupt_wal_is_rebuilt() {
    check_heals(|dir| corrupt(dir, "segment-"));
}

#[test]
fn store_with_a_corrupt_manifest_is_rebuilt() {
    check_heals(|dir| corrupt(dir, "MANIFEST-"));
}

#[test]
fn store_whose_directory_was_deleted_is_rebuilt() {
    check_heals(|dir| std::fs::remove_dir_all(dir.join("store-0000")).unwrap());
}

#[test]
fn node_without_any_copy_of_the_map_gets_one_from_its_seeds_and_is_rebuilt() {
    check_heals(|dir| ["map", "store-0000.map"].into_iter().for_each(|prefix| corrupt(dir, prefix)));
}

#[test]
fn corrupt_node_map_is_replaced_by_the_copy_of_a_store() {
    let mut cluster = filled(ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.kill(1);
    corrupt(&cluster.data_dir(1), "map");
    cluster.seeds.clear();
    cluster.boot(1);
    assert_keys(&cluster.client(), "k");

    cluster.kill(1);
    ["map", "store-0000.map"].into_iter().for_each(|prefix| corrupt(&cluster.data_dir(1), prefix));
    cluster.boot(1);
    assert_eq!(cluster.wait_for_exit(1), Some(3));
    assert!(cluster.log(1).contains("no copy of the cluster map is readable; pass --seeds"));
}

/// Corrupts two of the three replicas of the only data shard, and checks that their files stay until they are restored.
fn check_corrupt_majority_is_kept(nodes: u32) {
    let mut cluster = filled(ClusterSpec { nodes, shards: 1, ..ClusterSpec::default() });
    let stores: Vec<StoreId> = cluster.settle(|_| true).shards[1].stores().take(2).collect();
    let victims: Vec<(u32, PathBuf)> =
        stores.iter().map(|store| (store.node.0, cluster.data_dir(store.node.0).join("store-0000"))).collect();
    let flip_manifests = |cluster: &mut Cluster| {
        victims.iter().for_each(|(node, _)| cluster.kill(*node));
        victims.iter().for_each(|(_, dir)| corrupt(dir, "MANIFEST-"));
        let content: Vec<_> = victims.iter().map(|(_, dir)| files(dir)).collect();
        victims.iter().for_each(|(node, _)| cluster.boot(*node));
        content
    };
    let before = flip_manifests(&mut cluster);
    victims.iter().for_each(|(node, _)| cluster.wait_for_log(*node, "the store is corrupt"));
    // The stores get the time for several reports. Five nodes still have a meta leader, which receives them.
    std::thread::sleep(std::time::Duration::from_secs(4));
    if nodes == 5 {
        assert_eq!(cluster.moves().running, []);
    }
    let map = cluster.map();
    assert!(stores.iter().all(|&store| map.reset_epoch(store) == 0), "{map:?}");
    assert!(victims.iter().map(|(_, dir)| files(dir)).eq(before), "the corrupt files have changed");
    flip_manifests(&mut cluster);
    assert_keys(&cluster.client(), "k");
    put_keys(&cluster.client(), "new");
}

#[test]
fn two_corrupt_nodes_of_three_delete_nothing() {
    check_corrupt_majority_is_kept(3);
}

#[test]
#[ignore = "run by .ci/slow"]
fn meta_leader_refuses_to_reset_a_corrupt_majority() {
    check_corrupt_majority_is_kept(5);
}
