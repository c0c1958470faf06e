//! Flushes are cut where the tables below begin, so that merges stay small.

use crate::harness::SYSTEM_KEYSPACE;
use crate::levels::{KEYS, base, key, tree_record};
use ringkv_storage::disk::fault::block_on;
use ringkv_storage::manifest::TableEntry;

/// Also the first flush above a tree that has just grown so large that a level between comes into use: nothing is there yet.
#[test]
fn flush_output_is_split_at_lower_level_table_boundaries() {
    let mut replica = base().fork(1);
    let below = tree_record(&replica.disk).tables;
    assert!(below.len() > 8 && below.iter().all(|table| table.level == 6), "{} tables", below.len());
    for n in 0..KEYS {
        replica.write(1, &key(n), Some(&[n; 700]));
    }
    replica.flush().expect("flushes");
    let record = tree_record(&replica.disk);
    let outputs: Vec<&TableEntry> = record.tables.iter().filter(|table| table.level == 0).collect();
    assert!(outputs.len() >= below.len(), "{} pieces above {} tables", outputs.len(), below.len());
    for output in outputs {
        for boundary in below.iter().map(|table| table.bounds.smallest()) {
            let crosses = output.bounds.smallest() < boundary && boundary <= output.bounds.largest();
            assert!(!crosses, "{:?} lies across {boundary:?}", output.bounds);
        }
    }
}

/// Each flush seals the session table in front of all keys: that must not make each merge one of everything.
#[test]
fn system_keyspace_gets_its_own_table_so_compactions_stay_small() {
    let mut replica = base().fork(2);
    let before = tree_record(&replica.disk).tables;
    replica.write(1, &key(KEYS - 1), Some(b"small"));
    replica.flush().expect("flushes");
    let sealed = tree_record(&replica.disk).tables;
    let sealed: Vec<_> = sealed.iter().filter(|t| t.level == 0 && t.bounds.smallest().0 == SYSTEM_KEYSPACE).collect();
    assert_eq!(sealed.iter().map(|table| table.bounds.largest().0).collect::<Vec<_>>(), [SYSTEM_KEYSPACE]);
    while replica.tree.needs_compaction() {
        block_on(replica.tree.compact()).expect("compactions");
    }
    let after = tree_record(&replica.disk).tables;
    let untouched = before.iter().filter(|table| after.iter().any(|now| now.file == table.file)).count();
    assert!(untouched + 2 >= before.len() && untouched > 8, "{untouched} of {} tables stayed", before.len());
    replica.check();
}
