//! The sectors, batches and records of one WAL segment.

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use ringkv_wire::codec::Reader;
use std::path::Path;

const SECTOR_BYTES: usize = 512;
const PAYLOAD_BYTES: usize = 496;
/// The bit of a sector's index that marks the start of a batch.
const STARTS_BATCH: u32 = 1 << 31;
/// The bytes of a batch header that its chain checksum covers.
const CHAINED_BYTES: usize = 48;
/// The most batches that were written at a time. Each has at most 1 MiB.
const IN_FLIGHT_MAX: usize = 4;

pub struct Segment {
    pub name: String,
    pub sequence: u64,
    /// The complete batches at the start of the file.
    pub batches: Vec<Batch>,
    bytes: Bytes,
    seed: u32,
}

pub struct Batch {
    pub number: u64,
    pub segment: u64,
    pub offset: usize,
    pub previous_chain: u32,
    pub chain: u32,
    pub records: Vec<Record>,
    end: usize,
}

pub struct Record {
    pub kind: u8,
    pub is_first_fragment: bool,
    pub is_last_fragment: bool,
    pub bytes: Bytes,
}

struct Sector {
    payload: Bytes,
    batch: u64,
    starts_batch: bool,
}

struct BatchHeader {
    segment: u64,
    /// All batches up to this one were durable when the header was written.
    synced: u64,
    sectors: u32,
    record_bytes: u32,
    records: u32,
    previous_chain: u32,
    chain: u32,
}

/// Returns the sequence number in the name of a segment file.
pub fn sequence_of(path: &Path) -> Option<u64> {
    let digits = path.file_name()?.to_str()?.strip_prefix("segment-")?.strip_suffix(".log")?;
    u64::from_str_radix(digits, 16).ok()
}

impl Segment {
    pub fn read(path: &Path, sequence: u64, store_identity: [u8; 16]) -> anyhow::Result<Segment> {
        let name = path.display().to_string();
        let bytes = std::fs::read(path).with_context(|| name.clone())?.into();
        let mut segment = Segment { name, sequence, batches: Vec::new(), bytes, seed: crc32c(&store_identity) };
        let mut offset = 0;
        while let Some(batch) = segment.batch(offset).with_context(|| format!("{}, offset {offset}", segment.name))? {
            offset = batch.end;
            segment.batches.push(batch);
        }
        Ok(segment)
    }

    /// Returns the first record of this `kind`.
    pub fn find(&self, kind: u8) -> Option<&Record> {
        self.batches.iter().flat_map(|batch| &batch.records).find(|record| record.kind == kind)
    }

    /// Checks that a power failure explains all that this file holds after `last`, the last batch of the WAL.
    pub fn check_tail(&self, last: &Batch) -> anyhow::Result<()> {
        let has_last = self.sequence == last.segment;
        let start = if has_last { last.end } else { 0 };
        for (offset, bytes) in (start..).step_by(SECTOR_BYTES).zip(self.bytes[start..].chunks(SECTOR_BYTES)) {
            if *bytes == [0; SECTOR_BYTES] {
                continue;
            }
            let is_corrupt = match self.sector(offset) {
                // A torn write leaves each sector entirely old or new. Sectors further on hold only stale data.
                None => offset - start < IN_FLIGHT_MAX << 20,
                Some(sector) if has_last && sector.batch > last.number + IN_FLIGHT_MAX as u64 => true,
                Some(sector) => sector.starts_batch && BatchHeader::decode(sector.payload)?.synced > last.number,
            };
            ensure!(!is_corrupt, "{} is corrupt at or before offset {offset}", self.name);
        }
        Ok(())
    }

    /// Returns the sector at `offset`, if it is valid.
    fn sector(&self, offset: usize) -> Option<Sector> {
        let (covered, crc) = self.bytes.get(offset..offset + SECTOR_BYTES)?.split_last_chunk()?;
        let mut r = Reader::new(self.bytes.slice_ref(covered));
        let payload = r.take(PAYLOAD_BYTES).ok()?;
        let batch = r.u64().ok()?;
        let index = r.u32().ok()?;
        let is_in_place = (index & !STARTS_BATCH) as usize == offset / SECTOR_BYTES;
        let is_valid = batch != 0 && is_in_place && crc32c_append(self.seed, covered) == u32::from_le_bytes(*crc);
        is_valid.then_some(Sector { payload, batch, starts_batch: index & STARTS_BATCH != 0 })
    }

    /// Returns the batch at `offset`, unless it is incomplete or stems from an earlier use of the file.
    fn batch(&self, offset: usize) -> anyhow::Result<Option<Batch>> {
        let Some(first) = self.sector(offset).filter(|sector| sector.starts_batch) else { return Ok(None) };
        let header = BatchHeader::decode(first.payload)?;
        if header.segment != self.sequence {
            return Ok(None);
        }
        let end = offset + header.sectors as usize * SECTOR_BYTES;
        let mut payload = Vec::new();
        for at in (offset..end).step_by(SECTOR_BYTES) {
            let Some(sector) = self.sector(at).filter(|sector| sector.batch == first.batch) else { return Ok(None) };
            payload.extend_from_slice(&sector.payload);
        }
        let mut r = Reader::new(payload.into());
        let chained = r.take(CHAINED_BYTES)?;
        let _rest_of_header = r.take(16)?;
        let body = r.take(header.record_bytes as usize)?;
        ensure!(crc32c_append(crc32c(&chained), &body) == header.chain, "the batch has a wrong checksum");
        let mut r = Reader::new(body);
        let records = (0..header.records).map(|_| Record::decode(&mut r)).collect::<Result<_, _>>()?;
        let BatchHeader { segment, previous_chain, chain, .. } = header;
        Ok(Some(Batch { number: first.batch, segment, offset, previous_chain, chain, records, end }))
    }
}

impl BatchHeader {
    fn decode(payload: Bytes) -> anyhow::Result<BatchHeader> {
        let mut r = Reader::new(payload);
        if r.layout::<[u8; 4]>()? != *b"RKLB" || r.u16()? != 1 {
            bail!("a batch does not have version 1");
        }
        let _flags_and_number = r.take(10)?;
        Ok(BatchHeader {
            segment: r.u64()?,
            synced: r.u64()?,
            sectors: r.u32()?,
            record_bytes: r.u32()?,
            records: r.u32()?,
            previous_chain: r.u32()?,
            chain: r.u32()?,
        })
    }
}

impl Record {
    fn decode(r: &mut Reader) -> anyhow::Result<Record> {
        let kind = r.u8()?;
        let flags = r.u8()?;
        r.expect_zeros(2)?;
        let length = r.u32()?;
        let bytes = r.take(length as usize)?;
        Ok(Record { kind, is_first_fragment: flags & 1 != 0, is_last_fragment: flags & 2 != 0, bytes })
    }
}
