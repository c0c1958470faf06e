//! Tests that the database reports a full disk and recovers when space is freed.

use ringkv_db::{Db, Durability};
use ringkv_testbed::{Tmpfs, eventually};
use std::path::Path;

/// Writes to `file` until the file system is full.
fn fill(file: &Path) {
    let ballast = vec![1; 64 << 10];
    let mut file = std::fs::File::create(file).unwrap();
    while std::io::Write::write_all(&mut file, &ballast).is_ok() {}
}

#[test]
fn database_opens_without_free_space_and_removes_unfinished_tables() {
    let Some(disk) = Tmpfs::mount(tempfile::tempdir().unwrap(), 8) else { return };
    let db_dir = disk.path().join("db");
    let ballast = disk.path().join("ballast");
    let open = || Db::open(&db_dir).unwrap();
    let db = open();
    db.tree("t").unwrap().put(b"flushed", b"1").unwrap();
    db.wait_for_compaction().unwrap();
    db.tree("t").unwrap().put(b"journaled", b"2").unwrap();
    drop(db);
    for _ in 0..2 {
        fill(&ballast);
        let tree = open().tree("t").unwrap();
        assert_eq!(tree.range(..).map(Result::unwrap).count(), 2);
        assert!(tree.put(b"rejected", b"3").is_err());
    }
    // The ballast now looks like the output of a compaction that a crash interrupted.
    std::fs::rename(&ballast, db_dir.join("tables/00000000000000ff.sst")).unwrap();
    open().tree("t").unwrap().put_synced(b"accepted", b"4").unwrap();
    assert_eq!(open().tree("t").unwrap().range(..).map(Result::unwrap).count(), 3);
}

#[test]
fn full_disk_returns_errors_and_recovers_when_space_is_freed() {
    let Some(disk) = Tmpfs::mount(tempfile::tempdir().unwrap(), 200) else { return };
    let db_dir = disk.path().join("db");
    let ballast = disk.path().join("ballast");
    let open = || super::harness::open(&db_dir);
    let mut written = 0u32;
    {
        let db = open();
        let tree = db.tree("t").unwrap();
        for _ in 0..3 {
            fill(&ballast);
            tree.put(&written.to_be_bytes(), &[written as u8; 1000]).unwrap();
            written += 1;
            assert!(db.flush().is_err(), "a flush must fail on a full disk");
            let error = loop {
                match tree.put(&written.to_be_bytes(), &[written as u8; 1000]) {
                    Ok(()) => written += 1,
                    Err(error) => break error,
                }
            };
            eprintln!("after {written} writes: {error}");
            assert!(db.flush().is_err(), "a flush must fail on a full disk");
            assert!(db.checkpoint(disk.path().join("copy")).is_err());
            assert_eq!(tree.get(&written.to_be_bytes()).unwrap(), None);
            assert!(tree.put(&written.to_be_bytes(), &vec![9; 12 << 20]).is_err());
            assert_eq!(tree.range(..).count(), written as usize, "existing data must stay readable");
            std::fs::remove_file(&ballast).unwrap();
            assert!(!disk.path().join("copy.partial").exists(), "a failed checkpoint must be removed");
            // The failed flush is retried automatically, which unblocks writes.
            eventually(|| tree.put(&written.to_be_bytes(), &[written as u8; 1000]));
            written += 1;
            // The first call may still receive the error of a retry that was already running.
            db.flush().or_else(|_| db.flush()).unwrap();
            let mut batch = db.batch();
            (written..written + 5000).for_each(|n| batch.put(&tree, &n.to_be_bytes(), &[n as u8; 1000]));
            db.write(batch, Durability::Synced).unwrap();
            written += 5000;
            db.compact().unwrap();
            // This releases the journal's segments now, so that no space appears after the disk is filled again.
            db.flush().unwrap();
        }
    }
    let tree = open().tree("t").unwrap();
    for (n, item) in (0..written).zip(tree.range(..)) {
        assert!(item.unwrap() == (n.to_be_bytes().to_vec().into(), vec![n as u8; 1000].into()), "{n}");
    }
    assert_eq!(tree.range(..).count(), written as usize);
    drop(tree);
    // The database must open with only 512 KiB free, less than a normal journal segment.
    fill(&ballast);
    let file = std::fs::File::options().write(true).open(&ballast).unwrap();
    file.set_len(file.metadata().unwrap().len() - (512 << 10)).unwrap();
    for _ in 0..6 {
        assert_eq!(open().tree("t").unwrap().range(..).count(), written as usize);
    }
}
