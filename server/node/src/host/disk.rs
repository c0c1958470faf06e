//! The [`Disk`] of a node's stores, which forwards each call to the disk of the core's backend.

use ringkv_storage::disk::file_cache::FileHandle;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::disk::uring::UringDisk;
use ringkv_storage::disk::{Disk, DiskBuf, Mapped, OpenMode};
use ringkv_storage::error::DiskError;
use std::ops::Range;

/// The disk of either backend. It is one type, so that the storage engine is compiled once.
#[derive(Clone)]
pub enum NodeDisk {
    /// Blocking system calls on a helper thread.
    Posix(PosixDisk),
    /// The core's io_uring instance.
    Uring(UringDisk),
}

/// Implements each of the listed methods by calling it on the backend's disk.
macro_rules! forward {
    ($(async fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty;)+) => {$(
        async fn $name(&self, $($argument: $type),*) -> $output {
            match self {
                NodeDisk::Posix(disk) => disk.$name($($argument),*).await,
                NodeDisk::Uring(disk) => disk.$name($($argument),*).await,
            }
        }
    )+};
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty;)+) => {$(
        fn $name(&self, $($argument: $type),*) -> $output {
            match self {
                NodeDisk::Posix(disk) => disk.$name($($argument),*),
                NodeDisk::Uring(disk) => disk.$name($($argument),*),
            }
        }
    )+};
}

#[deny(clippy::missing_trait_methods, reason = "a default method would hide the backend's own")]
impl Disk for NodeDisk {
    type File = FileHandle;

    forward! {
        async fn open(path: &str, mode: OpenMode) -> Result<FileHandle, DiskError>;
        async fn size(file: &FileHandle) -> Result<u64, DiskError>;
        async fn read_at(file: &FileHandle, offset: u64, buf: DiskBuf) -> (Result<usize, DiskError>, DiskBuf);
        async fn write_at(file: &FileHandle, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf);
        async fn write_durable(file: &FileHandle, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf);
        async fn sync(file: &FileHandle) -> Result<(), DiskError>;
        async fn allocate(file: &FileHandle, bytes: u64) -> Result<(), DiskError>;
        async fn sync_dir(path: &str) -> Result<(), DiskError>;
        async fn create_dir(path: &str) -> Result<(), DiskError>;
        async fn rename(from: &str, to: &str) -> Result<(), DiskError>;
        async fn link(from: &str, to: &str) -> Result<(), DiskError>;
        async fn remove(path: &str) -> Result<(), DiskError>;
        async fn remove_dir(path: &str) -> Result<(), DiskError>;
        async fn list(path: &str) -> Result<Vec<String>, DiskError>;
        async fn map(file: &FileHandle, range: Range<u64>, verify: &dyn Fn(&[u8]) -> bool) -> Result<Mapped, DiskError>;
    }
    forward! {
        fn free_bytes() -> Option<u64>;
        fn total_bytes() -> Option<u64>;
        fn check_path(path: &str, file: Option<&FileHandle>) -> Result<(), DiskError>;
        fn extra_files_max() -> usize;
    }
}
