//! Tests that a flush splits its output at the boundaries of lower-level tables, which keeps compactions small.

use crate::harness::SYSTEM_KEYSPACE;
use crate::levels::{KEYS, base, key, tree_record};
use ringkv_storage::manifest::TableEntry;

#[test]
fn flush_output_is_split_at_lower_level_table_boundaries() {
    let mut replica = base().fork(1);
    let below = tree_record(&replica.disk).tables;
    assert!(below.len() > 8 && below.iter().all(|table| table.level == 6), "{} tables", below.len());
    for n in 0..KEYS {
        replica.write(1, &key(n), Some(&[n; 700]));
    }
    replica.flush().expect("flush failed");
    let record = tree_record(&replica.disk);
    let outputs: Vec<&TableEntry> = record.tables.iter().filter(|table| table.level == 0).collect();
    assert!(outputs.len() >= below.len(), "{} flushed tables above {} tables", outputs.len(), below.len());
    for output in outputs {
        for boundary in below.iter().map(|table| table.bounds.smallest()) {
            let crosses = output.bounds.smallest() < boundary && boundary <= output.bounds.largest();
            assert!(!crosses, "{:?} crosses {boundary:?}", output.bounds);
        }
    }
}

/// Every flush writes the session table, which sorts before all user keys. It must not widen compactions to all tables.
#[test]
fn system_keyspace_gets_its_own_table_so_compactions_stay_small() {
    let mut replica = base().fork(2);
    let before = tree_record(&replica.disk).tables;
    replica.write(1, &key(KEYS - 1), Some(b"small"));
    replica.flush().expect("flush failed");
    let sealed = tree_record(&replica.disk).tables;
    let sealed: Vec<_> = sealed.iter().filter(|t| t.level == 0 && t.bounds.smallest().0 == SYSTEM_KEYSPACE).collect();
    assert_eq!(sealed.iter().map(|table| table.bounds.largest().0).collect::<Vec<_>>(), [SYSTEM_KEYSPACE]);
    replica.compact_while_due();
    let after = tree_record(&replica.disk).tables;
    let untouched = before.iter().filter(|table| after.iter().any(|now| now.file == table.file)).count();
    assert!(
        untouched + 2 >= before.len() && untouched > 8,
        "only {untouched} of {} tables are untouched",
        before.len()
    );
    replica.check();
}
