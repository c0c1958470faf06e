//! Checks that all replicas of a shard have the same state digest at the same applied index.
//!
//! The digests need not be taken at the same time: each is compared with the first one recorded for its index.
//! A digest omits the keyspaces that the store's map has dropped, so only digests that omit the same ones are compared.

use ringkv_shard::digest::Digest;
use ringkv_wire::ids::{ShardId, StoreId};
use std::collections::BTreeMap;

/// The first digest seen for each shard, index and number of dropped keyspaces, with the store that produced it.
#[derive(Default)]
pub struct Digests(BTreeMap<(ShardId, u64, usize), (StoreId, Digest)>);

impl Digests {
    /// Records a replica's digest. Returns a violation if it differs from the first digest at that index.
    pub fn check(&mut self, store: StoreId, shard: ShardId, dropped: usize, digest: Digest) -> Option<String> {
        let (first, state) = *self.0.entry((shard, digest.index, dropped)).or_insert((store, digest));
        (state != digest).then(|| {
            format!("replicas differ: {shard} at index {}: {first} has {state:?}, {store} {digest:?}", digest.index)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_digests_at_one_index_are_reported() {
        let mut digests = Digests::default();
        let shard = ShardId(1);
        let first = Digest { index: 7, log_time_ms: 1, keys: 2, tree: 3, changes: 0, sessions: 4 };
        assert_eq!(digests.check(StoreId::new(1, 0), shard, 0, first), None);
        assert_eq!(digests.check(StoreId::new(2, 0), shard, 0, first), None);
        assert_eq!(digests.check(StoreId::new(2, 0), shard, 0, Digest { index: 8, tree: 5, ..first }), None);
        let others = [
            Digest { log_time_ms: 9, ..first },
            Digest { keys: 9, ..first },
            Digest { tree: 9, ..first },
            Digest { sessions: 9, ..first },
        ];
        for other in others {
            assert!(digests.check(StoreId::new(3, 0), shard, 0, other).is_some(), "{other:?}");
        }
    }
}
