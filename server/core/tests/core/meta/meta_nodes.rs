//! Meta-only nodes.

use crate::meta::model::{Model, REPLACE_AFTER_S, profile};
use ringkv_core::meta;
use ringkv_wire::ids::{ClusterId, NodeId, ShardId};
use ringkv_wire::msg::admin::{Command, InitOptions};
use ringkv_wire::ring::topology::{ClusterMap, NodeProfile};
use std::collections::BTreeSet;

fn meta_node(number: u32) -> NodeProfile {
    NodeProfile { meta_only: true, weight: 0, ..profile(number, 1) }
}

fn voters(map: &ClusterMap) -> BTreeSet<u32> {
    map.shard(ShardId::META).expect("the map has a meta group").stores().map(|store| store.node.0).collect()
}

/// Founds a cluster of the data nodes 1 to 6, and of `meta_nodes` further nodes.
fn found(meta_nodes: u32) -> ClusterMap {
    let data = (1..=6).map(|number| profile(number, 8));
    let nodes = Vec::from_iter(data.chain((7..7 + meta_nodes).map(meta_node)));
    meta::found(ClusterId([7; 16]), &nodes, &InitOptions::default()).expect("valid options")
}

#[test]
fn founders_that_are_meta_only_host_the_meta_group_and_no_data() {
    for count in [3, 5] {
        let map = found(count);
        assert_eq!(voters(&map), BTreeSet::from_iter(7..7 + count));
        assert!(voters(&map).into_iter().all(|node| map.replica_count(NodeId(node)) == 1));
    }
}

#[test]
fn meta_group_moves_to_meta_only_nodes_and_outlives_one_of_them() {
    let mut model = Model::new(6, 2, 16);
    model.run(5);
    (7..=9).for_each(|number| model.apply(Command::Join(meta_node(number))));
    model.run(40);
    assert_eq!(voters(&model.map), [7, 8, 9].into());
    model.assert_at_rest();

    model.kill(8);
    model.run(REPLACE_AFTER_S + 20);
    assert_eq!(voters(&model.map).len(), 3);
    model.assert_at_rest();

    model.revive(8);
    model.run(20);
    assert_eq!(voters(&model.map), [7, 8, 9].into());
    assert!((7..=9).all(|node| model.map.replica_count(NodeId(node)) == 1));
}

#[test]
fn dead_meta_only_nodes_do_not_change_the_size_of_the_meta_group() {
    for count in [3, 5] {
        let mut model = Model::new(6, 2, 16);
        model.run(5);
        let last = 6 + count;
        (7..=last).for_each(|number| model.apply(Command::Join(meta_node(number))));
        model.run(40);
        for dead in [last, last + 1] {
            model.kill(dead);
            model.run(REPLACE_AFTER_S + 20);
            assert_eq!(voters(&model.map).len(), count as usize);
            model.apply(Command::Join(meta_node(dead + 1)));
            model.run(40);
            assert_eq!(voters(&model.map), BTreeSet::from_iter((7..last).chain([dead + 1])));
        }
    }
}

#[test]
fn data_node_becomes_meta_only_once_another_node_has_taken_its_replicas() {
    let mut model = Model::new(3, 1, 16);
    model.profiles.insert(NodeId(3), meta_node(3));
    model.run(40);
    assert_eq!(model.map.nodes[2].weight, 0);
    assert!(model.map.shards.iter().all(|shard| shard.replicas.len() == 3));
    model.assert_at_rest();

    model.apply(Command::Join(profile(4, 1)));
    model.run(60);
    assert!(model.map.nodes[2].meta_only);
    assert!(voters(&model.map).contains(&3));
    assert_eq!(model.replicas_on(3), 1);
    model.assert_at_rest();
}
