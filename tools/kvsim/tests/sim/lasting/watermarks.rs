//! Placement follows the disk space, and judges each replica by its own size.

use super::disk_space::{VALUE_BYTES, setup};
use super::{problems, wait_for_status};
use crate::harness::{Harness, KEYS, Setup};
use kvsim::world::cluster::KEYSPACE;
use ringkv_wire::ring::topology::{ShardInfo, ShardState};

const DISK_BYTES: u64 = 10 << 20;

fn tagged_shard(harness: &Harness) -> ShardInfo {
    harness.cluster.map().shard_of(KEYSPACE, b"{tag}0").expect("the keyspace exists").clone()
}

fn is_host(harness: &Harness, shard: &ShardInfo, n: usize) -> bool {
    shard.stores().any(|store| Some(store.node) == harness.cluster.nodes[n].id())
}

/// Writes up to `count` values with one hash tag. Returns the number that the cluster has accepted.
fn grow_tag(harness: &Harness, count: usize) -> usize {
    let put = |n: &usize| {
        harness.sleep(30);
        harness.put_with_timeout(&format!("{{tag}}{n}"), VALUE_BYTES, 15_000)
    };
    (0..count).take_while(put).count()
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn tag_that_fills_three_of_six_nodes_stops_only_its_own_shard() {
    let harness = Setup { nodes: 6, ..setup() }.start();
    (0..6).for_each(|n| harness.disk(n).set_size(Some(DISK_BYTES)));
    let values = grow_tag(&harness, 1_000);
    assert!((300..1_000).contains(&values), "{values} values fit");
    let map = harness.cluster.map();
    let tagged = tagged_shard(&harness).id;
    for key in (0..KEYS).map(|n| format!("k{n}")) {
        let is_tagged = map.shard_of(KEYSPACE, key.as_bytes()).is_some_and(|shard| shard.id == tagged);
        assert!(is_tagged || harness.put_with_timeout(&key, 100, 3_000), "{key}: {}", problems(&harness));
    }
    harness.sleep(10_000);
    let moves = harness.counter("map_moves_settled");
    harness.sleep(70_000);
    assert_eq!(harness.counter("map_moves_settled"), moves, "the moves do not end");

    (0..values).for_each(|n| assert!(harness.delete(&format!("{{tag}}{n}"))));
    let is_even = || map.nodes.iter().all(|node| harness.cluster.map().replica_count(node.id) >= 8);
    assert!(harness.poll(200_000, is_even), "the replica counts stay uneven");
    harness.verify();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn tag_that_outgrows_its_disks_moves_to_larger_ones() {
    let harness = Setup { nodes: 6, ..setup() }.start();
    let first = tagged_shard(&harness);
    for n in 0..6 {
        harness.disk(n).set_size(Some(if is_host(&harness, &first, n) { DISK_BYTES } else { 4 * DISK_BYTES }));
    }
    assert_eq!(grow_tag(&harness, 700), 700, "{}", problems(&harness));
    wait_for_status(&harness, "healthy");
    harness.check_history();
}

#[test]
#[ignore = "run by .ci/slow"]
fn small_shards_are_rebuilt_where_the_largest_would_not_fit() {
    let harness = Setup { nodes: 4, replace_after_ms: 5_000, ..setup() }.start();
    assert_eq!(grow_tag(&harness, 300), 300);
    harness.sleep(10_000);
    (0..4).for_each(|n| harness.disk(n).set_size(Some(harness.disk(n).used() + 300 * VALUE_BYTES as u64)));
    let tagged = tagged_shard(&harness);
    let dead = (0..4).find(|&n| is_host(&harness, &tagged, n)).unwrap();
    harness.sleep(2_000);
    harness.cluster.kill(dead, true);
    let is_rebuilt = |shard: &ShardInfo| shard.state == ShardState::Settled && !is_host(&harness, shard, dead);
    let others_are_rebuilt = || harness.cluster.map().shards.iter().all(|it| it.id == tagged.id || is_rebuilt(it));
    assert!(harness.poll(60_000, others_are_rebuilt), "{}", problems(&harness));
    wait_for_status(&harness, "no space to rebuild");
    harness.write_all();
    harness.check_history();
}
