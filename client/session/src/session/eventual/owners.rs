//! The choice of the coordinator among the *owners* of an eventual shard, which are its replicas.
//!
//! A shard stays with its coordinator for as long as that works. One replica then stamps all of the session's writes to
//! a key, so last-writer-wins keeps their order whatever the nodes' clocks say. An owner that has failed is *avoided*
//! for a while: the session uses it only if no other is connected.

use super::queue::QueuedOp;
use crate::conns::{ConnKey, ConnState};
use crate::session::handlers::EventualBatchHandler;
use ringkv_wire::ids::{NodeId, Now, ShardId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, NodeState, ReplicaInfo, ReplicaRole};
use ringkv_wire::status::Status;
use std::collections::BTreeMap;

/// Time for which a failure counts against a replica or a node.
const AVOID_NS: u64 = 10_000_000_000;
/// The age from which a verdict that all owners are unfit is checked again, because some may have recovered.
const RECHECK_NS: u64 = 2_000_000_000;
/// The same as [`AVOID_NS`] for a silent node. It thus ranks behind the unfit ones, which answer at once.
const AVOID_SILENT_NS: u64 = AVOID_NS + RECHECK_NS;

/// The owners to which an operation may go.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Route {
    Any,
    /// Any owner but these, whose pages a scan has already.
    Others(Vec<StoreId>),
    /// The replica on this node.
    Node(NodeId),
    /// This store, which is inspected.
    Store(StoreId),
    /// Any owner but these, which have had their one attempt. The first of them refused with the status.
    Except(Vec<StoreId>, Status),
}

/// Where the operations of a route go now.
pub(super) enum Choice {
    Send(StoreId, ConnKey),
    /// No suitable owner is connected. That may change at this time (ns), or when a connect ends.
    Wait(u64),
    /// The route has no owner that is worth waiting for.
    Exhausted,
}

/// The owners that have refused or lost an operation in its present round, by their positions in the map.
///
/// An unfit owner serves what has been declined often enough, so each other owner must get its turn before that.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tried(u16);

impl Tried {
    fn bit(map: &ClusterMap, shard: ShardId, store: StoreId) -> u16 {
        let at = map.shard(shard).and_then(|info| info.stores().position(|it| it == store));
        at.map_or(0, |at| 1u16.rotate_left(at as u32))
    }

    /// Adds `store`. A repetition starts the next round.
    pub fn insert(&mut self, map: &ClusterMap, shard: ShardId, store: StoreId) {
        let bit = Tried::bit(map, shard, store);
        self.0 = if self.0 & bit == 0 { self.0 | bit } else { bit };
    }
}

/// What the session has learned about the owners. All times are the ends of avoidances, in ns.
#[derive(Debug, Default)]
pub(super) struct Owners {
    coordinators: BTreeMap<ShardId, StoreId>,
    avoided_replicas: BTreeMap<(ShardId, StoreId), u64>,
    avoided_nodes: BTreeMap<NodeId, u64>,
    /// The nodes that a probe has found unfit or silent. Other failures may lie with a shard or a request.
    faulty_nodes: BTreeMap<NodeId, u64>,
}

impl Owners {
    /// Forgets the replicas and nodes that `map` does not list.
    pub fn retain_listed(&mut self, map: &ClusterMap) {
        let is_listed = |shard, store| map.shard(shard).is_some_and(|info| map.replica_on(info, store).is_some());
        self.coordinators.retain(|&shard, &mut store| is_listed(shard, store));
        self.avoided_replicas.retain(|&(shard, store), _| is_listed(shard, store));
        self.avoided_nodes.retain(|&node, _| map.node(node).is_some());
        self.faulty_nodes.retain(|&node, _| map.node(node).is_some());
    }

    /// Records that a replica has refused or lost a request.
    pub fn avoid_replica(&mut self, now: Now, shard: ShardId, store: StoreId) {
        self.avoided_replicas.insert((shard, store), now.boot_ns + AVOID_NS);
    }

    /// Records that a node seems cut off from the other nodes. Its other shards need not find that out again.
    pub fn avoid_node(&mut self, now: Now, node: NodeId) {
        self.avoided_nodes.insert(node, now.boot_ns + AVOID_NS);
    }

    /// Does not prolong a recent avoidance. If all owners are unfit, the probes would otherwise rotate for ever.
    pub fn avoid_unfit_node(&mut self, now: Now, node: NodeId) {
        if self.faulty_nodes.get(&node).is_none_or(|&until_ns| until_ns + RECHECK_NS <= now.boot_ns + AVOID_NS) {
            self.faulty_nodes.insert(node, now.boot_ns + AVOID_NS);
        }
    }

    pub fn avoid_silent_node(&mut self, now: Now, node: NodeId) {
        self.faulty_nodes.insert(node, now.boot_ns + AVOID_SILENT_NS);
    }

    pub fn trust_node(&mut self, node: NodeId) {
        self.avoided_nodes.remove(&node);
    }

    pub fn on_fit_node(&mut self, node: NodeId) {
        self.faulty_nodes.remove(&node);
    }

    pub fn on_success(&mut self, shard: ShardId, store: StoreId) {
        self.avoided_replicas.remove(&(shard, store));
    }

    /// Returns the end of a replica's avoidance, or 0 if it is not avoided.
    fn avoided_until_ns(&self, now: Now, shard: ShardId, store: StoreId) -> u64 {
        let until_ns = self.avoided_replicas.get(&(shard, store)).max(self.avoided_nodes.get(&store.node));
        let until_ns = until_ns.max(self.faulty_nodes.get(&store.node));
        until_ns.copied().filter(|&until_ns| until_ns > now.boot_ns).unwrap_or(0)
    }

    /// Returns the stores of `route`, the best first. Avoided owners come last, in the order of their failures.
    fn rank(&self, now: Now, map: &ClusterMap, shard: ShardId, route: &Route, tried: Tried) -> Vec<StoreId> {
        let is_allowed = |store: StoreId| match route {
            Route::Any => true,
            Route::Node(node) => store.node == *node,
            Route::Store(inspected) => store == *inspected,
            Route::Others(tried) | Route::Except(tried, _) => !tried.contains(&store),
        };
        let listed = map.shard(shard).into_iter().flat_map(|info| &info.replicas);
        let mut replicas: Vec<&ReplicaInfo> =
            listed.filter(|replica| is_allowed(replica.store) && !map.is_lost(replica)).collect();
        replicas.sort_by_key(|&&ReplicaInfo { store, role, .. }| {
            let state = map.node(store.node).map(|node| node.state);
            let is_dead = state.is_some_and(NodeState::is_absent);
            let is_other = self.coordinators.get(&shard) != Some(&store);
            let is_moving = (role == ReplicaRole::Joining, role == ReplicaRole::Leaving);
            let was_tried = tried.0 & Tried::bit(map, shard, store) != 0;
            let is_faulty = self.faulty_nodes.get(&store.node) > Some(&now.boot_ns);
            (was_tried, is_faulty, self.avoided_until_ns(now, shard, store), is_other, is_dead, is_moving)
        });
        replicas.iter().map(|replica| replica.store).collect()
    }
}

impl EventualBatchHandler<'_> {
    /// Returns the best owner that is connected, and dials the better ones. `next` is the next operation.
    pub(super) fn choose_owner(&mut self, now: Now, shard: ShardId, route: &Route, next: &QueuedOp) -> Choice {
        let owners = &self.eventual.owners;
        if let (Route::Any, Some(&store)) = (route, owners.coordinators.get(&shard))
            && owners.avoided_until_ns(now, shard, store) == 0
            && let Some(ConnState::Open(key)) = self.conns.state(store, now.boot_ns)
        {
            return Choice::Send(store, key);
        }
        let mut ranked =
            self.map.current.as_ref().map(|map| owners.rank(now, map, shard, route, next.tried)).unwrap_or_default();
        // Even the refusal of such an owner could take most of a call's time.
        ranked.sort_by_key(|&store| self.conns.is_slow(store));
        let mut wake_ns = u64::MAX;
        let mut should_wait = matches!(route, Route::Any | Route::Others(_));
        let mut awaits_connect = false;
        for store in ranked {
            let state = self.pool().ensure_connected(now, store);
            let is_promising = state == ConnState::Connecting && !self.has_failed_lately(now, store.node);
            match state {
                // An unfit owner serves a call that returns to it, and would fail it.
                ConnState::Open(_)
                    if awaits_connect && self.eventual.owners.avoided_until_ns(now, shard, store) > 0 =>
                {
                    return Choice::Wait(wake_ns);
                }
                ConnState::Open(key) => {
                    if *route == Route::Any {
                        self.eventual.owners.coordinators.insert(shard, store);
                    }
                    return Choice::Send(store, key);
                }
                ConnState::Connecting if is_promising && !self.conns.is_failing(store) => return Choice::Wait(wake_ns),
                ConnState::Connecting => awaits_connect |= next.declines > 0 && !self.conns.is_overdue(store),
                ConnState::Down(until_ns) => wake_ns = wake_ns.min(until_ns),
            }
            should_wait |= match route {
                Route::Any | Route::Others(_) | Route::Node(_) => true,
                // The first failure may be the loss of an old connection, so an inspection waits for another dial.
                Route::Store(_) => {
                    state == ConnState::Connecting || self.conns.stores.get(&store).is_some_and(|s| s.failures < 2)
                }
                Route::Except(..) => is_promising,
            };
        }
        if should_wait { Choice::Wait(wake_ns) } else { Choice::Exhausted }
    }

    /// Returns whether a connection to a store of `node` has failed recently, and has not been restored.
    fn has_failed_lately(&self, now: Now, node: NodeId) -> bool {
        let mut stores = self.conns.stores.range(StoreId { node, store: 0 }..=StoreId { node, store: u16::MAX });
        stores.any(|(&store, reach)| self.conns.is_failing(store) && now.boot_ns < reach.retry_ns + AVOID_NS)
    }
}
