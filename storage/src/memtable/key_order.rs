//! The key order of a memtable that may still receive writes.
//!
//! The order is a B+ tree of height 2 over record offsets. Writes do not maintain it. The arena only grows, so a scan
//! inserts the records that were appended since the previous scan. An overwrite in place needs no update.

use super::Memtable;
use super::arena::{Arena, RecordKind};
use crate::key::{Direction, KeyRange, TreeKey};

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

    /// Returns the offsets from the first key for which `is_before` is false. With `reverse`, returns those before that
    /// key, in descending order.
    fn offsets_from(&self, is_before: impl Fn(&u32) -> bool, reverse: bool) -> impl Iterator<Item = u32> + Clone {
        let number = self.leaves.partition_point(|leaf| is_before(&leaf[0])).saturating_sub(1);
        let leaf = self.leaves.get(number).map_or(&[][..], Vec::as_slice);
        let (lower, upper) = leaf.split_at(leaf.partition_point(is_before));
        let mut before = self.leaves[..number].iter().flatten().chain(lower);
        let mut after = upper.iter().chain(self.leaves.get(number + 1..).unwrap_or_default().iter().flatten());
        std::iter::from_fn(move || if reverse { before.next_back() } else { after.next() }).copied()
    }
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

    /// Returns the keys of `range` in `direction`, each with the offset of its record. `order` must be this
    /// memtable's, and complete.
    pub(super) fn ordered<'m>(
        &'m self,
        order: &'m KeyOrder,
        range: &'m KeyRange,
        direction: Direction,
    ) -> impl Iterator<Item = (TreeKey<'m>, u32)> {
        let is_before = move |offset: &u32| match direction {
            Direction::Forward => range.starts_after(self.arena.at(*offset).key()),
            Direction::Reverse => range.is_below_end(self.arena.at(*offset).key()),
        };
        let offsets = order.offsets_from(is_before, direction == Direction::Reverse);
        let mut ahead = offsets.clone();
        ahead.by_ref().take(PREFETCH_DISTANCE).for_each(|upcoming| self.arena.prefetch(upcoming));
        let with_key = move |offset| {
            ahead.next().into_iter().for_each(|upcoming| self.arena.prefetch(upcoming));
            (self.arena.at(offset).key(), offset)
        };
        offsets.map(with_key).take_while(move |(key, _)| range.continues_at(*key, direction))
    }
}
