//! Files of tables that nobody needs any more.

use crate::db::Db;
use crate::db::background::sleep;
use crate::sst::block::compression::Compression;
use std::time::Duration;

/// Who closes a file last that has no name any more frees its blocks, and waits for that: no reader is to, nor the driver.
#[test]
fn table_file_is_kept_until_its_last_reader_is_dropped() {
    let dir = tempfile::tempdir().expect("a directory");
    // Then the first table goes below the second as it is.
    let db = Db::builder().compression(Compression::None).open(dir.path()).expect("opened");
    let tree = db.tree("t").expect("a tree");
    for value in [b"older", b"newer"] {
        tree.put(b"k", value).expect("written");
        db.flush().expect("flushed");
    }
    let files = || std::fs::read_dir(dir.path().join("tables")).expect("listed").count();
    let before = db.snapshot();
    assert_eq!(files(), 2);
    db.compact().expect("merged");
    assert_eq!(files(), 3, "the merged one beside those that the snapshot reads");
    drop(before);
    // Nobody asks the database for anything meanwhile.
    let left = (0..3000).find(|_| {
        sleep(Duration::from_millis(10));
        files() == 1
    });
    assert!(left.is_some(), "{} files after 30 s", files());
}
