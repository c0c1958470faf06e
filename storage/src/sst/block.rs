//! SSTable data blocks: encoding and verification (`FORMAT.md` §2.1).
//!
//! A block holds entries in key order. The prefix that all of its keys share is stored once. Each entry has a 16-bit
//! offset for binary search, and a tag (1 byte of the key's hash) for point lookups:
//!
//! ```text
//! key prefix | offsets | tags | entries | trailer
//! ```
//!
//! The bytes before the trailer are the *raw* block, which may be stored compressed. [`BlockBuilder`] encodes a block,
//! [`Block`] owns a verified one, and [`BlockView`] searches it.

pub mod compression;
pub(super) mod large;
pub mod view;

use crate::error::{StorageError, check_crc, corruption};
use crate::key::prefix::KEY_PREFIX_BYTES;
use crate::key::{KEYSPACE_BYTES, NEVER_MS, Record, TreeKey, common_prefix_len, decode_key};
use crate::sst::TableId;
use crate::sst::block::compression::{Compression, Compressor};
use crate::sst::block::view::{
    BlockView, ENTRY_OVERHEAD_BYTES, Entry, KIND_BITS, KIND_EXPIRING, KIND_TOMBSTONE, KIND_VALUE, tag,
};
use crate::util::varint;
use bytes::Bytes;
use ringkv_wire::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use ringkv_wire::ring::hash::key_hash;
use std::ops::Range;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Size of a block's trailer in bytes.
pub const TRAILER_BYTES: usize = size_of::<Trailer>();
/// Maximum target size of a block in bytes. The limit keeps entry offsets within 16 bits.
pub const BLOCK_TARGET_MAX: usize = 32_768;
/// Maximum length in bytes of the shared key prefix that a block stores only once.
pub const PREFIX_BYTES_MAX: usize = 1024;
/// Readers and writers keep no buffer for a block above this size longer than they must. Such a block has one entry.
pub(crate) const LARGE_BLOCK_BYTES: usize = 1 << 20;
/// Maximum uncompressed size of a block: one entry of maximum size, plus its metadata.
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

/// Returns the encoded size in bytes of a record's value length and expiry time.
fn value_header_bytes(record: &Record<'_>) -> usize {
    let expiry = if record.expires() { varint::encoded_len(record.expiry_ms) } else { 0 };
    record.value.map_or(0, |value| varint::encoded_len(value.len() as u64)) + expiry
}

/// Maximum size of a block on disk, including its trailer.
pub(super) const STORED_BYTES_MAX: usize = RAW_BYTES_MAX + TRAILER_BYTES;

/// Finds the length of the block at the start of `bytes` without using the index.
///
/// `bytes` starts at `offset` of table `id`. Every position is tried as the end of a trailer until the checksum
/// matches. Returns `None` if no valid block ends within `bytes`.
pub(super) fn find_block_len(bytes: &[u8], id: &TableId, offset: u64) -> Option<usize> {
    let mut crc = id.seed(offset);
    let mut summed = 0;
    let ends = |end: &usize| {
        let Ok((_, trailer)) = Trailer::read_from_suffix(&bytes[..*end]) else { return false };
        // Few positions pass these cheap checks. The count check rules out runs of zeros.
        if trailer.count.get() == 0 || trailer.zero != [0; 3] || Compression::from_kind(trailer.compression).is_none() {
            return false;
        }
        // Extend the running checksum, so that each byte is summed only once.
        let upto = end - size_of::<U32>();
        crc = crc32c::crc32c_append(crc, &bytes[summed..upto]);
        summed = upto;
        crc == trailer.crc.get()
    };
    (TRAILER_BYTES..=bytes.len().min(STORED_BYTES_MAX)).find(ends)
}

/// Returns the codec named in the trailer of the stored block `bytes`, without verifying the block.
pub(crate) fn compression_of(bytes: &[u8]) -> Option<Compression> {
    let (_, trailer) = Trailer::read_from_suffix(bytes).ok()?;
    Compression::from_kind(trailer.compression)
}

/// Returns the part of the stored block `bytes` that its checksum covers.
fn checksummed(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.len().saturating_sub(size_of::<U32>())]
}

/// Metadata of an entry that was added to a [`BlockBuilder`] and is not encoded yet.
#[derive(Debug)]
struct PendingEntry {
    /// Length of the encoded key. The key and the value are stored in `BlockBuilder::bytes`.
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

/// The size that a block would have with one more entry. See [`BlockBuilder::estimate_with`].
#[derive(Clone, Copy, Debug)]
pub struct SizeEstimate {
    /// Estimated length in bytes of the finished, uncompressed block, including its trailer.
    ///
    /// This is normally an upper bound. It can be slightly low if earlier keys need longer length varints.
    pub bytes: usize,
    shared_prefix_bytes: usize,
    header_bytes: usize,
}

/// Buffers the entries of one block and encodes them. A builder is reusable after [`BlockBuilder::finish`].
#[derive(Debug, Default)]
pub struct BlockBuilder {
    entries: Vec<PendingEntry>,
    /// The encoded keys, each followed by its value. Only the first `used` bytes are valid.
    bytes: Vec<u8>,
    used: usize,
    /// Offset in `bytes` of the last key.
    last_offset: usize,
    /// Length of the prefix that all encoded keys share so far.
    shared_prefix_bytes: usize,
    /// Total encoded size of all value lengths and expiry times.
    header_bytes: usize,
    version_range: Option<(u64, u64)>,
    /// [`BlockBuilder::finish`] leaves an uncompressed copy in `copy` if the raw block has at most this size.
    pub(super) copy_bytes_max: usize,
    pub(super) copy: Option<Block>,
}

impl BlockBuilder {
    /// Returns whether the block has no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[inline]
    fn first_key(&self) -> Option<TreeKey<'_>> {
        decode_key(&self.bytes[..self.entries.first()?.key_bytes])
    }

    /// Returns the key of the last entry.
    #[inline]
    pub(super) fn last_key(&self) -> Option<TreeKey<'_>> {
        let key_bytes = self.entries.last()?.key_bytes;
        decode_key(&self.bytes[self.last_offset..self.last_offset + key_bytes])
    }

    /// Returns the version, the expiry time and the length of the value, if that is the block's only entry.
    pub(super) fn sole_value(&self) -> Option<(u64, u64, usize)> {
        let [entry] = &self.entries[..] else { return None };
        Some((entry.version, entry.expiry_ms, entry.value_bytes?))
    }

    /// Returns the length of the prefix that all encoded keys would share after adding `key`.
    #[inline]
    fn shared_prefix_with(&self, key: TreeKey<'_>) -> usize {
        let Some((keyspace, first)) = self.first_key() else { return KEYSPACE_BYTES + key.1.len() };
        if keyspace != key.0 {
            let a = keyspace.0.to_be_bytes();
            let b = key.0.0.to_be_bytes();
            return a.iter().zip(&b).take(self.shared_prefix_bytes).take_while(|(a, b)| a == b).count();
        }
        let shared = &first[..self.shared_prefix_bytes.saturating_sub(KEYSPACE_BYTES)];
        if key.1.starts_with(shared) {
            return self.shared_prefix_bytes;
        }
        KEYSPACE_BYTES + common_prefix_len(shared, key.1)
    }

    /// Estimates the size of the block with this entry added. The builder is not changed.
    #[inline]
    pub fn estimate_with(&self, key: TreeKey<'_>, record: &Record<'_>) -> SizeEstimate {
        let Record { version, value, .. } = *record;
        let (min, max) = self.version_range.unwrap_or((version, version));
        let shared_prefix_bytes = self.shared_prefix_with(key);
        // Charge every entry for this key's length varint and for the widest version delta.
        let head = varint::encoded_len((key.1.len() as u64) << KIND_BITS | KIND_VALUE);
        let per_entry = head + varint::encoded_len(max.max(version) - min.min(version)) + ENTRY_OVERHEAD_BYTES;
        let before = self.entries.len();
        let header_bytes = self.header_bytes + value_header_bytes(record);
        let entries = self.used + KEYSPACE_BYTES + key.1.len() + value.map_or(0, <[u8]>::len);
        // The shared prefix is stored once, so all entries but one omit it.
        let bytes = entries + header_bytes + (before + 1) * per_entry
            - before * shared_prefix_bytes.min(PREFIX_BYTES_MAX)
            + TRAILER_BYTES;
        SizeEstimate { bytes, shared_prefix_bytes, header_bytes }
    }

    /// Appends an entry. The caller must add keys in ascending order, and `hash` must be the hash of `key`.
    ///
    /// # Panics
    /// If the key exceeds [`KEY_BYTES_MAX`], the value exceeds [`VALUE_BYTES_MAX`], or a tombstone has an expiry time.
    pub fn add(&mut self, key: TreeKey<'_>, hash: u64, record: &Record<'_>) {
        self.add_estimated(key, hash, record, self.estimate_with(key, record), true);
    }

    /// Like [`BlockBuilder::add`], but reuses the result of [`BlockBuilder::estimate_with`] for this entry.
    ///
    /// Without `copies_value`, the caller must next pass the value to [`BlockBuilder::finish_with_value`].
    #[inline]
    pub(super) fn add_estimated(
        &mut self,
        key: TreeKey<'_>,
        hash: u64,
        record: &Record<'_>,
        estimate: SizeEstimate,
        copies_value: bool,
    ) {
        let Record { version, value, expiry_ms } = *record;
        assert!(value.is_some() || !record.expires(), "a tombstone cannot have an expiry time");
        assert!(key.1.len() <= KEY_BYTES_MAX, "key exceeds KEY_BYTES_MAX");
        assert!(value.is_none_or(|value| value.len() <= VALUE_BYTES_MAX), "value exceeds VALUE_BYTES_MAX");
        self.shared_prefix_bytes = estimate.shared_prefix_bytes;
        self.header_bytes = estimate.header_bytes;
        let (min, max) = self.version_range.unwrap_or((version, version));
        self.version_range = Some((min.min(version), max.max(version)));
        let key_bytes = KEYSPACE_BYTES + key.1.len();
        let value_bytes = value.map(<[u8]>::len);
        self.last_offset = self.used;
        let copied = value.filter(|_| copies_value).unwrap_or_default();
        self.used += key_bytes + copied.len();
        if self.bytes.len() < self.used {
            self.bytes.resize(self.used.next_power_of_two().min(self.used + BLOCK_TARGET_MAX), 0);
        }
        let (encoded, rest) = self.bytes[self.last_offset..self.used].split_at_mut(key_bytes);
        let (keyspace, encoded) = encoded.split_at_mut(KEYSPACE_BYTES);
        keyspace.copy_from_slice(&key.0.0.to_be_bytes());
        encoded.copy_from_slice(key.1);
        rest.copy_from_slice(copied);
        self.entries.push(PendingEntry { key_bytes, value_bytes, version, expiry_ms, tag: tag(hash) });
    }

    /// Appends the finished block to `out`, resets the builder, and returns the block's stored length in bytes.
    ///
    /// `id` and `offset`, the block's future position in the file, seed the checksum.
    ///
    /// # Panics
    /// If the block is empty.
    pub fn finish(&mut self, id: &TableId, offset: u64, compressor: &mut Compressor, out: &mut Vec<u8>) -> usize {
        self.finish_with_value(&[], (id, offset), compressor, out)
    }

    /// Like [`BlockBuilder::finish`], for a block whose last entry was added without its `value`.
    pub(super) fn finish_with_value(
        &mut self,
        value: &[u8],
        (id, offset): (&TableId, u64),
        compressor: &mut Compressor,
        out: &mut Vec<u8>,
    ) -> usize {
        assert!(!self.is_empty(), "cannot finish an empty block");
        let start = out.len();
        self.encode(out);
        // Reserve the trailer too, or appending it could move the value.
        out.reserve(value.len() + TRAILER_BYTES);
        out.extend_from_slice(value);
        if self.bytes.len() > LARGE_BLOCK_BYTES {
            self.bytes = Vec::new();
        }
        let raw_bytes = out.len() - start;
        let count = self.entries.len();
        self.copy = (raw_bytes <= self.copy_bytes_max).then(|| Block {
            raw: Bytes::copy_from_slice(&out[start..]),
            base_version: self.base_version(),
            prefix_bytes: self.prefix_bytes(),
            count,
        });
        let mut compression = Compression::None;
        if let Some((codec, compressed)) = compressor.compress(&out[start..]) {
            out.truncate(start);
            out.extend_from_slice(compressed);
            compression = codec;
        }
        compressor.release_large_buffer();
        self.end(raw_bytes, compression, out);
        let crc = id.checksum(offset, &out[start..]);
        out.extend_from_slice(&crc.to_le_bytes());
        out.len() - start
    }

    fn prefix_bytes(&self) -> usize {
        self.shared_prefix_bytes.min(PREFIX_BYTES_MAX)
    }

    /// Returns the block's lowest version. Each entry stores its version as a delta from it.
    fn base_version(&self) -> u64 {
        self.version_range.map_or(0, |(min, _)| min)
    }

    /// Appends the trailer without its checksum, and resets the builder.
    pub(super) fn end(&mut self, raw_bytes: usize, compression: Compression, out: &mut Vec<u8>) {
        let trailer = Trailer {
            base_version: U64::new(self.base_version()),
            raw_bytes: U32::new(u32::try_from(raw_bytes).expect("a block is smaller than 17 MiB")),
            count: U16::new(u16::try_from(self.entries.len()).expect("a 32 KiB block has under 2^16 entries")),
            prefix_bytes: U16::new(self.prefix_bytes() as u16),
            compression: compression.kind(),
            zero: [0; 3],
            crc: U32::new(0),
        };
        out.extend_from_slice(&trailer.as_bytes()[..TRAILER_BYTES - size_of::<U32>()]);
        self.entries.clear();
        self.used = 0;
        self.last_offset = 0;
        self.version_range = None;
        self.header_bytes = 0;
    }

    /// Appends the raw block: prefix, offsets, tags, entries.
    ///
    /// The prefix, offsets and tags are adjacent because a search reads them first.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let prefix_bytes = self.prefix_bytes();
        let base = self.base_version();
        let offsets = out.len() + prefix_bytes;
        out.extend_from_slice(&self.bytes[..prefix_bytes]);
        out.resize(offsets + self.entries.len() * size_of::<u16>(), 0);
        out.extend(self.entries.iter().map(|entry| entry.tag));
        let start = out.len();
        let mut from = 0;
        for (number, entry) in self.entries.iter().enumerate() {
            let offset = u16::try_from(out.len() - start).expect("entry offsets fit in 16 bits");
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
            // The key suffix and the value are adjacent in `self.bytes`, so one copy moves both.
            let end = (from + entry.key_bytes + entry.value_bytes.unwrap_or(0)).min(self.used);
            out.extend_from_slice(&self.bytes[from + prefix_bytes..end]);
            from = end;
        }
    }
}

/// An uncompressed block whose checksum and structure have been verified. All its offsets are in bounds.
#[derive(Clone, Debug)]
pub struct Block {
    raw: Bytes,
    base_version: u64,
    prefix_bytes: usize,
    count: usize,
}

impl Block {
    /// Verifies and decompresses the stored block at `offset` of table `id`. `path` is used only in errors.
    ///
    /// # Errors
    /// [`StorageError::Corruption`] if the checksum does not match, decompression fails, or the entries are malformed.
    pub fn verify(bytes: Bytes, id: &TableId, offset: u64, path: &str) -> Result<Block, StorageError> {
        let crc = id.checksum(offset, checksummed(&bytes));
        Block::verify_with(bytes, crc, offset, path, Compression::decompress)
    }

    /// Like [`Block::verify`], given the computed checksum `crc` and a replacement for [`Compression::decompress`].
    fn verify_with(
        bytes: Bytes,
        crc: u32,
        offset: u64,
        path: &str,
        decompress: impl FnOnce(Compression, &[u8], usize) -> Option<Vec<u8>>,
    ) -> Result<Block, StorageError> {
        let corrupt = |expected: &str, got: String| corruption(path, offset, expected, got);
        let Some(stored_bytes) = bytes.len().checked_sub(TRAILER_BYTES) else {
            return Err(corrupt("a block", format!("{} bytes", bytes.len())));
        };
        let trailer =
            Trailer::read_from_bytes(&bytes[stored_bytes..]).map_err(|_| corrupt("a trailer", "none".into()))?;
        check_crc(path, offset, trailer.crc.get(), crc)?;
        let Some(compression) = Compression::from_kind(trailer.compression) else {
            return Err(corrupt("compression 0, 1 or 2", trailer.compression.to_string()));
        };
        let raw_bytes = trailer.raw_bytes.get() as usize;
        // Bound the length from the trailer before it is used to allocate memory.
        let max_bytes = RAW_BYTES_MAX.min(compression.max_raw_bytes(stored_bytes));
        if raw_bytes > max_bytes {
            return Err(corrupt(&format!("a block of at most {max_bytes} bytes"), raw_bytes.to_string()));
        }
        let raw = match compression {
            Compression::None => (stored_bytes == raw_bytes).then(|| bytes.slice(..stored_bytes)),
            codec => decompress(codec, &bytes[..stored_bytes], raw_bytes).map(Bytes::from),
        };
        let Some(raw) = raw else {
            return Err(corrupt(&format!("{raw_bytes} bytes after decoding ({compression:?})"), "invalid data".into()));
        };
        let count = usize::from(trailer.count.get());
        let prefix_bytes = usize::from(trailer.prefix_bytes.get());
        let block = Block { raw, base_version: trailer.base_version.get(), prefix_bytes, count };
        match block.view().map(|view| view.first_gap()) {
            Some(None) => Ok(block),
            Some(Some(entry)) => Err(corrupt("contiguous entries", format!("a malformed entry {entry}"))),
            None => Err(corrupt("entries", format!("{count} in {raw_bytes} bytes"))),
        }
    }

    /// Wraps arbitrary bytes, such as an index page, so that the block cache can hold them. The result has no entries.
    pub(crate) fn from_raw(raw: Bytes) -> Block {
        Block { raw, base_version: 0, prefix_bytes: 0, count: 0 }
    }

    /// Creates a block whose only entry is `key` with `record`.
    pub(crate) fn of_entry(key: TreeKey<'_>, record: &Record<'_>) -> Block {
        let mut builder = BlockBuilder::default();
        builder.add(key, key_hash(key.0, key.1), record);
        let mut raw = Vec::new();
        builder.encode(&mut raw);
        Block { raw: raw.into(), base_version: record.version, prefix_bytes: builder.prefix_bytes(), count: 1 }
    }

    /// Returns the record of a block with only one entry.
    pub(crate) fn sole_record(&self) -> Option<Record<'_>> {
        Some(self.entry(0).filter(|_| self.count == 1)?.record)
    }

    /// Returns a view for reading entries, or `None` if the block has no entries.
    #[inline]
    pub fn view(&self) -> Option<BlockView<'_>> {
        BlockView::new(&self.raw, self.base_version, self.prefix_bytes, self.count)
    }

    /// Copies the block behind `view` into a new allocation.
    pub fn from_view(view: BlockView<'_>) -> Block {
        let (raw, base_version, prefix_bytes, count) = view.copy_parts();
        Block { raw, base_version, prefix_bytes, count }
    }

    /// Returns a copy of the first `bytes` bytes. Only the key of its entry can be read.
    pub(crate) fn truncated(&self, bytes: usize) -> Block {
        Block { raw: Bytes::copy_from_slice(&self.raw[..bytes]), ..*self }
    }

    /// Returns the number of entries, which is at least 1 for a data block.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the uncompressed bytes: prefix, offsets, tags, entries.
    pub(crate) fn raw(&self) -> &[u8] {
        &self.raw
    }

    pub(crate) fn buffer(&self) -> &Bytes {
        &self.raw
    }

    /// Returns the prefix that all encoded keys of the block share.
    pub(crate) fn prefix(&self) -> &[u8] {
        &self.raw[..self.prefix_bytes]
    }

    /// Returns the base version, prefix length and entry count, as [`BlockView::new`] takes them.
    pub(crate) fn layout(&self) -> (u64, usize, usize) {
        (self.base_version, self.prefix_bytes, self.count)
    }

    /// Returns the entry at position `at`, or `None` if `at` is out of range.
    #[inline]
    pub fn entry(&self, at: usize) -> Option<Entry<'_>> {
        self.view()?.entry(at)
    }

    /// Returns the position of `part`, which must be a subslice of [`Block::raw`].
    #[inline]
    pub(crate) fn range_of(&self, part: &[u8]) -> Range<usize> {
        let from = part.as_ptr().addr().saturating_sub(self.raw.as_ptr().addr());
        from..from + part.len()
    }

    /// Returns the [`KEY_PREFIX_BYTES`] bytes at offset `at` of [`Block::raw`], or `None` if the block ends earlier.
    #[inline]
    pub(crate) fn prefix_chunk_at(&self, at: usize) -> Option<&[u8; KEY_PREFIX_BYTES]> {
        self.raw.get(at..)?.first_chunk()
    }

    /// Returns the value of `entry` without copying, or `None` for a tombstone. `entry` must come from this block.
    pub fn value(&self, entry: &Entry<'_>) -> Option<Bytes> {
        entry.record.value.map(|value| self.raw.slice_ref(value))
    }
}

#[cfg(test)]
mod tests;
