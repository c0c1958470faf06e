//! Read support for version 1 tables (`FORMAT.md` §2.7).
//!
//! The index is converted to the current layout when it is loaded, and each block when it is read. Lookups and
//! iterators therefore handle only one layout.

use crate::error::{StorageError, corruption};
use crate::key::Record;
use crate::sst::TableId;
use crate::sst::block::compression::Compressor;
use crate::sst::block::{BLOCK_TARGET_MAX, Block, BlockBuilder};
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::VALUE_BYTES_MAX;
use ringkv_wire::ring::hash::key_hash;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, KnownLayout, Unaligned, big_endian};

const KIND_VALUE: u8 = 1;
const KIND_TOMBSTONE: u8 = 2;

#[derive(Clone, Copy, FromBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Trailer {
    count: U16,
    kind: u8,
    zero: u8,
    crc: U32,
}

#[derive(Clone, Copy, FromBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct EntryHeader {
    keyspace: U32,
    value_bytes: U32,
    version: U64,
    key_bytes: U16,
    kind: u8,
    zero: u8,
}

const _: () = assert!(size_of::<Trailer>() == 8);
const _: () = assert!(size_of::<EntryHeader>() == 20);

/// A version 1 index entry. Without `prefix`, the fields form a current index entry.
#[derive(Clone, Copy, FromBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct IndexEntry {
    leading: [u8; 16],
    prefix: big_endian::U64,
    trailing: [u8; 8],
}

const _: () = assert!(size_of::<IndexEntry>() == 32);

/// Converts a version 1 index section to the current layout. Returns `None` if it is too short for `blocks` entries.
pub(super) fn convert_index(section: &[u8], blocks: usize) -> Option<Vec<u8>> {
    let (entries, keys) = section.split_at_checked(blocks.checked_mul(size_of::<IndexEntry>())?)?;
    let entries = <[IndexEntry]>::ref_from_bytes(entries).ok()?;
    let mut converted = Vec::with_capacity(section.len());
    entries.iter().for_each(|entry| converted.extend_from_slice(&entry.prefix.get().to_le_bytes()));
    entries.iter().for_each(|entry| converted.extend_from_slice(&[&entry.leading[..], &entry.trailing].concat()));
    converted.extend_from_slice(keys);
    Some(converted)
}

/// Verifies the version 1 block at `offset` of table `id` and re-encodes it. `path` is used only in errors.
pub(super) fn convert_block(bytes: &[u8], id: &TableId, offset: u64, path: &str) -> Result<Block, StorageError> {
    let corrupt = |expected: &str, got: String| corruption(path, offset, expected, got);
    let body_end = bytes.len().saturating_sub(size_of::<Trailer>());
    let trailer = Trailer::read_from_bytes(&bytes[body_end..]).map_err(|_| corrupt("a trailer", "none".into()))?;
    let crc = id.checksum(offset, &bytes[..bytes.len() - size_of::<U32>()]);
    if crc != trailer.crc.get() {
        return Err(corrupt(&format!("crc {:#010x}", trailer.crc.get()), format!("{crc:#010x}")));
    }
    let count = usize::from(trailer.count.get());
    // Only a block with a single entry can exceed the maximum block target.
    let plausible = trailer.kind == 0 && (count == 1 || (count > 1 && body_end <= BLOCK_TARGET_MAX));
    let entries_end = body_end.checked_sub(count * size_of::<U16>()).filter(|_| plausible);
    let entries = entries_end.map(|end| bytes.split_at(end));
    let Some((mut entries, offsets)) = entries else {
        return Err(corrupt("entries", format!("{count} in {} bytes", bytes.len())));
    };
    let (mut block, mut at) = (BlockBuilder::default(), 0);
    for number in 0..count {
        let expected = offsets.get(2 * number..).and_then(|offset| U16::read_from_prefix(offset).ok());
        let taken = expected
            .filter(|(offset, _)| usize::from(offset.get()) == at)
            .and_then(|_| convert_entry(entries, &mut block));
        let Some(taken) = taken else {
            return Err(corrupt("contiguous entries", format!("a malformed entry {number}")));
        };
        (entries, at) = (&entries[taken..], at + taken);
    }
    if !entries.is_empty() {
        return Err(corrupt("contiguous entries", format!("{} trailing bytes", entries.len())));
    }
    let mut converted = Vec::new();
    block.finish(id, offset, &mut Compressor::default(), &mut converted);
    Block::verify(Bytes::from(converted), id, offset, path)
}

/// Adds the first entry of `entries` to `block`, and returns its version 1 length, or `None` if it is malformed.
fn convert_entry(entries: &[u8], block: &mut BlockBuilder) -> Option<usize> {
    let (head, rest) = EntryHeader::read_from_prefix(entries).ok()?;
    let (key, rest) = rest.split_at_checked(usize::from(head.key_bytes.get()))?;
    let value = rest.get(..head.value_bytes.get() as usize).filter(|value| value.len() <= VALUE_BYTES_MAX)?;
    let kept = match head.kind {
        KIND_VALUE => Some(value),
        KIND_TOMBSTONE if value.is_empty() => None,
        _ => return None,
    };
    let keyspace = KeyspaceId(head.keyspace.get());
    block.add((keyspace, key), key_hash(keyspace, key), &Record::new(head.version.get(), kept));
    Some(size_of::<EntryHeader>() + key.len() + value.len())
}
