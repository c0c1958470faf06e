//! Tests that the block cache keeps the blocks of different tables apart.

use crate::Db;
use std::collections::BTreeSet;

#[test]
fn every_table_has_a_unique_cache_id() {
    let dir = tempfile::tempdir().expect("temp dir");
    for _ in 0..2 {
        let db = Db::open(dir.path()).expect("opened");
        let tree = db.tree("t").expect("open tree");
        for n in 0..3u8 {
            tree.put(&[n], b"v").expect("written");
            db.flush().expect("flushed");
        }
        let tables = db.core().super_version.load().tables.clone();
        let handles: BTreeSet<u64> = tables.tables().map(|table| table.cache_ref().0).collect();
        assert!(handles.len() >= 3 && handles.len() == tables.tables().count(), "{handles:?}");
    }
}
