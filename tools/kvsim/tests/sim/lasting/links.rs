//! Faults of single links, and links to the clients that carry only a part of the data.

use super::fitness::inject_for_everyone;
use super::{failed_puts, inject, leaders, problems, setup, start};
use crate::harness::{Harness, MS, SHARD, Setup};
use kvsim::faults::lasting::{Direction, LastingFault};
use kvsim::world::net::{LinkQuality, PacketFilter};
use ringkv_session::{Command, Completion, ReadLevel};
use ringkv_wire::hello::Link;
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::admin;

/// Outlasts each test.
const FAULT_MS: u64 = 300_000;

/// Keeps writing values of 3 kB to all shards beside the script, so that a follower on a slow link lacks entries.
fn start_writers(harness: &Harness) {
    for n in 0..24 {
        let caller = harness.caller.clone();
        let exec = harness.cluster.exec.clone();
        harness.spawn(async move {
            loop {
                caller.put(&format!("k{n}"), 3_000, 3_000).await;
                exec.sleep(200 * MS).await;
            }
        });
    }
}

#[test]
fn leaders_leave_a_network_that_becomes_slower_within_4_s() {
    let harness = start(setup());
    start_writers(&harness);
    // No step is long enough for an election, and the first one is a fault already.
    for step in 1..=8 {
        inject(&harness, 0, LastingFault::SlowNetwork(100 * step), FAULT_MS);
        harness.sleep(200);
    }
    assert!(leaders(&harness, 0) > 0);
    harness.sleep(2_400);
    assert_eq!(leaders(&harness, 1) + leaders(&harness, 2), harness.cluster.map().shards.len());
}

#[test]
fn leaders_leave_a_narrow_link_although_one_follower_is_still_slow_and_the_other_is_behind() {
    // Among 3 nodes, the slow one would have no fast peers to compare with, and would call itself fit.
    let harness = start(Setup { nodes: 5, ..setup() });
    start_writers(&harness);
    inject(&harness, 1, LastingFault::SlowNetwork(120), FAULT_MS);
    harness.sleep(6_000);
    inject(&harness, 2, LastingFault::Down, 2_000);
    harness.sleep(1_900);
    assert!(leaders(&harness, 0) > 0 && leaders(&harness, 1) == 0);
    inject(&harness, 0, LastingFault::NarrowLink(300), FAULT_MS);
    harness.sleep(5_000);
    assert_eq!(leaders(&harness, 0), 0);
}

#[test]
fn queued_heartbeats_of_a_former_leader_do_not_delay_the_election() {
    let harness = start(Setup { shards: 16, ..setup() });
    inject(&harness, 0, LastingFault::NarrowLink(150), FAULT_MS);
    harness.sleep(5_000);
    assert_eq!(leaders(&harness, 1) + leaders(&harness, 2), harness.cluster.map().shards.len());
}

#[test]
fn leaders_return_to_an_idle_node_only_once_its_link_is_no_longer_narrow() {
    let harness = start(setup());
    inject(&harness, 0, LastingFault::NarrowLink(400), 100_000);
    assert!((0..10).any(|_| failed_puts(&harness, 3_000, 5_000) == 0 && leaders(&harness, 0) == 0));
    assert!(!harness.poll(70_000, || leaders(&harness, 0) > 0));
    assert!(harness.poll(100_000, || leaders(&harness, 0) > 0));
}

#[test]
fn leaders_do_not_return_to_a_narrow_link_between_regions() {
    let harness = start(setup());
    let distant = LinkQuality { delay_ns: (24 * MS, 26 * MS), ..harness.cluster.plan.lan };
    harness.cluster.net.set_default_quality(distant);
    harness.sleep(10_000);
    inject(&harness, 0, LastingFault::NarrowLink(350), FAULT_MS);
    assert!((0..10).any(|_| failed_puts(&harness, 3_000, 5_000) == 0 && leaders(&harness, 0) == 0));
    assert!(!harness.poll(70_000, || leaders(&harness, 0) > 0));
}

#[test]
fn leader_transfers_over_a_slow_link_if_its_other_link_has_stalled() {
    let harness = start(setup());
    // With only one better voter, a leader may not step down.
    let node = harness.cluster.nodes[1].id().expect("the node has joined");
    harness.admin(admin::Command::EvictLeaders { node, evicted: true });
    inject(&harness, 0, LastingFault::SlowLink(2, 450), FAULT_MS);
    start_writers(&harness);
    harness.sleep(1_000);
    assert!(leaders(&harness, 0) > 0);
    inject(&harness, 0, LastingFault::Filter(Direction::With(1), PacketFilter::Of(Link::Bulk)), FAULT_MS);
    harness.sleep(8_000);
    assert_eq!(leaders(&harness, 0), 0);
}

#[test]
fn one_end_of_a_slow_link_gives_up_its_leaders_although_the_lower_id_is_demoted() {
    let harness = start(Setup { nodes: 4, ..setup() });
    inject(&harness, 0, LastingFault::Filter(Direction::With(1), PacketFilter::Of(Link::Bulk)), FAULT_MS);
    harness.sleep(3_000);
    assert!(leaders(&harness, 0) > 0 && leaders(&harness, 2) > 0);
    inject(&harness, 0, LastingFault::SlowLink(2, 450), FAULT_MS);
    harness.sleep(5_000);
    assert_eq!(leaders(&harness, 0).min(leaders(&harness, 2)), 0);
}

fn start_with_5_replicas() -> Harness {
    let harness = Setup { nodes: 5, replace_after_ms: FAULT_MS, ..setup() }.start();
    harness.admin(admin::Command::AlterKeyspace { name: "default".into(), replicas: 5, whole_pool: true });
    harness.settle();
    harness
}

#[test]
fn leader_whose_majority_needs_a_slow_link_yields_although_the_other_end_has_the_blame() {
    let harness = start_with_5_replicas();
    inject(&harness, 0, LastingFault::SlowLink(2, 450), FAULT_MS);
    harness.sleep(5_000);
    assert!(leaders(&harness, 0) > 0 && leaders(&harness, 2) == 0);
    for peer in [1, 3] {
        inject(&harness, 0, LastingFault::Cut(Direction::With(peer)), FAULT_MS);
    }
    harness.sleep(5_000);
    assert_eq!((leaders(&harness, 0), failed_puts(&harness, 10, 800)), (0, 0));
}

#[test]
fn leader_whose_majority_needs_a_slow_disk_yields_to_a_voter_with_more_links() {
    let harness = start_with_5_replicas();
    inject(&harness, 2, LastingFault::SlowDisk(1_000), FAULT_MS);
    for peer in [1, 3] {
        inject(&harness, 0, LastingFault::Cut(Direction::With(peer)), FAULT_MS);
    }
    assert!(leaders(&harness, 0) > 0);
    start_writers(&harness);
    harness.sleep(5_000);
    assert_eq!((leaders(&harness, 0), failed_puts(&harness, 10, 800)), (0, 0));
}

#[test]
fn leader_whose_majority_needs_a_full_disk_yields_to_a_voter_with_more_links() {
    for fault in
        [LastingFault::Cut(Direction::With(3)), LastingFault::Filter(Direction::To(3), PacketFilter::Of(Link::Append))]
    {
        let harness = start_with_5_replicas();
        inject(&harness, 2, LastingFault::FullDisk, FAULT_MS);
        inject(&harness, 0, LastingFault::Cut(Direction::With(1)), FAULT_MS);
        inject(&harness, 0, fault, FAULT_MS);
        assert!(leaders(&harness, 0) > 0);
        harness.sleep(5_000);
        assert_eq!((leaders(&harness, 0), failed_puts(&harness, 10, 800)), (0, 0));
    }
}

/// Bug: a replica yielded only once, and the voter had passed the leadership back while its own links were faulty.
#[test]
#[ignore = "run by .ci/slow"]
fn leader_yields_again_once_the_links_of_another_voter_have_recovered() {
    for fault in [LastingFault::FullDisk, LastingFault::SlowDisk(1_000), LastingFault::SlowLink(0, 450)] {
        let harness = start_with_5_replicas();
        inject(&harness, 2, fault, FAULT_MS);
        [1, 3, 4].into_iter().for_each(|n| inject(&harness, n, LastingFault::SlowLink(2, 450), 25_000));
        for peer in [1, 3] {
            inject(&harness, 0, LastingFault::Cut(Direction::With(peer)), FAULT_MS);
            inject(&harness, 4, LastingFault::Cut(Direction::With(peer)), 25_000);
        }
        start_writers(&harness);
        harness.sleep(24_000);
        assert!(leaders(&harness, 0) > 0, "{fault:?}");
        harness.sleep(6_000);
        assert_eq!((leaders(&harness, 0), failed_puts(&harness, 10, 800)), (0, 0), "{fault:?}");
    }
}

/// Bug: the full voter was current at the start of each term, so each new leader forgot that it had yielded before.
#[test]
#[ignore = "run by .ci/slow"]
fn leaders_come_to_rest_if_a_full_disk_leaves_only_a_majority_with_a_slow_node() {
    let harness = start_with_5_replicas();
    inject(&harness, 2, LastingFault::FullDisk, FAULT_MS);
    for n in [3, 4] {
        inject(&harness, n, LastingFault::SlowNetwork(200), FAULT_MS);
    }
    start_writers(&harness);
    harness.sleep(30_000);
    let elections = harness.cluster.checker.elections();
    harness.sleep(30_000);
    assert_eq!((harness.cluster.checker.elections(), failed_puts(&harness, 10, 3_000)), (elections, 0));
}

#[test]
fn leaders_come_to_rest_if_every_majority_needs_a_full_disk() {
    let harness = start_with_5_replicas();
    inject(&harness, 2, LastingFault::FullDisk, FAULT_MS);
    for n in [3, 4] {
        inject(&harness, n, LastingFault::Down, FAULT_MS);
    }
    harness.sleep(20_000);
    let elections = harness.cluster.checker.elections();
    harness.sleep(20_000);
    assert_eq!(harness.cluster.checker.elections(), elections);
    assert!(problems(&harness).contains("disk full") && harness.get(0, 3_000));
}

#[test]
fn leaders_come_to_rest_if_every_majority_needs_a_slow_node() {
    let harness = start_with_5_replicas();
    inject(&harness, 2, LastingFault::SlowNetwork(200), FAULT_MS);
    for n in [3, 4] {
        inject(&harness, n, LastingFault::Down, FAULT_MS);
    }
    harness.sleep(20_000);
    let elections = harness.cluster.checker.elections();
    harness.sleep(20_000);
    assert_eq!((harness.cluster.checker.elections(), failed_puts(&harness, 10, 3_000)), (elections, 0));
}

#[test]
fn new_address_reaches_the_map_although_its_node_cannot_reach_the_meta_leader() {
    let harness = start(setup());
    let cluster = &harness.cluster;
    let meta_leader = harness.leader(ShardId::META);
    let moved = (meta_leader + 1) % 3;
    cluster.kill(moved, true);
    cluster.change_address(moved);
    inject(&harness, moved, LastingFault::Cut(Direction::With(meta_leader)), FAULT_MS);
    cluster.start(moved);
    harness.sleep(5_000);
    assert!(cluster.map().nodes.iter().any(|node| node.address == cluster.nodes[moved].address()));
    assert_eq!(harness.leader(ShardId::META), meta_leader);
}

#[test]
fn leader_steps_down_if_one_follower_is_cut_off_and_the_other_gets_no_appends() {
    let harness = start(setup());
    inject(&harness, 0, LastingFault::Cut(Direction::With(2)), FAULT_MS);
    inject(&harness, 0, LastingFault::Filter(Direction::To(1), PacketFilter::Of(Link::Append)), FAULT_MS);
    harness.sleep(5_000);
    assert_eq!((leaders(&harness, 0), failed_puts(&harness, 10, 3_000)), (0, 0));
}

#[test]
fn split_ends_although_its_leader_cannot_reach_the_meta_leader() {
    let harness = start(setup());
    let meta_leader = harness.leader(ShardId::META);
    let other = (meta_leader + 1) % 3;
    let shards = Vec::from_iter(harness.serving_shards().into_iter().filter(|&it| harness.leader(it) == other));
    // The third node could otherwise win the first election of each child.
    let third = harness.cluster.nodes[(meta_leader + 2) % 3].id().expect("the node has joined");
    harness.admin(admin::Command::EvictLeaders { node: third, evicted: true });
    inject(&harness, other, LastingFault::Cut(Direction::With(meta_leader)), FAULT_MS);
    harness.sleep(5_000);
    let mut has_led_child = false;
    for shard in shards {
        harness.admin(admin::Command::Split(shard));
        assert!(harness.poll(25_000, || harness.cluster.map().shard(shard).is_none()), "{shard} stays");
        let children = harness.cluster.map().children_of(shard).expect("the shard has split");
        has_led_child |= children.into_iter().any(|child| harness.leader(child) == other);
    }
    assert!(has_led_child);
}

#[test]
fn first_map_comes_from_another_seed_if_one_only_shakes_hands() {
    let harness = start(setup());
    inject_for_everyone(&harness, 0, LastingFault::Filter(Direction::In, PacketFilter::Of(Link::Control)), FAULT_MS);
    for _ in 0..20 {
        let client = harness.clients.new_caller(harness.cluster.net.add_machine(), Some(1_000)).client;
        let result = harness.run(async move { client.call(Command::Map, 900, None).await });
        std::assert_matches!(result, Completion::Map(Ok(_)));
    }
}

#[test]
fn large_reply_on_a_narrow_link_is_fetched_from_the_next_leader() {
    let harness = Setup { shards: 1, ..setup() }.start();
    assert!(harness.put("k0", 2 << 20));
    let leader = harness.leader(SHARD);
    harness.cluster.net.set_narrow(harness.cluster.nodes[leader].machine, Some(37_500));
    let caller = harness.caller.clone();
    let get = harness.spawn(async move { caller.get("k0", 10_000, ReadLevel::Linearizable).await });
    harness.sleep(200);
    inject(&harness, leader, LastingFault::Cut(Direction::Both), FAULT_MS);
    assert!(harness.wait_for(get));
}

#[test]
fn large_reply_arrives_on_the_narrow_link_of_a_client() {
    let harness = Setup { shards: 1, ..setup() }.start();
    assert!(harness.put("k0", 300_000));
    let machine = harness.cluster.net.add_machine();
    harness.cluster.net.set_narrow(machine, Some(37_500));
    let caller = harness.new_caller(machine);
    assert!(harness.run(async move { caller.get("k0", 20_000, ReadLevel::Linearizable).await }));
}

/// Bug: each reply arrived just after its attempt had timed out, and was discarded.
#[test]
fn client_with_a_short_attempt_timeout_waits_longer_after_a_late_reply() {
    for delay_ms in [90, 300] {
        let harness = Setup { shards: 1, ..setup() }.start();
        let machine = harness.cluster.net.add_machine();
        let caller = harness.clients.new_caller(machine, Some(150));
        let cluster = &harness.cluster;
        let mut calls = Vec::new();
        for n in 0..100 {
            let caller = caller.clone();
            calls.push(harness.spawn(async move {
                let key = format!("k{}", n % 50);
                caller.put(&key, 10, 3_000).await && caller.get(&key, 3_000, ReadLevel::Linearizable).await
            }));
            harness.sleep(40);
            // The delay grows slowly, so the connection is never silent.
            let delay_ns = delay_ms.min(10 * n) * MS;
            let quality = LinkQuality { delay_ns: (delay_ns, delay_ns + MS), ..cluster.plan.lan };
            for node in cluster.nodes.iter() {
                cluster.net.set_quality(node.machine, machine, Some(quality));
                cluster.net.set_quality(machine, node.machine, Some(quality));
            }
        }
        let failed = calls.into_iter().filter(|call| !harness.wait_for(call.clone())).count();
        assert_eq!(failed, 0, "{delay_ms} ms");
    }
}

#[test]
fn pause_during_a_handshake_lengthens_no_timeout() {
    let harness = Setup { shards: 1, ..setup() }.start();
    let caller = harness.clients.new_caller(harness.cluster.net.add_machine(), Some(1_000));
    let exec = &harness.cluster.exec;
    exec.run_ready();
    caller.client.pause(true);
    let client = caller.client.clone();
    exec.run_at(exec.now_ns() + 3_000 * MS, move || client.pause(false));
    let get = |timeout_ms| {
        let caller = caller.clone();
        harness.run(async move { caller.get("k0", timeout_ms, ReadLevel::Linearizable).await })
    };
    assert!(get(10_000));
    inject(&harness, harness.leader(SHARD), LastingFault::Paused, FAULT_MS);
    assert!(get(3_000));
}

#[test]
fn leaders_leave_a_hung_disk_although_one_follower_is_cut_off() {
    let harness = start(setup());
    inject(&harness, 0, LastingFault::Cut(Direction::With(2)), FAULT_MS);
    harness.sleep(3_000);
    assert!(leaders(&harness, 0) > 0);
    inject(&harness, 0, LastingFault::HungDisk, FAULT_MS);
    harness.sleep(7_000);
    assert_eq!(failed_puts(&harness, 10, 3_000), 0);
}

/// Bug: the leader could not hear the voter with the complete log, so it saw no majority without itself, and stayed.
#[test]
fn unable_leader_steps_down_if_one_follower_is_cut_off_and_the_other_needs_a_snapshot() {
    for is_corrupt in [true, false] {
        let harness = Setup { replace_after_ms: FAULT_MS, ..Setup::default() }.start();
        let [unable, cut_off, behind] = [0, 1, 2].map(|step| (harness.leader(SHARD) + step) % 3);
        harness.cluster.kill(behind, false);
        (0..30).for_each(|_| harness.write_all());
        harness.sleep(1_000);
        if is_corrupt {
            harness.tables(unable).iter().for_each(|path| harness.corrupt_blocks(unable, path));
        } else {
            inject(&harness, unable, LastingFault::HungDisk, FAULT_MS);
        }
        harness.cluster.start(behind);
        harness.sleep(100);
        inject(&harness, unable, LastingFault::Cut(Direction::With(cut_off)), FAULT_MS);
        harness.sleep(500);
        assert_eq!(harness.leader(SHARD), unable);
        assert!(harness.put_with_timeout("k0", 10, 4_500), "corrupt: {is_corrupt}");
        assert!(harness.counter("snapshots_installed") > 0);
    }
}

#[test]
fn majority_is_not_blamed_for_the_slow_links_of_two_nodes() {
    let harness = start(Setup { nodes: 5, ..setup() });
    for (n, peer) in (0..2).flat_map(|n| (2..5).map(move |peer| (n, peer))) {
        inject(&harness, n, LastingFault::SlowLink(peer, 200), FAULT_MS);
    }
    harness.sleep(15_000);
    let found = harness.survey().health.problems;
    assert!(found.values().flat_map(|it| &it.stores).all(|it| harness.machine(it.node) < 2), "{found:?}");
}

#[test]
fn failover_is_quick_once_a_slow_network_has_recovered() {
    let harness = start(setup());
    (0..3).for_each(|n| inject(&harness, n, LastingFault::SlowNetwork(900), 60_000));
    harness.sleep(58_000);
    let busiest = (0..3).max_by_key(|&n| leaders(&harness, n)).expect("there are nodes");
    harness.cluster.kill(busiest, false);
    harness.sleep(2_000);
    assert_eq!(failed_puts(&harness, 10, 4_000), 0);
}

#[test]
fn unequal_distances_are_no_fault_and_do_not_hide_a_starved_cpu() {
    let harness = start(setup());
    inject(&harness, 0, LastingFault::SlowLink(1, 40), FAULT_MS);
    inject(&harness, 2, LastingFault::SlowNetwork(90), FAULT_MS);
    // The stores must not have seen the fast network.
    (0..3).for_each(|n| harness.restart(n, false));
    harness.sleep(20_000);
    assert_eq!(problems(&harness), "healthy");
    inject(&harness, 0, LastingFault::StarvedCpu(110), FAULT_MS);
    harness.sleep(20_000);
    assert!(problems(&harness).contains("slow CPU"), "{}", problems(&harness));
}

#[test]
fn distant_nodes_that_all_lack_cpu_time_are_healthy() {
    let harness = Setup { nodes: 5, shards: 2, ..setup() }.start();
    (0..5).for_each(|n| inject(&harness, n, LastingFault::SlowNetwork(142), FAULT_MS));
    (0..5).for_each(|n| inject(&harness, n, LastingFault::StarvedCpu(130), FAULT_MS));
    harness.sleep(1_000);
    (0..5).for_each(|n| harness.restart(n, false));
    harness.sleep(10_000);
    for _ in 0..12 {
        harness.sleep(5_000);
        assert_eq!(problems(&harness), "healthy");
    }
}

#[test]
fn slow_voter_with_the_newest_log_campaigns_before_an_unable_one() {
    let harness = Setup { shards: 1, ..setup() }.start();
    let [unable, behind, slow] = [0, 1, 2].map(|step| (harness.leader(SHARD) + step) % 3);
    let node = harness.cluster.nodes[slow].id().expect("the node has joined");
    harness.admin(admin::Command::EvictLeaders { node, evicted: true });
    let large_packets = PacketFilter::Above(1_400);
    inject(&harness, unable, LastingFault::Filter(Direction::To(behind), large_packets), FAULT_MS);
    assert!(harness.put("k0", 3_000));
    inject(&harness, unable, LastingFault::Filter(Direction::Both, large_packets), FAULT_MS);
    let elections = harness.cluster.checker.elections();
    harness.wait_until("another node leads", || harness.leader(SHARD) != unable);
    assert!(harness.put("k0", 3_000) && harness.cluster.checker.elections() <= elections + 3);
}

#[test]
fn failed_transfer_ends_soon_once_a_slow_network_has_recovered() {
    let harness = Setup { shards: 1, ..setup() }.start();
    let [leader, target, other] = [0, 1, 2].map(|step| (harness.leader(SHARD) + step) % 3);
    let evict = |n: usize| {
        let node = harness.cluster.nodes[n].id().expect("the node has joined");
        admin::Command::EvictLeaders { node, evicted: true }
    };
    harness.admin(evict(other));
    // No step is long enough for an election.
    for step in 1..=9 {
        (0..3).for_each(|n| inject(&harness, n, LastingFault::SlowNetwork(100 * step), FAULT_MS));
        harness.sleep(3_000);
    }
    assert_eq!(harness.leader(SHARD), leader);
    let yielded = harness.counter("leaders_yielded");
    let admin = harness.admin_of(leader);
    let command = evict(leader);
    harness.spawn(async move { admin.call(command).await });
    assert!(harness.run_until(30_000, || harness.counter("leaders_yielded") > yielded));
    harness.cluster.kill(target, false);
    harness.cluster.net.heal_links_except(|_, _| false);
    assert!(harness.put_with_timeout("k0", 10, 6_000));
}

/// After a congestion, TCP's retransmission timeout can reach 120 s. The user timeout is checked only when it expires.
#[test]
fn connections_that_await_a_late_retransmission_are_replaced() {
    for sides in [&[0, 1][..], &[0], &[1]] {
        let harness = start(setup());
        start_writers(&harness);
        harness.cluster.nodes.iter().for_each(|node| harness.cluster.net.postpone(node.machine, sides, FAULT_MS * MS));
        assert!(failed_puts(&harness, 10, 20) > 0);
        harness.sleep(20_000);
        assert_eq!((failed_puts(&harness, 10, 300), problems(&harness).as_str()), (0, "healthy"), "{sides:?}");
    }
}

/// Bug: a link that was closed once at the new address then waited for a timeout at the old one.
#[test]
fn nodes_with_new_addresses_form_a_majority_at_once() {
    for delay_ms in [0, 100, 300, 700] {
        let harness = start(Setup { nodes: 4, ..setup() });
        let cluster = &harness.cluster;
        let owners = Vec::from_iter(cluster.map().shards[0].replicas.iter().map(|it| harness.machine(it.store.node)));
        owners.iter().for_each(|&n| cluster.kill(n, true));
        for &n in &owners[..2] {
            cluster.change_address(n);
            cluster.start(n);
            harness.sleep(delay_ms);
        }
        let is_listed = |n: &usize| cluster.map().nodes.iter().any(|node| node.address == cluster.nodes[*n].address());
        assert!(harness.poll(3_600, || owners[..2].iter().all(is_listed)), "{delay_ms} ms between the starts");
    }
}

/// Bug: the store dropped the map of the moved peer while it still expected its meta leader, and got no second copy.
#[test]
fn store_that_has_lost_the_meta_leader_gets_the_map_from_a_moved_peer() {
    for stores in [1, 2] {
        let harness = start(Setup { stores, ..setup() });
        let cluster = &harness.cluster;
        let leader = harness.leader(ShardId::META);
        let [moved, cut_off] = [1, 2].map(|distance| (leader + distance) % 3);
        let old_epoch = cluster.map().epoch;
        cluster.kill(moved, false);
        cluster.change_address(moved);
        inject(&harness, cut_off, LastingFault::Cut(Direction::With(leader)), FAULT_MS);
        cluster.start(moved);
        assert!(harness.poll(4_000, || cluster.map().epoch > old_epoch), "the map must record the move");
        harness.sleep(1_000);
        let is_current = || harness.view(cut_off).is_some_and(|view| view.map.epoch > old_epoch);
        assert!(!is_current(), "the store must doubt the moved peer at first");
        assert!(harness.poll(5_000, is_current));
    }
}

/// Bug: the other ends took the blame for the two links, and kept trying to transfer to their common end.
#[test]
fn leaders_come_to_rest_beside_a_node_with_two_slow_links() {
    let harness = start(Setup { nodes: 5, ..setup() });
    [1, 2].into_iter().for_each(|peer| inject(&harness, 0, LastingFault::SlowLink(peer, 750), FAULT_MS));
    harness.sleep(30_000);
    let elections = harness.cluster.checker.elections();
    harness.sleep(30_000);
    assert_eq!((harness.cluster.checker.elections(), failed_puts(&harness, 10, 5_000)), (elections, 0));
}

#[test]
fn repair_takes_no_tables_from_a_hung_disk() {
    let harness = Setup { nodes: 5, ..Setup::default() }.start();
    harness.admin(admin::Command::AlterKeyspace { name: "default".into(), replicas: 5, whole_pool: true });
    harness.settle();
    (0..3).for_each(|_| harness.write_all());
    harness.sleep(2_000);
    let leader = harness.leader(SHARD);
    let mut followers = (0..5).filter(|&n| n != leader);
    let [hung, corrupt] = [followers.next(), followers.next()].map(|n| n.expect("the shard has followers"));
    inject(&harness, hung, LastingFault::HungDisk, FAULT_MS);
    inject(&harness, corrupt, LastingFault::Cut(Direction::With(leader)), FAULT_MS);
    harness.sleep(5_000);
    harness.tables(corrupt).iter().for_each(|path| harness.corrupt_footer(corrupt, path));
    harness.cluster.kill(corrupt, false);
    harness.cluster.start(corrupt);
    assert!(harness.find_corruption(corrupt).is_some());
    assert!(harness.poll(8_000, || harness.find_corruption(corrupt).is_none()));
}

#[test]
fn eventual_repair_does_not_wait_for_an_owner_behind_a_saturated_link() {
    let harness = Setup { nodes: 5, shards: 8, replace_after_ms: 12_000, ..Setup::eventual() }.start();
    let [dead, narrow, _] = harness.owners();
    start_writers(&harness);
    inject(&harness, harness.machine(narrow), LastingFault::NarrowLink(300), FAULT_MS);
    inject(&harness, harness.machine(dead), LastingFault::Down, FAULT_MS);
    let is_repaired = || {
        let map = harness.cluster.map();
        let mut eventual = map.shards.iter().filter(|shard| map.eventual_pool(shard.id).is_some());
        !harness.is_owner(dead) && eventual.all(|shard| shard.state == ringkv_wire::ring::topology::ShardState::Settled)
    };
    assert!(harness.poll(40_000, is_repaired), "{}", problems(&harness));
}
