//! The shards that a scan or a watch must read, and their successors after a split. Also the rights of a client.

use crate::{Error, Outcome, Part};
use ringkv_wire::access::{Grant, Right};
use ringkv_wire::ids::{KeyspaceId, Position, ShardId};
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::hash::{Routing, key_hash, position};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, ShardList};

/// The part of the ring that can have keys of one range of one keyspace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RingScope {
    keyspace: KeyspaceId,
    routing: Routing,
    pool: u8,
    shard_bits: u8,
    /// The position of all keys, if they share a routing key.
    pub only: Option<Position>,
    part: Part,
}

/// Checks that the client's token has `right` on `keyspace`. A client's `map` lists only its own token.
#[inline]
pub(crate) fn check_right(map: &ClusterMap, keyspace: KeyspaceId, right: Right) -> Result<(), Error> {
    let Some([own]) = map.security.as_ref().map(|security| &security.tokens[..]) else { return Ok(()) };
    match map.keyspace_by_id(keyspace) {
        Some(info) if !own.allows(right, Some(&info.name)) => {
            Err(Error::Forbidden(Box::new(Grant::keyspace(right, &info.name))))
        }
        _ => Ok(()),
    }
}

/// Returns the keyspace of a scan or a watch, if it exists and `range` is valid.
pub(crate) fn find_keyspace<'m>(
    map: &'m ClusterMap,
    keyspace: KeyspaceId,
    range: &KeyRange,
) -> Result<&'m KeyspaceInfo, Error> {
    if range.is_inverted() {
        return Err(Error::InvertedRange);
    }
    let Some(info) = map.keyspace_by_id(keyspace) else {
        return Err(match map.is_dropped(keyspace) {
            true => Error::KeyspaceDropped { keyspace, outcome: Outcome::NotApplied },
            false => Error::NoKeyspace(keyspace.0.to_string()),
        });
    };
    Ok(info)
}

impl RingScope {
    pub fn new(map: &ClusterMap, keyspace: KeyspaceId, range: &KeyRange) -> Result<RingScope, Error> {
        let info = find_keyspace(map, keyspace, range)?;
        if info.eventual.is_some() {
            return Err(Error::wrong_mode(info));
        }
        let shard_bits = map.pool(info.pool).map_or(0, |pool| pool.shard_bits);
        let part = Part::WHOLE;
        let scope = RingScope { keyspace, routing: info.routing, pool: info.pool, shard_bits, only: None, part };
        Ok(RingScope { only: info.routing.fixed_part(range).map(|_| scope.position_of(&range.start)), ..scope })
    }

    /// Restricts the scope to the keys of `part`.
    ///
    /// A range with `only` one position keeps its shard even in another part, because a watch needs a change log for
    /// its cursor. That shard then [owns](RingScope::owns) no key.
    pub fn in_part(self, part: Part) -> RingScope {
        RingScope { part, ..self }
    }

    /// Returns whether `key` is in the part.
    pub fn is_in_part(&self, key: &[u8]) -> bool {
        self.part == Part::WHOLE || self.part.contains(self.position_of(key))
    }

    fn position_of(&self, key: &[u8]) -> Position {
        position(key_hash(self.keyspace, self.routing.routing_key(key)))
    }

    /// Returns the first position of `shard`.
    pub fn start(&self, shard: ShardId) -> Position {
        *shard.hash_range(self.shard_bits).start()
    }

    /// Returns whether `shard` can exist and can have keys of the range.
    pub fn includes(&self, shard: ShardId) -> bool {
        let positions = shard.hash_range(self.shard_bits);
        let has_keys = self.only.map_or_else(|| self.part.overlaps(&positions), |only| positions.contains(&only));
        shard.pool() == self.pool && shard.is_valid(self.shard_bits) && has_keys
    }

    /// Returns whether `key`, which is a key of `shard` or of an ancestor, belongs to that shard and to the part.
    pub fn owns(&self, shard: ShardId, key: &[u8]) -> bool {
        let is_initial = shard.parent(self.shard_bits).is_none();
        let is_in_shard = is_initial || shard.hash_range(self.shard_bits).contains(&self.position_of(key));
        is_in_shard && self.is_in_part(key)
    }

    /// Returns the shards of `map` that can have keys of the range, in ring order.
    pub fn shards(&self, map: &ClusterMap) -> Vec<ShardId> {
        if let Some(only) = self.only {
            return map.shard_at(self.pool, only).map(|shard| shard.id).into_iter().collect();
        }
        let mut shards: Vec<_> = map.serving_shards().map(|shard| shard.id).filter(|&id| self.includes(id)).collect();
        shards.sort_by_key(|&shard| self.start(shard));
        shards
    }

    /// Returns the shard that follows `previous` on the ring, or else the first one, among those that can have keys of
    /// the range. `previous` may be newer than the `listed` shards.
    pub fn next_shard(&self, listed: &ShardList, previous: Option<ShardId>) -> Option<ShardId> {
        let owner = |position| listed.serving_at(self.pool, self.shard_bits, position).map(|shard| shard.id);
        let Some(previous) = previous else { return owner(self.only.unwrap_or(*self.part.positions().start())) };
        let start = previous.hash_range(self.shard_bits).end().0.checked_add(1).map(Position);
        let start = start.filter(|&start| self.only.is_none() && self.part.contains(start))?;
        let mut shard = owner(start)?;
        // Only a part of a listed ancestor of `previous` is left.
        while self.start(shard) < start {
            shard = shard.children(self.shard_bits)?.into_iter().rfind(|&child| self.start(child) <= start)?;
        }
        Some(shard)
    }

    /// Returns the children of `shard` that can have keys of the range, in ring order.
    pub fn children(&self, shard: ShardId) -> Vec<ShardId> {
        shard.children(self.shard_bits).into_iter().flatten().filter(|&child| self.includes(child)).collect()
    }
}
