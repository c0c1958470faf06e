//! A store's guess of the leader of each shard to which it sends the messages of transactions.

use super::MS;
use crate::commit_time::{CommitTime, Timeout};
use crate::link_health::LinkHealth;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::transaction::peer::{Body, Message};
use std::collections::BTreeMap;

/// The time without any answer after which the next replica is tried.
const SILENCE: Timeout = Timeout { min_ms: 150, commits: 3 };
/// The time for which a relay is passed over after it has refused to forward a message.
const REFUSAL_NS: u64 = 2_000 * MS;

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
    /// Whether messages have been lost, so that the next one should try another relay.
    doubts_relay: bool,
    /// Whether the next message takes the relay even if the direct link works. The other leader has reached this store
    /// through a new relay, and may have tried a further one since. It thus learns which one works.
    confirms_relay: bool,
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
        commit_time: CommitTime,
        map: &ClusterMap,
        message: &Message,
        (me, hint): (StoreId, Option<StoreId>),
        health: impl Fn(StoreId) -> LinkHealth,
    ) -> Option<Route> {
        let stores = map.shard(message.to).into_iter().flat_map(|info| info.stores());
        let known = self.by_shard.get(&message.to).copied();
        let mut guess =
            known.filter(|it| it.asked_ns.is_none_or(|ns| now_ns < ns + SILENCE.ns(commit_time))).or_else(|| {
                let failed = known.map(|it| it.route.store);
                let relay = known.and_then(|it| it.route.relay);
                let later = stores.clone().skip_while(|&store| Some(store) != failed).skip(1);
                let candidates = hint.filter(|&it| Some(it) != failed).into_iter().chain(later).chain(stores.clone());
                let store =
                    candidates.min_by_key(|&store| store != me && health(store) == LinkHealth::Down).or(failed)?;
                Some(Guess { route: Route { store, relay }, asked_ns: None, doubts_relay: true, confirms_relay: false })
            })?;
        guess.asked_ns = guess.asked_ns.or(message.body.awaits_reply().then_some(now_ns));
        let store = guess.route.store;
        let needs_relay = store != me && !health(store).is_usable();
        let confirms_relay =
            std::mem::take(&mut guess.confirms_relay) && guess.route.relay.is_some_and(|it| health(it).is_usable());
        if needs_relay {
            self.refusals.retain(|_, until_ns| now_ns < *until_ns);
            guess.route.relay = self.pick_relay(map, message, me, guess, health);
            guess.doubts_relay = false;
        }
        self.by_shard.insert(message.to, guess);
        if self.by_shard.len() > 2 * map.shards.len() {
            self.by_shard.retain(|&shard, _| map.shard(shard).is_some());
        }
        Some(Route { store, relay: guess.route.relay.filter(|_| needs_relay || confirms_relay) })
    }

    /// Returns the relay to the store of `guess`, or `None` if its suspect link is the best chance.
    fn pick_relay(
        &self,
        map: &ClusterMap,
        message: &Message,
        me: StoreId,
        Guess { route: Route { store, relay: last }, doubts_relay, .. }: Guess,
        health: impl Fn(StoreId) -> LinkHealth,
    ) -> Option<StoreId> {
        let others_of = |shard| {
            map.shard(shard).into_iter().flat_map(|info| info.stores()).filter(move |&it| it != me && it != store)
        };
        let followers = others_of(message.to);
        let is_up = |relay: &StoreId| health(*relay).is_usable();
        // If all followers are reachable and refuse, the store no longer leads, and no other relay can help.
        let are_enough = followers.clone().next().is_some() && followers.clone().all(|it| is_up(&it));
        let own = others_of(message.from).filter(|_| !are_enough);
        let all = last.filter(|&it| it != me).into_iter().chain(followers.clone()).chain(own);
        let mut relays = all.filter(|it| is_up(it) && !self.refusals.contains_key(&Route { store, relay: Some(*it) }));
        // After a doubt, the relays take turns in the order of their IDs.
        let relay = if doubts_relay { relays.min_by_key(|&it| (Some(it) <= last, it)) } else { relays.next() };
        // A follower that cannot forward still names the next leader.
        let is_down = |store| health(store) == LinkHealth::Down;
        relay.or_else(|| followers.clone().find(|&it| is_down(store) && !is_down(it)))
    }

    /// Records that the relay of `route` has no working link to its store.
    pub fn on_no_link(&mut self, now_ns: u64, route: Route) {
        self.refusals.retain(|_, until_ns| now_ns < *until_ns);
        self.refusals.insert(route, now_ns + REFUSAL_NS);
    }

    /// Records that the leader of `shard` has sent `body` on `route`.
    pub fn on_heard(&mut self, shard: ShardId, route: Route, body: &Body) {
        // Replies have no timeout. Only the other leader notices their loss, and then sends probes.
        let doubts_relay = *body == Body::Probe;
        let last = self.by_shard.get(&shard).and_then(|guess| guess.route.relay);
        let relay = if doubts_relay { last.or(route.relay) } else { route.relay.or(last) };
        let confirms_relay = relay != last || self.by_shard.get(&shard).is_some_and(|guess| guess.confirms_relay);
        self.by_shard
            .insert(shard, Guess { route: Route { relay, ..route }, asked_ns: None, doubts_relay, confirms_relay });
    }

    /// Records an abort that has arrived on `route`. The route works, but its store may no longer lead.
    pub fn on_abort(&mut self, shard: ShardId, route: Route) {
        if let Some(guess) = self.by_shard.get_mut(&shard).filter(|guess| guess.route.store == route.store) {
            guess.asked_ns = None;
            guess.route.relay = route.relay.or(guess.route.relay);
        }
    }

    /// Records that `store` does not lead `shard`, and the `leader` that it has named.
    pub fn on_redirect(&mut self, shard: ShardId, store: StoreId, leader: Option<StoreId>) {
        let Some(guess) = self.by_shard.get_mut(&shard) else { return };
        match leader.filter(|&leader| leader != store) {
            Some(leader) => {
                let route = Route { store: leader, relay: Some(store) };
                *guess = Guess { route, asked_ns: None, doubts_relay: false, confirms_relay: false };
            }
            None if guess.route.store == store => guess.asked_ns = Some(0),
            None => {}
        }
    }
}
