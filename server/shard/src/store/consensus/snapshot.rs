//! Snapshot transfer, for a new replica, a follower that needs compacted entries (Raft §7) and corruption repair.
//!
//! A snapshot is the set of a tree's tables. The [`sender`] pins its tables and sends an `Offer`. The [`receiver`]
//! pulls the tables that it lacks through a [`window`] of `Fetch` and `Chunk` messages, within the [`rate`] limit. It
//! then runs the [`install`] and replies `Installed`. Offers and fetches are resent after a timeout, so a lost message
//! costs only a retry. See `docs/design/cluster.md`.

mod discard;
mod install;
mod rate;
mod receiver;
mod sender;
mod window;

pub(super) use receiver::IncomingSnapshot;

use crate::store::handlers::SnapshotHandler;
use crate::store::shard_state::{ReplicaKey, Slot};
use bytes::Bytes;
use install::Installation;
use rate::TokenBucket;
use receiver::Kept;
use ringkv_core::sessions::StoredState;
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::FlushPoint;
use ringkv_wire::ids::{MemberId, Now, StoreId};
use ringkv_wire::limits::TRANSFERS_MAX;
use ringkv_wire::msg::snapshot::{SnapshotBody, SnapshotMessage};
use ringkv_wire::ring::topology::ReplicaRole;
use sender::{Outgoing, Route};
use std::collections::BTreeMap;

/// Time without a message from the other side after which a transfer ends, ns.
const SILENCE_NS: u64 = 10_000_000_000;
/// Interval at which timeouts and settings are checked while any transfer has state, ns.
const TICK_NS: u64 = 100_000_000;

/// Returns whether a transfer may start. `running` tells of each transfer in the same direction whether it is a move.
///
/// A voter does not wait for moves, which may be slow or paused, because its shard has one copy too few meanwhile.
fn has_free_slot(running: impl Iterator<Item = bool>, is_move: bool) -> bool {
    running.filter(|other_is_move| is_move || !other_is_move).count() < TRANSFERS_MAX
}

/// The snapshot transfers of a store.
#[derive(Default)]
pub(crate) struct SnapshotTransfers {
    outgoing: BTreeMap<Route, Outgoing>,
    pub(super) incoming: BTreeMap<ReplicaKey, IncomingSnapshot>,
    kept: BTreeMap<ReplicaKey, Kept>,
    bucket: TokenBucket,
    /// Time of the next [`SnapshotHandler::snapshot_tick`], boot ns.
    next_tick_ns: u64,
    /// Whether the first tick has taken over the tables that were received before the store opened.
    is_resumed: bool,
    /// Whether a transfer waited for a flush or a compaction at the last tick.
    pub(crate) awaits_job: bool,
}

impl SnapshotTransfers {
    /// Returns the number of running transfers in both directions.
    pub(crate) fn len(&self) -> usize {
        self.outgoing.values().filter(|outgoing| outgoing.is_running()).count() + self.incoming.len()
    }

    /// Returns the size of the snapshots that peers are fetching. They next need the entries written meanwhile.
    pub(crate) fn outgoing_bytes(&self) -> u64 {
        self.outgoing.values().map(|outgoing| outgoing.table_bytes).sum()
    }

    /// Returns the size of the received tables that are not installed yet.
    pub(crate) fn received_bytes(&self) -> u64 {
        let kept = self.kept.values().filter_map(|kept| kept.receiver.as_ref());
        self.incoming.values().map(|incoming| &incoming.receiver).chain(kept).map(|it| it.received_bytes()).sum()
    }

    /// Returns the bytes that the replica `key` has of the snapshot that it is fetching, and the snapshot's size.
    pub(crate) fn incoming_progress(&self, key: ReplicaKey) -> Option<(u64, u64)> {
        self.incoming.get(&key).map(IncomingSnapshot::progress)
    }

    pub(crate) fn next_deadline_ns(&self) -> u64 {
        self.next_tick_ns
    }

    pub(crate) fn is_receiving(&self, key: ReplicaKey) -> bool {
        self.incoming.contains_key(&key)
    }

    fn tick_by(&mut self, boot_ns: u64) {
        self.next_tick_ns = self.next_tick_ns.min(boot_ns);
    }

    /// Drops what a replica keeps for another round of a transfer that has ended.
    pub(crate) fn forget_ended(&mut self, key: ReplicaKey) {
        self.outgoing.retain(|(from, _), outgoing| *from != key || !outgoing.is_idle());
        self.kept.remove(&key);
    }

    /// Drops all transfer state of a replica that is being deleted.
    pub(super) fn forget(&mut self, key: ReplicaKey) {
        self.outgoing.retain(|(from, _), _| *from != key);
        self.incoming.remove(&key);
        self.kept.remove(&key);
    }
}

/// The result of a snapshot task. `Installed` ends a Raft snapshot, and `Replaced` ends a repair's tree replacement.
pub(crate) enum SnapshotTaskResult {
    Discarded {
        key: ReplicaKey,
        result: Result<(), StorageError>,
    },
    /// `at` is the table and the offset.
    ChunkRead {
        key: ReplicaKey,
        to: MemberId,
        snapshot: u64,
        at: ([u8; 16], u64),
        result: Result<Bytes, StorageError>,
    },
    ChunksWritten {
        key: ReplicaKey,
        snapshot: u64,
        result: Result<(), StorageError>,
    },
    Installed {
        installation: Installation,
        result: Result<StoredState, StorageError>,
    },
    Replaced {
        key: ReplicaKey,
        at: FlushPoint,
        source: (MemberId, u64),
        new: bool,
        result: Result<StoredState, StorageError>,
    },
}

impl SnapshotHandler<'_> {
    /// Returns whether a move is adding the replica and it does not vote yet. Only then are its transfers limited.
    fn is_joining(&self, slot: Slot) -> bool {
        let shard = self.shards[slot].shard;
        let raft = &self.shards[slot].replica.raft;
        let me = raft.id();
        let config = &raft.config().1;
        let listed =
            self.env.map.shard(shard).and_then(|info| info.replicas.iter().find(|replica| replica.member() == me));
        listed.is_some_and(|replica| replica.role == ReplicaRole::Joining)
            && !config.voters.contains(&me)
            && !config.outgoing.contains(&me)
    }

    fn are_moves_paused(&self) -> bool {
        self.env.map.settings.paused
    }

    /// Returns this store's share of the node's rate limit, or `None` if there is no limit.
    fn move_bytes_per_s(&self) -> Option<u64> {
        let map = &self.env.map;
        let config = &self.env.config;
        map.settings.move_share(config.profile.stores, map.receiving_stores(config.id.node))
    }

    /// Sends `body` from the replica `key` to `to`. Does nothing if the store no longer has that replica.
    pub(super) fn send_snapshot_message(&mut self, key: ReplicaKey, to: MemberId, snapshot: u64, body: SnapshotBody) {
        if let Some(slot) = self.shards.slot_of(key) {
            let bytes = self.encode_snapshot_message(slot, to, snapshot, body);
            self.net.links.send_snapshot(to.store, &bytes);
        }
    }

    fn encode_snapshot_message(&self, slot: Slot, to: MemberId, snapshot: u64, body: SnapshotBody) -> Vec<u8> {
        let state = &self.shards[slot];
        let shard = state.shard;
        let generation = state.generation;
        let from = state.replica.id();
        let mut bytes = Vec::new();
        SnapshotMessage { shard, generation, from, to: to.replica, snapshot, body }.encode(&mut bytes);
        bytes
    }

    pub(crate) fn on_snapshot_message(&mut self, now: Now, from: StoreId, message: SnapshotMessage) {
        let key = ReplicaKey { shard: message.shard, id: message.to };
        let snapshot = message.snapshot;
        let from = MemberId { store: from, replica: message.from };
        let Some(slot) = self.shards.slot_of(key) else { return };
        if self.shards[slot].replica.is_stopped() || self.shards[slot].generation != message.generation {
            return;
        }
        match message.body {
            offer @ SnapshotBody::Offer { .. } => self.on_offer(now, slot, from, snapshot, offer),
            SnapshotBody::Fetch { table, offset, bytes } => {
                self.on_fetch(now, (key, from), snapshot, (table, offset), bytes);
            }
            SnapshotBody::Chunk { table, offset, bytes } => self.on_chunk(now, key, snapshot, (table, offset), bytes),
            SnapshotBody::RepairRequest { index } => self.on_repair_request(now, slot, from, snapshot, index),
            SnapshotBody::Installed { index } => self.on_peer_installed(now, slot, (key, from), snapshot, index),
            SnapshotBody::Unavailable => {
                // The snapshot ID tells whether the peer has refused a repair request, an offer or a fetch.
                self.on_snapshot_unavailable(now, slot, snapshot);
                self.on_offer_refused(now, (key, from), snapshot);
                if self.is_fetching(key, snapshot) {
                    self.abort_snapshot(now, key);
                }
            }
        }
    }

    fn is_fetching(&self, key: ReplicaKey, snapshot: u64) -> bool {
        self.snapshots.incoming.get(&key).is_some_and(|incoming| incoming.snapshot == snapshot)
    }

    pub(crate) fn on_snapshot_task_result(&mut self, now: Now, task: SnapshotTaskResult) {
        match task {
            SnapshotTaskResult::Discarded { key, result } => self.on_tree_discarded(now, key, result),
            SnapshotTaskResult::ChunkRead { key, to, snapshot, at, result } => {
                self.on_chunk_read(now, (key, to), snapshot, at, result);
            }
            SnapshotTaskResult::ChunksWritten { key, snapshot, result: Err(error) }
                if self.is_fetching(key, snapshot) =>
            {
                tracing::warn!(
                    "store {} cannot write a snapshot of shard {}, so the transfer starts again: {error}; if this \
                     lasts, check the disk",
                    self.env.config.id,
                    key.shard
                );
                self.wal.on_table_error(now, &error);
                self.abort_snapshot(now, key);
            }
            SnapshotTaskResult::ChunksWritten { key, .. } => self.advance_incoming(now, key),
            SnapshotTaskResult::Installed { installation, result } => {
                self.on_snapshot_installed(now, installation, result)
            }
            SnapshotTaskResult::Replaced { key, at, source, new, result } => {
                if let Some(slot) = self.shards.slot_of(key) {
                    self.on_tree_replaced(slot, &at, source, new, result);
                }
            }
        }
    }

    /// Starts the transfers that have waited for a slot or for the rate limit, resends messages, and applies timeouts.
    pub(crate) fn snapshot_tick(&mut self, now: Now) {
        if now.boot_ns < self.snapshots.next_tick_ns {
            return;
        }
        self.snapshots.next_tick_ns = u64::MAX;
        if !std::mem::replace(&mut self.snapshots.is_resumed, true) {
            self.resume_incoming(now);
        }
        self.tick_outgoing(now);
        self.tick_incoming(now);
        let snapshots = &mut self.snapshots;
        snapshots.awaits_job = snapshots.outgoing.values().any(Outgoing::is_preparing)
            || snapshots.incoming.values().any(|incoming| incoming.complete_ns.is_some());
        if !snapshots.outgoing.is_empty() || !snapshots.incoming.is_empty() || !snapshots.kept.is_empty() {
            snapshots.tick_by(now.boot_ns + TICK_NS);
        }
    }
}
