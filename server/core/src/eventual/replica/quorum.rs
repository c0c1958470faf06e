//! Admits client requests, sizes their quorums, and counts the owners that have answered.
//!
//! Two quorums overlap if each leaves out fewer replicas than the other has. A read and a strict write obey this rule
//! for the present owners, and for each earlier set of them in the map. A member of an earlier set is not left out if
//! the coordinator has pulled from it since: the coordinator has its writes, and it completes no quorum of that set.

use super::Replica;
use crate::eventual::step::Step;
use crate::link_health::LinkHealth;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::eventual::object::ObjectKey;
use ringkv_wire::eventual::peer::HINT_HOLDER;
use ringkv_wire::eventual::request::{Operations, Request};
use ringkv_wire::ids::MemberId;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole};
use ringkv_wire::status::Status;

/// Delay before a request is sent again to an owner that has not answered, ns. Its reply may have been lost.
const RESEND_NS: u64 = 500_000_000;
/// Delay before a request is sent again to an owner that has refused it, ns.
const REFUSED_NS: u64 = 100_000_000;

/// The R or W of one request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quorum {
    /// The number that the request or its keyspace names. `None` is a majority.
    pub wanted: Option<u8>,
    /// The number of replicas that must answer.
    pub size: u8,
}

/// Another owner, as one request sees it.
#[derive(Debug)]
pub(super) struct Target {
    pub member: MemberId,
    pub role: ReplicaRole,
    /// Time of the next send, boot ns.
    pub due_ns: u64,
    /// Whether the owner's reply counts toward R or W.
    pub has_counted: bool,
}

impl Target {
    /// Returns whether to send the request now, and if so schedules the next attempt.
    pub fn take_due<T>(&mut self, cx: &Step<'_, T>) -> bool {
        // No request waits for an owner behind a suspect link, but its reply may be the only way to a quorum.
        let may_arrive = || cx.peers.health(self.member.store) != LinkHealth::Down;
        let is_due = !self.has_counted && cx.now.boot_ns >= self.due_ns && may_arrive();
        if is_due {
            self.due_ns = cx.now.boot_ns + RESEND_NS;
        }
        is_due
    }

    pub fn on_refused<T>(&mut self, cx: &Step<'_, T>) {
        self.due_ns = cx.now.boot_ns + REFUSED_NS;
    }
}

/// Counts the replicas with these roles. The two replicas of a move count as one, because only one of them remains.
pub(super) fn count(roles: impl Iterator<Item = ReplicaRole>) -> u8 {
    let mut staying = 0u8;
    let mut has_moving = false;
    for role in roles {
        staying = staying.saturating_add((role == ReplicaRole::Staying).into());
        has_moving |= role != ReplicaRole::Staying;
    }
    staying.saturating_add(has_moving.into())
}

impl<T> Replica<T> {
    /// Returns `Ok` if the replica coordinates requests and counts toward R and W.
    pub(super) fn check_serving(&self) -> Result<(), Status> {
        match self.state().phase {
            Phase::Stopped => Err(Status::Moved),
            _ if !self.is_listed() => Err(Status::Moved),
            Phase::Established if self.membership.is_counted && !self.has_untrusted_state() => Ok(()),
            _ => Err(Status::Starting),
        }
    }

    /// Returns whether the [bytes of a key](ObjectKey::as_bytes) lie in the shard's hash range.
    pub fn owns(&self, key: &[u8]) -> bool {
        self.merkle.offset_of(key).is_some()
    }

    /// Validates a request for `keys`. Returns the type of its keyspace, and its R or W.
    pub(super) fn admit(
        &self,
        map: &ClusterMap,
        request: &Request,
        keys: &[ObjectKey],
    ) -> Result<(Resolve, Quorum), Status> {
        let Some(keyspace) = map.keyspaces.iter().find(|info| info.id == request.keyspace) else {
            // `UnknownKeyspace` is final, so a store that has not heard of a new keyspace yet asks for a retry.
            let is_behind = request.header.epoch > map.epoch && request.keyspace >= map.next_keyspace;
            return Err(if is_behind { Status::Busy } else { Status::UnknownKeyspace });
        };
        let setting = keyspace.eventual.ok_or(Status::WrongMode)?;
        let is_here = keys.iter().all(|key| self.owns(key.as_bytes()));
        let pool = map.pool(keyspace.pool).filter(|pool| is_here && pool.id == self.shard.pool());
        let (replicas, eventual) = pool.and_then(|pool| Some((pool.replicas, pool.eventual?))).ok_or(Status::Moved)?;
        if request.quorum.is_some_and(|quorum| quorum > replicas) {
            return Err(Status::BadQuorum);
        }
        let shard = map.shard(self.shard).ok_or(Status::Moved)?;
        let default = match request.operations {
            Operations::Inspect(_) => return Ok((setting.resolve, Quorum { wanted: None, size: 1 })),
            Operations::Update(_) => setting.write_quorum,
            _ => setting.read_quorum.map(|_| eventual.read_quorum(setting, shard)),
        };
        self.check_serving()?;
        let wanted = request.quorum.or(default);
        let size = match request.operations {
            Operations::Update(_) if !request.is_strict => wanted.unwrap_or_else(|| eventual.majority_of(shard)),
            _ => self.overlapping_size(map, wanted).ok_or(Status::NoQuorum)?,
        };
        Ok((setting.resolve, Quorum { wanted, size }))
    }

    /// Returns the number of owners with which a quorum of `wanted` overlaps the quorums of all sets of owners, or
    /// `None` if that takes a former owner.
    pub(super) fn overlapping_size(&self, map: &ClusterMap, wanted: Option<u8>) -> Option<u8> {
        let shard = map.shard(self.shard)?;
        let pool = map.pool(self.shard.pool())?;
        let eventual = pool.eventual?;
        let majority = eventual.majority_of(shard);
        let owners = shard.counted_owners().count() as u8;
        let slack_of = |size: u8| eventual.slack(shard, pool.replicas, wanted, size);
        let mut size = wanted.unwrap_or(majority).max(owners - slack_of(owners));
        for past in map.past_owners(self.shard) {
            let slack = usize::from(slack_of(past.size));
            let unseen =
                past.members.iter().filter(|&member| self.membership.pulled.get(member) <= Some(&past.revision));
            if unseen.clone().count() <= slack {
                continue;
            }
            let former = unseen.filter(|&&member| shard.counted_owners().all(|owner| owner.member() != member)).count();
            // If the former owners are gone, all present ones together have whatever is left.
            if former > slack && past.gone_revision == 0 {
                return None;
            }
            size = size.max(owners.saturating_sub(slack.saturating_sub(former) as u8));
        }
        Some(size)
    }

    /// Returns whether all members of the earlier sets of owners are up, or have left the cluster.
    pub(super) fn reaches_past_owners(&self, cx: &Step<'_, T>) -> bool {
        let mut members = cx.map.past_owners(self.shard).iter().flat_map(|past| &past.members);
        members.all(|member| cx.map.node(member.store.node).is_none() || cx.is_live(member.store))
    }

    /// Returns this replica's role and the other owners. A request keeps them, even if the map changes meanwhile.
    pub(super) fn targets(&self) -> (ReplicaRole, Vec<Target>) {
        let target = |owner: &super::membership::Owner| Target {
            member: owner.member,
            role: owner.role,
            due_ns: 0,
            has_counted: false,
        };
        let owners = self.membership.owners.iter().filter(|owner| Some(owner.member) != self.membership.uncounted);
        (self.membership.role.unwrap_or(ReplicaRole::Leaving), owners.map(target).collect())
    }

    /// Returns whether this replica counts toward the R or W of `coordinator`.
    ///
    /// A coordinator that was removed by force may not know that yet. Its quorum need not overlap with those of the
    /// present owners.
    pub(super) fn counts_for(&self, map: &ClusterMap, coordinator: MemberId) -> bool {
        // No map lists the holder of a hint, which also compares and delivers objects.
        let is_replica = coordinator.replica != HINT_HOLDER;
        let is_removed = is_replica && map.shard(self.shard).is_some_and(|shard| shard.has_removed(coordinator));
        !is_removed && self.check_serving().is_ok()
    }
}
