//! A block: entries in order, an offset and a tag for each, a trailer (FORMAT.md §2.1).

pub mod compression;
pub mod view;

use crate::error::{StorageError, corruption};
use crate::key::prefix::KEY_PREFIX_BYTES;
use crate::key::{KEYSPACE_BYTES, NEVER_MS, Record, TreeKey, decode_key};
use crate::sst::TableId;
use crate::sst::block::compression::{Compression, Compressor};
use crate::sst::block::view::{
    BlockView, ENTRY_OVERHEAD_BYTES, Entry, KIND_BITS, KIND_EXPIRING, KIND_TOMBSTONE, KIND_VALUE, tag,
};
use crate::util::{short_bytes, varint};
use bytes::Bytes;
use ringkv_wire::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use std::ops::Range;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Bytes of a block's trailer.
pub const TRAILER_BYTES: usize = size_of::<Trailer>();
/// Largest target size of a block: offsets are 16 bits.
pub const BLOCK_TARGET_MAX: usize = 32_768;
/// Longest beginning that the keys of a block share without repeating it.
pub const PREFIX_BYTES_MAX: usize = 1024;
/// No block is larger, as it is: one entry, and what goes with it.
const RAW_BYTES_MAX: usize = KEY_BYTES_MAX + VALUE_BYTES_MAX + 64;

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Trailer {
    base_version: U64,
    raw_bytes: U32,
    count: U16,
    prefix_bytes: U16,
    compression: u8,
    zero: [u8; 3],
    crc: U32,
}

const _: () = assert!(size_of::<Trailer>() == 24);
const _: () = assert!(std::mem::offset_of!(Trailer, compression) == 16);

/// Bytes of a value's length and of its expiry.
fn value_header_bytes(record: &Record<'_>) -> usize {
    let expiry = if record.expires() { varint::encoded_len(record.expiry_ms) } else { 0 };
    record.value.map_or(0, |value| varint::encoded_len(value.len() as u64)) + expiry
}

/// Nor is one longer as it is stored.
pub(super) const STORED_BYTES_MAX: usize = RAW_BYTES_MAX + TRAILER_BYTES;

/// How long the block is with which these bytes begin, which stand at `offset` of table `id`; none: no sound block ends in them.
pub(super) fn find_block_len(bytes: &[u8], id: &TableId, offset: u64) -> Option<usize> {
    let (mut crc, mut summed) = (id.seed(offset), 0);
    let ends = |end: &usize| {
        let Ok((_, trailer)) = Trailer::read_from_suffix(&bytes[..*end]) else { return false };
        // Hardly any other place looks like one; a run of zeros is without entries.
        if trailer.count.get() == 0 || trailer.zero != [0; 3] || Compression::from_kind(trailer.compression).is_none() {
            return false;
        }
        let upto = end - size_of::<U32>();
        crc = crc32c::crc32c_append(crc, &bytes[summed..upto]);
        summed = upto;
        crc == trailer.crc.get()
    };
    (TRAILER_BYTES..=bytes.len().min(STORED_BYTES_MAX)).find(ends)
}

/// How a block was made smaller, by the trailer that ends its bytes; nothing is verified.
pub(crate) fn compression_of(bytes: &[u8]) -> Option<Compression> {
    let (_, trailer) = Trailer::read_from_suffix(bytes).ok()?;
    Compression::from_kind(trailer.compression)
}

/// An entry that waits for its block to be closed.
#[derive(Debug)]
struct PendingEntry {
    /// Bytes of the laid key; they and the value stand in the builder's bytes.
    key_bytes: usize,
    value_bytes: Option<usize>,
    version: u64,
    expiry_ms: u64,
    tag: u8,
}

impl PendingEntry {
    fn kind(&self) -> u64 {
        match self.value_bytes {
            None => KIND_TOMBSTONE,
            Some(_) if self.expiry_ms == NEVER_MS => KIND_VALUE,
            Some(_) => KIND_EXPIRING,
        }
    }
}

/// What a block comes to with one more entry.
#[derive(Clone, Copy, Debug)]
pub struct SizeEstimate {
    /// At most its length when it is finished and nothing is compressed.
    pub bytes: usize,
    shared_prefix_bytes: usize,
    header_bytes: usize,
}

/// Collects the entries of one block.
#[derive(Debug, Default)]
pub struct BlockBuilder {
    entries: Vec<PendingEntry>,
    /// Laid keys, each with its value behind it, in the first `used` bytes.
    bytes: Vec<u8>,
    used: usize,
    /// Where the last of them begins.
    last_offset: usize,
    /// Bytes that all keys share so far.
    shared_prefix_bytes: usize,
    /// Bytes of the lengths of all values, and of their expiries.
    header_bytes: usize,
    version_range: Option<(u64, u64)>,
}

impl BlockBuilder {
    /// Whether it has no entry.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[inline]
    fn first_key(&self) -> Option<TreeKey<'_>> {
        decode_key(&self.bytes[..self.entries.first()?.key_bytes])
    }

    /// The key of its last entry.
    #[inline]
    pub(super) fn last_key(&self) -> Option<TreeKey<'_>> {
        let key_bytes = self.entries.last()?.key_bytes;
        decode_key(&self.bytes[self.last_offset..self.last_offset + key_bytes])
    }

    /// Bytes that all keys share, this one added.
    #[inline]
    fn shared_prefix_with(&self, key: TreeKey<'_>) -> usize {
        let Some((keyspace, first)) = self.first_key() else { return KEYSPACE_BYTES + key.1.len() };
        if keyspace != key.0 {
            let (a, b) = (keyspace.0.to_be_bytes(), key.0.0.to_be_bytes());
            return a.iter().zip(&b).take(self.shared_prefix_bytes).take_while(|(a, b)| a == b).count();
        }
        let shared = &first[..self.shared_prefix_bytes.saturating_sub(KEYSPACE_BYTES)];
        if key.1.get(..shared.len()).is_some_and(|prefix| short_bytes::equal(prefix, shared)) {
            return self.shared_prefix_bytes;
        }
        KEYSPACE_BYTES + shared.iter().zip(key.1).take_while(|(a, b)| a == b).count()
    }

    /// What it comes to with this entry.
    #[inline]
    pub fn estimate_with(&self, key: TreeKey<'_>, record: &Record<'_>) -> SizeEstimate {
        let Record { version, value, .. } = *record;
        let (min, max) = self.version_range.unwrap_or((version, version));
        let shared_prefix_bytes = self.shared_prefix_with(key);
        let head = varint::encoded_len((key.1.len() as u64) << KIND_BITS | KIND_VALUE);
        let per_entry = head + varint::encoded_len(max.max(version) - min.min(version)) + ENTRY_OVERHEAD_BYTES;
        let before = self.entries.len();
        let header_bytes = self.header_bytes + value_header_bytes(record);
        let entries = self.used + KEYSPACE_BYTES + key.1.len() + value.map_or(0, <[u8]>::len);
        let bytes = entries + header_bytes + (before + 1) * per_entry
            - before * shared_prefix_bytes.min(PREFIX_BYTES_MAX)
            + TRAILER_BYTES;
        SizeEstimate { bytes, shared_prefix_bytes, header_bytes }
    }

    /// Appends an entry; keys must come in the tree's order. `hash` is the key's.
    pub fn add(&mut self, key: TreeKey<'_>, hash: u64, record: &Record<'_>) {
        self.add_estimated(key, hash, record, self.estimate_with(key, record));
    }

    /// The same, when what it comes to with this entry is known.
    #[inline]
    pub(super) fn add_estimated(&mut self, key: TreeKey<'_>, hash: u64, record: &Record<'_>, estimate: SizeEstimate) {
        let Record { version, value, expiry_ms } = *record;
        assert!(value.is_some() || !record.expires(), "a deletion stays");
        assert!(key.1.len() <= KEY_BYTES_MAX, "keys are limited");
        assert!(value.is_none_or(|value| value.len() <= VALUE_BYTES_MAX), "values are limited");
        (self.shared_prefix_bytes, self.header_bytes) = (estimate.shared_prefix_bytes, estimate.header_bytes);
        let (min, max) = self.version_range.unwrap_or((version, version));
        self.version_range = Some((min.min(version), max.max(version)));
        let (key_bytes, value_bytes) = (KEYSPACE_BYTES + key.1.len(), value.map(<[u8]>::len));
        self.last_offset = self.used;
        self.used += key_bytes + value_bytes.unwrap_or(0);
        if self.bytes.len() < self.used {
            self.bytes.resize(self.used.next_power_of_two(), 0);
        }
        let (encoded, rest) = self.bytes[self.last_offset..self.used].split_at_mut(key_bytes);
        let (keyspace, encoded) = encoded.split_at_mut(KEYSPACE_BYTES);
        keyspace.copy_from_slice(&key.0.0.to_be_bytes());
        short_bytes::copy(key.1, encoded);
        rest.copy_from_slice(value.unwrap_or_default());
        self.entries.push(PendingEntry { key_bytes, value_bytes, version, expiry_ms, tag: tag(hash) });
    }

    /// Appends the finished block, which will stand at `offset` of table `id`, to `out` and starts anew. Answers its length.
    pub fn finish(&mut self, id: &TableId, offset: u64, compressor: &mut Compressor, out: &mut Vec<u8>) -> usize {
        assert!(!self.is_empty(), "a block has at least one entry");
        let prefix_bytes = self.shared_prefix_bytes.min(PREFIX_BYTES_MAX);
        let base = self.version_range.map_or(0, |(min, _)| min);
        let start = out.len();
        self.encode(prefix_bytes, base, out);
        let raw_bytes = out.len() - start;
        let mut compression = Compression::None;
        if let Some((codec, compressed)) = compressor.compress(&out[start..]) {
            out.truncate(start);
            out.extend_from_slice(compressed);
            compression = codec;
        }
        let mut trailer = Trailer {
            base_version: U64::new(base),
            raw_bytes: U32::new(u32::try_from(raw_bytes).expect("a block is below 17 MiB")),
            count: U16::new(u16::try_from(self.entries.len()).expect("entries of 5 bytes in at most 32,768")),
            prefix_bytes: U16::new(prefix_bytes as u16),
            compression: compression.kind(),
            zero: [0; 3],
            crc: U32::new(0),
        };
        out.extend_from_slice(&trailer.as_bytes()[..TRAILER_BYTES - size_of::<U32>()]);
        trailer.crc = U32::new(id.checksum(offset, &out[start..]));
        out.extend_from_slice(trailer.crc.as_bytes());
        self.entries.clear();
        (self.used, self.last_offset) = (0, 0);
        (self.version_range, self.header_bytes) = (None, 0);
        out.len() - start
    }

    /// Appends the raw block: prefix, offsets, tags, entries. What a search reads first stands together.
    fn encode(&self, prefix_bytes: usize, base: u64, out: &mut Vec<u8>) {
        let offsets = out.len() + prefix_bytes;
        out.extend_from_slice(&self.bytes[..prefix_bytes]);
        out.resize(offsets + self.entries.len() * size_of::<u16>(), 0);
        out.extend(self.entries.iter().map(|entry| entry.tag));
        let (start, mut from) = (out.len(), 0);
        for (number, entry) in self.entries.iter().enumerate() {
            let offset = u16::try_from(out.len() - start).expect("a block is closed before its target");
            let at = offsets + number * size_of::<u16>();
            out[at..at + size_of::<u16>()].copy_from_slice(&offset.to_le_bytes());
            let suffix_bytes = entry.key_bytes - prefix_bytes;
            varint::encode((suffix_bytes as u64) << KIND_BITS | entry.kind(), out);
            if let Some(bytes) = entry.value_bytes {
                varint::encode(bytes as u64, out);
            }
            varint::encode(entry.version - base, out);
            if entry.kind() == KIND_EXPIRING {
                varint::encode(entry.expiry_ms, out);
            }
            // Suffix and value stand side by side.
            let end = from + entry.key_bytes + entry.value_bytes.unwrap_or(0);
            out.extend_from_slice(&self.bytes[from + prefix_bytes..end]);
            from = end;
        }
    }
}

/// A block whose checksum and structure were verified: all its offsets lie inside.
#[derive(Clone, Debug)]
pub struct Block {
    raw: Bytes,
    base_version: u64,
    prefix_bytes: usize,
    count: usize,
}

impl Block {
    /// Verifies the bytes of the block at `offset` of table `id`, stored in `path`, and undoes their compression.
    pub fn verify(bytes: Bytes, id: &TableId, offset: u64, path: &str) -> Result<Block, StorageError> {
        let corrupt = |expected: &str, got: String| corruption(path, offset, expected, got);
        let Some(stored_bytes) = bytes.len().checked_sub(TRAILER_BYTES) else {
            return Err(corrupt("a block", format!("{} bytes", bytes.len())));
        };
        let trailer =
            Trailer::read_from_bytes(&bytes[stored_bytes..]).map_err(|_| corrupt("a trailer", "none".into()))?;
        let crc = id.checksum(offset, &bytes[..bytes.len() - size_of::<U32>()]);
        if crc != trailer.crc.get() {
            return Err(corrupt(&format!("crc {:#010x}", trailer.crc.get()), format!("{crc:#010x}")));
        }
        let Some(compression) = Compression::from_kind(trailer.compression) else {
            return Err(corrupt("compression 0, 1 or 2", trailer.compression.to_string()));
        };
        let raw_bytes = trailer.raw_bytes.get() as usize;
        let max_bytes = RAW_BYTES_MAX.min(compression.max_raw_bytes(stored_bytes));
        if raw_bytes > max_bytes {
            return Err(corrupt(&format!("a block of at most {max_bytes} bytes"), raw_bytes.to_string()));
        }
        let raw = match compression {
            Compression::None => (stored_bytes == raw_bytes).then(|| bytes.slice(..stored_bytes)),
            codec => codec.decompress(&bytes[..stored_bytes], raw_bytes).map(Bytes::from),
        };
        let Some(raw) = raw else {
            return Err(corrupt(&format!("{raw_bytes} bytes stored by {compression:?}"), "others".into()));
        };
        let (count, prefix_bytes) = (usize::from(trailer.count.get()), usize::from(trailer.prefix_bytes.get()));
        let block = Block { raw, base_version: trailer.base_version.get(), prefix_bytes, count };
        match block.view().map(|view| view.first_gap()) {
            Some(None) => Ok(block),
            Some(Some(entry)) => Err(corrupt("entries without gaps", format!("entry {entry} out of place"))),
            None => Err(corrupt("entries", format!("{count} in {raw_bytes} bytes"))),
        }
    }

    /// Bytes that are kept as a block is, and have no entries.
    pub(crate) fn from_raw(raw: Bytes) -> Block {
        Block { raw, base_version: 0, prefix_bytes: 0, count: 0 }
    }

    /// To look into it.
    #[inline]
    pub fn view(&self) -> Option<BlockView<'_>> {
        BlockView::new(&self.raw, self.base_version, self.prefix_bytes, self.count)
    }

    /// The block that a view looks at, copied.
    pub(crate) fn from_view(view: BlockView<'_>) -> Block {
        let (raw, base_version, prefix_bytes, count) = view.to_parts();
        Block { raw, base_version, prefix_bytes, count }
    }

    /// Number of entries, at least 1.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Prefix, offsets, tags, entries.
    pub(crate) fn raw(&self) -> &[u8] {
        &self.raw
    }

    /// What all its keys begin with, laid.
    pub(crate) fn prefix(&self) -> &[u8] {
        &self.raw[..self.prefix_bytes]
    }

    /// What [`View::new`] takes besides.
    pub(crate) fn layout(&self) -> (u64, usize, usize) {
        (self.base_version, self.prefix_bytes, self.count)
    }

    /// Entry number `at`; none behind the last.
    #[inline]
    pub fn entry(&self, at: usize) -> Option<Entry<'_>> {
        self.view()?.entry(at)
    }

    /// Where in [`Block::raw`] bytes of it stand.
    #[inline]
    pub(crate) fn range_of(&self, part: &[u8]) -> Range<usize> {
        let from = part.as_ptr().addr().saturating_sub(self.raw.as_ptr().addr());
        from..from + part.len()
    }

    /// Bytes of [`Block::raw`] from a place on, as many as a front has; none when it ends before.
    #[inline]
    pub(crate) fn prefix_chunk_at(&self, at: usize) -> Option<&[u8; KEY_PREFIX_BYTES]> {
        self.raw.get(at..)?.first_chunk()
    }

    /// Some of its bytes, sharing their memory.
    pub(crate) fn slice(&self, range: Range<usize>) -> Bytes {
        self.raw.slice(range)
    }

    /// The value of an entry of this block, sharing its memory; none when deleted.
    pub fn value(&self, entry: &Entry<'_>) -> Option<Bytes> {
        entry.record.value.map(|value| self.raw.slice_ref(value))
    }
}

#[cfg(test)]
mod tests;
