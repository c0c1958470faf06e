//! Tests of value expiry (TTL), which follows the Raft log's time.

use crate::harness::{Replica, flush_point, log_time_ms, scan_all};
use bytes::Bytes;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::tree::FlushPoint;
use ringkv_wire::ids::KeyspaceId;

fn key(number: u64) -> Vec<u8> {
    format!("key{number:04}").into_bytes()
}

/// Writes `count` keys and compacts them into the last level. Key `n` expires at the log time of index `2000 + n`.
fn replica_with_expiring_keys(count: u64) -> Replica {
    let mut replica = Replica::new(FaultDisk::new(7));
    for number in 0..count {
        replica.write_with_expiry(1, &key(number), Some(b"for a while"), log_time_ms(2000 + number));
    }
    replica.flush_and_compact_fully();
    replica
}

#[test]
fn expiry_follows_log_time_for_gets_iterators_and_restarts() {
    let mut replica = replica_with_expiring_keys(10);
    let keyspace = KeyspaceId(1);
    let before = replica.tree.iter();
    replica.tree.visibility().set_log_time(log_time_ms(2005));
    let live_keys = |replica: &Replica| {
        (0..10)
            .filter(|n| block_on(replica.tree.get(keyspace, &key(*n))).expect("read failed").is_some())
            .collect::<Vec<_>>()
    };
    assert_eq!(live_keys(&replica), [6, 7, 8, 9]);
    assert_eq!(scan_all(&replica.tree).expect("read failed").len(), 4 + 1, "4 live keys and the session record");
    replica.tree.visibility().set_log_time(1);
    assert_eq!(live_keys(&replica), [6, 7, 8, 9], "log time must not go backward");
    let mut before = before;
    let mut count = 0;
    while block_on(before.next()).expect("read failed").is_some() {
        count += 1;
    }
    assert_eq!(count, 10 + 1, "an iterator must use the log time of its creation");
    let at = replica.tree.levels().flushed().expect("flushed");
    assert_eq!(at.log_time_ms, log_time_ms(10), "only a flush persists the log time");
    replica.reopen(replica.disk.crash_power()).expect("must be intact");
    assert_eq!(live_keys(&replica).len(), 10, "a restart must return to the persisted log time");
}

#[test]
fn expiry_does_not_resurrect_an_older_value() {
    let mut replica = Replica::new(FaultDisk::new(8));
    replica.write(1, b"k", Some(b"older"));
    replica.flush_and_compact_fully();
    replica.write_with_expiry(1, b"k", Some(b"newer"), log_time_ms(50));
    let is_expired =
        |replica: &Replica| block_on(replica.tree.get(KeyspaceId(1), b"k")).expect("read failed").is_none();
    assert!(!is_expired(&replica));
    replica.tree.visibility().set_log_time(log_time_ms(50));
    assert!(is_expired(&replica), "in the memtable");
    replica.flush().expect("no faults are injected");
    assert!(is_expired(&replica), "after the flush");
    block_on(replica.tree.compact_fully()).expect("no faults are injected");
    assert!(is_expired(&replica), "after the compaction");
}

#[test]
fn mostly_expired_last_level_table_is_compacted() {
    let replica = replica_with_expiring_keys(1000);
    assert!(!replica.tree.compactor().needs_compaction());
    let before = replica.engine.stats().table_bytes;
    let flush_at = |index: u64, writes: u64| {
        let at = FlushPoint { log_time_ms: log_time_ms(writes), ..flush_point(index) };
        block_on(replica.tree.flush(at, Vec::new())).expect("no faults are injected");
    };
    replica.tree.visibility().set_log_time(log_time_ms(3000));
    assert!(!replica.tree.compactor().needs_compaction(), "compaction must use the flushed log time");
    flush_at(1001, 2100);
    assert!(!replica.tree.compactor().needs_compaction(), "10% expired keys must not trigger a compaction");
    flush_at(1002, 3000);
    assert!(replica.tree.compactor().needs_compaction());
    let tables = replica.engine.stats().tables;
    for _ in (0..tables).take_while(|_| replica.tree.compactor().needs_compaction()) {
        block_on(replica.tree.compact()).expect("no faults are injected");
    }
    assert!(!replica.tree.compactor().needs_compaction(), "compaction must terminate");
    assert_eq!(scan_all(&replica.tree).expect("read failed").len(), 1, "only the session record may remain");
    let left = replica.engine.stats().table_bytes;
    assert!(left < before, "{left} of {before} bytes are left");
}

#[test]
fn in_place_overwrite_takes_the_new_expiry() {
    let replica = Replica::new(FaultDisk::new(9));
    let keyspace = KeyspaceId(1);
    let tree = &replica.tree;
    let value = |text: &'static str| Bytes::from_static(text.as_bytes());
    tree.put(1, keyspace, b"k", value("a long value, with room"));
    tree.put_with_expiry(2, keyspace, b"k", value("short"), 100);
    let got = || block_on(tree.get(keyspace, b"k")).expect("read failed").map(|found| (found.value, found.expiry_ms));
    assert_eq!(got(), Some((value("short"), 100)));
    tree.visibility().set_log_time(99);
    assert!(got().is_some());
    tree.visibility().set_log_time(100);
    assert_eq!(got(), None);
    tree.put(3, keyspace, b"k", value("stays"));
    assert_eq!(got(), Some((value("stays"), u64::MAX)));
}
