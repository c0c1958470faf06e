//! The health assessment: a pure function of the cluster map and the stores' reports.
//!
//! A replica's own claim to lead proves nothing, because a deposed leader keeps its role until it learns of the next
//! term. A shard is therefore available only if a majority of its replicas follows the leader of its newest term.

use std::collections::{BTreeMap, BTreeSet};

use ringkv::{ClusterMap, ShardId, StoreId};
use ringkv_wire::ring::topology::ShardInfo;
use serde::Serialize;

use super::cause::Cause;
use super::{FollowerStatus, Replies, ShardStatus, StoreStatus, stores};

/// A follower that has not answered its leader for this long is disconnected. It has missed dozens of heartbeats.
const SILENT_MS_MAX: u64 = 1_000;
/// A replica is far behind if it exceeds both this lag and [`LAG_MS_MAX`]. Either alone is ordinary: a busy shard
/// commits 1,000 entries during one slow fsync, and the first write to an idle shard advances log time by hours.
const LAG_ENTRIES_MAX: u64 = 1_000;
/// The difference in log time between the entries that the leader and a replica applied last.
const LAG_MS_MAX: u64 = 2_000;

/// The state of a shard, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ShardState {
    /// The shard serves reads and writes, and all of its replicas are intact and up to date.
    Available,
    /// The shard serves reads and writes, but tolerates fewer failures than it should.
    UnderReplicated,
    /// The shard serves only reads.
    RefusingWrites,
    /// Some or all of the shard's keys cannot be read.
    Unavailable,
}

/// The state of the whole cluster. The discriminant is the exit code of `kvctl status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// There is no problem.
    Healthy = 0,
    /// Every shard serves reads and writes, but a replica or a store has a problem.
    Degraded = 1,
    /// A shard is unavailable or refuses writes.
    Failing = 3,
}

/// The result of [`assess`].
#[derive(Debug)]
pub struct Health {
    /// Every shard, in the order of the map.
    pub shards: Vec<ShardHealth>,
    /// The problems, grouped by cause.
    pub problems: BTreeMap<Cause, Problem>,
}

/// The assessment of one shard.
#[derive(Debug)]
pub struct ShardHealth {
    pub id: ShardId,
    pub state: ShardState,
    /// The leader, if it answered and a majority follows it.
    pub leader: Option<StoreId>,
    /// Every replica, in the order of the map.
    pub replicas: Vec<ReplicaHealth>,
}

/// The assessment of one replica.
#[derive(Debug)]
pub struct ReplicaHealth {
    pub store: StoreId,
    /// Entries that the leader has committed and this replica has not applied. `None` without both reports.
    pub lag_entries: Option<u64>,
    /// The replica's most serious problem.
    pub problem: Option<Cause>,
}

/// The stores and shards that one cause affects.
#[derive(Debug, Default)]
pub struct Problem {
    pub stores: BTreeSet<StoreId>,
    pub shards: BTreeSet<ShardId>,
    /// The stores' own error messages.
    pub details: Vec<String>,
}

impl Health {
    /// Returns the state of the whole cluster.
    pub fn verdict(&self) -> Verdict {
        match self.shards.iter().map(|shard| shard.state).max() {
            Some(ShardState::RefusingWrites | ShardState::Unavailable) => Verdict::Failing,
            _ if self.problems.is_empty() => Verdict::Healthy,
            _ => Verdict::Degraded,
        }
    }

    /// Returns the shards that are in `state`.
    pub fn shards_in(&self, state: ShardState) -> impl Iterator<Item = ShardId> {
        self.shards.iter().filter(move |shard| shard.state == state).map(|shard| shard.id)
    }
}

/// Assesses every shard and store of `map`. A store that is missing from `replies` counts as not answering.
pub fn assess(map: &ClusterMap, replies: &Replies) -> Health {
    let mut problems: BTreeMap<Cause, Problem> = BTreeMap::new();
    let settings = format!("{:016x}", map.settings_digest());
    for store in stores(map) {
        let status = replies.get(&store).and_then(|reply| reply.as_ref().ok());
        if status.is_some_and(|status| status.settings != settings) {
            problems.entry(Cause::OtherSettings).or_default().stores.insert(store);
        }
        if let Some(cause) = store_problem(status) {
            let problem = problems.entry(cause).or_default();
            problem.stores.insert(store);
            let detail = replies.get(&store).and_then(|reply| reply.as_ref().map_or_else(Some, |s| s.failed.as_ref()));
            problem.details.extend(detail.map(|detail| format!("{store}: {detail}")));
        }
    }
    let shards = map.shards.iter().map(|shard| assess_shard(shard, replies, &mut problems)).collect();
    Health { shards, problems }
}

/// Returns the problem that affects all replicas of a store, if there is one.
pub fn store_problem(status: Option<&StoreStatus>) -> Option<Cause> {
    match status {
        None => Some(Cause::NoAnswer),
        Some(status) if status.failed.is_some() => Some(Cause::Failed),
        Some(status) if !status.admitted => Some(Cause::NotAdmitted),
        Some(status) => status.disk_full.then_some(Cause::DiskFull),
    }
}

fn assess_shard(shard: &ShardInfo, replies: &Replies, problems: &mut BTreeMap<Cause, Problem>) -> ShardHealth {
    let name = shard.id.to_string();
    let replicas: Vec<Replica<'_>> = shard.replicas.iter().map(|&store| Replica::find(store, &name, replies)).collect();
    let majority = replicas.len() / 2 + 1;
    let claims = replicas.iter().filter_map(|replica| Some(Leader { replica, status: replica.running()? }));
    let claimant = claims.filter(|claim| claim.status.role == "leader").max_by_key(|claim| claim.status.term);
    let leader = claimant.filter(|leader| replicas.iter().filter(|r| leader.is_followed_by(r)).count() >= majority);

    let (state, cause) = match leader {
        Some(leader) => serving_state(leader, &replicas, majority),
        None if claimant.is_some() => (ShardState::Unavailable, Some(Cause::NoQuorum)),
        None if replicas.iter().filter_map(Replica::running).count() < majority => {
            (ShardState::Unavailable, Some(Cause::NoQuorum))
        }
        None => (ShardState::Unavailable, Some(Cause::NoLeader)),
    };
    if let Some(cause) = cause {
        problems.entry(cause).or_default().shards.insert(shard.id);
    }
    let mut health = ShardHealth { id: shard.id, state, leader: leader.map(|l| l.replica.id), replicas: Vec::new() };
    for replica in &replicas {
        let cause = replica.own_problem().or_else(|| leader?.replication_problem(replica));
        if let Some(cause) = cause {
            health.state = health.state.max(ShardState::UnderReplicated);
            let problem = problems.entry(cause).or_default();
            problem.stores.insert(replica.id);
            problem.shards.insert(shard.id);
            let detail = replica.status.and_then(|status| status.corruption.as_ref());
            problem.details.extend(detail.map(|detail| format!("{}, shard {name}: {detail}", replica.id)));
        }
        let lag_entries = leader.and_then(|leader| leader.lag_entries(replica));
        health.replicas.push(ReplicaHealth { store: replica.id, lag_entries, problem: cause });
    }
    health
}

/// Returns the state of a shard whose leader has a quorum, and the cause if no single replica explains that state.
fn serving_state(leader: Leader<'_>, replicas: &[Replica<'_>], majority: usize) -> (ShardState, Option<Cause>) {
    let is_corrupt = |replica: &Replica<'_>| replica.status.is_some_and(|status| status.corruption.is_some());
    let followers = || replicas.iter().filter(|replica| leader.is_followed_by(replica));
    if followers().all(is_corrupt) {
        (ShardState::Unavailable, Some(Cause::NoIntactReplica))
    } else if leader.status.rebuilding {
        (ShardState::Unavailable, None)
    } else if leader.replica.is_disk_full() || followers().filter(|replica| !replica.is_disk_full()).count() < majority
    {
        (ShardState::RefusingWrites, None)
    } else {
        (ShardState::Available, None)
    }
}

/// One replica in the map, with the reports that concern it.
struct Replica<'a> {
    id: StoreId,
    /// `None` if the store did not answer.
    store: Option<&'a StoreStatus>,
    /// `None` if the store did not answer, or does not host the shard.
    status: Option<&'a ShardStatus>,
}

impl<'a> Replica<'a> {
    fn find(id: StoreId, shard: &str, replies: &'a Replies) -> Replica<'a> {
        let store = replies.get(&id).and_then(|reply| reply.as_ref().ok());
        Replica { id, store, status: store.and_then(|store| store.shards.iter().find(|status| status.shard == shard)) }
    }

    /// Returns the replica's report if the replica takes part in Raft. A full disk does not prevent that.
    fn running(&self) -> Option<&'a ShardStatus> {
        self.status.filter(|_| matches!(store_problem(self.store), None | Some(Cause::DiskFull)))
    }

    fn is_disk_full(&self) -> bool {
        self.store.is_some_and(|store| store.disk_full)
    }

    /// Returns the problem that the replica's own store reveals.
    fn own_problem(&self) -> Option<Cause> {
        store_problem(self.store).or(match self.status {
            None => Some(Cause::Missing),
            Some(status) if status.corruption.is_some() => Some(Cause::Corrupt),
            Some(status) => status.rebuilding.then_some(Cause::Rebuilding),
        })
    }
}

/// A replica that claims to lead.
#[derive(Clone, Copy)]
struct Leader<'a> {
    replica: &'a Replica<'a>,
    status: &'a ShardStatus,
}

impl Leader<'_> {
    fn view_of(&self, replica: &Replica<'_>) -> Option<&FollowerStatus> {
        let name = replica.id.to_string();
        self.status.followers.iter().find(|follower| follower.store == name)
    }

    /// Returns whether `replica` counts toward the leader's quorum. If the replica's store did not answer, the leader's
    /// view decides, because the store may be unreachable only from here.
    fn is_followed_by(&self, replica: &Replica<'_>) -> bool {
        let has_contact = self.view_of(replica).is_some_and(|view| view.silent_ms <= SILENT_MS_MAX);
        let agrees = replica.store.is_none() || replica.running().is_some_and(|own| own.term <= self.status.term);
        replica.id == self.replica.id || (has_contact && agrees)
    }

    /// Returns the entries that `replica` has yet to receive, plus those that it has yet to apply.
    ///
    /// The stores write their reports at different times, so the difference between the leader's commit index and the
    /// replica's applied index would also count the entries committed in between.
    fn lag_entries(&self, replica: &Replica<'_>) -> Option<u64> {
        let own = replica.status?;
        let held = self.view_of(replica).map_or(0, |view| view.matched).max(own.commit);
        Some(self.status.commit.saturating_sub(held).saturating_add(own.commit.saturating_sub(own.applied)))
    }

    /// Returns the problem that a comparison of `replica` with the leader reveals.
    fn replication_problem(&self, replica: &Replica<'_>) -> Option<Cause> {
        let own = replica.status?;
        let lag_ms = self.status.log_time_ms.saturating_sub(own.log_time_ms);
        let is_far_behind = self.lag_entries(replica)? > LAG_ENTRIES_MAX && lag_ms > LAG_MS_MAX;
        if !self.is_followed_by(replica) {
            Some(if own.role == "leader" { Cause::StaleLeader } else { Cause::Disconnected })
        } else if self.view_of(replica).is_some_and(|view| view.needs_snapshot) {
            Some(Cause::Rebuilding)
        } else {
            is_far_behind.then_some(Cause::Behind)
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
