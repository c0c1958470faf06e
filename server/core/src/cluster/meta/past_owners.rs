//! Keeps the earlier owners of each eventual shard in the map, until the present ones have all their writes.
//!
//! Quorums overlap with each recorded set. A member leaves its set once all owners have pulled from it. One that has
//! ceased to exist stays, because it stands for a copy that a quorum cannot see. Once no former owner exists, one more
//! pull between all owners ends the set.

use super::health::Reports;
use super::replicas::with_role;
use ringkv_wire::eventual::history::{OwnerHistory, PastOwners};
use ringkv_wire::ids::MemberId;
use ringkv_wire::protocol::Feature;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaInfo, ReplicaRole, ShardInfo};

/// Updates the histories in `next`, which follows the committed map `old` and has all its other changes.
pub(super) fn update(old: &ClusterMap, next: &mut ClusterMap, reports: &Reports) {
    let mut histories = std::mem::take(&mut next.owner_histories);
    for at in 0..next.shards.len() {
        let shard = &next.shards[at];
        let id = shard.id;
        // A deleted pool may have had the same ID.
        let created_epoch = next.eventual_pool(id).map(|pool| pool.created_epoch);
        let pool = old.eventual_pool(id).filter(|pool| Some(pool.created_epoch) == created_epoch);
        let Some((pool, before)) = pool.zip(old.shard(id)) else { continue };
        let mut history = histories.remove(&id).unwrap_or_default();
        let has_changed =
            next.has_feature(Feature::PastOwners) && record_change(&mut history, before, shard, pool.owners);
        // The operator of a recovery has given up the other owners.
        history
            .past
            .retain_mut(|past| with_role(shard, ReplicaRole::Survivor).is_none() && strike(past, shard, reports));
        let has_lost_last = mark_gone(&mut history, next, shard, reports);
        // Only the pulls under the new revision count.
        if has_changed || has_lost_last {
            next.shards[at].revision = next.epoch;
        }
        next.owner_histories.extend((history.stale_revision > 0).then_some((id, history)));
    }
}

/// Returns the owners that count toward R and W.
fn counted(shard: &ShardInfo) -> Vec<MemberId> {
    shard.counted_owners().map(ReplicaInfo::member).collect()
}

/// Adds the owners of `before` to `history` if those of `shard` differ. Returns whether they do.
fn record_change(history: &mut OwnerHistory, before: &ShardInfo, shard: &ShardInfo, pool_owners: u8) -> bool {
    let mut members = counted(before);
    let present = counted(shard);
    let handover = with_role(before, ReplicaRole::Leaving).zip(with_role(before, ReplicaRole::Joining));
    if let Some((leaver, successor)) = handover.filter(|(_, successor)| present.contains(&successor.member())) {
        let all = history.past.iter_mut().flat_map(|past| &mut past.members).chain(&mut members);
        all.filter(|member| **member == leaver.member()).for_each(|member| *member = successor.member());
    }
    if members.len() == present.len() && members.iter().all(|member| present.contains(member)) {
        return false;
    }
    history.stale_revision = before.revision;
    // An owner that leaves now may be the only one that has pulled from a deleted replica.
    history.past.iter_mut().for_each(|past| past.gone_revision = 0);
    let size = pool_owners.max(members.len() as u8);
    history.past.push(PastOwners { revision: before.revision, size, members, gone_revision: 0 });
    true
}

/// Removes the members whose writes all replicas of `shard` have. Returns whether `past` still matters.
fn strike(past: &mut PastOwners, shard: &ShardInfo, reports: &Reports) -> bool {
    let is_spread = |source: MemberId, after_revision: u64| {
        shard.replicas.iter().all(|replica| {
            let pulls = reports.stores.get(&replica.store).and_then(|record| record.report.pulls.as_ref());
            let report = pulls.into_iter().flatten().find(|it| it.shard == shard.id && it.replica == replica.id);
            report.is_some_and(|it| {
                it.sources.iter().any(|&(from, revision)| from == source && revision > after_revision)
            })
        })
    };
    past.members.retain(|&member| !is_spread(member, past.revision));
    let is_closed =
        past.gone_revision > 0 && shard.previous().all(|owner| is_spread(owner.member(), past.gone_revision));
    !past.members.is_empty() && !is_closed
}

/// Marks the sets that have former owners, none of which exists any more. Returns whether a mark is new.
///
/// A deleted replica may have passed its writes to an owner that has left since, so the later sets must qualify too.
fn mark_gone(history: &mut OwnerHistory, map: &ClusterMap, shard: &ShardInfo, reports: &Reports) -> bool {
    let is_gone = |&MemberId { store, replica }: &MemberId| {
        let report = reports.stores.get(&store).map(|record| &record.report).filter(|it| it.epoch >= shard.revision);
        let held = report.and_then(|report| report.pulls.as_ref());
        let is_deleted = held.is_some_and(|held| held.iter().all(|it| it.shard != shard.id || it.replica != replica));
        let is_node_gone = map.node(store.node).is_none() || map.is_expelled(store.node);
        is_deleted || is_node_gone || replica.0 < map.reset_epoch(store)
    };
    // A new revision would restart a move.
    if shard.replicas.iter().any(|replica| replica.role != ReplicaRole::Staying) {
        return false;
    }
    let mut has_new_mark = false;
    for past in history.past.iter_mut().rev() {
        let mut former = past.members.iter().filter(|&&member| shard.has_removed(member));
        if !former.clone().all(is_gone) {
            break;
        }
        if past.gone_revision == 0 && former.next().is_some() {
            past.gone_revision = map.epoch - 1;
            has_new_mark = true;
        }
    }
    has_new_mark
}
