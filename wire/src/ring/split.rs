//! The IDs and hash ranges of shards that split (PROTOCOL.md §2).
//!
//! The ranges of a pool form a binary heap: number 1 is the whole ring, and `n` splits into `2n` and `2n + 1`. A shard
//! that a split creates has its heap number as its range index. An initial shard counts from 0 instead. The two kinds
//! cannot collide, so an ID and the pool's `shard_bits` imply the shard's range, parent and children.

use crate::ids::{Position, ShardId};
use crate::ring::topology::{ClusterMap, ShardInfo, ShardList, ShardState};
use std::ops::RangeInclusive;

/// A shard covers at least 2^-23 of the ring after a split, because a range index has 24 bits.
const DEPTH_MAX: u32 = 23;

impl ShardId {
    /// Returns the shard with the heap number `number` in a pool that began with 2^`shard_bits` shards.
    pub(super) fn from_heap_number(pool: u8, shard_bits: u8, number: u32) -> ShardId {
        ShardId::new(pool, if number >> shard_bits == 1 { number - (1 << shard_bits) } else { number })
    }

    fn heap_number(self, shard_bits: u8) -> u32 {
        let index = self.range_index();
        let shard_bits = shard_bits.min(24);
        if index >> shard_bits == 0 { index | 1 << shard_bits } else { index }
    }

    /// Returns whether a pool that began with 2^`shard_bits` shards can have this shard.
    pub fn is_valid(self, shard_bits: u8) -> bool {
        shard_bits <= 24 && self.range_index() >> shard_bits != 1
    }

    /// Returns `d` such that the shard covers 2^-`d` of the ring.
    pub fn depth(self, shard_bits: u8) -> u32 {
        self.heap_number(shard_bits).ilog2()
    }

    /// Returns the positions that the shard owns, in a pool that began with 2^`shard_bits` shards.
    ///
    /// ```
    /// use ringkv_wire::ids::{Position, ShardId};
    ///
    /// let [low, high] = ShardId::new(1, 0).children(4).expect("the shard can split");
    /// assert_eq!((low.to_string(), high.to_string()), ("s1.32".into(), "s1.33".into()));
    /// assert_eq!(high.hash_range(4), Position(0x0800_0000)..=Position(0x0fff_ffff));
    /// ```
    pub fn hash_range(self, shard_bits: u8) -> RangeInclusive<Position> {
        let depth = self.depth(shard_bits);
        let start = (u64::from(self.heap_number(shard_bits)) << (32 - depth)) as u32;
        Position(start)..=Position(start | u32::MAX >> depth)
    }

    /// Returns the shards that own the lower and the upper half of the range, or `None` if the range is too small.
    pub fn children(self, shard_bits: u8) -> Option<[ShardId; 2]> {
        let number = self.heap_number(shard_bits);
        (number.ilog2() < DEPTH_MAX).then(|| [0, 1].map(|half| ShardId::new(self.pool(), 2 * number + half)))
    }

    /// Returns the shard whose split creates this one, or `None` for an initial shard.
    pub fn parent(self, shard_bits: u8) -> Option<ShardId> {
        let number = self.heap_number(shard_bits);
        (number.ilog2() > shard_bits.into()).then(|| ShardId::from_heap_number(self.pool(), shard_bits, number / 2))
    }

    /// Iterates over the shard's parent, its grandparent, and so on.
    pub fn ancestors(self, shard_bits: u8) -> impl Iterator<Item = ShardId> + Clone {
        std::iter::successors(self.parent(shard_bits), move |shard| shard.parent(shard_bits))
    }
}

impl ShardInfo {
    /// Returns whether clients send the requests for the shard's range to it, and not to its children.
    pub fn is_serving(&self) -> bool {
        self.state != ShardState::Splitting
    }
}

impl ShardList {
    /// Returns the serving shard that owns `position` in `pool`, which began with 2^`shard_bits` shards.
    pub fn serving_at(&self, pool: u8, shard_bits: u8, position: Position) -> Option<&ShardInfo> {
        let shard_bits = shard_bits.min(24);
        (shard_bits.into()..=DEPTH_MAX.max(shard_bits.into())).find_map(|depth: u32| {
            let number = ((1 << 32 | u64::from(position.0)) >> (32 - depth)) as u32;
            let at = self.index_of(ShardId::from_heap_number(pool, shard_bits, number))?;
            self.get(at).filter(|shard| shard.is_serving())
        })
    }
}

impl ClusterMap {
    /// Returns the `shard_bits` of the pool of `shard`, or 0 if the map has no such pool.
    pub fn shard_bits(&self, shard: ShardId) -> u8 {
        self.pool(shard.pool()).map_or(0, |pool| pool.shard_bits)
    }

    /// Returns the positions that `shard` owns. The map need not list the shard.
    pub fn hash_range(&self, shard: ShardId) -> RangeInclusive<Position> {
        shard.hash_range(self.shard_bits(shard))
    }

    /// Returns the shard whose split creates `shard`. The map need not list either.
    pub fn parent_of(&self, shard: ShardId) -> Option<ShardId> {
        shard.parent(self.shard_bits(shard))
    }

    /// Returns the shards that a split of `shard` creates. The map need not list any of them.
    pub fn children_of(&self, shard: ShardId) -> Option<[ShardId; 2]> {
        shard.children(self.shard_bits(shard))
    }

    /// Iterates over the shards that own keys, in the order of their IDs. They cover the ring once per pool.
    pub fn serving_shards(&self) -> impl Iterator<Item = &ShardInfo> + Clone {
        self.shards.iter().filter(|shard| shard.is_serving())
    }

    /// Returns the serving shard of `pool` that owns `position`, or `None` if the map has no such pool.
    pub fn shard_at(&self, pool: u8, position: Position) -> Option<&ShardInfo> {
        self.shards.serving_at(pool, self.pool(pool)?.shard_bits, position)
    }

    /// Returns `shard` if it serves, and otherwise its serving descendants in ring order.
    pub fn serving_within(&self, shard: ShardId) -> impl Iterator<Item = &ShardInfo> {
        let (first, last) = self.hash_range(shard).into_inner();
        let owner = self.shard_at(shard.pool(), first).filter(|owner| owner.id == shard || self.has_split(shard));
        std::iter::successors(owner, move |previous| {
            let end = *self.hash_range(previous.id).end();
            if end < last { self.shard_at(shard.pool(), Position(end.0 + 1)) } else { None }
        })
    }

    /// Returns whether descendants of `shard` own its range.
    pub fn has_split(&self, shard: ShardId) -> bool {
        let owner = self.shard_at(shard.pool(), *self.hash_range(shard).start());
        owner.is_some_and(|owner| owner.id.ancestors(self.shard_bits(shard)).any(|ancestor| ancestor == shard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_halve_the_range_down_to_the_smallest_shard() {
        for (shard_bits, index, half) in [(0, 0, 0), (0, 0, 1), (4, 0, 0), (4, 15, 1), (16, 777, 1)] {
            let mut shard = ShardId::new(3, index);
            assert_eq!(shard.parent(shard_bits), None);
            while let Some(children) = shard.children(shard_bits) {
                let [low, high] = children.map(|id| id.hash_range(shard_bits));
                let whole = shard.hash_range(shard_bits);
                assert_eq!((low.start(), low.end().0 + 1, high.end()), (whole.start(), high.start().0, whole.end()));
                assert!(children.iter().all(|id| id.is_valid(shard_bits) && id.parent(shard_bits) == Some(shard)));
                shard = children[half];
            }
            assert_eq!(shard.ancestors(shard_bits).count() as u32, DEPTH_MAX - u32::from(shard_bits));
        }
    }

    #[test]
    fn heap_number_of_an_initial_shard_is_no_id() {
        assert_eq!([15, 16, 31, 32].map(|index| ShardId::new(1, index).is_valid(4)), [true, false, false, true]);
    }
}
