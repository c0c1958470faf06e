//! Tests on real processes of changes to keyspaces and to a node's settings.

use super::membership::{assert_serves_without, filled};
use super::nodes::{ClusterSpec, assert_keys, put_keys, refusal, replicas_on};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::hash::Routing;

#[test]
fn raising_the_replica_count_keeps_all_keys() {
    let mut cluster = filled(ClusterSpec { replicas: 1, shards: 4, ..ClusterSpec::default() });
    cluster.admin(Command::AlterKeyspace { name: "default".into(), replicas: 3, whole_pool: false }).unwrap();
    cluster.settle(|map| (1..=3).all(|node| replicas_on(map, node) == 4));
    assert_serves_without(&mut cluster, 1);
}

#[test]
fn keyspace_that_is_dropped_and_created_again_is_empty() {
    let cluster = filled(ClusterSpec::default());
    // The first keyspace shares the default pool, and the second has its own.
    for (name, replicas, pools) in [("shared", None, 2), ("separate", Some(2), 3)] {
        let shards = replicas.map(|_| 2);
        let create = Command::CreateKeyspace {
            name: name.into(),
            routing: Routing::Whole,
            replicas,
            shards,
            watch_ms: None,
            eventual: None,
        };
        cluster.admin(create.clone()).unwrap();
        refusal(cluster.admin(create.clone()));
        assert_eq!(cluster.map().pools.len(), pools);
        let old = cluster.client().keyspace(name).wait().unwrap();
        put_keys(&old, "own");
        assert_keys(&old, "own");
        assert_eq!(old.get("k1").wait().unwrap(), None);

        cluster.admin(Command::DropKeyspace { name: name.into(), id: None }).unwrap();
        assert_eq!(cluster.map().pools.len(), 2);
        old.get("own1").wait().unwrap_err();
        cluster.admin(create).unwrap();
        assert_eq!(cluster.client().keyspace(name).wait().unwrap().get("own1").wait().unwrap(), None);
    }
    assert_keys(&cluster.client(), "k");
}

#[test]
fn restart_changes_the_address_name_rack_weight_and_stores() {
    let mut cluster = filled(ClusterSpec::default());
    cluster.kill(3);
    cluster.node_mut(3).address = cluster.address(9);
    cluster.boot_with(3, &["--name", "renamed", "--rack", "b", "--weight", "200", "--stores", "2"]);
    let node = cluster.wait_for_map(|map| map.nodes[2].name == "renamed").nodes.remove(2);
    assert_eq!((node.id.0, node.address, node.rack, node.weight), (3, cluster.address(9).into(), "b".into(), 200));
    cluster.settle(|map| map.shards_on(ringkv_wire::ids::StoreId::new(3, 1)).count() == 1);
    assert_serves_without(&mut cluster, 1);
}
