//! A store's guess of the leader of each shard to which it sends the messages of transactions.

use super::MS;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::transaction::peer::Message;
use std::collections::BTreeMap;

/// The time without any answer after which the next replica is tried.
const SILENCE_NS: u64 = 150 * MS;
/// The time for which a relay is passed over after it has refused to forward a message.
const REFUSAL_NS: u64 = 2_000 * MS;

/// What a store knows about its append and bulk links to another store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkHealth {
    /// The links work, or have not been tried yet.
    Up,
    /// The append link takes messages, but it or the bulk link may not deliver them.
    Suspect,
    /// The append link cannot connect.
    Down,
}

/// The way to a shard's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
/// partial partition lasts. Another replica of either shard then forwards their messages.
#[derive(Debug, Default)]
pub struct Routes {
    by_shard: BTreeMap<ShardId, Guess>,
    /// The routes whose relay has refused a message, each with the time until which it is not used.
    refusals: BTreeMap<Route, u64>,
}

impl Routes {
    /// Returns the route from the store `me` for `message`, or `None` if the map does not list the receiving shard and
    /// it has sent nothing.
    ///
    /// `hint` is the leader that this store's own replica follows. `health` returns the state of the links to a store.
    pub fn pick(
        &mut self,
        now_ns: u64,
        map: &ClusterMap,
        message: &Message,
        (me, hint): (StoreId, Option<StoreId>),
        health: impl Fn(StoreId) -> LinkHealth,
    ) -> Option<Route> {
        let stores_of = |shard| map.shard(shard).into_iter().flat_map(|info| info.stores());
        let (known, stores) = (self.by_shard.get(&message.to).copied(), stores_of(message.to));
        let mut guess = known.filter(|it| it.asked_ns.is_none_or(|ns| now_ns < ns + SILENCE_NS)).or_else(|| {
            let failed = known.map(|it| it.route.store);
            let later = stores.clone().skip_while(|&store| Some(store) != failed).skip(1);
            let candidates = hint.filter(|&it| Some(it) != failed).into_iter().chain(later).chain(stores.clone());
            let store = candidates.min_by_key(|&store| store != me && health(store) == LinkHealth::Down).or(failed)?;
            Some(Guess { route: Route { store, relay: None }, asked_ns: None })
        })?;
        guess.asked_ns = guess.asked_ns.or(message.body.awaits_reply().then_some(now_ns));
        let (store, mut relay) = (guess.route.store, None);
        if store != me && health(store) != LinkHealth::Up {
            self.refusals.retain(|_, until_ns| now_ns < *until_ns);
            let mut relays = guess.route.relay.into_iter().chain(stores).chain(stores_of(message.from));
            let has_refused = |relay| self.refusals.contains_key(&Route { store, relay: Some(relay) });
            // Without any relay, the direct link is the only chance.
            relay = relays.find(|&it| it != me && health(it) == LinkHealth::Up && !has_refused(it));
            guess.route.relay = relay;
        }
        self.by_shard.insert(message.to, guess);
        if self.by_shard.len() > 2 * map.shards.len() {
            self.by_shard.retain(|&shard, _| map.shard(shard).is_some());
        }
        Some(Route { store, relay })
    }

    /// Records that the relay of `route` has no working link to its store.
    pub fn on_no_link(&mut self, now_ns: u64, route: Route) {
        self.refusals.retain(|_, until_ns| now_ns < *until_ns);
        self.refusals.insert(route, now_ns + REFUSAL_NS);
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
