//! Corruption repair: replaces a corrupt tree with a peer's tables, and replays the newer entries from the local log.
//!
//! Votes and acknowledgments depend only on the WAL, so a replica with a corrupt tree keeps voting and appending. It
//! gives up leadership if a peer can lead, and requests tables from its peers round-robin. The tables arrive by
//! snapshot transfer, and [`replace`] installs them. A replica without peers serves the keys that it can still read.

mod replace;

use crate::store::consensus::replica::Repair;
use crate::store::consensus::snapshot::IncomingSnapshot;
use crate::store::handlers::SnapshotHandler;
use crate::store::shard_state::Slot;
use ringkv_wire::ids::{MemberId, Now};
use ringkv_wire::msg::snapshot::SnapshotBody;

/// Maximum number of concurrent repairs per store. The incoming snapshots of voters count toward the limit.
const REPAIRS_MAX: usize = 2;
/// Time to wait for a reply to a repair request before trying the next peer, ns. It doubles once, after all peers have
/// been tried. Requests are cheap, and a longer backoff would only delay the repair.
const REQUEST_TIMEOUT_NS: u64 = 1_000_000_000;
/// Base delay before the next request after a peer replied `Unavailable`, ns. It is short, because that peer may be
/// flushing the needed tables. It doubles with each attempt, up to 3 times.
const REQUEST_RETRY_NS: u64 = 200_000_000;
/// The number of requests that go only to fit peers.
const FIT_PEER_ATTEMPTS: u32 = 8;

impl SnapshotHandler<'_> {
    /// Advances all repairs: detects corruption, resumes paused replays, and requests tables from peers.
    pub(crate) fn repair_tick(&mut self, now: Now) {
        let awaits_reply =
            |repair: &&Repair| repair.request_id > 0 && now.boot_ns < repair.requested_ns + REQUEST_TIMEOUT_NS;
        let requested = self.shards.iter().map(|state| &state.replica.repair).filter(awaits_reply).count();
        // A transfer from an unfit store may never end, and must not block the request for a better source.
        let counts = |incoming: &&IncomingSnapshot| {
            !incoming.is_move && !self.env.unfit_peers.contains_key(&incoming.from.store)
        };
        let mut running = self.snapshots.incoming.values().filter(counts).count() + requested;
        for slot in self.shards.slots() {
            self.raft().check_corruption(slot);
            self.update_flushed_index(slot);
            self.apply().run_apply_queue(slot);
            if self.shards[slot].replica.is_replay_waiting() && !self.shards[slot].replica.repair.is_corrupt() {
                self.apply().catch_up(slot);
            }
            if self.shards[slot].replica.repair.found_corruption().is_none() || !self.shards[slot].replica.has_peers() {
                self.request_tables_for_space(now, slot);
                continue;
            }
            if running < REPAIRS_MAX && !self.shards[slot].replica.is_stopped() && self.request_repair(now, slot) {
                running += 1;
            }
        }
    }

    /// Sends a repair request to the next peer, starting with the leader. Returns `false` if no request is due.
    fn request_repair(&mut self, now: Now, slot: Slot) -> bool {
        let state = &self.shards[slot];
        let me = state.replica.raft.id();
        if state.replica.is_busy() || now.boot_ns < state.replica.repair.next_request_ns {
            return false;
        }
        let leader = state.replica.raft.leader().filter(|&leader| leader != me);
        let voters = state.replica.raft.config().1.voters.iter().copied();
        let others = voters.filter(|&voter| voter != me && Some(voter) != leader);
        let mut peers: Vec<MemberId> = leader.into_iter().chain(others).collect();
        peers.retain(|&peer| self.would_fetch_from(now, state.key(), peer));
        // A hung disk offers tables that it cannot send. It may still have the only intact ones.
        let is_fit = |peer: &MemberId| !self.env.unfit_peers.contains_key(&peer.store);
        if state.replica.repair.attempts < FIT_PEER_ATTEMPTS && peers.iter().any(is_fit) {
            peers.retain(is_fit);
        }
        let Some(&to) = peers.get(state.replica.repair.attempts as usize % peers.len().max(1)) else { return false };
        let snapshot = self.env.host.random();
        let key = state.key();
        let index = state.replica.wal_flushed_index;
        let repair = &mut self.shards[slot].replica.repair;
        repair.attempts += 1;
        repair.request_id = snapshot;
        repair.requested_ns = now.boot_ns;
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
        self.raft().check_corruption(slot);
        let state = &self.shards[slot];
        let healthy = !state.replica.repair.is_corrupt() && !state.replica.installing;
        let flushed = state.tree.levels().flushed_index();
        if healthy && flushed >= index && self.offer_on_request(now, slot, from) {
            return;
        }
        if healthy && flushed < index && self.shards[slot].replica.applied >= index {
            self.flushes().flush_for_peer(now, slot);
        }
        self.send_snapshot_message(key, from, snapshot, SnapshotBody::Unavailable);
    }
}
