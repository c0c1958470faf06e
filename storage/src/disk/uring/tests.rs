use super::*;
use crate::disk::conformance;
use driver::UringOptions;
use driver::tests::run_with_errors;
use ringkv_testbed::{Tmpfs, or_skip};
use std::task::{Context, Waker};

fn small_uring() -> Option<Uring> {
    or_skip("io_uring", Uring::new(UringOptions { submissions: 8, completions: 16 }))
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
fn every_operation_survives_a_transient_result() {
    let Some(uring) = small_uring() else { return };
    for errno in [libc::EAGAIN, libc::EINTR, libc::ECANCELED] {
        let dir = tempfile::tempdir().unwrap();
        let disk = UringDisk::with_root(Root::open(dir.path()).unwrap(), uring.clone());
        let mut fails = false;
        run_with_errors(&uring, conformance::check(&disk), errno, |_| {
            fails = !fails;
            fails
        });
    }
}

/// A sync that went through the page cache may have lost the writes of others, and a second one would not tell.
#[test]
fn durable_write_and_sync_are_repeated_only_if_that_cannot_hide_a_loss() {
    let Some(uring) = small_uring() else { return };
    let dir = tempfile::tempdir().unwrap();
    let root = Root::open(dir.path()).unwrap();
    root.open_file("a", OpenMode::Create).unwrap().allocate(4096).unwrap();
    for root in [root.clone(), root.buffered()] {
        let disk = UringDisk::with_root(root, uring.clone());
        let file = uring.block_on(disk.open("a", OpenMode::Write)).unwrap().unwrap();
        for errno in [libc::EAGAIN, libc::ENOMEM, libc::EIO, libc::ENOSPC] {
            let once = || {
                let mut is_first = true;
                move |_: &Entry| std::mem::take(&mut is_first)
            };
            let written = run_with_errors(&uring, disk.write_durable(&file, 0, DiskBuf::zeroed(4096)), errno, once());
            let synced = run_with_errors(&uring, disk.sync(&file), errno, once());
            assert_eq!(written.0.is_ok(), errno == libc::EAGAIN || (errno == libc::ENOMEM && disk.direct()), "{errno}");
            assert_eq!(synced.is_ok(), errno == libc::EAGAIN, "{errno}");
        }
    }
}

#[test]
fn shutdown_waits_for_durable_writes_in_flight() {
    let Some(uring) = small_uring() else { return };
    let dir = tempfile::tempdir().unwrap();
    let disk = UringDisk::with_root(Root::open(dir.path()).unwrap(), uring.clone());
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

#[test]
fn full_disk_reports_no_space_and_undoes_the_allocation() {
    let (Some(uring), Some(tiny)) = (small_uring(), Tmpfs::mount(tempfile::tempdir().unwrap(), 1)) else { return };
    let disk = UringDisk::with_root(Root::open(tiny.path()).unwrap(), uring.clone());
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
        std::assert_matches!(result, Err(DiskError::NoSpace { .. } | DiskError::ShortWrite { .. }));
        let result = disk.write_durable(&table, 0, DiskBuf::zeroed(2 << 20)).await.0;
        std::assert_matches!(result, Err(DiskError::NoSpace { .. } | DiskError::ShortWrite { .. }));
    };
    uring.block_on(steps).unwrap();
}
