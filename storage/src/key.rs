//! Keys, records and key ranges, as all layers of the engine use them.
//!
//! - A *keyspace* is a numbered namespace within a tree. Keys sort by keyspace first, then bytewise.
//! - An *encoded key* is the keyspace ID as 4 big-endian bytes, followed by the key. Encoded keys sort bytewise in the
//!   same order.
//! - A *version* identifies the write that stored a record. In a cluster, it is derived from the Raft log index.
//! - *Log time* is the clock for expiry, in milliseconds. In a cluster it comes from the timestamps of Raft log
//!   entries, so all replicas agree on which values have expired.

pub(crate) mod prefix;

use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

/// A keyspace and a key. The order of this tuple is the sort order of a tree.
pub type TreeKey<'k> = (KeyspaceId, &'k [u8]);

/// The expiry time of a record that never expires.
pub const NEVER_MS: u64 = ringkv_wire::value::NEVER_MS;

/// One version of a key: a borrowed value or a tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'r> {
    /// Version of the write.
    pub version: u64,
    /// The value, or `None` for a tombstone.
    pub value: Option<&'r [u8]>,
    /// Log time in milliseconds from which the value counts as deleted, or [`NEVER_MS`].
    pub expiry_ms: u64,
}

impl<'r> Record<'r> {
    /// Creates a value that never expires, or a tombstone if `value` is `None`.
    pub fn new(version: u64, value: Option<&'r [u8]>) -> Record<'r> {
        Record { version, value, expiry_ms: NEVER_MS }
    }

    /// Returns the record as seen at `log_time_ms`. An expired value becomes a tombstone with the same version.
    #[inline]
    pub fn as_of(self, log_time_ms: u64) -> Record<'r> {
        if self.expiry_ms <= log_time_ms { Record::new(self.version, None) } else { self }
    }

    /// Returns whether the record has an expiry time.
    pub fn expires(&self) -> bool {
        self.expiry_ms != NEVER_MS
    }

    /// Copies the record into an owned [`Value`]. Returns `None` for a tombstone.
    #[inline]
    pub fn to_value(self) -> Option<Value> {
        let Record { version, value, expiry_ms } = self;
        Some(Value { value: Bytes::copy_from_slice(value?), version, expiry_ms })
    }
}

/// An owned value with its version and expiry time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The value's bytes. Values from an iterator share the memory of a block, so copy them for long-term storage.
    pub value: Bytes,
    /// Version of the write.
    pub version: u64,
    /// Log time in milliseconds from which the value counts as deleted, or [`NEVER_MS`].
    pub expiry_ms: u64,
}

impl Value {
    /// Returns whether the value has not expired. `now_ms` is called only if the value has an expiry time.
    pub fn is_live(&self, now_ms: impl FnOnce() -> u64) -> bool {
        self.expiry_ms == NEVER_MS || self.expiry_ms > now_ms()
    }
}

/// Length of the keyspace ID at the start of an encoded key.
pub(crate) const KEYSPACE_BYTES: usize = 4;

/// Appends the encoded key to `out`: the big-endian keyspace ID, followed by the key.
pub(crate) fn encode_key(key: TreeKey<'_>, out: &mut Vec<u8>) {
    out.extend_from_slice(&key.0.0.to_be_bytes());
    out.extend_from_slice(key.1);
}

/// Like [`encode_key`], into a new vector.
pub(crate) fn encoded_key(key: TreeKey<'_>) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(KEYSPACE_BYTES + key.1.len());
    encode_key(key, &mut encoded);
    encoded
}

/// Splits an encoded key, such as a bound of a [`KeyRange`]. Returns `None` if it is shorter than a keyspace ID.
pub fn decode_key(encoded: &[u8]) -> Option<TreeKey<'_>> {
    let (keyspace, key) = encoded.split_first_chunk::<KEYSPACE_BYTES>()?;
    Some((KeyspaceId(u32::from_be_bytes(*keyspace)), key))
}

/// Returns the number of leading bytes that `a` and `b` have in common.
#[inline]
pub(crate) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// A predicate that returns whether a tree owns a key.
pub(crate) type KeyFilter = Arc<dyn Fn(TreeKey<'_>) -> bool + Send + Sync>;

/// The direction of iteration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Direction {
    /// Ascending key order.
    #[default]
    Forward,
    /// Descending key order.
    Reverse,
}

/// A half-open range of keys, stored as encoded keys. A range without an end is unbounded above.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// The inclusive lower bound: the keyspace ID in 4 big-endian bytes, then the key. It is empty if unbounded.
    pub start: Vec<u8>,
    /// The exclusive upper bound, encoded like `start`.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// Returns the range of all keys in all keyspaces.
    pub fn all() -> KeyRange {
        KeyRange::default()
    }

    /// Returns the range of keys in `keyspace` between `from` and `to`. An unbounded side ends with the keyspace.
    pub fn of(keyspace: KeyspaceId, from: Bound<&[u8]>, to: Bound<&[u8]>) -> KeyRange {
        let encoded = |key: &[u8], after: bool| {
            let mut encoded = Vec::with_capacity(KEYSPACE_BYTES + key.len() + 1);
            encode_key((keyspace, key), &mut encoded);
            // Appending a zero byte gives the smallest key that is greater than `key`.
            encoded.extend(after.then_some(0));
            encoded
        };
        let start = match from {
            Bound::Included(key) => encoded(key, false),
            Bound::Excluded(key) => encoded(key, true),
            Bound::Unbounded => encoded(&[], false),
        };
        let end = match to {
            Bound::Included(key) => Some(encoded(key, true)),
            Bound::Excluded(key) => Some(encoded(key, false)),
            Bound::Unbounded => successor(encoded(&[], false)),
        };
        KeyRange { start, end }
    }

    /// Sets the range to the keys of `keyspace` from `start` to before `end`, and reuses its allocations.
    pub(crate) fn assign(&mut self, keyspace: KeyspaceId, start: &[u8], end: Option<&[u8]>) {
        self.start.clear();
        encode_key((keyspace, start), &mut self.start);
        let mut encoded = self.end.take().unwrap_or_default();
        encoded.clear();
        encode_key((keyspace, end.unwrap_or_default()), &mut encoded);
        self.end = if end.is_some() { Some(encoded) } else { successor(encoded) };
    }

    /// Returns the range of keys in `keyspace` that start with `prefix`.
    pub fn prefix(keyspace: KeyspaceId, prefix: &[u8]) -> KeyRange {
        let start = encoded_key((keyspace, prefix));
        KeyRange { end: successor(start.clone()), start }
    }

    /// Returns whether `key` is in the range.
    #[cfg(test)]
    pub fn contains(&self, key: TreeKey<'_>) -> bool {
        !self.starts_after(key) && self.is_below_end(key)
    }

    /// Returns whether `key` is less than the start of the range.
    pub(crate) fn starts_after(&self, key: TreeKey<'_>) -> bool {
        compare(key, &self.start) == Ordering::Less
    }

    pub(crate) fn is_below_end(&self, key: TreeKey<'_>) -> bool {
        self.end.as_ref().is_none_or(|end| compare(key, end) == Ordering::Less)
    }

    /// Returns whether an iterator that started inside the range is still inside at `key`. Checks only the far bound.
    #[inline]
    pub(crate) fn continues_at(&self, key: TreeKey<'_>, direction: Direction) -> bool {
        match direction {
            Direction::Forward => self.is_below_end(key),
            Direction::Reverse => !self.starts_after(key),
        }
    }

    /// Returns whether the range overlaps the inclusive range from `smallest` to `largest`.
    pub fn overlaps(&self, smallest: TreeKey<'_>, largest: TreeKey<'_>) -> bool {
        !self.starts_after(largest) && self.is_below_end(smallest)
    }
}

/// Compares `key` with a range bound, which is an encoded key or empty. The empty bound is less than all keys.
fn compare(key: TreeKey<'_>, bound: &[u8]) -> Ordering {
    decode_key(bound).map_or(Ordering::Greater, |bound| key.cmp(&bound))
}

/// Returns the smallest bound greater than all keys that start with `encoded`, or `None` if all its bytes are 0xff.
fn successor(mut encoded: Vec<u8>) -> Option<Vec<u8>> {
    while let Some(last) = encoded.pop() {
        if last < u8::MAX {
            encoded.push(last + 1);
            // Pad with zeros, because a nonempty bound must contain a whole keyspace ID.
            encoded.resize(encoded.len().max(size_of::<KeyspaceId>()), 0);
            return Some(encoded);
        }
    }
    None
}

/// The key and record at an iterator's current position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CurrentEntry<'h> {
    /// The keyspace and key.
    pub key: TreeKey<'h>,
    /// The key's version, value and expiry time.
    pub record: Record<'h>,
}

/// The bounds of one scan page. See [`Reader::page`](crate::tree::Reader::page).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageLimits {
    /// The most rows, at least 1.
    pub rows: usize,
    /// The most bytes of keys and values in the rows.
    pub bytes: usize,
    /// The most keys that the page examines, including deleted and expired ones. At least 1.
    pub records: usize,
    /// Whether the rows leave out their values.
    pub keys_only: bool,
    /// Whether the row of the first possible key may exceed `bytes`, so that a page from a [`PageEnd`] makes progress.
    pub oversized_start: bool,
    /// Whether the page starts at the end of the range, and its keys descend.
    pub reverse: bool,
}

impl PageLimits {
    pub(crate) fn direction(&self) -> Direction {
        if self.reverse { Direction::Reverse } else { Direction::Forward }
    }

    /// Returns the first key from `start` to before `end` in the order of the page, if the bound names one.
    pub(crate) fn first_key<'k>(&self, start: &'k [u8], end: Option<&'k [u8]>) -> Option<&'k [u8]> {
        if self.reverse { end?.strip_suffix(&[0]) } else { Some(start) }
    }

    /// Returns the bytes that a key counts toward [`PageLimits::bytes`]: 0 if it has no value.
    pub(crate) fn row_bytes(&self, key: &[u8], value: Option<&[u8]>) -> usize {
        value.map_or(0, |value| key.len() + if self.keys_only { 0 } else { value.len() })
    }
}

/// The first key that a scan page has not examined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageEnd {
    /// The key at which the next page starts.
    pub next_key: Vec<u8>,
    /// The size of that key's row in bytes, or 0 if the key is deleted or expired.
    pub next_row_bytes: usize,
}
