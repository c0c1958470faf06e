//! The health of eventual shards. They have no leader, so a shard's state follows from the replicas that serve.

use std::collections::{BTreeMap, BTreeSet};

use ringkv_wire::eventual::log::Phase;
use ringkv_wire::eventual::status::ReplicaStatus;
use ringkv_wire::eventual::{EventualPool, EventualSetting, Resolve};
use ringkv_wire::ring::topology::{self, ReplicaInfo, ReplicaRole, ShardInfo};

use super::{Cause, Inputs, Problem, ReplicaHealth, Replies, ShardHealth, ShardState, answers};
use crate::{ClusterMap, NodeId, ShardId, StoreId};

/// Replicas that are all up, but have not agreed for this long, have a problem. They normally agree every few seconds.
const AGREED_MS_MAX: u64 = 60_000;
/// A larger difference between wall clocks is a problem for last-writer-wins. The measurement includes message delays.
const CLOCK_SKEW_MS_MAX: u64 = 10_000;

/// Returns the report of a listed replica, or `None` if its store did not answer or does not host it.
pub fn replica_status<'a>(replies: &'a Replies, shard: ShardId, info: &ReplicaInfo) -> Option<&'a ReplicaStatus> {
    let hosted = &replies.get(&info.store)?.as_ref().ok()?.eventual.replicas;
    hosted.iter().find(|status| status.shard == shard && status.replica == info.id)
}

/// Returns the replicas that the map no longer lists, and that wait until the owners have pulled their objects.
pub fn undelivered(replies: &Replies) -> impl Iterator<Item = (StoreId, &ReplicaStatus)> {
    let stores = replies.iter().filter_map(|(&store, reply)| Some((store, &reply.as_ref().ok()?.eventual.replicas)));
    stores.flat_map(|(store, replicas)| replicas.iter().filter(|r| !r.is_listed).map(move |replica| (store, replica)))
}

/// Returns the settings of the keyspaces in `pool`.
fn settings(map: &ClusterMap, pool: u8) -> impl Iterator<Item = EventualSetting> {
    map.keyspaces_in(pool).filter_map(|keyspace| keyspace.eventual)
}

/// Returns the silent former owners of `shard` without which the default reads of a keyspace could miss a write.
fn awaited_former_owners(inputs: &Inputs<'_>, shard: &ShardInfo, pool: EventualPool) -> BTreeSet<NodeId> {
    let map = inputs.map;
    let replicas = map.pool(shard.id.pool()).map_or(0, |pool| pool.replicas);
    let is_silent = |node: &NodeId| map.node(*node).is_some_and(|node| !answers(node, inputs.replies));
    let mut awaited = BTreeSet::new();
    for past in map.past_owners(shard.id).iter().filter(|past| past.gone_revision == 0) {
        let former = past.members.iter().filter(|&&member| shard.has_removed(member));
        let silent = Vec::from_iter(former.map(|member| member.store.node).filter(is_silent));
        let slack = |setting: EventualSetting| pool.slack(shard, replicas, setting.read_quorum, past.size);
        if settings(map, shard.id.pool()).any(|setting| silent.len() > slack(setting).into()) {
            awaited.extend(silent);
        }
    }
    awaited
}

/// Assesses one shard of the eventual `pool`, and adds to `problems`.
pub(super) fn assess_shard(
    inputs: &Inputs<'_>,
    shard: &ShardInfo,
    pool: EventualPool,
    problems: &mut BTreeMap<Cause, Problem>,
) -> ShardHealth {
    let map = inputs.map;
    let mut replicas: Vec<_> = shard.replicas.iter().map(|info| assess_replica(inputs, shard.id, info)).collect();
    let in_phase = |phase| replicas.iter().filter(move |replica| replica.phase() == Some(phase));
    let serving = || in_phase(Phase::Established).filter(|r| matches!(r.problem, None | Some(Cause::DiskFull)));
    // A leaving replica stops before its successor serves. Its copy is still intact.
    let intact = in_phase(Phase::Established).chain(in_phase(Phase::Stopped)).filter(|r| r.problem.is_none()).count();
    let read_quorum = settings(map, shard.id.pool()).map(|setting| pool.read_quorum(setting, shard)).max();
    let wanted = inputs.wanted_replicas(shard.id);
    let is_sound = replicas.iter().all(|replica| replica.problem.is_none());
    let is_counted = |store| shard.uncounted_leaver().is_none_or(|leaver| leaver.store != store);
    let awaited = awaited_former_owners(inputs, shard, pool);
    let (mut state, cause) = match serving().filter(|replica| is_counted(replica.store)).count() {
        0 if replicas.iter().any(|it| it.problem == Some(Cause::Damaged)) => {
            (ShardState::Unavailable, Some(Cause::NoIntactReplica))
        }
        0 => (ShardState::Unavailable, Some(Cause::NoServingReplica)),
        count if count < read_quorum.unwrap_or(1).into() => (ShardState::Unavailable, Some(Cause::NoReadQuorum)),
        _ if !awaited.is_empty() => {
            let remedies = &mut problems.entry(Cause::NoReadQuorum).or_default().remedies;
            for NodeId(id) in awaited {
                let remedy = format!(
                    "The reads need the former owner n{id}. Start it or, if its data is gone, run `kvctl node remove \
                     --force {id}`."
                );
                remedies.extend(Some(remedy).filter(|remedy| !remedies.contains(remedy)));
            }
            (ShardState::Unavailable, Some(Cause::NoReadQuorum))
        }
        _ if serving().all(|replica| replica.problem.is_some()) => (ShardState::RefusingWrites, None),
        _ if intact < wanted.into() => (ShardState::UnderReplicated, is_sound.then_some(Cause::TooFewReplicas)),
        _ => (ShardState::Available, None),
    };
    if let Some(cause) = cause {
        problems.entry(cause).or_default().shards.insert(shard.id);
    }
    let uses_clocks = settings(map, shard.id.pool()).any(|setting| setting.resolve == Resolve::Lww);
    // A move or another replica's problem explains an old agreement.
    let should_agree = is_sound && shard.state != topology::ShardState::Moving;
    for replica in &mut replicas {
        let store = replica.store;
        let status = replica.eventual.as_ref();
        let skew_ms = status.map(|status| status.clock_skew_ms).filter(|&ms| uses_clocks && ms > CLOCK_SKEW_MS_MAX);
        if should_agree && status.and_then(|status| status.agreed_ms).is_some_and(|ms| ms > AGREED_MS_MAX) {
            replica.problem = Some(Cause::OutOfSync);
            state = state.max(ShardState::UnderReplicated);
        }
        replica.problem = replica.problem.or(skew_ms.map(|_| Cause::ClockSkew));
        let Some(cause) = replica.problem else { continue };
        let problem = problems.entry(cause).or_default();
        let is_first_of_store = problem.stores.insert(store);
        problem.shards.insert(shard.id);
        problem.details.extend(match cause {
            Cause::Damaged => {
                status.and_then(|s| s.damage.as_ref()).map(|d| format!("{store}, shard {}: {d}", shard.id))
            }
            Cause::ClockSkew if is_first_of_store => {
                skew_ms.map(|ms| format!("{store}: differs by {ms} ms from a peer"))
            }
            _ => None,
        });
    }
    ShardHealth { id: shard.id, state, is_eventual: true, is_forming: false, leader: None, replicas }
}

/// Finds the problem that the map or the replica's own store reveals.
fn assess_replica(inputs: &Inputs<'_>, shard: ShardId, info: &ReplicaInfo) -> ReplicaHealth {
    let status = replica_status(inputs.replies, shard, info);
    let outage = if inputs.map.is_lost(info) { Some(Cause::Lost) } else { inputs.outage(info.store) };
    let problem = outage.or(match (status, info.role) {
        (Some(status), _) if status.damage.is_some() => Some(Cause::Damaged),
        (Some(status), ReplicaRole::Staying) if status.phase != Phase::Established => Some(Cause::Rebuilding),
        (Some(_), ReplicaRole::Staying) if is_cut_off(inputs, shard, info.store) => Some(Cause::Disconnected),
        (None, ReplicaRole::Staying) => Some(Cause::Missing),
        _ => None,
    });
    let store = info.store;
    let role = info.role;
    ReplicaHealth { store, role, votes: false, lag_entries: None, eventual: status.cloned(), problem }
}

/// Returns whether `store` answers, but counts as dead or has a connection to no other running replica of `shard`.
/// If there is no such replica, those of the meta group take their place.
pub(super) fn is_cut_off(inputs: &Inputs<'_>, shard: ShardId, store: StoreId) -> bool {
    let Some(Ok(status)) = inputs.replies.get(&store) else { return false };
    let owners = inputs.map.shard(shard).into_iter().flat_map(ShardInfo::previous).map(|owner| owner.store);
    let mut running = owners.filter(|&other| other != store && inputs.outage(other).is_none()).peekable();
    // A store with an old map does not know which peers it lacks.
    let is_dead = inputs.map.node(store.node).is_some_and(|node| node.state == topology::NodeState::Dead);
    if running.peek().is_none() {
        return is_dead || (shard != ShardId::META && is_cut_off(inputs, ShardId::META, store));
    }
    is_dead || running.all(|other| status.unlinked_peers.contains(&other))
}

impl ReplicaHealth {
    /// Returns the phase of an eventual replica that has answered.
    pub fn phase(&self) -> Option<Phase> {
        self.eventual.as_ref().map(|status| status.phase)
    }
}

impl ShardHealth {
    /// Returns the reports of the eventual replicas that have answered.
    pub fn reports(&self) -> impl Iterator<Item = &ReplicaStatus> {
        self.replicas.iter().filter_map(|replica| replica.eventual.as_ref())
    }

    /// Returns the age of the oldest write that an established replica may lack, or `None` if that is unknown.
    pub fn agreed_ms(&self) -> Option<u64> {
        let established = self.reports().filter(|status| status.phase == Phase::Established);
        established.map(|status| status.agreed_ms).collect::<Option<Vec<u64>>>()?.into_iter().max()
    }
}

#[cfg(test)]
mod tests;
