//! Tests in which the table indexes and filters exceed their memory budget.

use ringkv_db::{Db, Tree};
use ringkv_testbed::wait_for;
use std::thread::sleep;
use std::time::Duration;

const KEYS: u64 = 900_000;
const CACHE_BYTES: usize = 1 << 20;
/// Indexes and filters may use 87.5% of the cache.
const METADATA_BUDGET_BYTES: u64 = (CACHE_BYTES - CACHE_BYTES / 8) as u64;

fn open(dir: &tempfile::TempDir, cache_bytes: usize) -> Db {
    Db::builder()
        .memtable_bytes(8 << 20)
        .cache_bytes(cache_bytes)
        .block_bytes(512)
        .direct_io(true)
        .open(dir.path())
        .unwrap()
}

fn key(n: u64) -> [u8; 8] {
    n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()
}

/// Checks single gets, gets of absent keys, batched gets, and seeks in both directions.
fn check(tree: &Tree, written: u64) {
    let sample = |n: u64| n * 997 % written;
    for n in (0..300).map(sample) {
        assert_eq!(tree.get(&key(n)).unwrap().as_deref(), Some(&n.to_le_bytes()[..]), "key {n}");
        assert_eq!(tree.get(&key(written + n)).unwrap(), None, "key {n} was not written");
    }
    let keys: Vec<_> = (1000..2000).map(sample).map(key).collect();
    let got = tree.get_many(&keys).unwrap();
    assert!((1000..2000).map(sample).zip(&got).all(|(n, got)| got.as_deref() == Some(&n.to_le_bytes()[..])));
    for n in (0..20).map(sample) {
        let up = tree.range(&key(n)[..]..).next().unwrap().unwrap();
        let down = tree.range(..=&key(n)[..]).reverse().next().unwrap().unwrap();
        assert_eq!((&up.0[..], &down.0[..]), (&key(n)[..], &key(n)[..]));
    }
}

fn wait_until_the_budget_is_used(db: &Db) {
    let used = METADATA_BUDGET_BYTES / 2..=METADATA_BUDGET_BYTES;
    wait_for(|| db.stats(), |stats| used.contains(&stats.mapped_bytes));
}

#[test]
#[ignore = "run by .ci/slow"]
fn metadata_stays_within_budget_and_all_keys_are_found() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir, CACHE_BYTES);
    let tree = db.tree("t").unwrap();
    let mut peak = 0;
    for n in 0..KEYS {
        tree.put(&key(n), &n.to_le_bytes()).unwrap();
        if n % 1000 == 0 {
            peak = peak.max(db.stats().mapped_bytes);
        }
    }
    db.wait_for_compaction().unwrap();
    check(&tree, KEYS);
    // Compactions and iterators hold extra indexes while they read, so the budget is exact only when they are done. The
    // share of it in use then depends on the number of tables, but at least one index fits.
    assert!(peak < 2 * METADATA_BUDGET_BYTES, "peak of {peak} bytes, budget {METADATA_BUDGET_BYTES}");
    wait_until_the_budget_is_used(&db);
    let all = tree.range(..).count();
    let counted = KEYS as usize;
    assert_eq!(all, counted);
    drop((tree, db));

    // With a large cache, all metadata is loaded. With the small cache, the budget holds again.
    let db = open(&dir, 64 << 20);
    let total = db.stats().mapped_bytes;
    assert!(total > 5 * METADATA_BUDGET_BYTES / 4, "{total} bytes of metadata are too few for this test");
    check(&db.tree("t").unwrap(), KEYS);
    drop(db);
    let db = open(&dir, CACHE_BYTES);
    assert!(db.stats().mapped_bytes <= METADATA_BUDGET_BYTES);
    check(&db.tree("t").unwrap(), KEYS);
    db.flush().unwrap();
    let stats = db.stats();
    assert!(stats.cache_bytes > 0 && stats.cache_bytes + stats.mapped_bytes <= CACHE_BYTES as u64, "{stats:?}");
    db.compact().unwrap();
    check(&db.tree("t").unwrap(), KEYS);
}

/// A snapshot keeps the metadata of replaced tables in memory, which leaves no budget for the new tables.
#[test]
#[ignore = "run by .ci/slow"]
fn new_tables_are_pinned_after_old_readers_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir, CACHE_BYTES);
    let tree = db.tree("t").unwrap();
    (0..KEYS / 3).for_each(|n| tree.put(&key(n), &n.to_le_bytes()).unwrap());
    db.wait_for_compaction().unwrap();
    let reader = db.snapshot();
    db.compact().unwrap();
    sleep(Duration::from_millis(100));
    drop(reader);
    // The metadata of the new tables fits the budget entirely.
    wait_until_the_budget_is_used(&db);
    check(&tree, KEYS / 3);
}
