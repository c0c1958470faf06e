//! Tests of the snapshot transfer that fills a new replica: its window, limits, convergence and restarts.

use crate::harness::{Harness, SHARD, Setup, TIMEOUT_MS};
use kvsim::world::net::LinkQuality;
use ringkv_shard::config::StoreLimits;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::{Command, SettingsChange};
use ringkv_wire::msg::snapshot::CHUNK_BYTES_MAX;
use std::cell::Cell;

const VALUE_BYTES: u64 = 16_000;
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

fn limits(wal_retention_bytes: u64) -> StoreLimits {
    StoreLimits {
        memtable_bytes: 128 << 10,
        table_bytes: 256 << 10,
        compression: Compression::None,
        segment_bytes: 128 << 10,
        wal_retention_bytes,
        scrub_bytes_per_s: 0,
        ..StoreLimits::default()
    }
}

impl Harness {
    /// Writes the large value number `n`. Consecutive numbers are far apart in key order.
    fn put_large(&self, n: u64) {
        let caller = self.caller.clone();
        let key = format!("large{}", n * 7919 % 10_007);
        assert!(self.run(async move { caller.put(&key, VALUE_BYTES as usize, 20_000).await }));
    }

    fn configure(&self, move_bytes_per_s: u64, paused: bool) {
        let move_bytes_per_s = Some(move_bytes_per_s);
        let paused = Some(paused);
        self.admin(Command::Configure(SettingsChange { move_bytes_per_s, paused, ..SettingsChange::default() }));
    }

    fn received(&self) -> u64 {
        self.counter("snapshot_bytes_received")
    }

    fn await_received(&self, bytes: u64) {
        assert!(self.run_until(TIMEOUT_MS, || self.received() >= bytes), "{} of {bytes} bytes", self.received());
    }
}

/// A cluster of 4 nodes in which the only data shard moves from a follower to the node that lacks it.
struct Move {
    harness: Harness,
    source: usize,
    target: usize,
    drained: NodeId,
    /// Number of large values written.
    values: Cell<u64>,
}

impl Move {
    fn prepare(bytes: u64, wal_retention_bytes: u64, bytes_per_s: u64) -> Move {
        let harness = Setup { nodes: 4, limits: limits(wal_retention_bytes), ..Setup::default() }.start();
        let values = bytes / VALUE_BYTES;
        (0..values).for_each(|n| harness.put_large(n));
        harness.configure(bytes_per_s, false);
        let source = harness.leader(SHARD);
        let id = |n: usize| NodeId(n as u32 + 1);
        let target = (0..4).find(|n| harness.shards_on(id(*n)).is_empty()).expect("a node has no replica");
        let drained = id((0..4).find(|n| ![source, target].contains(n)).expect("the shard has a follower"));
        Move { harness, source, target, drained, values: Cell::new(values) }
    }

    fn start(bytes: u64, wal_retention_bytes: u64, bytes_per_s: u64) -> Move {
        let prepared = Move::prepare(bytes, wal_retention_bytes, bytes_per_s);
        prepared.harness.admin(Command::Drain(prepared.drained));
        prepared
    }

    /// Writes a large value every `interval_ms` until `done` returns true.
    fn write_until(&self, interval_ms: u64, done: impl Fn() -> bool) {
        for _ in 0..3_000 {
            self.harness.put_large(self.values.replace(self.values.get() + 1));
            self.harness.sleep(interval_ms);
            if done() {
                return;
            }
        }
        panic!("the condition is false after 3,000 writes and {} received bytes", self.harness.received());
    }

    fn is_done(&self) -> bool {
        self.harness.shards_on(self.drained).is_empty()
    }

    /// Asserts that the move ends, and that the bytes sent are at most `percent` of the shard's data.
    fn verify(&self, percent: u64) {
        assert!(self.harness.run_until(TIMEOUT_MS, || self.is_done()), "the move must end");
        let sent = self.harness.counter("snapshot_bytes_sent");
        let data = self.values.get() * VALUE_BYTES;
        println!("sent {sent} bytes for {data} in {} rounds", self.harness.counter("snapshots_installed"));
        assert!((data / 2..=data * percent / 100).contains(&sent), "sent {sent} bytes for {data}");
        self.harness.verify();
        let paths = self.harness.cluster.nodes[self.target].disk().paths();
        assert!(!paths.iter().any(|path| path.ends_with(".received")), "{paths:?}");
    }
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn up_to_eight_chunks_are_in_flight() {
    let scene = Move::prepare(4 * MIB, 0, 0);
    let harness = &scene.harness;
    let nodes = &scene.harness.cluster.nodes;
    let distant = LinkQuality { delay_ns: (30_000_000, 30_000_000), stalls_per_10k: 0, ..LinkQuality::LAN };
    harness.cluster.net.set_quality(nodes[scene.source].machine, nodes[scene.target].machine, Some(distant));
    harness.admin(Command::Drain(scene.drained));
    let in_flight_max = Cell::new(0);
    harness.run_until(TIMEOUT_MS, || {
        in_flight_max.set(in_flight_max.get().max(harness.counter("snapshot_bytes_sent") - harness.received()));
        scene.is_done()
    });
    let chunks = in_flight_max.get().div_ceil(CHUNK_BYTES_MAX as u64);
    assert!((5..=8).contains(&chunks), "{chunks} chunks");
    scene.verify(115);
}

/// The leader's WAL still has the whole log, which would reach the new replica without any limit.
#[test]
#[ignore = "run by .ci/slow"]
fn low_rate_and_long_pause_interrupt_nothing() {
    let scene = Move::start(2 * MIB, 16 * MIB, 64 * KIB);
    let harness = &scene.harness;
    harness.await_received(1);
    let received_in = |ms| {
        let before = harness.received();
        harness.sleep(ms);
        harness.received() - before
    };
    let bytes = received_in(15_000);
    assert!((14 * 64 * KIB..=16 * 64 * KIB).contains(&bytes), "{bytes} bytes in 15 virtual seconds");
    harness.configure(64 * KIB, true);
    harness.sleep(500);
    assert_eq!((received_in(90_000), harness.applied(scene.target, SHARD)), (0, Some(0)));
    harness.configure(0, false);
    scene.verify(115);
    assert_eq!((harness.counter("snapshots_interrupted"), harness.counter("snapshots_sent")), (0, 1));
}

/// The WAL keeps at most 640 KiB. Clients write at about a third of the rate limit, and then faster than the limit.
#[test]
#[ignore = "run by .ci/long scripts"]
fn move_converges_under_continuous_writes() {
    for interval_ms in [90, 20] {
        let scene = Move::start(4 * MIB, 128 * KIB, 512 * KIB);
        scene.write_until(interval_ms, || scene.is_done());
        assert!(scene.harness.counter("snapshots_installed") >= 2);
        scene.verify(130);
    }
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn received_tables_survive_a_restart_of_either_side() {
    for restarts_target in [true, false] {
        let scene = Move::start(4 * MIB, 0, 512 * KIB);
        let harness = &scene.harness;
        let n = if restarts_target { scene.target } else { scene.source };
        harness.await_received(3 * MIB);
        harness.cluster.kill(n, true);
        harness.cluster.start(n);
        scene.verify(135);
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn move_keeps_its_source_across_a_leader_change() {
    let scene = Move::start(4 * MIB, 128 * KIB, 512 * KIB);
    let harness = &scene.harness;
    scene.write_until(90, || harness.received() >= 2 * MIB);
    harness.cluster.pause(scene.source, true);
    assert!(harness.run_until(TIMEOUT_MS, || harness.leader(SHARD) != scene.source));
    harness.cluster.pause(scene.source, false);
    scene.write_until(90, || scene.is_done());
    assert!(harness.counter("snapshots_installed") >= 2);
    scene.verify(130);
}

#[test]
#[ignore = "run by .ci/slow"]
fn move_starts_again_if_its_source_stays_down() {
    let scene = Move::start(2 * MIB, 0, 512 * KIB);
    scene.harness.await_received(MIB);
    scene.harness.cluster.kill(scene.source, true);
    assert!(scene.harness.run_until(TIMEOUT_MS, || scene.is_done()));
    scene.harness.cluster.start(scene.source);
    scene.verify(180);
}

#[test]
fn repair_leaves_a_source_that_fails_during_the_transfer() {
    let harness = Setup { limits: limits(0), ..Setup::default() }.start();
    (0..400).for_each(|n| harness.put_large(n));
    harness.sleep(2_000);
    let source = harness.leader(SHARD);
    let corrupt = (source + 1) % 3;
    harness.tables(corrupt).iter().for_each(|path| harness.corrupt_footer(corrupt, path));
    harness.restart(corrupt, false);
    assert!(harness.find_corruption(corrupt).is_some());
    harness.await_received(harness.received() + 1);
    harness.cluster.pause(source, true);
    harness.sleep(1_000);
    assert!(harness.find_corruption(corrupt).is_some(), "the transfer has ended before the fault");
    assert!(harness.poll(5_000, || harness.find_corruption(corrupt).is_none()));
}

/// A restarted node needs a snapshot of all 8 shards, while 2 moves to a new node are paused.
#[test]
#[ignore = "run by .ci/long scripts"]
fn transfers_alternate_and_paused_moves_do_not_block_a_voter() {
    let harness = Setup { shards: 8, limits: limits(0), ..Setup::default() }.start();
    (0..200).for_each(|n| harness.put_large(n));
    harness.configure(64 * KIB, false);
    let joined = harness.join();
    harness.await_received(64 * KIB);
    harness.configure(64 * KIB, true);
    harness.cluster.kill(0, false);
    // The WAL keeps as much for an absent voter as the tables hold.
    (200..400).cycle().take(1_000).for_each(|n| harness.put_large(n));
    harness.cluster.start(0);
    let shards = harness.shards_on(NodeId(1));
    let most = Cell::new(0);
    let has_caught_up = || {
        for view in harness.cluster.views().iter().filter(|view| [NodeId(1), joined].contains(&view.id.node)) {
            most.set(most.get().max(view.queues.snapshots));
        }
        shards.iter().all(|shard| harness.applied(0, *shard) >= harness.applied(1, *shard))
    };
    assert!(harness.run_until(TIMEOUT_MS, has_caught_up));
    assert!(harness.counter("snapshots_installed") >= 8);
    assert_eq!(most.get(), 2);
    harness.configure(0, false);
    harness.verify();
}

/// Two of five voters need snapshots of all shards. The first one to return takes the leaders' slots, and then dies.
#[test]
#[ignore = "run by .ci/slow"]
fn offers_to_a_failed_node_give_their_slots_to_another_voter() {
    let harness = Setup { nodes: 5, shards: 16, limits: limits(0), ..Setup::default() }.start();
    let name = harness.cluster.map().keyspaces[0].name.clone();
    harness.admin(Command::AlterKeyspace { name, replicas: 5, whole_pool: true });
    harness.settle();
    [0, 1].into_iter().for_each(|n| harness.cluster.kill(n, false));
    (0..200).for_each(|n| harness.put_large(n));
    harness.cluster.start(0);
    let has_full_sender =
        || harness.cluster.views().iter().any(|it| it.id.node > NodeId(2) && it.queues.snapshots == 2);
    assert!(harness.run_until(TIMEOUT_MS, has_full_sender));
    harness.cluster.kill(0, true);
    harness.cluster.start(1);
    let shards = harness.shards_on(NodeId(2));
    let has_caught_up = || shards.iter().all(|shard| harness.applied(1, *shard) >= harness.applied(2, *shard));
    // An offer expires only after 10 s.
    assert!(harness.run_until(8_000, has_caught_up));
    harness.cluster.start(0);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn receiving_stores_share_the_whole_rate_of_their_node() {
    const RATE: u64 = 256 * KIB;
    for shards in [1, 8] {
        let limits = StoreLimits { memtable_bytes: 32 << 10, ..limits(0) };
        let harness = Setup { nodes: 2, stores: 8, shards, limits, ..Setup::default() }.start();
        (0..256).for_each(|n| harness.put_large(n));
        harness.configure(RATE, true);
        let node = harness.join();
        harness.admin(Command::AlterKeyspace { name: "default".into(), replicas: 3, whole_pool: false });
        harness.configure(RATE, false);
        harness.wait_until("the moves run", || harness.cluster.map().receiving_stores(node) >= shards);
        harness.sleep(1_000);
        let before = harness.received();
        harness.sleep(4_000);
        let percent = (harness.received() - before) * 100 / (4 * RATE);
        assert!((80..=110).contains(&percent), "{shards} moves reach {percent}% of the rate");
        harness.cluster.clear();
    }
}
