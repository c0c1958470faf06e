//! The health assessment: a pure function of the cluster map and the stores' reports.
//!
//! A replica's own claim to lead proves nothing, because a deposed leader keeps its role until it learns of the next
//! term. A shard is therefore available only if the leader of its newest term is followed by a quorum of that
//! leader's Raft configuration. The map only says which replicas exist, and how many the shard should have.
//! An eventual shard has no leader, so its state follows from the replicas that serve.
//!
//! A shard that is splitting is assessed as its two children, to which clients already send their requests.

mod conditions;
mod disks;
pub(crate) mod eventual;
mod locks;
pub(crate) mod notes;
mod partitions;
mod reach;
mod stores;

use std::collections::{BTreeMap, BTreeSet};

use ringkv_wire::eventual::status::ReplicaStatus;
use ringkv_wire::ring::topology::{NodeInfo, ReplicaInfo, ReplicaRole, ShardInfo};
use ringkv_wire::store_status::{FollowerStatus, Role, ShardStatus};
use serde::Serialize;

use crate::text::names;
use crate::{ClusterMap, NodeId, Replies, ShardId, StoreId};
pub use eventual::undelivered;
pub use notes::{node_note, notes};
pub use reach::REACH_REMEDY;
pub use ringkv_wire::store_status::{Cause, Explanation};
use stores::Inputs;
pub use stores::{answers, store_problem};

/// A follower that has not answered its leader for this long is disconnected. It has missed dozens of heartbeats.
pub(crate) const SILENT_MS_MAX: u64 = 1_000;
/// A replica is far behind if it exceeds both this lag and [`LAG_MS_MAX`]. Either alone is ordinary: a busy shard
/// commits 1,000 entries during one slow fsync, and the first write to an idle shard advances log time by hours.
const LAG_ENTRIES_MAX: u64 = 1_000;
/// The difference in log time between the entries that the leader and a replica applied last.
pub(crate) const LAG_MS_MAX: u64 = 2_000;
/// A child of a split that has no leader for this long is stuck. Its stores need only one flush and one election.
pub const FORMING_MS_MAX: u64 = 5_000;

/// The state of a shard, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ShardState {
    /// The shard serves reads and writes, and has as many intact and up-to-date voters as its pool needs.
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
    /// Every data shard serves reads and writes, but a replica, a store or the meta group has a problem.
    Degraded = 1,
    /// Some shards cannot be assessed, because running nodes are [out of reach](Health::out_of_reach).
    Unknown = 2,
    /// A data shard is unavailable or refuses writes.
    Failing = 3,
}

/// The health of a cluster, which is part of a [`Survey`](crate::Survey).
#[derive(Debug, Default)]
pub struct Health {
    /// The meta group.
    pub meta: Option<ShardHealth>,
    /// Every data shard that clients use, in the order of the map.
    pub shards: Vec<ShardHealth>,
    /// The problems, grouped by cause.
    pub problems: BTreeMap<Cause, Problem>,
    /// The nodes that this machine cannot reach although the others see them running, if that explains all shards that
    /// count as unavailable.
    pub out_of_reach: BTreeSet<NodeId>,
    outages: BTreeMap<StoreId, Cause>,
}

/// The assessment of one shard.
#[derive(Debug)]
pub struct ShardHealth {
    /// The shard.
    pub id: ShardId,
    /// The shard's state.
    pub state: ShardState,
    /// Whether the shard is replicated without a leader.
    pub is_eventual: bool,
    /// Whether the shard is a child of a split that does not serve yet, and has the state of its working parent.
    pub is_forming: bool,
    /// The leader, if it answered and a majority follows it.
    pub leader: Option<StoreId>,
    /// Every replica, in the order of the map.
    pub replicas: Vec<ReplicaHealth>,
}

/// The assessment of one replica.
#[derive(Debug)]
pub struct ReplicaHealth {
    /// The replica's store.
    pub store: StoreId,
    /// The replica's part in a move.
    pub role: ReplicaRole,
    /// Whether the replica is a voter in its Raft group's newest known configuration, incoming or outgoing.
    pub votes: bool,
    /// Entries that the leader has committed and this replica has not applied. `None` without both reports.
    pub lag_entries: Option<u64>,
    /// The report of an eventual replica.
    pub eventual: Option<ReplicaStatus>,
    /// The replica's most serious problem.
    pub problem: Option<Cause>,
}

/// The stores and shards that one cause affects.
#[derive(Debug, Default)]
pub struct Problem {
    /// The stores. Empty if the cause concerns whole shards.
    pub stores: BTreeSet<StoreId>,
    /// The shards.
    pub shards: BTreeSet<ShardId>,
    /// The stores' own error messages.
    pub details: Vec<String>,
    /// The sentences that replace the general remedy of the cause.
    remedies: Vec<String>,
}

impl Problem {
    /// Returns what the operator can do about this problem, whose cause is `cause`.
    pub fn remedy(&self, cause: Cause) -> String {
        if self.remedies.is_empty() { cause.explain().remedy.to_owned() } else { self.remedies.join(" ") }
    }

    /// Names the first few affected stores or, if there are none, shards.
    pub fn places(&self) -> String {
        if self.stores.is_empty() { names(&self.shards) } else { names(&self.stores) }
    }
}

impl Health {
    /// Returns the state of the whole cluster.
    pub fn verdict(&self) -> Verdict {
        match self.shards.iter().map(|shard| shard.state).max() {
            _ if !self.out_of_reach.is_empty() => Verdict::Unknown,
            Some(ShardState::RefusingWrites | ShardState::Unavailable) => Verdict::Failing,
            _ if self.problems.is_empty() => Verdict::Healthy,
            _ => Verdict::Degraded,
        }
    }

    /// Returns whether this assessment needs no repetition, given the `earlier` one. A shard that fails in only one of
    /// them may be in the middle of a leadership transfer.
    pub(crate) fn is_confirmed_by(&self, earlier: Option<&Health>) -> bool {
        let failing = |health: &Health| -> BTreeSet<ShardId> {
            health.groups().filter(|shard| shard.state > ShardState::UnderReplicated).map(|shard| shard.id).collect()
        };
        self.verdict() == Verdict::Healthy || earlier.is_some_and(|earlier| failing(self).is_subset(&failing(earlier)))
    }

    /// Names each problem and where it is in one line, or returns `None` if the cluster is healthy.
    pub fn summary(&self) -> Option<String> {
        let problems = self.worst_first().map(|(cause, it)| format!("{} ({})", cause.explain().label, it.places()));
        (self.verdict() != Verdict::Healthy).then(|| Vec::from_iter(problems).join(", "))
    }

    /// Returns the problems in the order of the worst state of their shards, and then of their causes.
    pub fn worst_first(&self) -> impl Iterator<Item = (&Cause, &Problem)> {
        let mut problems = Vec::from_iter(&self.problems);
        problems.sort_by_cached_key(|(_, problem)| {
            let affected = self.shards.iter().filter(|shard| problem.shards.contains(&shard.id));
            std::cmp::Reverse(affected.map(|shard| shard.state).fold(ShardState::UnderReplicated, Ord::max))
        });
        problems.into_iter()
    }

    /// Returns the problem that affects all replicas of `store`, if there is one.
    pub fn store_problem(&self, store: StoreId) -> Option<Cause> {
        self.outages.get(&store).copied()
    }

    /// Returns the meta group and the data shards.
    pub fn groups(&self) -> impl Iterator<Item = &ShardHealth> {
        self.meta.iter().chain(&self.shards)
    }

    /// Reports those of the forming shards as unavailable for which `is_stuck` holds. One set of reports cannot tell.
    pub fn mark_stuck(&mut self, is_stuck: impl Fn(ShardId) -> bool) {
        for shard in self.shards.iter_mut().filter(|shard| shard.is_forming && is_stuck(shard.id)) {
            shard.state = ShardState::Unavailable;
            self.problems.entry(Cause::SplitStuck).or_default().shards.insert(shard.id);
        }
    }

    /// Returns the data shards that are in `state`.
    pub fn shards_in(&self, state: ShardState) -> impl Iterator<Item = ShardId> {
        self.shards.iter().filter(move |shard| shard.state == state).map(|shard| shard.id)
    }
}

/// Assesses every shard and store of `map`. A store that is missing from `replies` counts as not answering.
pub(crate) fn assess(map: &ClusterMap, replies: &Replies) -> Health {
    let mut problems: BTreeMap<Cause, Problem> = BTreeMap::new();
    let inputs = Inputs::new(map, replies);
    let nodes = map.nodes.iter().filter(|node| answers(node, replies) || map.replica_count(node.id) > 0);
    for store in nodes.flat_map(NodeInfo::store_ids) {
        if let Some(cause) = inputs.outage(store) {
            let problem = problems.entry(cause).or_default();
            problem.stores.insert(store);
            let detail = replies.get(&store).and_then(|reply| match reply {
                Ok(status) => status.failed.clone(),
                Err(error) => Some(error.to_string()),
            });
            problem.details.extend(detail.map(|detail| format!("{store}: {detail}")));
        }
    }
    let parent = |shard: &ShardInfo| map.shard(map.parent_of(shard.id)?);
    let groups = map.serving_shards().map(|shard| match (map.eventual_pool(shard.id), parent(shard)) {
        (Some(pool), _) => eventual::assess_shard(&inputs, shard, pool, &mut problems),
        (None, Some(parent)) => assess_child(&inputs, shard, parent, &mut problems),
        (None, None) => assess_shard(&inputs, shard, &mut problems),
    });
    let (mut meta, shards): (Vec<_>, _) = groups.partition(|shard| shard.id == ShardId::META);
    // Many shards may name the same silent leader.
    for problem in problems.values_mut() {
        let mut seen = BTreeSet::new();
        problem.details.retain(|detail| seen.insert(detail.clone()));
    }
    let mut health = Health { meta: meta.pop(), shards, problems, outages: inputs.outages, ..Health::default() };
    conditions::add(map, replies, &mut health);
    // A new leader that cannot commit serves no reads either (Raft §8).
    for shard in health.shards.iter_mut().filter(|shard| shard.state == ShardState::RefusingWrites) {
        let store = shard.leader.and_then(|leader| replies.get(&leader)?.as_ref().ok());
        if store.is_some_and(|store| store.shards.iter().any(|it| it.shard == shard.id && it.awaits_first_commit)) {
            shard.state = ShardState::Unavailable;
        }
    }
    disks::add(map, replies, &mut health);
    partitions::add(replies, &mut health);
    locks::add(replies, &mut health);
    health
}

/// Assesses a shard whose parent is still splitting. The child's replicas start empty and without a leader, which is no
/// fault, so the parent's assessment stands in until the child's own is as good.
fn assess_child(
    inputs: &Inputs<'_>,
    child: &ShardInfo,
    parent: &ShardInfo,
    problems: &mut BTreeMap<Cause, Problem>,
) -> ShardHealth {
    let [own, inherited] = [child, parent].map(|shard| assess_shard(inputs, shard, &mut BTreeMap::new()));
    let serves = own.state != ShardState::Unavailable;
    if serves && own.state <= inherited.state {
        return assess_shard(inputs, child, problems);
    }
    let inherited = assess_shard(inputs, parent, problems);
    // A parent that refuses writes cannot commit the split.
    if !serves && inherited.state > ShardState::UnderReplicated {
        problems.entry(Cause::SplitStuck).or_default().shards.insert(child.id);
        return ShardHealth { id: child.id, state: ShardState::Unavailable, leader: None, ..inherited };
    }
    ShardHealth { id: child.id, is_forming: !serves, leader: own.leader, ..inherited }
}

fn assess_shard(inputs: &Inputs<'_>, shard: &ShardInfo, problems: &mut BTreeMap<Cause, Problem>) -> ShardHealth {
    let replicas: Vec<_> = shard.replicas.iter().map(|info| Replica::find(inputs, shard, info)).collect();
    let claims = replicas.iter().filter_map(|replica| Some(Leader { replica, status: replica.running()? }));
    let claimant = claims.filter(|claim| claim.status.role == Role::Leader).max_by_key(|claim| claim.status.term);
    let leader = claimant.filter(|leader| is_quorum(leader.status, &replicas, |r| leader.is_followed_by(r)));
    let configured = replicas.iter().filter_map(Replica::running).filter(|status| !status.voters.is_empty());
    let config = claimant.map(|claim| claim.status).or(configured.max_by_key(|status| (status.term, status.last)));

    let (state, mut cause) = match (leader, claimant, config) {
        (Some(leader), ..) => serving_state(leader, &replicas),
        (_, None, Some(config)) if is_quorum(config, &replicas, |replica| replica.running().is_some()) => {
            (ShardState::Unavailable, Some(Cause::NoLeader))
        }
        _ => (ShardState::Unavailable, Some(Cause::NoQuorum)),
    };
    let store = leader.map(|leader| leader.replica.id);
    let mut health =
        ShardHealth { id: shard.id, state, is_eventual: false, is_forming: false, leader: store, replicas: Vec::new() };
    let mut intact_voters = 0;
    for replica in &replicas {
        // A replica that a move is still filling, or has taken out of the group, is expected to be absent or behind.
        let votes = config.is_some_and(|config| replica.is_voter(config) || replica.is_outgoing(config));
        let link_problem = || match leader {
            Some(leader) => leader.replication_problem(replica),
            None => eventual::is_cut_off(inputs, shard.id, replica.id).then_some(Cause::Disconnected),
        };
        let cause = match votes || replica.role == ReplicaRole::Staying {
            true => replica.own_problem().or_else(link_problem),
            false => replica.outage,
        };
        intact_voters += usize::from(votes && cause.is_none());
        if let Some(cause) = cause {
            let problem = problems.entry(cause).or_default();
            problem.stores.insert(replica.id);
            problem.shards.insert(shard.id);
            let detail = replica.status.and_then(|status| status.corruption.as_ref());
            problem.details.extend(detail.map(|detail| format!("{}, shard {}: {detail}", replica.id, shard.id)));
        }
        let lag_entries = leader.and_then(|leader| leader.lag_entries(replica));
        let store = replica.id;
        let role = replica.role;
        health.replicas.push(ReplicaHealth { store, role, votes, lag_entries, eventual: None, problem: cause });
    }
    let wanted = inputs.wanted_replicas(shard.id);
    if state == ShardState::Available && intact_voters < wanted.into() {
        health.state = ShardState::UnderReplicated;
        cause = health.replicas.iter().all(|replica| replica.problem.is_none()).then_some(Cause::TooFewReplicas);
    }
    if shard.id == ShardId::META && state > ShardState::UnderReplicated {
        cause = Some(Cause::NoMetaQuorum);
    }
    if let Some(cause) = cause {
        let problem = problems.entry(cause).or_default();
        problem.shards.insert(shard.id);
        problem.details.extend(silent_leader(&replicas));
    }
    health
}

/// Describes a leader that the running replicas follow, but that has not answered.
fn silent_leader(replicas: &[Replica<'_>]) -> Option<String> {
    let named = replicas.iter().filter_map(Replica::running).find_map(|status| status.leader)?;
    let is_silent = replicas.iter().any(|it| it.id == named && it.outage == Some(Cause::NoAnswer));
    is_silent.then(|| format!("the other replicas follow {named}, so it may be unreachable only from this machine"))
}

/// Returns whether the replicas that satisfy `counts` are a quorum of the configuration that `config` reports. A joint
/// configuration needs a majority of both voter sets.
fn is_quorum(config: &ShardStatus, replicas: &[Replica<'_>], counts: impl Fn(&Replica<'_>) -> bool) -> bool {
    let counted = || replicas.iter().filter(|replica| counts(replica));
    let incoming = counted().filter(|replica| replica.is_voter(config)).count();
    let outgoing = counted().filter(|replica| replica.is_outgoing(config)).count();
    incoming > config.voters.len() / 2 && (config.outgoing.is_empty() || outgoing > config.outgoing.len() / 2)
}

/// Returns the state of a shard whose leader has a quorum, and the cause if no single replica explains that state.
fn serving_state(leader: Leader<'_>, replicas: &[Replica<'_>]) -> (ShardState, Option<Cause>) {
    let is_corrupt = |replica: &Replica<'_>| replica.status.is_some_and(|status| status.corruption.is_some());
    let votes = |replica: &Replica<'_>| replica.is_voter(leader.status) || replica.is_outgoing(leader.status);
    let can_append = |replica: &Replica<'_>| leader.is_followed_by(replica) && !replica.is_disk_full();
    if replicas.iter().filter(|replica| votes(replica) && leader.is_followed_by(replica)).all(is_corrupt) {
        (ShardState::Unavailable, Some(Cause::NoIntactReplica))
    } else if leader.status.rebuilding {
        (ShardState::Unavailable, None)
    } else if leader.status.shard == ShardId::META {
        // Commands may use the reserve of a full disk.
        (ShardState::Available, None)
    } else if leader.replica.is_disk_full() || !is_quorum(leader.status, replicas, can_append) {
        (ShardState::RefusingWrites, None)
    } else {
        (ShardState::Available, None)
    }
}

/// One replica in the map, with the reports that concern it.
struct Replica<'a> {
    id: StoreId,
    role: ReplicaRole,
    /// Whether the map also lists a lost replica on the same store. The reports name both alike.
    replaces_lost: bool,
    /// The loss of the replica, or the problem of its whole store.
    outage: Option<Cause>,
    /// `None` if the store did not answer, or does not host the replica.
    status: Option<&'a ShardStatus>,
}

impl<'a> Replica<'a> {
    fn find(inputs: &Inputs<'a>, shard: &ShardInfo, info: &ReplicaInfo) -> Replica<'a> {
        let id = info.store;
        let reply = inputs.replies.get(&id);
        let hosted = reply.into_iter().flatten().flat_map(|store| &store.shards);
        let mut hosted = hosted.filter(|status| status.shard == shard.id && status.replica == info.id);
        let mut conditions = reply.into_iter().flatten().flat_map(|store| &store.conditions);
        let diverged = conditions.find(|it| it.cause == Cause::Diverged && it.shards.contains(&shard.id));
        let of_store = diverged.map(|condition| condition.cause).or_else(|| inputs.outage(id));
        Replica {
            id,
            role: info.role,
            replaces_lost: shard.replicas.iter().any(|other| other.store == id && other.id < info.id),
            outage: if inputs.map.is_lost(info) { Some(Cause::Lost) } else { of_store },
            status: hosted.next(),
        }
    }

    /// Returns the replica's report if the replica takes part in Raft. A full disk does not prevent that.
    fn running(&self) -> Option<&'a ShardStatus> {
        self.status.filter(|_| matches!(self.outage, None | Some(Cause::DiskFull)))
    }

    fn is_disk_full(&self) -> bool {
        self.outage == Some(Cause::DiskFull)
    }

    /// Returns whether the replica is in the incoming voter set of `config`.
    fn is_voter(&self, config: &ShardStatus) -> bool {
        // Until a replacement on the same store has caught up, the voter of that name is the lost replica.
        let is_promoted = || self.status.is_some_and(|own| !own.voters.is_empty());
        let is_namesake = self.replaces_lost && (config.learners.contains(&self.id) || !is_promoted());
        config.voters.contains(&self.id) && !is_namesake
    }

    /// Returns whether the replica is in the outgoing voter set of `config`.
    fn is_outgoing(&self, config: &ShardStatus) -> bool {
        config.outgoing.contains(&self.id) && !self.replaces_lost
    }

    /// Returns the problem that the map or the replica's own store reveals.
    fn own_problem(&self) -> Option<Cause> {
        self.outage.or(match self.status {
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
        self.status.followers.iter().filter(|view| view.store == replica.id).min_by_key(|view| view.silent_ms)
    }

    /// Returns whether `replica` follows this leader. If the replica's store did not answer, the leader's view
    /// decides, because the store may be unreachable only from here.
    fn is_followed_by(&self, replica: &Replica<'_>) -> bool {
        let has_contact = self.view_of(replica).is_some_and(|view| view.silent_ms <= SILENT_MS_MAX);
        let is_silent = matches!(replica.outage, Some(Cause::NoAnswer | Cause::Dead));
        let agrees = is_silent || replica.running().is_some_and(|own| own.term <= self.status.term);
        std::ptr::eq(replica, self.replica) || (has_contact && agrees)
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
            Some(if own.role == Role::Leader { Cause::StaleLeader } else { Cause::Disconnected })
        } else if self.view_of(replica).is_some_and(|view| view.needs_snapshot) {
            Some(Cause::Rebuilding)
        } else {
            is_far_behind.then_some(Cause::Behind)
        }
    }
}

#[cfg(test)]
mod tests;
