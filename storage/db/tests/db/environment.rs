//! Tests of a database whose files are taken away, of unusual machines, and of its file modes.

use ringkv_db::{Db, Error};
use ringkv_testbed::{LoopDisk, can_run, rerun_test, walk};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

fn open(path: &Path) -> Db {
    Db::builder().memtable_bytes(4 << 20).open(path).unwrap()
}

fn is_displaced(error: &Error) -> bool {
    matches!(error, Error::Storage(error) if error.displaced_path().is_some())
}

#[test]
fn synced_write_fails_once_the_journal_is_displaced() {
    let changes: [fn(&Path); 3] = [
        |path| while fs::remove_dir_all(path).is_err() {},
        |path| fs::rename(path, path.with_extension("away")).unwrap(),
        |path| fs::rename(path.join("log"), path.join("away")).unwrap(),
    ];
    for change in changes {
        let dir = tempfile::tempdir().unwrap();
        let tree = open(&dir.path().join("db")).tree("t").unwrap();
        tree.put_synced(b"before", b"value").unwrap();
        change(&dir.path().join("db"));
        assert!(is_displaced(&tree.put_synced(b"after", b"value").unwrap_err()));
        assert!(tree.put(b"later", b"value").is_err() && tree.get(b"before").unwrap().is_some());
    }
}

#[test]
fn buffered_writes_stop_after_the_lock_file_or_the_journal_is_displaced() {
    for name in ["LOCK", "log"] {
        let dir = tempfile::tempdir().unwrap();
        let tree = open(dir.path()).tree("t").unwrap();
        fs::rename(dir.path().join(name), dir.path().join("away")).unwrap();
        let error = (0..6000).find_map(|_| {
            std::thread::sleep(Duration::from_millis(10));
            tree.put(b"key", b"value").err()
        });
        assert!(is_displaced(&error.unwrap()), "{name}");
    }
}

#[test]
fn old_handle_leaves_a_new_database_at_its_path_alone() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let old = open(&path);
    old.tree("t").unwrap().put(b"key", b"old").unwrap();
    fs::rename(&path, dir.path().join("away")).unwrap();
    open(&path).tree("t").unwrap().put(b"key", b"new").unwrap();
    let files = walk(&path);
    assert!(old.flush().is_err());
    drop(old);
    assert_eq!(walk(&path), files);
    assert_eq!(open(&path).tree("t").unwrap().get(b"key").unwrap().as_deref(), Some(&b"new"[..]));
}

#[test]
fn files_and_checkpoints_are_private_and_an_open_makes_them_private_again() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let checkpoint = dir.path().join("checkpoint");
    let db = open(&path);
    db.tree("t").unwrap().put(b"key", b"value").unwrap();
    db.checkpoint(&checkpoint).unwrap();
    drop(db);
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let shared = |dir: &Path| walk(dir).into_iter().filter(|path| mode(path) & 0o077 != 0).collect::<Vec<_>>();
    assert!(shared(&path).is_empty() && shared(&checkpoint).is_empty(), "{:?}", shared(dir.path()));
    for file in walk(&path) {
        fs::set_permissions(&file, Permissions::from_mode(mode(&file) | 0o055)).unwrap();
    }
    drop(open(&path));
    assert_eq!(shared(&path), [] as [PathBuf; 0]);
}

#[test]
fn root_leaves_no_file_in_the_database_of_another_user() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).tree("t").unwrap().put(b"key", b"value").unwrap();
    let files = walk(dir.path());
    let is_root = rustix::process::geteuid().is_root();
    if !is_root || files.iter().any(|file| std::os::unix::fs::chown(file, Some(65_534), None).is_err()) {
        return ringkv_testbed::skip("needs root");
    }
    let error = Db::builder().open(dir.path()).expect_err("the open must fail");
    assert!(error.to_string().contains("belongs to user 65534"), "{error}");
    assert_eq!(walk(dir.path()), files);
}

#[test]
fn full_btrfs_takes_synced_writes_into_the_reserved_journal() {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = LoopDisk::mount(dir.path(), "mkfs.btrfs -q", 128, 512) else { return };
    let tree = open(&disk.path().join("db")).tree("t").unwrap();
    tree.put_synced(b"key", b"value").unwrap();
    disk.fill();
    (0..20).for_each(|n| tree.put_synced(&[n], b"value").unwrap());
    assert_eq!(tree.range(..).count(), 21);
}

#[test]
fn transient_errors_of_system_calls_fail_no_write() {
    const IS_TRACED: &str = "RINGKV_TEST_IS_TRACED";
    if std::env::var_os(IS_TRACED).is_none() {
        let calls = "pwrite64,msync,fsync,fallocate,ftruncate,?rename,?unlink,io_uring_enter";
        if can_run("strace", Command::new("strace").args(["-o", "/dev/null", "true"])) {
            for error in ["EAGAIN", "EINTR"] {
                let mut strace = Command::new("strace");
                strace.args(["-fqqo/dev/null", &format!("--inject={calls}:error={error}:when=1+2")]);
                rerun_test(strace.env(IS_TRACED, "1"));
            }
        }
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    for round in 1..=2 {
        let db = open(dir.path());
        let tree = db.tree("t").unwrap();
        (0..4).for_each(|n| tree.put_synced(&[round, n], &[7; 40_000]).unwrap());
        db.flush().unwrap();
        assert_eq!(tree.range(..).count(), 4 * usize::from(round));
    }
}
