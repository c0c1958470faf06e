//! Replays the WAL's batches in order, and distinguishes a torn tail from corruption (FORMAT.md §1.5, steps 2 to 4).

use super::inspect::LocatedRecord;
use super::list_segments::SegmentHeader;
use super::segment_reader::SegmentReader;
use crate::disk::{Disk, DiskBuf};
use crate::error::StorageError;
use crate::wal::HardState;
use crate::wal::index::{BatchPosition, LogMetadata, ShardLog};
use crate::wal::record::{Assembler, DiskRecord, RecordPart, RecoveryPoint, decode_parts};
use crate::wal::segment::END_MARKER_NUMBER;
use crate::wal::segment::batch::{self, BATCH_BYTES_MAX, Batch, HeaderClaim, PAGE_BYTES};
use crate::wal::segment::sector::{self, SECTOR_BYTES, SectorState};
use crate::wal::writer::IN_FLIGHT_MAX;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::ShardId;
use std::collections::BTreeMap;

/// Maximum number of bytes that can be in flight after the last durable batch.
const IN_FLIGHT_BYTES: u64 = (IN_FLIGHT_MAX * BATCH_BYTES_MAX) as u64;
/// Read size for the tail check.
const TAIL_CHUNK_BYTES: u64 = 256 << 10;

/// An entry and the number of the batch in which it ends.
pub(super) type EntryWithBatch = (Entry, u64);

/// The state built from the batches accepted so far.
#[derive(Default)]
pub(super) struct Scanner {
    pub(super) metadata: LogMetadata,
    pub(super) entries: BTreeMap<ShardId, Vec<EntryWithBatch>>,
    /// The accepted batches that may become the recovery point, and the number of all accepted ones.
    pub(super) accepted: Vec<RecoveryPoint>,
    pub(super) batches: u64,
    /// The highest batch number that an accepted batch header marks as synced.
    pub(super) synced: u64,
    /// The oldest segment needed, according to the latest record that names one.
    pub(super) oldest: u64,
    /// Removed shards, each with the number of the batch that removed it.
    pub(super) removed_shards: Vec<(ShardId, u64)>,
    /// Whether the segment of the last accepted batch was prepared with an end marker.
    pub(super) expects_end_marker: bool,
    assembler: Assembler<BatchPosition>,
}

impl Scanner {
    /// Returns the number of the last accepted batch, or 0 if there is none.
    pub(super) fn last_batch(&self) -> u64 {
        self.accepted.last().map_or(0, |accepted| accepted.batch)
    }

    /// Frees the flushed entries that end in a synced batch up to `batch`. Recovery may have to rewrite later ones.
    pub(super) fn forget_flushed(&mut self, batch: u64, flushed: &dyn Fn(ShardId) -> u64) {
        let batch = batch.min(self.synced);
        for (&shard, entries) in &mut self.entries {
            let index = flushed(shard);
            entries.drain(..entries.partition_point(|(entry, end_batch)| entry.index <= index && *end_batch <= batch));
        }
        self.accepted.drain(..self.accepted.partition_point(|it| it.batch <= batch).saturating_sub(1));
    }

    /// Scans one segment up to the batch `until`, or up to the first batch that does not continue the WAL.
    ///
    /// Returns the end offset of the last accepted batch, or `None` if the segment contributed no batch. Failing to
    /// reach `until` is corruption.
    pub(super) async fn scan_segment<D: Disk>(
        &mut self,
        reader: &mut SegmentReader<D>,
        header: SegmentHeader,
        until: Option<RecoveryPoint>,
        on_record: &mut dyn FnMut(LocatedRecord<'_>),
    ) -> Result<Option<u64>, StorageError> {
        let mut offset = 0;
        while until.is_none_or(|point| self.last_batch() != point.batch) {
            let Some(batch) = reader.read_batch(offset).await? else { break };
            if !self.continues(&batch, offset, header, reader)? {
                break;
            }
            self.apply_batch(&batch, offset, reader, on_record)?;
            offset += batch.bytes;
        }
        let reached = self.accepted.last().copied();
        if let Some(point) = until.filter(|point| Some(*point) != reached) {
            let expected = format!("batch {}, which is known to be synced", point.batch);
            let got = format!("the end of the WAL after {reached:?}");
            return Err(reader.corruption(offset, expected, got));
        }
        Ok((offset > 0).then_some(offset))
    }

    /// Returns whether `batch` follows the last accepted batch. A matching number with a wrong chain is corruption.
    fn continues<D: Disk>(
        &self,
        batch: &Batch,
        offset: u64,
        header: SegmentHeader,
        reader: &SegmentReader<D>,
    ) -> Result<bool, StorageError> {
        let Some(last) = self.accepted.last() else { return Ok(true) };
        // Batch numbers jump after a recovery point. The scan of the previous segment has already reached that point.
        let next = if offset == 0 && header.recovery_point.is_some() { batch.number } else { last.batch + 1 };
        if batch.number != next || batch.number <= last.batch {
            return Ok(false);
        }
        if batch.prev_chain == last.chain {
            return Ok(true);
        }
        let expected = format!("previous chain checksum {:#010x}", last.chain);
        let got = format!("{:#010x}", batch.prev_chain);
        Err(reader.corruption(offset, expected, got))
    }

    fn apply_batch<D: Disk>(
        &mut self,
        batch: &Batch,
        offset: u64,
        reader: &SegmentReader<D>,
        on_record: &mut dyn FnMut(LocatedRecord<'_>),
    ) -> Result<(), StorageError> {
        let at = BatchPosition { segment: reader.sequence, offset, number: batch.number };
        self.synced = self.synced.max(batch.synced);
        let corruption =
            |got: String| reader.corruption(offset, format!("valid records in batch {}", batch.number), got);
        for part in decode_parts(batch.records.clone(), batch.count).map_err(|e| corruption(e.to_string()))? {
            match part {
                RecordPart::Complete(record) => {
                    on_record(LocatedRecord { start: at, end_batch: at.number, record: &record });
                    self.apply_record(&record, batch.number).map_err(corruption)?;
                }
                RecordPart::Fragment { first, last, bytes } => {
                    let entry = self.assembler.feed(first, last, bytes, at).map_err(|e| corruption(e.to_string()))?;
                    if let Some((entry, start)) = entry {
                        let record = DiskRecord::Entry(entry.clone());
                        on_record(LocatedRecord { start, end_batch: at.number, record: &record });
                        self.apply_entry(entry, start, batch.number).map_err(corruption)?;
                    }
                }
            }
        }
        self.batches += 1;
        self.expects_end_marker = batch.has_end_marker;
        self.accepted.push(RecoveryPoint { batch: batch.number, segment: reader.sequence, chain: batch.chain });
        Ok(())
    }

    fn apply_record(&mut self, record: &DiskRecord, number: u64) -> Result<(), String> {
        match record {
            DiskRecord::HeaderEnd { oldest, .. } | DiskRecord::OldestSegment(oldest) => self.oldest = *oldest,
            DiskRecord::ShardRemoved(shard) => {
                self.entries.remove(shard);
                self.removed_shards.push((*shard, number));
            }
            _ => {}
        }
        if let Some((shard, hard)) = hard_state_of(record) {
            let known = self.metadata.shards.get(&shard).map(|log| log.state.hard);
            if let Some(known) = known.filter(|known| !hard.can_follow(known)) {
                return Err(format!("{shard}: {hard:?} after {known:?}"));
            }
        }
        if !self.metadata.apply(record) {
            return Err(format!("{record:?} for a shard without a state record"));
        }
        let shard = match record {
            DiskRecord::Shard { state, .. } => state.shard,
            DiskRecord::Compacted { shard, .. } => *shard,
            _ => return Ok(()),
        };
        if let (Some(log), Some(entries)) = (self.metadata.shards.get(&shard), self.entries.get_mut(&shard)) {
            trim(log, entries);
        }
        Ok(())
    }

    fn apply_entry(&mut self, entry: Entry, start: BatchPosition, end_batch: u64) -> Result<(), String> {
        let Some(log) = self.metadata.shards.get_mut(&entry.shard) else {
            return Err(format!("an entry of {}, which has no state record", entry.shard));
        };
        // The first entry seen may follow entries in retired segments. The record that compacts those comes later.
        let next = log.first_index().map(|_| log.last_index().saturating_add(1));
        if entry.index <= log.state.compacted_index || next.is_some_and(|next| entry.index > next) {
            return Err(format!("{} index {} when the next index is {next:?}", entry.shard, entry.index));
        }
        log.append(entry.index, entry.term, start, end_batch);
        let entries = self.entries.entry(entry.shard).or_default();
        let keep = entries.partition_point(|(earlier, _)| earlier.index < entry.index);
        entries.truncate(keep);
        entries.push((entry, end_batch));
        Ok(())
    }
}

fn hard_state_of(record: &DiskRecord) -> Option<(ShardId, HardState)> {
    match record {
        DiskRecord::HardState { shard, hard, .. } => Some((*shard, *hard)),
        DiskRecord::Shard { state, .. } => Some((state.shard, state.hard)),
        _ => None,
    }
}

/// Removes from `entries` those that were truncated or compacted from `log`.
fn trim(log: &ShardLog, entries: &mut Vec<EntryWithBatch>) {
    let first = log.first_index().unwrap_or(u64::MAX);
    let last = log.last_index();
    entries.retain(|(entry, _)| (first..=last).contains(&entry.index));
}

/// The result of checking the data after the last accepted batch.
#[derive(Default)]
pub(super) struct Tail {
    /// The highest batch number in any valid sector.
    pub(super) max_batch: u64,
    /// Index of the first sector that belongs to a later batch. Such a sector indicates a torn tail.
    pub(super) torn_sector: Option<u64>,
    /// Whether a sector of the end marker is intact.
    pub(super) has_end_marker: bool,
    /// The first corrupt sector beyond the in-flight range. It matters only in a newer segment that holds a later
    /// batch.
    distant_corruption: Option<StorageError>,
}

/// The end of the accepted batches, relative to the segment being checked.
#[derive(Clone, Copy)]
pub(super) struct WalEnd {
    /// Byte offset at which the check starts.
    pub(super) offset: u64,
    /// Number of the last accepted batch.
    pub(super) last_batch: u64,
    /// Whether that batch is in this segment.
    pub(super) in_this_segment: bool,
}

/// Checks every sector from `end.offset` to the end of the segment. Fails unless a crash can explain all of them.
pub(super) async fn check_tail<D: Disk>(reader: &SegmentReader<D>, end: WalEnd) -> Result<Tail, StorageError> {
    let mut tail = Tail::default();
    let left = reader.size.saturating_sub(end.offset);
    let mut at = end.offset;
    let mut buf = DiskBuf::zeroed(left.min(TAIL_CHUNK_BYTES) as usize);
    loop {
        let (got, returned) = reader.read(at, buf).await?;
        buf = returned;
        let (sectors, _) = buf[..got].as_chunks();
        for sector in sectors {
            tail.check_sector(reader, at, sector, end)?;
            at += SECTOR_BYTES as u64;
        }
        if sectors.is_empty() {
            // Batches are contiguous, so a distant corrupt sector can be live data only in a newer segment that holds a
            // later batch.
            return match tail
                .distant_corruption
                .take()
                .filter(|_| !end.in_this_segment && tail.max_batch > end.last_batch)
            {
                Some(corruption) => Err(corruption),
                None => Ok(tail),
            };
        }
    }
}

impl Tail {
    fn check_sector<D: Disk>(
        &mut self,
        reader: &SegmentReader<D>,
        at: u64,
        sector: &[u8; SECTOR_BYTES],
        end: WalEnd,
    ) -> Result<(), StorageError> {
        let index = at / SECTOR_BYTES as u64;
        match sector::classify(sector, index as u32, reader.seed) {
            SectorState::Zero => {}
            SectorState::Corrupt { expected, got } => {
                let got = format!("crc {got:#010x}: the sector is corrupt or belongs to another store");
                let corruption = reader.corruption(at, format!("a sector of this WAL with crc {expected:#010x}"), got);
                if at < end.offset + IN_FLIGHT_BYTES {
                    return Err(corruption);
                }
                // Beyond the in-flight range, the sector normally holds stale data, whose corruption is harmless.
                self.distant_corruption.get_or_insert(corruption);
            }
            SectorState::Misdirected { index: found_index } => {
                return Err(reader.corruption(
                    at,
                    format!("sector {index}"),
                    format!("sector {found_index} (misdirected write)"),
                ));
            }
            SectorState::Valid { number: END_MARKER_NUMBER, .. } => self.has_end_marker = true,
            SectorState::Valid { number, starts_batch } => {
                self.max_batch = self.max_batch.max(number);
                if number <= end.last_batch {
                    return Ok(());
                }
                self.torn_sector = self.torn_sector.or(Some(index));
                if end.in_this_segment && number > end.last_batch + IN_FLIGHT_MAX as u64 {
                    let expected =
                        format!("batch {}, which was synced before batch {number} started", end.last_batch + 1);
                    return Err(reader.corruption(at, expected, format!("a sector of batch {number}")));
                }
                if starts_batch && at.is_multiple_of(PAGE_BYTES as u64) {
                    check_tail_header(reader, at, sector, number, end.last_batch)?;
                }
            }
        }
        Ok(())
    }
}

/// Checks that a batch header in the tail belongs to this segment and does not mark a missing batch as synced.
fn check_tail_header<D: Disk>(
    reader: &SegmentReader<D>,
    at: u64,
    sector: &[u8; SECTOR_BYTES],
    number: u64,
    last: u64,
) -> Result<(), StorageError> {
    match batch::header_claim(sector, reader.sequence) {
        HeaderClaim::Synced(synced) if synced > last => {
            let expected = format!("batch {}, because batch {number} marks batch {synced} as synced", last + 1);
            Err(reader.corruption(at, expected, format!("a WAL that ends at batch {last}")))
        }
        HeaderClaim::OtherSegment(segment) => {
            let expected = format!("a batch of segment {}", reader.sequence);
            Err(reader.corruption(at, expected, format!("batch {number} of segment {segment} (misdirected write)")))
        }
        HeaderClaim::Synced(_) | HeaderClaim::None => Ok(()),
    }
}
