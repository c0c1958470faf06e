//! Corruption repair: replaces a corrupt tree with a peer's tables, and replays the newer entries from the local log.
//!
//! Votes and acknowledgments depend only on the WAL, so a replica with a corrupt tree keeps voting and appending. It
//! gives up leadership if a peer can lead, and requests tables from its peers round-robin. The tables arrive by
//! snapshot transfer, and [`replay`] installs them. A replica without peers serves the keys that it can still read.

mod replay;

use crate::host::Host;
use crate::store::Store;
use crate::store::consensus::replica::Repair;
use crate::store::slot::Slot;
use ringkv_core::raft::Input;
use ringkv_wire::ids::{MemberId, Now, ShardId};
use ringkv_wire::msg::snapshot::SnapshotBody;
use std::collections::BTreeMap;

/// Maximum number of concurrent repairs per store. The incoming snapshots of voters count toward the limit.
const REPAIRS_MAX: usize = 2;
/// Time to wait for a reply to a repair request before trying the next peer, ns. It doubles once, after all peers have
/// been tried. Requests are cheap, and a longer backoff would only delay the repair.
const REQUEST_TIMEOUT_NS: u64 = 1_000_000_000;
/// Base delay before the next request after a peer replied `Unavailable`, ns. It is short, because that peer may be
/// flushing the needed tables. It doubles with each attempt, up to 3 times.
const REQUEST_RETRY_NS: u64 = 200_000_000;
/// Interval between a corrupt leader's attempts to transfer its leadership, ns.
const TRANSFER_RETRY_NS: u64 = 2_000_000_000;
/// Time for which a peer is not offered leadership after it has requested tables, ns.
pub(super) const CORRUPT_PEER_TTL_NS: u64 = 15_000_000_000;

/// Remote replicas that are corrupt or are fetching tables, each with the expiry of that mark in boot ns.
pub(super) type CorruptPeers = BTreeMap<(ShardId, MemberId), u64>;

impl<H: Host> Store<H> {
    /// Checks whether the tree has found corruption. If the corruption is new, logs and counts it, and gives up
    /// leadership. Call this after a failed read.
    pub(crate) fn check_corruption(&mut self, now: Now, slot: Slot) {
        let state = &mut self.shards[slot];
        if state.replica.repair.corruption.is_none() {
            state.replica.repair.corruption = state.tree.corruption();
        }
        let Some(error) = state.replica.repair.corruption.clone().filter(|_| !state.replica.repair.reported) else {
            return;
        };
        state.replica.repair.reported = true;
        let (shard, has_peers) = (state.shard, state.replica.has_peers());
        let remedy =
            if has_peers { "another replica repairs it" } else { "stop the node and run `kvctl repair --store DIR`" };
        tracing::error!(
            "the tree of shard {shard} on store {} is corrupt: {error}; check the disk; {remedy}",
            self.config.id
        );
        self.counters.corruptions_found += 1;
        if has_peers {
            self.transfer_to_healthy_peer(now, slot);
        }
    }

    /// Advances all repairs: detects corruption, resumes paused replays, and requests tables from peers.
    pub(crate) fn repair_tick(&mut self, now: Now) {
        self.consensus.snapshots.corrupt_peers.retain(|_, until_ns| now.boot_ns < *until_ns);
        let awaits_reply =
            |repair: &&Repair| repair.request_id > 0 && now.boot_ns < repair.requested_ns + REQUEST_TIMEOUT_NS;
        let requested = self.shards.iter().map(|state| &state.replica.repair).filter(awaits_reply).count();
        let mut running = self.consensus.snapshots.incoming_for_voters() + requested;
        for slot in self.shards.slots() {
            self.check_corruption(now, slot);
            self.update_flushed_index(slot);
            self.run_apply_queue(slot);
            if self.shards[slot].replica.is_replay_waiting() && !self.shards[slot].replica.repair.is_corrupt() {
                self.catch_up(slot);
            }
            if !self.shards[slot].replica.repair.is_corrupt() || !self.shards[slot].replica.has_peers() {
                continue;
            }
            self.transfer_to_healthy_peer(now, slot);
            if running < REPAIRS_MAX && self.request_repair(now, slot) {
                running += 1;
            }
        }
    }

    /// Sends a repair request to the next peer, starting with the leader. Returns `false` if no request is due.
    fn request_repair(&mut self, now: Now, slot: Slot) -> bool {
        let state = &self.shards[slot];
        let me = state.replica.raft.id();
        let busy = state.replica.is_busy() || self.consensus.snapshots.incoming.contains_key(&state.key());
        if busy || now.boot_ns < state.replica.repair.next_request_ns {
            return false;
        }
        let leader = state.replica.raft.leader().filter(|&leader| leader != me);
        let voters = state.replica.raft.config().1.voters.iter().copied();
        let others = voters.filter(|&voter| voter != me && Some(voter) != leader);
        let peers: Vec<MemberId> = leader.into_iter().chain(others).collect();
        let Some(&to) = peers.get(state.replica.repair.attempts as usize % peers.len().max(1)) else { return false };
        let snapshot = self.host.random();
        let (key, index) = (state.key(), state.replica.wal_flushed_index);
        let repair = &mut self.shards[slot].replica.repair;
        repair.attempts += 1;
        (repair.request_id, repair.requested_ns) = (snapshot, now.boot_ns);
        repair.next_request_ns = now.boot_ns + (REQUEST_TIMEOUT_NS << (repair.attempts as usize / peers.len()).min(1));
        self.send_snapshot_message(key, to, snapshot, SnapshotBody::RepairRequest { index });
        true
    }

    /// Handles an `Unavailable` reply to a repair request, by moving the next request forward.
    pub(super) fn on_snapshot_unavailable(&mut self, now: Now, slot: Slot, snapshot: u64) {
        let repair = &mut self.shards[slot].replica.repair;
        if repair.request_id == snapshot {
            repair.request_id = 0;
            repair.next_request_ns =
                repair.next_request_ns.min(now.boot_ns + (REQUEST_RETRY_NS << repair.attempts.min(3)));
        }
    }

    /// Handles a peer's request for tables that reach at least `index`.
    ///
    /// Any healthy replica may supply them, because flushed data is committed. A replica that has applied `index` but
    /// not flushed it starts a flush, so that a later request succeeds.
    pub(super) fn on_repair_request(&mut self, now: Now, slot: Slot, from: MemberId, snapshot: u64, index: u64) {
        let key = self.shards[slot].key();
        self.consensus.snapshots.corrupt_peers.insert((key.shard, from), now.boot_ns + CORRUPT_PEER_TTL_NS);
        self.check_corruption(now, slot);
        let state = &self.shards[slot];
        let healthy = !state.replica.repair.is_corrupt() && !state.replica.installing;
        let flushed = state.tree.flushed().map_or(0, |at| at.index);
        if healthy && flushed >= index && self.offer_on_request(now, slot, from) {
            return;
        }
        if healthy && flushed < index && self.shards[slot].replica.applied >= index {
            self.flush_for_peer(now, slot);
        }
        self.send_snapshot_message(key, from, snapshot, SnapshotBody::Unavailable);
    }

    /// If this replica leads, transfers leadership to the most up-to-date voter that is healthy and connected.
    pub(super) fn transfer_to_healthy_peer(&mut self, now: Now, slot: Slot) {
        let state = &self.shards[slot];
        if !state.replica.is_leader() || now.boot_ns < state.replica.repair.next_transfer_ns {
            return;
        }
        let shard = state.shard;
        let status = state.replica.raft.status();
        let can_lead = |peer: MemberId| {
            state.replica.raft.config().1.voters.contains(&peer)
                && self.net.links.is_up(peer.store)
                && !self.consensus.snapshots.corrupt_peers.contains_key(&(shard, peer))
        };
        let best = status.peers.iter().filter(|p| can_lead(p.member)).max_by_key(|p| (p.matched, p.last_contact_ns));
        let Some(to) = best.map(|peer| peer.member) else { return };
        self.shards[slot].replica.repair.next_transfer_ns = now.boot_ns + TRANSFER_RETRY_NS;
        self.step(slot, now, Input::TransferLeader { to: Some(to) });
    }
}
