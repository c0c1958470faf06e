//! A move or a catch-up does not wait for a faulty link or node if the sound ones suffice.

use super::fitness::{inject_for_everyone, joining};
use super::{failed_puts, inject, problems, setup};
use crate::harness::eventual::{NAME, blind_put};
use crate::harness::{Harness, SHARD, Setup};
use kvsim::faults::lasting::{Direction, LastingFault};
use kvsim::world::net::{LateDelivery, PacketFilter};
use ringkv_shard::config::StoreLimits;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::msg::admin::{Command, SettingsChange};
use ringkv_wire::ring::topology::{ReplicaRole, ShardState};

/// Outlasts each test.
const FAULT_MS: u64 = 300_000;
const MOVE_MS: u64 = 25_000;

/// Returns a cluster whose snapshots are as large as its data.
fn uncompressed(nodes: usize) -> Setup {
    let limits = StoreLimits { compression: Compression::None, ..Setup::default().limits };
    Setup { nodes, limits, ..Setup::default() }
}

#[test]
fn leader_that_cannot_reach_the_new_replica_hands_over() {
    let harness = Setup { nodes: 4, ..Setup::default() }.start();
    let leader = harness.leader(SHARD);
    let target = (0..4).find(|&n| harness.shard_view(n, SHARD).is_none()).expect("one node has no replica");
    let drained = harness.cluster.nodes[leader].id().expect("the node has joined");
    inject(&harness, leader, LastingFault::Filter(Direction::To(target), PacketFilter::Of(Link::Bulk)), FAULT_MS);
    harness.admin(Command::Drain(drained));
    assert!(harness.poll(MOVE_MS, || harness.shards_on(drained).is_empty()), "{:?}", harness.cluster.map().shards);
}

#[test]
fn leader_that_cannot_reach_a_demoted_new_replica_hands_over() {
    let harness = Setup { nodes: 4, shards: 4, ..Setup::default() }.start();
    let leader = harness.leader(SHARD);
    let target = (0..4).find(|&n| harness.shard_view(n, SHARD).is_none()).expect("one node has no replica");
    // Each repetition doubles the demotion.
    for pause_ms in [12_000, 22_000, 3_000] {
        inject(&harness, target, LastingFault::HungDisk, 9_000);
        harness.sleep(9_000 + pause_ms);
    }
    let drained = harness.cluster.nodes[leader].id().expect("the node has joined");
    inject(&harness, leader, LastingFault::Filter(Direction::To(target), PacketFilter::Of(Link::Bulk)), FAULT_MS);
    harness.admin(Command::Drain(drained));
    let has_left = || !harness.shards_on(drained).contains(&SHARD);
    assert!(harness.poll(MOVE_MS, has_left), "{:?}", harness.cluster.map().shards);
}

#[test]
fn leaving_leader_does_not_hand_over_to_a_faulty_voter() {
    let harness = Setup { nodes: 5, shards: 32, ..Setup::default() }.start();
    inject(&harness, 0, LastingFault::Filter(Direction::Out, PacketFilter::Above(1_400)), FAULT_MS);
    harness.sleep(8_000);
    let drained = harness.cluster.nodes[1].id().expect("the node has joined");
    harness.admin(Command::Drain(drained));
    let has_led = std::cell::Cell::new(false);
    harness.run_until(MOVE_MS, || {
        has_led.set(has_led.get() || super::leaders(&harness, 0) > 0);
        harness.shards_on(drained).is_empty()
    });
    assert!(!has_led.get() && harness.shards_on(drained).len() < 8, "{:?}", harness.shards_on(drained));
}

#[test]
fn leaving_leader_that_cannot_reach_a_staying_voter_hands_over() {
    let harness = Setup { shards: 16, ..Setup::default() }.start();
    inject(&harness, 0, LastingFault::Filter(Direction::To(1), PacketFilter::Of(Link::Append)), FAULT_MS);
    harness.sleep(5_000);
    let led = Vec::from_iter(harness.serving_shards().into_iter().filter(|&shard| harness.leader(shard) == 0));
    let name = harness.cluster.map().keyspaces[0].name.clone();
    harness.admin(Command::AlterKeyspace { name, replicas: 2, whole_pool: true });
    let faulty = harness.cluster.nodes[0].id().expect("the node has joined");
    let has_left = || led.iter().any(|shard| !harness.shards_on(faulty).contains(shard));
    assert!(harness.poll(MOVE_MS, has_left), "{led:?} {:?}", harness.cluster.map().shards);
}

#[test]
fn eventual_move_does_without_an_owner_whose_links_stay_stalled() {
    for is_leaver in [true, false] {
        let harness = Setup { nodes: 5, replace_after_ms: 10_000, ..Setup::eventual() }.start();
        let key = harness.key("key");
        harness.add_sibling(&key, "value");
        let [drained, other, _] = harness.owners();
        let faulty = harness.machine(if is_leaver { drained } else { other });
        inject(&harness, faulty, LastingFault::Filter(Direction::Both, PacketFilter::Of(Link::Bulk)), FAULT_MS);
        harness.sleep(3_000);
        if !is_leaver {
            harness.kill(drained);
        }
        let newcomer = harness.drain(drained);
        let is_settled = || harness.shard().state == ShardState::Settled && !harness.is_owner(drained);
        assert!(harness.poll(MOVE_MS, is_settled), "{:?}", harness.shard());
        assert_eq!(harness.stored(newcomer, "key"), ["value"]);
    }
}

#[test]
fn eventual_move_ends_although_its_newcomer_has_lost_the_meta_leader() {
    let harness = Setup { nodes: 4, ..Setup::eventual() }.start();
    let leader = harness.leader(ShardId::META);
    let [first, second, _] = harness.owners();
    let drained = if harness.machine(first) == leader { second } else { first };
    let newcomer = harness.machine(harness.drain(drained));
    assert_ne!(newcomer, leader);
    inject(&harness, leader, LastingFault::Cut(Direction::With(newcomer)), FAULT_MS);
    assert_eq!(harness.shard().state, ShardState::Moving);
    assert!(harness.poll(MOVE_MS, || harness.shard().state == ShardState::Settled), "{:?}", harness.shard());
    assert_eq!(harness.leader(ShardId::META), leader);
}

/// A request that waits also delays the deletion of its replica, and so a repair on the same store.
#[test]
fn wait_for_a_quorum_ends_sooner_once_the_disks_are_fast_again() {
    let harness = Setup::eventual().start();
    let [coordinator, others @ ..] = harness.owners::<3>();
    (0..3).for_each(|n| inject(&harness, n, LastingFault::SlowDisk(3_000), 20_000));
    harness.sleep(19_900);
    others.into_iter().for_each(|node| inject(&harness, harness.machine(node), LastingFault::Paused, FAULT_MS));
    let key = harness.key("k0").via(coordinator).timeout_ms(60_000);
    harness.spawn(async move { key.get().await });
    let is_idle = || harness.view(harness.machine(coordinator)).is_some_and(|it| it.queues.in_flight_requests == 0);
    assert!(!harness.poll(2_000, is_idle), "the slow disks must lengthen the wait");
    assert!(harness.poll(8_000, is_idle));
}

/// Starts to shrink an eventual pool of `N` owners by one. Returns the staying owners, and then the leaver.
fn shrink<const N: usize>(harness: &Harness) -> [NodeId; N] {
    harness.admin(Command::AlterKeyspace { name: NAME.into(), replicas: N as u8 - 1, whole_pool: true });
    assert!(harness.run_until(MOVE_MS, || harness.shard().state == ShardState::Moving));
    let mut replicas = harness.shard().replicas;
    replicas.sort_by_key(|replica| replica.role == ReplicaRole::Leaving);
    std::array::from_fn(|at| replicas[at].store.node)
}

fn shrink_from_four() -> (Harness, [NodeId; 4]) {
    let harness = Setup { nodes: 4, owners: 4, ..Setup::eventual() }.start();
    let owners = shrink(&harness);
    (harness, owners)
}

fn assert_shrinks_despite<const N: usize>(fault: LastingFault) {
    let harness = Setup { nodes: N, owners: N as u8, ..Setup::eventual() }.start();
    let key = harness.key("key").strict();
    harness.add_sibling(&key, "value");
    let owners = shrink::<N>(&harness);
    inject(&harness, harness.machine(owners[1]), fault, FAULT_MS);
    assert_eq!(harness.shard().state, ShardState::Moving);
    assert!(harness.poll(MOVE_MS, || harness.shard().state == ShardState::Settled), "{fault:?}");
    assert!(!harness.is_owner(owners[N - 1]));
    assert_eq!(harness.values(&key), ["value"]);
}

#[test]
fn eventual_pool_shrinks_although_a_staying_owner_cannot_pull() {
    let stalled = |link| LastingFault::Filter(Direction::Both, PacketFilter::Of(link));
    for fault in [stalled(Link::Append), stalled(Link::Bulk), LastingFault::HungDisk, LastingFault::Down] {
        assert_shrinks_despite::<4>(fault);
        assert_shrinks_despite::<5>(fault);
    }
}

#[test]
fn shrinking_eventual_pool_serves_with_a_majority_of_its_staying_owners() {
    let (harness, [_, second, hung, leaver]) = shrink_from_four();
    // The pull of a second owner would end the move.
    inject(&harness, harness.machine(leaver), LastingFault::Cut(Direction::With(harness.machine(second))), FAULT_MS);
    inject(&harness, harness.machine(hung), LastingFault::HungDisk, FAULT_MS);
    harness.wait_until("the leaver has stopped", || harness.phase(leaver) == Some(Phase::Stopped));
    harness.sleep(5_000);
    let key = harness.key("k0").strict();
    let writer = key.clone();
    let written = harness.run(async move { writer.update(blind_put("value")).await }).expect("the write is applied");
    assert_eq!((written.copies, written.quorum), (2, 2));
    assert_eq!(harness.values(&key), ["value"]);
    assert_eq!(harness.scan(&key), Some(vec!["value".into()]));
    assert_eq!(harness.shard().state, ShardState::Moving);
}

#[test]
fn leaver_of_a_shrinking_eventual_pool_completes_no_quorum() {
    for is_coordinator in [false, true] {
        let (harness, [staying, first_down, second_down, leaver]) = shrink_from_four();
        // The leaver goes on serving, because no pull reaches it.
        let no_pulls = LastingFault::Filter(Direction::Both, PacketFilter::Of(Link::Bulk));
        inject(&harness, harness.machine(leaver), no_pulls, FAULT_MS);
        harness.sleep(300);
        harness.kill(first_down);
        harness.kill(second_down);
        let key = harness.key("k0").via(if is_coordinator { leaver } else { staying }).timeout_ms(300);
        assert!(harness.run(async move { key.get().await }).is_err());
        assert_eq!(harness.phase(leaver), Some(Phase::Established));
    }
}

#[test]
fn leaver_of_a_shrinking_eventual_pool_does_not_count_again_after_an_eviction() {
    let (harness, [_, _, evicted, leaver]) = shrink_from_four();
    let replica = *harness.shard().uncounted_leaver().expect("the pool shrinks");
    let no_pulls = LastingFault::Filter(Direction::Both, PacketFilter::Of(Link::Bulk));
    inject(&harness, harness.machine(leaver), no_pulls, FAULT_MS);
    harness.kill(evicted);
    harness.sleep(5_000);
    assert!(harness.shard().replicas.contains(&replica));
    harness.admin(Command::Evict { node: evicted, force: true, keep_tokens: false });
    harness.wait_until("the evicted owner has left", || !harness.is_owner(evicted));
    assert!(harness.shard().has_removed(replica.member()), "{:?}", harness.shard());
    assert_eq!(harness.update(&harness.key("k0").strict(), blind_put("value")), 2);
}

#[test]
fn move_leaves_a_destination_behind_a_narrow_link() {
    let harness = uncompressed(5).start();
    harness.fill(60_000);
    let drained = harness.cluster.nodes[harness.leader(SHARD)].id().expect("the node has joined");
    let others = Vec::from_iter((0..5).filter(|&n| harness.shard_view(n, SHARD).is_none()));
    harness.admin(Command::Drain(drained));
    let is_target = |n: &&usize| harness.cluster.nodes[**n].id().is_some_and(|id| joining(&harness, id) > 0);
    assert!(harness.run_until(10_000, || others.iter().any(|n| is_target(&n))));
    let target = *others.iter().find(is_target).expect("the move has started");
    inject_for_everyone(&harness, target, LastingFault::NarrowLink(100), FAULT_MS);
    assert!(harness.poll(2 * MOVE_MS, || harness.shards_on(drained).is_empty()), "{:?}", harness.cluster.map().shards);
    assert!(!harness.shards_on(harness.cluster.nodes[target].id().expect("the node has joined")).contains(&SHARD));
}

#[test]
fn follower_takes_the_snapshot_of_a_new_leader_instead_of_a_slow_one() {
    let harness = uncompressed(3).start();
    let leader = harness.leader(SHARD);
    let follower = harness.follower();
    harness.cluster.kill(follower, false);
    (0..2).for_each(|_| harness.fill(60_000));
    harness.cluster.start(follower);
    assert!(harness.run_until(10_000, || harness.counter("snapshot_bytes_received") > 0));
    inject_for_everyone(&harness, leader, LastingFault::NarrowLink(100), FAULT_MS);
    harness.wait_until("another replica leads", || harness.leader(SHARD) != leader);
    assert!(harness.put_with_timeout("k0", 30_000, 8_000));
    assert!(harness.counter("snapshots_interrupted") > 0);
}

/// Bug: only a reconnect of the sender's own link repeated an offer, so the round lasted until its timeout of 10 s.
#[test]
fn lost_end_of_a_transfer_does_not_delay_the_next_one() {
    const INSTALLED: &[u8] = &[5, 0, 0, 0, 0, 0, 0, 1];
    let harness = uncompressed(3).start();
    let cluster = &harness.cluster;
    let leader = harness.leader(SHARD);
    let follower = harness.follower();
    let [from, to] = [follower, leader].map(|n| cluster.nodes[n].machine);
    cluster.kill(follower, false);
    (0..2).for_each(|_| harness.fill(60_000));
    cluster.start(follower);
    assert!(harness.run_until(10_000, || harness.counter("snapshot_bytes_received") > 0));
    cluster.net.deliver_next_late(from, to, Some(LateDelivery { from_bytes: INSTALLED, until_ns: u64::MAX / 2 }));
    // The log moves past the snapshot while the follower takes no appends.
    cluster.net.set_filter(to, from, Some(PacketFilter::Of(Link::Append)));
    assert!(harness.run_until(10_000, || harness.counter("snapshots_installed") == 1));
    harness.sleep(10);
    cluster.net.reset_link(from, to, Link::Bulk);
    (0..2).for_each(|_| harness.fill(60_000));
    cluster.net.set_filter(to, from, None);
    assert!(harness.run_until(4_000, || harness.counter("snapshots_installed") > 1));
    assert_eq!(harness.leader(SHARD), leader);
}

fn pause(paused: bool) -> Command {
    Command::Configure(SettingsChange { paused: Some(paused), ..SettingsChange::default() })
}

#[test]
fn hung_disk_of_a_node_without_replicas_is_reported() {
    let harness = Setup { shards: 1, ..setup() }.start();
    harness.admin(pause(true));
    let node = harness.join();
    harness.sleep(3_000);
    assert_eq!(harness.cluster.map().replica_count(node), 0);
    inject(&harness, 3, LastingFault::HungDisk, FAULT_MS);
    harness.admin(pause(false));
    harness.sleep(10_000);
    assert!(problems(&harness).contains(&format!("disk stalled ({node}/0)")), "{}", problems(&harness));
}

/// A new meta leader would begin anew to time the stuck moves.
#[test]
fn meta_leader_stays_while_its_new_replica_has_a_hung_disk() {
    let harness = Setup { shards: 1, ..setup() }.start();
    let leader = harness.leader(ShardId::META);
    harness.admin(pause(true));
    let hung = harness.join();
    harness.sleep(3_000);
    inject(&harness, 3, LastingFault::HungDisk, FAULT_MS);
    harness.admin(Command::Drain(harness.cluster.nodes[(leader + 1) % 3].id().expect("the node has joined")));
    harness.admin(pause(false));
    assert!(!harness.poll(MOVE_MS, || harness.leader(ShardId::META) != leader));
    assert!(harness.cluster.map().shards[0].stores().any(|store| store.node == hung));
}

#[test]
fn transfer_to_a_removed_replica_on_a_hung_disk_frees_its_slot() {
    let harness = Setup { shards: 16, ..uncompressed(5) }.start();
    let [hung, other] = [1, 2];
    let id = |n: usize| harness.cluster.nodes[n].id().expect("the node has joined");
    // Node 0 sends all snapshots of its shards.
    (1..5).for_each(|n| harness.admin(Command::EvictLeaders { node: id(n), evicted: true }));
    harness.sleep(2_000);
    harness.cluster.kill(hung, false);
    (0..4).for_each(|_| harness.fill(60_000));
    harness.cluster.start(hung);
    assert!(harness.run_until(10_000, || harness.counter("snapshot_bytes_received") > 0));
    inject(&harness, hung, LastingFault::HungDisk, FAULT_MS);
    for leaver in [hung, other] {
        harness.admin(Command::Drain(id(leaver)));
        assert!(harness.poll(MOVE_MS, || harness.shards_on(id(leaver)).is_empty()), "node {leaver} keeps replicas");
    }
}

#[test]
fn transfers_to_a_hung_disk_do_not_delay_its_repair() {
    let harness = Setup { shards: 16, replace_after_ms: 3_000, ..uncompressed(4) }.start();
    let hung = harness.cluster.nodes[0].id().expect("the node has joined");
    inject(&harness, 0, LastingFault::HungDisk, FAULT_MS);
    (0..3).for_each(|_| harness.fill(20_000));
    assert!(harness.poll(2 * MOVE_MS, || harness.shards_on(hung).is_empty()), "{:?}", harness.shards_on(hung));
}

#[test]
fn transfers_to_a_hung_disk_do_not_delay_the_catch_up_of_a_demoted_follower() {
    let harness = Setup { shards: 16, ..uncompressed(4) }.start();
    let [sender, hung, demoted, other] = [0, 1, 2, 3];
    for n in [hung, demoted, other] {
        let node = harness.cluster.nodes[n].id().expect("the node has joined");
        harness.admin(Command::EvictLeaders { node, evicted: true });
    }
    harness.sleep(2_000);
    // The cut demotes the follower. Both nodes miss so many writes that they need snapshots.
    inject(&harness, demoted, LastingFault::Cut(Direction::Both), FAULT_MS);
    harness.cluster.kill(hung, false);
    (0..8).for_each(|_| _ = failed_puts(&harness, 20_000, 1_000));
    harness.cluster.start(hung);
    assert!(harness.run_until(5_000, || harness.counter("snapshots_sent") > 0));
    inject(&harness, hung, LastingFault::HungDisk, FAULT_MS);
    harness.sleep(2_000);
    harness.cluster.net.heal_links_except(|_, _| false);
    let has_replica = |n, shard| harness.shard_view(n, shard).is_some();
    let mut shards = harness.serving_shards();
    shards.retain(|&shard| has_replica(sender, shard) && has_replica(demoted, shard) && !has_replica(hung, shard));
    let has_caught_up = || shards.iter().all(|&it| harness.applied(demoted, it) == harness.applied(sender, it));
    assert!(!has_caught_up());
    let installed = harness.counter("snapshots_installed");
    assert!(harness.poll(5_000, has_caught_up));
    assert!(harness.counter("snapshots_installed") > installed);
}

#[test]
fn meta_group_that_shrinks_for_a_drain_drops_the_node_with_a_hung_disk() {
    for hung in 0..4 {
        let harness = Setup { nodes: 5, ..Setup::default() }.start();
        let [faulty, drained] = [hung, 4].map(|n| harness.cluster.nodes[n].id().expect("the node has joined"));
        let has_left = |node| harness.cluster.map().shards[0].stores().all(|store| store.node != node);
        assert!(!has_left(drained), "the meta group must have 5 voters");
        inject(&harness, hung, LastingFault::HungDisk, FAULT_MS);
        harness.sleep(12_000);
        harness.admin(Command::Drain(drained));
        assert!(harness.poll(MOVE_MS, || has_left(drained) && has_left(faulty)), "{:?}", harness.cluster.map().shards);
    }
}

#[test]
fn meta_leader_stays_while_a_move_is_stuck() {
    let harness = uncompressed(4).start();
    harness.fill(60_000);
    let preferred = harness.leader(ShardId::META);
    let target = (0..4).find(|&n| harness.shard_view(n, SHARD).is_none()).expect("one node has no replica");
    assert_ne!(target, preferred);
    let name = harness.cluster.map().keyspaces[0].name.clone();
    inject_for_everyone(&harness, target, LastingFault::NarrowLink(100), FAULT_MS);
    harness.admin(Command::AlterKeyspace { name, replicas: 4, whole_pool: true });
    let is_moving = || harness.cluster.map().shard(SHARD).is_some_and(|shard| shard.state == ShardState::Moving);
    harness.wait_until("the move starts", is_moving);
    inject(&harness, preferred, LastingFault::Paused, 3_000);
    harness.sleep(30_000);
    assert!(is_moving());
    assert_ne!(harness.leader(ShardId::META), preferred);
}
