//! A damaged tree and its repair: a peer's tables take the place of the replica's own while its log stays, and what they lack
//! is redone from that log.
//!
//! The log is what votes and acknowledgements rest on, so a replica with a damaged tree takes part as before. It does not
//! lead when another one can, asks its peers in turn for their tables, and answers nobody from what it cannot read.

pub(crate) mod replay;

use crate::host::Host;
use crate::store::Store;
use crate::store::consensus::replica::Replica;
use ringkv_core::raft::{Input, Role};
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::msg::snapshot::{SnapshotBody, SnapshotMessage};
use ringkv_wire::status::Status;
use std::collections::BTreeMap;

/// Trees of one store that are repaired at once.
const REPAIRS_MAX: usize = 2;
/// A peer that was asked and says nothing is given up after this, ns. When all were asked in vain the wait doubles, once: a question
/// costs little, and who waits long is still asking when its peers have long had what it wants.
const REQUEST_TIMEOUT_NS: u64 = 1_000_000_000;
/// A peer that says it has nothing yet is perhaps making it: the next one is asked this soon, ns. The wait doubles three times.
const REQUEST_RETRY_NS: u64 = 200_000_000;
/// Leadership is offered again after this, ns.
const TRANSFER_RETRY_NS: u64 = 2_000_000_000;
/// For this long a peer that asked for tables is not given leadership, ns.
pub(crate) const CORRUPT_PEER_TTL_NS: u64 = 15_000_000_000;
/// A damaged replica stands for election this much later than others, ns.
pub(crate) const ELECTION_DELAY_NS: u64 = 1_000_000_000;

/// Where the repair of a replica stands.
#[derive(Default)]
pub(crate) struct Repair {
    /// What is wrong with the tree.
    pub corruption: Option<StorageError>,
    /// Committed entries are not applied: the tree is being replaced, or lags behind what was applied before.
    pub apply_paused: bool,
    /// The session table is not known: the tree does not give it.
    pub state_lost: bool,
    /// A job replaces the tree or reads entries for the redo.
    pub task_running: bool,
    /// It was counted and logged.
    reported: bool,
    /// The last question, when it was asked and when the next one is due, boot ns.
    request_id: u64,
    requested_ns: u64,
    next_request_ns: u64,
    attempts: u32,
    next_transfer_ns: u64,
}

impl Repair {
    /// Of a replica that begins; `unknown` is why its session table cannot be read.
    pub fn new(sessions_error: Option<StorageError>) -> Repair {
        let lost = sessions_error.is_some();
        Repair { corruption: sessions_error, apply_paused: lost, state_lost: lost, ..Repair::default() }
    }

    /// Of a replica whose tree was replaced: what was held back is to be redone.
    pub fn replaying() -> Repair {
        Repair { apply_paused: true, ..Repair::default() }
    }

    /// What the log lost leaves the state unknown: only tables that reach further help.
    pub fn mark_state_lost(&mut self, damage: StorageError) {
        self.state_lost = true;
        (self.corruption, self.reported) = (Some(damage), false);
    }

    pub fn is_corrupt(&self) -> bool {
        self.corruption.is_some()
    }
}

/// Replicas elsewhere that are known to be damaged, until when, boot ns.
pub(crate) type CorruptPeers = BTreeMap<(ShardId, StoreId), u64>;

impl<H: Host> Store<H> {
    /// Whether peers have what this replica lost.
    pub(crate) fn has_peers(&self, slot: usize) -> bool {
        self.replicas[slot].raft.config().1.voters.len() > 1
    }

    /// Why a replica whose state is not known serves nothing.
    pub(crate) fn unavailable_status(&self, slot: usize) -> Option<Status> {
        let paused = self.replicas[slot].repair.apply_paused;
        paused.then(|| if self.has_peers(slot) { Status::Starting } else { Status::Unreadable })
    }

    /// Looks whether damage was found, counts it and says it to the operator. To be asked when something could not be read.
    pub(crate) fn check_corruption(&mut self, now: Now, slot: usize) {
        let replica = &mut self.replicas[slot];
        if replica.repair.corruption.is_none() {
            replica.repair.corruption = replica.tree.corruption();
        }
        let Some(error) = replica.repair.corruption.clone().filter(|_| !replica.repair.reported) else { return };
        replica.repair.reported = true;
        let (shard, has_peers) = (replica.shard, self.has_peers(slot));
        tracing::error!(store = %self.config.id, %shard, %error, has_peers, "a tree is damaged");
        self.counters.corruptions_found += 1;
        if has_peers {
            self.transfer_to_healthy_peer(now, slot);
        }
    }

    /// Tells the log how far the tree is durable. Not while tables for a repair are on their way: what they lack must stay in
    /// the log.
    pub(crate) fn update_flushed_index(&mut self, slot: usize) {
        let replica = &mut self.replicas[slot];
        let awaited = replica.repair.is_corrupt() && self.snapshots.incoming.contains_key(&replica.shard);
        let flushed = replica.tree.flushed().map_or(0, |at| at.index);
        if flushed > replica.wal_flushed_index && !awaited && !replica.repair.task_running && !replica.installing {
            replica.wal_flushed_index = flushed;
            self.wal.set_flushed_index(replica.shard, flushed);
            if let Some(observer) = &self.observer {
                observer.on_flush(replica.shard, flushed);
            }
            self.on_wal_changed();
        }
    }

    /// Asks for tables where they are needed, a few at a time.
    pub(crate) fn repair_tick(&mut self, now: Now) {
        self.snapshots.corrupt_peers.retain(|_, until_ns| now.boot_ns < *until_ns);
        let awaits_reply =
            |r: &&Replica<_>| r.repair.request_id > 0 && now.boot_ns < r.repair.requested_ns + REQUEST_TIMEOUT_NS;
        let mut running = self.snapshots.incoming.len() + self.replicas.iter().filter(awaits_reply).count();
        for slot in 0..self.replicas.len() {
            self.check_corruption(now, slot);
            self.update_flushed_index(slot);
            let repair = &self.replicas[slot].repair;
            if repair.apply_paused && !repair.task_running && !repair.state_lost && !repair.is_corrupt() {
                self.catch_up(slot);
            }
            if !self.replicas[slot].repair.is_corrupt() || !self.has_peers(slot) {
                continue;
            }
            self.transfer_to_healthy_peer(now, slot);
            if running < REPAIRS_MAX && self.request_repair(now, slot) {
                running += 1;
            }
        }
    }

    /// Asks the next peer, the leader first. `false`: not now.
    fn request_repair(&mut self, now: Now, slot: usize) -> bool {
        let me = self.config.id;
        let replica = &self.replicas[slot];
        let busy =
            replica.repair.task_running || replica.installing || self.snapshots.incoming.contains_key(&replica.shard);
        if busy || now.boot_ns < replica.repair.next_request_ns {
            return false;
        }
        let leader = replica.raft.leader().filter(|&leader| leader != me);
        let voters = replica.raft.config().1.voters.iter().map(|voter| voter.store);
        let others = voters.filter(|&store| store != me && Some(store) != leader);
        let peers: Vec<StoreId> = leader.into_iter().chain(others).collect();
        let Some(&to) = peers.get(replica.repair.attempts as usize % peers.len().max(1)) else { return false };
        let snapshot = self.host.random();
        let (shard, generation, index) = (replica.shard, replica.generation, replica.wal_flushed_index);
        let repair = &mut self.replicas[slot].repair;
        repair.attempts += 1;
        (repair.request_id, repair.requested_ns) = (snapshot, now.boot_ns);
        repair.next_request_ns = now.boot_ns + (REQUEST_TIMEOUT_NS << (repair.attempts as usize / peers.len()).min(1));
        self.send_snapshot_message(
            to,
            &SnapshotMessage { shard, generation, snapshot, body: SnapshotBody::RepairRequest { index } },
        );
        true
    }

    /// The peer that was asked has nothing.
    pub(crate) fn on_snapshot_unavailable(&mut self, now: Now, slot: usize, snapshot: u64) {
        let repair = &mut self.replicas[slot].repair;
        if repair.request_id == snapshot {
            repair.request_id = 0;
            repair.next_request_ns =
                repair.next_request_ns.min(now.boot_ns + (REQUEST_RETRY_NS << repair.attempts.min(3)));
        }
    }

    /// A peer's tree is damaged: it wants tables that reach at least to `index`. Any sound replica has them.
    pub(crate) fn on_repair_request(
        &mut self,
        now: Now,
        slot: usize,
        from: StoreId,
        message: &SnapshotMessage,
        index: u64,
    ) {
        let SnapshotMessage { shard, generation, snapshot, .. } = *message;
        self.snapshots.corrupt_peers.insert((shard, from), now.boot_ns + CORRUPT_PEER_TTL_NS);
        self.check_corruption(now, slot);
        let replica = &self.replicas[slot];
        let healthy = !replica.repair.is_corrupt() && !replica.installing;
        let flushed = replica.tree.flushed().map_or(0, |at| at.index);
        if healthy && flushed >= index {
            return self.offer_snapshot(now, slot, from);
        }
        if healthy && replica.applied >= index {
            self.boost_background();
            if self.is_flushable(now, slot) && self.has_flush_slot() {
                self.flush(slot);
            }
        }
        self.send_snapshot_message(
            from,
            &SnapshotMessage { shard, generation, snapshot, body: SnapshotBody::Unavailable },
        );
    }

    /// Hands leadership to a sound peer that is there.
    fn transfer_to_healthy_peer(&mut self, now: Now, slot: usize) {
        let replica = &self.replicas[slot];
        if replica.raft.role() != Role::Leader || now.boot_ns < replica.repair.next_transfer_ns {
            return;
        }
        let shard = replica.shard;
        let status = replica.raft.status();
        let healthy =
            |store: StoreId| self.links.is_up(store) && !self.snapshots.corrupt_peers.contains_key(&(shard, store));
        let best = status.peers.iter().filter(|p| healthy(p.store)).max_by_key(|p| (p.matched, p.last_contact_ns));
        let Some(to) = best.map(|peer| peer.store) else { return };
        self.replicas[slot].repair.next_transfer_ns = now.boot_ns + TRANSFER_RETRY_NS;
        self.step(slot, now, Input::TransferLeader { to: Some(to) });
    }
}
