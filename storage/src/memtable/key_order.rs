//! The key order of a memtable that may still receive writes.
//!
//! The order is a B+ tree of height 2 over record offsets. Writes do not maintain it. The arena only grows, so a scan
//! inserts the records that were appended since the previous scan. An overwrite in place needs no update.

use super::Memtable;
use super::arena::{Arena, RecordKind};
use crate::key::{CurrentEntry, Direction, KeyRange, decode_key};
use bytes::Bytes;
use std::cell::Ref;

/// A leaf is split when it has this many offsets. An insertion moves half a leaf on average.
const LEAF_OFFSETS_MAX: usize = 256;
/// A record costs one more unit of sorting work for each multiple of this key length.
const KEY_BYTES_PER_UNIT: usize = 1024;
/// Number of records by which prefetching runs ahead of an iterator.
const PREFETCH_DISTANCE: usize = 8;

/// The offset of each key's newest record among the first `records` records of an arena, in key order.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyOrder {
    /// No leaf is empty.
    leaves: Vec<Vec<u32>>,
    records: usize,
    /// The offset of the last of those records.
    last: Option<u32>,
}

impl KeyOrder {
    fn insert(&mut self, arena: &Arena, offset: u32) {
        let key = arena.at(offset).key();
        let compare = |other: &u32| arena.at(*other).key().cmp(&key);
        let number = self.leaves.partition_point(|leaf| compare(&leaf[0]).is_le()).saturating_sub(1);
        let Some(leaf) = self.leaves.get_mut(number) else { return self.leaves.push(vec![offset]) };
        match leaf.binary_search_by(compare) {
            Ok(at) => leaf[at] = offset,
            Err(at) => leaf.insert(at, offset),
        }
        if leaf.len() == LEAF_OFFSETS_MAX {
            let upper = leaf.split_off(LEAF_OFFSETS_MAX / 2);
            self.leaves.insert(number + 1, upper);
        }
    }

    /// Returns the position before the first key for which `is_before` is false.
    fn seek(&self, is_before: impl Fn(&u32) -> bool) -> Position {
        let leaf = self.leaves.partition_point(|leaf| is_before(&leaf[0])).saturating_sub(1);
        Position { leaf, at: self.leaves.get(leaf).map_or(0, |leaf| leaf.partition_point(is_before)) }
    }

    /// Moves `position` over one key, and returns the offset of its record.
    #[inline]
    fn step(&self, position: &mut Position, direction: Direction) -> Option<u32> {
        if direction == Direction::Reverse {
            if position.at == 0 {
                position.leaf = position.leaf.checked_sub(1)?;
                position.at = self.leaves[position.leaf].len();
            }
            position.at -= 1;
            return Some(self.leaves[position.leaf][position.at]);
        }
        if position.at == self.leaves.get(position.leaf)?.len() {
            *position = Position { leaf: position.leaf + 1, at: 0 };
        }
        let offset = self.leaves.get(position.leaf)?[position.at];
        position.at += 1;
        Some(offset)
    }
}

/// A place between two keys of a [`KeyOrder`]: after the first `at` keys of leaf number `leaf`.
#[derive(Clone, Copy)]
struct Position {
    leaf: usize,
    at: usize,
}

impl Memtable {
    /// Returns the number of records that [`Memtable::extend_order`] has not visited.
    pub(crate) fn unordered_records(&self) -> usize {
        self.arena.records() - self.order.borrow().records
    }

    /// Adds records to the key order, for at most `units` of work. A record with a short key costs one unit. Returns
    /// the unused units.
    pub(crate) fn extend_order(&self, mut units: usize) -> usize {
        let mut order = self.order.borrow_mut();
        while units > 0
            && let Some(offset) = self.arena.next_offset(order.last)
        {
            let stored = self.arena.at(offset);
            if stored.header.kind() != RecordKind::Superseded {
                order.insert(&self.arena, offset);
            }
            order.records += 1;
            order.last = Some(offset);
            units = units.saturating_sub(1 + stored.key().1.len() / KEY_BYTES_PER_UNIT);
        }
        units
    }

    /// Returns a cursor before the first key of `range` in `direction`. The key order must be complete. The cursor
    /// continues past the far end of `range`, so the caller must check that bound.
    pub(crate) fn cursor(&self, range: &KeyRange, direction: Direction) -> MemtableCursor<'_> {
        debug_assert_eq!(self.unordered_records(), 0, "the key order must be complete");
        let order = self.order.borrow();
        let is_reverse = direction == Direction::Reverse;
        let bound = if is_reverse { range.end.as_deref().map(decode_key) } else { Some(decode_key(&range.start)) };
        let position = match bound {
            Some(Some(bound)) => order.seek(|offset| self.arena.at(*offset).key() < bound),
            // An empty bound precedes all keys, and an absent one follows them.
            _ => order.seek(|_| bound.is_none()),
        };
        let mut cursor =
            MemtableCursor { memtable: self, order, direction, position, prefetched: position, offset: 0, entry: None };
        (0..PREFETCH_DISTANCE).for_each(|_| cursor.prefetch_next());
        cursor
    }
}

/// Borrows the newest record of each key of a memtable, in key order. The memtable cannot be written meanwhile.
pub(crate) struct MemtableCursor<'m> {
    memtable: &'m Memtable,
    order: Ref<'m, KeyOrder>,
    direction: Direction,
    position: Position,
    prefetched: Position,
    /// The offset of the record in `entry`.
    offset: u32,
    entry: Option<CurrentEntry<'m>>,
}

impl<'m> MemtableCursor<'m> {
    /// Moves to the next record. Returns false at the end.
    pub fn advance(&mut self) -> bool {
        let Some(offset) = self.order.step(&mut self.position, self.direction) else {
            self.entry = None;
            return false;
        };
        self.prefetch_next();
        let key = self.memtable.arena.at(offset).key();
        self.entry = Some(CurrentEntry { key, record: self.memtable.record_at(offset) });
        self.offset = offset;
        true
    }

    #[inline]
    fn prefetch_next(&mut self) {
        if let Some(upcoming) = self.order.step(&mut self.prefetched, self.direction) {
            self.memtable.arena.prefetch(upcoming);
        }
    }

    /// Returns the current entry, or `None` before the first step and at the end.
    #[inline]
    pub fn entry(&self) -> Option<CurrentEntry<'m>> {
        self.entry
    }

    /// Returns the current value, if it is stored outside the arena.
    pub(super) fn large_value(&self) -> Option<&'m Bytes> {
        self.entry.and_then(|_| self.memtable.large_value_at(self.offset))
    }
}
