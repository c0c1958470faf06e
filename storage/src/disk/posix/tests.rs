use super::*;
use crate::disk::conformance::{self, filled};
use pollster::block_on;
use std::task::{Context, Waker};

fn disk() -> (tempfile::TempDir, PosixDisk) {
    let dir = tempfile::tempdir().unwrap();
    let disk = PosixDisk::open(dir.path()).unwrap();
    (dir, disk)
}

#[test]
fn posix_disk_passes_conformance_suite() {
    let (_dir, disk) = disk();
    block_on(conformance::check(&disk));
}

#[test]
fn dropped_future_still_writes_and_leaks_nothing() {
    let (_dir, disk) = disk();
    block_on(async {
        let file = disk.open("a", OpenMode::Create).await.unwrap();
        {
            let mut future = Box::pin(disk.write_at(&file, 0, filled(4096, 5)));
            let _ = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        }
        // Jobs run in order, so the write completes before this sync.
        disk.sync(&file).await.unwrap();
        let (_, buf) = disk.read_at(&file, 0, DiskBuf::zeroed(4096)).await;
        assert!(buf.iter().all(|b| *b == 5));
    });
    assert_eq!(Arc::strong_count(&disk.root), 1);
}

#[test]
fn errors_name_the_file() {
    let (_dir, disk) = disk();
    block_on(async {
        let file = disk.open("a", OpenMode::Create).await.unwrap();
        disk.write_at(&file, 0, filled(4096, 5)).await.0.unwrap();
        let file = disk.open("a", OpenMode::Read).await.unwrap();
        let (result, buf) = disk.write_durable(&file, 0, filled(4096, 6)).await;
        assert_eq!(buf.len(), 4096);
        assert!(result.unwrap_err().to_string().starts_with("a: write at 0:"));
        let result = disk.map(&file, 0..5000).await;
        assert!(result.unwrap_err().to_string().starts_with("a: map"));
    });
}
