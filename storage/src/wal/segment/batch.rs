//! Encoding of WAL batches. A batch is the unit of group commit: one aligned write and one sync (FORMAT.md §1.2).
//!
//! Each batch header holds a chain checksum, which covers the batch and the chain checksum of its predecessor.

use super::sector::{self, PAYLOAD_BYTES, SECTOR_BYTES, SectorState, SectorWriter, Seed};
use crate::disk::DiskBuf;
use crate::wal::record::{DiskRecord, FIRST_FRAGMENT, KIND_ENTRY, LAST_FRAGMENT, RECORD_HEADER_BYTES, RecordHeader};
use bytes::Bytes;
use ringkv_wire::entry::{ENTRY_HEADER_BYTES, Entry};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Maximum size of a batch on disk, including sector trailers.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;
/// Alignment of the start and end of a batch.
pub(crate) const PAGE_BYTES: usize = 4096;
/// The format version that this build writes, and the newest that it reads.
pub(crate) const VERSION: u16 = 3;
/// The batch is part of its segment's header.
pub(crate) const FLAG_HEADER: u16 = 1;
/// The batch is the first of its segment.
pub(crate) const FLAG_FIRST: u16 = 2;
const MAGIC: [u8; 4] = *b"RKLB";
const HEADER_BYTES: usize = 64;
const CHAINED_BYTES: usize = 48;
/// Minimum size of a fragment, except for an entry's last one.
const FRAGMENT_BYTES_MIN: usize = 2048;
/// A part of an entry body of at least this size is copied only once, directly into the sectors.
const SHARED_BYTES_MIN: usize = 16 << 10;
/// A batch is summed, copied and sealed in steps of this size, so that only the first of the three passes misses the
/// CPU cache. It is the block size of the fastest loop of the `crc32c` crate, times 2, plus room for its alignment.
const STEP_BYTES: usize = (48 << 10) + 8;
const SECTORS_PER_PAGE: usize = PAGE_BYTES / SECTOR_BYTES;

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct BatchHeader {
    magic: [u8; 4],
    version: U16,
    flags: U16,
    number: U64,
    segment: U64,
    synced: U64,
    sectors: U32,
    record_bytes: U32,
    records: U32,
    prev_chain: U32,
    chain: U32,
    /// 1 if the segment has an end marker. Release 0.3 writes 0, and ignores the field.
    has_end_marker: u8,
    zero: [u8; 11],
}
const _: () = assert!(size_of::<BatchHeader>() == HEADER_BYTES);
const _: () = assert!(std::mem::offset_of!(BatchHeader, chain) == CHAINED_BYTES);

/// The result of adding an entry to a batch.
pub(crate) enum PutResult {
    /// The rest of the entry was added.
    Done,
    /// The batch is full. The value is the number of the entry's bytes written so far, including earlier batches.
    Partial(usize),
    /// Nothing was added. Continue in the next batch.
    Full,
}

/// A batch under construction. The payload holds space for the header, followed by the records.
pub(crate) struct BatchBuilder {
    payload: Vec<u8>,
    /// The large bodies that `payload` omits, each with the offset in `payload` at which it belongs.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
    records: u32,
    capacity: usize,
}

fn capacity_of(bytes: usize) -> usize {
    bytes / PAGE_BYTES * SECTORS_PER_PAGE * PAYLOAD_BYTES
}

impl BatchBuilder {
    /// Creates an empty batch that occupies at most `bytes` on disk.
    pub(crate) fn new(bytes: usize) -> BatchBuilder {
        let mut payload = Vec::with_capacity(SECTOR_BYTES);
        payload.resize(HEADER_BYTES, 0);
        BatchBuilder { payload, shared: Vec::new(), shared_bytes: 0, records: 0, capacity: capacity_of(bytes) }
    }

    /// Reserves memory for `bytes` of entries, up to the batch's capacity, to avoid copying on reallocation.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.payload.reserve(self.remaining().min(bytes + bytes / ENTRY_HEADER_BYTES * RECORD_HEADER_BYTES));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records == 0
    }

    fn remaining(&self) -> usize {
        self.capacity.saturating_sub(self.payload.len() + self.shared_bytes)
    }

    /// Adds a record other than an entry. Returns `false` if the record does not fit.
    pub(crate) fn put(&mut self, record: &DiskRecord) -> bool {
        let bytes = record.encode();
        if bytes.len() > self.remaining() {
            return false;
        }
        self.payload.extend_from_slice(&bytes);
        self.records += 1;
        true
    }

    /// Adds an entry whose first `written` bytes are already in earlier batches.
    ///
    /// The remainder is split only if it would not fit in an empty batch of `batch_bytes`.
    pub(crate) fn put_entry(&mut self, entry: &Entry, written: usize, batch_bytes: usize) -> PutResult {
        let remaining = entry.encoded_bytes() - written;
        let fits_one = RECORD_HEADER_BYTES + remaining <= capacity_of(batch_bytes) - HEADER_BYTES;
        let min_bytes = if fits_one { remaining } else { FRAGMENT_BYTES_MIN.min(remaining) };
        if RECORD_HEADER_BYTES + min_bytes > self.remaining() {
            return PutResult::Full;
        }
        let n = remaining.min(self.remaining() - RECORD_HEADER_BYTES);
        let first = if written == 0 { FIRST_FRAGMENT } else { 0 };
        let last = if n == remaining { LAST_FRAGMENT } else { 0 };
        let header = RecordHeader { kind: KIND_ENTRY, flags: first | last, zero: U16::ZERO, bytes: U32::new(n as u32) };
        self.payload.extend_from_slice(header.as_bytes());
        let from = written;
        let to = written + n;
        if from < ENTRY_HEADER_BYTES {
            self.payload.extend_from_slice(&entry.header()[from..to.min(ENTRY_HEADER_BYTES)]);
        }
        if to > ENTRY_HEADER_BYTES {
            let body = &entry.body[from.saturating_sub(ENTRY_HEADER_BYTES)..to - ENTRY_HEADER_BYTES];
            if body.len() >= SHARED_BYTES_MIN {
                self.shared.push((self.payload.len(), entry.body.slice_ref(body)));
                self.shared_bytes += body.len();
            } else {
                self.payload.extend_from_slice(body);
            }
        }
        self.records += 1;
        if n == remaining { PutResult::Done } else { PutResult::Partial(to) }
    }
}

/// Calls `visit` with the records of a batch in order, as slices of `payload` and of the `shared` bodies.
fn visit_records(payload: &[u8], shared: &[(usize, Bytes)], mut visit: impl FnMut(&[u8])) {
    let mut from = HEADER_BYTES;
    for (offset, body) in shared {
        visit(&payload[from..*offset]);
        visit(body);
        from = *offset;
    }
    visit(&payload[from..]);
}

/// The state that links consecutive batches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchStream {
    /// Number of the next batch.
    pub(crate) next_number: u64,
    /// Chain checksum of the previous batch.
    pub(crate) chain: u32,
    pub(crate) seed: Seed,
}

impl BatchStream {
    /// Encodes the next batch for `offset` of `segment`, and returns the bytes to write.
    ///
    /// `synced` is the highest batch number known to be durable.
    pub(crate) fn seal(
        &mut self,
        builder: BatchBuilder,
        segment: u64,
        offset: u64,
        synced: u64,
        flags: u16,
    ) -> DiskBuf {
        let BatchBuilder { payload, shared, shared_bytes, records, capacity } = builder;
        let payload_bytes = payload.len() + shared_bytes;
        assert!(records > 0 && payload_bytes <= capacity);
        assert!(synced < self.next_number && offset.is_multiple_of(PAGE_BYTES as u64));
        let sectors = payload_bytes.div_ceil(PAYLOAD_BYTES).next_multiple_of(SECTORS_PER_PAGE);
        let mut header = BatchHeader {
            magic: MAGIC,
            version: U16::new(VERSION),
            flags: U16::new(flags),
            number: U64::new(self.next_number),
            segment: U64::new(segment),
            synced: U64::new(synced),
            sectors: U32::new(sectors as u32),
            record_bytes: U32::new((payload_bytes - HEADER_BYTES) as u32),
            records: U32::new(records),
            prev_chain: U32::new(self.chain),
            chain: U32::ZERO,
            has_end_marker: 1,
            zero: [0; 11],
        };
        let mut chain = ringkv_wire::checksum(&header.as_bytes()[..CHAINED_BYTES]);
        let mut buf = DiskBuf::for_overwriting(sectors * SECTOR_BYTES);
        let first_index = (offset / SECTOR_BYTES as u64) as u32;
        let mut writer = SectorWriter::new(&mut buf, HEADER_BYTES, self.next_number, first_index, self.seed);
        visit_records(&payload, &shared, |part| {
            for step in part.chunks(STEP_BYTES) {
                chain = ringkv_wire::checksum_append(chain, step);
                writer.append(step);
            }
        });
        header.chain = U32::new(chain);
        writer.finish(header.as_bytes());
        self.next_number += 1;
        self.chain = chain;
        buf
    }
}

/// A decoded batch whose sectors, header and chain checksum are valid. The caller checks that it follows its
/// predecessor.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) number: u64,
    pub(crate) synced: u64,
    pub(crate) flags: u16,
    pub(crate) has_end_marker: bool,
    pub(crate) prev_chain: u32,
    pub(crate) chain: u32,
    /// Size on disk.
    pub(crate) bytes: u64,
    pub(crate) records: Bytes,
    pub(crate) count: u32,
}

/// The result of decoding at a possible batch start.
pub(crate) enum Decoded {
    Batch(Batch),
    /// No complete batch of this segment: zeros, stale data, a torn batch or a corrupt sector.
    Absent,
    /// The batch extends past the given bytes.
    NeedMore,
    /// The batch has a newer format version.
    UnsupportedVersion(u16),
    /// All sectors are valid but the chain checksum is wrong. A torn write cannot cause this.
    ChecksumMismatch {
        expected: u32,
        got: u32,
    },
}

/// Returns the batch header in `sector`, if the sector is valid and the header is consistent with its position.
/// The error is the version of a header that this build cannot read.
fn decode_header(
    sector: &[u8; SECTOR_BYTES],
    index: u32,
    segment: u64,
    seed: Seed,
) -> Result<Option<BatchHeader>, u16> {
    let SectorState::Valid { number, starts_batch: true } = sector::classify(sector, index, seed) else {
        return Ok(None);
    };
    let Ok((header, _)) = BatchHeader::read_from_prefix(sector) else { return Ok(None) };
    if header.magic != MAGIC || header.number.get() != number {
        return Ok(None);
    }
    if header.version.get() != VERSION {
        return Err(header.version.get());
    }
    let sectors = header.sectors.get() as usize;
    let bytes = sectors.saturating_mul(SECTOR_BYTES);
    let valid_size = sectors.is_multiple_of(SECTORS_PER_PAGE) && (PAGE_BYTES..=BATCH_BYTES_MAX).contains(&bytes);
    let records_fit = HEADER_BYTES + header.record_bytes.get() as usize <= sectors.saturating_mul(PAYLOAD_BYTES);
    let consistent = header.segment.get() == segment && header.synced.get() < number;
    Ok((valid_size && records_fit && consistent).then_some(header))
}

/// Decodes the batch at the start of `data`, which was read from `offset` of `segment`.
pub(crate) fn decode(data: &[u8], offset: u64, segment: u64, seed: Seed) -> Decoded {
    let (sectors, _) = data.as_chunks::<SECTOR_BYTES>();
    let first = (offset / SECTOR_BYTES as u64) as u32;
    let Some(sector) = sectors.first() else { return Decoded::Absent };
    let header = match decode_header(sector, first, segment, seed) {
        Ok(Some(header)) => header,
        Ok(None) => return Decoded::Absent,
        Err(version) => return Decoded::UnsupportedVersion(version),
    };
    let number = header.number.get();
    let Some(sectors) = sectors.get(..header.sectors.get() as usize) else { return Decoded::NeedMore };
    let in_batch = |(at, sector)| {
        sector::classify(sector, first + at as u32, seed) == SectorState::Valid { number, starts_batch: at == 0 }
    };
    if !sectors.iter().enumerate().all(in_batch) {
        return Decoded::Absent;
    }
    let mut payload: Vec<u8> = Vec::with_capacity(sectors.len() * PAYLOAD_BYTES);
    sectors.iter().for_each(|sector| payload.extend_from_slice(&sector[..PAYLOAD_BYTES]));
    payload.truncate(HEADER_BYTES + header.record_bytes.get() as usize);
    let got = ringkv_wire::checksum_append(ringkv_wire::checksum(&payload[..CHAINED_BYTES]), &payload[HEADER_BYTES..]);
    let expected = header.chain.get();
    if expected != got {
        return Decoded::ChecksumMismatch { expected, got };
    }
    Decoded::Batch(Batch {
        number,
        synced: header.synced.get(),
        flags: header.flags.get(),
        has_end_marker: header.has_end_marker != 0,
        prev_chain: header.prev_chain.get(),
        chain: expected,
        bytes: size_of_val(sectors) as u64,
        records: Bytes::from(payload).slice(HEADER_BYTES..),
        count: header.records.get(),
    })
}

/// The claim made by the header of a batch that recovery did not accept.
pub(crate) enum HeaderClaim {
    /// The sector holds no plausible batch header.
    None,
    /// All batches up to this number were synced.
    Synced(u64),
    /// The batch belongs to the segment with this sequence number.
    OtherSegment(u64),
}

/// Reads the claim from a valid sector that starts a batch.
pub(crate) fn header_claim(sector: &[u8; SECTOR_BYTES], segment: u64) -> HeaderClaim {
    let Ok((header, _)) = BatchHeader::read_from_prefix(sector) else { return HeaderClaim::None };
    if header.magic != MAGIC || header.number.get() != sector::batch_number(sector) {
        return HeaderClaim::None;
    }
    if header.segment.get() != segment {
        return HeaderClaim::OtherSegment(header.segment.get());
    }
    HeaderClaim::Synced(header.synced.get())
}
