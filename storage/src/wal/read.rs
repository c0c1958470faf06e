//! Reading entries back while the log runs: for followers that are behind.

use super::Wal;
use super::index::{BatchPosition, Span};
use super::record::{Assembler, RecordPart, decode_parts};
use super::segment::SegmentFile;
use super::segment::batch::{self, BATCH_BYTES_MAX, Batch, Decoded, PAGE_BYTES};
use super::segment::sector::Seed;
use crate::disk::{Disk, DiskBuf};
use crate::error::StorageError;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::ShardId;
use std::rc::Rc;

/// Read at once, so that small batches in a row cost one operation.
const WINDOW_BYTES: u64 = 128 << 10;

/// A part of one segment, in memory. Holding it keeps the segment from being recycled.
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
        // Bounded work: small entries in many batches are answered in several calls.
        shard.spans_from(from).take_while(|span| span.end_batch <= durable).take(max_bytes / PAGE_BYTES + 64).collect()
    };
    let seed = wal.shared.state.borrow().stream.seed;
    let mut reader = Reader { seed, wal, window: None };
    let (mut out, mut bytes) = (Vec::new(), 0);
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
    /// The entries of one span; `None` when its segment was recycled meanwhile.
    async fn read_span(&mut self, shard: ShardId, span: Span) -> Result<Option<Vec<Entry>>, StorageError> {
        let mut assembler = Assembler::new();
        let mut out: Vec<Entry> = Vec::new();
        let mut position = span.start;
        loop {
            let Some(batch) = self.read_batch(position).await? else { return Ok(None) };
            let (next, number) = (position.offset + batch.bytes, batch.number);
            let parts =
                decode_parts(batch.records, batch.count).map_err(|e| self.corruption(position, e.to_string()))?;
            for part in parts {
                let RecordPart::Fragment { first, last, bytes } = part else { continue };
                let entry =
                    assembler.feed(first, last, bytes, ()).map_err(|e| self.corruption(position, e.to_string()))?;
                let ours = entry.map(|(entry, ())| entry).filter(|entry| entry.shard == shard);
                if let Some(entry) = ours.filter(|entry| (span.first..=span.last).contains(&entry.index)) {
                    // The same batch may hold an entry and the one that replaced it.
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

    /// Where the batch behind the one that ends at `offset` stands.
    fn next_position(&self, segment: u64, offset: u64, number: u64) -> BatchPosition {
        let ended = self.wal.shared.state.borrow().segments.get(&segment).is_some_and(|s| offset >= s.end);
        if ended {
            BatchPosition { segment: segment + 1, offset: 0, number }
        } else {
            BatchPosition { segment, offset, number }
        }
    }

    /// Reads and verifies one batch; `None` when its segment was recycled.
    async fn read_batch(&mut self, position: BatchPosition) -> Result<Option<Batch>, StorageError> {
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
                    Err(self.corruption(position, format!("chain {got:#010x} instead of {expected:#010x}")))
                }
                _ => Err(self.corruption(position, "rot, or something else".to_owned())),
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

    fn corruption(&self, position: BatchPosition, got: String) -> StorageError {
        let path = self.window.as_ref().map(|window| window.handle.path.clone()).unwrap_or_default();
        StorageError::Corruption { path, offset: position.offset, expected: format!("batch {}", position.number), got }
    }
}
