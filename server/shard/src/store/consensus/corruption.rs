//! Notices a corrupt tree, and moves leadership to a healthy replica.

use crate::host::Host;
use crate::store::handlers::RaftHandler;
use crate::store::shard_state::{ReplicaKey, Slot};
use ringkv_core::raft::Input;
use ringkv_wire::ids::{MemberId, Now, ShardId};
use std::collections::BTreeMap;

/// Interval between a corrupt leader's attempts to transfer its leadership, ns.
const TRANSFER_RETRY_NS: u64 = 2_000_000_000;
/// Time for which a peer is not offered leadership after it has requested tables, ns.
pub(super) const CORRUPT_PEER_TTL_NS: u64 = 15_000_000_000;

/// Remote replicas that are corrupt or are fetching tables, each with the expiry of that mark in boot ns.
pub(super) type CorruptPeers = BTreeMap<(ShardId, MemberId), u64>;

impl<H: Host> RaftHandler<'_, H> {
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
            self.env.config.id
        );
        self.counters.corruptions_found += 1;
        if has_peers {
            self.transfer_to_healthy_peer(now, slot);
        }
    }

    /// If this replica leads, transfers leadership to the most up-to-date voter that is healthy and connected.
    pub(crate) fn transfer_to_healthy_peer(&mut self, now: Now, slot: Slot) {
        let state = &self.shards[slot];
        if !state.replica.is_leader() || now.boot_ns < state.replica.repair.next_transfer_ns {
            return;
        }
        let shard = state.shard;
        let status = state.replica.raft.status();
        let can_lead = |peer: MemberId| {
            state.replica.raft.config().1.voters.contains(&peer)
                && self.net.links.is_up(peer.store)
                && !self.consensus.corrupt_peers.contains_key(&(shard, peer))
        };
        let best = status.peers.iter().filter(|p| can_lead(p.member)).max_by_key(|p| (p.matched, p.last_contact_ns));
        let Some(to) = best.map(|peer| peer.member) else { return };
        self.shards[slot].replica.repair.next_transfer_ns = now.boot_ns + TRANSFER_RETRY_NS;
        self.step(slot, now, Input::TransferLeader { to: Some(to) });
    }

    /// Like [`Self::check_corruption`], after a task has read the tree of `key`, which need not be a Raft replica.
    pub(crate) fn check_tree(&mut self, now: Now, key: ReplicaKey) {
        if let Some(slot) = self.shards.slot_of(key) {
            self.check_corruption(now, slot);
        }
    }
}
