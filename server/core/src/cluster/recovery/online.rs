//! Plans the recovery of single shards in the map of a running cluster, with the rules of the offline recovery.
//!
//! # Invariants
//!
//! - Only the shards of the outage change, and of those only the ones that cannot repair themselves.
//! - Every shard that owns keys stays in the map.
//! - The first index rises if and only if a shard changes.

use super::{PlanError, Planner, first_index};
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::recovery::{Fate, Replica, ShardRecovery};
use ringkv_wire::ring::topology::{ClusterMap, ShardInfo};
use std::collections::{BTreeMap, BTreeSet};

/// What the meta leader knows about the shards that may have lost their majority.
#[derive(Debug, Default)]
pub struct Outage {
    /// Those shards, with the forming children of each.
    pub shards: BTreeSet<ShardId>,
    /// All surviving replicas of those shards, and of their parents.
    pub replicas: Vec<Replica>,
    /// The stores that can take a shard which starts empty, each with its number of replicas.
    pub hosts: BTreeMap<StoreId, usize>,
    /// The Unix time, µs.
    pub time_us: u64,
}

/// Leaves one replica to each shard of `outage` that cannot repair itself. `map` has the epoch that is being built, and
/// lists the lost nodes as evicted. Returns the changed shards that own keys.
///
/// # Errors
/// [`PlanError::FutureTime`]. The map is then unchanged.
pub fn plan(map: &mut ClusterMap, outage: &Outage) -> Result<Vec<ShardRecovery>, PlanError> {
    let survivors = map.nodes.iter().map(|node| node.id).filter(|&node| !map.is_expelled(node)).collect();
    let mut planner = Planner::new(map, &survivors, outage.replicas.iter());
    planner.loads = outage.hosts.clone();
    let mut planned: BTreeMap<ShardId, ShardInfo> = map.shards.iter().map(|shard| (shard.id, shard.clone())).collect();
    let mut recovered = Vec::new();
    let mut may_lose_writes = false;
    // A parent has a lower ID than its children.
    for mut shard in outage.shards.iter().filter_map(|&id| map.shard(id).cloned()) {
        let parent = map.parent_of(shard.id).and_then(|parent| planned.get(&parent));
        let fate = planner.plan_shard(&mut shard, parent);
        // The planner's changes to an intact shard are dropped, because its group may be running.
        if fate == Fate::Intact {
            continue;
        }
        may_lose_writes = true;
        if shard.is_serving() {
            let is_corrupt = planner.is_corrupt(&shard);
            recovered.push(ShardRecovery { shard: shard.id, fate, store: shard.replicas[0].store, is_corrupt });
        } else if fate == Fate::Lost {
            planned.remove(&shard.id);
            continue;
        }
        planned.insert(shard.id, shard);
    }
    // An eventual shard has no log to restart, but the new index tells an unfinished restore of the loss.
    if may_lose_writes {
        map.first_index = first_index(map, outage.replicas.iter(), outage.time_us)?;
    }
    debug_assert!(
        map.shards.iter().all(|it| outage.shards.contains(&it.id) || planned.get(&it.id) == Some(it)),
        "a shard outside the outage must not change"
    );
    debug_assert!(map.serving_shards().all(|it| planned.contains_key(&it.id)), "every key must keep a shard");
    map.shards = planned.into_values().collect();
    Ok(recovered)
}
