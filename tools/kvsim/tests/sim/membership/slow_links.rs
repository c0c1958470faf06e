//! Tests large values on a network in which each machine has 100 Mbit/s.

use crate::harness::{Harness, Setup, TIMEOUT_MS};
use kvsim::plan::{SLOW_BYTES_PER_S, WAN_DELAY_NS};
use kvsim::workload::Caller;
use kvsim::world::net::{EventSink, LinkQuality, Machine};
use ringkv_session::ReadLevel;
use ringkv_shard::config::StoreLimits;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_wire::limits::VALUE_BYTES_MAX;
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::Cell;
use std::rc::Rc;

const MIB: usize = 1 << 20;
/// The padding of the largest value. The rest is its header.
const LARGEST_BYTES: usize = VALUE_BYTES_MAX - 32;
/// The client's default timeout for a small value.
const DEFAULT_TIMEOUT_MS: u64 = 10_000;

/// A settled cluster on a slow network, with the counts at the start of the measurement.
struct Slow {
    harness: Harness,
    elections: usize,
    /// The numbers of puts that are running and that have failed.
    running: Rc<Cell<usize>>,
    failed: Rc<Cell<usize>>,
    value_bytes: Cell<usize>,
}

impl Slow {
    fn new(shards: usize, delay_ns: (u64, u64), limits: StoreLimits) -> Slow {
        let harness = Setup { shards, limits, ..Setup::default() }.start();
        let net = &harness.cluster.net;
        net.set_default_quality(LinkQuality { delay_ns, stalls_per_10k: 0, ..LinkQuality::LAN });
        // Leader balancing also counts as an election.
        harness.sleep(15_000);
        harness.write_all();
        net.set_bandwidth(Some(SLOW_BYTES_PER_S));
        let elections = harness.cluster.checker.elections();
        let (running, failed, value_bytes) = Default::default();
        Slow { harness, elections, running, failed, value_bytes }
    }

    fn new_caller(&self, machine: Machine) -> Caller {
        self.harness.clients.new_caller(machine, Some(1_000))
    }

    fn start_put(&self, caller: &Caller, key: String, bytes: usize, timeout_ms: u64) {
        let caller = caller.clone();
        let running = self.running.clone();
        let failed = self.failed.clone();
        running.set(running.get() + 1);
        self.value_bytes.set(self.value_bytes.get() + bytes);
        self.harness.cluster.exec.spawn(caller.client.host().group(), async move {
            let is_acknowledged = caller.put(&key, bytes, timeout_ms).await;
            failed.set(failed.get() + usize::from(!is_acknowledged));
            running.set(running.get() - 1);
        });
    }

    /// Asserts that all puts succeed without an election, and that each value crosses the network about 3 times: to the
    /// leader, and to each follower.
    fn assert_efficient(&self) {
        let cluster = &self.harness.cluster;
        assert!(self.harness.run_until(TIMEOUT_MS, || self.running.get() == 0));
        self.harness.sleep(3_000);
        assert_eq!((self.failed.get(), cluster.checker.elections() - self.elections), (0, 0), "failures, elections");
        let copies = cluster.net.sent_bytes() as f64 / self.value_bytes.get() as f64;
        assert!((3.0..3.3).contains(&copies), "each value was sent {copies:.2} times");
    }
}

fn shard_of(map: &ClusterMap, key: &str) -> usize {
    let shard = map.shard_of(kvsim::world::cluster::KEYSPACE, key.as_bytes()).expect("the keyspace exists");
    map.shards.iter().position(|other| other.id == shard.id).expect("the shard is in the map")
}

#[test]
#[ignore = "run by .ci/slow"]
fn large_value_is_sent_once_per_replica_and_causes_no_election() {
    for delay_ns in [LinkQuality::LAN.delay_ns, WAN_DELAY_NS.into_inner()] {
        for bytes in [4 * MIB, LARGEST_BYTES] {
            let slow = Slow::new(4, delay_ns, StoreLimits::default());
            let caller = slow.harness.caller.clone();
            slow.start_put(&caller, "large".into(), bytes, DEFAULT_TIMEOUT_MS);
            slow.assert_efficient();
            let get = async move { caller.get("large", DEFAULT_TIMEOUT_MS, ReadLevel::Linearizable).await };
            assert!(slow.harness.run(get));
            assert_eq!(slow.harness.cluster.checker.elections(), slow.elections);
            slow.harness.verify();
        }
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn concurrent_values_of_any_size_are_sent_once_per_replica() {
    for (count, bytes) in [(6, 4 * MIB), (40, 600_000), (2_000, 10_000)] {
        let slow = Slow::new(4, WAN_DELAY_NS.into_inner(), StoreLimits::default());
        (0..count).for_each(|n| slow.start_put(&slow.harness.caller, format!("large{n}"), bytes, 60_000));
        slow.assert_efficient();
        slow.harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn concurrent_puts_of_1_mib_on_a_fast_network_are_neither_refused_nor_sent_again() {
    let slow = Slow::new(16, LinkQuality::LAN.delay_ns, StoreLimits::default());
    // The network is faster than the disks, so that the WALs fall behind.
    slow.harness.cluster.net.set_bandwidth(Some(1_000 * SLOW_BYTES_PER_S));
    (0..64).for_each(|n| slow.start_put(&slow.harness.caller, format!("large{n}"), MIB, 60_000));
    assert!(slow.harness.run_until(TIMEOUT_MS, || slow.running.get() == 0));
    assert_eq!(["busy", "appends_dropped"].map(|name| slow.harness.cluster.running_counter(name)), [0, 0]);
    slow.assert_efficient();
    slow.harness.verify();
}

/// Each upload takes much longer than the attempt timeout allows for its size.
#[test]
#[ignore = "run by .ci/slow"]
fn clients_that_share_a_link_do_not_repeat_their_uploads() {
    let slow = Slow::new(16, LinkQuality::LAN.delay_ns, StoreLimits::default());
    let machine = slow.harness.caller.client.host().machine();
    let callers: Vec<Caller> = (0..12).map(|_| slow.new_caller(machine)).collect();
    for (n, caller) in callers.iter().enumerate() {
        slow.start_put(caller, format!("large{n}"), 2 * MIB, 60_000);
    }
    slow.assert_efficient();
    slow.harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn small_writes_to_other_shards_overtake_a_large_one() {
    let slow = Slow::new(8, LinkQuality::LAN.delay_ns, StoreLimits::default());
    let harness = &slow.harness;
    let map = slow.harness.cluster.map();
    let other = slow.new_caller(harness.cluster.net.add_machine());
    slow.start_put(&harness.caller, "large".into(), LARGEST_BYTES, DEFAULT_TIMEOUT_MS);
    let keys = (0..).map(|n| format!("small{n}")).filter(|key| shard_of(&map, key) != shard_of(&map, "large"));
    for key in keys.take_while(|_| slow.running.get() > 0) {
        let other = other.clone();
        assert!(harness.run(async move { other.put(&key, 10, 200).await }), "a small put waited for the large one");
    }
    slow.assert_efficient();
    harness.verify();
}

/// The pause stands for the time in which the leader's event loop copies the value.
#[test]
fn leader_that_is_blocked_by_a_large_value_stays_the_leader() {
    let slow = Slow::new(1, LinkQuality::LAN.delay_ns, StoreLimits::default());
    let harness = &slow.harness;
    let map = slow.harness.cluster.map();
    let leader = harness.leader(map.shards[shard_of(&map, "large")].id);
    slow.start_put(&harness.caller, "large".into(), LARGEST_BYTES, DEFAULT_TIMEOUT_MS);
    assert!(harness.run_until(TIMEOUT_MS, || harness.cluster.net.sent_bytes() > LARGEST_BYTES as u64));
    harness.cluster.pause(leader, true);
    harness.sleep(400);
    harness.cluster.pause(leader, false);
    slow.assert_efficient();
    harness.verify();
}

#[test]
fn follower_catches_up_on_large_values_without_an_election() {
    let slow = Slow::new(1, WAN_DELAY_NS.into_inner(), StoreLimits::default());
    let harness = &slow.harness;
    let map = slow.harness.cluster.map();
    let leader = harness.leader(map.shards[shard_of(&map, "large")].id);
    let leads = |n: &usize| map.shards.iter().any(|shard| shard.replicas[0].store.node.0 as usize == n + 1);
    let follower = (0..3).find(|n| *n != leader && !leads(n)).expect("2 groups have at most 2 leaders");
    harness.cluster.kill(follower, false);
    (0..4).for_each(|n| slow.start_put(&harness.caller, format!("large{n}"), 5 * MIB, 60_000));
    assert!(harness.run_until(TIMEOUT_MS, || slow.running.get() == 0));
    harness.cluster.start(follower);
    slow.assert_efficient();
    harness.verify();
}

/// A shard's last entry is also too large for Raft's cache, so the new replica receives it from the WAL.
#[test]
#[ignore = "run by .ci/slow"]
fn snapshot_that_shares_its_link_with_large_values_is_sent_once() {
    let limits = StoreLimits { memtable_bytes: 4 * MIB, compression: Compression::None, ..StoreLimits::default() };
    let slow = Slow::new(4, WAN_DELAY_NS.into_inner(), limits);
    let harness = &slow.harness;
    let cluster = &slow.harness.cluster;
    (0..200).for_each(|n| slow.start_put(&harness.caller, format!("medium{n}"), 100_000, 60_000));
    slow.assert_efficient();
    let before_bytes = cluster.net.sent_bytes();
    harness.join();
    (0..4).for_each(|n| slow.start_put(&harness.caller, format!("large{n}"), 6 * MIB, 60_000));
    assert!(harness.run_until(TIMEOUT_MS, || slow.running.get() == 0));
    harness.settle();
    // The new node receives at most one copy of all data. A leader transfer may repeat one upload.
    let needed_bytes = (3 * 4 + 1) * 6 * MIB + slow.value_bytes.get();
    let sent_bytes = (cluster.net.sent_bytes() - before_bytes) as usize;
    assert!(slow.failed.get() == 0 && sent_bytes <= needed_bytes, "{sent_bytes} of {needed_bytes} bytes");
    harness.verify();
}
