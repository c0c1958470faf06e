//! The reference model: an independent interpreter of the shards' logs, over ordered maps.
//!
//! The checker feeds the model each entry when the first replica applies it. The model follows `wire/PROTOCOL.md`, and
//! shares only the codecs with the store: it has its own deduplication, conditions, steps and TTLs. It keeps every
//! write, so that it can tell the contents of a shard at any index, and the real time during which they were current.
//!
//! When a shard splits, each child starts as a copy of the parent's history with its own half of the keys. The model of
//! a key's current owner therefore describes the key at every index.
//!
//! The checker compares three things with the model: the results that each replica computes, the replicas' digests, and
//! the replies that clients get. Every such violation starts with [`VIOLATION`].

mod deduplication;
mod hash_range;
mod interpreter;
mod keyspace;
mod shard;

#[cfg(test)]
mod tests;

pub use hash_range::{HashRange, Location};
pub use keyspace::{Record, Write};
pub use shard::transactions::PreparedPart;
pub(crate) use shard::transactions::{Event, token_fingerprint};
pub use shard::{Execution, ShardModel, fingerprint};

use ringkv_wire::codec::WireError;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeMap;

/// The start of every violation that a comparison with the model finds.
pub const VIOLATION: &str = "Model:";

/// The models of all shards of a run.
#[derive(Default)]
pub struct Model {
    shards: BTreeMap<ShardId, ShardModel>,
    /// The range of each shard that has split, and the index of its `Split` entry.
    splits: BTreeMap<ShardId, (HashRange, u64)>,
    /// The parent of each shard that a split has created.
    parents: BTreeMap<ShardId, ShardId>,
    /// The number of entries in all shards.
    sequence: u64,
    empty: ShardModel,
}

impl Model {
    /// Returns the model of a shard. It is empty if no replica has applied an entry.
    pub fn shard(&self, shard: ShardId) -> &ShardModel {
        self.shards.get(&shard).unwrap_or(&self.empty)
    }

    pub(crate) fn shard_mut(&mut self, shard: ShardId) -> &mut ShardModel {
        self.shards.entry(shard).or_default()
    }

    /// Returns the [sequence number](ShardModel::index_by_sequence) of the newest entry.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Interprets the next entry of its shard. See [`ShardModel::append`].
    pub(crate) fn append(&mut self, entry: &Entry, now_ns: u64) -> Result<(), WireError> {
        self.sequence += 1;
        let sequence = self.sequence;
        self.shard_mut(entry.shard).append(entry, now_ns, sequence)
    }

    /// Iterates over the shards that have not split.
    pub fn current_shards(&self) -> impl Iterator<Item = &ShardModel> {
        self.shards.iter().filter(|(id, _)| !self.splits.contains_key(id)).map(|(_, shard)| shard)
    }

    /// Returns the last index that `shard` has from its parent, or 0 if it has none.
    pub fn inherited_index(&self, shard: ShardId) -> u64 {
        self.parents.get(&shard).and_then(|&parent| self.split_index(parent)).unwrap_or(0)
    }

    /// Returns the index at which `shard` has split. Its model ends there.
    pub fn split_index(&self, shard: ShardId) -> Option<u64> {
        self.splits.get(&shard).map(|(_, index)| *index)
    }

    /// Returns the shard that owns `location` now. A child that the map lists owns nothing until its parent is sealed.
    pub fn owner(&self, location: Location) -> HashRange {
        self.owner_at(location, u64::MAX)
    }

    /// Returns the shard whose entry at `index` may write to `location`.
    pub fn owner_at(&self, location: Location, index: u64) -> HashRange {
        let mut range = location.initial;
        while self.split_index(range.shard()).is_some_and(|split_index| split_index < index) {
            let [lower, upper] = range.children();
            range = if lower.contains(location) { lower } else { upper };
        }
        range
    }

    /// Returns the shards that own the positions of `range` now: the shard itself, its descendants, or an ancestor
    /// that is not sealed yet.
    pub fn owners(&self, range: HashRange) -> Vec<HashRange> {
        match range.parent().filter(|parent| self.split_index(parent.shard()).is_none()) {
            Some(parent) => self.owners(parent),
            None if self.split_index(range.shard()).is_none() => vec![range],
            None => range.children().into_iter().flat_map(|child| self.owners(child)).collect(),
        }
    }

    /// Returns the shards that own the positions of `pool` now, in the order of their ranges.
    pub fn pool_owners(&self, map: &ClusterMap, pool: u8) -> Vec<HashRange> {
        HashRange::initial(map, pool).flat_map(|range| self.owners(range)).collect()
    }

    /// Ends the history of `parent` at its last index, and continues it in both children.
    pub(crate) fn split(&mut self, parent: HashRange, locate: impl Fn(KeyspaceId, &[u8]) -> Option<Location>) {
        let id = parent.shard();
        self.splits.insert(id, (parent, self.shard(id).last_index()));
        for child in parent.children() {
            let mut model = self.shard(id).clone();
            let has_key = |keyspace, key: &[u8]| locate(keyspace, key).is_some_and(|location| child.contains(location));
            model.retain(has_key, |home| child.has_position(home));
            self.shards.insert(child.shard(), model);
            self.parents.insert(child.shard(), id);
        }
    }

    /// Records that no linearizable read that starts after `now_ns` may see an index of `shard` below `index`.
    ///
    /// This holds for its ancestors and descendants too. Once a child has gone on, no index of its parent is current.
    pub(crate) fn publish(&mut self, shard: ShardId, index: u64, now_ns: u64) {
        self.publish_to_descendants(shard, index, now_ns);
        let mut shard = shard;
        while let Some(&parent) = self.parents.get(&shard) {
            let model = self.shard_mut(parent);
            model.publish(index.min(model.last_index() + 1), now_ns);
            shard = parent;
        }
    }

    fn publish_to_descendants(&mut self, shard: ShardId, index: u64, now_ns: u64) {
        self.shard_mut(shard).publish(index, now_ns);
        for child in self.splits.get(&shard).map(|(range, _)| range.children()).into_iter().flatten() {
            self.publish_to_descendants(child.shard(), index, now_ns);
        }
    }
}
