//! Adds the conditions that the stores report to the assessment. They show what one set of reports cannot: a lack of
//! progress over time.

use std::collections::{BTreeMap, BTreeSet};

use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::store_status::Condition;

use super::{Cause, Health, ReplicaHealth, ShardHealth, ShardState};
use crate::{NodeId, Replies, ShardId, StoreId};

pub(super) fn add(map: &ClusterMap, replies: &Replies, health: &mut Health) {
    let statuses = replies.iter().filter_map(|(&store, reply)| Some((store, reply.as_ref().ok()?)));
    let mut all: Vec<_> =
        statuses.clone().flat_map(|(store, it)| it.conditions.iter().map(move |it| (store, it))).collect();
    // Other fields of a report show these without delay, and with their errors.
    all.retain(|(_, it)| {
        !matches!(it.cause, Cause::Failed | Cause::AwaitingReset | Cause::DiskFull | Cause::Corrupt | Cause::Damaged)
    });
    all.sort_by_key(|(_, condition)| condition.cause);
    let mut stalled: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
    for (store, condition) in all.iter().filter(|(_, it)| it.cause == Cause::LinkStalled) {
        for (a, b) in condition.peer.into_iter().flat_map(|peer| [(store.node, peer.node), (peer.node, store.node)]) {
            stalled.entry(a).or_default().insert(b);
        }
    }
    // A node that does not answer explains its stalled links by itself.
    let answering = BTreeSet::from_iter(statuses.map(|(store, _)| store.node));
    let count_stalled = |end: &StoreId| stalled[&end.node].intersection(&answering).count();
    let mut groups = Vec::from_iter(health.meta.iter_mut().chain(&mut health.shards));
    let hosted = if all.is_empty() { BTreeMap::new() } else { shards_by_store(&groups) };
    for (store, condition @ &Condition { cause, peer, ref shards, age_ms }) in all {
        let subjects: Vec<StoreId> = match (cause, peer) {
            // Both ends report a stalled link. The fault is at the node that has more of them, or no other link.
            (Cause::LinkStalled, Some(peer)) => {
                let most = count_stalled(&store).max(count_stalled(&peer));
                let is_isolated = |end: &StoreId| {
                    let is_unreached = |node| node == end.node || stalled[&end.node].contains(&node);
                    let is_alone = |&id| map.shard(id).is_some_and(|it| it.stores().all(|it| is_unreached(it.node)));
                    hosted.get(end).is_some_and(|shards| shards.iter().all(is_alone))
                };
                [store, peer].into_iter().filter(|end| count_stalled(end) == most || is_isolated(end)).collect()
            }
            (Cause::NoSpace | Cause::CommitStalled | Cause::Mismatch, _) => Vec::new(),
            _ => vec![peer.unwrap_or(store)],
        };
        // The advice to wait would be wrong for a replica whose disk keeps it behind.
        let explains = |other| health.problems.get(other).is_some_and(|it| it.stores.contains(&peer.unwrap_or(store)));
        if cause == Cause::Behind && [Cause::DiskFull, Cause::DiskStalled].iter().any(explains) {
            continue;
        }
        let problem = health.problems.entry(cause).or_default();
        problem.stores.extend(&subjects);
        let about = peer.map(|peer| format!(" about {peer}")).unwrap_or_default();
        problem.details.push(match (cause, replies.get(&store)) {
            (Cause::LostWrites, _) => format!("node {} keeps them in store-{:04}.diverged", store.node, store.store),
            (Cause::ClockJump, Some(Ok(status))) => {
                let step =
                    std::time::Duration::from_secs(status.clock_step_ms.unsigned_abs().saturating_add(500) / 1_000);
                let direction = if status.clock_step_ms < 0 { "behind" } else { "ahead" };
                format!("the system clock of {store} is {} {direction}", humantime::format_duration(step))
            }
            _ => format!("{store} has reported this{about} for {} s", age_ms / 1_000),
        });
        let of_subjects = subjects.iter().filter_map(|store| hosted.get(store)).flatten();
        for id in shards.iter().chain(of_subjects.filter(|_| shards.is_empty())) {
            if let Ok(at) = groups.binary_search_by_key(id, |shard| shard.id) {
                problem.shards.insert(*id);
                degrade(groups[at], condition.cause, &subjects);
            }
        }
    }
    if health.meta.as_ref().is_some_and(|meta| meta.state > ShardState::UnderReplicated) {
        health.problems.entry(Cause::NoMetaQuorum).or_default().shards.insert(ShardId::META);
    }
}

fn shards_by_store(groups: &[&mut ShardHealth]) -> BTreeMap<StoreId, Vec<ShardId>> {
    let mut hosted: BTreeMap<StoreId, Vec<ShardId>> = BTreeMap::new();
    for shard in groups {
        shard.replicas.iter().for_each(|replica| hosted.entry(replica.store).or_default().push(shard.id));
    }
    hosted
}

/// Applies a condition of `stores` to the state of `shard`. A slow replica still counts as a copy.
fn degrade(shard: &mut ShardHealth, cause: Cause, stores: &[StoreId]) {
    if matches!(
        cause,
        Cause::SlowCpu
            | Cause::SlowDisk
            | Cause::SlowNetwork
            | Cause::CpuOverload
            | Cause::DiskOverload
            | Cause::MemoryOverload
            | Cause::NetworkOverload
            | Cause::TooManyClients
            | Cause::Unreliable
            | Cause::NoSpace
            | Cause::ClockJump
            | Cause::Conflict
            | Cause::LostWrites
    ) {
        return;
    }
    if cause == Cause::Mismatch {
        return shard.state = ShardState::Unavailable;
    }
    for replica in shard.replicas.iter_mut().filter(|replica| stores.contains(&replica.store)) {
        replica.problem.get_or_insert(cause);
    }
    let cannot_write = |it: &ReplicaHealth| matches!(it.problem, Some(Cause::FlushStalled | Cause::ApplyStalled));
    let is_blocked = match shard.leader {
        Some(leader) => shard.replicas.iter().any(|replica| replica.store == leader && cannot_write(replica)),
        None => shard.replicas.iter().all(|it| cannot_write(it) || it.problem == Some(Cause::DiskStalled)),
    };
    let voters = || shard.replicas.iter().filter(|it| it.votes && !shard.is_eventual);
    let has_hung_majority = 2 * voters().filter(|it| it.problem == Some(Cause::DiskStalled)).count() > voters().count();
    let is_refusing = is_blocked || has_hung_majority || cause == Cause::CommitStalled;
    shard.state = shard.state.max(if is_refusing { ShardState::RefusingWrites } else { ShardState::UnderReplicated });
}
