//! Reads entries from an open WAL, so that a leader can send them to lagging followers.
//!
//! The in-memory index gives the batches to read. They are read through a readahead window and fully verified.

use super::Wal;
use super::index::{BatchPosition, Span};
use super::record::{Assembler, RecordPart, decode_parts};
use super::segment::SegmentFile;
use super::segment::batch::{self, BATCH_BYTES_MAX, Batch, Decoded, PAGE_BYTES};
use super::segment::sector::Seed;
use crate::disk::{Disk, DiskBuf};
use crate::error::{StorageError, corruption};
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::ShardId;
use std::rc::Rc;

/// Readahead size, which lets one read cover several small batches.
const WINDOW_BYTES: u64 = 128 << 10;

/// A buffered range of one segment. Its handle keeps the segment from being recycled.
struct Window<F> {
    handle: Rc<SegmentFile<F>>,
    offset: u64,
    buf: DiskBuf,
    valid_bytes: usize,
}

impl<F> Window<F> {
    fn bytes_at(&self, segment: u64, offset: u64) -> Option<&[u8]> {
        let within = offset.checked_sub(self.offset).filter(|_| self.handle.sequence == segment)?;
        self.buf.get(..self.valid_bytes)?.get(within as usize..).filter(|bytes| bytes.len() >= PAGE_BYTES)
    }
}

pub(crate) async fn read_entries<D: Disk>(
    wal: Wal<D>,
    shard: ShardId,
    from: u64,
    max_bytes: usize,
) -> Result<Vec<Entry>, StorageError> {
    let spans: Vec<Span> = {
        let state = wal.shared.state.borrow();
        let Some(shard) = state.metadata.shards.get(&shard) else { return Ok(Vec::new()) };
        let durable = state.durable;
        // Limit the number of spans to bound the work per call. Many small batches then take several calls.
        shard.spans_from(from).take_while(|span| span.end_batch <= durable).take(max_bytes / PAGE_BYTES + 64).collect()
    };
    let seed = wal.shared.state.borrow().stream.seed;
    let mut reader = Reader { seed, wal, window: None };
    let mut out = Vec::new();
    let mut bytes = 0;
    for span in spans {
        let Some(entries) = reader.read_span(shard, span).await? else { break };
        for entry in entries.into_iter().filter(|entry| entry.index >= from) {
            bytes += entry.encoded_bytes();
            if bytes > max_bytes && !out.is_empty() {
                return Ok(out);
            }
            out.push(entry);
        }
    }
    Ok(out)
}

struct Reader<D: Disk> {
    wal: Wal<D>,
    seed: Seed,
    window: Option<Window<D::File>>,
}

impl<D: Disk> Reader<D> {
    /// Reads the entries of one span. Returns `None` if the span's segment was retired in the meantime.
    async fn read_span(&mut self, shard: ShardId, span: Span) -> Result<Option<Vec<Entry>>, StorageError> {
        let mut assembler = Assembler::default();
        let mut out: Vec<Entry> = Vec::new();
        let mut position = span.start;
        loop {
            let Some(batch) = self.read_batch(position).await? else { return Ok(None) };
            let next = position.offset + batch.bytes;
            let number = batch.number;
            let parts = decode_parts(batch.records, batch.count).map_err(|e| self.corruption(position, e))?;
            for part in parts {
                let RecordPart::Fragment { first, last, bytes } = part else { continue };
                let entry = assembler.feed(first, last, bytes, ()).map_err(|e| self.corruption(position, e))?;
                let ours = entry.map(|(entry, ())| entry).filter(|entry| entry.shard == shard);
                if let Some(entry) = ours.filter(|entry| (span.first..=span.last).contains(&entry.index)) {
                    // A batch may hold both an entry and its replacement.
                    out.retain(|earlier| earlier.index < entry.index);
                    out.push(entry);
                }
            }
            if number >= span.end_batch {
                break;
            }
            position = self.next_position(position.segment, next, number + 1);
        }
        if out.len() as u64 == span.last - span.first + 1 {
            return Ok(Some(out));
        }
        Err(self.corruption(span.start, format!("{} entries", out.len())))
    }

    /// Returns the position of batch `number`, whose predecessor ends at `offset` of `segment`.
    fn next_position(&self, segment: u64, offset: u64, number: u64) -> BatchPosition {
        let ended = self.wal.shared.state.borrow().segments.get(&segment).is_some_and(|s| offset >= s.end);
        if ended {
            BatchPosition { segment: segment + 1, offset: 0, number }
        } else {
            BatchPosition { segment, offset, number }
        }
    }

    /// Reads and verifies one batch. Returns `None` if its segment was retired.
    async fn read_batch(&mut self, position: BatchPosition) -> Result<Option<Batch>, StorageError> {
        // Try the readahead window first. If the batch extends past it, read again with the maximum batch size.
        for bytes in [WINDOW_BYTES, BATCH_BYTES_MAX as u64] {
            let buffered =
                self.window.as_ref().is_some_and(|w| w.bytes_at(position.segment, position.offset).is_some());
            if (!buffered || bytes > WINDOW_BYTES) && !self.fill_window(position, bytes).await? {
                return Ok(None);
            }
            let data =
                self.window.as_ref().and_then(|w| w.bytes_at(position.segment, position.offset)).unwrap_or_default();
            return match batch::decode(data, position.offset, position.segment, self.seed) {
                Decoded::Batch(batch) if batch.number == position.number => Ok(Some(batch)),
                Decoded::NeedMore if bytes == WINDOW_BYTES => continue,
                Decoded::Batch(batch) => Err(self.corruption(position, format!("batch {}", batch.number))),
                Decoded::ChecksumMismatch { expected, got } => {
                    Err(self.corruption(position, format!("chain checksum {got:#010x} instead of {expected:#010x}")))
                }
                _ => Err(self.corruption(position, "corrupt or unrelated data")),
            };
        }
        Ok(None)
    }

    async fn fill_window(&mut self, position: BatchPosition, max_bytes: u64) -> Result<bool, StorageError> {
        let (handle, end) = {
            let state = self.wal.shared.state.borrow();
            let Some(segment) = state.segments.get(&position.segment) else { return Ok(false) };
            (segment.handle.clone(), segment.end)
        };
        let bytes = max_bytes.min(end.saturating_sub(position.offset));
        let (got, buf) =
            self.wal.shared.disk.read_at(&handle.file, position.offset, DiskBuf::zeroed(bytes as usize)).await;
        self.window = Some(Window { handle, offset: position.offset, buf, valid_bytes: got? });
        Ok(true)
    }

    fn corruption(&self, position: BatchPosition, got: impl std::fmt::Display) -> StorageError {
        let path = self.window.as_ref().map(|window| window.handle.path.clone()).unwrap_or_default();
        corruption(&path, position.offset, format!("batch {}", position.number), got)
    }
}
