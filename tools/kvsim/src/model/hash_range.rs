//! The hash ranges of shards, and their halves after a split. The model derives them without the map's routing code.

use ringkv_wire::ids::{KeyspaceId, Position, ShardId};
use ringkv_wire::ring::hash::{key_hash, position};
use ringkv_wire::ring::topology::ClusterMap;

/// The hash range of one shard. Within a pool, the ranges form a binary heap: range `n` splits into `2n` and `2n + 1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HashRange {
    pool: u8,
    /// The pool's initial number of shards, which is also the heap number of its first shard.
    initial_shards: u64,
    number: u64,
}

/// The place of a key on the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// The range of the initial shard that owned the key.
    pub initial: HashRange,
    /// The heap number of the range that consists only of the key's position.
    number: u64,
}

impl Location {
    /// Returns the place of `key`, or `None` if `map` lacks the keyspace.
    pub fn of(map: &ClusterMap, keyspace: KeyspaceId, key: &[u8]) -> Option<Location> {
        let info = map.keyspaces.iter().find(|info| info.id == keyspace)?;
        let number = 1 << 32 | u64::from(position(key_hash(keyspace, info.routing.routing_key(key))).0);
        let bits = map.pool(info.pool)?.shard_bits;
        let initial = HashRange { pool: info.pool, initial_shards: 1 << bits, number: number >> (32 - bits) };
        Some(Location { initial, number })
    }
}

impl HashRange {
    /// Returns the range of `shard`, or `None` if `map` lacks its pool. The map need not list the shard.
    pub fn of(map: &ClusterMap, shard: ShardId) -> Option<HashRange> {
        let pool = shard.pool();
        let initial_shards = 1 << map.pool(shard.pool())?.shard_bits;
        let index = u64::from(shard.range_index());
        let number = if index < initial_shards { initial_shards + index } else { index };
        Some(HashRange { pool, initial_shards, number })
    }

    /// Returns the ranges with which `pool` was created, in ascending order.
    pub fn initial(map: &ClusterMap, pool: u8) -> impl Iterator<Item = HashRange> + use<> {
        let initial_shards = map.pool(pool).map_or(0, |info| 1 << info.shard_bits);
        (initial_shards..2 * initial_shards).map(move |number| HashRange { pool, initial_shards, number })
    }

    /// Returns the shard that has this range.
    pub fn shard(self) -> ShardId {
        let index = if self.parent().is_none() { self.number - self.initial_shards } else { self.number };
        ShardId::new(self.pool, index as u32)
    }

    /// Returns the lower and the upper half.
    pub fn children(self) -> [HashRange; 2] {
        [0, 1].map(|half| HashRange { number: 2 * self.number + half, ..self })
    }

    /// Returns the range of which this one is a half, or `None` for an initial range.
    pub fn parent(self) -> Option<HashRange> {
        (self.number >= 2 * self.initial_shards).then_some(HashRange { number: self.number / 2, ..self })
    }

    /// Returns the initial range that contains this one.
    pub fn root(self) -> HashRange {
        self.parent().map_or(self, HashRange::root)
    }

    /// Returns whether a position of the same pool belongs to this range.
    pub fn has_position(self, position: Position) -> bool {
        self.contains(Location { initial: self.root(), number: 1 << 32 | u64::from(position.0) })
    }

    /// Returns whether the key at `location` belongs to this range.
    pub fn contains(self, location: Location) -> bool {
        self.pool == location.initial.pool && location.number >> (32 - self.number.ilog2()) == self.number
    }
}
