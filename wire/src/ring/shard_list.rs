//! The shards of a cluster map, with their indexes.

use super::shard::ShardInfo;
use crate::ids::{NodeId, ShardId, StoreId};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

/// A copy-on-write `Vec` of shards. Its clones share the shards, and an index by store that the first lookup builds.
///
/// Any mutable access copies a shared list and discards the index, so a loop should not alternate it with lookups by
/// store.
#[derive(Clone, Default)]
pub struct ShardList(Arc<Indexed>);

#[derive(Default)]
struct Indexed {
    shards: Vec<ShardInfo>,
    /// The replicas of each node, sorted.
    by_node: OnceLock<BTreeMap<NodeId, Vec<Hosted>>>,
}

/// A replica in the index of its node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Hosted {
    store: u16,
    shard_index: u32,
}

impl Clone for Indexed {
    fn clone(&self) -> Indexed {
        Indexed { shards: self.shards.clone(), by_node: OnceLock::new() }
    }
}

impl ShardList {
    /// Appends a shard. The caller must restore the order of the IDs.
    pub fn push(&mut self, shard: ShardInfo) {
        self.deref_mut().push(shard);
    }

    /// Returns the index of the shard `id`.
    pub(super) fn index_of(&self, id: ShardId) -> Option<usize> {
        // The IDs of a pool are mostly consecutive, so the first and the last data pool rarely need a search.
        let guess_from = |known: usize| {
            let guess = (known as u32).wrapping_add(id.0.wrapping_sub(self.get(known)?.id.0)) as usize;
            (self.get(guess)?.id == id).then_some(guess)
        };
        let guess = guess_from(1).or_else(|| guess_from(self.len().checked_sub(1)?));
        guess.or_else(|| self.binary_search_by_key(&id, |shard| shard.id).ok())
    }

    /// Returns the shard of each replica on `node`.
    pub fn on_node(&self, node: NodeId) -> impl ExactSizeIterator<Item = &ShardInfo> {
        self.hosted(node).iter().map(|it| &self.0.shards[it.shard_index as usize])
    }

    /// Returns the shards that list `store`, each once and in order.
    pub(super) fn on_store(&self, store: StoreId) -> impl Iterator<Item = &ShardInfo> {
        let hosted = self.hosted(store.node);
        let start = hosted.partition_point(|it| it.store < store.store);
        let end = hosted.partition_point(|it| it.store <= store.store);
        hosted[start..end].chunk_by(|a, b| a == b).map(|same| &self.0.shards[same[0].shard_index as usize])
    }

    fn hosted(&self, node: NodeId) -> &[Hosted] {
        let by_node = self.0.by_node.get_or_init(|| index_by_node(&self.0.shards));
        by_node.get(&node).map(Vec::as_slice).unwrap_or_default()
    }
}

fn index_by_node(shards: &[ShardInfo]) -> BTreeMap<NodeId, Vec<Hosted>> {
    let mut by_node: BTreeMap<NodeId, Vec<Hosted>> = BTreeMap::new();
    for (shard, shard_index) in shards.iter().zip(0..) {
        for StoreId { node, store } in shard.stores() {
            by_node.entry(node).or_default().push(Hosted { store, shard_index });
        }
    }
    by_node.values_mut().for_each(|hosted| hosted.sort_unstable());
    by_node
}

impl Deref for ShardList {
    type Target = Vec<ShardInfo>;

    #[inline]
    fn deref(&self) -> &Vec<ShardInfo> {
        &self.0.shards
    }
}

impl DerefMut for ShardList {
    fn deref_mut(&mut self) -> &mut Vec<ShardInfo> {
        let own = Arc::make_mut(&mut self.0);
        own.by_node.take();
        &mut own.shards
    }
}

impl PartialEq for ShardList {
    fn eq(&self, other: &ShardList) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0.shards == other.0.shards
    }
}

impl Eq for ShardList {}

impl fmt::Debug for ShardList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0.shards, f)
    }
}

impl From<Vec<ShardInfo>> for ShardList {
    fn from(shards: Vec<ShardInfo>) -> ShardList {
        ShardList(Arc::new(Indexed { shards, by_node: OnceLock::new() }))
    }
}

impl FromIterator<ShardInfo> for ShardList {
    fn from_iter<I: IntoIterator<Item = ShardInfo>>(shards: I) -> ShardList {
        ShardList::from(Vec::from_iter(shards))
    }
}

impl<'a> IntoIterator for &'a ShardList {
    type Item = &'a ShardInfo;
    type IntoIter = std::slice::Iter<'a, ShardInfo>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Position;

    #[test]
    fn index_follows_a_change_and_clones_keep_theirs() {
        let store = StoreId::new(2, 1);
        let shard = |index| ShardInfo::new(ShardId::new(1, index), Position(0), 1, [store, StoreId::new(2, 0), store]);
        let hosted = |list: &ShardList| Vec::from_iter(list.on_store(store).map(|it| it.id.range_index()));
        let mut list = ShardList::from_iter([0, 2, 5].map(shard));
        assert_eq!(hosted(&list), [0, 2, 5]);
        let clone = list.clone();
        list[1].replicas.clear();
        assert_eq!(hosted(&list), [0, 5]);
        list.push(shard(9));
        assert_eq!(hosted(&list), [0, 5, 9]);
        assert_eq!(hosted(&clone), [0, 2, 5]);
        assert_eq!([0, 1, 5, 9].map(|index| list.index_of(ShardId::new(1, index))), [Some(0), None, Some(2), Some(3)]);
    }
}
