//! The commands that create, alter and drop keyspaces, and with them pools.

use super::commands::{Refusal, refuse};
use super::health::Health;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::{NAME_BYTES_MAX, REPLICAS_MAX};
use ringkv_wire::msg::watch::RETENTION_MS;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::shard_count::{SHARD_BITS_MAX, check_shard_count, default_shard_bits};
use ringkv_wire::ring::topology::{
    ClusterMap, DEFAULT_POOL, KeyspaceInfo, META_POOL, NodeInfo, NodeState, PoolInfo, WatchSetting,
};

/// Maximum number of keyspaces.
const KEYSPACES_MAX: usize = 1024;

/// Validates the counts of a pool on `nodes`. Without `shards`, the pool gets the default shard count.
pub(super) fn new_pool(nodes: &[NodeInfo], id: u8, replicas: u8, shards: Option<u32>) -> Result<PoolInfo, Refusal> {
    if !(1..=REPLICAS_MAX).contains(&replicas) {
        return refuse(format!("the replica count must be 1 to {REPLICAS_MAX}, not {replicas}"));
    }
    let shard_bits = match shards {
        None => default_shard_bits(nodes, replicas),
        Some(shards) if shards.is_power_of_two() && shards <= 1 << SHARD_BITS_MAX => shards.ilog2() as u8,
        Some(shards) => return refuse(format!("the shard count must be a power of two up to 65536, not {shards}")),
    };
    Ok(PoolInfo { id, replicas, shard_bits, eventual: None })
}

/// Returns the nodes that should host replicas.
fn hosts(map: &ClusterMap) -> Vec<NodeInfo> {
    map.nodes.iter().filter(|node| node.state == NodeState::Active && node.weight > 0).cloned().collect()
}

fn check_node_count(hosts: &[NodeInfo], replicas: u8) -> Result<(), Refusal> {
    if hosts.len() >= usize::from(replicas) {
        return Ok(());
    }
    let nodes = hosts.len();
    refuse(format!("{replicas} replicas need {replicas} active nodes, but the cluster has {nodes}; add nodes first"))
}

/// Checks that `hosts` can carry the data pools of `map` once `pool` is added or changed.
fn check_capacity(map: &ClusterMap, hosts: &[NodeInfo], pool: PoolInfo) -> Result<(), Refusal> {
    let others = map.pools.iter().copied().filter(|other| other.id != META_POOL && other.id != pool.id);
    check_shard_count(hosts, &others.chain([pool]).collect::<Vec<_>>()).or_else(refuse)
}

fn find(map: &ClusterMap, name: &str) -> Result<KeyspaceInfo, Refusal> {
    let missing = || refuse(format!("keyspace {name:?} does not exist; `kvctl keyspace list` shows the keyspaces"));
    map.keyspace(name).cloned().map_or_else(missing, Ok)
}

pub(super) fn create(
    map: &mut ClusterMap,
    name: &str,
    (routing, watch_ms): (Routing, Option<u64>),
    (replicas, shards): (Option<u8>, Option<u32>),
    health: &Health,
) -> Result<String, Refusal> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return refuse(format!("invalid keyspace name {name:?}: use 1 to 255 ASCII letters, digits, `_`, `-` and `.`"));
    }
    if map.keyspace(name).is_some() {
        return refuse(format!("keyspace {name:?} exists already; choose another name, or drop it first"));
    }
    let (id, watch) = (map.next_keyspace, watch_setting(map.epoch, watch_ms)?);
    if id >= KeyspaceId::CHANGE_LOGS || map.keyspaces.len() >= KEYSPACES_MAX {
        return refuse(format!("the cluster has its maximum of {KEYSPACES_MAX} keyspaces; drop one first"));
    }
    let hosts = hosts(map);
    let count = replicas.or(map.pool(DEFAULT_POOL).map(|pool| pool.replicas)).unwrap_or(1);
    let wanted = new_pool(&hosts, 0, count, shards)?;
    check_node_count(&hosts, replicas.unwrap_or(1))?;
    let fits = |pool: &&PoolInfo| {
        pool.id != META_POOL && pool.replicas == count && (shards.is_none() || pool.shard_bits == wanted.shard_bits)
    };
    let pool = match map.pools.iter().find(fits) {
        Some(pool) => pool.id,
        None => add_pool(map, &hosts, wanted, health)?,
    };
    map.next_keyspace = KeyspaceId(id.0 + 1);
    map.keyspaces.push(KeyspaceInfo { id, name: name.into(), pool, routing, watch, eventual: None });
    Ok(format!("keyspace {name} was created in pool {pool}"))
}

/// Adds a pool with the counts of `wanted`, and returns its ID.
fn add_pool(map: &mut ClusterMap, hosts: &[NodeInfo], wanted: PoolInfo, health: &Health) -> Result<u8, Refusal> {
    // The ID of a deleted pool returns as late as possible. Its new replicas have higher IDs in any case.
    let mut ids = (1..=u8::MAX).map(|step| map.last_pool.wrapping_add(step));
    let Some(id) = ids.find(|&id| id != META_POOL && map.pool(id).is_none()) else {
        return refuse("the cluster has its maximum of 255 pools; use the counts of an existing keyspace");
    };
    let pool = PoolInfo { id, ..wanted };
    check_capacity(map, hosts, pool)?;
    // A new shard cannot move before it has elected a leader, so all its replicas start on nodes that are up.
    let has_failed_store = |node: &NodeInfo| node.store_ids().any(|store| health.failed.contains(&store));
    let up: Vec<NodeInfo> =
        hosts.iter().filter(|node| !health.down.contains(&node.id) && !has_failed_store(node)).cloned().collect();
    if up.len() < hosts.len().min(pool.replicas.into()) {
        let replicas = pool.replicas;
        let reason = format!("a new pool with {replicas} replicas cannot start while stores are down; restart them");
        return Err(Refusal::NotYet(reason));
    }
    map.last_pool = id;
    map.pools.push(pool);
    map.pools.sort_by_key(|pool| pool.id);
    map.shards.extend(pool.place(&up, map.epoch));
    map.shards.sort_by_key(|shard| shard.id);
    Ok(id)
}

pub(super) fn alter(map: &mut ClusterMap, name: &str, replicas: u8, whole_pool: bool) -> Result<String, Refusal> {
    let (keyspace, hosts) = (find(map, name)?, hosts(map));
    let Some(at) = map.pools.iter().position(|pool| pool.id == keyspace.pool) else {
        return refuse(format!("keyspace {name:?} has no pool"));
    };
    let old = map.pools[at];
    let new = new_pool(&hosts, old.id, replicas, Some(1 << old.shard_bits))?;
    if replicas > old.replicas {
        check_node_count(&hosts, replicas)?;
        check_capacity(map, &hosts, new)?;
    }
    let shares_pool = |other: &&KeyspaceInfo| other.pool == keyspace.pool && other.id != keyspace.id;
    let others: Vec<&str> = map.keyspaces.iter().filter(shares_pool).map(|other| other.name.as_str()).collect();
    if !others.is_empty() && !whole_pool && new != old {
        return refuse(format!(
            "the replica count belongs to pool {}, which also stores {}; pass --whole-pool to change them all",
            old.id,
            others.join(", ")
        ));
    }
    map.pools[at] = new;
    Ok(format!("pool {} now has {replicas} replicas", old.id))
}

fn watch_setting(since_epoch: u64, retention_ms: Option<u64>) -> Result<Option<WatchSetting>, Refusal> {
    match retention_ms {
        Some(ms) if !RETENTION_MS.contains(&ms) => {
            refuse(format!("the watch retention must be 1 second to 365 days, not {ms} ms"))
        }
        _ => Ok(retention_ms.map(|retention_ms| WatchSetting { since_epoch, retention_ms })),
    }
}

pub(super) fn watch(map: &mut ClusterMap, name: &str, retention_ms: Option<u64>) -> Result<String, Refusal> {
    let KeyspaceInfo { id, watch: old, .. } = find(map, name)?;
    // A new retention keeps the change logs, and with them the clients' cursors.
    let new = watch_setting(old.map_or(map.epoch, |old| old.since_epoch), retention_ms)?;
    map.keyspaces.iter_mut().filter(|keyspace| keyspace.id == id).for_each(|keyspace| keyspace.watch = new);
    Ok(match retention_ms {
        Some(ms) => format!("keyspace {name} now keeps its changes for {ms} ms"),
        None => format!("keyspace {name} no longer records its changes"),
    })
}

pub(super) fn drop(map: &mut ClusterMap, name: &str) -> Result<String, Refusal> {
    let KeyspaceInfo { id, pool, .. } = find(map, name)?;
    map.keyspaces.retain(|keyspace| keyspace.id != id);
    // An empty pool would cost heartbeats, and its replica count could prevent a drain.
    if pool != DEFAULT_POOL && map.keyspaces.iter().all(|keyspace| keyspace.pool != pool) {
        map.pools.retain(|info| info.id != pool);
        map.shards.retain(|shard| shard.id.pool() != pool);
    }
    Ok(format!("keyspace {name} was dropped"))
}
