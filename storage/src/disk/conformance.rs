//! Conformance suite that every [`Disk`] backed by a real file system must pass.

use crate::disk::{ALIGN, Disk, DiskBuf, OpenMode, remove_dir_all};
use crate::error::DiskError;
use std::pin::pin;
use std::task::{Context, Waker};

/// Returns a buffer of `bytes` times `byte`.
pub fn filled(bytes: usize, byte: u8) -> DiskBuf {
    let mut buf = DiskBuf::zeroed(bytes);
    buf.fill(byte);
    buf
}

/// Runs the whole suite. `disk` must be empty.
pub async fn check<D: Disk>(disk: &D) {
    check_read_write(disk).await;
    check_namespace(disk).await;
    check_mapping(disk).await;
    check_concurrent_durable_writes(disk).await;
    check_dropped_futures(disk).await;
    check_failures(disk).await;
}

async fn check_read_write<D: Disk>(disk: &D) {
    let file = disk.open("bytes", OpenMode::Create).await.unwrap();
    assert_eq!(disk.size(&file).await.unwrap(), 0);
    disk.allocate(&file, 3 << 20).await.unwrap();
    disk.allocate(&file, 1 << 20).await.unwrap();
    assert_eq!(disk.size(&file).await.unwrap(), 3 << 20);
    let (written, buf) = disk.write_at(&file, 4096, filled(8192, 3)).await;
    written.unwrap();
    assert!(buf.len() == 8192 && buf.iter().all(|b| *b == 3), "the write must return its buffer unchanged");
    disk.sync(&file).await.unwrap();
    disk.write_durable(&file, 2 << 20, filled(1 << 20, 4)).await.0.unwrap();
    let (got, buf) = disk.read_at(&file, 0, filled(4 << 20, 9)).await;
    assert_eq!(got.unwrap(), 3 << 20, "a read must stop at the end of the file");
    assert!(buf[..4096].iter().all(|b| *b == 0), "allocated bytes must be zero");
    assert!(buf[4096..12288].iter().all(|b| *b == 3));
    assert!(buf[12288..2 << 20].iter().all(|b| *b == 0));
    assert!(buf[2 << 20..3 << 20].iter().all(|b| *b == 4));
    assert_eq!(disk.read_at(&file, 3 << 20, DiskBuf::zeroed(ALIGN)).await.0.unwrap(), 0);
    // A write past the end extends the file.
    disk.write_at(&file, 3 << 20, filled(4096, 5)).await.0.unwrap();
    assert_eq!(disk.size(&file).await.unwrap(), (3 << 20) + 4096);
    disk.remove("bytes").await.unwrap();
    assert_eq!(
        disk.read_at(&file, 0, DiskBuf::zeroed(ALIGN)).await.0.unwrap(),
        ALIGN,
        "an open handle must still read a removed file"
    );
}

async fn check_namespace<D: Disk>(disk: &D) {
    disk.create_dir("names/deep").await.unwrap();
    disk.create_dir("names/deep").await.unwrap();
    for name in ["b", "a", "c"] {
        disk.open(&format!("names/deep/{name}"), OpenMode::Create).await.unwrap();
    }
    assert!(disk.open("names/deep/a", OpenMode::Create).await.is_err(), "create must not replace a file");
    disk.sync_dir("names/deep").await.unwrap();
    disk.sync_dir("").await.unwrap();
    assert_eq!(disk.list("names/deep").await.unwrap(), ["a", "b", "c"]);
    disk.rename("names/deep/a", "names/deep/c").await.unwrap();
    disk.remove("names/deep/b").await.unwrap();
    assert_eq!(disk.list("names/deep").await.unwrap(), ["c"]);
    let not_found = |result: Result<(), DiskError>| matches!(result, Err(DiskError::NotFound { .. }));
    assert!(not_found(disk.open("names/none", OpenMode::Read).await.map(drop)));
    assert!(not_found(disk.open("none/none", OpenMode::Create).await.map(drop)));
    assert!(not_found(disk.rename("names/none", "names/other").await));
    assert!(not_found(disk.remove("names/none").await));
    assert!(not_found(disk.list("none").await.map(drop)));
    assert!(not_found(disk.sync_dir("none").await));
    assert!(not_found(disk.remove_dir("none").await));
    assert!(disk.remove_dir("names/deep").await.is_err(), "a directory with a file must stay");
    remove_dir_all(disk, "names").await.unwrap();
    remove_dir_all(disk, "names").await.unwrap();
    assert!(not_found(disk.list("names").await.map(drop)));
    for outside in ["/etc/passwd", "..", "a/../../b", "a//b"] {
        assert!(disk.open(outside, OpenMode::Read).await.is_err(), "{outside}");
    }
}

async fn check_mapping<D: Disk>(disk: &D) {
    let file = disk.open("section", OpenMode::Create).await.unwrap();
    let mut buf = DiskBuf::zeroed(16384);
    buf.iter_mut().enumerate().for_each(|(at, byte)| *byte = (at % 251) as u8);
    let (written, buf) = disk.write_at(&file, 0, buf).await;
    written.unwrap();
    for range in [0..1, 100..9000, 4096..8192, 16383..16384, 5..5] {
        let expected = &buf[range.start..range.end];
        let mapped = disk.map(&file, range.start as u64..range.end as u64).await.unwrap();
        assert_eq!(&mapped[..], expected);
    }
    assert!(disk.map(&file, 16000..16385).await.is_err());
    let mapped = disk.map(&file, 4096..4160).await.unwrap();
    disk.remove("section").await.unwrap();
    assert_eq!(mapped[..], buf[4096..4160], "a mapping must outlive its file");
}

async fn check_concurrent_durable_writes<D: Disk>(disk: &D) {
    let a = disk.open("commits-a", OpenMode::Create).await.unwrap();
    let b = disk.open("commits-b", OpenMode::Create).await.unwrap();
    disk.allocate(&a, 1 << 20).await.unwrap();
    disk.allocate(&b, 1 << 20).await.unwrap();
    let file = |i: u8| if i % 7 == 6 { &b } else { &a };
    let mut waiting = Vec::new();
    for i in 0..40u8 {
        let mut future = Box::pin(disk.write_durable(file(i), u64::from(i) * 4096, filled(4096, i + 1)));
        // The first poll starts the write.
        let _ = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        waiting.push(future);
    }
    for future in waiting {
        future.await.0.unwrap();
    }
    for i in 0..40u8 {
        let (got, buf) = disk.read_at(file(i), u64::from(i) * 4096, DiskBuf::zeroed(4096)).await;
        assert_eq!(got.unwrap(), 4096);
        assert!(buf.iter().all(|b| *b == i + 1), "write {i}");
    }
}

async fn check_dropped_futures<D: Disk>(disk: &D) {
    let file = disk.open("dropped", OpenMode::Create).await.unwrap();
    disk.allocate(&file, 1 << 20).await.unwrap();
    for i in 0..16u64 {
        let mut write = pin!(disk.write_at(&file, i * 65536, filled(65536, 7)));
        let _ = write.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        let mut read = pin!(disk.read_at(&file, 0, DiskBuf::zeroed(65536)));
        let _ = read.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    }
    // The dropped operations may complete at any time. Check only that the file holds nothing but old or new bytes.
    let (got, buf) = disk.read_at(&file, 0, DiskBuf::zeroed(1 << 20)).await;
    assert_eq!(got.unwrap(), 1 << 20);
    assert!(buf.iter().all(|b| matches!(b, 0 | 7)));
}

async fn check_failures<D: Disk>(disk: &D) {
    disk.open("read-only", OpenMode::Create).await.unwrap();
    let file = disk.open("read-only", OpenMode::Read).await.unwrap();
    for result in [disk.write_at(&file, 0, filled(4096, 5)).await, disk.write_durable(&file, 0, filled(4096, 5)).await]
    {
        assert!(result.0.unwrap_err().to_string().starts_with("read-only: write"));
        assert_eq!(result.1.len(), 4096, "a failed write must also return its buffer");
    }
}
