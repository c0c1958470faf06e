//! Tests on real processes of adding, draining, removing and replacing nodes.

use super::nodes::{Cluster, ClusterSpec, assert_keys, names, put_keys, refusal, replicas_on};
use ringkv_testbed::eventually;
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::{ClusterMap, NodeState};

const REMOVED: &str = "was removed from the cluster; delete its data directory";

/// Returns a running cluster that holds the keys with the prefix `k`.
pub fn filled(spec: ClusterSpec) -> Cluster {
    let cluster = Cluster::start(spec);
    put_keys(&cluster.client(), "k");
    cluster
}

fn is_empty(map: &ClusterMap, node: u32) -> bool {
    map.shards.iter().flat_map(|shard| shard.stores()).all(|store| store.node.0 != node)
}

/// Checks that the old keys are present and that new ones can be written while `node` is down.
pub fn assert_serves_without(cluster: &mut Cluster, node: u32) {
    cluster.kill(node);
    let client = cluster.client();
    assert_keys(&client, "k");
    put_keys(&client, "new");
}

#[test]
fn fourth_node_receives_a_quarter_of_the_replicas_and_nothing_else_moves() {
    let mut cluster = filled(ClusterSpec { shards: 16, ..ClusterSpec::default() });
    let before = cluster.settle(|_| true);
    let client = cluster.client();
    cluster.boot(4);
    cluster.wait_for_map(|map| replicas_on(map, 4) > 0);
    put_keys(&client, "during");
    let after = cluster.settle(|_| true);
    assert_eq!([1, 2, 3, 4].map(|node| replicas_on(&after, node)), [12; 4]);
    for (old, new) in before.shards.iter().zip(&after.shards).filter(|(old, _)| old.id != ShardId::META) {
        // A replica that had moved away and back would have a new ID.
        assert!(new.replicas.iter().all(|replica| replica.store.node.0 == 4 || old.replicas.contains(replica)));
    }
    assert_keys(&client, "during");
    assert_serves_without(&mut cluster, 1);
}

#[test]
fn drained_node_is_removed_and_exits() {
    let mut cluster = filled(ClusterSpec { nodes: 4, shards: 4, ..ClusterSpec::default() });
    refusal(cluster.admin(Command::Remove(NodeId(1))));
    cluster.admin(Command::Drain(NodeId(1))).unwrap();
    refusal(cluster.admin(Command::Drain(NodeId(2))));
    cluster.settle(|map| is_empty(map, 1));
    cluster.admin(Command::Remove(NodeId(1))).unwrap();
    assert_eq!(cluster.wait_for_exit(1), Some(3));
    cluster.boot(1);
    assert_eq!(cluster.wait_for_exit(1), Some(3));
    assert_eq!(cluster.log(1).matches(REMOVED).count(), 2);
    assert_eq!(names(&cluster.map()), [(2, "n2"), (3, "n3"), (4, "n4")]);
    assert_serves_without(&mut cluster, 2);
}

#[test]
#[ignore = "run by .ci/slow"]
fn node_that_was_removed_while_down_exits_when_it_returns() {
    let mut cluster = filled(ClusterSpec { nodes: 4, shards: 4, ..ClusterSpec::default() });
    cluster.kill(2);
    cluster.admin(Command::Drain(NodeId(2))).unwrap();
    cluster.settle(|map| is_empty(map, 2));
    cluster.admin(Command::Remove(NodeId(2))).unwrap();
    // Without seeds, only the handshakes of its former peers can tell the node.
    let seeds = std::mem::take(&mut cluster.seeds);
    cluster.boot(2);
    assert_eq!(cluster.wait_for_exit(2), Some(3));
    assert!(cluster.log(2).contains(REMOVED));
    // The remedy in the message works.
    std::fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    cluster.seeds = seeds;
    cluster.boot(2);
    cluster.settle(|map| replicas_on(map, 5) == 3);
    assert_keys(&cluster.client(), "k");
}

#[test]
#[ignore = "run by .ci/slow"]
fn wiped_nodes_rejoin_under_new_ids_even_the_founder() {
    let mut cluster = filled(ClusterSpec::default());
    let id = cluster.map().cluster;
    for (node, new_id) in [(1, 4), (3, 5)] {
        cluster.kill(node);
        std::fs::remove_dir_all(cluster.data_dir(node)).unwrap();
        cluster.boot(node);
        cluster.settle(|map| map.is_removed(NodeId(node)) && replicas_on(map, new_id) == 2);
    }
    let map = cluster.map();
    assert_eq!((map.cluster, names(&map)), (id, vec![(2, "n2"), (4, "n1"), (5, "n3")]));
    assert_serves_without(&mut cluster, 2);
}

#[test]
fn dead_node_is_replaced_and_becomes_active_when_it_returns() {
    let spec = ClusterSpec { nodes: 4, shards: 4, replace_after_ms: Some(2_000), ..ClusterSpec::default() };
    let mut cluster = filled(spec);
    cluster.kill(1);
    let map = cluster.settle(|map| is_empty(map, 1));
    assert_eq!(map.nodes[0].state, NodeState::Dead);
    cluster.boot(1);
    cluster.settle(|map| map.nodes[0].state == NodeState::Active && replicas_on(map, 1) == 3);
    assert_serves_without(&mut cluster, 2);
}

#[test]
#[ignore = "run by .ci/slow"]
fn single_node_grows_to_three_replicas() {
    let mut cluster = Cluster::plan(ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let seeds = std::mem::take(&mut cluster.seeds);
    cluster.boot(1);
    put_keys(&cluster.client(), "k");
    cluster.seeds = seeds;
    (2..=3).for_each(|node| cluster.boot(node));
    cluster.settle(|map| map.shards.iter().all(|shard| shard.replicas.len() == 3));
    assert_serves_without(&mut cluster, 1);
}

#[test]
fn data_is_served_and_nodes_restart_without_a_meta_quorum() {
    let mut cluster = filled(ClusterSpec { nodes: 4, replicas: 1, shards: 4, ..ClusterSpec::default() });
    let map = cluster.settle(|_| true);
    let voters: Vec<u32> = map.shard(ShardId::META).unwrap().stores().map(|store| store.node.0).collect();
    (1..=4).for_each(|node| cluster.kill(node));
    cluster.seeds.clear();
    let down = &voters[..2];
    (1..=4).filter(|node| !down.contains(node)).for_each(|node| cluster.boot(node));
    let client = cluster.client();
    let keyspace = map.keyspaces[0].id;
    let is_up =
        |key: &String| map.shard_of(keyspace, key.as_bytes()).unwrap().stores().all(|s| !down.contains(&s.node.0));
    let keys: Vec<String> = (0..100).map(|n| format!("k{n}")).filter(is_up).collect();
    assert!(keys.len() > 20, "{keys:?}");
    for key in keys {
        assert_eq!(client.get(key.clone()).wait().unwrap().as_deref(), Some(&key.as_bytes()[1..]));
        client.put(key, "new").wait().unwrap();
    }
    assert_eq!(cluster.map().epoch, map.epoch);
}

#[test]
fn node_whose_advertised_address_leads_nowhere_does_not_block_its_shards() {
    let mut cluster = filled(ClusterSpec { shards: 8, ..ClusterSpec::default() });
    cluster.kill(3);
    // The node still listens at its old address, so its peers can reconnect before they learn the new one.
    cluster.boot_with(3, &["--advertise", "127.0.0.1:1"]);
    cluster.wait_for_map(|map| map.nodes[2].address.to_string() == "127.0.0.1:1");
    eventually(|| {
        let status = cluster.status(3).ok_or("no status")?;
        let is_cut_off = status.shards.iter().all(|shard| shard.leader.is_none());
        if is_cut_off { Ok(()) } else { Err("the node still knows a leader") }
    });
    put_keys(&cluster.client(), "new");
}
