//! Tests of the deletion of obsolete table files.

use crate::Db;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_testbed::wait_for;

/// The last close of an unlinked file blocks while its space is freed. Neither a reader nor the scheduler should pay
/// for that, so a file is unlinked only after its readers are gone.
#[test]
fn table_file_is_kept_until_its_last_reader_is_dropped() {
    let dir = tempfile::tempdir().expect("temp dir");
    // The first table moves to the last level without being rewritten.
    let db = Db::builder().compression(Compression::None).open(dir.path()).expect("opened");
    let tree = db.tree("t").expect("open tree");
    for value in [b"older", b"newer"] {
        tree.put(b"k", value).expect("written");
        db.flush().expect("flushed");
    }
    let files = || std::fs::read_dir(dir.path().join("tables")).expect("listed").count();
    let before = db.snapshot();
    assert_eq!(files(), 2);
    db.compact().expect("compacted");
    assert_eq!(files(), 3, "1 compacted table and 2 that the snapshot retains");
    drop(before);
    // The files must be deleted without any further call to the database.
    wait_for(files, |&files| files == 1);
}
