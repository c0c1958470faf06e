//! A disk wrapper that reports durability falsely, as selected by [`SyncMode`].

use super::SyncMode;
use crate::world::host::VirtualHost;
use ringkv_shard::host::HostExt;
use ringkv_storage::disk::fault::{FaultDisk, FaultFile};
use ringkv_storage::disk::{Disk, DiskBuf, Mapped, OpenMode};
use ringkv_storage::error::DiskError;
use std::ops::Range;
use std::rc::Rc;

/// Wraps a store's fault disk for one process lifetime.
#[derive(Clone)]
pub struct FlawedDisk {
    inner: FaultDisk,
    /// The host that runs the delayed syncs.
    host: VirtualHost,
    sync_mode: SyncMode,
    overstated_bytes: u64,
}

/// An open file of a [`FlawedDisk`].
#[derive(Clone)]
pub struct FlawedFile {
    inner: FaultFile,
    path: Rc<str>,
}

impl FlawedDisk {
    /// Wraps the disk of `host`.
    pub(super) fn new(host: VirtualHost, flaw: &dyn super::Flaw) -> FlawedDisk {
        FlawedDisk {
            inner: host.fault_disk(),
            host,
            sync_mode: flaw.sync_mode(),
            overstated_bytes: flaw.overstated_bytes(),
        }
    }

    fn filter_error(&self, result: Result<(), DiskError>) -> Result<(), DiskError> {
        if self.sync_mode == SyncMode::IgnoreErrors { Ok(()) } else { result }
    }
}

impl Disk for FlawedDisk {
    type File = FlawedFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<FlawedFile, DiskError> {
        Ok(FlawedFile { inner: self.inner.open(path, mode).await?, path: path.into() })
    }

    async fn size(&self, file: &FlawedFile) -> Result<u64, DiskError> {
        self.inner.size(&file.inner).await
    }

    fn sector_bytes(&self) -> usize {
        self.inner.sector_bytes()
    }

    async fn read_at(&self, file: &FlawedFile, offset: u64, buf: DiskBuf) -> (Result<usize, DiskError>, DiskBuf) {
        self.inner.read_at(&file.inner, offset, buf).await
    }

    async fn write_at(&self, file: &FlawedFile, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        self.inner.write_at(&file.inner, offset, buf).await
    }

    async fn write_durable(&self, file: &FlawedFile, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        let SyncMode::Delayed(ns) = self.sync_mode else {
            let (result, buf) = self.inner.write_durable(&file.inner, offset, buf).await;
            return (self.filter_error(result), buf);
        };
        let (result, buf) = self.inner.write_at(&file.inner, offset, buf).await;
        if file.path.contains("/log/") && result.is_ok() {
            let disk = self.inner.clone();
            let file = file.inner.clone();
            let exec = self.host.exec().clone();
            self.host.spawn(async move {
                exec.sleep(ns).await;
                drop(disk.sync(&file).await);
            });
            return (result, buf);
        }
        let result = match result {
            Ok(()) => self.inner.sync(&file.inner).await,
            failed => failed,
        };
        (result, buf)
    }

    async fn sync(&self, file: &FlawedFile) -> Result<(), DiskError> {
        let result = self.inner.sync(&file.inner).await;
        self.filter_error(result)
    }

    async fn allocate(&self, file: &FlawedFile, bytes: u64) -> Result<(), DiskError> {
        self.inner.allocate(&file.inner, bytes).await
    }

    async fn sync_dir(&self, path: &str) -> Result<(), DiskError> {
        if self.sync_mode == SyncMode::SkipDirSync { Ok(()) } else { self.inner.sync_dir(path).await }
    }

    async fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        self.inner.create_dir(path).await
    }

    async fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.inner.rename(from, to).await
    }

    async fn link(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.inner.link(from, to).await
    }

    fn total_bytes(&self) -> Option<u64> {
        self.inner.total_bytes()
    }

    fn free_bytes(&self) -> Option<u64> {
        Some(self.inner.free_bytes()? + self.overstated_bytes)
    }

    async fn remove(&self, path: &str) -> Result<(), DiskError> {
        let is_kept = self.sync_mode == SyncMode::KeepTables && path.ends_with(".sst");
        if is_kept { Ok(()) } else { self.inner.remove(path).await }
    }

    async fn remove_dir(&self, path: &str) -> Result<(), DiskError> {
        self.inner.remove_dir(path).await
    }

    async fn list(&self, path: &str) -> Result<Vec<String>, DiskError> {
        self.inner.list(path).await
    }

    async fn map(&self, file: &FlawedFile, range: Range<u64>) -> Result<Mapped, DiskError> {
        self.inner.map(&file.inner, range).await
    }
}
