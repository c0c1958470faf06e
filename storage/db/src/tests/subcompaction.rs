//! Tests of compactions that run on several threads.

use crate::{Compression, Db};

const KEYS: u32 = 600;

fn value(key: u32, pass: usize) -> Vec<u8> {
    let mut value = vec![pass as u8; 32 << 10];
    value[..4].copy_from_slice(&key.to_le_bytes());
    value
}

/// The result holds each key once, with its newest value, in non-overlapping tables.
#[test]
fn subcompactions_produce_one_sorted_run() {
    let dir = tempfile::tempdir().expect("temp dir");
    let open = || {
        let builder = Db::builder().memtable_bytes(24 << 20).compression(Compression::None);
        builder.cpus(5).open(dir.path()).expect("opened")
    };
    let db = open();
    let tree = db.tree("t").expect("open tree");
    for (pass, step) in [7, 11, 13].into_iter().enumerate() {
        // Each pass uses a different key order, so all runs overlap.
        for key in (0..KEYS).map(|n| n * step % KEYS) {
            tree.put(&key.to_be_bytes(), &value(key, pass)).expect("written");
        }
    }
    (0..KEYS).step_by(5).for_each(|key| tree.delete(&key.to_be_bytes()).expect("deleted"));
    db.flush().expect("flushed");
    db.wait_for_compaction().expect("compacted");
    let stats = db.stats();
    assert!(stats.tables > 1 && stats.runs_max == 1, "{stats:?}");
    drop((tree, db));
    let tree = open().tree("t").expect("open tree");
    let found: Vec<_> = tree.range(..).map(|entry| entry.expect("read")).collect();
    let left: Vec<u32> = (0..KEYS).filter(|key| key % 5 != 0).collect();
    assert_eq!(found.len(), left.len());
    for (key, (found, bytes)) in left.into_iter().zip(found) {
        assert!(found[..] == key.to_be_bytes() && bytes == value(key, 2), "key {key}");
    }
}
