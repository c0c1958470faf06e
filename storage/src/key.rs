//! HEADER NEEDED.

pub(crate) mod prefix;

use crate::util::short_bytes;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

/// A key in its tree: the tree's order is the order of this pair.
pub type TreeKey<'k> = (KeyspaceId, &'k [u8]);

/// The expiry of what never expires.
pub const NEVER_MS: u64 = u64::MAX;

/// What a tree holds of a key: one version, a value or its deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'r> {
    /// Log index of the write.
    pub version: u64,
    /// The value, unless deleted.
    pub value: Option<&'r [u8]>,
    /// Log time from which on the value is gone, ms; [`NEVER_MS`]: it stays.
    pub expiry_ms: u64,
}

impl<'r> Record<'r> {
    /// A value that stays, or a deletion.
    pub fn new(version: u64, value: Option<&'r [u8]>) -> Record<'r> {
        Record { version, value, expiry_ms: NEVER_MS }
    }

    /// What it is at a log time: a deletion, once it expired.
    #[inline]
    pub fn as_of(self, log_time_ms: u64) -> Record<'r> {
        if self.expiry_ms <= log_time_ms { Record::new(self.version, None) } else { self }
    }

    /// Whether it will expire.
    pub fn expires(&self) -> bool {
        self.expiry_ms != NEVER_MS
    }

    /// The value, to be kept; none when deleted.
    pub(crate) fn to_value(self) -> Option<Value> {
        let Record { version, value, expiry_ms } = self;
        Some(Value { value: Bytes::copy_from_slice(value?), version, expiry_ms })
    }
}

/// A value and the log index that wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The bytes. Those of a walk share the memory of a block: copy what is kept for long.
    pub value: Bytes,
    /// Log index of the write.
    pub version: u64,
    /// As in [`Record`].
    pub expiry_ms: u64,
}

impl Value {
    /// Whether it has not expired; the time is asked for only when it matters.
    pub(crate) fn is_live(&self, now_ms: impl FnOnce() -> u64) -> bool {
        self.expiry_ms == NEVER_MS || self.expiry_ms > now_ms()
    }
}

/// Bytes of a keyspace in front of its keys.
pub(crate) const KEYSPACE_BYTES: usize = 4;

/// A key with its keyspace in front, as bytes whose order is the tree's.
pub(crate) fn encode_key(key: TreeKey<'_>, out: &mut Vec<u8>) {
    out.extend_from_slice(&key.0.0.to_be_bytes());
    out.extend_from_slice(key.1);
}

/// The key that [`lay_key`] laid; none when it is too short.
pub(crate) fn decode_key(encoded: &[u8]) -> Option<TreeKey<'_>> {
    let (keyspace, key) = encoded.split_first_chunk::<KEYSPACE_BYTES>()?;
    Some((KeyspaceId(u32::from_be_bytes(*keyspace)), key))
}

/// The order of two keys.
#[inline]
pub(crate) fn compare_keys(a: TreeKey<'_>, b: TreeKey<'_>) -> Ordering {
    if a.0 == b.0 { short_bytes::compare(a.1, b.1) } else { a.0.cmp(&b.0) }
}

/// Whether a key is the tree's.
pub(crate) type KeyFilter = Arc<dyn Fn(TreeKey<'_>) -> bool + Send + Sync>;

/// The direction of a walk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Direction {
    /// Ascending keys.
    #[default]
    Forward,
    /// Descending keys.
    Reverse,
}

/// Keys from `start` up to, without it, `end`: keys as they are laid, with their keyspace in front.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    pub(crate) start: Vec<u8>,
    pub(crate) end: Option<Vec<u8>>,
}

impl KeyRange {
    /// All keys of all keyspaces.
    pub fn all() -> KeyRange {
        KeyRange::default()
    }

    /// Keys of a keyspace between two bounds.
    pub fn of(keyspace: KeyspaceId, from: Bound<&[u8]>, to: Bound<&[u8]>) -> KeyRange {
        let encoded = |key: &[u8], after: bool| {
            let mut encoded = Vec::new();
            encode_key((keyspace, key), &mut encoded);
            // The next possible key.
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

    /// Keys of a keyspace that begin so.
    pub fn prefix(keyspace: KeyspaceId, prefix: &[u8]) -> KeyRange {
        let mut start = Vec::new();
        encode_key((keyspace, prefix), &mut start);
        KeyRange { end: successor(start.clone()), start }
    }

    /// Whether a key lies in it.
    pub fn contains(&self, key: TreeKey<'_>) -> bool {
        !self.starts_after(key) && self.is_below_end(key)
    }

    /// Whether it starts behind a key.
    pub(crate) fn starts_after(&self, key: TreeKey<'_>) -> bool {
        compare(key, &self.start) == Ordering::Less
    }

    pub(crate) fn is_below_end(&self, key: TreeKey<'_>) -> bool {
        self.end.as_ref().is_none_or(|end| compare(key, end) == Ordering::Less)
    }

    /// Whether a walk that began inside is still inside with this key.
    #[inline]
    pub(crate) fn continues_at(&self, key: TreeKey<'_>, direction: Direction) -> bool {
        match direction {
            Direction::Forward => self.is_below_end(key),
            Direction::Reverse => !self.starts_after(key),
        }
    }

    /// Whether it has keys in common with those from `least` to `greatest`, both included.
    pub fn overlaps(&self, smallest: TreeKey<'_>, largest: TreeKey<'_>) -> bool {
        !self.starts_after(largest) && self.is_below_end(smallest)
    }
}

/// The order of a key and an edge of a span, which is laid, or empty: before all keys.
fn compare(key: TreeKey<'_>, bound: &[u8]) -> Ordering {
    decode_key(bound).map_or(Ordering::Greater, |bound| key.cmp(&bound))
}

/// The first string behind all that begin with this one; none when there is no such.
fn successor(mut encoded: Vec<u8>) -> Option<Vec<u8>> {
    while let Some(last) = encoded.pop() {
        if last < u8::MAX {
            encoded.push(last + 1);
            // An edge is never shorter than a keyspace.
            encoded.resize(encoded.len().max(size_of::<KeyspaceId>()), 0);
            return Some(encoded);
        }
    }
    None
}

/// The record that a walk stands at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CurrentEntry<'h> {
    /// Its place in the tree.
    pub key: TreeKey<'h>,
    /// What is there said of it.
    pub record: Record<'h>,
}
