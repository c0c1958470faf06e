//! Starts and reverses replica moves in the map, and describes the map to the planner.

pub(super) mod meta_group;

use super::eventual::damage_obstacle;
use super::health::{Health, Reports};
use super::replicas::{has_failed, has_majority, shards_of, state_of, with_role};
use super::splits::Splits;
use crate::planner::{self, Move, Obstacle, Reason};
use ringkv_wire::ids::{ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::admin::{MoveReport, PlanReport};
use ringkv_wire::ring::placement::balance_leaders;
use ringkv_wire::ring::topology::{
    ClusterMap, META_POOL, NodeInfo, NodeState, PoolInfo, ReplicaInfo, ReplicaRole, ShardInfo, ShardState,
};
use std::collections::BTreeMap;

pub(super) fn planner_input(map: &ClusterMap, health: &Health, sizes: &BTreeMap<ShardId, u64>) -> planner::Cluster {
    let node = |info: &NodeInfo| planner::Node {
        state: match info.state {
            NodeState::Active => planner::NodeState::Active,
            // Replacing a node shows that the operator knows of its loss, so it is no sign of a partition.
            NodeState::Draining | NodeState::Replaced | NodeState::Evicted => planner::NodeState::Draining,
            NodeState::Dead => planner::NodeState::Evacuating,
        },
        down: health.down.contains(&info.id),
        closed: health.unreachable.contains(&info.id),
        failed_stores: info
            .store_ids()
            .filter(|id| info.state.is_obsolete() || health.failed.contains(id))
            .map(|id| id.store)
            .collect(),
        ..planner::Node::from(info)
    };
    // No replica copies from a damaged one.
    let replica = |shard: &ShardInfo, info: &ReplicaInfo| planner::Replica {
        store: info.store,
        lost: map.is_lost(info) || health.is_damaged(shard, info),
    };
    let shard = |info: &ShardInfo| planner::Shard {
        id: info.id,
        start: info.start,
        bytes: sizes.get(&info.id).copied().unwrap_or(0),
        replicas: info.previous().map(|previous| replica(info, previous)).collect(),
        moving: (info.state != ShardState::Settled).then(|| planner::Moving {
            from: with_role(info, ReplicaRole::Leaving).map(|leaving| leaving.store),
            to: with_role(info, ReplicaRole::Joining).map(|joining| replica(info, joining)),
        }),
    };
    let pool = |info: &PoolInfo| planner::Pool {
        id: info.id,
        meta: info.id == META_POOL,
        eventual: info.eventual.is_some(),
        replicas: map.wanted_replicas(info),
        shards: shards_of(map, info.id).iter().filter(|shard| shard.is_serving()).map(shard).collect(),
    };
    planner::Cluster { nodes: map.nodes.iter().map(node).collect(), pools: map.pools.iter().map(pool).collect() }
}

/// Sizes the meta group for the current nodes, and plans the moves.
fn plan(map: &mut ClusterMap, health: &Health, reports: &Reports, splits: &Splits<'_>) -> planner::Plan {
    if let Some(meta) = map.pools.first_mut().filter(|pool| pool.id == META_POOL) {
        meta.replicas = meta_group::voters(&map.nodes, meta.replicas);
    }
    let mut cluster = planner_input(map, health, reports.sizes());
    for node in &mut cluster.nodes {
        let promised_bytes = splits.promised_bytes(node.id);
        node.disk = reports.room.disks.get(&node.id).map(|&disk| planner::Disk { promised_bytes, ..disk });
    }
    if health.unfit.is_empty() {
        return meta_group::plan_all(map, cluster);
    }
    let mut without_unfit = cluster.clone();
    for node in &mut without_unfit.nodes {
        // A crowded node receives nothing anyway, and a closed one would not be relieved.
        node.closed |= health.unfit.contains(&node.id) && !health.crowded.contains(&node.id);
    }
    let is_useful =
        |step: &Move| step.reason < Reason::Rack || step.to.is_none_or(|to| !health.unfit.contains(&to.node));
    let plan_useful = |cluster| {
        let mut plan = meta_group::plan_all(map, cluster);
        plan.moves.retain(is_useful);
        plan.batch.retain(is_useful);
        plan
    };
    let plan = plan_useful(without_unfit);
    // A replica on an unfit node is better than none, and such a node must not stop the balancing among the others.
    if plan.moves.is_empty() { plan_useful(cluster) } else { plan }
}

/// The outcome of [`start`].
pub(super) struct Started {
    /// Whether a move waits for a store's report or for a split.
    pub is_waiting: bool,
    /// The shards that no node has space for.
    pub unplaced: Vec<ShardId>,
}

/// Starts the planner's next batch in `map`, whose epoch is the one being built. A pool that needs no move gets its
/// preferred leaders balanced.
pub(super) fn start(
    map: &mut ClusterMap,
    health: &Health,
    reports: &Reports,
    splits: &Splits<'_>,
    events: &mut Vec<String>,
) -> Started {
    let plan = plan(map, health, reports, splits);
    // The end of a rewrite frees space without a change of the map.
    let mut is_waiting = plan.batch.is_empty() && !plan.moves.is_empty() && !splits.active_pools.is_empty();
    for step in plan.batch.iter().filter(|_| !map.settings.paused) {
        let Some(at) = map.shards.binary_search_by_key(&step.shard, |shard| shard.id).ok() else { continue };
        let shard = &mut map.shards[at];
        // `reverse_failed` cancels moves. A damaged replica is unlisted first, so that its store can take a successor.
        if shard.state != ShardState::Settled || shard.replicas.iter().any(|listed| health.is_damaged(shard, listed)) {
            continue;
        }
        // Inherited tables would double the bytes to copy, and each split changes the balance again.
        if step.reason == Reason::Balance && splits.active_pools.contains(&step.shard.pool()) {
            is_waiting = true;
            continue;
        }
        // A smaller group may depend on every replica that stays. A node that has just died still counts as up for a
        // few seconds, so those replicas must first confirm the committed map.
        let is_confirmed = |store: StoreId| {
            let has_map = reports.stores.get(&store).is_some_and(|record| record.report.epoch >= map.epoch - 1);
            has_map || Some(store) == step.from || health.down.contains(&store.node) || health.failed.contains(&store)
        };
        if step.to.is_none() && !shard.stores().all(is_confirmed) {
            is_waiting = true;
            continue;
        }
        shard.state = ShardState::Moving;
        shard.revision = map.epoch;
        if let Some(old) = shard.replicas.iter_mut().find(|replica| Some(replica.store) == step.from) {
            old.role = ReplicaRole::Leaving;
        }
        let id = ReplicaId(map.epoch);
        shard.replicas.extend(step.to.map(|store| ReplicaInfo { store, id, role: ReplicaRole::Joining }));
        events.push(describe(step));
    }
    for shards in map.shards.chunk_by_mut(|a, b| a.id.pool() == b.id.pool()) {
        if !plan.is_partial && plan.moves.iter().all(|step| step.shard.pool() != shards[0].id.pool()) {
            balance_preferred_leaders(shards);
        }
    }
    let unplaced = |obstacle| if let Obstacle::NoSpace { shards, .. } = obstacle { shards } else { Vec::new() };
    Started { is_waiting, unplaced: plan.obstacles.into_iter().flat_map(unplaced).collect() }
}

fn describe(step: &Move) -> String {
    let what = match (step.from, step.to) {
        (Some(from), Some(to)) if from == to => format!("is rebuilt on {to}"),
        (Some(from), Some(to)) => format!("moves from {from} to {to}"),
        (Some(from), None) => format!("leaves {from}"),
        (None, to) => format!("is added on {}", to.unwrap_or_default()),
    };
    format!("a replica of shard {} {what} ({})", step.shard, reason_name(step.reason))
}

fn reason_name(reason: Reason) -> String {
    format!("{reason:?}").to_lowercase()
}

fn balance_preferred_leaders(shards: &mut [ShardInfo]) {
    let count = shards[0].replicas.len();
    if count == 0 || shards.iter().any(|shard| shard.state != ShardState::Settled || shard.replicas.len() != count) {
        return;
    }
    let mut table: Vec<Vec<_>> = shards.iter().map(|shard| shard.stores().collect()).collect();
    balance_leaders(&mut table);
    for (shard, stores) in shards.iter_mut().zip(table) {
        let first = shard.stores().position(|store| store == stores[0]).unwrap_or(0);
        shard.replicas.swap(0, first);
    }
}

/// Reverses each Raft move that can never finish: its joining replica leaves, and its leaving one joins again unless it
/// has failed. The group may have switched its voters already, and would then wait for a failed replica.
///
/// A dead node may return with its data, so its voter stays if that makes the majority no larger. If the move back does
/// not end at once, the group has dropped that voter, and the move is reversed again.
pub(super) fn reverse_failed(map: &mut ClusterMap, health: &Health, events: &mut Vec<String>) {
    for at in 0..map.shards.len() {
        let shard = &map.shards[at];
        if shard.state != ShardState::Moving || map.eventual_pool(shard.id).is_some() {
            continue;
        }
        // A voter that has failed only for lack of space still votes. Without it, one more failure could end the group.
        let only_lacks_space = |it: &ReplicaInfo| {
            let node = it.store.node;
            let is_running = state_of(map, it) == Some(NodeState::Active) && !health.silent.contains(&node);
            health.crowded.contains(&node) && is_running && !map.is_lost(it) && it.id.0 != shard.revision
        };
        let is_usable =
            |it: &ReplicaInfo| (!has_failed(map, health, it) || only_lacks_space(it)) && !health.is_damaged(shard, it);
        let is_full = |it: &ReplicaInfo| shard.id != ShardId::META && health.full.contains(&it.store.node);
        let may_return = |it: &ReplicaInfo| {
            let is_intact = !map.is_lost(it) && !health.is_damaged(shard, it);
            let keeps_majority = shard.id != ShardId::META && shard.previous().count() % 2 == 1;
            state_of(map, it) == Some(NodeState::Dead) && is_intact && keeps_majority
        };
        // Draining the destination is the operator's way to end a move that is stuck. A move that was reversed once
        // returns to the source, which is often draining or full itself.
        let is_unwanted = |joining: &ReplicaInfo| {
            let has_no_leaver = shard.previous().all(|it| it.role != ReplicaRole::Leaving || !is_usable(it));
            // A drain ends no repair, because the group may rely on its new voter already, and no other would return.
            // With paused moves it does, which is how the operator ends the copy of a corrupt sole replica.
            let may_end = !has_no_leaver || map.settings.paused;
            let is_drained = state_of(map, joining) == Some(NodeState::Draining) && may_end;
            let is_closed = is_drained || health.needs_other_destination(map, shard, joining);
            // If the first destination has failed, the move cannot turn back again, and only delays the repair.
            let blocks_repair = has_no_leaver && health.has_better_destination(map, shard, joining);
            let is_first = joining.id.0 == shard.revision;
            let may_be_voter = !is_first && may_return(joining) && !health.stuck.contains(&joining.store);
            !(is_usable(joining) || may_be_voter) || (is_first && is_closed) || blocks_repair
        };
        let is_stuck = with_role(shard, ReplicaRole::Joining).is_some_and(is_unwanted);
        // The meta group does not wait for silent voters, because its unfinished change would prevent their eviction.
        let is_awaited = |it: &ReplicaInfo| shard.id != ShardId::META || !health.silent.contains(&it.store.node);
        let can_finish = |shard: &ShardInfo| has_majority(shard.wanted(), |it| is_usable(it) && is_awaited(it));
        if !is_stuck && can_finish(shard) {
            continue;
        }
        let mut reversed = ShardInfo { revision: map.epoch, ..shard.clone() };
        // A second reversal must not return to a destination that is still full.
        let was_reversed = with_role(shard, ReplicaRole::Joining).is_some_and(|it| it.id.0 != shard.revision);
        let is_first = with_role(shard, ReplicaRole::Joining).is_some() && !was_reversed;
        let can_return =
            |it: &ReplicaInfo| (is_usable(it) && !(was_reversed && is_full(it))) || (is_first && may_return(it));
        let mut may_join = true;
        for replica in &mut reversed.replicas {
            if replica.role == ReplicaRole::Joining {
                replica.role = ReplicaRole::Leaving;
            } else if replica.role == ReplicaRole::Leaving && can_return(replica) && std::mem::take(&mut may_join) {
                replica.role = ReplicaRole::Joining;
            }
        }
        if can_finish(&reversed) {
            events.push(format!("the move of shard {} is cancelled, because it cannot finish", shard.id));
            map.shards[at] = reversed;
        }
    }
}

/// Describes the moves of `map`, which is a copy that the caller discards.
pub(super) fn report(map: &mut ClusterMap, health: &Health, reports: &Reports) -> PlanReport {
    let splits = Splits::new(map, health, reports);
    let plan = plan(map, health, reports, &splits);
    let pending = |&Move { shard, from, to, reason, bytes }: &Move| {
        let reason = reason_name(reason);
        MoveReport { shard, from, to, reason, bytes, copied_bytes: 0 }
    };
    let corrupt = reports.stores.iter().filter(|(_, record)| record.report.reset_token.is_some()).map(|(store, _)| {
        format!(
            "store {store} is corrupt; it is reset once each of its shards has a live majority elsewhere (an eventual \
             shard: one live replica), and at most once per replacement delay; restart the nodes that are down, or \
             run `kvctl recover online`"
        )
    });
    let (due_splits, split_obstacle) = splits.pending(map);
    let moving = map.shards.iter().filter(|shard| shard.state == ShardState::Moving);
    PlanReport {
        epoch: map.epoch,
        paused: map.settings.paused,
        unsettled: map.shards.iter().filter(|shard| shard.state != ShardState::Settled).count() + due_splits,
        rewriting: splits.rewriting.into_iter().collect(),
        running: moving.map(|shard| running_move(map, health, reports, shard)).collect(),
        pending: plan.moves.iter().map(pending).collect(),
        is_partial: plan.is_partial,
        down: health.down.iter().copied().collect(),
        obstacles: corrupt
            .chain(damage_obstacle(map, health))
            .chain(split_obstacle)
            .chain(plan.obstacles.iter().map(ToString::to_string))
            .collect(),
    }
}

fn running_move(map: &ClusterMap, health: &Health, reports: &Reports, shard: &ShardInfo) -> MoveReport {
    let from = with_role(shard, ReplicaRole::Leaving);
    let to = with_role(shard, ReplicaRole::Joining);
    let reason = match (from, to) {
        (_, Some(to)) if to.id.0 != shard.revision && map.eventual_pool(shard.id).is_none() => Reason::Cancel,
        (Some(from), _) if has_failed(map, health, from) => Reason::Lost,
        (Some(from), _) if state_of(map, from) == Some(NodeState::Draining) => Reason::Drain,
        (None, _) => Reason::Missing,
        (_, None) => Reason::Surplus,
        (Some(from), _) if reports.room.disks.get(&from.store.node).is_some_and(|it| it.was_crowded) => Reason::Space,
        _ => Reason::Balance,
    };
    let incoming = to.and_then(|to| reports.stores.get(&to.store)).map(|record| &record.report.incoming);
    let size = to.and(reports.sizes().get(&shard.id)).copied().unwrap_or(0);
    let progress = incoming.and_then(|all| all.iter().find(|(id, ..)| *id == shard.id));
    let (copied_bytes, bytes) = progress.map_or((0, size), |&(_, copied, total)| (copied.min(total), total));
    let from = from.map(|from| from.store);
    let to = to.map(|to| to.store);
    MoveReport { shard: shard.id, from, to, reason: reason_name(reason), bytes, copied_bytes }
}
