//! Reads raw SSTable bytes for snapshot transfer. Checksums are verified first, so corruption is not copied to a peer.

use crate::disk::Disk;
use crate::error::{StorageError, corruption};
use crate::sst::footer::FOOTER_BYTES;
use crate::sst::index::BlockHandle;
use crate::sst::reader::Table;
use crate::throttle::yield_budget::YieldBudget;
use bytes::Bytes;

/// Maximum size of a block that the sender verifies.
///
/// A larger block would be reread for each of the many chunks that it spans, so only the receiver verifies it.
const BLOCK_BYTES_MAX: u32 = 1 << 20;

impl<D: Disk> Table<D> {
    /// Returns `bytes` bytes at `offset` of the file, as they were originally written.
    ///
    /// Blocks of up to 1 MiB are read and verified. The index, filter and properties come from memory if pinned, and
    /// are otherwise read and verified. The footer is re-encoded, and padding is returned as zeros.
    ///
    /// # Errors
    /// Fails if the range extends past the end of the file, or if a part cannot be read or verified in 2 attempts.
    /// Corruption found in the second attempt is recorded in the table.
    pub async fn read_verified(&self, offset: u64, bytes: usize) -> Result<Bytes, StorageError> {
        let end = offset.saturating_add(bytes as u64);
        if end > self.table_ref().bytes {
            return Err(corruption(
                self.path(),
                offset,
                format!("{bytes} bytes"),
                format!("a file of {} bytes", self.table_ref().bytes),
            ));
        }
        let mut out = vec![0; bytes];
        let footer = self.footer();
        for section in [&footer.index, &footer.filter, &footer.properties] {
            if section.range.start < end && section.range.end > offset {
                copy_overlap(&mut out, offset, section.range.start, &self.section_bytes(section).await?);
            }
        }
        copy_overlap(&mut out, offset, self.table_ref().bytes - FOOTER_BYTES as u64, &self.footer().encode());
        let handles = if offset < footer.blocks_bytes { self.blocks_in(offset, end).await? } else { Vec::new() };
        if self.read_blocks(&handles, offset, &mut out).await.is_err() {
            let retry = self.read_blocks(&handles, offset, &mut out).await;
            retry.inspect_err(|error| self.record_corruption(error))?;
        }
        Ok(Bytes::from(out))
    }

    /// Returns the blocks that overlap the byte range `offset..end`.
    async fn blocks_in(&self, offset: u64, end: u64) -> Result<Vec<BlockHandle>, StorageError> {
        let table = self.with_index().await?;
        let Some(index) = table.index() else { return Ok(Vec::new()) };
        let handles = (index.first_block_after(offset)..).map_while(|number| index.handle(number));
        Ok(handles.take_while(|handle| handle.offset < end).collect())
    }

    /// Copies the consecutive blocks `handles` into `out`, which starts at the file offset `offset`, with one read.
    async fn read_blocks(&self, handles: &[BlockHandle], offset: u64, out: &mut [u8]) -> Result<(), StorageError> {
        let out_end = offset + out.len() as u64;
        let needed = |handle: &BlockHandle| match handle.bytes > BLOCK_BYTES_MAX {
            true => handle.offset.max(offset)..handle.end().min(out_end),
            false => handle.offset..handle.end(),
        };
        let Some((first, last)) = handles.first().zip(handles.last()) else { return Ok(()) };
        let start = needed(first).start;
        let span = self.read_raw(start, (needed(last).end - start) as usize).await?;
        let mut yielder = YieldBudget::default();
        for handle in handles {
            let range = needed(handle);
            let bytes = span.slice((range.start - start) as usize..(range.end - start) as usize);
            yielder.consume(bytes.len()).await;
            copy_overlap(out, offset, range.start, &bytes);
            if handle.bytes <= BLOCK_BYTES_MAX {
                self.verify_block(bytes, *handle)?;
            }
        }
        Ok(())
    }
}

/// Copies the part of `bytes` that overlaps `out`. The slices start at the file offsets `bytes_at` and `out_at`.
fn copy_overlap(out: &mut [u8], out_at: u64, bytes_at: u64, bytes: &[u8]) {
    let start = out_at.max(bytes_at);
    let end = (out_at + out.len() as u64).min(bytes_at + bytes.len() as u64);
    if start < end {
        let to = (start - out_at) as usize;
        let from = (start - bytes_at) as usize;
        let count = (end - start) as usize;
        out[to..to + count].copy_from_slice(&bytes[from..from + count]);
    }
}
