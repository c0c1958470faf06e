//! Follows the shard's owners in the cluster map, and takes a replica through its phases.
//!
//! A newcomer copies the shard, catches up, and then pulls from the leaver, which stops first. The two never count at
//! the same time, so quorums overlap even for a coordinator with an old map. A replica that the map no longer lists may
//! hold the only copy of a write, so it is deleted only after the owners have pulled from it.

use super::Replica;
use crate::eventual::step::Step;
use ringkv_wire::eventual::clock::VersionVector;
use ringkv_wire::eventual::history::PullReport;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::eventual::peer::Body;
use ringkv_wire::ids::{MemberId, Now};
use ringkv_wire::ring::topology::{ReplicaInfo, ReplicaRole};
use std::collections::{BTreeMap, BTreeSet};

/// Interval at which an unlisted replica asks the owners to pull from it, ns.
const OFFER_INTERVAL_NS: u64 = 500_000_000;

/// Another owner of the shard. All of this is forgotten when the owners change.
#[derive(Debug)]
pub(super) struct Owner {
    pub member: MemberId,
    pub role: ReplicaRole,
    /// The owner's durable `seen` in the last complete pull from it, and the time at which that pull began, boot ns.
    pub report: Option<(VersionVector, u64)>,
    /// The owner's steady time in that report in Unix ms, or 0.
    pub report_wall_ms: u64,
    /// The time of the next pull from the owner, boot ns.
    pub pull_due_ns: u64,
    /// The leaves that differed in the last pull, each with the XOR of the two hashes.
    pub differences: BTreeMap<u16, u64>,
    pub clock_skew_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct Membership {
    /// The shard's revision in the store's map.
    pub revision: u64,
    /// This replica's role, or `None` if the map does not list it.
    pub role: Option<ReplicaRole>,
    pub owners: Vec<Owner>,
    /// The leaver that does not count toward R and W. It may be this replica.
    pub uncounted: Option<MemberId>,
    /// Whether the map lets this replica count. A newcomer waits for the end of its move, so that the map knows every
    /// set of owners that has formed quorums.
    pub is_counted: bool,
    /// The shard's last revision before the newest change of the owners that count.
    pub stale_revision: u64,
    /// The revision under which this replica has last pulled from each other one. It includes itself.
    pub pulled: BTreeMap<MemberId, u64>,
    /// The log entry that holds the last objects of those pulls.
    pulled_index: u64,
    /// The log entry that completed this replica's part in the move of this revision.
    done_index: Option<u64>,
    /// The first revision under which this process knew the replica to be stopped.
    stopped_revision: u64,
    /// The owners that have pulled from this replica since it stopped, and whether each was its successor.
    pulled_by: BTreeSet<(MemberId, bool)>,
    pub offer_due_ns: u64,
}

impl Membership {
    pub fn owner_mut(&mut self, member: MemberId) -> Option<&mut Owner> {
        self.owners.iter_mut().find(|owner| owner.member == member)
    }

    fn with_role(&self, role: ReplicaRole) -> Option<&Owner> {
        self.owners.iter().find(|owner| owner.role == role)
    }

    /// Iterates over the other owners that were established when this revision began.
    fn established(&self) -> impl Iterator<Item = &Owner> + Clone {
        self.owners.iter().filter(|owner| owner.role != ReplicaRole::Joining)
    }
}

impl<T> Replica<T> {
    /// Adopts the map of the step. Call this after recovery and after each change of the map.
    pub fn follow_map(&mut self, cx: &mut Step<'_, T>) {
        let Some(info) = cx.map.shard(self.shard) else { return };
        let me = self.me;
        let membership = &mut self.membership;
        let is_new_revision = std::mem::replace(&mut membership.revision, info.revision) != info.revision;
        let others = info.replicas.iter().filter(|info| info.member() != me);
        // The end of a move keeps the revision. The reports from before it may lack the writes of the leaver.
        let has_new_owners = is_new_revision || others.clone().count() != membership.owners.len();
        let mut known = if has_new_owners { Vec::new() } else { std::mem::take(&mut membership.owners) };
        let owner = |info: &ReplicaInfo| match known.iter().position(|owner| owner.member == info.member()) {
            Some(at) => Owner { role: info.role, ..known.swap_remove(at) },
            None => {
                let member = info.member();
                let differences = BTreeMap::new();
                Owner {
                    member,
                    role: info.role,
                    report: None,
                    report_wall_ms: 0,
                    pull_due_ns: 0,
                    differences,
                    clock_skew_ms: 0,
                }
            }
        };
        membership.owners = others.map(owner).collect();
        membership.uncounted = info.uncounted_leaver().map(ReplicaInfo::member);
        membership.role = cx.map.replica_on(info, me.store).filter(|info| info.id == me.replica).map(|info| info.role);
        membership.is_counted = info.counted_owners().any(|owner| owner.member() == me);
        membership.stale_revision = cx.map.owner_histories.get(&self.shard).map_or(0, |it| it.stale_revision);
        let past = cx.map.past_owners(self.shard);
        membership.pulled.retain(|&it, _| !info.has_removed(it) || past.iter().any(|past| past.members.contains(&it)));
        membership.pulled.insert(me, info.revision);
        membership.offer_due_ns = if membership.role.is_none() { 0 } else { u64::MAX };
        membership.done_index.take_if(|_| is_new_revision);
        let newcomer = membership.with_role(ReplicaRole::Joining).map(|owner| owner.member.replica.0);
        let is_next_move = newcomer.is_some_and(|placed| placed > membership.stopped_revision);
        if has_new_owners {
            self.abandon_pull(cx);
        }
        match (self.state().phase, self.membership.role) {
            (Phase::Established, None) => self.stop(),
            (Phase::Established, Some(ReplicaRole::Joining)) => {
                self.membership.done_index.get_or_insert(self.journal.last_index());
            }
            // No owner is left from which this replica could copy.
            (_, Some(ReplicaRole::Survivor)) if self.membership.done_index.is_none() => {
                self.journal.state_mut().phase = Phase::Established;
                self.membership.done_index = Some(self.journal.last_index());
            }
            // The newcomer has failed, and the move is off.
            (Phase::Stopped, Some(ReplicaRole::Staying)) => self.journal.state_mut().phase = Phase::Established,
            (Phase::Stopped, _) if self.membership.stopped_revision == 0 => self.stop(),
            // The same, but the map already has another newcomer, to which this replica has not handed over.
            (Phase::Stopped, Some(ReplicaRole::Leaving)) if is_next_move => {
                self.journal.state_mut().phase = Phase::Established;
            }
            _ => {}
        }
        // The first entry makes the actor durable.
        if self.journal.last_index() == 0 {
            self.journal.state_mut();
        }
    }

    /// Stops coordinating, acknowledging and merging, so that a pull that begins later gets all that the replica has.
    pub(super) fn stop(&mut self) {
        self.journal.state_mut().phase = Phase::Stopped;
        self.membership.stopped_revision = self.membership.revision;
        self.membership.pulled_by.clear();
    }

    /// Returns whether the store's map lists this replica.
    pub fn is_listed(&self) -> bool {
        self.membership.role.is_some()
    }

    pub(super) fn is_sole_owner(&self) -> bool {
        self.is_listed() && self.membership.established().next().is_none()
    }

    /// Returns the leaver, if this replica's part in the move is to take over its objects.
    pub(super) fn leaver_to_relieve(&self) -> Option<MemberId> {
        let membership = &self.membership;
        let is_mine = match membership.role? {
            ReplicaRole::Joining => true,
            ReplicaRole::Staying => membership.with_role(ReplicaRole::Joining).is_none(),
            ReplicaRole::Leaving | ReplicaRole::Survivor => false,
        };
        let leaver = membership.with_role(ReplicaRole::Leaving).filter(|_| is_mine && membership.done_index.is_none());
        leaver.map(|leaver| leaver.member)
    }

    /// Moves on after a complete pull from `source`.
    pub(super) fn on_pull_completed(&mut self, cx: &Step<'_, T>, source: MemberId, hand_over: bool) {
        // A source that has stopped acknowledges nothing more under this revision.
        let revision = self.membership.revision + u64::from(hand_over);
        if self.membership.pulled.get(&source) < Some(&revision) {
            self.membership.pulled.insert(source, revision);
            self.membership.pulled_index = self.journal.last_index();
        }
        let membership = &self.membership;
        let is_new = membership.role == Some(ReplicaRole::Joining) || self.state().phase == Phase::CatchingUp;
        let is_done = match self.leaver_to_relieve() {
            Some(leaver) => hand_over && source == leaver,
            // Any owner may hold writes that the others lack. One that stays out of reach counts as failed, unless most
            // do, which points to a fault of this store.
            None => {
                let mut missing = membership.established().filter(|owner| owner.report.is_none());
                let has_half = 2 * missing.clone().count() <= membership.established().count();
                is_new && has_half && missing.all(|owner| cx.peers.is_lost(owner.member.store))
            }
        };
        if is_done && membership.done_index.is_none() {
            if self.state().phase == Phase::CatchingUp {
                self.journal.state_mut().phase = Phase::Established;
            }
            self.membership.done_index = Some(self.journal.last_index());
        }
    }

    /// Returns the revision for which this replica has durably completed its part of a move.
    pub fn settled_revision(&self) -> Option<u64> {
        let is_durable = self.membership.done_index.is_some_and(|index| index <= self.journal.durable_index());
        (is_durable && !self.is_damaged()).then_some(self.membership.revision)
    }

    /// Returns the durable pulls, by which the meta leader learns that past owners no longer matter.
    pub fn pull_report(&self) -> PullReport {
        let is_durable = self.membership.pulled_index <= self.journal.durable_index();
        let sources = self.membership.pulled.clone().into_iter().filter(|_| is_durable).collect();
        PullReport { shard: self.shard, replica: self.me.replica, sources }
    }

    /// Returns the age of the oldest of the last pulls from the other owners.
    pub(super) fn agreed_ms(&self, now: Now) -> Option<u64> {
        let age_ns = |owner: &Owner| owner.report.as_ref().map(|(_, began_ns)| now.boot_ns.saturating_sub(*began_ns));
        let oldest = self.membership.established().try_fold(0, |oldest, owner| Some(age_ns(owner)?.max(oldest)));
        oldest.filter(|_| self.is_listed()).map(|age_ns: u64| age_ns.div_ceil(1_000_000))
    }

    fn has_pulled(&self, owner: &Owner) -> bool {
        self.membership.pulled_by.iter().any(|(member, _)| *member == owner.member)
    }

    pub(super) fn tick_offer(&mut self, cx: &mut Step<'_, T>) {
        if cx.now.boot_ns < self.membership.offer_due_ns {
            return;
        }
        self.membership.offer_due_ns = cx.now.boot_ns + OFFER_INTERVAL_NS;
        if self.may_delete(cx) {
            return;
        }
        let owners = self.membership.established().filter(|owner| !self.has_pulled(owner));
        cx.out.actions.extend(owners.map(|owner| self.message((owner.member, 0), Body::Offer)));
    }

    /// Records that `from` has everything that this replica held under `revision`.
    pub(super) fn on_pulled(&mut self, from: MemberId, revision: u64) {
        let is_current = self.state().phase == Phase::Stopped && revision >= self.membership.stopped_revision;
        let was_leaving = self.is_listed();
        if let Some(role) = self.membership.owner_mut(from).filter(|_| is_current).map(|owner| owner.role) {
            self.membership.pulled_by.insert((from, was_leaving && role == ReplicaRole::Joining));
        }
    }

    /// Returns whether the map no longer lists the replica, and its writes are safe with the owners.
    pub fn may_delete(&self, cx: &Step<'_, T>) -> bool {
        let owners = self.membership.established();
        let has_successor = owners.clone().any(|owner| self.membership.pulled_by.contains(&(owner.member, true)));
        // An owner that is down or may have stopped must not delay a rebuild on this store.
        let is_excused = |owner: &Owner| owner.role == ReplicaRole::Leaving || !cx.is_live(owner.member.store);
        let is_delivered = owners.clone().any(|owner| self.has_pulled(owner))
            && owners.clone().all(|owner| self.has_pulled(owner) || is_excused(owner));
        // No acknowledgment of a replica has counted before it was established.
        let was_established = self.state().phase == Phase::Stopped;
        !self.is_listed() && !self.has_requests() && (!was_established || has_successor || is_delivered)
    }
}
