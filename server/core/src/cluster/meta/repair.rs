//! The changes that need no operator: dead and returning nodes, new addresses and versions, and resets of stores.

use super::health::{Health, Reports};
use super::invariants;
use super::moves::meta_group;
use super::replicas::{can_heal, has_majority};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::limits::VERSION;
use ringkv_wire::ring::topology::{
    ClusterMap, NodeInfo, NodeProfile, NodeState, ReplicaInfo, ReplicaRole, ShardState, StoreReset,
};

/// Updates the state and the profile of each node in `map`, whose epoch is the one being built.
pub(super) fn update_nodes(map: &mut ClusterMap, reports: &Reports, health: &Health, events: &mut Vec<String>) {
    for node in &mut map.nodes {
        let id = node.id;
        let name = &node.name;
        // A delayed report of a process that is gone has an old epoch.
        let has_returned = !health.silent.contains(&id) && reports.epoch_of(id) >= map.epoch - 1;
        if node.state == NodeState::Active && health.dead.contains(&id) {
            node.state = NodeState::Dead;
            events.push(format!("node {id} ({name}) is dead; its replicas are rebuilt if other nodes can take them"));
        } else if matches!(node.state, NodeState::Dead | NodeState::Replaced) && has_returned {
            node.state = NodeState::Active;
            events.push(format!("node {id} ({name}) has returned"));
        }
        // The stores never become fewer. A lower count comes from an earlier process, or from an older directory.
        let profile = reports.profile(id).map(|it| NodeProfile { stores: it.stores.max(node.stores), ..it.clone() });
        let profile = profile.map(|it| NodeProfile { key: node.key.or(it.key), ..it });
        // The flag can lower the wanted replica count, so it waits until other nodes have taken the node's data.
        let may_be_meta_only = || node.meta_only || !meta_group::hosts_data(&map.shards, id);
        let profile = profile.map(|it| NodeProfile { meta_only: it.meta_only && may_be_meta_only(), ..it });
        let Some(profile) = profile.filter(|profile| *profile != node.profile()) else { continue };
        if profile.incarnation == node.incarnation && profile.validate().is_ok() {
            events
                .extend((profile.stores > node.stores).then(|| format!("node {id} now has {} stores", profile.stores)));
            let resets = std::mem::take(&mut node.resets);
            *node = NodeInfo {
                state: node.state,
                leaders_evicted: node.leaders_evicted,
                resets,
                ..NodeInfo::from_profile(id, profile)
            };
            events.push(format!("node {id} ({}) has new settings; its address is {}", node.name, node.address));
        }
    }
    let is_obsolete = |node: &&NodeInfo| {
        node.state.is_obsolete() && !health.may_have_undelivered(map, node.id) && map.replica_count(node.id) == 0
    };
    let obsolete = Vec::from_iter(map.nodes.iter().filter(is_obsolete).map(|node| node.id));
    for NodeInfo { id, state, .. } in map.nodes.extract_if(.., |node| obsolete.contains(&node.id)) {
        events.push(format!("node {id} was {state} and is now removed"));
    }
}

/// Raises the active version of `map` to the highest one that all nodes support. Call it before [`update_nodes`].
///
/// Every node must be up and have confirmed its entry in the last map, because it may have been downgraded since.
/// A superseded node that is silent does not count. It keeps its data, and must be upgraded before it can return.
pub(super) fn raise_version(map: &mut ClusterMap, reports: &Reports, health: &Health, events: &mut Vec<String>) {
    let nodes = || map.nodes.iter().filter(|node| !map.is_superseded(node.id) || !health.silent.contains(&node.id));
    let common = nodes().map(|node| node.versions.1).fold(VERSION, u16::min);
    let has_confirmed = |node: &NodeInfo| {
        reports.epoch_of(node.id) >= map.epoch - 1
            && reports.profile(node.id).is_none_or(|new| new.versions.1 >= common)
    };
    if common > map.version && health.is_complete && health.down.is_empty() && nodes().all(has_confirmed) {
        map.version = common;
        events.push(format!("all nodes support protocol version {common}, and the cluster now uses it"));
    }
}

/// Grants the reset of each corrupt store whose shards can all do without it.
pub(super) fn reset_stores(
    map: &mut ClusterMap,
    reports: &mut Reports,
    health: &Health,
    now: Now,
    events: &mut Vec<String>,
) {
    let requests = reports.stores.iter().filter_map(|(&store, record)| Some((store, record.report.reset_token?)));
    for (store, token) in requests.collect::<Vec<_>>() {
        if !may_reset(map, reports, health, now, store) {
            continue;
        }
        invariants::check_reset(map, store);
        let epoch = map.epoch;
        let Some(node) = map.nodes.iter_mut().find(|node| node.id == store.node) else { continue };
        node.resets.retain(|reset| reset.store != store.store);
        node.resets.push(StoreReset { store: store.store, epoch, token });
        node.resets.sort_by_key(|reset| reset.store);
        reports.stores.entry(store).or_default().last_reset = Some((now.boot_ns, epoch));
        events.push(format!("store {store} is corrupt and starts again empty; its replicas are rebuilt from peers"));
    }
}

fn may_reset(map: &ClusterMap, reports: &Reports, health: &Health, now: Now, store: StoreId) -> bool {
    let Some(record) = reports.stores.get(&store) else { return false };
    let reset_epoch = map.reset_epoch(store);
    // A disk that corrupts its files again and again is evacuated instead.
    let pause_ns = map.settings.replace_after_ms.saturating_mul(1_000_000);
    let is_recent = |(at_ns, epoch): (u64, u64)| epoch == reset_epoch && now.boot_ns - at_ns < pause_ns;
    if !reports.is_reporting(record, now)
        || record.report.epoch < reset_epoch
        || record.last_reset.is_some_and(is_recent)
    {
        return false;
    }
    // The other stores must have served after the request arrived, or they may be corrupt too.
    let has_served = |it: &ReplicaInfo| reports.is_serving(it.store, now, record.reset_requested_ns + 1);
    // A shard that can never do without the store must not keep the others from their repair.
    let mut repairable = map.shards_on(store).filter(|shard| map.tolerates_loss(shard)).peekable();
    let has_gain = repairable.peek().is_some() || map.shards_on(store).next().is_none();
    has_gain
        && repairable.all(|shard| {
            let is_intact = |it: &ReplicaInfo| !map.is_lost(it) && !health.is_damaged(shard, it) && has_served(it);
            can_heal(map, shard, is_intact)
        })
}

/// Takes the diverged replicas out of each Raft group that has a working majority without them. The planner then adds
/// new ones, possibly on the same stores.
pub(super) fn remove_diverged(
    map: &mut ClusterMap,
    reports: &Reports,
    health: &Health,
    now: Now,
    events: &mut Vec<String>,
) {
    for &(id, member) in health.damaged.iter().filter(|_| health.is_complete) {
        let Some(at) = map.shard_index(id).filter(|_| map.eventual_pool(id).is_none()) else { continue };
        let shard = &map.shards[at];
        let works = |it: &ReplicaInfo| {
            !map.is_lost(it) && !health.is_damaged(shard, it) && reports.is_serving(it.store, now, 0)
        };
        let may_leave = shard.state == ShardState::Settled && has_majority(shard.previous(), works);
        let leaver = shard.replicas.iter().position(|replica| replica.member() == member);
        let Some(leaver) = leaver.filter(|_| may_leave && !map.settings.paused) else { continue };
        let shard = &mut map.shards[at];
        shard.state = ShardState::Moving;
        shard.revision = map.epoch;
        shard.replicas[leaver].role = ReplicaRole::Leaving;
        events.push(format!("the diverged replica of shard {id} on {} leaves", member.store));
    }
}
