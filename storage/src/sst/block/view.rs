//! Zero-copy access to the entries of a block, whether a [`Block`](super::Block) or a cache slot holds its bytes.
//!
//! A point lookup scans the 1-byte hash tags and decodes only entries whose tag matches. A seek uses binary search over
//! the entry offsets.

use crate::key::{KEYSPACE_BYTES, NEVER_MS, Record, TreeKey, decode_key, encoded_key};
use crate::util::varint;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::KEY_BYTES_MAX;
use ringkv_wire::prefetch::prefetch;
use std::cmp::Ordering;

/// Bytes that each entry needs in the offset and tag arrays.
pub(crate) const ENTRY_OVERHEAD_BYTES: usize = size_of::<u16>() + 1;
pub(crate) const KIND_BITS: u32 = 2;
pub(crate) const KIND_VALUE: u64 = 1;
pub(crate) const KIND_TOMBSTONE: u64 = 2;
pub(crate) const KIND_EXPIRING: u64 = 3;

/// Returns the tag of a key: the lowest byte of its hash.
///
/// The high bits would be useless, because all keys of a shard have nearly the same ones.
pub(crate) fn tag(hash: u64) -> u8 {
    hash as u8
}

/// Returns the position of the first occurrence of `tag` in `tags`.
///
/// On x86-64 this uses SSE2 directly. A block has few tags, so run-time dispatch to wider vectors would not pay off.
#[inline]
fn position(tag: u8, tags: &[u8]) -> Option<usize> {
    #[cfg(target_arch = "x86_64")]
    use memchr::arch::x86_64::sse2::memchr::One;
    #[cfg(target_arch = "x86_64")]
    return One::new(tag)?.find(tags);
    #[cfg(not(target_arch = "x86_64"))]
    memchr::memchr(tag, tags)
}

/// A decoded entry that borrows from its block.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'b> {
    /// The encoded key without the block's shared prefix.
    pub(crate) suffix: &'b [u8],
    /// The key's version, value and expiry time.
    pub record: Record<'b>,
    /// End offset of this entry in the block's entry area.
    end: usize,
}

/// A borrowed view of a verified block, split into prefix, offsets, tags and entries.
#[derive(Clone, Copy, Debug)]
pub struct BlockView<'b> {
    prefix: &'b [u8],
    offsets: &'b [[u8; 2]],
    tags: &'b [u8],
    entries: &'b [u8],
    base_version: u64,
}

impl<'b> BlockView<'b> {
    /// Splits a raw block into its parts. Returns `None` if `count` is 0 or `raw` is too short.
    #[inline]
    pub(crate) fn new(raw: &'b [u8], base_version: u64, prefix_bytes: usize, count: usize) -> Option<BlockView<'b>> {
        let (prefix, rest) = raw.split_at_checked(prefix_bytes)?;
        let (offsets, rest) = rest.split_at_checked(count * size_of::<u16>())?;
        let (tags, entries) = rest.split_at_checked(count)?;
        let (offsets, _) = offsets.as_chunks::<2>();
        (count > 0).then_some(BlockView { prefix, offsets, tags, entries, base_version })
    }

    /// Returns the arguments of [`BlockView::new`] that recreate this view, with a copy of the bytes.
    pub(crate) fn copy_parts(&self) -> (Bytes, u64, usize, usize) {
        let mut raw = Vec::with_capacity(self.raw_bytes());
        raw.extend_from_slice(self.prefix);
        raw.extend_from_slice(self.offsets.as_flattened());
        raw.extend_from_slice(self.tags);
        raw.extend_from_slice(self.entries);
        (raw.into(), self.base_version, self.prefix.len(), self.tags.len())
    }

    /// Returns the uncompressed size of the block.
    pub(crate) fn raw_bytes(&self) -> usize {
        self.prefix.len() + self.tags.len() * ENTRY_OVERHEAD_BYTES + self.entries.len()
    }

    /// Validates the block's structure, and returns the position of the first invalid entry, if any.
    ///
    /// An entry is invalid if it does not decode, does not start where the previous one ends, or has a key of illegal
    /// length. If bytes remain after the last entry, the result is the entry count.
    pub(crate) fn first_gap(&self) -> Option<usize> {
        let mut expected = 0;
        for at in 0..self.tags.len() {
            let entry = self.entry(at).filter(|entry| {
                let key_bytes = self.prefix.len() + entry.suffix.len();
                (KEYSPACE_BYTES..=KEYSPACE_BYTES + KEY_BYTES_MAX).contains(&key_bytes)
            });
            let Some(entry) = entry.filter(|_| self.offset(at) == Some(expected)) else { return Some(at) };
            expected = entry.end;
        }
        (expected != self.entries.len()).then_some(self.tags.len())
    }

    #[inline]
    fn offset(&self, at: usize) -> Option<usize> {
        self.offsets.get(at).map(|offset| usize::from(u16::from_le_bytes(*offset)))
    }

    /// Returns the number of entries, which is at least 1.
    pub fn count(&self) -> usize {
        self.tags.len()
    }

    /// Returns the entry at position `at`, or `None` if `at` is out of range.
    #[inline]
    pub fn entry(&self, at: usize) -> Option<Entry<'b>> {
        self.entry_inline(at)
    }

    /// Like [`BlockView::entry`], but always inlined. Call overhead is a large part of an iterator's cost per entry.
    #[expect(clippy::inline_always, reason = "hot path that the compiler does not inline on its own")]
    #[inline(always)]
    pub(crate) fn entry_inline(&self, at: usize) -> Option<Entry<'b>> {
        let mut rest = self.entries.get(self.offset(at)?..)?;
        let head = varint::decode(&mut rest)?;
        let kind = head & ((1 << KIND_BITS) - 1);
        let value_bytes = match kind {
            KIND_VALUE | KIND_EXPIRING => Some(usize::try_from(varint::decode(&mut rest)?).ok()?),
            KIND_TOMBSTONE => None,
            _ => return None,
        };
        let version = self.base_version.checked_add(varint::decode(&mut rest)?)?;
        let expiry_ms = match kind {
            KIND_EXPIRING => varint::decode(&mut rest).filter(|expiry_ms| *expiry_ms != NEVER_MS)?,
            _ => NEVER_MS,
        };
        let (suffix, rest) = rest.split_at_checked(usize::try_from(head >> KIND_BITS).ok()?)?;
        let (value, left) = rest.split_at_checked(value_bytes.unwrap_or(0))?;
        let record = Record { version, value: value_bytes.map(|_| value), expiry_ms };
        Some(Entry { suffix, record, end: self.entries.len() - left.len() })
    }

    /// Returns the keyspace and a copy of the full key of `entry`, which must come from this block.
    pub fn key(&self, entry: &Entry<'_>) -> Option<(KeyspaceId, Bytes)> {
        let mut encoded = Vec::new();
        self.encode_key_of(entry, &mut encoded);
        decode_key(&encoded).map(|(keyspace, key)| (keyspace, Bytes::copy_from_slice(key)))
    }

    /// Replaces the contents of `out` with the encoded key of `entry`, in the format of
    /// [`encode_key`](crate::key::encode_key).
    pub(crate) fn encode_key_of(&self, entry: &Entry<'_>, out: &mut Vec<u8>) {
        out.clear();
        out.extend_from_slice(self.prefix);
        out.extend_from_slice(entry.suffix);
    }

    /// Compares the key of `entry` with the encoded key `encoded`.
    fn compare(&self, entry: &Entry<'_>, encoded: &[u8]) -> Ordering {
        let (head, rest) = encoded.split_at(self.prefix.len().min(encoded.len()));
        self.prefix.cmp(head).then_with(|| entry.suffix.cmp(rest))
    }

    /// Strips the block's prefix from `key`. Returns `None` if the prefix differs or is shorter than a keyspace ID.
    #[inline]
    fn suffix_of<'k>(&self, key: TreeKey<'k>) -> Option<&'k [u8]> {
        let (keyspace, rest) = self.prefix.split_first_chunk::<KEYSPACE_BYTES>()?;
        if u32::from_be_bytes(*keyspace) != key.0.0 {
            return None;
        }
        key.1.strip_prefix(rest)
    }

    /// Returns the position of the entry for `key`, if present. `hash` must be the hash of `key`.
    pub fn position(&self, key: TreeKey<'_>, hash: u64) -> Option<usize> {
        self.find_from(0, key, hash).map(|(at, _)| at)
    }

    /// Returns the entry for `key`, if present. `hash` must be the hash of `key`.
    pub fn find(&self, key: TreeKey<'_>, hash: u64) -> Option<Entry<'b>> {
        self.find_from(0, key, hash).map(|(_, entry)| entry)
    }

    /// Like [`BlockView::find`], but starts at position `from` and also returns the entry's position.
    #[expect(clippy::inline_always, reason = "returning the entry through memory stalls the caller")]
    #[inline(always)]
    pub(crate) fn find_from(&self, from: usize, key: TreeKey<'_>, hash: u64) -> Option<(usize, Entry<'b>)> {
        if self.prefix.len() < KEYSPACE_BYTES {
            return self.position_by_encoded_key(from, key, hash).and_then(|at| Some((at, self.entry_inline(at)?)));
        }
        let suffix = self.suffix_of(key)?;
        self.find_by_tag(from, hash, |entry| entry.suffix == suffix)
    }

    /// Slow path for a block with several keyspaces, whose prefix is shorter than a keyspace ID.
    #[cold]
    fn position_by_encoded_key(&self, from: usize, key: TreeKey<'_>, hash: u64) -> Option<usize> {
        let encoded = encoded_key(key);
        self.find_by_tag(from, hash, |entry| self.compare(entry, &encoded) == Ordering::Equal).map(|(at, _)| at)
    }

    #[expect(clippy::inline_always, reason = "returning the entry through memory stalls the caller")]
    #[inline(always)]
    fn find_by_tag(
        &self,
        mut from: usize,
        hash: u64,
        is_match: impl Fn(&Entry<'_>) -> bool,
    ) -> Option<(usize, Entry<'b>)> {
        loop {
            // Skip the tag scan if `from` already has the right tag, as it does after `probe`.
            if *self.tags.get(from)? != tag(hash) {
                from += position(tag(hash), &self.tags[from..])?;
            }
            match self.entry_inline(from) {
                Some(entry) if is_match(&entry) => return Some((from, entry)),
                _ => from += 1,
            }
        }
    }

    /// Returns the position of the first entry whose key is at least `encoded`, or the entry count if there is none.
    pub(crate) fn lower_bound(&self, encoded: &[u8]) -> usize {
        let mut low = 0;
        let mut high = self.count();
        while low < high {
            let middle = low + (high - low) / 2;
            let less = self.entry(middle).is_some_and(|entry| self.compare(&entry, encoded) == Ordering::Less);
            (low, high) = if less { (middle + 1, high) } else { (low, middle) };
        }
        low
    }

    /// Returns the position of the first entry whose tag matches `hash`, and prefetches that entry.
    #[inline]
    pub(crate) fn probe(&self, hash: u64) -> Option<usize> {
        let at = position(tag(hash), self.tags)?;
        let start = self.offset(at)?;
        prefetch(self.entries.get(start));
        prefetch(self.entries.get(start + 64));
        prefetch(self.entries.get(start + 120));
        Some(at)
    }
}
