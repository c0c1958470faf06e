use super::*;
use crate::disk::conformance;
use crate::disk::fault::testing::skipped;
use crate::disk::posix::PosixDisk;
use driver::UringOptions;
use std::pin::pin;
use std::task::{Context, Waker};

fn small_uring() -> Option<Uring> {
    match Uring::new(UringOptions { submissions: 8, completions: 16 }) {
        Ok(uring) => Some(uring),
        Err(error) => {
            skipped("io_uring disk", error);
            None
        }
    }
}

#[test]
fn uring_disk_passes_conformance_suite() {
    let Some(uring) = small_uring() else { return };
    for buffered in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::open(dir.path()).unwrap();
        let root = if buffered { root.buffered() } else { root };
        let disk = UringDisk::with_root(root, uring.clone());
        uring.block_on(conformance::check(&disk)).unwrap();
    }
    uring.shutdown().unwrap();
    assert_eq!(uring.in_flight(), 0);
}

#[test]
fn posix_disk_passes_conformance_suite() {
    let dir = tempfile::tempdir().unwrap();
    let disk = PosixDisk::open(dir.path()).unwrap();
    let mut check = pin!(conformance::check(&disk));
    while check.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        std::thread::yield_now();
    }
}

#[test]
fn durable_write_succeeds_only_if_all_bytes_were_written() {
    let Some(uring) = small_uring() else { return };
    let dir = tempfile::tempdir().unwrap();
    let disk = UringDisk::open(dir.path(), uring.clone()).unwrap();
    let file = uring.block_on(disk.open("a", OpenMode::Create)).unwrap().unwrap();
    let file = file.file().unwrap();
    let check = |result| check_durable_write(&file, 0, 4096, result);
    assert!(check(4096).is_ok());
    assert!(matches!(check(512), Err(DiskError::ShortWrite { wanted: 4096, got: 512, .. })));
    assert!(matches!(check(-libc::ECANCELED), Err(DiskError::Io { what: "write", .. })));
    assert!(matches!(check(-libc::EIO), Err(DiskError::Io { what: "write", .. })));
    assert!(matches!(check(-libc::ENOSPC), Err(DiskError::NoSpace { .. })));
}

#[test]
fn shutdown_waits_for_durable_writes_in_flight() {
    let Some(uring) = small_uring() else { return };
    let dir = tempfile::tempdir().unwrap();
    let disk = UringDisk::open(dir.path(), uring.clone()).unwrap();
    let file = uring.block_on(disk.open("a", OpenMode::Create)).unwrap().unwrap();
    uring.block_on(disk.allocate(&file, 1 << 20)).unwrap().unwrap();
    let mut waiting: Vec<_> =
        (0..30u64).map(|i| Box::pin(disk.write_durable(&file, i * 4096, DiskBuf::zeroed(4096)))).collect();
    for future in &mut waiting {
        assert!(future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    uring.poll().unwrap();
    uring.shutdown().unwrap();
    assert_eq!(uring.in_flight(), 0);
    for future in waiting {
        let (result, buf) = uring.block_on(future).unwrap();
        assert_eq!(buf.len(), 4096);
        assert!(
            matches!(result, Ok(()) | Err(DiskError::Io { .. })),
            "expected success or a cancellation error: {result:?}"
        );
    }
}

/// A 1 MiB tmpfs that is unmounted on drop. `mount` returns `None` without the permission to mount.
struct TinyTmpfs(tempfile::TempDir);

impl TinyTmpfs {
    fn mount() -> Option<TinyTmpfs> {
        let dir = tempfile::tempdir().unwrap();
        let mut mount = std::process::Command::new("mount");
        let mounted = mount.args(["-t", "tmpfs", "-o", "size=1m", "none"]).arg(dir.path()).output();
        mounted.is_ok_and(|mounted| mounted.status.success()).then(|| TinyTmpfs(dir))
    }
}

impl Drop for TinyTmpfs {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount").arg("-l").arg(self.0.path()).output();
    }
}

#[test]
fn full_disk_reports_no_space_and_undoes_the_allocation() {
    let (Some(uring), Some(tiny)) = (small_uring(), TinyTmpfs::mount()) else {
        return skipped("full disk with io_uring", "needs io_uring and the permission to mount");
    };
    let disk = UringDisk::open(tiny.0.path(), uring.clone()).unwrap();
    let steps = async {
        let file = disk.open("seg", OpenMode::Create).await.unwrap();
        disk.allocate(&file, 64 << 10).await.unwrap();
        assert!(matches!(disk.allocate(&file, 4 << 20).await, Err(DiskError::NoSpace { .. })));
        assert_eq!(disk.size(&file).await.unwrap(), 64 << 10);
        disk.allocate(&file, 128 << 10).await.unwrap();
        disk.write_durable(&file, 0, DiskBuf::zeroed(4096)).await.0.unwrap();
        // A plain or durable write that runs out of space partway reports the cause or the number of bytes written.
        let table = disk.open("table", OpenMode::Create).await.unwrap();
        let result = disk.write_at(&table, 0, DiskBuf::zeroed(2 << 20)).await.0;
        assert!(matches!(result, Err(DiskError::NoSpace { .. } | DiskError::ShortWrite { .. })), "{result:?}");
        let result = disk.write_durable(&table, 0, DiskBuf::zeroed(2 << 20)).await.0;
        assert!(matches!(result, Err(DiskError::NoSpace { .. } | DiskError::ShortWrite { .. })), "{result:?}");
    };
    uring.block_on(steps).unwrap();
}
