//! Tests of `Visibility::restrict_keys`, which shrinks a tree's key set, for example after a shard split.

use crate::harness::{CachedLookup, Replica, get_cached, scan_all};
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::tree::{Direction, KeyRange};
use ringkv_wire::ids::KeyspaceId;

const K: KeyspaceId = KeyspaceId(1);

fn key(number: u32) -> Vec<u8> {
    format!("key{number:03}").into_bytes()
}

/// Keeps keys 0 to 49 and all other keyspaces.
fn is_retained(keyspace: KeyspaceId, name: &[u8]) -> bool {
    keyspace != K || name < &key(50)[..]
}

/// Returns the numbers of the visible keys, and asserts that gets, cached lookups and scans agree.
fn visible_keys(replica: &Replica) -> Vec<u32> {
    let all: Vec<u32> =
        (0..100).filter(|n| block_on(replica.tree.get(K, &key(*n))).expect("read failed").is_some()).collect();
    for number in 0..100 {
        match get_cached(&replica.tree, K, &key(number)) {
            CachedLookup::Found(_) => assert!(all.contains(&number)),
            CachedLookup::Absent => assert!(!all.contains(&number)),
            CachedLookup::NeedsIo => {}
        }
    }
    let scanned = scan_all(&replica.tree).expect("read failed").into_keys().filter(|(keyspace, _)| *keyspace == K);
    assert_eq!(
        scanned.map(|(_, name)| name.to_vec()).collect::<Vec<_>>(),
        all.iter().map(|n| key(*n)).collect::<Vec<_>>()
    );
    all
}

#[test]
fn restricted_keys_are_hidden_and_dropped_by_compaction() {
    let mut replica = Replica::new(FaultDisk::new(5));
    (0..80).for_each(|n| replica.write(1, &key(n), Some(&[n as u8; 400])));
    replica.flush().expect("no faults are injected");
    (60..100).for_each(|n| replica.write(1, &key(n), Some(b"newer, in memory")));
    assert_eq!(visible_keys(&replica).len(), 100);
    let mut before = replica.tree.reader().range(KeyRange::prefix(K, b"key"), Direction::Reverse);

    replica.tree.visibility().restrict_keys(is_retained);
    let lower: Vec<u32> = (0..50).collect();
    assert_eq!(visible_keys(&replica), lower);
    let first = block_on(before.next()).expect("read failed").expect("the iterator must not be empty");
    assert_eq!(first.1, key(99), "an earlier iterator must keep its view");
    drop(before);

    replica.flush().expect("no faults are injected");
    let bytes = replica.engine.stats().table_bytes;
    block_on(replica.tree.compact_fully()).expect("no faults are injected");
    assert_eq!(visible_keys(&replica), lower);
    let left = replica.engine.stats().table_bytes;
    assert!(left < bytes * 3 / 4, "{left} of {bytes} bytes are left");
    replica.reopen(replica.disk.crash_power()).expect("must be intact");
    assert_eq!(visible_keys(&replica), lower, "the dropped keys must not return after a restart");
}
