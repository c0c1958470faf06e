//! Buffered sequential reader of segment files, used by recovery.

use crate::disk::{Disk, DiskBuf, OpenMode};
use crate::error::{DiskError, StorageError, corruption};
use crate::wal::segment;
use crate::wal::segment::batch::{self, Batch, Decoded, PAGE_BYTES, VERSION};
use crate::wal::segment::sector::Seed;
use std::fmt::Display;

/// Size of the first read. Reads grow with the offset, so reading only a segment header stays cheap.
const READ_BYTES_MIN: u64 = 64 << 10;
const READ_BYTES_MAX: u64 = 1 << 20;

/// A directory of segments.
pub(super) struct SegmentDir<'a, D: Disk> {
    pub(super) disk: &'a D,
    pub(super) dir: &'a str,
    pub(super) seed: Seed,
}

impl<D: Disk> SegmentDir<'_, D> {
    pub(super) async fn open(&self, sequence: u64) -> Result<SegmentReader<D>, DiskError> {
        let path = segment::path(self.dir, sequence);
        let file = self.disk.open(&path, OpenMode::Read).await?;
        let size = self.disk.size(&file).await?;
        let disk = self.disk.clone();
        let seed = self.seed;
        Ok(SegmentReader { disk, file, path, sequence, size, bytes: Vec::new(), base: 0, seed })
    }
}

/// Reads the batches of one segment in order.
pub(super) struct SegmentReader<D: Disk> {
    disk: D,
    pub(super) file: D::File,
    pub(super) path: String,
    pub(super) sequence: u64,
    /// File size in bytes.
    pub(super) size: u64,
    /// Buffered file contents, starting at offset `base`.
    bytes: Vec<u8>,
    base: u64,
    pub(super) seed: Seed,
}

impl<D: Disk> SegmentReader<D> {
    /// Reads into `buf` at offset `at` and returns the byte count, which is 0 if `at` is unaligned or past the end.
    pub(super) async fn read(&self, at: u64, buf: DiskBuf) -> Result<(usize, DiskBuf), DiskError> {
        if at >= self.size || !at.is_multiple_of(PAGE_BYTES as u64) {
            return Ok((0, buf));
        }
        let (got, buf) = self.disk.read_at(&self.file, at, buf).await;
        let left = usize::try_from(self.size - at).unwrap_or(usize::MAX);
        Ok((got?.min(left).min(buf.len()), buf))
    }

    /// Buffers the next chunk and discards the bytes before `offset`. Returns `false` at the end of the file.
    async fn read_next_chunk(&mut self, offset: u64) -> Result<bool, DiskError> {
        let at = self.base + self.bytes.len() as u64;
        let wanted = self.size.saturating_sub(at).min(at.clamp(READ_BYTES_MIN, READ_BYTES_MAX));
        let (got, buf) = self.read(at, DiskBuf::zeroed(wanted as usize)).await?;
        let consumed = self.bytes.len().min((offset - self.base) as usize);
        self.bytes.drain(..consumed);
        self.base += consumed as u64;
        self.bytes.extend_from_slice(&buf[..got]);
        Ok(got > 0)
    }

    /// Reads and verifies the batch at `offset`. Returns `None` if no complete batch starts there.
    ///
    /// `offset` must not decrease between calls.
    pub(super) async fn read_batch(&mut self, offset: u64) -> Result<Option<Batch>, StorageError> {
        loop {
            let data = self.bytes.get((offset - self.base) as usize..).unwrap_or_default();
            let decoded = if data.len() < PAGE_BYTES {
                Decoded::NeedMore
            } else {
                batch::decode(data, offset, self.sequence, self.seed)
            };
            return match decoded {
                Decoded::NeedMore if self.read_next_chunk(offset).await? => continue,
                Decoded::Batch(batch) => Ok(Some(batch)),
                Decoded::Absent | Decoded::NeedMore => Ok(None),
                Decoded::UnsupportedVersion(got) => {
                    assert_ne!(got, VERSION, "the check must fail");
                    crate::error::check_version(&self.path, got, VERSION..=VERSION).map(|()| None)
                }
                Decoded::ChecksumMismatch { expected, got } => {
                    Err(self.corruption(offset, format!("chain checksum {expected:#010x}"), format!("{got:#010x}")))
                }
            };
        }
    }

    pub(super) fn corruption(&self, offset: u64, expected: impl Display, got: impl Display) -> StorageError {
        corruption(&self.path, offset, expected, got)
    }
}
