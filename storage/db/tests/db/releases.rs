//! The databases that earlier releases have written with `../fixtures/make.sh`, after a close and after a kill.

use super::harness::open;
use ringkv_db::{Db, Tree};
use std::collections::BTreeMap;
use std::process::Command;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Its tables with expiring entries have version 3.
#[test]
fn database_of_commit_a57d051_opens() {
    check_archive("a57d051");
}

/// The releases 0.1 to 0.4 write the same formats. Commit 03b602b4 has written this archive.
#[test]
fn database_of_release_0_1_opens() {
    check_archive("release-0.1");
}

fn check_archive(name: &str) {
    let dir = tempfile::tempdir().unwrap();
    let archive = format!("{}/tests/fixtures/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    assert!(Command::new("tar").args(["-xzof", &archive, "-C"]).arg(dir.path()).status().unwrap().success());
    for path in ["closed", "killed"].map(|state| dir.path().join(state)) {
        let db = open(&path);
        assert_eq!(db.tree_names(), ["orders", "users"]);
        check_rows(&db);
        let new = db.tree("removed").unwrap();
        assert_eq!(rows(&new), Rows::new(), "a new tree has the rows of a removed one");
        new.put(b"key", b"new").unwrap();
        // The old tables and the old journal are merged with the new writes.
        db.flush().unwrap();
        db.compact().unwrap();
        drop((new, db));

        let db = open(&path);
        check_rows(&db);
        assert_eq!(db.tree("removed").unwrap().get(b"key").unwrap().unwrap(), "new");
        assert_eq!(db.tree("orders").unwrap().increment(b"counter", 1).unwrap(), 43);
    }
}

fn check_rows(db: &Db) {
    let mut users = Rows::from([(b"\xff\x00".into(), b"last".into())]);
    let mut orders = Rows::new();
    for part in ["compacted", "flushed", "journal"] {
        users.extend((0..100).map(|number| (format!("{part}/{number:02}").into(), format!("{number:0100}").into())));
        orders.insert(format!("{part}/empty").into(), Vec::new());
        orders.insert(format!("{part}/expiring").into(), b"stays".into());
    }
    users.retain(|key, _| key != b"compacted/00" && key != b"flushed/00");
    users.insert(b"compacted/01".into(), b"overwritten".into());
    assert_eq!(rows(&db.tree("users").unwrap()), users);
    let mut found = rows(&db.tree("orders").unwrap());
    assert!(found.remove(&b"counter"[..]).is_some());
    assert_eq!(found, orders);
}

/// Returns the rows of a scan, each of which a get must find too.
fn rows(tree: &Tree) -> Rows {
    let mut rows = Rows::new();
    for row in tree.prefix(b"") {
        let (key, value) = row.unwrap();
        assert_eq!(tree.get(&key).unwrap().as_ref(), Some(&value));
        rows.insert(key.to_vec(), value.to_vec());
    }
    rows
}
