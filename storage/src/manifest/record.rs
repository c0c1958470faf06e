//! Manifest records, which describe a tree and its SSTables, and the encoding of edits (FORMAT.md §3.2).

use crate::disk::{ALIGN, DiskBuf};
use crate::key::TreeKey;
use crate::limits::{LAST_LEVEL, TABLE_BYTES_MAX};
use crate::manifest::sector::{self, PAYLOAD_BYTES, SECTOR_BYTES};
use crate::sst::TableId;
use crate::sst::properties::Properties;
use crate::sst::reader::TableRef;
use bytes::Bytes;
use ringkv_wire::codec::{Put, Reader, WireError, decode_exact};
use ringkv_wire::ids::{KeyspaceId, ShardId};

/// The manifest version that this build writes and reads.
pub const MANIFEST_VERSION: u16 = 2;
pub(super) const EDIT_MAGIC: u32 = u32::from_le_bytes(*b"RKME");
/// Size of the header before an edit's records.
pub(super) const EDIT_HEADER_BYTES: usize = 32;
const SECTORS_PER_PAGE: usize = ALIGN / SECTOR_BYTES;
/// Size of a table entry without its keys.
const TABLE_ENTRY_BYTES: usize = 56;
/// Maximum stored length of a key bound.
const BOUND_BYTES_MAX: usize = 1024;
const LARGEST_TRUNCATED: u8 = 1;
/// Flag of a record that removes its tree.
const TREE_REMOVED: u32 = 1;
/// Maximum run or file number. Numbers count up from 1, so this limit leaves headroom against overflow.
const NUMBER_MAX: u64 = u64::MAX >> 1;

/// Fails at the first `(name, value, limit)` whose value exceeds its limit.
fn check_limits(limits: &[(&'static str, u64, u64)]) -> Result<(), WireError> {
    match limits.iter().find(|(_, got, limit)| got > limit) {
        Some(&(what, got, limit)) => Err(WireError::LimitExceeded { what, got, limit }),
        None => Ok(()),
    }
}

/// The position in the Raft log that a tree's SSTables reflect, and the shard's metadata at that position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlushPoint {
    /// All entries up to this log index are reflected in the SSTables.
    pub index: u64,
    /// The term of the entry at that index.
    pub term: u64,
    /// Log time at that index, in milliseconds.
    pub log_time_ms: u64,
    /// Log index of `config`.
    pub config_index: u64,
    /// The Raft configuration in effect at `index`, encoded as in PROTOCOL.md §5.
    pub config: Bytes,
}

/// Number of `0xff` bytes appended to a truncated upper bound, so that it sorts after the keys that share its prefix.
const UPPER_BOUND_PADDING_BYTES: usize = 32;

/// The key range of an SSTable. Long keys are truncated in the manifest, so the range may be wider than the table's
/// contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bounds {
    smallest: (KeyspaceId, Bytes),
    largest: (KeyspaceId, Bytes),
    /// Whether the range also includes all keys that start with `largest`.
    largest_truncated: bool,
}

impl Bounds {
    /// Creates the inclusive range from `smallest` to `largest`.
    pub fn new(smallest: TreeKey<'_>, largest: TreeKey<'_>) -> Bounds {
        let to_owned = |key: TreeKey<'_>| (key.0, Bytes::copy_from_slice(key.1));
        Bounds { smallest: to_owned(smallest), largest: to_owned(largest), largest_truncated: false }
    }

    /// Returns the inclusive lower bound.
    #[inline]
    pub fn smallest(&self) -> TreeKey<'_> {
        (self.smallest.0, &self.smallest.1)
    }

    /// Returns the inclusive upper bound. If it is truncated, greater keys that start with it are also in the range.
    #[inline]
    pub fn largest(&self) -> TreeKey<'_> {
        (self.largest.0, &self.largest.1)
    }

    /// Returns whether only a prefix of the largest key is known.
    pub fn is_largest_truncated(&self) -> bool {
        self.largest_truncated
    }

    /// Returns whether `key` is in the range.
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

/// The manifest's description of one SSTable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableEntry {
    /// The table's ID, file number and size.
    pub file: TableRef,
    /// The table's level, 0 to 6. Level 0 holds flushed tables and tables compacted only from those.
    pub level: u8,
    /// The table's sorted run. Tables of the same level and run do not overlap. Within a level, a higher run is newer.
    pub run: u64,
    /// The table's key range.
    pub bounds: Bounds,
}

impl TableEntry {
    /// Replaces the bounds with the exact ones from the opened table's properties.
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
        let run = r.u64()?;
        let level = r.u8()?;
        let flags = r.u8()?;
        check_limits(&[("level", level.into(), LAST_LEVEL.into()), ("run", run, NUMBER_MAX)])?;
        check_limits(&[("file number", file.number, NUMBER_MAX), ("file bytes", file.bytes, TABLE_BYTES_MAX)])?;
        let smallest_bytes = r.u16()?;
        let largest_bytes = r.u16()?;
        let _ = r.u16()?;
        let smallest = KeyspaceId(r.u32()?);
        let largest = KeyspaceId(r.u32()?);
        let smallest = (smallest, Bytes::copy_from_slice(&r.take(usize::from(smallest_bytes))?));
        let mut last = r.take(usize::from(largest_bytes))?.to_vec();
        let largest_truncated = flags & LARGEST_TRUNCATED != 0;
        if largest_truncated && last.len() == BOUND_BYTES_MAX {
            // Pad the bound so that it sorts after the keys with this prefix. Opening the table gives the exact bound.
            // If the table fails to open, range checks would otherwise miss those keys.
            last.extend([0xff; UPPER_BOUND_PADDING_BYTES]);
        }
        let largest = (largest, Bytes::from(last));
        let bounds = Bounds { smallest, largest, largest_truncated };
        Ok(TableEntry { file, level, run, bounds })
    }
}

/// The complete durable state of one tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TreeRecord {
    /// The log position that the tables reflect.
    pub flush_point: FlushPoint,
    /// The tables, grouped by run, newest run first.
    pub tables: Vec<TableEntry>,
}

/// The new state of a tree, or `None` if the tree is removed.
pub(super) type TreeChange = (ShardId, Option<TreeRecord>);

impl TreeRecord {
    fn encode(&self, shard: ShardId, flags: u32, out: &mut Vec<u8>) {
        out.put_u32(shard.0);
        out.put_u32(self.tables.len() as u32);
        for number in
            [self.flush_point.index, self.flush_point.term, self.flush_point.log_time_ms, self.flush_point.config_index]
        {
            out.put_u64(number);
        }
        out.put_u32(self.flush_point.config.len() as u32);
        out.put_u32(flags);
        out.put(&self.flush_point.config);
        self.tables.iter().for_each(|table| table.encode(out));
    }

    fn decode(r: &mut Reader) -> Result<TreeChange, WireError> {
        let shard = ShardId(r.u32()?);
        let count = r.u32()? as usize;
        let index = r.u64()?;
        let term = r.u64()?;
        let log_time_ms = r.u64()?;
        let config_index = r.u64()?;
        let config_bytes = r.u32()? as usize;
        let flags = r.u32()?;
        // Copy the bytes, so that the record does not keep the whole edit's buffer alive.
        let config = Bytes::copy_from_slice(&r.take(config_bytes)?);
        check_limits(&[("tables", count as u64, (r.remaining() / TABLE_ENTRY_BYTES) as u64)])?;
        let tables = r.items(count, TableEntry::decode)?;
        let record = TreeRecord { flush_point: FlushPoint { index, term, log_time_ms, config_index, config }, tables };
        Ok((shard, (flags & TREE_REMOVED == 0).then_some(record)))
    }
}

/// Encodes edit `number` as whole pages, for writing at sector `index`. `seed` is the CRC of the manifest's ID.
pub(super) fn encode_edit<'r>(
    seed: u32,
    number: u64,
    index: u32,
    records: impl Iterator<Item = (ShardId, Option<&'r TreeRecord>)>,
) -> DiskBuf {
    let mut body = Vec::new();
    let mut count = 0;
    for (shard, record) in records {
        match record {
            Some(record) => record.encode(shard, 0, &mut body),
            None => TreeRecord::default().encode(shard, TREE_REMOVED, &mut body),
        }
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

/// The header of an edit.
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
        let magic = r.u32()?;
        let version = r.u16()?;
        let _ = r.u16()?;
        Ok(EditHeader { magic, version, number: r.u64()?, sectors: r.u32()?, bytes: r.u32()?, records: r.u32()? })
    }
}

/// Decodes the `count` records of an edit's body.
pub(super) fn decode_records(body: Vec<u8>, count: u32) -> Result<Vec<TreeChange>, WireError> {
    decode_exact(body.into(), |r| r.items(count as usize, TreeRecord::decode))
}
