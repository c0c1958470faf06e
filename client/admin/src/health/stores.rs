//! The problems that affect all replicas of a store.

use std::collections::{BTreeMap, BTreeSet};

use ringkv_wire::ring::topology::{NodeInfo, NodeState};
use ringkv_wire::store_status::GossipState;

use super::Cause;
use crate::{ClusterMap, Replies, ShardId, StoreId};

/// The number of gossip views that are searched for the failure of a store.
const VIEWS_MAX: usize = 3;

/// The inputs of an assessment, with the facts that it would otherwise derive again for each replica.
pub(super) struct Inputs<'a> {
    pub map: &'a ClusterMap,
    pub replies: &'a Replies,
    /// The [`store_problem`] of each store that has one.
    pub outages: BTreeMap<StoreId, Cause>,
    wanted_by_pool: BTreeMap<u8, u8>,
}

impl<'a> Inputs<'a> {
    pub fn new(map: &'a ClusterMap, replies: &'a Replies) -> Inputs<'a> {
        let failed = announced_failures(replies);
        let outage = |store| Some((store, problem(map, store, replies, || failed.contains(&store))?));
        let outages = map.nodes.iter().flat_map(NodeInfo::store_ids).filter_map(outage).collect();
        let wanted_by_pool = map.pools.iter().map(|pool| (pool.id, map.wanted_replicas(pool))).collect();
        Inputs { map, replies, outages, wanted_by_pool }
    }

    pub fn outage(&self, store: StoreId) -> Option<Cause> {
        self.outages.get(&store).copied()
    }

    pub fn wanted_replicas(&self, shard: ShardId) -> u8 {
        self.wanted_by_pool.get(&shard.pool()).copied().unwrap_or(1)
    }
}

/// Returns whether any store of `node` has answered.
pub fn answers(node: &NodeInfo, replies: &Replies) -> bool {
    node.store_ids().any(|store| replies.get(&store).is_some_and(Result::is_ok))
}

/// Returns the problem that affects all replicas of a store, if there is one. For a silent store, this searches the
/// other replies, which [`Health::store_problem`](super::Health::store_problem) does not.
pub fn store_problem(map: &ClusterMap, store: StoreId, replies: &Replies) -> Option<Cause> {
    problem(map, store, replies, || announced_failures(replies).contains(&store))
}

fn problem(map: &ClusterMap, store: StoreId, replies: &Replies, is_announced: impl Fn() -> bool) -> Option<Cause> {
    match replies.get(&store) {
        Some(Ok(status)) if status.awaiting_reset => Some(Cause::AwaitingReset),
        Some(Ok(status)) if status.failed.is_some() => Some(Cause::Failed),
        Some(Ok(status)) => status.disk_full.then_some(Cause::DiskFull),
        _ => Some(match map.node(store.node).map(|node| node.state) {
            Some(NodeState::Dead) => Cause::Dead,
            Some(NodeState::Replaced | NodeState::Evicted) => Cause::Replaced,
            _ if is_announced() => Cause::Failed,
            _ => Cause::NoAnswer,
        }),
    }
}

/// A store that cannot open answers nothing, but its node announces the failure.
fn announced_failures(replies: &Replies) -> BTreeSet<StoreId> {
    let views = replies.values().flatten().filter_map(|status| status.gossip.as_ref()).take(VIEWS_MAX);
    let alive = views.flat_map(|view| &view.nodes).filter(|member| member.state == GossipState::Alive);
    alive.flat_map(|it| it.failed_stores.iter().map(move |&store| StoreId { node: it.node, store })).collect()
}
