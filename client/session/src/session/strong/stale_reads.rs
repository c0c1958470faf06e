//! Replica selection for the reads that a follower may serve.
//!
//! Each shard has one queue for bounded reads and one for reads of any age, so that bounded reads that no replica can
//! serve never delay the others. Each queue has its own target and backoff. Neither changes the shard's presumed
//! leader, to which the writes go.
//!
//! A queue rotates among the replicas of the best [`Preference`] that are reachable and have not refused recently.
//! Each gets a slice of several requests: a bounded read must not return an older state than the session has seen, so a
//! follower may have to catch up first whenever the target changes.

use super::KeyQueue;
use crate::call::queued_key::Lane;
use crate::conns::{ConnKey, ConnState};
use crate::session::discovery::Refresh;
use crate::session::handlers::{RetryHandler, TargetHandler};
use crate::session::requests::ReplyMeta;
use crate::session::retry::{RetryDecision, backoff_ns};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::client::ReadBasis;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole, ShardInfo};

/// A slice ends after this many requests, or after [`SLICE_NS`].
const SLICE_REQUESTS: u32 = 32;
const SLICE_NS: u64 = 1_000_000_000;
/// The length of the leader's slice after a redirect, in requests.
const REDIRECT_REQUESTS: u32 = 4;
/// Time for which a queue avoids a replica that has refused or lost a request.
const AVOID_NS: u64 = 1_000_000_000;

/// The suitability of a replica for stale reads, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Preference {
    SameRack,
    OtherRack,
    /// The replica is joining, its connection is slow, or its node has been silent for long.
    LastResort,
}

/// Returns the replicas of `shard` with their preference for a client in `rack`.
pub(super) fn rank_replicas(map: &ClusterMap, shard: &ShardInfo, rack: &str) -> Vec<(Preference, StoreId)> {
    let replicas = shard.replicas.iter().filter(|replica| !map.is_lost(replica));
    let ranked = replicas.map(|replica| {
        let preference = match map.node(replica.store.node) {
            _ if replica.role == ReplicaRole::Joining => Preference::LastResort,
            Some(node) if node.state.is_absent() => Preference::LastResort,
            Some(node) if !rack.is_empty() && node.rack == rack => Preference::SameRack,
            _ => Preference::OtherRack,
        };
        (preference, replica.store)
    });
    ranked.collect()
}

/// One shard's queue of stale reads, and the replica of the current slice.
#[derive(Debug, Default)]
pub(crate) struct StaleReads {
    pub keys: KeyQueue,
    pub target: StoreId,
    slice_requests_left: u32,
    slice_end_ns: u64,
    /// Each avoided replica, with the time until which it is avoided.
    avoided: Vec<(StoreId, u64)>,
    /// Backoffs since the last success.
    failures: u32,
}

impl StaleReads {
    fn begin_slice(&mut self, now: Now, target: StoreId, requests: u32) {
        self.target = target;
        self.slice_requests_left = requests;
        self.slice_end_ns = now.boot_ns + SLICE_NS;
    }

    /// Makes the next request choose its replica anew.
    pub fn end_slice(&mut self) {
        self.slice_requests_left = 0;
    }

    /// Counts a request against the slice.
    pub fn on_sent(&mut self) {
        self.slice_requests_left = self.slice_requests_left.saturating_sub(1);
    }

    pub fn on_success(&mut self) {
        self.failures = 0;
    }

    /// Avoids `store`, which has refused or lost a request.
    pub fn avoid(&mut self, now: Now, store: StoreId) {
        self.avoided.retain(|&(other, until_ns)| other != store && now.boot_ns < until_ns);
        self.avoided.push((store, now.boot_ns + AVOID_NS));
        if self.target == store {
            self.end_slice();
        }
    }

    fn is_avoided(&self, now: Now, store: StoreId) -> bool {
        self.avoided.iter().any(|&(other, until_ns)| other == store && now.boot_ns < until_ns)
    }
}

impl TargetHandler<'_> {
    /// Returns the primary connection to the replica of the current slice, which becomes the queue's target.
    ///
    /// Returns `None` if the queue must wait for a connect or a backoff.
    pub(super) fn pick_replica(&mut self, now: Now, s: usize, lane: Lane) -> Option<ConnKey> {
        let reads = self.shards[s].stale_reads(lane);
        let target = reads.target;
        if reads.slice_requests_left > 0 && now.boot_ns < reads.slice_end_ns {
            match self.pool().ensure_connected(now, target) {
                ConnState::Open(key) => return Some(key),
                ConnState::Connecting if !self.conns.is_failing(target) => return None,
                ConnState::Connecting | ConnState::Down(_) => {}
            }
        }
        // A first connect is worth waiting for, unless an equally good replica is connected already.
        let mut awaited = None;
        for (preference, store) in self.next_replicas(now, s, lane) {
            if awaited.is_some_and(|awaited| awaited < preference) {
                break;
            }
            match self.pool().ensure_connected(now, store) {
                ConnState::Open(key) => {
                    self.shards[s].stale_reads(lane).begin_slice(now, store, SLICE_REQUESTS);
                    return Some(key);
                }
                ConnState::Connecting if !self.conns.is_failing(store) => awaited = Some(preference),
                ConnState::Connecting | ConnState::Down(_) => {}
            }
        }
        if awaited.is_none() {
            self.back_off_stale_reads(now, s, lane);
        }
        None
    }

    /// Returns the replicas that the queue does not avoid, in the order in which to try them.
    fn next_replicas(&mut self, now: Now, s: usize, lane: Lane) -> Vec<(Preference, StoreId)> {
        let mut replicas = self.shards[s].ranked_replicas.clone();
        let is_slow = |store| self.conns.is_slow(store) || self.conns.has_trickled(store, now.boot_ns);
        for (preference, _) in replicas.iter_mut().filter(|(_, store)| is_slow(*store)) {
            *preference = Preference::LastResort;
        }
        let reads = self.shards[s].stale_reads(lane);
        // The first target is random, so that many clients do not start at the same replica.
        let after_target = replicas.iter().position(|&(_, store)| store == reads.target).map(|at| at + 1);
        let start = after_target.unwrap_or_else(|| self.rng.next_u64() as usize) % replicas.len().max(1);
        replicas.rotate_left(start);
        replicas.retain(|&(_, store)| !reads.is_avoided(now, store));
        replicas.sort_by_key(|&(preference, _)| preference);
        replicas
    }

    /// Delays a queue whose replicas are all unreachable or avoided. It then tries each of them again.
    fn back_off_stale_reads(&mut self, now: Now, s: usize, lane: Lane) {
        let reads = self.shards[s].stale_reads(lane);
        reads.failures = reads.failures.saturating_add(1);
        reads.keys.ready_ns = now.boot_ns + backoff_ns(reads.failures, self.rng.next_u64());
        if !std::mem::take(&mut reads.avoided).is_empty() {
            reads.keys.ready_ns = reads.keys.ready_ns.max(self.retry_budget.take(now.boot_ns));
        }
    }
}

impl RetryHandler<'_> {
    /// Moves a queue away from a replica that has refused a read.
    pub(in crate::session) fn on_stale_read_refused(
        &mut self,
        now: Now,
        s: usize,
        lane: Lane,
        decision: RetryDecision,
        meta: &ReplyMeta,
    ) {
        let from = meta.from.unwrap_or_default();
        let header = &meta.header;
        if decision == RetryDecision::RefreshMap || header.epoch > self.map.epoch() {
            self.map.refresh(Refresh::Urgent);
        }
        let shard = &mut self.shards[s];
        let leader = header.leader.filter(|&leader| {
            let is_usable = leader != from && shard.replicas.contains(&leader) && !self.conns.is_failing(leader);
            is_usable && lane == Lane::Bounded && !shard.stale_reads(lane).is_avoided(now, leader)
        });
        let reads = shard.stale_reads(lane);
        // A follower that refuses despite a proof is healthy. It has found a key that may have expired.
        if leader.is_none() || !matches!(header.basis, ReadBasis::Proof { .. }) {
            reads.avoid(now, from);
        }
        if let Some(leader) = leader {
            reads.begin_slice(now, leader, REDIRECT_REQUESTS);
        }
    }
}
