//! Tests that the memory, disk space and file count of a database follow its contents.

use super::child::is_own_process;
use ringkv_db::Db;
use ringkv_testbed::files_under;

/// Returns the resident anonymous memory. File pages are left out, because they include the program's code.
fn anonymous_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

#[test]
fn small_database_takes_little_memory_and_disk_space() {
    if !is_own_process() {
        return;
    }
    // A kernel that uses huge pages everywhere would count 2 MiB for each thread's stack and heap.
    let huge_pages = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default();
    rustix::thread::disable_transparent_huge_pages(huge_pages.contains("[always]")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let before = anonymous_bytes();
    for _ in 0..2 {
        let db = Db::open(dir.path()).unwrap();
        let trees: Vec<_> = (0..20).map(|number| db.tree(&format!("tree {number}")).unwrap()).collect();
        trees.iter().for_each(|tree| tree.put_synced(b"key", b"value").unwrap());
        db.flush().unwrap();
        assert!(trees.iter().all(|tree| tree.get(b"key").unwrap().is_some()));
        let memory = anonymous_bytes().saturating_sub(before);
        let disk = files_under(dir.path()).values().map(|file| file.len()).sum::<u64>();
        eprintln!("{memory} bytes of memory, {disk} bytes of files");
        assert!(memory < 3 << 20 && disk < 1 << 20);
    }
}

#[test]
fn short_sessions_leave_a_bounded_number_of_files() {
    for flushes in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        for key in 0..60_u32 {
            let db = Db::open(dir.path()).unwrap();
            db.tree("t").unwrap().put(&key.to_be_bytes(), b"value").unwrap();
            if flushes {
                db.flush().unwrap();
            }
            drop(db);
            let files = files_under(dir.path()).len();
            assert!(files <= 32, "{files} files after {key} sessions; flushes: {flushes}");
        }
        assert_eq!(Db::open(dir.path()).unwrap().tree("t").unwrap().range(..).count(), 60);
    }
}

#[test]
fn tables_are_read_through_the_page_cache_by_default() {
    if !is_own_process() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path()).unwrap();
    db.tree("t").unwrap().put(b"key", b"value").unwrap();
    db.flush().unwrap();
    assert!(db.tree("t").unwrap().get(b"key").unwrap().is_some());
    let tables = dir.path().canonicalize().unwrap().join("tables");
    let flags_of_table = |descriptor: std::fs::DirEntry| {
        descriptor.path().read_link().ok().filter(|file| file.parent() == Some(&tables))?;
        let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", descriptor.file_name().display())).ok()?;
        i32::from_str_radix(info.lines().find_map(|line| line.strip_prefix("flags:"))?.trim(), 8).ok()
    };
    let flags: Vec<_> = std::fs::read_dir("/proc/self/fd").unwrap().flatten().filter_map(flags_of_table).collect();
    assert!(!flags.is_empty() && flags.iter().all(|flags| flags & libc::O_DIRECT == 0), "{flags:?}");
}
