//! Tests of dead nodes, wiped nodes and resets.

use crate::harness::{Harness, Setup, TIMEOUT_MS};
use kvsim::world::net::Transport;
use ringkv_admin::health::Verdict;
use ringkv_wire::eventual::{EventualSetting, Resolve};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::NodeState;

#[test]
#[ignore = "run by .ci/long scripts"]
fn partial_or_short_failure_moves_nothing() {
    const REPLACE_AFTER_MS: u64 = 30_000;
    let harness = Setup { nodes: 4, shards: 4, replace_after_ms: REPLACE_AFTER_MS, ..Setup::default() }.start();
    let cluster = &harness.cluster;
    for distance in [0, 1] {
        let victim = || (harness.leader(ShardId::META) + distance) % 4;
        for transport in [Transport::Udp, Transport::Tcp] {
            let n = victim();
            cluster.set_blocked(n, transport, true);
            harness.sleep(2 * REPLACE_AFTER_MS);
            cluster.set_blocked(n, transport, false);
            harness.sleep(10_000);
        }
        let n = victim();
        cluster.kill(n, true);
        harness.sleep(REPLACE_AFTER_MS / 2);
        cluster.start(n);
        harness.settle();
    }
    assert_eq!((harness.counter("map_moves_settled"), harness.counter("map_nodes_dead")), (0, 0));
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn exactly_the_replicas_of_a_lost_node_are_rebuilt() {
    let harness = Setup { nodes: 5, shards: 16, replace_after_ms: 5_000, ..Setup::default() }.start();
    let n = harness.leader(ShardId::META);
    let node = NodeId(n as u32 + 1);
    let lost = harness.shards_on(node);
    harness.cluster.wipe(n);
    let is_dead = || harness.cluster.map().node(node).is_some_and(|node| node.state == NodeState::Dead);
    assert!(harness.run_until(TIMEOUT_MS, is_dead));
    harness.settle();
    assert_eq!(harness.placed_replicas().iter().map(|(shard, _)| *shard).collect::<Vec<_>>(), lost);
    harness.verify();
}

#[test]
fn wiped_node_replaces_its_predecessor_without_waiting() {
    let harness = Setup { shards: 4, ..Setup::default() }.start();
    for n in 0..3 {
        harness.cluster.wipe(n);
        harness.cluster.start(n);
        assert!(harness.run_until(TIMEOUT_MS, || harness.cluster.map().is_removed(NodeId(n as u32 + 1))));
        harness.read_all();
    }
    assert_eq!(harness.cluster.map().nodes.iter().map(|node| node.id.0).collect::<Vec<_>>(), [4, 5, 6]);
    harness.verify();
}

#[test]
fn evicted_node_is_shut_out_and_removed_with_or_without_a_spare() {
    for (nodes, distance, is_cut_off) in [(3, 0, false), (3, 1, true), (4, 1, false)] {
        let harness = Setup { nodes, shards: 4, ..Setup::default() }.start();
        let cluster = &harness.cluster;
        let n = (harness.leader(ShardId::META) + distance) % nodes;
        let node = NodeId(n as u32 + 1);
        cluster.set_blocked(n, Transport::Tcp, is_cut_off);
        harness.admin(Command::Evict { node, force: false, keep_tokens: false });
        assert!(harness.run_until(TIMEOUT_MS, || cluster.map().is_removed(node)));
        cluster.set_blocked(n, Transport::Tcp, false);
        assert!(harness.run_until(TIMEOUT_MS, || cluster.knows_its_removal(n)));
        assert!(cluster.map().shards.iter().all(|shard| shard.replicas.len() == nodes - 1));
        harness.read_all();
        harness.verify();
    }
}

/// Restarts `nodes` with an unreadable manifest pointer, or repairs that damage on the second call.
fn toggle_damage(harness: &Harness, nodes: &[usize]) {
    const PATH: &str = "store-0000/CURRENT";
    for &n in nodes {
        harness.cluster.kill(n, false);
        harness.cluster.mark_corrupt(n, PATH);
        assert!(harness.cluster.nodes[n].disk().flip_bit(PATH, 20, 1));
    }
    nodes.iter().for_each(|&n| harness.cluster.start(n));
}

#[test]
fn corrupt_store_is_reset_and_rebuilt() {
    let harness = Setup { shards: 4, replace_after_ms: 60_000, ..Setup::default() }.start();
    toggle_damage(&harness, &[harness.leader(ShardId::META)]);
    harness.settle();
    assert_eq!((harness.counter("map_stores_reset"), harness.placed_replicas().len()), (1, 4));
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn two_of_three_damaged_stores_are_not_reset() {
    // With five nodes, the meta group keeps its majority, so the controller must refuse the resets.
    for nodes in [3, 5] {
        let harness = Setup { nodes, replace_after_ms: 1_000, ..Setup::default() }.start();
        let cluster = &harness.cluster;
        let damaged: Vec<usize> = cluster.map().shards[1].stores().take(2).map(|s| s.node.0 as usize - 1).collect();
        let files = || {
            let paths = damaged.iter().flat_map(|&n| cluster.nodes[n].disk().paths());
            paths.filter(|path| path.starts_with("store-0000/")).collect::<Vec<_>>()
        };
        let before = files();
        toggle_damage(&harness, &damaged);
        harness.sleep(60_000);
        assert_eq!(cluster.views().iter().filter(|view| view.awaiting_reset).count(), 2);
        assert_eq!((harness.counter("map_stores_reset"), files()), (0, before));
        toggle_damage(&harness, &damaged);
        harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn shards_with_few_replicas_do_not_block_a_reset_and_keep_the_old_directory() {
    let lww = EventualSetting { resolve: Resolve::Lww, read_quorum: None, write_quorum: None };
    for (replicas, eventual) in [(1, None), (2, None), (1, Some(lww))] {
        let harness = Setup { shards: 4, ..Setup::default() }.start();
        let name = "few".to_owned();
        let replicas = Some(replicas);
        let shards = Some(4);
        let routing = Routing::Whole;
        harness.admin(Command::CreateKeyspace { name, routing, replicas, shards, watch_ms: None, eventual });
        harness.settle();
        toggle_damage(&harness, &[0]);
        harness.wait_until("the other shards are rebuilt", || harness.counter("map_moves_settled") == 5);
        let has_old_files = || harness.disk(0).paths().iter().any(|path| path.starts_with("store-0000/"));
        harness.disk(0).set_size(Some(harness.disk(0).used()));
        assert!(!harness.poll(20_000, || !has_old_files()));
        harness.disk(0).set_size(None);
        assert_eq!(harness.survey().health.verdict(), Verdict::Failing);
        harness.admin(Command::DropKeyspace { name: "few".into(), id: None });
        harness.wait_until("the old directory is deleted", || !has_old_files());
        harness.verify();
    }
}
