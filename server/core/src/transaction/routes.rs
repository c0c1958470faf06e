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
/// The cap on that time. Any replica answers within a round trip, while the faulty store of a wrong guess may itself
/// have lengthened the commit time.
const SILENCE_NS_MAX: u64 = 1_000 * MS;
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

impl Route {
    /// Returns the route to `store` without a relay.
    pub fn direct(store: StoreId) -> Route {
        Route { store, relay: None }
    }
}

/// The store that sends a message.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// Its ID.
    pub store: StoreId,
    /// The leader that its own replica of the receiving shard follows, if it has such a replica.
    pub leader_hint: Option<StoreId>,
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
    /// Whether the last request of the other leader has taken a relay. The replies then take it too.
    was_asked_by_relay: bool,
}

impl Guess {
    fn is_silent(&self, now_ns: u64, commit_time: CommitTime) -> bool {
        self.asked_ns.is_some_and(|asked_ns| now_ns >= asked_ns + SILENCE.ns(commit_time).min(SILENCE_NS_MAX))
    }

    /// Returns the first guess among the `stores` of a shard, or the one that replaces a `silent` guess.
    fn next(
        silent: Option<Guess>,
        stores: impl Iterator<Item = StoreId> + Clone,
        origin: Origin,
        health: impl Fn(StoreId) -> LinkHealth,
    ) -> Option<Guess> {
        let failed = silent.map(|guess| guess.route.store);
        // The hint is the most likely leader. After it the replicas rotate, so that each is tried in the end.
        let hint = origin.leader_hint.filter(|&store| Some(store) != failed);
        let after_failed = stores.clone().skip_while(|&store| Some(store) != failed).skip(1);
        let candidates = hint.into_iter().chain(after_failed).chain(stores);
        // A store whose link is down comes last, but a relay may still reach it.
        let is_down = |&store: &StoreId| store != origin.store && health(store) == LinkHealth::Down;
        // If the map does not list the shard, the silent store is the only known one.
        let store = candidates.min_by_key(is_down).or(failed)?;
        // The relay may have caused the silence. It is kept only so that the rotation continues with the next one.
        let relay = silent.and_then(|guess| guess.route.relay);
        Some(Guess {
            route: Route { store, relay },
            asked_ns: None,
            doubts_relay: true,
            confirms_relay: false,
            was_asked_by_relay: false,
        })
    }
}

/// Iterates over the stores with a replica of `shard`.
fn stores_of(map: &ClusterMap, shard: ShardId) -> impl Iterator<Item = StoreId> + Clone {
    map.shard(shard).into_iter().flat_map(|info| info.stores())
}

/// The presumed leaders. A wrong guess costs only time.
///
/// Raft keeps a leader that reaches a majority of its own group, so two leaders may lack a link for as long as a
/// partial partition lasts. Another replica of either shard then forwards their messages.
#[derive(Debug, Default)]
pub struct Routes {
    by_shard: BTreeMap<ShardId, Guess>,
    /// The routes that have refused or lost a message, each with the time until which it is not used.
    refusals: BTreeMap<Route, u64>,
}

impl Routes {
    /// Returns the route from `origin` for `message`, or `None` if the map does not list the receiving shard and
    /// it has sent nothing.
    ///
    /// `health` returns the state of the links to a store.
    pub fn pick(
        &mut self,
        now_ns: u64,
        commit_time: CommitTime,
        map: &ClusterMap,
        message: &Message,
        origin: Origin,
        health: impl Fn(StoreId) -> LinkHealth,
    ) -> Option<Route> {
        let mut guess = match self.by_shard.get(&message.to).copied() {
            Some(known) if !known.is_silent(now_ns, commit_time) => known,
            silent => {
                if let Some(unanswered) = silent.filter(|guess| guess.asked_ns > Some(0)) {
                    self.on_silence(now_ns, unanswered.route.store);
                }
                Guess::next(silent, stores_of(map, message.to), origin, &health)?
            }
        };
        // Silence counts from the oldest unanswered message, or a steady flow of messages would hide it.
        if message.body.awaits_reply() {
            guess.asked_ns.get_or_insert(now_ns);
        }
        let store = guess.route.store;
        let was_silent = self.refusals.get(&Route::direct(store)).is_some_and(|&until_ns| now_ns < until_ns);
        let needs_relay = store != origin.store && (was_silent || !health(store).is_usable());
        // One message is enough to show the other leader that its relay works.
        let owes_confirmation = std::mem::take(&mut guess.confirms_relay);
        let returns_by_relay = guess.was_asked_by_relay && !message.body.awaits_reply();
        let confirms_relay =
            (owes_confirmation || returns_by_relay) && guess.route.relay.is_some_and(|relay| health(relay).is_usable());
        if needs_relay {
            self.refusals.retain(|_, until_ns| now_ns < *until_ns);
            guess.route.relay = self.pick_relay(map, message, origin.store, guess, health);
            guess.doubts_relay = false;
            debug_assert_ne!(guess.route.relay, Some(origin.store), "a store without a link cannot be its own relay");
            debug_assert_ne!(guess.route.relay, Some(store), "an unreachable store cannot be the relay to itself");
        }
        self.by_shard.insert(message.to, guess);
        // Shards leave the map after splits. Their guesses are dropped in bulk, so that few messages pay for it.
        if self.by_shard.len() > 2 * map.shards.len() {
            self.by_shard.retain(|&shard, _| map.shard(shard).is_some());
        }
        Some(if needs_relay || confirms_relay { guess.route } else { Route::direct(store) })
    }

    /// Returns the relay to the store of `guess`, or `None` if its suspect link is the best chance.
    fn pick_relay(
        &self,
        map: &ClusterMap,
        message: &Message,
        me: StoreId,
        guess: Guess,
        health: impl Fn(StoreId) -> LinkHealth,
    ) -> Option<StoreId> {
        let Route { store, relay: last } = guess.route;
        let others_of = |shard| stores_of(map, shard).filter(move |&it| it != me && it != store);
        let followers = others_of(message.to);
        let is_up = |relay: &StoreId| health(*relay).is_usable();
        // If all followers are reachable and refuse, the store no longer leads, and no other relay can help.
        let reaches_all_followers = followers.clone().next().is_some() && followers.clone().all(|it| is_up(&it));
        let own_followers = others_of(message.from).filter(|_| !reaches_all_followers);
        // The last relay comes first, so that a route stays as long as it works.
        let candidates =
            last.filter(|&it| it != me && it != store).into_iter().chain(followers.clone()).chain(own_followers);
        let has_refused = |relay| self.refusals.contains_key(&Route { store, relay: Some(relay) });
        let mut relays = candidates.filter(|it| is_up(it) && !has_refused(*it));
        // After a doubt, the relays rotate in the order of their IDs.
        let was_tried = |relay| Some(relay) <= last;
        let relay = if guess.doubts_relay { relays.min_by_key(|&it| (was_tried(it), it)) } else { relays.next() };
        // A follower that cannot forward still names the next leader.
        let is_down = |store| health(store) == LinkHealth::Down;
        relay.or_else(|| followers.clone().find(|&it| is_down(store) && !is_down(it)))
    }

    /// Lets the direct link to a silent `store` alternate with a relay. Between stores that share no shard, a link that
    /// has failed looks usable for seconds.
    fn on_silence(&mut self, now_ns: u64, store: StoreId) {
        let has_used_relay = self.refusals.remove(&Route::direct(store)).is_some_and(|until_ns| now_ns < until_ns);
        if !has_used_relay {
            self.on_no_link(now_ns, Route::direct(store));
        }
    }

    /// Records that the last link of `route` does not work.
    pub fn on_no_link(&mut self, now_ns: u64, route: Route) {
        self.refusals.retain(|_, until_ns| now_ns < *until_ns);
        self.refusals.insert(route, now_ns + REFUSAL_NS);
    }

    /// Records that the leader of `shard` has sent `body` on `route`.
    pub fn on_heard(&mut self, shard: ShardId, route: Route, body: &Body) {
        // Replies have no timeout. Only the other leader notices their loss, and then sends probes.
        let doubts_relay = *body == Body::Probe;
        let known = self.by_shard.get(&shard);
        let last = known.and_then(|guess| guess.route.relay);
        // A doubted relay is kept, so that the rotation continues with the next one.
        let relay = if doubts_relay { last.or(route.relay) } else { route.relay.or(last) };
        let confirms_relay = relay != last || known.is_some_and(|guess| guess.confirms_relay);
        let was_asked_by_relay =
            if body.awaits_reply() { route.relay.is_some() } else { known.is_some_and(|it| it.was_asked_by_relay) };
        let route = Route { relay, ..route };
        self.by_shard.insert(shard, Guess { route, asked_ns: None, doubts_relay, confirms_relay, was_asked_by_relay });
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
                // The store reaches both this one and the leader, so it is the first choice for a relay.
                let route = Route { store: leader, relay: Some(store) };
                *guess = Guess {
                    route,
                    asked_ns: None,
                    doubts_relay: false,
                    confirms_relay: false,
                    was_asked_by_relay: false,
                };
            }
            // The guess counts as silent at once, so the next message tries another replica.
            None if guess.route.store == store => guess.asked_ns = Some(0),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::NodeId;
    use ringkv_wire::ring::topology::{NodeInfo, PoolInfo};
    use ringkv_wire::transaction::log::AttemptId;

    #[test]
    fn long_commit_time_does_not_keep_the_messages_on_a_silent_replica() {
        let nodes = [1, 2, 3].map(|id| NodeInfo::new(NodeId(id), format!("db{id}:7400").parse().unwrap(), 1));
        let pool = PoolInfo { id: 1, replicas: 3, shard_bits: 0, eventual: None };
        let map = ClusterMap::from_members(Default::default(), &nodes, &[], &[pool]);
        let shard = map.shards[0].id;
        let id = AttemptId { number: 1, shard, term: 1, cluster: 0 };
        let message = Message { from: shard, to: shard, id, body: Body::Probe };
        let origin = Origin { store: StoreId::new(4, 0), leader_hint: None };
        let commit_time = CommitTime::from_ns(2_000 * MS);
        let mut routes = Routes::default();
        let mut pick =
            |ms| routes.pick(ms * MS, commit_time, &map, &message, origin, |_| LinkHealth::Up).unwrap().store;
        let stores = Vec::from_iter(map.shards[0].stores());
        assert_eq!([1, 900, 1_100, 2_200].map(&mut pick), [0, 0, 1, 2].map(|at| stores[at]));
    }
}
