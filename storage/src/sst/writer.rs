//! Writes a table to the disk: slice by slice, each while the next one is made; synced before anybody names it.

use crate::disk::eager_future::EagerFuture;
use crate::disk::{Disk, DiskBuf, HUGE_BUF_BYTES, OpenMode};
use crate::error::{DiskError, StorageError};
use crate::key::{Record, TreeKey};
use crate::sst::TableId;
use crate::sst::builder::TableBuilder;
use crate::sst::context::ObsoleteFiles;
use crate::sst::reader::TableRef;
use crate::throttle::yield_budget::YieldBudget;

/// Bytes written at once.
const WRITE_BYTES: usize = HUGE_BUF_BYTES;

/// A file being made: unless kept, its name goes to the trash.
pub struct TempFile {
    path: Option<String>,
    obsolete: ObsoleteFiles,
}

impl TempFile {
    /// Guards `path`.
    pub fn new(path: String, obsolete: ObsoleteFiles) -> TempFile {
        TempFile { path: Some(path), obsolete }
    }
    /// The file stays.
    pub fn keep(mut self) {
        self.path = None;
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if let Some(path) = self.path.take() {
            self.obsolete.push(path);
        }
    }
}

/// A table on its way to the disk.
pub struct TableWriter<D: Disk> {
    disk: D,
    file: D::File,
    id: TableId,
    number: u64,
    builder: TableBuilder,
    /// The last write.
    pending_write: EagerFuture<(Result<(), DiskError>, DiskBuf)>,
    written_bytes: u64,
    yielder: YieldBudget,
    temp_file: TempFile,
}

impl<D: Disk> TableWriter<D> {
    /// Makes the file at `path`; its work is cut into slices by `pace`.
    pub async fn create(
        disk: D,
        path: String,
        number: u64,
        id: TableId,
        builder: TableBuilder,
        (obsolete, yielder): (ObsoleteFiles, YieldBudget),
    ) -> Result<TableWriter<D>, StorageError> {
        let temp_file = TempFile::new(path.clone(), obsolete);
        let file = disk.open(&path, OpenMode::Create).await?;
        let pending_write = EagerFuture::Done((Ok(()), DiskBuf::for_writing(WRITE_BYTES)));
        Ok(TableWriter { disk, file, id, number, builder, pending_write, written_bytes: 0, yielder, temp_file })
    }

    /// Adds a record; its key is greater than the one before.
    pub async fn add(&mut self, key: TreeKey<'_>, record: &Record<'_>) -> Result<(), StorageError> {
        if self.add_buffered(key, record) {
            self.write_and_yield().await?;
        }
        Ok(())
    }

    /// The same where nothing is waited for; true when [`TableWriter::care`] comes next.
    #[inline]
    pub(crate) fn add_buffered(&mut self, key: TreeKey<'_>, record: &Record<'_>) -> bool {
        self.builder.add(key, record);
        let is_spent = self.yielder.spend(key.1.len() + record.value.map_or(0, <[u8]>::len));
        is_spent || self.builder.pending_bytes() >= WRITE_BYTES
    }

    /// Writes what there is to write, and gives way to others when it is their turn.
    pub(crate) async fn write_and_yield(&mut self) -> Result<(), StorageError> {
        while self.builder.pending_bytes() >= WRITE_BYTES {
            self.start_write().await?;
        }
        self.yielder.yield_if_spent().await;
        Ok(())
    }

    /// Bytes of its blocks so far, without those still open.
    pub fn bytes(&self) -> u64 {
        self.builder.bytes()
    }

    /// Begins the next write, when the one before is done.
    async fn start_write(&mut self) -> Result<(), StorageError> {
        let buf = self.wait_for_write().await?;
        let bytes = self.builder.pending_bytes().min(WRITE_BYTES);
        let mut buf = if buf.len() <= bytes { buf } else { DiskBuf::for_writing(bytes) };
        let taken = self.builder.take(&mut buf);
        assert_eq!(taken, buf.len(), "whole pages are left to write");
        let (disk, file, at) = (self.disk.clone(), self.file.clone(), self.written_bytes);
        self.pending_write = EagerFuture::start(async move { disk.write_at(&file, at, buf).await }).await;
        self.written_bytes += taken as u64;
        Ok(())
    }

    /// The last write is done; its buffer.
    async fn wait_for_write(&mut self) -> Result<DiskBuf, StorageError> {
        let nothing = EagerFuture::Done((Ok(()), DiskBuf::zeroed(0)));
        let (written, buf) = std::mem::replace(&mut self.pending_write, nothing).finish().await;
        written?;
        Ok(buf)
    }

    /// Writes the rest and begins to sync the file.
    pub async fn finish(mut self) -> Result<SyncingTable, StorageError> {
        while self.builder.step() {
            self.yielder.yield_now().await;
        }
        let footer = self.builder.finish();
        while self.builder.pending_bytes() > 0 {
            self.start_write().await?;
        }
        self.wait_for_write().await?;
        assert_eq!(self.written_bytes, footer.file_bytes, "the file ends with its footer");
        let (disk, file) = (self.disk, self.file);
        let syncing = EagerFuture::start(async move { disk.sync(&file).await }).await;
        let table_ref = TableRef { id: self.id, number: self.number, bytes: footer.file_bytes };
        Ok(SyncingTable { table_ref, syncing, temp_file: self.temp_file })
    }
}

/// A table that is written, and being synced.
pub struct SyncingTable {
    table_ref: TableRef,
    syncing: EagerFuture<Result<(), DiskError>>,
    temp_file: TempFile,
}

impl SyncingTable {
    /// Waits until the file is synced. Its name is not yet durable: the guard says what becomes of it.
    pub async fn wait_synced(self) -> Result<(TableRef, TempFile), StorageError> {
        self.syncing.finish().await?;
        Ok((self.table_ref, self.temp_file))
    }
}
