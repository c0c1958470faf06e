//! A bounded copy of the first records that a tree's memtables have in a key range.
//!
//! A scan page reads tables while writes continue. It therefore copies its part of the memtables first, without
//! yielding, and ends where the copy ends.

use super::Memtable;
use super::arena::RecordKind;
use crate::key::{CurrentEntry, KeyRange, PageEnd, PageLimits, Record, TreeKey};
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::cmp::Reverse;
use std::ops::Range;

/// An excerpt ends once the keys of its tombstones and expired values take this many bytes.
const DEAD_KEY_BYTES_MAX: usize = 1 << 20;
/// An excerpt begins with room for at most this number of rows.
const RESERVED_ROWS_MAX: usize = 64;

/// The copied records in the order of the page, and a position among them that starts before the first.
#[derive(Default)]
pub(crate) struct Excerpt {
    /// The keys and the small values.
    bytes: Vec<u8>,
    records: Vec<CopiedRecord>,
    /// The number of calls of [`Excerpt::advance`].
    steps: usize,
}

struct CopiedRecord {
    keyspace: KeyspaceId,
    key: Range<usize>,
    value: CopiedValue,
    version: u64,
    expiry_ms: u64,
}

enum CopiedValue {
    Dead,
    Small(Range<usize>),
    Large(Bytes),
}

impl Excerpt {
    /// Copies the newest record of each key in `range` until a page with `limits` is certain to be full. `memtables`
    /// are ordered newest first. Values that have expired at `log_time_ms` become tombstones.
    ///
    /// Also returns the first key that was left out. The call first completes the key order of each memtable.
    pub fn copy(
        memtables: &[&Memtable],
        range: &KeyRange,
        limits: &PageLimits,
        log_time_ms: u64,
    ) -> (Excerpt, Option<PageEnd>) {
        let mut cursors = Vec::with_capacity(memtables.len());
        for memtable in memtables {
            memtable.extend_order(usize::MAX);
            let mut cursor = memtable.cursor(range, limits.direction());
            cursor.advance();
            cursors.push(cursor);
        }
        let mut excerpt = Excerpt::default();
        let mut rows = 0;
        let mut row_bytes = 0;
        let mut dead_bytes = 0;
        loop {
            // Among equal keys, `min_by_key` returns the first, which belongs to the newest memtable.
            let heads = cursors.iter().filter_map(|cursor| Some((cursor.entry()?, cursor)));
            let first = match limits.reverse {
                true => heads.min_by_key(|(entry, _)| Reverse(entry.key)),
                false => heads.min_by_key(|(entry, _)| entry.key),
            };
            let first = first.filter(|(entry, _)| range.continues_at(entry.key, limits.direction()));
            let Some((CurrentEntry { key, record }, cursor)) = first else { return (excerpt, None) };
            let record = record.as_of(log_time_ms);
            let bytes = limits.row_bytes(key.1, record.value);
            let is_full = rows >= limits.rows || row_bytes >= limits.bytes || dead_bytes >= DEAD_KEY_BYTES_MAX;
            if !excerpt.records.is_empty() && (is_full || excerpt.records.len() >= limits.records) {
                return (excerpt, Some(PageEnd { next_key: key.1.to_vec(), next_row_bytes: bytes }));
            }
            if excerpt.records.is_empty() {
                let rows = limits.rows.min(RESERVED_ROWS_MAX);
                excerpt.records = Vec::with_capacity(rows);
                excerpt.bytes = Vec::with_capacity(rows * bytes.min(256));
            }
            let value = match record.value {
                None => CopiedValue::Dead,
                Some(_) if limits.keys_only => CopiedValue::Small(0..0),
                Some(value) => match cursor.large_value() {
                    Some(large) => CopiedValue::Large(large.clone()),
                    None => CopiedValue::Small(excerpt.append(value)),
                },
            };
            excerpt.push(key, value, record);
            rows += usize::from(record.value.is_some());
            row_bytes += bytes;
            dead_bytes += if record.value.is_some() { 0 } else { key.1.len() };
            for cursor in cursors.iter_mut().filter(|cursor| cursor.entry().is_some_and(|entry| entry.key == key)) {
                cursor.advance();
            }
        }
    }

    fn append(&mut self, bytes: &[u8]) -> Range<usize> {
        self.bytes.extend_from_slice(bytes);
        self.bytes.len() - bytes.len()..self.bytes.len()
    }

    fn push(&mut self, (keyspace, key): TreeKey<'_>, value: CopiedValue, record: Record<'_>) {
        let key = self.append(key);
        self.records.push(CopiedRecord { keyspace, key, value, version: record.version, expiry_ms: record.expiry_ms });
    }

    /// Moves to the next record. Returns false at the end.
    pub fn advance(&mut self) -> bool {
        self.steps += 1;
        self.steps <= self.records.len()
    }

    /// Returns the current entry, or `None` before the first step and at the end.
    #[inline]
    pub fn entry(&self) -> Option<CurrentEntry<'_>> {
        let copied = self.records.get(self.steps.checked_sub(1)?)?;
        let value = match &copied.value {
            CopiedValue::Dead => None,
            CopiedValue::Small(range) => Some(&self.bytes[range.clone()]),
            CopiedValue::Large(value) => Some(&value[..]),
        };
        let record = Record { version: copied.version, value, expiry_ms: copied.expiry_ms };
        Some(CurrentEntry { key: (copied.keyspace, &self.bytes[copied.key.clone()]), record })
    }
}

impl Memtable {
    /// Returns `None` if the memtable lacks `key`, and otherwise the key's value if that is stored outside the arena.
    pub(crate) fn large_value(&self, key: TreeKey<'_>, hash: u64) -> Option<Option<&Bytes>> {
        let (_, offset) = self.index.find(self.index.tag(hash), |offset| self.arena.at(offset).key() == key)?;
        Some(self.large_value_at(offset))
    }

    /// Returns the value of the record at `offset`, if it is stored outside the arena.
    pub(super) fn large_value_at(&self, offset: u32) -> Option<&Bytes> {
        let header = self.arena.at(offset).header;
        self.large.get(header.value.get() as usize).filter(|_| header.kind() == RecordKind::Large)
    }
}
