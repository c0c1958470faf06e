//! What the manifest says of a tree, and an edit's bytes (FORMAT.md §3.2).

use crate::disk::{ALIGN, DiskBuf};
use crate::key::TreeKey;
use crate::limits::{LAST_LEVEL, TABLE_BYTES_MAX};
use crate::manifest::sector::{self, PAYLOAD_BYTES, SECTOR_BYTES};
use crate::sst::TableId;
use crate::sst::properties::Properties;
use crate::sst::reader::TableRef;
use bytes::Bytes;
use ringkv_wire::codec::{Put, Reader, WireError};
use ringkv_wire::ids::{KeyspaceId, ShardId};

/// Newest version of a manifest that this build reads.
pub const MANIFEST_VERSION: u16 = 2;
pub(super) const EDIT_MAGIC: u32 = u32::from_le_bytes(*b"RKME");
/// Bytes of an edit before its records.
pub(super) const EDIT_HEADER_BYTES: usize = 32;
const SECTORS_PER_PAGE: usize = ALIGN / SECTOR_BYTES;
/// Bytes of a table before its keys; of version 1, where this was all.
const TABLE_ENTRY_BYTES: usize = 56;
const TABLE_ENTRY_BYTES_V1: usize = 32;
/// A bound is kept up to this length.
const BOUND_BYTES_MAX: usize = 1024;
const LARGEST_TRUNCATED: u8 = 1;
/// Runs and files are counted up from 1.
const NUMBER_MAX: u64 = u64::MAX >> 1;

/// What is read, by name, and the most that is ever written.
type Limits<const N: usize> = [(&'static str, u64, u64); N];

fn limits_of(file: &TableRef) -> Limits<2> {
    [("file number", file.number, NUMBER_MAX), ("file bytes", file.bytes, TABLE_BYTES_MAX)]
}

fn check_limits<const N: usize>(limits: &Limits<N>) -> Result<(), WireError> {
    match limits.iter().find(|(_, got, limit)| got > limit) {
        Some(&(what, got, limit)) => Err(WireError::LimitExceeded { what, got, limit }),
        None => Ok(()),
    }
}

/// What a tree's tables reflect: the state of its shard at a log index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlushPoint {
    /// Everything up to this log index is in the tables.
    pub index: u64,
    /// The term of the entry at that index.
    pub term: u64,
    /// Log time at that index, ms.
    pub log_time_ms: u64,
    /// Index of the active configuration.
    pub config_index: u64,
    /// The active configuration, encoded.
    pub config: Bytes,
}

/// What makes a key of one that was cut which is greater than those that begin like it.
const UPPER_BOUND_PADDING_BYTES: usize = 32;

/// Between which keys a table's lie. Long ones are cut, so that it may look wider than it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bounds {
    smallest: (KeyspaceId, Bytes),
    largest: (KeyspaceId, Bytes),
    /// All keys that begin like the greatest belong to it.
    largest_truncated: bool,
}

impl Bounds {
    /// From `least` to `greatest`, both included.
    pub fn new(smallest: TreeKey<'_>, largest: TreeKey<'_>) -> Bounds {
        let to_owned = |key: TreeKey<'_>| (key.0, Bytes::copy_from_slice(key.1));
        Bounds { smallest: to_owned(smallest), largest: to_owned(largest), largest_truncated: false }
    }

    /// All keys.
    pub fn all() -> Bounds {
        let empty = |keyspace| (KeyspaceId(keyspace), Bytes::new());
        Bounds { smallest: empty(0), largest: empty(u32::MAX), largest_truncated: true }
    }

    /// No key is less.
    #[inline]
    pub fn smallest(&self) -> TreeKey<'_> {
        (self.smallest.0, &self.smallest.1)
    }

    /// No key is greater, but those that begin like it when it was cut.
    #[inline]
    pub fn largest(&self) -> TreeKey<'_> {
        (self.largest.0, &self.largest.1)
    }

    /// Whether only the beginning of the greatest key is known.
    pub fn is_largest_truncated(&self) -> bool {
        self.largest_truncated
    }

    /// Whether a key lies between them.
    #[inline]
    pub fn contains(&self, key: TreeKey<'_>) -> bool {
        let has_prefix = || self.largest_truncated && key.0 == self.largest.0 && key.1.starts_with(&self.largest.1);
        self.smallest() <= key && (key <= self.largest() || has_prefix())
    }

    fn truncated(&self) -> Bounds {
        let truncate = |key: &(KeyspaceId, Bytes)| (key.0, key.1.slice(..key.1.len().min(BOUND_BYTES_MAX)));
        let largest_truncated = self.largest_truncated || self.largest.1.len() > BOUND_BYTES_MAX;
        Bounds { smallest: truncate(&self.smallest), largest: truncate(&self.largest), largest_truncated }
    }
}

/// What the manifest says of one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableEntry {
    /// Id, file, length.
    pub file: TableRef,
    /// 0: made by a flush, or from such tables only; else the level.
    pub level: u8,
    /// Tables of one level and one run do not overlap; of two runs of a level the higher number is newer.
    pub run: u64,
    /// Its keys.
    pub bounds: Bounds,
}

impl TableEntry {
    /// The same with the bounds that the open table tells.
    pub(crate) fn with_exact_bounds(self, properties: &Properties) -> TableEntry {
        TableEntry { bounds: Bounds::new(properties.smallest(), properties.largest()), ..self }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let bounds = self.bounds.truncated();
        out.put(&self.file.id.0);
        for number in [self.file.number, self.file.bytes, self.run] {
            out.put_u64(number);
        }
        out.put(&[self.level, if bounds.largest_truncated { LARGEST_TRUNCATED } else { 0 }]);
        out.put_u16(bounds.smallest.1.len() as u16);
        out.put_u16(bounds.largest.1.len() as u16);
        out.put_u16(0);
        out.put_u32(bounds.smallest.0.0);
        out.put_u32(bounds.largest.0.0);
        out.put(&bounds.smallest.1);
        out.put(&bounds.largest.1);
    }

    fn decode(r: &mut Reader) -> Result<TableEntry, WireError> {
        let file = TableRef { id: TableId(r.layout()?), number: r.u64()?, bytes: r.u64()? };
        let (run, level, flags) = (r.u64()?, r.u8()?, r.u8()?);
        check_limits(&[("level", level.into(), LAST_LEVEL.into()), ("run", run, NUMBER_MAX)])?;
        check_limits(&limits_of(&file))?;
        let (smallest_bytes, largest_bytes, _) = (r.u16()?, r.u16()?, r.u16()?);
        let (smallest, largest) = (KeyspaceId(r.u32()?), KeyspaceId(r.u32()?));
        let smallest = (smallest, Bytes::copy_from_slice(&r.take(usize::from(smallest_bytes))?));
        let (mut last, largest_truncated) =
            (r.take(usize::from(largest_bytes))?.to_vec(), flags & LARGEST_TRUNCATED != 0);
        if largest_truncated && last.len() == BOUND_BYTES_MAX {
            // Behind the keys that begin so, until the open table tells its last one: whoever asks what lies above a table that does
            // not open would overlook them.
            last.extend([0xff; UPPER_BOUND_PADDING_BYTES]);
        }
        let largest = (largest, Bytes::from(last));
        let bounds = Bounds { smallest, largest, largest_truncated };
        Ok(TableEntry { file, level, run, bounds })
    }

    /// Table number `at` from the newest of `count`: version 1 knew neither levels nor bounds.
    fn decode_v1(r: &mut Reader, at: usize, count: usize) -> Result<TableEntry, WireError> {
        let file = TableRef { id: TableId(r.layout()?), number: r.u64()?, bytes: r.u64()? };
        check_limits(&limits_of(&file))?;
        Ok(TableEntry { file, level: 0, run: (count - at) as u64, bounds: Bounds::all() })
    }
}

/// The whole state of one tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TreeRecord {
    /// What the tables reflect.
    pub flush_point: FlushPoint,
    /// The tables: those of one run side by side, newest run first.
    pub tables: Vec<TableEntry>,
}

impl TreeRecord {
    fn encode(&self, shard: ShardId, out: &mut Vec<u8>) {
        out.put_u32(shard.0);
        out.put_u32(self.tables.len() as u32);
        for number in
            [self.flush_point.index, self.flush_point.term, self.flush_point.log_time_ms, self.flush_point.config_index]
        {
            out.put_u64(number);
        }
        out.put_u32(self.flush_point.config.len() as u32);
        out.put_u32(0);
        out.put(&self.flush_point.config);
        self.tables.iter().for_each(|table| table.encode(out));
    }

    fn decode(r: &mut Reader, version: u16) -> Result<(ShardId, TreeRecord), WireError> {
        let (shard, count) = (ShardId(r.u32()?), r.u32()? as usize);
        let (index, term, log_time_ms, config_index) = (r.u64()?, r.u64()?, r.u64()?, r.u64()?);
        let config_bytes = r.u32()? as usize;
        r.u32()?;
        // Its own memory: the rest of the manifest is not kept.
        let config = Bytes::copy_from_slice(&r.take(config_bytes)?);
        let max_tables = r.remaining() / if version == 1 { TABLE_ENTRY_BYTES_V1 } else { TABLE_ENTRY_BYTES };
        if count > max_tables {
            return Err(WireError::LimitExceeded { what: "tables", got: count as u64, limit: max_tables as u64 });
        }
        let mut tables = Vec::with_capacity(count);
        for at in 0..count {
            let table = if version == 1 { TableEntry::decode_v1(r, at, count)? } else { TableEntry::decode(r)? };
            tables.push(table);
        }
        Ok((shard, TreeRecord { flush_point: FlushPoint { index, term, log_time_ms, config_index, config }, tables }))
    }
}

/// The pages of edit `number`, to stand from sector `index` of the manifest on. `seed` is the checksum of the
/// manifest's id.
pub(super) fn encode_edit<'r>(
    seed: u32,
    number: u64,
    index: u32,
    records: impl Iterator<Item = (&'r ShardId, &'r TreeRecord)>,
) -> DiskBuf {
    let (mut body, mut count) = (Vec::new(), 0);
    for (shard, record) in records {
        record.encode(*shard, &mut body);
        count += 1;
    }
    let sectors = (EDIT_HEADER_BYTES + body.len()).div_ceil(PAYLOAD_BYTES).next_multiple_of(SECTORS_PER_PAGE);
    let mut payload = Vec::with_capacity(EDIT_HEADER_BYTES + body.len());
    payload.put_u32(EDIT_MAGIC);
    payload.put_u16(MANIFEST_VERSION);
    payload.put_u16(0);
    payload.put_u64(number);
    payload.put_u32(sectors as u32);
    payload.put_u32(body.len() as u32);
    payload.put_u32(count);
    payload.put_u32(0);
    assert_eq!(payload.len(), EDIT_HEADER_BYTES);
    payload.put(&body);
    let mut buf = DiskBuf::zeroed(sectors * SECTOR_BYTES);
    sector::pack(seed, number, index, &payload, &mut buf);
    buf
}

/// The head of an edit.
#[derive(Clone, Copy, Debug)]
pub(super) struct EditHeader {
    pub(super) magic: u32,
    pub(super) version: u16,
    pub(super) number: u64,
    pub(super) sectors: u32,
    pub(super) bytes: u32,
    pub(super) records: u32,
}

impl EditHeader {
    pub(super) fn decode(payload: &[u8]) -> Result<EditHeader, WireError> {
        let mut r = Reader::new(Bytes::copy_from_slice(payload.get(..EDIT_HEADER_BYTES).unwrap_or_default()));
        let (magic, version, _) = (r.u32()?, r.u16()?, r.u16()?);
        Ok(EditHeader { magic, version, number: r.u64()?, sectors: r.u32()?, bytes: r.u32()?, records: r.u32()? })
    }
}

/// The records of an edit's body.
pub(super) fn decode_records(body: Vec<u8>, count: u32, version: u16) -> Result<Vec<(ShardId, TreeRecord)>, WireError> {
    let mut r = Reader::new(Bytes::from(body));
    let mut records = Vec::new();
    for _ in 0..count {
        records.push(TreeRecord::decode(&mut r, version)?);
    }
    r.finish()?;
    Ok(records)
}
