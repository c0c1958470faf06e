//! Scripted tests of read snapshots. The checker compares every pin and every row with the model.

use crate::canaries::api::queries::IgnoresExpiredHolds;
use crate::harness::{CALL_MS, Harness, KEYS, MS, SHARD, Setup};
use kvsim::faults::lasting::{Direction, LastingFault};
use kvsim::workload::snapshot::{LEASE, SnapshotReader};
use kvsim::workload::stale_read_probe::key_per_shard;
use kvsim::world::flaw::{always, flawed_runner};
use kvsim::world::net::{EventSink, PacketFilter};
use kvsim::world::rng::{SimRng, Stream};
use ringkv_session::scan::ScanSpec;
use ringkv_session::snapshot::{PinLevel, RENEW_INTERVAL, SnapshotFailure, SnapshotHandle};
use ringkv_session::{Call, Command, Error, KeyRange, ShardId};
use ringkv_shard::config::StoreLimits;
use ringkv_wire::msg::admin::Command as AdminCommand;
use ringkv_wire::msg::pin::{FIRST_LEASE_MS, HOLD_MS, PinRequest, PinStep, Refusal};
use ringkv_wire::store_status::PinUse;
use std::cell::Cell;

const OTHER: ShardId = ShardId::new(1, 1);

/// Returns a cluster whose memtables have room for all keys.
fn setup(shards: usize) -> Setup {
    let limits = StoreLimits { memtable_bytes: 128 << 10, segment_bytes: 2 << 20, ..StoreLimits::default() };
    Setup { shards, limits, ..Setup::default() }
}

fn is_step(call: &Call, shard: ShardId, step: PinStep) -> bool {
    let Command::Query(query) = &call.command else { return false };
    query.shard == shard && PinRequest::decode(query.payload.clone()).is_ok_and(|request| request.step == step)
}

impl Harness {
    fn snapshot_reader(&self) -> SnapshotReader {
        SnapshotReader::new(self.caller.clone(), SimRng::new(self.cluster.exec.now_ns(), Stream::Client, 0))
    }

    fn try_pin(&self, level: PinLevel) -> Result<SnapshotHandle, Error> {
        let reader = self.snapshot_reader();
        self.run(async move { reader.take(level, async |_| ()).await })
    }

    /// Takes pins, and renews them until the end of the test.
    fn pin(&self, level: PinLevel) -> SnapshotHandle {
        let handle = self.try_pin(level).expect("the cluster must take the pins");
        let reader = self.snapshot_reader();
        let exec = self.cluster.exec.clone();
        let renewals = handle.renewals();
        self.cluster.exec.spawn(self.caller.client.host().group(), async move {
            loop {
                reader.run_all(renewals.clone()).await;
                exec.sleep(RENEW_INTERVAL.as_nanos() as u64).await;
            }
        });
        handle
    }

    fn pin_failure(&self, level: PinLevel) -> SnapshotFailure {
        match self.try_pin(level) {
            Err(Error::Snapshot(failure)) => *failure,
            other => panic!("{other:?}"),
        }
    }

    fn pinned_rows(&self, handle: &SnapshotHandle) -> Result<u64, Error> {
        let reader = self.snapshot_reader();
        let handle = handle.clone();
        self.run(async move { Ok(reader.scan(&handle, ScanSpec::new(KeyRange::prefix("k"))).await?.len() as u64) })
    }

    fn run_calls(&self, calls: Vec<Call>) {
        let reader = self.snapshot_reader();
        self.run(async move { reader.run_all(calls).await });
    }

    fn pin_use(&self) -> Vec<PinUse> {
        self.survey().replies.values().flatten().map(|status| status.pins).collect()
    }

    fn has_hold(&self) -> bool {
        self.cluster.views().iter().any(|view| view.queues.holds > 0)
    }

    /// Puts a key every 50 ms until the end of the test, so that a hold that ends early fails its round.
    fn keep_writing(&self) {
        let caller = self.caller.clone();
        self.spawn(async move {
            loop {
                assert!(caller.put("k0", 10, CALL_MS).await, "a hold must not fail a write");
                caller.client.host().exec().sleep(50 * MS).await;
            }
        });
    }

    /// Overwrites all keys, and compacts the tables of all nodes.
    fn replace_tables(&self) {
        self.write_all();
        for admin in (0..3).map(|n| self.admin_of(n)) {
            assert_eq!(self.run(async move { admin.call(AdminCommand::Compact).await }), Ok(()));
        }
        self.sleep(3_000);
    }
}

fn assert_one_entry_per_shard(nodes: usize, shards: usize) {
    let harness = Setup { nodes, has_meta_group: false, ..setup(shards) }.start();
    harness.write_all();
    harness.sleep(2_000);
    let entries = || harness.serving_shards().iter().map(|&it| harness.cluster.checker.last_applied(it)).sum::<u64>();
    let before = (entries(), harness.counter("flushes"));
    let handle = harness.pin(PinLevel::Snapshot);
    assert_eq!((entries() - shards as u64, harness.counter("flushes")), before);
    harness.write_all();
    assert_eq!(harness.pinned_rows(&handle), Ok(KEYS));
    // A snapshot needs only a majority, so a follower behind a stalled link takes its pins later.
    harness.wait_until("all replicas have pins", || harness.counter("pins_taken") >= 3 * shards as u64);
    assert_eq!(["pins_taken", "holds_expired"].map(|name| harness.counter(name)), [3 * shards as u64, 0]);
    harness.check_history();
}

#[test]
fn snapshot_costs_one_entry_per_shard_and_no_flush() {
    assert_one_entry_per_shard(3, 8);
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn snapshot_of_1024_shards_costs_one_entry_per_shard_and_no_flush() {
    assert_one_entry_per_shard(16, 1_024);
}

#[test]
fn fifth_frozen_memtable_makes_a_flush_due() {
    let harness = Setup { has_meta_group: false, ..setup(1) }.start();
    for _ in 0..5 {
        assert_eq!(harness.counter("flushes"), 0);
        assert!(harness.put("k0", 10));
        harness.pin(PinLevel::Snapshot);
        harness.sleep(1_200);
    }
    assert_eq!(harness.counter("flushes"), 3);
    harness.check_history();
}

#[test]
fn snapshot_survives_a_killed_leader_a_move_and_a_split() {
    let harness = setup(2).start();
    harness.replace_tables();
    harness.write_all();
    let handle = harness.pin(PinLevel::Snapshot);
    let leader = harness.leader(SHARD);
    harness.cluster.kill(leader, true);
    assert_eq!(harness.pinned_rows(&handle), Ok(KEYS));
    harness.cluster.start(leader);
    harness.write_all();

    let mut of_drained = handle.clone();
    let store = handle.shards[0].stores[1];
    of_drained.shards.iter_mut().for_each(|pinned| pinned.stores = vec![store]);
    harness.join();
    harness.admin(AdminCommand::Drain(store.node));
    harness.wait_until("the node is drained", || harness.shards_on(store.node).is_empty());
    harness.split(SHARD);
    harness.write_all();
    assert!(harness.shard_view(harness.machine(store.node), OTHER).is_none());
    let of_children = harness.pin(PinLevel::Snapshot);
    for handle in [&of_drained, &handle, &of_children] {
        assert_eq!(harness.pinned_rows(handle), Ok(KEYS));
    }
    harness.run_calls([handle.releases(None), of_children.releases(None)].concat());
    harness.verify();
}

#[test]
fn abandoned_snapshot_frees_its_memory_and_its_tables() {
    let harness = setup(1).start();
    harness.replace_tables();
    harness.write_all();
    let handle = harness.try_pin(PinLevel::Snapshot).unwrap();
    let tables = harness.tables(0);
    harness.replace_tables();
    let kept = harness.pin_use();
    assert!(kept.iter().all(|it| it.count == 1 && it.memory_bytes > 40_000 && it.disk_bytes > 0), "{kept:?}");
    assert_eq!(harness.pinned_rows(&handle), Ok(KEYS));
    let old_files = || harness.tables(0).iter().filter(|path| tables.contains(path)).count();
    let before = old_files();
    harness.sleep(LEASE.as_millis() as u64);
    assert_eq!(harness.pin_use(), [PinUse::default(); 3]);
    assert!(old_files() < before);
    assert_eq!(harness.pinned_rows(&handle), Err(Error::SnapshotLost { shard: SHARD }));
    harness.verify();
}

#[test]
fn full_disk_ends_a_snapshot_but_allows_a_shard_pin() {
    let harness = setup(1).start();
    harness.replace_tables();
    let handle = harness.pin(PinLevel::Snapshot);
    harness.replace_tables();
    (0..3).for_each(|n| harness.disk(n).set_size(Some(harness.disk(n).used())));
    harness.wait_until("the pins are dropped", || harness.counter("pins_evicted") == 3);
    assert_eq!(harness.pinned_rows(&handle), Err(Error::SnapshotLost { shard: SHARD }));
    assert_eq!(harness.pin_failure(PinLevel::Snapshot).cause, Error::PinRefused(Refusal::NoSpace));
    assert_eq!(harness.pinned_rows(&harness.pin(PinLevel::Shard)), Ok(KEYS));
    harness.check_history();
}

#[test]
fn pin_is_lost_once_all_its_stores_have_restarted() {
    let harness = setup(1).start();
    let handle = harness.pin(PinLevel::Snapshot);
    harness.replace_tables();
    for n in 0..3 {
        assert_eq!(harness.pinned_rows(&handle), Ok(KEYS));
        harness.restart(n, false);
    }
    assert_eq!(harness.pinned_rows(&handle), Err(Error::SnapshotLost { shard: SHARD }));
    harness.verify();
}

#[test]
fn client_that_dies_during_a_hold_blocks_writes_for_one_lease() {
    let harness = setup(1).start();
    let cluster = &harness.cluster;
    let reader = harness.snapshot_reader();
    let group = cluster.exec.new_group();
    cluster.exec.spawn(group, async move { _ = reader.take(PinLevel::Snapshot, async |_| ()).await });
    assert!(harness.run_until(CALL_MS, || harness.counter("holds") == 1));
    cluster.exec.kill(group);
    assert!(harness.get(0, 100), "reads go on");
    assert!(harness.put_with_timeout("k0", 10, HOLD_MS + 200));
    assert_eq!(["writes_held", "holds_expired"].map(|name| harness.counter(name)), [1, 1]);

    let reader = harness.snapshot_reader();
    let retry = async move { _ = reader.take(PinLevel::Snapshot, async |_| ()).await };
    cluster.exec.spawn(cluster.exec.new_group(), retry);
    harness.sleep(500);
    assert_eq!(harness.counter("holds"), 2, "one dead client must not delay the next snapshot");
    harness.sleep(2 * u64::from(FIRST_LEASE_MS));
    assert_eq!(harness.pin_use(), [PinUse::default(); 3]);
    harness.verify();
}

#[test]
fn hold_of_a_lost_client_ends_soon_although_all_disks_have_stalled() {
    for (fate, limit_ms) in [("killed", 100), ("paused", 1_100), ("partitioned", 1_100)] {
        let harness = setup(1).start();
        let cluster = &harness.cluster;
        let machine = cluster.net.add_machine();
        let caller = harness.new_caller(machine);
        let group = caller.client.host().group();
        harness.keep_writing();
        for n in 0..3 {
            harness.spawn(LastingFault::HungDisk.inject(cluster.clone(), n, cluster.exec.now_ns() + 3_000 * MS));
        }
        harness.sleep(2_000);
        let reader = SnapshotReader::new(caller, SimRng::new(1, Stream::Client, 1));
        cluster.exec.spawn(group, async move { _ = reader.take(PinLevel::Snapshot, async |_| ()).await });
        assert!(harness.run_until(500, || harness.counter("holds") == 1), "the hold must begin during the stall");
        harness.sleep(300);
        assert!(harness.has_hold());
        match fate {
            "partitioned" => harness.cut(machine, 0..3, true),
            _ => cluster.exec.kill(group),
        }
        if fate == "killed" {
            cluster.net.process_died(group, false);
        }
        harness.sleep(limit_ms);
        assert!(!harness.has_hold(), "the hold has outlasted its {fate} client");
        assert!(harness.put_with_timeout("k1", 10, 2_000));
        harness.check_history();
    }
}

#[test]
fn clients_that_renew_and_retake_holds_for_ever_pause_writes_for_a_tenth_of_the_time() {
    let harness = setup(1).start();
    harness.keep_writing();
    let never_resume = async |call: &Call| {
        if is_step(call, SHARD, PinStep::Resume) {
            std::future::pending::<()>().await;
        }
    };
    let is_held = Vec::from_iter((0..260).map(|_| {
        let reader = harness.snapshot_reader().timeout_ms(50);
        harness.spawn(async move { reader.take(PinLevel::Snapshot, never_resume).await });
        harness.sleep(100);
        harness.has_hold()
    }));
    // The first hold uses up the initial credit.
    let (first, later) = is_held.split_at(60);
    let [first, later] = [first, later].map(|steps| steps.iter().filter(|&&it| it).count());
    assert!((35..=45).contains(&first) && (5..=25).contains(&later), "{first} of 60, and then {later} of 200");
    harness.check_history();
}

/// The hold of one shard expires. A put goes to that shard, and then one to the other shard, which is cut last.
fn write_between_the_cuts(setup: Setup) {
    let harness = setup.start();
    let reader = harness.snapshot_reader().without_hold_renewals();
    let caller = harness.caller.clone();
    let keys = key_per_shard(&harness.cluster.map(), "p");
    let is_first = Cell::new(true);
    let delay = async move |call: &Call| {
        if is_step(call, OTHER, PinStep::Hold) && is_first.take() {
            caller.client.host().exec().sleep(100 * MS).await;
            for key in keys.values() {
                assert!(caller.put(key, 10, CALL_MS).await);
            }
        }
    };
    let taken = harness.run(async move { reader.take(PinLevel::Snapshot, delay).await });
    assert_eq!(harness.counter("holds_expired"), 1);
    assert!(taken.is_err() || harness.counter("holds") == 4, "the first round must fail");
    harness.check_history();
}

#[test]
fn slow_clients_need_one_round_and_do_not_keep_out_each_other() {
    let harness = setup(1).start();
    harness.keep_writing();
    for (renews, delay_ms) in [(true, 2_500), (false, 400), (true, 900)] {
        let exec = harness.cluster.exec.clone();
        let delay = async move |call: &Call| {
            if is_step(call, SHARD, PinStep::Resume) {
                exec.sleep(delay_ms * MS).await;
            }
        };
        let reader = harness.snapshot_reader().timeout_ms(10_000);
        let reader = if renews { reader } else { reader.without_hold_renewals() };
        harness.run(async move { reader.take(PinLevel::Snapshot, delay).await }).unwrap();
    }
    assert_eq!(["holds", "holds_expired"].map(|name| harness.counter(name)), [3, 0]);
    harness.check_history();
}

/// Takes a slow snapshot `lead_ms` before `cause` would change the leader. The snapshot must need only one round.
fn hold_during_a_transfer(nodes: usize, lead_ms: u64, cause: impl Fn(&Harness)) {
    let [unheld, held] = [(); 2].map(|()| Setup { nodes, ..setup(1) }.start());
    cause(&unheld);
    cause(&held);
    let leader = held.leader(SHARD);
    // Both clusters run alike, so the first shows when the second will transfer its leadership.
    unheld.wait_until("the leader changes", || unheld.leader(SHARD) != leader);
    let transfer_in_ms = (unheld.cluster.exec.now_ns() - held.cluster.exec.now_ns()) / MS;
    held.sleep(transfer_in_ms.checked_sub(lead_ms).expect("the hold must begin before the transfer"));
    let exec = held.cluster.exec.clone();
    let delay =
        async move |call: &Call| exec.sleep(u64::from(is_step(call, SHARD, PinStep::Resume)) * 1_500 * MS).await;
    let reader = held.snapshot_reader();
    held.run(async move { reader.take(PinLevel::Snapshot, delay).await }).expect("the snapshot must succeed");
    assert_eq!(held.counter("holds"), 1);
    held.wait_until("the leader changes", || held.leader(SHARD) == unheld.leader(SHARD));
}

#[test]
fn leader_balancing_waits_for_the_end_of_a_hold() {
    hold_during_a_transfer(3, 500, |harness| {
        let preferred = harness.leader(SHARD);
        harness.cluster.kill(preferred, false);
        harness.write_all();
        harness.cluster.start(preferred);
    });
}

#[test]
fn leader_of_a_draining_node_waits_for_the_end_of_a_hold() {
    // An earlier hold would delay the joint configuration, which precedes the transfer.
    hold_during_a_transfer(4, 20, |harness| {
        harness.write_all();
        let leader = harness.view(harness.leader(SHARD)).unwrap().id.node;
        harness.admin(AdminCommand::Drain(leader));
    });
}

#[test]
fn expired_hold_fails_its_round() {
    write_between_the_cuts(setup(2));
}

#[test]
#[should_panic(expected = "of no single instant")]
fn canary_that_ignores_an_expired_hold_is_caught() {
    write_between_the_cuts(Setup { runner: flawed_runner(always(|| IgnoresExpiredHolds)), ..setup(2) });
}

#[test]
fn failed_probe_pauses_no_write_and_abandoned_pins_give_way() {
    let harness = setup(2).start();
    for _ in 0..8 {
        let handle = harness.try_pin(PinLevel::Snapshot).unwrap();
        harness.run_calls(handle.releases(Some(SHARD)));
        // The client of a backup dies with a long lease.
        let mut renewals = handle.renewals();
        for call in &mut renewals {
            let Command::StoreQuery(call) = &mut call.command else { unreachable!() };
            let request = PinRequest::decode(call.query.payload.clone()).unwrap();
            call.query.payload = PinRequest { step: PinStep::Renew { lease_ms: 3_600_000 }, ..request }.encode();
        }
        harness.run_calls(renewals);
    }
    let expected = SnapshotFailure { shard: OTHER, in_probe: true, cause: Error::PinRefused(Refusal::TooMany) };
    assert_eq!((harness.pin_failure(PinLevel::Snapshot), harness.counter("holds")), (expected, 16));
    assert_eq!(harness.pinned_rows(&harness.pin(PinLevel::Shard)), Ok(KEYS));
    harness.sleep(30_000);
    assert_eq!(harness.pinned_rows(&harness.pin(PinLevel::Snapshot)), Ok(KEYS));
    assert!(harness.counter("pins_evicted") > 0);
    harness.check_history();
}

/// Bug: a leader that could not commit passed the probe, so the holds of all other shards lasted 4 s.
#[test]
fn leader_that_cannot_commit_fails_the_probe() {
    let lost_appends = LastingFault::Filter(Direction::In, PacketFilter::Above(1_400));
    // A hung disk shows without a write, but small entries pass the filter.
    for (fault, needs_write) in [(LastingFault::HungDisk, false), (lost_appends, true)] {
        let harness = Setup { nodes: 5, ..setup(1) }.start();
        let cluster = &harness.cluster;
        let leader = harness.leader(SHARD);
        for n in (0..5).filter(|&n| n != leader && harness.shard_view(n, SHARD).is_some()) {
            harness.spawn(fault.inject(cluster.clone(), n, cluster.exec.now_ns() + 300_000 * MS));
        }
        harness.sleep(1);
        assert!(!needs_write || !harness.put_with_timeout("k0", 3_000, 500));
        harness.sleep(15_000);
        assert_eq!(harness.leader(SHARD), leader, "{fault:?}");
        let failure = harness.pin_failure(PinLevel::Snapshot);
        assert!(failure.in_probe, "{fault:?}: {failure:?}");
        assert_eq!(harness.counter("holds"), 0, "{fault:?}");
    }
}

#[test]
fn shard_pin_takes_only_tables_while_snapshots_fill_the_memory() {
    let harness = setup(1).start();
    for _ in 0..2 {
        harness.fill(1_200);
        harness.pin(PinLevel::Snapshot);
        harness.replace_tables();
    }
    let memory_bytes = || harness.pin_use().iter().map(|it| it.memory_bytes).sum::<u64>();
    let before = memory_bytes();
    harness.write_all();
    let handle = harness.pin(PinLevel::Shard);
    harness.replace_tables();
    assert_eq!((harness.pinned_rows(&handle), memory_bytes()), (Ok(KEYS), before));
    harness.check_history();
}

#[test]
fn snapshots_that_fill_the_memory_neither_keep_out_a_new_one_nor_give_way_to_it() {
    let harness = setup(1).start();
    let handles = [(); 6].map(|()| {
        harness.fill(1_200);
        let handle = harness.pin(PinLevel::Snapshot);
        assert_eq!(harness.pinned_rows(&handle), Ok(KEYS));
        harness.replace_tables();
        handle
    });
    assert!(harness.counter("pins_evicted") > 0);
    assert!(handles[..2].iter().all(|handle| harness.pinned_rows(handle) == Ok(KEYS)));
    harness.check_history();
}

#[test]
fn stale_pin_reads_the_most_advanced_replica_without_a_leader() {
    let harness = setup(1).start();
    let leader = harness.leader(SHARD);
    let behind = harness.follower();
    harness.cut(harness.cluster.nodes[behind].machine, 0..3, true);
    assert!(harness.put("k-new", 10));
    harness.sleep(1_000);
    harness.cluster.kill(leader, true);
    assert!(harness.pin_failure(PinLevel::Snapshot).in_probe);
    assert_eq!((harness.pin_failure(PinLevel::Shard).shard, harness.counter("holds")), (SHARD, 0));
    assert_eq!(harness.pinned_rows(&harness.pin(PinLevel::Stale)), Ok(KEYS + 1));
    assert_eq!((harness.counter("pins_taken"), harness.view(behind).unwrap().queues.pins), (2, 0));
    harness.check_history();
}
