//! A store's guess of the leader of each shard to which it sends the messages of transactions.

use super::MS;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeMap;

/// The time without any answer after which the next replica is tried.
const SILENCE_NS: u64 = 150 * MS;

/// The way to a shard's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The presumed leader.
    pub store: StoreId,
    /// The store that forwards the message, because the link to the leader does not work.
    pub relay: Option<StoreId>,
}

#[derive(Clone, Copy, Debug)]
struct Guess {
    /// Its relay is a store that has had a link to the leader. It is used only while the direct link fails.
    route: Route,
    /// The time of the oldest message on the route that has no answer.
    asked_ns: Option<u64>,
}

/// The presumed leaders. A wrong guess costs only time.
///
/// Raft keeps a leader that reaches a majority of its own group, so two leaders may lack a link for as long as a
/// partial partition lasts. Another replica then forwards their messages.
#[derive(Debug, Default)]
pub struct Routes {
    by_shard: BTreeMap<ShardId, Guess>,
}

impl Routes {
    /// Returns the route for a message from `me` to `shard`, or `None` if the map does not list the shard and it has
    /// sent nothing.
    ///
    /// `hint` is the leader that this store's own replica follows. `is_usable` tells whether a store's link works.
    pub fn pick(
        &mut self,
        now_ns: u64,
        map: &ClusterMap,
        (shard, awaits_reply): (ShardId, bool),
        (me, hint): (StoreId, Option<StoreId>),
        is_usable: impl Fn(StoreId) -> bool,
    ) -> Option<Route> {
        let known = self.by_shard.get(&shard).copied();
        let stores = map.shard(shard).into_iter().flat_map(|info| info.stores());
        let mut guess = known.filter(|it| it.asked_ns.is_none_or(|ns| now_ns < ns + SILENCE_NS)).or_else(|| {
            let failed = known.map(|it| it.route.store);
            let later = stores.clone().skip_while(|&store| Some(store) != failed).skip(1);
            let mut candidates = hint.filter(|&it| Some(it) != failed).into_iter().chain(later).chain(stores.clone());
            let store = candidates.find(|&store| store == me || is_usable(store)).or(failed)?;
            Some(Guess { route: Route { store, relay: None }, asked_ns: None })
        })?;
        guess.asked_ns = guess.asked_ns.or(awaits_reply.then_some(now_ns));
        self.by_shard.insert(shard, guess);
        if self.by_shard.len() > 2 * map.shards.len() {
            self.by_shard.retain(|&shard, _| map.shard(shard).is_some());
        }
        let Route { store, relay } = guess.route;
        if store == me || is_usable(store) {
            return Some(Route { store, relay: None });
        }
        Some(Route { store, relay: relay.into_iter().chain(stores).find(|&it| it != me && is_usable(it)) })
    }

    /// Records that the leader of `shard` has sent a message on `route`.
    pub fn on_heard(&mut self, shard: ShardId, route: Route) {
        let relay = route.relay.or_else(|| self.by_shard.get(&shard)?.route.relay);
        self.by_shard.insert(shard, Guess { route: Route { relay, ..route }, asked_ns: None });
    }

    /// Records that `store` does not lead `shard`, and the `leader` that it has named.
    pub fn on_redirect(&mut self, shard: ShardId, store: StoreId, leader: Option<StoreId>) {
        let Some(guess) = self.by_shard.get_mut(&shard) else { return };
        match leader.filter(|&leader| leader != store) {
            Some(leader) => *guess = Guess { route: Route { store: leader, relay: Some(store) }, asked_ns: None },
            None if guess.route.store == store => guess.asked_ns = Some(0),
            None => {}
        }
    }
}
