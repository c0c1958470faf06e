//! Databases with small memtables, so that they flush and compact often.

use ringkv_db::{Builder, Db, Tree};
use std::path::Path;
use tempfile::TempDir;

pub fn small() -> Builder {
    Db::builder().memtable_bytes(1 << 20).cache_bytes(1 << 20)
}

pub fn open(dir: &Path) -> Db {
    small().open(dir).expect("cannot open the database")
}

/// Returns a temporary directory, a new database in its folder `db`, and the tree `t`.
pub fn new_db() -> (TempDir, Db, Tree) {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir.path().join("db"));
    let tree = db.tree("t").unwrap();
    (dir, db, tree)
}
