//! SSTable writer: streams the output of a [`TableBuilder`] to a file.
//!
//! One write is in flight while the next chunk is built. The file must be synced before the manifest refers to it, so
//! the writer yields a [`TableRef`] only after the fsync.

use crate::disk::eager_future::EagerFuture;
use crate::disk::{Disk, DiskBuf, OpenMode, WRITE_BYTES};
use crate::error::{DiskError, StorageError};
use crate::key::{Record, TreeKey};
use crate::sst::TableId;
use crate::sst::block::LARGE_BLOCK_BYTES;
use crate::sst::builder::TableBuilder;
use crate::sst::context::ObsoleteFiles;
use crate::sst::reader::TableRef;
use crate::throttle::scheduler::Activity;
use crate::throttle::yield_budget::{LARGE_STEP_BYTES, YieldBudget};

/// Returns whether the value of `record` is too large to be added without yielding.
#[inline]
pub(crate) fn has_large_value(record: &Record<'_>) -> bool {
    record.value.is_some_and(|value| value.len() > LARGE_BLOCK_BYTES)
}

/// A guard for a new file. Dropping it queues the file for deletion, unless [`TempFile::keep`] was called.
pub struct TempFile {
    path: Option<String>,
    obsolete: ObsoleteFiles,
}

impl TempFile {
    /// Creates a guard that pushes `path` to `obsolete` when dropped.
    pub fn new(path: String, obsolete: ObsoleteFiles) -> TempFile {
        TempFile { path: Some(path), obsolete }
    }
    /// Disarms the guard, so that the file is not deleted.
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

/// Writes one table to disk. Dropping an unfinished writer queues its file for deletion.
pub struct TableWriter<D: Disk> {
    disk: D,
    file: D::File,
    id: TableId,
    number: u64,
    builder: TableBuilder,
    /// The most recent write, which may still be in flight. It returns its buffer for reuse.
    pending_write: EagerFuture<(Result<(), DiskError>, DiskBuf)>,
    written_bytes: u64,
    yielder: YieldBudget,
    temp_file: TempFile,
}

impl<D: Disk> TableWriter<D> {
    /// Creates the file at `path` for the table with file number `number`.
    ///
    /// `builder` must have been created with the same `id`. `obsolete` receives the path if the table is abandoned.
    /// `yielder` limits how long the writer runs before it yields to other tasks.
    ///
    /// # Errors
    /// [`StorageError::Disk`] if the file cannot be created.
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
        // The first write allocates the buffer, so that a small table does not take a huge page.
        let pending_write = EagerFuture::Done((Ok(()), DiskBuf::zeroed(0)));
        Ok(TableWriter { disk, file, id, number, builder, pending_write, written_bytes: 0, yielder, temp_file })
    }

    /// Adds a record, then writes full chunks and yields as needed.
    ///
    /// # Errors
    /// [`StorageError::Disk`] if an earlier write failed.
    ///
    /// # Panics
    /// If `key` is not greater than the previous key.
    pub async fn add(&mut self, key: TreeKey<'_>, record: &Record<'_>) -> Result<(), StorageError> {
        if has_large_value(record) {
            return Box::pin(self.add_large(key, record)).await;
        }
        if self.add_buffered(key, record) {
            self.write_and_yield().await?;
        }
        Ok(())
    }

    /// Streams the block of a large value to the file, and yields after each step.
    async fn add_large(&mut self, key: TreeKey<'_>, record: &Record<'_>) -> Result<(), StorageError> {
        let block = self.builder.add_large(key, record, &mut self.yielder).await;
        let parts = [block.head.as_slice(), block.value, block.trailer.as_slice()];
        let mut crc = self.id.seed(block.offset);
        for step in parts.into_iter().flat_map(|part| part.chunks(LARGE_STEP_BYTES)) {
            crc = crc32c::crc32c_append(crc, step);
            self.builder.append(step);
            self.yielder.spend(step.len());
            self.write_and_yield().await?;
        }
        self.builder.append(&crc.to_le_bytes());
        Ok(())
    }

    /// Adds a record without awaiting. Returns `true` if the caller must call [`TableWriter::write_and_yield`] next.
    #[inline]
    pub(crate) fn add_buffered(&mut self, key: TreeKey<'_>, record: &Record<'_>) -> bool {
        self.builder.add(key, record);
        let is_spent = self.yielder.spend(key.1.len() + record.value.map_or(0, <[u8]>::len));
        is_spent || self.builder.pending_bytes() >= WRITE_BYTES
    }

    /// Submits all full chunks, then yields if the yield budget is spent.
    pub(crate) async fn write_and_yield(&mut self) -> Result<(), StorageError> {
        while self.builder.pending_bytes() >= WRITE_BYTES {
            // The copy into the write buffer must not extend a slice that is already over.
            self.yielder.consume_long_step().await;
            self.start_write().await?;
        }
        self.yielder.yield_if_spent().await;
        Ok(())
    }

    /// Returns the size in bytes of the finished blocks so far, whether or not they have reached the disk.
    pub fn bytes(&self) -> u64 {
        self.builder.bytes()
    }

    /// Returns the table's file number and its builder.
    pub(crate) fn number_and_builder(&mut self) -> (u64, &mut TableBuilder) {
        (self.number, &mut self.builder)
    }

    /// Waits for the previous write, then starts the next one.
    async fn start_write(&mut self) -> Result<(), StorageError> {
        let buf = self.wait_for_write().await?;
        let bytes = self.builder.pending_bytes().min(WRITE_BYTES);
        let mut buf = if (1..=bytes).contains(&buf.len()) { buf } else { DiskBuf::for_overwriting(bytes) };
        let taken = self.builder.take(&mut buf);
        assert_eq!(taken, buf.len(), "pending output must fill the write buffer");
        let disk = self.disk.clone();
        let file = self.file.clone();
        let at = self.written_bytes;
        self.pending_write = EagerFuture::start(async move { disk.write_at(&file, at, buf).await }).await;
        self.written_bytes += taken as u64;
        Ok(())
    }

    /// Waits for the previous write and returns its buffer.
    async fn wait_for_write(&mut self) -> Result<DiskBuf, StorageError> {
        let nothing = EagerFuture::Done((Ok(()), DiskBuf::zeroed(0)));
        let (written, buf) = std::mem::replace(&mut self.pending_write, nothing).finish().await;
        written?;
        Ok(buf)
    }

    /// Builds the filter, writes the rest of the table, and starts the fsync.
    ///
    /// # Errors
    /// [`StorageError::Disk`] if a write fails.
    ///
    /// # Panics
    /// If no record was added.
    pub async fn finish(mut self) -> Result<SyncingTable, StorageError> {
        let job = Activity::Filter.enter();
        self.yielder.consume_long_step().await;
        while self.builder.step() {
            self.yielder.yield_now().await;
        }
        Activity::TableFinish.enter();
        while let Some(bytes) = self.builder.append_part() {
            self.yielder.spend(bytes);
            self.write_and_yield().await?;
        }
        let footer = self.builder.finish();
        self.yielder.consume_long_step().await;
        while self.builder.pending_bytes() > 0 {
            self.start_write().await?;
        }
        self.wait_for_write().await?;
        assert_eq!(self.written_bytes, footer.file_bytes, "bytes written must match the length in the footer");
        let disk = self.disk;
        let file = self.file;
        let syncing = EagerFuture::start(async move { disk.sync(&file).await }).await;
        let table_ref = TableRef { id: self.id, number: self.number, bytes: footer.file_bytes };
        job.enter();
        Ok(SyncingTable { table_ref, syncing, temp_file: self.temp_file })
    }
}

/// A completely written table whose fsync is in flight.
pub struct SyncingTable {
    table_ref: TableRef,
    syncing: EagerFuture<Result<(), DiskError>>,
    temp_file: TempFile,
}

impl SyncingTable {
    /// Waits for the fsync, and returns the table's identity and the guard of its file.
    ///
    /// The directory entry is not durable yet. The caller must call [`TempFile::keep`], or the file is deleted.
    ///
    /// # Errors
    /// [`StorageError::Disk`] if the fsync fails.
    pub async fn wait_synced(self) -> Result<(TableRef, TempFile), StorageError> {
        self.syncing.finish().await?;
        Ok((self.table_ref, self.temp_file))
    }
}
