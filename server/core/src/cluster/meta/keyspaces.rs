//! The commands that create, alter and drop keyspaces, and with them pools.

pub(super) mod availability;
pub(super) mod limits;
pub(super) mod pacing;

use super::health::Health;
use super::refusal::{Refusal, refuse};
use super::replicas::{has_failed, has_majority, shards_of};
use super::splits::SMALL_POOL_BITS;
use availability::Availability;
use ringkv_wire::eventual::{EventualPool, EventualSetting};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::{NAME_BYTES_MAX, REPLICAS_MAX, is_valid_name};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::msg::watch::RETENTION_MS;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::shard_count::{SHARD_BITS_MAX, check_shard_count, default_shard_bits};
use ringkv_wire::ring::topology::{
    ClusterMap, DEFAULT_POOL, KeyspaceInfo, META_POOL, NodeInfo, NodeState, PoolInfo, REPLICAS_DEFAULT, ReplicaInfo,
    ReplicaRole, ShardInfo, ShardState, WatchSetting,
};
use ringkv_wire::version::FIRST_INDEX_MAX;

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

fn check_node_count(nodes: usize, replicas: u8) -> Result<(), Refusal> {
    if nodes >= usize::from(replicas) {
        return Ok(());
    }
    refuse(format!("{replicas} replicas need {replicas} active nodes, but the cluster has {nodes}; add nodes first"))
}

/// Checks that `hosts` can carry the data pools of `map` once `pool` is added or changed.
fn check_capacity(map: &ClusterMap, hosts: &[NodeInfo], pool: PoolInfo) -> Result<(), Refusal> {
    let others = map.pools.iter().copied().filter(|other| other.id != META_POOL && other.id != pool.id);
    check_shard_count(hosts, &others.chain([pool]).map(|pool| after_splits(map, pool)).collect::<Vec<_>>())
        .or_else(refuse)
}

/// Returns `pool` with its current shard count, rounded down to a power of two.
fn after_splits(map: &ClusterMap, pool: PoolInfo) -> PoolInfo {
    let shards = shards_of(map, pool.id).iter().filter(|shard| shard.is_serving()).count();
    PoolInfo { shard_bits: shards.checked_ilog2().map_or(pool.shard_bits, |bits| bits as u8), ..pool }
}

/// Returns the name and the value of R and of W, leaving out one that is a majority.
fn explicit_quorums(setting: &EventualSetting) -> impl Iterator<Item = (char, u8)> {
    [('R', setting.read_quorum), ('W', setting.write_quorum)].into_iter().filter_map(|(what, n)| Some((what, n?)))
}

/// Checks that a pool with `replicas` replicas on `hosts` can reach a quorum.
fn check_quorum((what, quorum): (char, u8), replicas: u8, hosts: &[NodeInfo]) -> Result<(), Refusal> {
    if !(1..=replicas).contains(&quorum) {
        return refuse(format!("{what} must be between 1 and the replica count, which is {replicas}, not {quorum}"));
    }
    match hosts.len() {
        nodes if nodes >= usize::from(quorum) => Ok(()),
        nodes => refuse(format!(
            "{what} = {quorum} needs {quorum} active nodes, but the cluster has {nodes}; add nodes or lower {what}"
        )),
    }
}

fn refuse_watch<T>(name: &str) -> Result<T, Refusal> {
    refuse(format!(
        "the eventual keyspace {name:?} cannot be watched, because its writes have no order; use a strong one"
    ))
}

fn check_name(name: &str) -> Result<(), Refusal> {
    if !is_valid_name(name, NAME_BYTES_MAX) {
        return refuse(format!("invalid keyspace name {name:?}: use 1 to 255 ASCII letters, digits, `_`, `-` and `.`"));
    }
    Ok(())
}

fn find(map: &ClusterMap, name: &str) -> Result<KeyspaceInfo, Refusal> {
    let missing = || refuse(format!("keyspace {name:?} does not exist; `kvctl keyspace list` shows the keyspaces"));
    map.keyspace(name).cloned().map_or_else(missing, Ok)
}

/// Skips the keyspace and pool IDs that a history which a rollback has undone may have used. Its data would otherwise
/// appear in the next keyspace. That history is earlier, so the time gives a higher ID.
pub(super) fn skip_ids(map: &mut ClusterMap, wall_ms: u64) {
    // The remainder leaves half of the IDs, whatever the clock says. It wraps every 34 years.
    let seconds = (wall_ms / 1_000).wrapping_sub(1_600_000_000) as u32 % (KeyspaceId::CHANGE_LOGS.0 / 2);
    map.next_keyspace = map.next_keyspace.max(KeyspaceId(seconds));
    map.last_pool = map.last_pool.wrapping_add(16 + (seconds % 223) as u8);
}

/// Returns whether `command` chooses shards for new data, and so must know which nodes work.
pub(super) fn needs_shards(map: &ClusterMap, command: &Command) -> bool {
    match command {
        Command::CreateKeyspace { name, .. } | Command::EnsureKeyspace { name, .. } => map.keyspace(name).is_none(),
        _ => matches!(command, Command::RaiseVersions { .. }),
    }
}

/// Creates a keyspace whose shards can serve it. After a refusal, the caller must discard `map`.
pub(super) fn create(
    map: &mut ClusterMap,
    name: &str,
    (routing, watch_ms, eventual): (Routing, Option<u64>, Option<EventualSetting>),
    (replicas, shards): (Option<u8>, Option<u32>),
    availability: &Availability<'_>,
) -> Result<String, Refusal> {
    check_name(name)?;
    if map.keyspace(name).is_some() {
        return refuse(format!("keyspace {name:?} exists already; choose another name, or drop it first"));
    }
    let id = map.next_keyspace;
    let watch = watch_setting(map.epoch, watch_ms)?;
    if id >= KeyspaceId::CHANGE_LOGS || map.keyspaces.len() >= KEYSPACES_MAX {
        return refuse(format!("the cluster has its maximum of {KEYSPACES_MAX} keyspaces; drop one first"));
    }
    if eventual.is_some() && watch.is_some() {
        return refuse_watch(name);
    }
    if eventual.is_some() && routing != Routing::Whole {
        return refuse("an eventual keyspace hashes the whole key; use the routing `whole`, or a strong keyspace");
    }
    let hosts = hosts(map);
    let count = replicas.unwrap_or(map.default_replicas());
    let mut wanted = new_pool(&hosts, 0, count, shards)?;
    // A strong pool splits when it has the data for more shards.
    if shards.is_none() && eventual.is_none() {
        wanted.shard_bits = wanted.shard_bits.min(SMALL_POOL_BITS);
    }
    // A minority of the replicas may wait for the return of dead nodes.
    let dead = map.nodes.iter().filter(|node| node.state == NodeState::Dead && node.weight > 0).count();
    let awaited = dead.min(hosts.len().saturating_sub(1));
    check_node_count(hosts.len() + awaited, replicas.unwrap_or(1))?;
    eventual.iter().flat_map(explicit_quorums).try_for_each(|quorum| check_quorum(quorum, count, &hosts))?;
    // The controller raises `owners` to the number of placed replicas in the same epoch.
    wanted.eventual = eventual.map(|_| EventualPool { created_epoch: map.epoch, owners: 1 });
    let fits = |pool: &&PoolInfo| {
        let has_counts =
            pool.replicas == count && (shards.is_none() || after_splits(map, **pool).shard_bits == wanted.shard_bits);
        pool.id != META_POOL && pool.eventual.is_some() == eventual.is_some() && has_counts
    };
    let pool = match map.pools.iter().find(fits) {
        Some(pool) => pool.id,
        None => add_pool(map, wanted, availability)?,
    };
    // Another pool is no silent substitute, because transactions and snapshots cannot span pools.
    availability.check(map, pool, eventual)?;
    map.next_keyspace = KeyspaceId(id.0 + 1);
    map.keyspaces.push(KeyspaceInfo { id, name: name.into(), pool, routing, watch, eventual });
    Ok(format!("keyspace {name} was created in pool {pool}"))
}

/// Adds a pool with the mode and the counts of `wanted`, and returns its ID.
fn add_pool(map: &mut ClusterMap, wanted: PoolInfo, availability: &Availability<'_>) -> Result<u8, Refusal> {
    // The ID of a deleted pool returns as late as possible. Its new replicas have higher IDs in any case.
    let mut ids = (1..=u8::MAX).map(|step| map.last_pool.wrapping_add(step));
    let Some(id) = ids.find(|&id| id > DEFAULT_POOL && map.pool(id).is_none()) else {
        return refuse("the cluster has its maximum of 255 pools; use the counts of an existing keyspace");
    };
    place_pool(map, PoolInfo { id, ..wanted }, availability)?;
    map.last_pool = id;
    Ok(id)
}

/// Lists `pool` with new, empty shards. They replace those of a pool with the same ID.
fn place_pool(map: &mut ClusterMap, pool: PoolInfo, availability: &Availability<'_>) -> Result<(), Refusal> {
    let hosts = hosts(map);
    check_capacity(map, &hosts, pool)?;
    let mut shards = pool.place(&availability.choose(&hosts, pool.replicas), map.epoch);
    if pool.eventual.is_some() {
        shards.iter_mut().for_each(|shard| shard.state = ShardState::Settled);
    }
    map.pools.retain(|other| other.id != pool.id);
    map.shards.retain(|shard| shard.id.pool() != pool.id);
    map.pools.push(pool);
    map.pools.sort_by_key(|pool| pool.id);
    map.shards.extend(shards);
    map.shards.sort_by_key(|shard| shard.id);
    Ok(())
}

/// Starts all strong shards anew, with logs that begin after `first_index`. With `next_keyspace`, only the shards of
/// later pools get such logs. After a refusal, discard `map`.
pub(super) fn raise_versions(
    map: &mut ClusterMap,
    first_index: u64,
    next_keyspace: Option<KeyspaceId>,
    availability: &Availability<'_>,
) -> Result<String, Refusal> {
    if !(1..=FIRST_INDEX_MAX).contains(&first_index) {
        return refuse(format!("the first log index must be 1 to 2^52, not {first_index}; check the clock"));
    }
    if let Some(next_keyspace) = next_keyspace {
        // All founders of a shard must install the same first index, and a survivor must jump only once.
        let is_starting = |shard: &ShardInfo| {
            shard.state == ShardState::New || shard.replicas.iter().any(|it| it.role == ReplicaRole::Survivor)
        };
        if next_keyspace != map.next_keyspace || map.shards.iter().any(is_starting) {
            return refuse("a keyspace is being created or recovered; repeat the command");
        }
        map.first_index = map.first_index.max(first_index);
        return Ok(format!("the logs of new pools now begin after index {}", map.first_index));
    }
    if let Some(KeyspaceInfo { name, .. }) = map.keyspaces.first() {
        return refuse(format!("versions can be raised only in a cluster without keyspaces, but {name:?} exists"));
    }
    // Only the default pool outlives its last keyspace.
    if let Some(&pool) = map.pool(DEFAULT_POOL) {
        place_pool(map, after_splits(map, pool), availability)?;
        availability.check(map, DEFAULT_POOL, None)?;
    }
    map.first_index = map.first_index.max(first_index);
    map.predecessor = None;
    Ok(format!("the logs of strong shards now begin after index {}", map.first_index))
}

pub(super) fn alter(map: &mut ClusterMap, name: &str, replicas: u8, whole_pool: bool) -> Result<String, Refusal> {
    let keyspace = find(map, name)?;
    let hosts = hosts(map);
    let Some(at) = map.pools.iter().position(|pool| pool.id == keyspace.pool) else {
        return refuse(format!("keyspace {name:?} has no pool"));
    };
    let old = map.pools[at];
    let new = PoolInfo { eventual: old.eventual, ..new_pool(&hosts, old.id, replicas, Some(1 << old.shard_bits))? };
    for other in map.keyspaces.iter().filter(|other| other.pool == old.id) {
        if let Some((what, quorum)) = other.eventual.iter().flat_map(explicit_quorums).find(|(_, n)| *n > replicas) {
            let name = &other.name;
            let flag = what.to_ascii_lowercase();
            return refuse(format!(
                "keyspace {name:?} has {what} = {quorum}, which is above the replica count {replicas}; run `kvctl \
                 keyspace alter {name} -{flag} {replicas}` first"
            ));
        }
    }
    if replicas > old.replicas {
        check_node_count(hosts.len(), replicas)?;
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

pub(super) fn set_quorums(
    map: &mut ClusterMap,
    name: &str,
    read_quorum: Option<u8>,
    write_quorum: Option<u8>,
) -> Result<String, Refusal> {
    let KeyspaceInfo { id, pool, eventual: Some(old), .. } = find(map, name)? else {
        return refuse(format!("keyspace {name:?} is strong; only an eventual keyspace has R and W"));
    };
    let new = EventualSetting { read_quorum, write_quorum, ..old };
    let replicas = map.pool(pool).map_or(0, |pool| pool.replicas);
    let hosts = hosts(map);
    // A value that stays is not checked again, so that the operator can lower the other one while a node is dead.
    let mut changed = explicit_quorums(&new).filter(|quorum| explicit_quorums(&old).all(|kept| kept != *quorum));
    changed.try_for_each(|quorum| check_quorum(quorum, replicas, &hosts))?;
    map.keyspaces.iter_mut().filter(|keyspace| keyspace.id == id).for_each(|keyspace| keyspace.eventual = Some(new));
    let label = |quorum: Option<u8>| quorum.map_or("majority".to_owned(), |quorum| quorum.to_string());
    Ok(format!("keyspace {name} now has R = {} and W = {}", label(read_quorum), label(write_quorum)))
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
    let KeyspaceInfo { id, watch: old, eventual, .. } = find(map, name)?;
    if eventual.is_some() && retention_ms.is_some() {
        return refuse_watch(name);
    }
    if map.is_full(id) && old.is_none() && retention_ms.is_some() {
        return refuse(format!("keyspace {name} has reached its size limit; delete keys, or have the limit raised"));
    }
    // A new retention keeps the change logs, and with them the clients' cursors.
    let new = watch_setting(old.map_or(map.epoch, |old| old.since_epoch), retention_ms)?;
    map.keyspaces.iter_mut().filter(|keyspace| keyspace.id == id).for_each(|keyspace| keyspace.watch = new);
    Ok(match retention_ms {
        Some(ms) => format!("keyspace {name} now keeps its changes for {ms} ms"),
        None => format!("keyspace {name} no longer records its changes"),
    })
}

pub(super) fn drop(map: &mut ClusterMap, name: &str, expected: Option<KeyspaceId>) -> Result<String, Refusal> {
    let KeyspaceInfo { id, pool, .. } = find(map, name)?;
    if expected.is_some_and(|expected| expected != id) {
        return refuse(format!("another client has replaced the keyspace {name:?}, so it was not dropped"));
    }
    map.keyspaces.retain(|keyspace| keyspace.id != id);
    // An empty pool would cost heartbeats, and its replica count could prevent a drain.
    if pool != DEFAULT_POOL && map.keyspaces_in(pool).next().is_none() {
        delete_pool(map, pool);
    }
    Ok(format!("keyspace {name} was dropped"))
}

fn delete_pool(map: &mut ClusterMap, pool: u8) {
    map.pools.retain(|info| info.id != pool);
    map.shards.retain(|shard| shard.id.pool() != pool);
}

/// Deletes the default pool if it has no keyspace and one of its shards has lost its majority. That shard would keep a
/// lost node in the cluster, and make the next keyspace unavailable.
///
/// A pool with more than [`REPLICAS_DEFAULT`] replicas stays, because the default replica count must not fall.
pub(super) fn delete_unavailable_default_pool(map: &mut ClusterMap, health: &Health, events: &mut Vec<String>) {
    let is_unused = map.keyspaces_in(DEFAULT_POOL).next().is_none();
    if !is_unused || !health.is_complete || map.default_replicas() > REPLICAS_DEFAULT {
        return;
    }
    let is_up = |it: &ReplicaInfo| !has_failed(map, health, it) && !health.abandoned.contains(&it.store.node);
    let is_available = |it: &ShardInfo| has_majority(it.previous(), is_up) && has_majority(it.wanted(), is_up);
    if let Some(shard) = map.shards.iter().find(|shard| shard.id.pool() == DEFAULT_POOL && !is_available(shard)) {
        events.push(format!(
            "pool {DEFAULT_POOL} was deleted, because it had no keyspace and its shard {} had lost its majority; new \
             keyspaces get {REPLICAS_DEFAULT} replicas by default",
            shard.id
        ));
        delete_pool(map, DEFAULT_POOL);
    }
}
