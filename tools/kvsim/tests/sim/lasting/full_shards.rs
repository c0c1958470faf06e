//! Strong shards on full disks: splits end, expired keys read as absent, dead data is freed, and replicas can leave.

use super::disk_space::VALUE_BYTES;
use super::problems;
use crate::harness::{Harness, KEYS, SHARD, Setup};
use kvsim::checker::SplitStage;
use kvsim::world::cluster::KEYSPACE;
use ringkv_session::{Call, Command, Completion};
use ringkv_shard::config::StoreLimits;
use ringkv_storage::disk::Disk;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_wire::msg::admin::{Command as Admin, SettingsChange};
use std::cell::Cell;
use std::rc::Rc;

const MIB: u64 = 1 << 20;
const RESERVE_BYTES: u64 = 4 * MIB;

/// Starts a cluster whose memtables could hold more than the reserve.
fn start(shards: usize) -> Harness {
    let harness = start_on_unlimited_disks(shards, MIB);
    leave_free(&harness, 100 * MIB);
    harness
}

fn start_on_unlimited_disks(shards: usize, table_bytes: u64) -> Harness {
    let limits = StoreLimits {
        memtable_bytes: 8 << 20,
        table_bytes,
        segment_bytes: MIB,
        disk_reserve_bytes: Some(RESERVE_BYTES),
        compression: Compression::None,
        scrub_bytes_per_s: 0,
        ..StoreLimits::default()
    };
    Setup { shards, limits, ..Setup::default() }.start()
}

fn leave_free(harness: &Harness, bytes: u64) {
    (0..3).for_each(|n| harness.disk(n).set_size(Some(harness.disk(n).used() + bytes)));
}

fn put(harness: &Harness, n: u64, ttl_ms: Option<u64>) {
    let key = format!("large{n:04}").into();
    let command = Command::Put { keyspace: KEYSPACE, key, value: vec![7; VALUE_BYTES].into() };
    let written = submit(harness, Call { ttl_ms, ..Call::new(command) });
    std::assert_matches!(written, Completion::Write(Ok(_)));
    harness.sleep(20);
}

fn submit(harness: &Harness, call: Call) -> Completion {
    let client = harness.caller.client.clone();
    harness.run(async move { client.submit(Call { timeout_ms: Some(5_000), ..call }).await })
}

fn exists(harness: &Harness, n: u64) -> bool {
    match submit(harness, Call::new(Command::Get { keyspace: KEYSPACE, key: format!("large{n:04}").into() })) {
        Completion::Get(Ok(value)) => value.is_some(),
        other => panic!("key {n}: {other:?}: {}", problems(harness)),
    }
}

fn delete(harness: &Harness, n: u64) {
    assert!(harness.delete(&format!("large{n:04}")), "key {n}: {}", problems(harness));
}

fn table_bytes(harness: &Harness, n: usize) -> u64 {
    harness.disk(n).used_by_prefix("store-0000/tables")
}

/// Waits until the tables of the first `nodes` take little more than `values`. Returns the least free space meanwhile.
#[track_caller]
fn wait_for_size(harness: &Harness, nodes: usize, values: u64, ms: u64) -> u64 {
    let least_bytes = Cell::new(u64::MAX);
    let is_freed = || {
        least_bytes.update(|bytes| bytes.min(harness.disk(0).free_bytes().expect("the disk has a size")));
        (0..nodes).all(|n| table_bytes(harness, n) < values * VALUE_BYTES as u64 * 11 / 10 + MIB / 2)
    };
    assert!(harness.poll(ms, is_freed), "{:?}", [0, 1, 2].map(|n| table_bytes(harness, n)));
    least_bytes.get()
}

/// Starts a split, and leaves `free_bytes` on all disks when the first store reaches `stage`.
fn split_and_fill(harness: &Harness, stage: SplitStage, free_bytes: u64) {
    let is_reached = Rc::new(Cell::new(false));
    let flag = is_reached.clone();
    harness.cluster.checker.watch_splits(Box::new(move |_, _, at| {
        flag.set(at == stage);
        at == stage
    }));
    let admin = harness.admin_of(0);
    harness.spawn(async move { admin.call(Admin::Split(SHARD)).await });
    assert!(harness.run_until(20_000, || is_reached.get()), "the split must reach {stage:?}");
    leave_free(harness, free_bytes);
}

fn sweep_split(free_bytes: u64, restarts: bool) {
    for (shards, stage) in [1, 4].into_iter().flat_map(|shards| SplitStage::ALL.map(|stage| (shards, stage))) {
        let harness = start(shards);
        (0..290).for_each(|n| put(&harness, n, None));
        split_and_fill(&harness, stage, free_bytes);
        (0..3).filter(|_| restarts).for_each(|n| harness.restart(n, false));
        for round in 0..3 {
            let is_served = (0..KEYS).all(|n| harness.get(n, 5_000));
            assert!(is_served, "{shards} shards, {stage:?}, round {round}: {}", problems(&harness));
            (0..8).for_each(|n| delete(&harness, 8 * round + n));
            harness.sleep(5_000);
        }
        assert!(harness.cluster.map().shard(SHARD).is_none(), "{shards} shards, {stage:?}: the split must end");
        harness.check_history();
    }
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn split_ends_if_the_disks_reach_their_reserve_at_any_stage() {
    sweep_split(RESERVE_BYTES / 2, false);
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn split_ends_if_another_program_fills_the_disks_at_any_stage() {
    sweep_split(0, false);
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn split_ends_if_the_disks_fill_and_all_nodes_restart_at_any_stage() {
    sweep_split(0, true);
}

/// Returns a cluster with one idle shard of 900 values, which is several times the reserve.
fn large_shard(ttl_ms: impl Fn(u64) -> Option<u64>) -> Harness {
    let harness = start(1);
    (0..900).for_each(|n| put(&harness, n, ttl_ms(n)));
    harness.sleep(50_000);
    harness
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn children_rewrite_their_tables_and_free_deleted_values_with_little_space() {
    for free_bytes in [RESERVE_BYTES, 0] {
        let harness = large_shard(|_| None);
        split_and_fill(&harness, SplitStage::Linked, free_bytes);
        let is_exhausted = || free_bytes > 0 && harness.disk(0).free_bytes() < Some(RESERVE_BYTES / 8);
        assert!(!harness.run_until(15_000, is_exhausted));
        (0..900).step_by(3).for_each(|n| delete(&harness, n));
        wait_for_size(&harness, 3, 600, 90_000);
        harness.check_digests();
        harness.check_history();
    }
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn deletes_free_space_in_a_shard_that_is_larger_than_the_free_space() {
    for (free_bytes, is_manual) in [(RESERVE_BYTES * 3 / 4, true), (RESERVE_BYTES * 3 / 4, false), (0, false)] {
        let harness = large_shard(|_| None);
        leave_free(&harness, free_bytes);
        harness.cluster.kill(2, false);
        (0..900).step_by(3).for_each(|n| delete(&harness, n));
        for admin in (0..2).filter(|_| is_manual).map(|n| harness.admin_of(n)) {
            assert_eq!(harness.run(async move { admin.call(Admin::Compact).await }), Ok(()));
        }
        let least_bytes = wait_for_size(&harness, 2, 600, if is_manual { 15_000 } else { 90_000 });
        assert!(free_bytes == 0 || least_bytes > 0);
        harness.restart(0, true);
        assert!((0..900).all(|n| exists(&harness, n) == (n % 3 > 0)));
        harness.check_digests();
        harness.check_history();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn idle_shard_frees_expired_values_on_full_disks_while_a_node_is_down() {
    let harness = large_shard(|n| (n % 2 == 0).then_some(80_000));
    leave_free(&harness, 0);
    harness.cluster.kill(2, false);
    (0..2).for_each(|n| harness.restart(n, false));
    wait_for_size(&harness, 2, 450, 120_000);
    assert!((0..900).all(|n| exists(&harness, n) == (n % 2 > 0)));
    harness.check_history();
}

/// Fills the disks under a shard whose usual tables exceed the reserve, and deletes a third of its values.
fn free_large_tables(is_written_on_small_disks: bool) {
    let harness = start_on_unlimited_disks(1, 4 * RESERVE_BYTES);
    if is_written_on_small_disks {
        leave_free(&harness, 100 * MIB);
    }
    // In this order, all flushes overlap, and a compaction merges them.
    (0..600).for_each(|n| put(&harness, n * 7 % 600, None));
    harness.sleep(50_000);
    leave_free(&harness, 100 * MIB);
    harness.sleep(20_000);
    leave_free(&harness, 0);
    (0..600).step_by(3).for_each(|n| delete(&harness, n));
    wait_for_size(&harness, 3, 400, 90_000);
    assert!((0..600).all(|n| exists(&harness, n) == (n % 3 > 0)));
    harness.check_history();
}

#[test]
#[ignore = "run by .ci/slow"]
fn table_size_lets_a_full_disk_free_deleted_values() {
    free_large_tables(true);
}

#[test]
#[ignore = "run by .ci/slow"]
fn table_size_of_a_larger_disk_is_reduced_before_the_disk_fills() {
    free_large_tables(false);
}

#[test]
#[ignore = "run by .ci/slow"]
fn table_size_below_one_value_causes_no_endless_rewrites() {
    let harness = start(1);
    let value = vec![7; 3 * MIB as usize].into();
    let written = submit(&harness, Call::new(Command::Put { keyspace: KEYSPACE, key: "huge".into(), value }));
    std::assert_matches!(written, Completion::Write(Ok(_)));
    harness.sleep(90_000);
    assert!(table_bytes(&harness, 0) > 3 * MIB);
    let compactions = harness.counter("compactions");
    harness.sleep(10_000);
    assert_eq!(harness.counter("compactions"), compactions);
}

/// Each read needs a log entry, and together they need more than the preallocated segments.
#[test]
#[ignore = "run by .ci/slow"]
fn newly_expired_keys_read_as_absent_on_disks_that_another_program_has_filled() {
    let harness = start(1);
    (0..290).for_each(|n| put(&harness, n, None));
    let key = |n: u64| format!("large{n:04}").into();
    for n in 1_000..1_800 {
        let command = Command::Put { keyspace: KEYSPACE, key: key(n), value: "lease".into() };
        let written = submit(&harness, Call { ttl_ms: Some(10_000 + (n - 1_000) * 20), ..Call::new(command) });
        assert!(matches!(written, Completion::Write(Ok(_))));
    }
    leave_free(&harness, 0);
    for n in 1_000..1_800 {
        assert!((0..1_000).any(|_| !harness.run_until(15, || false) && !exists(&harness, n)));
    }
    assert!(harness.counter("reads_awaiting_expiry") > 600);
    delete(&harness, 0);
    harness.check_history();
}

#[test]
#[ignore = "run by .ci/slow"]
fn paused_move_keeps_no_dead_data_on_a_full_disk() {
    let harness = large_shard(|_| None);
    harness.join();
    harness.admin(Admin::Drain(harness.cluster.nodes[0].id().unwrap()));
    assert!(harness.run_until(60_000, || table_bytes(&harness, 3) > MIB));
    harness.admin(Admin::Configure(SettingsChange { paused: Some(true), ..SettingsChange::default() }));
    leave_free(&harness, RESERVE_BYTES / 4);
    (0..900).step_by(3).for_each(|n| delete(&harness, n));
    wait_for_size(&harness, 3, 600, 90_000);
    assert_eq!(harness.applied(3, SHARD), Some(0), "the move must not have ended");
    harness.check_history();
}

#[test]
fn replica_leaves_nodes_that_have_no_space_for_its_first_flush() {
    let harness = start(1);
    (0..10).for_each(|n| put(&harness, n, None));
    assert!(table_bytes(&harness, 0) < VALUE_BYTES as u64);
    // Another program takes each byte that the stores free.
    (0..3).for_each(|n| harness.disk(n).set_size(Some(MIB)));
    harness.sleep(15_000);
    harness.join();
    assert!(harness.poll(30_000, || harness.applied(3, SHARD) > Some(KEYS)), "{}", problems(&harness));
    assert!((0..10).all(|n| exists(&harness, n)));
    harness.check_history();
}

#[test]
#[ignore = "run by .ci/slow"]
fn split_that_has_lost_its_ballast_ends_after_a_drop_or_with_new_space() {
    for drops in [false, true] {
        let harness = start(1);
        (0..290).for_each(|n| put(&harness, n, None));
        split_and_fill(&harness, SplitStage::ALL[0], 0);
        // Another program takes each byte that the stores free.
        (0..3).for_each(|n| harness.disk(n).set_size(Some(MIB)));
        harness.sleep(30_000);
        leave_free(&harness, 0);
        harness.sleep(10_000);
        assert!(!harness.get(0, 1_000), "the split must have stalled");
        if drops {
            harness.admin(Admin::DropKeyspace { name: "default".into(), id: None });
            wait_for_size(&harness, 3, 0, 30_000);
        } else {
            leave_free(&harness, RESERVE_BYTES);
            harness.read_all();
        }
        harness.wait_until("the split ends", || harness.cluster.map().shard(SHARD).is_none());
        harness.check_history();
    }
}
