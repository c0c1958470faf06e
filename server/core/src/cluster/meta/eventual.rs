//! The controller's rules for eventual shards, which have no Raft group that could change its own members.
//!
//! A replica is *established* if it is staying or leaving: it has completed its copy, or was created with its pool.
//! Unlisting a replica deletes no write, because its store keeps the replica until the owners have pulled from it.

use super::health::{Health, Reports, finish_move};
use super::replicas::{has_failed, has_majority, shards_of, with_role};
use ringkv_wire::eventual::EventualPool;
use ringkv_wire::ids::Now;
use ringkv_wire::ring::topology::{ClusterMap, PoolInfo, ReplicaInfo, ReplicaRole, ShardInfo, ShardState};

/// Unlists the replicas that must go, finishes moves, and updates the owner counts in `map`, whose epoch is the one
/// being built.
pub(super) fn advance(map: &mut ClusterMap, health: &Health, reports: &Reports, now: Now, events: &mut Vec<String>) {
    for at in 0..map.shards.len() {
        let shard = &map.shards[at];
        let is_sound = |replica: &ReplicaInfo| fault(map, health, shard, replica).is_none();
        let is_at_rest = || shard.state == ShardState::Settled && shard.replicas.iter().all(is_sound);
        if map.eventual_pool(shard.id).is_none() || is_at_rest() {
            continue;
        }
        let mut kept = Vec::new();
        for replica in &shard.replicas {
            match fault(map, health, shard, replica).filter(|_| may_unlist(map, health, reports, now, shard, replica)) {
                Some(why) => {
                    events.push(format!("the {why} replica of shard {} on {} leaves", shard.id, replica.store))
                }
                None => kept.push(*replica),
            }
        }
        let shard = &mut map.shards[at];
        keep_owners(shard, kept, map.epoch);
        if shard.state != ShardState::Settled && is_finished(reports, shard) {
            finish_move(shard);
        }
    }
    for at in 0..map.pools.len() {
        let pool = map.pools[at];
        map.pools[at].eventual =
            pool.eventual.map(|old| EventualPool { owners: owners(map, &pool, old.owners), ..old });
    }
}

/// Unlists the replicas of `shard` that are not among `kept`, in the map of `epoch`.
pub(crate) fn keep_owners(shard: &mut ShardInfo, mut kept: Vec<ReplicaInfo>, epoch: u64) {
    if kept.len() < shard.replicas.len() {
        // An uncounted leaver may lack acknowledged writes, so it must not count again while the others can serve.
        let staying = kept.iter().filter(|replica| replica.role == ReplicaRole::Staying).count();
        let leaver = shard.uncounted_leaver().filter(|_| 2 * staying >= shard.replicas.len());
        kept.retain(|replica| Some(replica) != leaver);
        shard.replicas = kept;
        shard.revision = epoch;
        // Without a successor, the shard needs its leaving replica again. The planner removes any surplus later.
        if with_role(shard, ReplicaRole::Joining).is_none() {
            shard.replicas.iter_mut().for_each(|replica| replica.role = ReplicaRole::Staying);
        }
    }
}

/// Returns why `replica` should be unlisted, if it should.
fn fault(map: &ClusterMap, health: &Health, shard: &ShardInfo, replica: &ReplicaInfo) -> Option<&'static str> {
    if map.is_lost(replica) {
        return Some("lost");
    }
    if health.is_damaged(shard, replica) {
        return Some("damaged");
    }
    if replica.role == ReplicaRole::Joining && health.needs_other_destination(map, shard, replica) {
        return Some("incomplete");
    }
    // A move would wait for a failed replica forever. In a settled shard, such a replica blocks nothing and may return.
    let is_gone = || has_failed(map, health, replica) || health.abandoned.contains(&replica.store.node);
    (shard.state == ShardState::Moving && (is_gone() || health.is_cut_off(shard, replica))).then_some("failed")
}

/// Returns whether `shard` can do without `replica`, which has a [`fault`].
fn may_unlist(
    map: &ClusterMap,
    health: &Health,
    reports: &Reports,
    now: Now,
    shard: &ShardInfo,
    replica: &ReplicaInfo,
) -> bool {
    let mut serving = shard.previous().filter(|other| reports.is_serving(other.store, now, 0));
    // A report from before the move may be the last one of a store that has failed since.
    let knows_move = |other: &ReplicaInfo| reports.stores[&other.store].report.epoch >= shard.revision;
    match replica.role {
        // While no established replica serves, the joining one may be the last that has the data.
        ReplicaRole::Joining => serving.next().is_some(),
        _ => serving.any(|other| knows_move(other) && fault(map, health, shard, other).is_none()),
    }
}

/// Returns whether the replicas that take over in the move of `shard` have all done so.
fn is_finished(reports: &Reports, shard: &ShardInfo) -> bool {
    let has_reported = |replica: &ReplicaInfo| reports.has_settled(replica.store, shard);
    match with_role(shard, ReplicaRole::Joining).or_else(|| with_role(shard, ReplicaRole::Survivor)) {
        Some(successor) => has_reported(successor),
        // A faulty owner may never pull from the leaver. Every later majority includes an owner that has.
        None => with_role(shard, ReplicaRole::Leaving).is_none() || has_majority(shard.wanted(), has_reported),
    }
}

/// Returns the next value of [`EventualPool::owners`]. A failure must not lower it, or the default quorums would shrink
/// and no longer overlap with earlier ones.
pub(crate) fn owners(map: &ClusterMap, pool: &PoolInfo, old: u8) -> u8 {
    let staying = |shard: &ShardInfo| shard.replicas.iter().filter(|r| r.role == ReplicaRole::Staying).count() as u8;
    let fewest = shards_of(map, pool.id).iter().map(staying).min();
    old.max(fewest.unwrap_or(0)).clamp(1, map.wanted_replicas(pool))
}

/// Describes the damaged replicas that `map` still lists, if there are any.
pub(super) fn damage_obstacle(map: &ClusterMap, health: &Health) -> Option<String> {
    let shards = map.shards.iter().filter(|shard| map.eventual_pool(shard.id).is_some());
    let replicas = shards.flat_map(|shard| shard.previous().map(move |replica| (shard, replica)));
    let mut damaged = replicas.filter(|(shard, replica)| health.is_damaged(shard, replica));
    let (shard, replica) = damaged.next()?;
    Some(format!(
        "{} damaged replicas, such as that of shard {} on {}, have no intact peer to copy from; restart the nodes \
         that are down, or else stop that node and run `kvctl repair --store DIR --shard SHARD`",
        damaged.count() + 1,
        shard.id,
        replica.store
    ))
}
