//! Tests that a tree removes dead data when it is idle, and when scans skip it. Time is virtual, and counts are exact.

use crate::harness::{Replica, flush_point, table_files};
use crate::levels::tombstones;
use ringkv_storage::compaction::activity::Load;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::EngineOptions;
use ringkv_storage::key::NEVER_MS;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_storage::tree::{Direction, FlushPoint, KeyRange};
use ringkv_wire::ids::KeyspaceId;

const LATER_MS: u64 = 1 << 40;

fn new_replica() -> Replica {
    let compression = Compression::None;
    let bottommost_compression = Compression::None;
    let options =
        EngineOptions { table_bytes: 1 << 20, compression, bottommost_compression, ..EngineOptions::default() };
    Replica::with_options(FaultDisk::new(1), options)
}

fn key(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// Runs the compactions and measurements that are due, as a store does. Fails if they never end.
fn maintain(replica: &Replica) {
    for _ in 0..1_000 {
        if replica.tree.compactor().needs_compaction() {
            block_on(replica.tree.compact()).expect("no faults are injected");
        } else if replica.tree.compactor().needs_measurement() {
            block_on(replica.tree.compactor().measure_hidden_bytes());
        } else {
            return;
        }
    }
    panic!("the tree never becomes quiet");
}

/// Builds a compacted tree of 20,000 keys. `shape` returns the value size and the expiry of each.
fn compacted(shape: impl Fn(u64) -> (usize, u64)) -> Replica {
    let mut replica = new_replica();
    for number in 0..20_000 {
        let (bytes, expiry_ms) = shape(number);
        replica.write_with_expiry(1, &key(number), Some(&vec![7; bytes]), expiry_ms);
    }
    replica.flush_and_compact_fully();
    replica
}

/// Restarts the replica, so that only its files matter, and lets it be idle. Returns the bytes that it compacts.
fn restart_and_idle(replica: &mut Replica) -> u64 {
    replica.flush().expect("no faults are injected");
    replica.reopen(replica.disk.crash_power()).expect("must be intact");
    replica.tree.levels().set_load(Load::Idle);
    maintain(replica);
    replica.engine.stats().compacted_bytes
}

fn flush_at_time(replica: &Replica, log_time_ms: u64) {
    let at = FlushPoint { log_time_ms, ..flush_point(replica.tree.levels().flushed_index() + 1) };
    block_on(replica.tree.flush(at, Vec::new())).expect("no faults are injected");
}

#[test]
fn few_small_writes_that_hide_large_values_free_them() {
    // A value of 100 kB has a block of its own, and one of 3 kB shares its block.
    for (every, large_bytes, replacement) in
        [(1_000, 100_000, None), (1_000, 100_000, Some(&b"x"[..])), (50, 3_000, None)]
    {
        let mut replica = compacted(|number| (if number % every == 0 { large_bytes } else { 20 }, NEVER_MS));
        let before = replica.tree.levels().table_bytes();
        (0..20_000).step_by(every as usize).for_each(|number| replica.write(1, &key(number), replacement));
        restart_and_idle(&mut replica);
        let after = replica.tree.levels().table_bytes();
        assert!(after < before / 2, "{after} of {before} bytes are left with values of {large_bytes} bytes");
        replica.check();
    }
}

#[test]
fn single_deletes_never_rewrite_a_large_tree() {
    let mut replica = compacted(|_| (400, NEVER_MS));
    let bytes = replica.tree.levels().table_bytes();
    let files = table_files(&replica.disk);
    for round in 0..30 {
        [round, 19_999 - round].iter().for_each(|number| replica.write(1, &key(*number), None));
        assert!(restart_and_idle(&mut replica) < bytes / 100);
        assert!(!replica.tree.compactor().needs_full_compaction() && replica.tree.levels().run_count() <= 9);
    }
    assert!(files.iter().all(|file| table_files(&replica.disk).contains(file)));
    replica.check();
}

#[test]
fn partly_expired_tables_shrink_when_idle() {
    // 30% of the bytes, in 1% of the keys, have a short TTL. The others have a long one.
    let replica = compacted(|number| if number % 100 == 0 { (5_000, LATER_MS) } else { (100, 1_000 * LATER_MS) });
    let before = replica.tree.levels().table_bytes();
    assert!(
        replica.tree.estimator().has_values_expiring_by(LATER_MS)
            && !replica.tree.estimator().has_values_expiring_by(LATER_MS - 1)
    );
    flush_at_time(&replica, LATER_MS);
    assert!(!replica.tree.compactor().needs_compaction(), "a busy tree tolerates this share");
    replica.tree.levels().set_load(Load::Idle);
    maintain(&replica);
    assert!(
        replica.tree.levels().table_bytes() < before * 8 / 10,
        "{} of {before}",
        replica.tree.levels().table_bytes()
    );
}

#[test]
fn full_compaction_removes_even_one_expired_value() {
    let replica = compacted(|number| (20, if number == 7 { LATER_MS } else { NEVER_MS }));
    flush_at_time(&replica, LATER_MS);
    replica.tree.levels().set_load(Load::Idle);
    assert!(!replica.tree.compactor().needs_compaction());
    let files = table_files(&replica.disk);
    block_on(replica.tree.compact_fully()).expect("no faults are injected");
    assert_ne!(table_files(&replica.disk), files);
    assert_eq!(tombstones(&replica.disk), 0);
}

#[test]
fn flush_keeps_only_the_tombstones_that_may_hide_something() {
    let mut replica = new_replica();
    (0..10_000).for_each(|number| replica.write(1, &key(2 * number), Some(b"old")));
    replica.flush().expect("no faults are injected");
    (0..10_000).for_each(|number| replica.write(1, &key(2 * number + 1), None));
    (0..100).for_each(|number| replica.write(1, &key(2 * number), None));
    replica.flush().expect("no faults are injected");
    assert!((100..200).contains(&tombstones(&replica.disk)), "{}", tombstones(&replica.disk));
    replica.check();
}

/// Returns the first key of keyspace 2 in `direction`, and the number of dead entries before it. Then does the work
/// that the scan has made due.
fn first_key(replica: &mut Replica, direction: Direction) -> (Vec<u8>, u64) {
    let before = replica.engine.stats().skipped_entries;
    let first = block_on(replica.tree.reader().range(KeyRange::prefix(KeyspaceId(2), b""), direction).next());
    let skipped = replica.engine.stats().skipped_entries - before;
    if replica.tree.memtables().needs_flush_for_scans() {
        replica.flush().expect("no faults are injected");
    }
    maintain(replica);
    (first.expect("read failed").expect("a key is left").1.to_vec(), skipped)
}

#[test]
#[ignore = "run by .ci/slow"]
fn queue_pop_skips_a_bounded_number_of_entries() {
    for direction in [Direction::Forward, Direction::Reverse] {
        // The other keyspaces surround the queue, so that its keys fall into the range of an old table.
        let mut replica = compacted(|_| (100, NEVER_MS));
        replica.write(3, b"after the queue", Some(b""));
        let job = |number: u64| key(if direction == Direction::Forward { number } else { !number });
        (0..100).for_each(|number| replica.write(2, &job(number), Some(&[7; 100])));
        let mut pop = |number: u64| {
            replica.write(2, &job(number + 100), Some(&[7; 100]));
            let (first, skipped) = first_key(&mut replica, direction);
            assert_eq!(first, job(number));
            replica.write(2, &first, None);
            skipped
        };
        let skipped: Vec<u64> = (0..6_000).map(&mut pop).collect();
        let sum = |from: usize| skipped[from..from + 1_000].iter().sum::<u64>();
        assert!(sum(5_000) <= 2 * sum(0) && skipped.iter().all(|count| *count < 1_500), "{} {}", sum(0), sum(5_000));
    }
}

#[test]
fn scans_remove_tombstones_and_expired_values_from_tables() {
    for expires in [false, true] {
        let mut replica = new_replica();
        for number in 0..40_000 {
            let expiry_ms = if expires && number < 2_000 { LATER_MS } else { NEVER_MS };
            replica.write_with_expiry(2, &key(number), Some(b"value"), expiry_ms);
        }
        replica.flush().expect("no faults are injected");
        (0..2_000).filter(|_| !expires).for_each(|number| replica.write(2, &key(number), None));
        maintain(&replica);
        if expires {
            flush_at_time(&replica, LATER_MS)
        } else {
            replica.flush().expect("no faults are injected")
        }
        let skips: Vec<u64> = (0..200).map(|_| first_key(&mut replica, Direction::Forward).1).collect();
        assert!(skips[1] >= 1_990 && skips[199] == 0, "{skips:?}");
    }
}

#[test]
fn key_estimate_counts_an_overwritten_key_once_and_a_deleted_key_never() {
    let mut replica = compacted(|_| (20, NEVER_MS));
    let assert_near = |replica: &Replica, keys: u64| {
        let estimate = replica.tree.estimator().estimate_keys();
        assert!(estimate.abs_diff(keys) < keys / 20, "{estimate} is not near {keys}");
    };
    assert_near(&replica, 20_000);
    (0..4_000).for_each(|number| replica.write(1, &key(number), Some(b"new")));
    assert_near(&replica, 20_000);
    replica.flush().expect("no faults are injected");
    // Under heavy load, a table without tombstones is not measured.
    replica.tree.levels().set_load(Load::Idle);
    block_on(replica.tree.compactor().measure_hidden_bytes());
    assert_near(&replica, 20_000);
    (0..3_000).for_each(|number| replica.write(1, &key(number), None));
    assert_near(&replica, 17_000);
    replica.flush().expect("no faults are injected");
    (20_000..25_000).for_each(|number| replica.write(1, &key(number), Some(b"new")));
    assert_near(&replica, 22_000);
}
