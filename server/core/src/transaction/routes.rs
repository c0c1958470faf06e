//! A store's guess of the leader of each shard to which it sends the messages of transactions.

use super::MS;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeMap;

/// The time without any answer after which the next replica is tried.
const SILENCE_NS: u64 = 150 * MS;

#[derive(Clone, Copy, Debug)]
struct Route {
    store: StoreId,
    /// The time of the oldest message to `store` that has no answer.
    asked_ns: Option<u64>,
}

/// The presumed leaders. A wrong guess costs only time.
#[derive(Debug, Default)]
pub struct Routes {
    by_shard: BTreeMap<ShardId, Route>,
}

impl Routes {
    /// Returns the store for a message to `shard`, or `None` if the map does not list it and it has sent nothing.
    ///
    /// `hint` is the leader that this store's own replica follows. `is_usable` tells whether a store's link works.
    pub fn pick(
        &mut self,
        now_ns: u64,
        map: &ClusterMap,
        (shard, awaits_reply): (ShardId, bool),
        hint: Option<StoreId>,
        is_usable: impl Fn(StoreId) -> bool,
    ) -> Option<StoreId> {
        let known = self.by_shard.get(&shard).copied();
        let works = |route: &Route| is_usable(route.store) && route.asked_ns.is_none_or(|ns| now_ns < ns + SILENCE_NS);
        let mut route = known.filter(works).or_else(|| {
            let failed = known.map(|route| route.store);
            let stores = map.shard(shard).into_iter().flat_map(|info| info.stores());
            let later = stores.clone().skip_while(|&store| Some(store) != failed).skip(1);
            let mut candidates = hint.filter(|&store| Some(store) != failed).into_iter().chain(later).chain(stores);
            candidates.find(|&store| is_usable(store)).or(failed).map(|store| Route { store, asked_ns: None })
        })?;
        route.asked_ns = route.asked_ns.or(awaits_reply.then_some(now_ns));
        self.by_shard.insert(shard, route);
        if self.by_shard.len() > 2 * map.shards.len() {
            self.by_shard.retain(|&shard, _| map.shard(shard).is_some());
        }
        Some(route.store)
    }

    /// Records that `store` has sent a message as the leader of `shard`.
    pub fn on_heard(&mut self, shard: ShardId, store: StoreId) {
        self.by_shard.insert(shard, Route { store, asked_ns: None });
    }

    /// Records that `store` does not lead `shard`, and the `leader` that it has named.
    pub fn on_redirect(&mut self, shard: ShardId, store: StoreId, leader: Option<StoreId>) {
        if let Some(route) = self.by_shard.get_mut(&shard).filter(|route| route.store == store) {
            *route = match leader.filter(|&leader| leader != store) {
                Some(store) => Route { store, asked_ns: None },
                None => Route { store, asked_ns: Some(0) },
            };
        }
    }
}
