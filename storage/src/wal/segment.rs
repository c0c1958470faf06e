//! A segment: a file of batches, each of self-proving sectors (FORMAT.md §1.1 to §1.4).

pub(crate) mod batch;
pub(crate) mod sector;

use super::index::LogMetadata;
use super::record::{DiskRecord, RecoveryPoint};
use batch::BatchBuilder;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::ShardId;
use std::rc::Rc;

/// Smallest segment: a head and four batches must fit.
pub(crate) const SEGMENT_BYTES_MIN: u64 = 128 << 10;

/// The largest batch in segments of `segment_bytes`: at most 1 MiB, and at most an eighth, so that what recovery writes
/// again (up to four batches) leaves room.
pub(crate) fn batch_bytes(segment_bytes: u64) -> usize {
    (segment_bytes / 8 / 4096 * 4096).min(batch::BATCH_BYTES_MAX as u64) as usize
}

/// Name of a segment's file.
pub(crate) fn file_name(sequence: u64) -> String {
    format!("segment-{sequence:016x}.log")
}

/// The sequence in a file's name; `None` when it is no segment's.
pub(crate) fn parse_sequence(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("segment-")?.strip_suffix(".log")?;
    let lower = digits.len() == 16 && !digits.bytes().any(|b| b.is_ascii_uppercase());
    u64::from_str_radix(digits, 16).ok().filter(|sequence| lower && *sequence > 0)
}

/// An open segment file. Whoever reads holds it, so that it is not recycled underneath.
pub(crate) struct SegmentFile<F> {
    pub(crate) file: F,
    pub(crate) sequence: u64,
    pub(crate) path: String,
    /// Length of the file.
    pub(crate) bytes: u64,
}

/// A live segment.
pub(crate) struct Segment<F> {
    pub(crate) handle: Rc<SegmentFile<F>>,
    /// Where its batches end.
    pub(crate) end: u64,
}

/// Everything a segment's head restates, in order, but for the closing record. `kept` says up to which index a shard's
/// entries in older segments still hold.
pub(crate) fn header_records(
    metadata: &LogMetadata,
    recovery_point: Option<RecoveryPoint>,
    kept: impl Fn(ShardId) -> u64,
) -> Vec<DiskRecord> {
    let mut out: Vec<DiskRecord> = recovery_point.map(DiskRecord::RecoveryPoint).into_iter().collect();
    out.push(DiskRecord::Store { admitted: metadata.admitted });
    out.extend(metadata.peers.iter().map(|(&store, &incarnation)| DiskRecord::Peer { store, incarnation }));
    out.extend(
        metadata
            .shards
            .iter()
            .map(|(&shard, log)| DiskRecord::Shard { state: log.state.clone(), kept_index: kept(shard) }),
    );
    out
}

/// What a head's closing record says.
#[derive(Clone, Copy)]
pub(crate) struct HeaderEnd {
    /// Number of the head's first batch.
    pub(crate) first_batch: u64,
    /// The oldest segment still needed.
    pub(crate) oldest_segment: u64,
}

/// Packs a head, entries to carry over, and `head complete` into batches of at most `batch_bytes`. `placed` hears, per entry,
/// in which batch it begins and in which it ends.
pub(crate) fn pack_header(
    header: Vec<DiskRecord>,
    entries: &[Entry],
    end: HeaderEnd,
    batch_bytes: usize,
    mut on_placed: impl FnMut(&Entry, usize, usize),
) -> Vec<BatchBuilder> {
    let states = header.iter().filter(|record| matches!(record, DiskRecord::Shard { .. })).count() as u64;
    let HeaderEnd { first_batch, oldest_segment } = end;
    let mut batches = vec![BatchBuilder::new(batch_bytes)];
    let mut last = 0;
    for record in header.iter().chain(std::iter::once(&DiskRecord::HeaderEnd {
        states,
        oldest: oldest_segment,
        first: first_batch,
    })) {
        if matches!(record, DiskRecord::HeaderEnd { .. }) {
            for entry in entries {
                let start_batch = pack_entry(entry, batch_bytes, &mut batches);
                last = batches.len() - 1;
                on_placed(entry, start_batch, last);
            }
        }
        if !batches[last].put(record) {
            batches.push(BatchBuilder::new(batch_bytes));
            last += 1;
            assert!(batches[last].put(record), "a record larger than a batch");
        }
    }
    batches
}

/// Puts one entry behind the last batch's records; the batch in which it begins.
fn pack_entry(entry: &Entry, batch_bytes: usize, batches: &mut Vec<BatchBuilder>) -> usize {
    let (mut written, mut start_batch) = (0, None);
    loop {
        let last = batches.len() - 1;
        match batches[last].put_entry(entry, written, batch_bytes) {
            batch::PutResult::Done => return start_batch.unwrap_or(last),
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
