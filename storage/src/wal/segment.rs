//! WAL segment files and their headers (FORMAT.md §1.1 to §1.4).
//!
//! A segment is a sequence of batches, and a batch is a sequence of checksummed sectors. The first batches form the
//! segment header, a checkpoint of all state other than entries, so that older segments can be recycled.
//!
//! The last page is the *end marker*, which is durable before the first batch. Unused space reads as zeros, so without
//! the marker a file that was cut short or zeroed at its end would look like a WAL with fewer batches.

pub(crate) mod batch;
pub(crate) mod sector;

use super::index::LogMetadata;
use super::record::{DiskRecord, RecoveryPoint};
use crate::disk::{Disk, DiskBuf};
use crate::error::DiskError;
use batch::{BatchBuilder, PAGE_BYTES};
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::ShardId;
use sector::{SECTOR_BYTES, Seed};
use std::rc::Rc;

/// Minimum segment size, which must fit a header and 4 batches.
pub(crate) const SEGMENT_BYTES_MIN: u64 = 128 << 10;
/// The batch number in the sectors of an end marker. It is below that of every batch, so they count as stale data.
pub(crate) const END_MARKER_NUMBER: u64 = 1;

/// Returns the maximum batch size: 1/8 of a segment, rounded down to 4,096 bytes, and at most 1 MiB.
///
/// The limit leaves free space in a new segment after recovery has rewritten up to 4 batches.
pub(crate) fn batch_bytes(segment_bytes: u64) -> usize {
    (segment_bytes / 8 / 4096 * 4096).min(batch::BATCH_BYTES_MAX as u64) as usize
}

/// Returns the file name of a segment.
pub fn file_name(sequence: u64) -> String {
    format!("segment-{sequence:016x}.log")
}

/// Returns the path of segment `sequence` in the WAL directory `dir`.
pub(crate) fn path(dir: &str, sequence: u64) -> String {
    format!("{dir}/{}", file_name(sequence))
}

/// Parses the sequence number from a file name. Returns `None` if the name is not a segment's.
pub(crate) fn parse_sequence(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("segment-")?.strip_suffix(".log")?;
    let lower = digits.len() == 16 && !digits.bytes().any(|b| b.is_ascii_uppercase());
    u64::from_str_radix(digits, 16).ok().filter(|sequence| lower && *sequence > 0)
}

/// An open segment file. Readers hold a reference to it, which keeps the file from being recycled.
pub(crate) struct SegmentFile<F> {
    pub(crate) file: F,
    pub(crate) sequence: u64,
    pub(crate) path: String,
    /// File size in bytes.
    pub(crate) bytes: u64,
}

impl<F> SegmentFile<F> {
    /// Returns the bytes that batches may use, which is also the offset of the end marker.
    pub(crate) fn capacity(&self) -> u64 {
        self.bytes - PAGE_BYTES as u64
    }

    /// Makes the end marker and the file's name in `dir` durable. Only then may the segment take batches.
    pub(crate) async fn finish_preparing(
        &self,
        disk: &impl Disk<File = F>,
        dir: &str,
        seed: Seed,
    ) -> Result<(), DiskError> {
        let mut marker = DiskBuf::zeroed(PAGE_BYTES);
        let (sectors, _) = marker.as_chunks_mut();
        let first_index = (self.capacity() / SECTOR_BYTES as u64) as u32;
        for (sector, index) in sectors.iter_mut().zip(first_index..) {
            sector::seal(sector, END_MARKER_NUMBER, index, false, seed);
        }
        disk.write_durable(&self.file, self.capacity(), marker).await.0?;
        disk.sync_dir(dir).await
    }
}

/// Returns the sequence numbers of the segment files in `dir`, in ascending order.
pub(crate) async fn list(disk: &impl Disk, dir: &str) -> Result<Vec<u64>, DiskError> {
    let names = disk.list(dir).await?;
    let mut files: Vec<u64> = names.iter().filter_map(|name| parse_sequence(name)).collect();
    files.sort_unstable();
    Ok(files)
}

/// A live segment.
pub(crate) struct Segment<F> {
    pub(crate) handle: Rc<SegmentFile<F>>,
    /// Byte offset of the end of the last batch.
    pub(crate) end: u64,
}

/// Returns the state records of a segment header, in order and without the closing record.
///
/// `kept` returns the index up to which a shard's entries in older segments stay valid.
pub(crate) fn header_records(
    metadata: &LogMetadata,
    recovery_point: Option<RecoveryPoint>,
    kept: impl Fn(ShardId) -> u64,
) -> Vec<DiskRecord> {
    let mut out: Vec<DiskRecord> = recovery_point.map(DiskRecord::RecoveryPoint).into_iter().collect();
    out.extend(
        metadata
            .shards
            .iter()
            .map(|(&shard, log)| DiskRecord::Shard { state: log.state.clone(), kept_index: kept(shard) }),
    );
    out
}

/// Values for the closing record of a segment header.
#[derive(Clone, Copy)]
pub(crate) struct HeaderEnd {
    /// Number of the header's first batch.
    pub(crate) first_batch: u64,
    /// The oldest segment still needed.
    pub(crate) oldest_segment: u64,
}

/// Packs the `header` records, the rewritten `entries` and the closing record into batches of at most `batch_bytes`.
///
/// Returns the batches and, for each entry, the positions among them of its first and its last batch.
pub(crate) fn pack_header(
    header: Vec<DiskRecord>,
    entries: &[Entry],
    end: HeaderEnd,
    batch_bytes: usize,
) -> (Vec<BatchBuilder>, Vec<(usize, usize)>) {
    let states = header.iter().filter(|record| matches!(record, DiskRecord::Shard { .. })).count() as u64;
    let HeaderEnd { first_batch, oldest_segment } = end;
    let mut batches = vec![BatchBuilder::new(batch_bytes)];
    header.iter().for_each(|record| pack_record(record, batch_bytes, &mut batches));
    let positions = entries.iter().map(|entry| pack_entry(entry, batch_bytes, &mut batches)).collect();
    let closing = DiskRecord::HeaderEnd { states, oldest: oldest_segment, first: first_batch };
    pack_record(&closing, batch_bytes, &mut batches);
    (batches, positions)
}

/// Adds `record` to the last of `batches`, or to a new batch if it does not fit.
fn pack_record(record: &DiskRecord, batch_bytes: usize, batches: &mut Vec<BatchBuilder>) {
    if !batches.last_mut().is_some_and(|last| last.put(record)) {
        let mut batch = BatchBuilder::new(batch_bytes);
        let fits = batch.put(record);
        assert!(fits, "a header record must fit in an empty batch");
        batches.push(batch);
    }
}

/// Appends an entry to `batches`, adding batches as needed. Returns the positions of the batches in which the entry
/// starts and ends.
fn pack_entry(entry: &Entry, batch_bytes: usize, batches: &mut Vec<BatchBuilder>) -> (usize, usize) {
    let mut written = 0;
    let mut start_batch = None;
    loop {
        let last = batches.len() - 1;
        match batches[last].put_entry(entry, written, batch_bytes) {
            batch::PutResult::Done => return (start_batch.unwrap_or(last), last),
            batch::PutResult::Partial(now) => {
                start_batch = start_batch.or(Some(last));
                written = now;
            }
            batch::PutResult::Full => {}
        }
        batches.push(BatchBuilder::new(batch_bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_encodes_the_sequence() {
        assert_eq!(file_name(0x2a), "segment-000000000000002a.log");
        assert_eq!(parse_sequence(&file_name(0x2a)), Some(0x2a));
        let wrong = ["segment-2a.log", "segment-000000000000002A.log", "segment-0000000000000000.log", "LOCK"];
        assert!(wrong.iter().all(|name| parse_sequence(name).is_none()));
    }
}
