//! Reads the segment headers and determines which segments make up the WAL (FORMAT.md §1.5, step 1).

use super::segment_reader::{SegmentDir, SegmentReader};
use crate::disk::Disk;
use crate::error::StorageError;
use crate::wal::record::{DiskRecord, RecordPart, RecoveryPoint, decode_parts};
use crate::wal::segment::batch::{FLAG_FIRST, FLAG_HEADER};
use std::collections::BTreeMap;

/// A summary of a complete segment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// Present if recovery created the segment.
    pub(super) recovery_point: Option<RecoveryPoint>,
    /// The size of the header's batches.
    pub(super) bytes: u64,
}

/// Reads a segment's header. Returns `None` if the header is incomplete, which means that the segment is uninitialized.
pub(super) async fn read_header<D: Disk>(reader: &mut SegmentReader<D>) -> Result<Option<SegmentHeader>, StorageError> {
    let mut offset = 0;
    let mut previous = None;
    let mut states = 0;
    let mut recovery_point = None;
    let mut first_batch = 0;
    while let Some(batch) = reader.read_batch(offset).await? {
        let expected_flags = if offset == 0 { FLAG_FIRST | FLAG_HEADER } else { FLAG_HEADER };
        let continues = previous.is_none_or(|chained| chained == (batch.number - 1, batch.prev_chain));
        if batch.flags != expected_flags || !continues {
            return Ok(None);
        }
        if offset == 0 {
            first_batch = batch.number;
        }
        let all = decode_parts(batch.records, batch.count).map_err(|e| reader.corruption(offset, "records", e))?;
        for part in all {
            match part {
                RecordPart::Complete(DiskRecord::Shard { .. }) => states += 1,
                RecordPart::Complete(DiskRecord::RecoveryPoint(here)) => recovery_point = Some(here),
                RecordPart::Complete(DiskRecord::HeaderEnd { states: all, first, .. })
                    if (all, first) == (states, first_batch) =>
                {
                    return Ok(Some(SegmentHeader { recovery_point, bytes: offset + batch.bytes }));
                }
                RecordPart::Complete(DiskRecord::HeaderEnd { states: all, first, .. }) => {
                    let expected = format!("a segment header with {all} shard states from batch {first}");
                    return Err(reader.corruption(
                        offset,
                        expected,
                        format!("{states} shard states from batch {first_batch}"),
                    ));
                }
                RecordPart::Complete(_) | RecordPart::Fragment { .. } => {}
            }
        }
        previous = Some((batch.number, batch.chain));
        offset += batch.bytes;
    }
    Ok(None)
}

/// Reads the header of every segment. Uninitialized segments map to `None`.
pub(super) async fn read_headers<D: Disk>(
    source: &SegmentDir<'_, D>,
    sequences: &[u64],
) -> Result<BTreeMap<u64, Option<SegmentHeader>>, StorageError> {
    let mut out = BTreeMap::new();
    for &sequence in sequences {
        let mut reader = source.open(sequence).await?;
        out.insert(sequence, read_header(&mut reader).await?);
    }
    Ok(out)
}

/// Returns the live segments, oldest first.
///
/// The search goes backward from the newest initialized segment. A segment's predecessor is the segment named by its
/// recovery point, or otherwise the one with the previous sequence number.
pub(super) fn live_segments(headers: &BTreeMap<u64, Option<SegmentHeader>>) -> Vec<(u64, SegmentHeader)> {
    let initialized = |sequence: &u64| headers.get(sequence).copied().flatten().map(|header| (*sequence, header));
    let mut out: Vec<(u64, SegmentHeader)> = headers.keys().rev().find_map(initialized).into_iter().collect();
    while let Some((sequence, header)) = out.last() {
        let previous = header.recovery_point.map_or(sequence - 1, |point| point.segment);
        match initialized(&previous).filter(|(previous, _)| previous < sequence) {
            Some(older) => out.push(older),
            None => break,
        }
    }
    out.reverse();
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_segments_follow_recovery_points_and_stop_at_a_gap() {
        let regular = Some(SegmentHeader { bytes: 0, recovery_point: None });
        let recovered = |segment| {
            Some(SegmentHeader { bytes: 0, recovery_point: Some(RecoveryPoint { batch: 1, segment, chain: 0 }) })
        };
        let run = |headers: &[(u64, Option<SegmentHeader>)]| -> Vec<u64> {
            live_segments(&headers.iter().copied().collect()).into_iter().map(|(sequence, _)| sequence).collect()
        };
        assert_eq!(run(&[(3, regular), (4, regular), (5, regular), (6, None)]), [3, 4, 5]);
        assert_eq!(run(&[(2, regular), (4, regular), (5, regular)]), [4, 5]);
        assert_eq!(run(&[(3, regular), (4, regular), (5, recovered(3))]), [3, 5], "segment 4 is superseded");
        assert_eq!(run(&[(3, regular), (4, recovered(0))]), [4]);
        assert_eq!(run(&[(3, None)]), [0_u64; 0]);
    }
}
