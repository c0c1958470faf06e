//! Looking into a block, wherever its bytes stand.

use crate::key::{KEYSPACE_BYTES, NEVER_MS, Record, TreeKey, decode_key, encode_key};
use crate::util::{short_bytes, varint};
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::KEY_BYTES_MAX;
use ringkv_wire::prefetch::prefetch;
use std::cmp::Ordering;

/// What an entry costs besides its bytes: offset and tag.
pub(crate) const ENTRY_OVERHEAD_BYTES: usize = size_of::<u16>() + 1;
pub(crate) const KIND_BITS: u32 = 2;
pub(crate) const KIND_VALUE: u64 = 1;
pub(crate) const KIND_TOMBSTONE: u64 = 2;
pub(crate) const KIND_EXPIRING: u64 = 3;

/// One byte of a key's hash: entries whose tag differs are not looked at. Its lowest: the highest are the same all over a shard.
pub(crate) fn tag(hash: u64) -> u8 {
    hash as u8
}

/// The first of these tags that is the one. They are few: what finds the widest registers of the machine first takes longer than this.
#[inline]
fn position(tag: u8, tags: &[u8]) -> Option<usize> {
    #[cfg(target_arch = "x86_64")]
    use memchr::arch::x86_64::sse2::memchr::One;
    #[cfg(target_arch = "x86_64")]
    return One::new(tag)?.find(tags);
    #[cfg(not(target_arch = "x86_64"))]
    memchr::memchr(tag, tags)
}

/// An entry of a block.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'b> {
    /// What its laid key has behind the block's prefix.
    suffix: &'b [u8],
    /// What it says of its key.
    pub record: Record<'b>,
    /// Where it ends among the entries.
    end: usize,
}

impl Entry<'_> {
    /// What its laid key has behind the block's prefix.
    #[inline]
    pub(crate) fn suffix(&self) -> &[u8] {
        self.suffix
    }
}

/// A verified block: prefix, offsets, tags, entries.
#[derive(Clone, Copy, Debug)]
pub struct BlockView<'b> {
    prefix: &'b [u8],
    offsets: &'b [[u8; 2]],
    tags: &'b [u8],
    entries: &'b [u8],
    base_version: u64,
}

impl<'b> BlockView<'b> {
    /// A block's parts; none when it has no entries or no room for what is said.
    #[inline]
    pub(crate) fn new(raw: &'b [u8], base_version: u64, prefix_bytes: usize, count: usize) -> Option<BlockView<'b>> {
        let (prefix, rest) = raw.split_at_checked(prefix_bytes)?;
        let (offsets, rest) = rest.split_at_checked(count * size_of::<u16>())?;
        let (tags, entries) = rest.split_at_checked(count)?;
        let (offsets, _) = offsets.as_chunks::<2>();
        (count > 0).then_some(BlockView { prefix, offsets, tags, entries, base_version })
    }

    /// What [`View::new`] takes, the bytes copied.
    pub(crate) fn to_parts(&self) -> (Bytes, u64, usize, usize) {
        let mut raw =
            Vec::with_capacity(self.prefix.len() + self.tags.len() * ENTRY_OVERHEAD_BYTES + self.entries.len());
        raw.extend_from_slice(self.prefix);
        raw.extend_from_slice(self.offsets.as_flattened());
        raw.extend_from_slice(self.tags);
        raw.extend_from_slice(self.entries);
        (raw.into(), self.base_version, self.prefix.len(), self.tags.len())
    }

    /// The first entry that does not end where the next one starts, or has too short a key.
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

    /// Number of entries, at least 1.
    pub fn count(&self) -> usize {
        self.tags.len()
    }

    /// Entry number `at`; none behind the last.
    #[inline]
    pub fn entry(&self, at: usize) -> Option<Entry<'b>> {
        self.entry_inline(at)
    }

    /// The same as part of whoever calls it: for walks, to whom a call is a good part of what an entry costs.
    #[expect(clippy::inline_always, reason = "measured: left alone, the compiler makes a call of it")]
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

    /// The key of an entry of this block.
    pub fn key(&self, entry: &Entry<'_>) -> Option<(KeyspaceId, Bytes)> {
        let mut encoded = Vec::new();
        self.encode_key_of(entry, &mut encoded);
        decode_key(&encoded).map(|(keyspace, key)| (keyspace, Bytes::copy_from_slice(key)))
    }

    /// Lays the key of an entry of this block into `out`, as [`lay_key`] does.
    pub(crate) fn encode_key_of(&self, entry: &Entry<'_>, out: &mut Vec<u8>) {
        out.clear();
        out.extend_from_slice(self.prefix);
        out.extend_from_slice(entry.suffix);
    }

    /// The order of an entry's key and another, laid one.
    fn compare(&self, entry: &Entry<'_>, encoded: &[u8]) -> Ordering {
        let (head, rest) = encoded.split_at(self.prefix.len().min(encoded.len()));
        self.prefix.cmp(head).then_with(|| entry.suffix.cmp(rest))
    }

    /// What a key has behind this block's prefix; none when it does not begin with it.
    #[inline]
    fn suffix_of<'k>(&self, key: TreeKey<'k>) -> Option<&'k [u8]> {
        let (keyspace, rest) = self.prefix.split_first_chunk::<KEYSPACE_BYTES>()?;
        if u32::from_be_bytes(*keyspace) != key.0.0 {
            return None;
        }
        let (head, suffix) = key.1.split_at_checked(rest.len())?;
        short_bytes::equal(head, rest).then_some(suffix)
    }

    /// The number of the entry of `key`, whose hash is `hash`: only entries with its tag are looked at.
    pub fn position(&self, key: TreeKey<'_>, hash: u64) -> Option<usize> {
        self.find_from(0, key, hash).map(|(at, _)| at)
    }

    /// The entry of `key`, whose hash is `hash`.
    pub fn find(&self, key: TreeKey<'_>, hash: u64) -> Option<Entry<'b>> {
        self.find_from(0, key, hash).map(|(_, entry)| entry)
    }

    /// The same with its number, when it is not in front of number `from`.
    #[expect(clippy::inline_always, reason = "measured: an entry that a call gives back in memory is waited for")]
    #[inline(always)]
    pub(crate) fn find_from(&self, from: usize, key: TreeKey<'_>, hash: u64) -> Option<(usize, Entry<'b>)> {
        if self.prefix.len() < KEYSPACE_BYTES {
            return self.position_by_encoded_key(from, key, hash).and_then(|at| Some((at, self.entry_inline(at)?)));
        }
        let suffix = self.suffix_of(key)?;
        self.find_by_tag(from, hash, |entry| {
            entry.suffix.len() == suffix.len() && short_bytes::equal(entry.suffix, suffix)
        })
    }

    /// The number alone, in a block with several keyspaces.
    #[cold]
    fn position_by_encoded_key(&self, from: usize, key: TreeKey<'_>, hash: u64) -> Option<usize> {
        let mut encoded = Vec::with_capacity(KEYSPACE_BYTES + key.1.len());
        encode_key(key, &mut encoded);
        self.find_by_tag(from, hash, |entry| self.compare(entry, &encoded) == Ordering::Equal).map(|(at, _)| at)
    }

    #[expect(clippy::inline_always, reason = "as above")]
    #[inline(always)]
    fn find_by_tag(
        &self,
        mut from: usize,
        hash: u64,
        is_match: impl Fn(&Entry<'_>) -> bool,
    ) -> Option<(usize, Entry<'b>)> {
        loop {
            // Where a hint leads there is no more to search for.
            if *self.tags.get(from)? != tag(hash) {
                from += position(tag(hash), &self.tags[from..])?;
            }
            match self.entry_inline(from) {
                Some(entry) if is_match(&entry) => return Some((from, entry)),
                _ => from += 1,
            }
        }
    }

    /// The number of the first entry whose key is not less than a laid key; [`View::count`] when all are less.
    pub(crate) fn lower_bound(&self, encoded: &[u8]) -> usize {
        let (mut low, mut high) = (0, self.count());
        while low < high {
            let middle = low + (high - low) / 2;
            let less = self.entry(middle).is_some_and(|entry| self.compare(&entry, encoded) == Ordering::Less);
            (low, high) = if less { (middle + 1, high) } else { (low, middle) };
        }
        low
    }

    /// The number of the first entry that may be of a key with this hash, its memory asked for.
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
