//! An unfit store loses its leaders and its eventual coordination within 5 s, and receives no replicas.

use super::{LARGE_PACKETS, failed_puts, inject, leaders, problems, setup, start, wait_for_status};
use crate::harness::eventual::blind_put;
use crate::harness::{Harness, MS, Setup};
use futures_util::future::join_all;
use kvsim::faults::lasting::{Direction, LastingFault, Reach};
use kvsim::workload::Caller;
use kvsim::workload::client::value;
use kvsim::world::net::PacketFilter;
use kvsim::world::rng::{SimRng, Stream};
use ringkv_session::ReadLevel;
use ringkv_session::scan::ScanSpec;
use ringkv_shard::config::StoreLimits;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::topology::ReplicaRole;

/// The time after the start of a fault from which every call must succeed.
const ADAPT_MS: u64 = 5_000;
const CALL_MS: u64 = 3_000;
/// The size of a value that needs more than one packet.
const LARGE_BYTES: usize = 3_000;
/// The number of strong keys in use. They cover all shards.
const KEYS: usize = 24;

fn now_ms(harness: &Harness) -> u64 {
    harness.cluster.exec.now_ns() / MS
}

pub(super) fn inject_for_everyone(harness: &Harness, n: usize, fault: LastingFault, ms: u64) {
    let cluster = harness.cluster.clone();
    let exec = &harness.cluster.exec;
    exec.spawn(exec.new_group(), fault.inject_reaching(Reach::Everyone, cluster, n, exec.now_ns() + ms * MS));
}

/// Writes and reads an eventual key. Returns whether both calls have reached their quorums.
fn serves_eventual(harness: &Harness, caller: &Caller, bytes: usize, timeout_ms: u64) -> bool {
    let key = caller.eventual(harness.keyspace, "key").timeout_ms(timeout_ms);
    let update = Update::Assign(Some(value(&now_ms(harness).to_string(), bytes)));
    harness.run(async move {
        key.update(update).await.is_ok_and(|written| written.copies >= written.quorum) && key.get().await.is_ok()
    })
}

/// Writes and reads all strong keys at once. Returns whether every call has succeeded.
fn serves_strong(harness: &Harness) -> bool {
    let calls = (0..KEYS).map(|n| {
        let caller = harness.caller.clone();
        let key = format!("k{n}");
        async move {
            caller.put(&key, LARGE_BYTES, CALL_MS).await && caller.get(&key, CALL_MS, ReadLevel::Linearizable).await
        }
    });
    harness.run(join_all(calls)).into_iter().all(|has_succeeded| has_succeeded)
}

/// Starts a cluster with both kinds of keyspaces. Returns the machine that coordinates the eventual key.
fn start_with_coordinator() -> (Harness, usize) {
    let harness = start(Setup { resolve: Some(Resolve::Lww), ..setup() });
    assert!(serves_eventual(&harness, &harness.caller, LARGE_BYTES, CALL_MS) && serves_strong(&harness));
    let [coordinator, _, _] = harness.owners();
    let n = harness.machine(coordinator);
    assert!(leaders(&harness, n) > 0);
    (harness, n)
}

/// Starts a cluster with both kinds of keyspaces, whose reads miss the cache.
fn start_uncached() -> Harness {
    let limits = StoreLimits { cache_bytes: 16 << 10, memtable_bytes: 64 << 10, ..setup().limits };
    start(Setup { resolve: Some(Resolve::Lww), limits, ..setup() })
}

#[test]
fn slow_reads_are_found_if_only_scans_make_them() {
    for (read_ms, problem) in [(60_000, "disk stalled"), (500, "slow disk")] {
        let harness = start_uncached();
        let keys = harness.keys("k", 100).into_iter();
        harness.update_all(keys.map(|key| (key, Update::Assign(Some(value("row", 20_000))))));
        harness.sleep(60_000);
        let [owner, _, _] = harness.owners();
        let n = harness.machine(owner);
        harness.cluster.nodes[n].latency.set_slow_reads(100, read_ms * MS);
        let key = harness.key("k0").via(owner).r(1);
        let rng = SimRng::new(1, Stream::Eventual, 0);
        harness.spawn(async move { key.scan(100, ScanSpec::new(KeyRange::all()), &rng).await });
        harness.sleep(ADAPT_MS);
        assert_eq!(leaders(&harness, n), 0, "{problem}");
        wait_for_status(&harness, problem);
    }
}

#[test]
fn eventual_calls_leave_a_coordinator_whose_reads_hang() {
    let harness = start_uncached();
    let call = |n: usize, is_write: bool| {
        let key = harness.caller.eventual(harness.keyspace, &format!("k{n}")).timeout_ms(CALL_MS);
        let update = Update::Assign(Some(value(&n.to_string(), 20_000)));
        async move { if is_write { key.update(update).await.is_ok() } else { key.get().await.is_ok() } }
    };
    assert!((0..KEYS).all(|n| harness.run(call(n, true))));
    harness.sleep(60_000);
    let [coordinator, _, _] = harness.owners();
    harness.cluster.nodes[harness.machine(coordinator)].latency.set_slow_reads(100, 60_000 * MS);
    let failed_gets = || harness.run(join_all((0..KEYS).map(|n| call(n, false)))).into_iter().filter(|ok| !ok).count();
    failed_gets();
    harness.sleep(ADAPT_MS - CALL_MS);
    assert_eq!(failed_gets(), 0);
    wait_for_status(&harness, "disk stalled");
}

#[test]
fn eventual_gets_in_flight_leave_a_coordinator_whose_links_to_its_peers_stall() {
    let (harness, n) = start_with_coordinator();
    // The slow network raises the coordinator's commit time, and so its wait for the other owners.
    inject(&harness, n, LastingFault::SlowNetwork(450), 30_000);
    harness.sleep(1_500);
    inject(&harness, n, LastingFault::Filter(Direction::Both, PacketFilter::Above(0)), 30_000);
    let timed_get = |number: u64| {
        let key = harness.caller.eventual(harness.keyspace, "key").timeout_ms(20_000);
        let exec = harness.cluster.exec.clone();
        async move {
            exec.sleep(number * 100 * MS).await;
            let start_ns = exec.now_ns();
            assert!(key.get().await.is_ok());
            (exec.now_ns() - start_ns) / MS
        }
    };
    let waits_ms = harness.run(join_all((0..60).map(timed_get)));
    assert!(waits_ms.iter().any(|&ms| ms > 1_000), "no get has met the fault");
    assert!(waits_ms.iter().all(|&ms| ms < 2_500), "{waits_ms:?}");
}

/// Asserts that all calls succeed from 5 s after the start of `fault`, and that no leader returns while it lasts.
fn assert_served_despite(fault: LastingFault, reach: Reach) {
    let (harness, n) = start_with_coordinator();
    let idle_caller = harness.new_caller(harness.cluster.net.add_machine());
    let start_ms = now_ms(&harness);
    match reach {
        Reach::Peers => inject(&harness, n, fault, 70_000),
        Reach::Everyone => inject_for_everyone(&harness, n, fault, 70_000),
    }
    let mut led = usize::MAX;
    while now_ms(&harness) < start_ms + 60_000 {
        let eventual_ms = now_ms(&harness) - start_ms;
        let is_served = serves_eventual(&harness, &harness.caller, LARGE_BYTES, CALL_MS);
        assert!(is_served || eventual_ms < ADAPT_MS, "{fault:?}: an eventual call fails at {eventual_ms} ms");
        let strong_ms = now_ms(&harness) - start_ms;
        let is_served = serves_strong(&harness);
        assert!(is_served || strong_ms < ADAPT_MS, "{fault:?}: a strong call fails at {strong_ms} ms");
        if strong_ms >= ADAPT_MS {
            assert!(leaders(&harness, n) <= led, "{fault:?}: a leader has returned at {strong_ms} ms");
            led = leaders(&harness, n);
        }
        harness.sleep(500);
    }
    assert_eq!(led, 0, "{fault:?}");
    // The idle client has not used the shard yet, and tries the unfit owner first.
    for caller in [&harness.caller, &idle_caller] {
        assert!(serves_eventual(&harness, caller, LARGE_BYTES, CALL_MS), "{fault:?}");
        assert!(serves_eventual(&harness, caller, LARGE_BYTES, 100), "{fault:?}: a client keeps the unfit owner");
    }
    assert_ne!(problems(&harness), "healthy", "{fault:?}");
    wait_for_status(&harness, "healthy");
    harness.verify();
}

#[test]
fn idle_node_that_loses_large_packets_is_found_within_5_s() {
    for direction in [Direction::Both, Direction::In, Direction::Out] {
        let (harness, n) = start_with_coordinator();
        harness.sleep(10_000);
        inject_for_everyone(&harness, n, LastingFault::Filter(direction, PacketFilter::Above(1_400)), 60_000);
        harness.sleep(ADAPT_MS);
        assert_eq!(leaders(&harness, n), 0, "{direction:?}");
        assert!(problems(&harness).contains("link stalled"), "{direction:?}: {}", problems(&harness));
        assert!(serves_strong(&harness), "{direction:?}");
        assert!(serves_eventual(&harness, &harness.caller, LARGE_BYTES, CALL_MS), "{direction:?}");
    }
}

#[test]
fn small_calls_go_on_while_all_nodes_lose_large_packets() {
    let (harness, _) = start_with_coordinator();
    assert!(serves_eventual(&harness, &harness.caller, 10, CALL_MS));
    harness.sleep(10_000);
    (0..3).for_each(|n| inject(&harness, n, LARGE_PACKETS, 60_000));
    for n in 0..100 {
        assert!(harness.put_with_timeout(&format!("k{}", n % KEYS), 10, 1_000), "{n}: {}", problems(&harness));
        assert!(serves_eventual(&harness, &harness.caller, 10, 1_000), "{n}");
        harness.sleep(300);
    }
    assert!(problems(&harness).contains("link stalled"), "{}", problems(&harness));
}

#[test]
#[ignore = "run by .ci/slow"]
fn calls_avoid_a_slow_or_hung_disk() {
    for fault in [LastingFault::SlowDisk(3_000), LastingFault::SlowDisk(400), LastingFault::HungDisk] {
        assert_served_despite(fault, Reach::Peers);
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn calls_avoid_a_full_disk() {
    assert_served_despite(LastingFault::FullDisk, Reach::Peers);
}

#[test]
#[ignore = "run by .ci/slow"]
fn calls_avoid_a_starved_cpu() {
    for period_ms in [70, 400, 2_000] {
        assert_served_despite(LastingFault::StarvedCpu(period_ms), Reach::Peers);
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn calls_avoid_a_node_that_loses_some_of_its_packets() {
    for reach in [Reach::Peers, Reach::Everyone] {
        assert_served_despite(LastingFault::PacketLoss(30), reach);
        assert_served_despite(LastingFault::LargePacketLoss(40), reach);
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn calls_avoid_a_link_of_300_kbit_per_s() {
    assert_served_despite(LastingFault::NarrowLink(300), Reach::Everyone);
}

#[test]
#[ignore = "run by .ci/slow"]
fn calls_avoid_a_distant_node() {
    for delay_ms in [100, 1_000] {
        assert_served_despite(LastingFault::SlowNetwork(delay_ms), Reach::Everyone);
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn calls_avoid_a_node_that_only_the_clients_reach() {
    for direction in [Direction::Both, Direction::In, Direction::Out] {
        assert_served_despite(LastingFault::Cut(direction), Reach::Peers);
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn calls_avoid_a_node_with_one_kind_of_stalled_link() {
    for link in [Link::Control, Link::Append] {
        for direction in [Direction::In, Direction::Out] {
            assert_served_despite(LastingFault::Filter(direction, PacketFilter::Of(link)), Reach::Peers);
        }
    }
}

#[test]
fn unfit_owner_serves_a_client_that_reaches_no_other() {
    let (harness, n) = start_with_coordinator();
    let machine = harness.cluster.net.add_machine();
    harness.cut(machine, (0..3).filter(|&other| other != n), true);
    inject(&harness, n, LastingFault::SlowDisk(200), 60_000);
    while !problems(&harness).contains("slow disk") {
        assert!(serves_eventual(&harness, &harness.caller, 10, CALL_MS));
        harness.sleep(500);
    }
    assert!(serves_eventual(&harness, &harness.new_caller(machine), 10, CALL_MS));
}

#[test]
fn leaders_leave_a_full_disk_at_once_although_all_disks_are_slow() {
    let harness = start(setup());
    (0..3).for_each(|n| inject(&harness, n, LastingFault::SlowDisk(1_200), 200_000));
    (0..3).for_each(|_| assert_eq!(failed_puts(&harness, 10, 15_000), 0));
    assert!(leaders(&harness, 0) > 0);
    inject(&harness, 0, LastingFault::FullDisk, 100_000);
    harness.sleep(ADAPT_MS);
    assert_eq!(leaders(&harness, 0), 0);
    assert_eq!(failed_puts(&harness, 10, 15_000), 0);
}

#[test]
fn slow_disk_of_an_idle_node_is_reported() {
    let harness = start(setup());
    harness.sleep(60_000);
    inject(&harness, 0, LastingFault::SlowDisk(170), 100_000);
    harness.sleep(20_000);
    assert!(problems(&harness).contains("slow disk"), "{}", problems(&harness));
}

#[test]
fn leaders_leave_one_end_of_a_slow_link_and_come_to_rest() {
    let harness = start(setup());
    inject(&harness, 0, LastingFault::Paused, 2_000);
    harness.sleep(1_500);
    let peer = if leaders(&harness, 1) > leaders(&harness, 2) { 1 } else { 2 };
    inject(&harness, 0, LastingFault::SlowLink(peer, 800), 100_000);
    harness.sleep(20_000);
    let elections = harness.cluster.checker.elections();
    harness.sleep(40_000);
    assert_eq!(leaders(&harness, 0).min(leaders(&harness, peer)), 0, "transactions must not cross the link");
    assert!(problems(&harness).contains("slow network"), "{}", problems(&harness));
    assert_eq!(harness.cluster.checker.elections(), elections);
}

/// Returns the number of replicas that are moving to `node`.
pub(super) fn joining(harness: &Harness, node: NodeId) -> usize {
    let map = harness.cluster.map();
    let replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
    replicas.filter(|replica| replica.store.node == node && replica.role == ReplicaRole::Joining).count()
}

#[test]
fn node_with_a_wrong_address_receives_no_replica() {
    let harness = start(Setup { resolve: Some(Resolve::Lww), ..setup() });
    harness.cluster.net.set_record(&harness.cluster.nodes[3].address(), ([10, 2, 0, 0], 7000).into());
    let unreachable = harness.join();
    harness.sleep(5_000);
    wait_for_status(&harness, "link stalled");
    let wiped = harness.cluster.nodes[2].id().expect("the node has joined");
    harness.cluster.wipe(2);
    harness.cluster.start(2);
    harness.wait_until("the replicas are rebuilt", || harness.cluster.map().replica_count(wiped) == 0);
    assert!(harness.cluster.checker.maps().iter().all(|map| map.replica_count(unreachable) == 0));
    harness.cluster.update_record(3);
    harness.wait_until("the node gets its share", || harness.shards_on(unreachable).len() == 6);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn repair_that_is_stuck_on_an_unfit_node_goes_to_another() {
    let inbound = LastingFault::Filter(Direction::In, PacketFilter::Above(1_400));
    for fault in [LastingFault::HungDisk, LARGE_PACKETS, inbound] {
        let harness = Setup { nodes: 5, ..setup() }.start();
        harness.fill(20_000);
        let drained = harness.cluster.nodes[0].id().expect("the node has joined");
        harness.admin(Command::Drain(drained));
        let target = || (1..5).find(|&n| harness.cluster.nodes[n].id().is_some_and(|id| joining(&harness, id) > 0));
        assert!(harness.run_until(10_000, || target().is_some()));
        let n = target().expect("a move has started");
        let node = harness.cluster.nodes[n].id().expect("the node has joined");
        inject(&harness, n, fault, 100_000);
        harness.sleep(ADAPT_MS);
        assert!(joining(&harness, node) > 0, "{fault:?}: the move must be stuck");
        let is_drained = || harness.cluster.map().replica_count(drained) == 0;
        assert!(harness.poll(60_000, is_drained), "{fault:?}: {:?}", harness.cluster.map().shards);
        wait_for_status(&harness, "healthy");
        harness.verify();
    }
}

/// Bug: the coordinator waited for 6 commit times of the meta group, and the later updates of the key waited behind.
#[test]
fn raft_group_that_needs_a_slow_disk_delays_no_eventual_shard_without_that_disk() {
    let harness = Setup { nodes: 5, replace_after_ms: 300_000, ..Setup::eventual() }.start();
    let [_, _, dead] = harness.owners();
    let others = harness.other_nodes();
    [dead, others[0]].into_iter().for_each(|node| harness.kill(node));
    inject(&harness, harness.machine(others[1]), LastingFault::SlowDisk(1_500), 300_000);
    harness.sleep(15_000);
    assert!(problems(&harness).contains("disk"), "{}", problems(&harness));
    let key = harness.key("key").timeout_ms(3_000);
    let all_owners = key.w(3);
    harness.spawn(async move { all_owners.update(blind_put("first")).await });
    harness.sleep(10);
    assert_eq!(harness.add_sibling(&key, "second"), 2);
}

#[test]
fn eventual_shard_whose_majority_needs_a_slow_owner_waits_for_it() {
    let harness = Setup { replace_after_ms: 300_000, ..Setup::eventual() }.start();
    let [sound, slow, dead] = harness.owners();
    harness.kill(dead);
    inject(&harness, harness.machine(slow), LastingFault::SlowDisk(1_500), 300_000);
    harness.sleep(15_000);
    assert_eq!(harness.add_sibling(&harness.key("key").via(sound), "value"), 2);
}

/// Bug: the coordinator waited for slow owners only if one of its Raft groups needed them too.
#[test]
fn coordinator_waits_for_the_slow_owners_that_no_raft_group_needs() {
    let harness = Setup { nodes: 4, replace_after_ms: 300_000, ..Setup::eventual() }.start();
    let keyspace = harness.create("wide", ringkv_wire::eventual::Resolve::Siblings, 4);
    let lacks = |n, shard| harness.shard_view(n, shard).is_none();
    let sound = (0..4).find(|&n| lacks(n, crate::harness::SHARD)).expect("a node has no strong replica");
    let mut others = Vec::from_iter((0..4).filter(|&n| n != sound));
    others.sort_by_key(|&n| !lacks(n, ringkv_wire::ids::ShardId::META));
    others[..2].iter().for_each(|&n| inject(&harness, n, LastingFault::SlowDisk(1_500), 300_000));
    harness.sleep(15_000);
    let coordinator = harness.cluster.nodes[sound].id().expect("the node has joined");
    for n in 0..5 {
        let key = harness.caller.eventual(keyspace, &format!("key{n}")).via(coordinator);
        assert_eq!(harness.add_sibling(&key, "value"), 3);
    }
}
