//! Applies admin commands to a cluster map.
//!
//! `requests` answers what needs no new map, `batch` puts the rest into one epoch, and `map_size` limits that map.

mod batch;
pub(super) mod map_size;
pub(super) mod requests;

use super::health::{Health, Reports};
use super::keyspaces::availability::Availability;
use super::moves::meta_group;
use super::recovery::Loss;
use super::refusal::{Refusal, refuse};
use super::tokens::eviction::{self, Risks};
use super::{keyspaces, moves, splits, tokens};
use crate::planner::{self, DrainError};
use ringkv_wire::access::{Security, TokenHash};
use ringkv_wire::ids::{ClusterId, KeyspaceId, NodeId};
use ringkv_wire::msg::admin::{Command, InitOptions, SettingsChange};
use ringkv_wire::protocol::check_member;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::shard_count::check_shard_count;
use ringkv_wire::ring::topology::{
    ClusterMap, ClusterSettings, DEFAULT_KEYSPACE, DEFAULT_POOL, KeyspaceInfo, META_POOL, NodeInfo, NodeProfile,
    NodeState, PoolInfo, REPLICAS_DEFAULT,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;

/// Maximum number of nodes in the map.
const NODES_MAX: usize = 4096;
/// The valid values of `replace_after_ms`: 1 s to 1 year.
const REPLACE_AFTER_MS: RangeInclusive<u64> = 1000..=365 * 24 * 3_600_000;
/// The lowest rate limit for moves.
const MOVE_BYTES_PER_S_MIN: u64 = 64 << 10;
/// The lowest size at which shards split automatically.
const SPLIT_BYTES_MIN: u64 = 1 << 20;

/// Returns the first map of a cluster: the meta group, the default pool, and the keyspace `default` with ID 1.
///
/// The nodes get the IDs 1, 2, ... in the given order. `options.nodes` is not used. See
/// [`Controller`](super::Controller) for an example.
///
/// # Errors
/// [`Refusal`] if a profile or an option is invalid, two nodes share a name or an incarnation, no node has a weight, or
/// the stores cannot carry the shards.
pub fn found(cluster: ClusterId, nodes: &[NodeProfile], options: &InitOptions) -> Result<ClusterMap, Refusal> {
    nodes.iter().try_for_each(NodeProfile::validate).or_else(refuse)?;
    if nodes.len() > NODES_MAX || nodes.iter().all(|node| node.weight == 0) {
        return refuse(format!("a cluster needs 1 to {NODES_MAX} nodes, of which one must have a weight above 0"));
    }
    let mut names = BTreeSet::new();
    let mut incarnations = BTreeSet::new();
    if let Some(node) = nodes.iter().find(|node| !names.insert(&node.name) || !incarnations.insert(node.incarnation)) {
        let name = &node.name;
        return refuse(format!("two nodes have the name or the data directory of {name:?}; give each node its own"));
    }
    let nodes: Vec<_> = (1..).zip(nodes).map(|(id, node)| NodeInfo::from_profile(NodeId(id), node.clone())).collect();
    let pool = keyspaces::new_pool(&nodes, DEFAULT_POOL, options.replicas.unwrap_or(REPLICAS_DEFAULT), options.shards)?;
    check_shard_count(&nodes, &[pool]).or_else(refuse)?;
    let meta = PoolInfo { id: META_POOL, replicas: meta_group::voters(&nodes, 0), shard_bits: 0, eventual: None };
    let id = KeyspaceId(1);
    let name = DEFAULT_KEYSPACE.into();
    let keyspace =
        KeyspaceInfo { id, name, pool: DEFAULT_POOL, routing: Routing::HashTag, watch: None, eventual: None };
    let defaults = ClusterSettings { move_bytes_per_s: ClusterSettings::MOVE_RATE_AUTO, ..ClusterSettings::default() };
    let settings = changed_settings(defaults, &options.settings)?;
    let security = options.admin_token.map(|hash| Security::founding(hash).into());
    let mut map =
        ClusterMap { settings, security, ..ClusterMap::from_members(cluster, &nodes, &[keyspace], &[meta, pool]) };
    meta_group::place_first(&mut map);
    if nodes.iter().any(|node| check_member(node.versions, map.version).is_err()) {
        return refuse("the nodes have no protocol version in common; run the same ringkv release on all of them");
    }
    Ok(map)
}

/// Applies `command` to `map`, whose epoch is the one being built. Returns a description of the change.
///
/// `sender` is the token of the command's sender, if it has one. After a refusal, the caller must discard `map`.
pub(super) fn apply(
    map: &mut ClusterMap,
    (command, sender): (&Command, Option<TokenHash>),
    health: &Health,
    reports: &Reports,
    wall_ms: u64,
) -> Result<String, Refusal> {
    match command {
        Command::Init(_) => refuse(format!(
            "the node already belongs to cluster {}; to add a node, start it with --seeds on an empty directory",
            map.cluster
        )),
        Command::Join(profile) => join(map, profile, sender, health),
        Command::Drain(node) => drain(map, *node, health),
        Command::Activate(node) => activate(map, *node),
        Command::EvictLeaders { node, evicted } => evict_leaders(map, *node, *evicted),
        Command::Remove(node) => remove(map, *node, Some(health)),
        Command::ForceRemove(node) => remove(map, *node, None),
        &Command::Evict { node, force, keep_tokens } => {
            if !map.is_removed(node) {
                node_index(map, node)?;
            }
            let accepted = if force { Risks::All } else { Risks::None };
            eviction::evict(map, node, (accepted, keep_tokens), (sender, wall_ms), health)
        }
        Command::Recover { lost, digest } => {
            let report = Loss { nodes: lost, health, reports }.recover(map, (sender, wall_ms))?;
            if report.digest() != *digest {
                return refuse("nothing was changed, because other shards now need a recovery; repeat the command");
            }
            let shards = Vec::from_iter(report.shards.iter().map(|recovery| recovery.shard));
            Ok(format!(
                "an operator has given up the nodes [{}]; the shards [{}] are recovered, and may have lost writes",
                eviction::list(lost),
                eviction::list(&shards)
            ))
        }
        Command::CreateKeyspace { name, routing, replicas, shards, watch_ms, eventual } => {
            let availability = Availability::new(map, health, reports);
            if reports.stores.values().any(|store| store.report.doubts_ids) {
                keyspaces::skip_ids(map, wall_ms);
            }
            keyspaces::create(map, name, (*routing, *watch_ms, *eventual), (*replicas, *shards), &availability)
        }
        Command::EnsureKeyspace { name, .. } if map.keyspace(name).is_some() => Ok(format!("keyspace {name:?} exists")),
        &Command::EnsureKeyspace { ref name, routing, eventual } => {
            let name = name.clone();
            let replicas = None;
            let shards = None;
            let create = Command::CreateKeyspace { name, routing, replicas, shards, watch_ms: None, eventual };
            apply(map, (&create, sender), health, reports, wall_ms)
        }
        Command::SetQuorums { name, read_quorum, write_quorum } => {
            keyspaces::set_quorums(map, name, *read_quorum, *write_quorum)
        }
        Command::WatchKeyspace { name, retention_ms } => keyspaces::watch(map, name, *retention_ms),
        Command::AlterKeyspace { name, replicas, whole_pool } => keyspaces::alter(map, name, *replicas, *whole_pool),
        Command::LimitKeyspace { name, bytes } => keyspaces::limits::set(map, name, *bytes),
        Command::DropKeyspace { name, id } => keyspaces::drop(map, name, *id),
        Command::RaiseVersions { first_index, next_keyspace } => {
            let availability = Availability::new(map, health, reports);
            keyspaces::raise_versions(map, *first_index, *next_keyspace, &availability)
        }
        Command::RecordBackup => record_backup(map, wall_ms),
        Command::RecordRestore(source) => Ok(record_restore(map, *source)),
        Command::Split(shard) => splits::command(map, *shard, health, reports),
        Command::Configure(change) => {
            map.settings = changed_settings(map.settings, change)?;
            Ok(format!("the settings are now {:?}", map.settings))
        }
        Command::CreateToken { name, hash, grants, ttl_ms, joins, origin } => {
            tokens::create(map, (name, *hash), (grants, *ttl_ms), (*joins, *origin), wall_ms)
        }
        Command::RevokeToken { name, force } => tokens::revoke(map, name, *force, wall_ms),
        Command::Rotate { force } => eviction::rotate(map, *force, (sender, wall_ms)),
        Command::RecordRepin { hashes, revision } => eviction::record_repin(map, hashes, *revision),
        Command::ReplaceTrust { trust, authorities } => {
            eviction::replace_trust(map, trust, authorities, health, reports)
        }
        Command::ListTokens | Command::Verify => refuse("a plan cannot assume a command that changes nothing"),
        Command::AcceptClock { .. } => refuse("a plan cannot assume a change of the clock, which moves no replicas"),
        Command::LeaseRestart { .. } => refuse("a plan cannot assume a restart, which moves no replicas"),
        Command::Repair => refuse("a plan cannot assume a repair, which moves no replicas"),
        Command::Plan(_) | Command::PlanRecovery { .. } => refuse("a plan cannot assume another plan"),
        Command::Compact => refuse("a plan cannot assume a compaction, which moves no replicas"),
    }
}

fn record_backup(map: &mut ClusterMap, wall_ms: u64) -> Result<String, Refusal> {
    // The command needs only the right to read, which must not suffice to flood the cluster with new maps.
    if map.last_backup_ms.is_some_and(|last_ms| last_ms.abs_diff(wall_ms) < 60_000) {
        return refuse("a backup was recorded less than a minute ago, and that record stays");
    }
    map.last_backup_ms = Some(wall_ms);
    Ok("a backup is complete".to_owned())
}

fn record_restore(map: &mut ClusterMap, source: ClusterId) -> String {
    map.predecessor = Some(source);
    format!("a backup of cluster {source} is restored")
}

fn changed_settings(old: ClusterSettings, change: &SettingsChange) -> Result<ClusterSettings, Refusal> {
    let new = ClusterSettings {
        replace_after_ms: change.replace_after_ms.unwrap_or(old.replace_after_ms),
        move_bytes_per_s: change.move_bytes_per_s.unwrap_or(old.move_bytes_per_s),
        paused: change.paused.unwrap_or(old.paused),
        auto_split: change.auto_split.unwrap_or(old.auto_split),
        split_bytes: change.split_bytes.unwrap_or(old.split_bytes),
    };
    if new.split_bytes < SPLIT_BYTES_MIN {
        return refuse(format!("the split size must be at least 1 MiB, not {} bytes", new.split_bytes));
    }
    if !REPLACE_AFTER_MS.contains(&new.replace_after_ms) {
        return refuse(format!("the replacement delay must be 1 s to 1 year, not {} ms", new.replace_after_ms));
    }
    if (1..MOVE_BYTES_PER_S_MIN).contains(&new.move_bytes_per_s) {
        return refuse(format!("the move rate must be at least 64 KiB/s, not {} B/s", new.move_bytes_per_s));
    }
    Ok(new)
}

fn join(
    map: &mut ClusterMap,
    profile: &NodeProfile,
    sender: Option<TokenHash>,
    health: &Health,
) -> Result<String, Refusal> {
    profile.validate().or_else(refuse)?;
    check_member(profile.versions, map.version).or_else(refuse)?;
    if let Some(node) = map.nodes.iter().find(|node| node.incarnation == profile.incarnation) {
        return Ok(format!("node {} has repeated its join", node.id));
    }
    tokens::check_join(map, profile, sender)?;
    let (id, Some(next_id)) = (map.next_node, map.next_node.0.checked_add(1).filter(|_| map.nodes.len() < NODES_MAX))
    else {
        return refuse(format!("the cluster has its maximum of {NODES_MAX} nodes; remove one first"));
    };
    let predecessor = find_predecessor(map, profile, health)?;
    let mut event = format!("node {id} ({}) has joined at {}", profile.name, profile.address);
    if let Some(old) = map.nodes.iter_mut().find(|node| Some(node.id) == predecessor) {
        old.state = NodeState::Replaced;
        event += &format!(" and replaces node {}", old.id);
    }
    tokens::count_join(map, sender);
    map.next_node = NodeId(next_id);
    map.nodes.push(NodeInfo::from_profile(id, profile.clone()));
    Ok(event)
}

/// Returns the silent node of the same name, which the node of `profile` replaces.
///
/// Another machine can get the IP address of a node that only reboots. So an address replaces no node, not even as the
/// default name.
fn find_predecessor(map: &ClusterMap, profile: &NodeProfile, health: &Health) -> Result<Option<NodeId>, Refusal> {
    let is_named = profile.name.parse::<SocketAddr>().is_err();
    let is_namesake = |node: &NodeInfo| is_named && node.name == profile.name;
    let is_silent = |node: &NodeInfo| health.silent.contains(&node.id);
    let members = || map.nodes.iter().filter(|node| !node.state.is_obsolete());
    if let Some(old) = members().rfind(|node| is_namesake(node) && is_silent(node)) {
        return Ok(Some(old.id));
    }
    match members().find(|node| !is_silent(node) && (is_namesake(node) || node.address == profile.address)) {
        Some(NodeInfo { id, name, address, .. }) => Err(Refusal::NotYet(format!(
            "node {id} ({name} at {address}) has the same name or address and was running a moment ago; stop that \
             node, or give this one another --name and address"
        ))),
        None => Ok(None),
    }
}

fn node_index(map: &ClusterMap, id: NodeId) -> Result<usize, Refusal> {
    let what = if map.is_removed(id) { "was removed already" } else { "does not exist" };
    let missing = |_| refuse(format!("node {id} {what}; `kvctl node list` shows the nodes"));
    map.nodes.binary_search_by_key(&id, |node| node.id).or_else(missing)
}

fn drain(map: &mut ClusterMap, id: NodeId, health: &Health) -> Result<String, Refusal> {
    let at = node_index(map, id)?;
    if matches!(map.nodes[at].state, NodeState::Active | NodeState::Dead) {
        let without_shards = ClusterMap { shards: std::iter::empty().collect(), ..map.clone() };
        let mut cluster = moves::planner_input(&without_shards, health, &BTreeMap::new());
        // The meta group shrinks with the cluster. A data pool keeps the replica count that the operator chose.
        for pool in &mut cluster.pools {
            pool.replicas = map.pool(pool.id).filter(|_| !pool.meta).map_or(1, |info| info.replicas);
        }
        planner::check_drain(&cluster, id).or_else(|error| {
            let DrainError::TooFewNodes { remaining, .. } = error else { return refuse(error) };
            let is_too_large = |pool: &PoolInfo| usize::from(pool.replicas) > remaining;
            let blocking = map.keyspaces.iter().filter(|keyspace| map.pool(keyspace.pool).is_some_and(is_too_large));
            let names: Vec<&str> = blocking.map(|keyspace| keyspace.name.as_str()).collect();
            if names.is_empty() || remaining == 0 {
                return refuse(error);
            }
            let alter = format!("`kvctl keyspace alter NAME --replicas {remaining} --whole-pool`");
            refuse(format!("{error}, or run {alter} for {}", eviction::list(&names)))
        })?;
        map.nodes[at].state = NodeState::Draining;
    }
    Ok(format!("node {id} is draining"))
}

fn activate(map: &mut ClusterMap, id: NodeId) -> Result<String, Refusal> {
    let at = node_index(map, id)?;
    match map.nodes[at].state {
        NodeState::Active | NodeState::Draining => map.nodes[at].state = NodeState::Active,
        NodeState::Evicted => {
            return refuse(format!("node {id} was evicted; empty its directory, and let it join again"));
        }
        state => return refuse(format!("node {id} is {state}, not draining; it becomes active if it starts again")),
    }
    Ok(format!("node {id} is active"))
}

fn evict_leaders(map: &mut ClusterMap, id: NodeId, evicted: bool) -> Result<String, Refusal> {
    let at = node_index(map, id)?;
    map.nodes[at].leaders_evicted = evicted;
    Ok(format!("the leaders of node {id} are turned {}", if evicted { "off" } else { "on" }))
}

/// Removes a node. Without `health`, the removal is forced: it does not wait for undelivered writes.
fn remove(map: &mut ClusterMap, id: NodeId, health: Option<&Health>) -> Result<String, Refusal> {
    let at = node_index(map, id)?;
    let replicas = map.replica_count(id);
    if replicas > 0 {
        return refuse(format!(
            "cannot remove node {id}: it still has {replicas} replicas; run `kvctl node drain {id}` and wait for it"
        ));
    }
    if let Some(health) = health.filter(|health| health.may_have_undelivered(map, id)) {
        return refuse_undelivered(&map.nodes[at], health);
    }
    map.nodes.remove(at);
    Ok(format!("node {id} was removed"))
}

/// Refuses the removal of `node`, which has no replicas but may hold eventual writes that the owners lack.
fn refuse_undelivered(node: &NodeInfo, health: &Health) -> Result<String, Refusal> {
    let id = node.id;
    let force = format!("run `kvctl node remove --force {id}`, which loses them");
    if health.silent.contains(&id) || node.store_ids().any(|store| health.failed.contains(&store)) {
        refuse(format!(
            "cannot remove node {id}: it is down or has a failed store, and may hold writes to eventual keyspaces that \
             no other node has; restart it so that it delivers them, or {force}"
        ))
    } else if node.state == NodeState::Active {
        refuse(format!(
            "cannot remove node {id}: it is active, so it accepts hints for eventual keyspaces; run `kvctl node drain \
             {id}` first"
        ))
    } else {
        Err(Refusal::NotYet(format!(
            "node {id} has not yet delivered all its writes to eventual keyspaces; wait, restart the nodes that are \
             down, or {force}"
        )))
    }
}
