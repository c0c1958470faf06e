//! Edits the records of a stored WAL in place and recomputes all sector checksums and batch chain checksums.
//!
//! The parser is independent of the storage engine's, and follows `storage/FORMAT.md` §1. An edited WAL looks valid to
//! its store, so only a comparison with the rest of the cluster can reveal the edit.

use bytes::Bytes;
use kvsim::world::flaw::StoreContext;
use ringkv_storage::disk::fault::FaultDisk;
use ringkv_wire::codec::Reader;
use ringkv_wire::entry::Entry;
use std::collections::BTreeMap;

const SECTOR_BYTES: usize = 512;
const PAYLOAD_BYTES: usize = 496;
const PAGE_BYTES: usize = 4096;
const HEADER_BYTES: usize = 64;
const FIRST_SECTOR_FLAG: u32 = 1 << 31;

/// Record kind of a Raft entry.
pub const ENTRY: u8 = 1;
/// Record kind of a term and vote.
pub const HARD_STATE: u8 = 2;
/// Record kind of a shard's full state, which each segment header repeats.
pub const SHARD_STATE: u8 = 3;
const CUT: u8 = 7;
/// Record kind of a shard's compacted index.
pub const COMPACTED: u8 = 9;
/// Record kind that marks where the WAL starts.
pub const OLDEST: u8 = 10;

/// A WAL record, or one fragment of it.
#[derive(Clone, PartialEq)]
pub struct Record {
    pub kind: u8,
    /// Fragment flags. The value 3 (first and last) marks a complete record.
    pub flags: u8,
    pub bytes: Vec<u8>,
}

impl Record {
    /// Reads the little-endian `u64` at offset `at`.
    pub fn u64_at(&self, at: usize) -> u64 {
        u64_at(&self.bytes, at)
    }
    /// Reads the little-endian `u32` at offset `at`.
    pub fn u32_at(&self, at: usize) -> u32 {
        u32_at(&self.bytes, at)
    }
    /// Writes a little-endian `u64` at offset `at`.
    pub fn put_u64(&mut self, at: usize, value: u64) {
        self.bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
    }
    /// Decodes the record if it is a complete entry.
    pub fn entry(&self) -> Option<Entry> {
        let complete = self.kind == ENTRY && self.flags == 3;
        complete.then(|| {
            Entry::decode(&mut Reader::new(Bytes::from(self.bytes.clone()))).expect("an entry record must decode")
        })
    }
    /// Returns the entry's shard and term if the record is the first or only fragment of an entry.
    pub fn entry_shard_and_term(&self) -> Option<(u32, u64)> {
        let begins = self.kind == ENTRY && self.flags & 1 != 0 && self.bytes.len() >= 48;
        begins.then(|| (self.u32_at(0), self.u64_at(8)))
    }
    /// Replaces the record's contents with `entry`.
    pub fn set_entry(&mut self, entry: &Entry) {
        self.bytes.clear();
        entry.encode(&mut self.bytes);
    }
}

/// A complete batch in a WAL segment.
pub struct Batch {
    path: String,
    offset: usize,
    number: u64,
    header: [u8; HEADER_BYTES],
    original: Vec<Record>,
    /// The records to edit. They must still fit in the batch's sectors afterward.
    pub records: Vec<Record>,
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

fn crc_seed(ctx: &StoreContext) -> u32 {
    let id = ctx.config.id;
    let incarnation = ctx.config.profile.incarnation;
    let seed = crc32c::crc32c(&incarnation.0.to_le_bytes());
    let seed = crc32c::crc32c_append(seed, &id.node.0.to_le_bytes());
    let seed = crc32c::crc32c_append(seed, &id.store.to_le_bytes());
    crc32c::crc32c_append(seed, &[0; 2])
}

fn is_valid_sector(sector: &[u8], number: u64, index: u32, seed: u32) -> bool {
    u64_at(sector, PAYLOAD_BYTES) == number
        && u32_at(sector, 504) == index
        && u32_at(sector, 508) == crc32c::crc32c_append(seed, &sector[..508])
}

/// Parses the batch at `offset` in a segment. Returns `None` if no complete, valid batch starts there.
fn read_batch(path: &str, bytes: &[u8], offset: usize, seed: u32) -> Option<Batch> {
    let first = bytes.get(offset..offset + SECTOR_BYTES)?;
    let number = u64_at(first, PAYLOAD_BYTES);
    let index = (offset / SECTOR_BYTES) as u32;
    let segment = path.rsplit_once('-').and_then(|(_, name)| u64::from_str_radix(name.strip_suffix(".log")?, 16).ok());
    let ours = first.starts_with(b"RKLB") && u64_at(first, 8) == number && Some(u64_at(first, 16)) == segment;
    if !ours || !is_valid_sector(first, number, index | FIRST_SECTOR_FLAG, seed) {
        return None;
    }
    let sectors = u32_at(first, 32) as usize;
    let all = bytes.get(offset..offset + sectors * SECTOR_BYTES)?;
    let mut rest = all.chunks(SECTOR_BYTES).zip(index..).skip(1);
    if !rest.all(|(sector, index)| is_valid_sector(sector, number, index, seed)) {
        return None;
    }
    let payload: Vec<u8> = all.chunks(SECTOR_BYTES).flat_map(|sector| &sector[..PAYLOAD_BYTES]).copied().collect();
    let mut header = [0; HEADER_BYTES];
    header.copy_from_slice(&payload[..HEADER_BYTES]);
    let mut records = Vec::new();
    let mut at = HEADER_BYTES;
    for _ in 0..u32_at(&header, 40) {
        let end = at + 8 + u32_at(&payload, at + 4) as usize;
        records.push(Record { kind: payload[at], flags: payload[at + 1], bytes: payload[at + 8..end].to_vec() });
        at = end;
    }
    Some(Batch { path: path.to_owned(), offset, number, header, original: records.clone(), records })
}

impl Batch {
    fn sectors(&self) -> usize {
        u32_at(&self.header, 32) as usize
    }

    /// Returns whether the batch is part of its segment's header.
    pub fn is_segment_header(&self) -> bool {
        self.header[6] & 1 != 0
    }

    /// Rewrites the batch if its records or its predecessor's chain checksum changed. `chains` maps the old chain
    /// checksums of rewritten batches to their new values.
    fn write_back(&mut self, disk: &FaultDisk, seed: u32, chains: &mut BTreeMap<u32, u32>) {
        let before = u32_at(&self.header, 44);
        let old_chain = u32_at(&self.header, 48);
        for cut in self.records.iter_mut().filter(|record| record.kind == CUT) {
            if let Some(now) = chains.get(&cut.u32_at(16)) {
                cut.bytes[16..20].copy_from_slice(&now.to_le_bytes());
            }
        }
        if let Some(now) = chains.get(&before) {
            self.header[44..48].copy_from_slice(&now.to_le_bytes());
        }
        if self.records == self.original && !chains.contains_key(&before) {
            return;
        }
        let mut payload = vec![0; HEADER_BYTES];
        for record in &self.records {
            payload.extend([record.kind, record.flags, 0, 0]);
            payload.extend((record.bytes.len() as u32).to_le_bytes());
            payload.extend(&record.bytes);
        }
        self.header[36..40].copy_from_slice(&((payload.len() - HEADER_BYTES) as u32).to_le_bytes());
        self.header[40..44].copy_from_slice(&(self.records.len() as u32).to_le_bytes());
        let chain = crc32c::crc32c_append(crc32c::crc32c(&self.header[..48]), &payload[HEADER_BYTES..]);
        self.header[48..52].copy_from_slice(&chain.to_le_bytes());
        payload[..HEADER_BYTES].copy_from_slice(&self.header);
        assert!(payload.len() <= self.sectors() * PAYLOAD_BYTES, "edited records must fit in the batch");
        payload.resize(self.sectors() * PAYLOAD_BYTES, 0);
        chains.insert(old_chain, chain);
        disk.poke(&self.path, self.offset as u64, &self.encode_sectors(&payload, seed));
    }

    fn encode_sectors(&self, payload: &[u8], seed: u32) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.sectors() * SECTOR_BYTES);
        for (part, index) in payload.chunks(PAYLOAD_BYTES).zip((self.offset / SECTOR_BYTES) as u32..) {
            let mut sector = part.to_vec();
            let flag = if index as usize * SECTOR_BYTES == self.offset { FIRST_SECTOR_FLAG } else { 0 };
            sector.extend(self.number.to_le_bytes());
            sector.extend((index | flag).to_le_bytes());
            let crc = crc32c::crc32c_append(seed, &sector);
            sector.extend(crc.to_le_bytes());
            out.extend(sector);
        }
        out
    }
}

fn read_batches(disk: &FaultDisk, dir: &str, seed: u32) -> Vec<Batch> {
    let mut out = Vec::new();
    for path in disk.paths().into_iter().filter(|path| path.starts_with(dir)) {
        let bytes = disk.peek(&path).unwrap_or_default();
        let mut offset = 0;
        while offset < bytes.len() {
            let batch = read_batch(&path, &bytes, offset, seed);
            offset += batch.as_ref().map_or(PAGE_BYTES, |batch| batch.sectors() * SECTOR_BYTES);
            out.extend(batch);
        }
    }
    out.sort_by_key(|batch| batch.number);
    out
}

/// Passes all batches of the store's WAL to `edit`, oldest first, and writes the changes back with valid checksums.
pub fn edit(ctx: &StoreContext, edit: impl FnOnce(&mut [Batch])) {
    let disk = ctx.host.fault_disk();
    let seed = crc_seed(ctx);
    let mut all = read_batches(&disk, &format!("{}/log/segment-", ctx.config.dir), seed);
    edit(&mut all);
    let mut chains = BTreeMap::new();
    all.iter_mut().for_each(|batch| batch.write_back(&disk, seed, &mut chains));
}
