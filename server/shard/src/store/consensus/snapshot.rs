//! Snapshot transfer, for a follower that needs compacted entries (Raft §7) and for corruption repair.
//!
//! A snapshot is the set of a tree's tables. The sender pins its tables and sends an `Offer`. The receiver pulls the
//! tables that it lacks, one `Fetch` and `Chunk` at a time, installs them, and replies `Installed`. Offers and fetches
//! are resent after a timeout, so a lost message costs only a retry.

use crate::host::{ConnId, Host};
use crate::store::consensus::repair::{CORRUPT_PEER_TTL_NS, CorruptPeers};
use crate::store::consensus::replica::Repair;
use crate::store::consensus::session_table::load_sessions;
use crate::store::shard_state::ShardState;
use crate::store::slot::{ReplicaKey, Slot};
use crate::store::{Store, TaskResult};
use bytes::Bytes;
use ringkv_core::raft::{Input, PeerStatus, ProgressState};
use ringkv_core::sessions::Sessions;
use ringkv_storage::disk::Disk;
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::{FlushPoint, SnapshotReceiver, TableSet};
use ringkv_storage::wal::{HardState, Record, ReplicaState, ShardState as ShardRecord};
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::{MemberId, Now, StoreId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::snapshot::{CHUNK_BYTES_MAX, OfferedTable, SnapshotBody, SnapshotMessage};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Delay before an unanswered offer or fetch is resent, ns.
const RESEND_NS: u64 = 500_000_000;
/// Time without a fetch after which the sender releases a snapshot, ns.
const IDLE_TIMEOUT_NS: u64 = 10_000_000_000;
/// Number of consecutive fetch retries after which the receiver aborts.
const FETCH_ATTEMPTS_MAX: u32 = 20;
/// Time without contact after which a follower no longer extends the WAL retention, ns.
const FOLLOWER_TIMEOUT_NS: u64 = 30_000_000_000;
/// Maximum extra WAL retention for followers that fetch snapshots. It is capped because recovery reads the whole WAL
/// into memory.
const EXTRA_RETENTION_BYTES_MAX: u64 = 256 << 20;

struct OutgoingSnapshot<D: Disk> {
    key: ReplicaKey,
    to: MemberId,
    tables: TableSet<D>,
    /// The encoded offer, which is resent until the first fetch arrives.
    offer: Vec<u8>,
    fetch_started: bool,
    offered_ns: u64,
    last_active_ns: u64,
}

pub(super) struct IncomingSnapshot<D: Disk> {
    pub(super) from: MemberId,
    pub(super) snapshot: u64,
    pub(super) flush_point: FlushPoint,
    pub(super) tables: Vec<OfferedTable>,
    /// Position in `tables` of the table to fetch next, and the offset within it.
    table: usize,
    offset: u64,
    pub(super) receiver: Rc<SnapshotReceiver<D>>,
    requested_ns: u64,
    attempts: u32,
    /// A chunk is being written.
    writing: bool,
}

/// A store's outgoing snapshots, by snapshot id, and its incoming snapshots, by replica.
pub(super) struct SnapshotTransfers<D: Disk> {
    outgoing: BTreeMap<u64, OutgoingSnapshot<D>>,
    pub(super) incoming: BTreeMap<ReplicaKey, IncomingSnapshot<D>>,
    /// Followers that were offered a snapshot and are not yet replicating normally, each with the snapshot's size in
    /// bytes.
    lagging: BTreeMap<(ReplicaKey, MemberId), u64>,
    /// Remote replicas that must not be offered leadership.
    pub(super) corrupt_peers: CorruptPeers,
}

impl<D: Disk> Default for SnapshotTransfers<D> {
    fn default() -> SnapshotTransfers<D> {
        SnapshotTransfers {
            outgoing: BTreeMap::new(),
            incoming: BTreeMap::new(),
            lagging: BTreeMap::new(),
            corrupt_peers: CorruptPeers::new(),
        }
    }
}

impl<D: Disk> SnapshotTransfers<D> {
    pub(super) fn len(&self) -> usize {
        self.outgoing.len() + self.incoming.len()
    }

    /// Drops all transfers of a replica that is being deleted.
    pub(super) fn forget(&mut self, key: ReplicaKey) {
        self.outgoing.retain(|_, outgoing| outgoing.key != key);
        self.incoming.remove(&key);
        self.lagging.retain(|(lagging, _), _| *lagging != key);
    }

    /// Returns the bytes that the replica `key` has of the snapshot that it is fetching, and the snapshot's size.
    pub(super) fn incoming_progress(&self, key: ReplicaKey) -> Option<(u64, u64)> {
        let incoming = self.incoming.get(&key)?;
        let bytes = |tables: &[OfferedTable]| tables.iter().fold(0, |sum: u64, table| sum.saturating_add(table.bytes));
        Some((bytes(&incoming.tables[..incoming.table]).saturating_add(incoming.offset), bytes(&incoming.tables)))
    }

    pub(super) fn next_deadline_ns(&self) -> u64 {
        let out = self
            .outgoing
            .values()
            .map(|o| if o.fetch_started { o.last_active_ns + IDLE_TIMEOUT_NS } else { o.offered_ns + RESEND_NS });
        let inc = self.incoming.values().map(|i| i.requested_ns + RESEND_NS);
        out.chain(inc).min().unwrap_or(u64::MAX)
    }

    /// Returns whether `to` is actively fetching a snapshot from the replica `key`.
    fn is_being_fetched(&self, now: Now, key: ReplicaKey, to: MemberId) -> bool {
        let is_active = |o: &OutgoingSnapshot<D>| o.fetch_started && now.boot_ns < o.last_active_ns + IDLE_TIMEOUT_NS;
        self.outgoing.values().any(|o| (o.key, o.to) == (key, to) && is_active(o))
    }

    /// Returns the replicas whose incoming snapshot is due for a retry.
    fn stalled_fetches(&self, now: Now) -> Vec<ReplicaKey> {
        self.incoming.iter().filter(|(_, i)| now.boot_ns >= i.requested_ns + RESEND_NS).map(|(&s, _)| s).collect()
    }

    /// Resends the offers to `to` after a reconnect, because that store may have restarted and lost them.
    pub(super) fn on_link_up(&mut self, now: Now, to: StoreId) {
        for outgoing in self.outgoing.values_mut().filter(|outgoing| outgoing.to.store == to) {
            (outgoing.fetch_started, outgoing.offered_ns) = (false, now.boot_ns);
        }
    }
}

/// The result of a snapshot task. `Installed` ends a Raft snapshot, and `Replaced` ends a repair's tree replacement.
pub(crate) enum SnapshotTaskResult {
    ChunkRead {
        key: ReplicaKey,
        to: MemberId,
        snapshot: u64,
        table: [u8; 16],
        offset: u64,
        result: Result<Bytes, StorageError>,
    },
    ChunkWritten {
        key: ReplicaKey,
        snapshot: u64,
        result: Result<(), StorageError>,
    },
    Installed {
        key: ReplicaKey,
        at: FlushPoint,
        from: MemberId,
        snapshot: u64,
        result: Result<Sessions, StorageError>,
    },
    Replaced {
        key: ReplicaKey,
        at: FlushPoint,
        source: (MemberId, u64),
        new: bool,
        result: Result<Sessions, StorageError>,
    },
}

impl<H: Host> Store<H> {
    /// Sends `body` from the replica `key` to `to`. Does nothing if the store no longer has that replica.
    pub(super) fn send_snapshot_message(&mut self, key: ReplicaKey, to: MemberId, snapshot: u64, body: SnapshotBody) {
        if let Some(slot) = self.shards.slot_of(key) {
            let bytes = self.encode_snapshot_message(slot, to, snapshot, body);
            self.net.links.send_bulk(to.store, Kind::Snapshot, &bytes);
        }
    }

    fn encode_snapshot_message(&self, slot: Slot, to: MemberId, snapshot: u64, body: SnapshotBody) -> Vec<u8> {
        let state = &self.shards[slot];
        let (shard, generation, from) = (state.shard, state.generation, state.replica.id());
        let mut bytes = Vec::new();
        SnapshotMessage { shard, generation, from, to: to.replica, snapshot, body }.encode(&mut bytes);
        bytes
    }

    /// Pins the tree's tables and offers them to `to`. The tables cover all compacted entries, because the WAL discards
    /// only flushed entries. If there is nothing to offer, Raft is told that the transfer failed.
    pub(super) fn offer_snapshot(&mut self, now: Now, slot: Slot, to: MemberId) {
        self.check_corruption(now, slot);
        let state = &self.shards[slot];
        let key = state.key();
        if self.consensus.snapshots.is_being_fetched(now, key, to) {
            return; // Raft timed out, but the follower is still fetching. Keep its progress.
        }
        let tables = state.tree.tables();
        let at = tables.flush_point();
        let config = Configuration::decode(at.config.clone());
        let usable = !state.replica.repair.is_corrupt() && at.index >= state.replica.raft.compacted().0 && at.index > 0;
        let (Ok(config), true) = (config, usable) else {
            tracing::error!(shard = %key.shard, index = at.index, "cannot offer snapshot: tables are corrupt or too old");
            return self.step(slot, now, Input::SnapshotDone { to, index: 0 });
        };
        // This matches a follower that Raft wants to catch up, and not a peer that requested a repair.
        let waits = |peer: &&PeerStatus| peer.member == to && peer.state == ProgressState::Snapshot;
        if state.replica.raft.status().peers.iter().find(waits).is_some_and(|peer| at.index <= peer.matched) {
            // The follower already has everything in the tables, so its next entries are corrupt in the WAL. Flush them
            // into tables first.
            self.flush_for_peer(now, slot);
            return self.step(slot, now, Input::SnapshotDone { to, index: 0 });
        }
        let snapshot = self.host.random();
        let body = SnapshotBody::Offer {
            term: state.replica.raft.term(),
            index: at.index,
            index_term: at.term,
            log_time_ms: at.log_time_ms,
            config_index: at.config_index,
            config,
            tables: tables.list(),
        };
        let offer = self.encode_snapshot_message(slot, to, snapshot, body);
        self.net.links.send_bulk(to.store, Kind::Snapshot, &offer);
        self.consensus.snapshots.outgoing.retain(|_, o| (o.key, o.to) != (key, to));
        self.consensus.snapshots.lagging.insert((key, to), tables.list().iter().map(|table| table.bytes).sum());
        let (offered_ns, last_active_ns) = (now.boot_ns, now.boot_ns);
        self.consensus.snapshots.outgoing.insert(
            snapshot,
            OutgoingSnapshot { key, to, tables, offer, fetch_started: false, offered_ns, last_active_ns },
        );
        self.counters.snapshots_sent += 1;
        tracing::info!(store = %self.config.id, shard = %key.shard, %to, index = at.index, "snapshot offered");
    }

    /// Extends the WAL retention by the size of the snapshots that followers are fetching.
    ///
    /// A follower next needs the entries written during its transfer. If the WAL discarded them, the follower would
    /// need one snapshot after another for as long as writes continue.
    pub(crate) fn retain_wal_for_followers(&mut self, now: Now) {
        let mut lagging = std::mem::take(&mut self.consensus.snapshots.lagging);
        lagging.retain(|&(key, to), _| {
            let peers =
                self.shards.slot_of(key).map(|slot| self.shards[slot].replica.raft.status().peers).unwrap_or_default();
            let lagging = |peer: &PeerStatus| {
                peer.member == to
                    && peer.state != ProgressState::Replicate
                    && now.boot_ns < peer.last_contact_ns + FOLLOWER_TIMEOUT_NS
            };
            peers.iter().any(lagging)
        });
        let extra_bytes = lagging.values().sum::<u64>().min(EXTRA_RETENTION_BYTES_MAX);
        self.wal.storage.set_retention(self.config.limits.wal_retention_bytes.saturating_add(extra_bytes));
        self.consensus.snapshots.lagging = lagging;
    }

    pub(crate) fn on_snapshot_message(&mut self, now: Now, conn: ConnId, from: StoreId, body: Bytes) {
        let Ok(message) = SnapshotMessage::decode(body) else {
            self.counters.bad_frames += 1;
            self.host.close(conn);
            return;
        };
        let (key, snapshot) = (ReplicaKey { shard: message.shard, id: message.to }, message.snapshot);
        let from = MemberId { store: from, replica: message.from };
        let Some(slot) = self.shards.slot_of(key) else { return };
        if self.shards[slot].replica.is_stopped() || self.shards[slot].generation != message.generation {
            return;
        }
        match message.body {
            offer @ SnapshotBody::Offer { .. } => self.on_snapshot_offer(now, slot, from, snapshot, offer),
            SnapshotBody::Fetch { table, offset, bytes } => {
                self.on_chunk_request(now, key, (from, snapshot), table, offset, bytes);
            }
            SnapshotBody::Chunk { table, offset, bytes } => self.on_chunk(key, snapshot, table, offset, bytes),
            SnapshotBody::RepairRequest { index } => self.on_repair_request(now, slot, from, snapshot, index),
            SnapshotBody::Unavailable => {
                self.on_snapshot_unavailable(now, slot, snapshot);
                if self.consensus.snapshots.incoming.get(&key).is_some_and(|i| i.snapshot == snapshot) {
                    self.abort_snapshot(key);
                }
            }
            SnapshotBody::Installed { index } => {
                if self.consensus.snapshots.outgoing.get(&snapshot).is_some_and(|o| (o.key, o.to) == (key, from)) {
                    self.consensus.snapshots.outgoing.remove(&snapshot);
                    self.step(slot, now, Input::SnapshotDone { to: from, index });
                }
            }
        }
    }

    /// Starts fetching an offered snapshot if Raft or a repair needs it.
    fn on_snapshot_offer(&mut self, now: Now, slot: Slot, from: MemberId, snapshot: u64, body: SnapshotBody) {
        let key = self.shards[slot].key();
        let SnapshotBody::Offer { index, index_term, log_time_ms, config_index, config, tables, .. } = body else {
            return;
        };
        let replica = &self.shards[slot].replica;
        if replica.is_busy() {
            return;
        }
        let needed = replica.raft.needs_snapshot(index, index_term) || self.can_repair_from(slot, index, index_term);
        let state = &self.shards[slot];
        if !needed {
            // The log already holds the snapshot's last entry, applied or not. Replication can continue after it.
            let body = SnapshotBody::Installed { index: state.replica.applied.max(index) };
            self.send_snapshot_message(key, from, snapshot, body);
            return;
        }
        // Ignore a repeated offer, and do not let another offer displace an active transfer.
        let running = self.consensus.snapshots.incoming.get(&key);
        if running.is_some_and(|i| i.snapshot == snapshot || now.boot_ns < i.requested_ns + 2 * RESEND_NS) {
            return;
        }
        let mut bytes = Vec::new();
        config.encode(&mut bytes);
        let flush_point = FlushPoint { index, term: index_term, log_time_ms, config_index, config: Bytes::from(bytes) };
        let receiver = Rc::new(state.tree.receive());
        let incoming = IncomingSnapshot {
            from,
            snapshot,
            flush_point,
            tables,
            table: 0,
            offset: 0,
            receiver,
            requested_ns: now.boot_ns,
            attempts: 0,
            writing: false,
        };
        tracing::info!(store = %self.config.id, shard = %key.shard, %from, index, "fetching snapshot");
        if self.consensus.snapshots.incoming.insert(key, incoming).is_some() {
            self.counters.snapshots_interrupted += 1;
        }
        self.fetch_next_chunk(now, key);
    }

    /// Abandons an incoming snapshot and notifies its sender.
    fn abort_snapshot(&mut self, key: ReplicaKey) {
        if let Some(incoming) = self.consensus.snapshots.incoming.remove(&key) {
            self.counters.snapshots_interrupted += 1;
            self.send_snapshot_aborted(key, incoming.from, incoming.snapshot);
        }
    }

    /// Reports a failed transfer as `Installed` at index 0, so that the sender can make a new offer without waiting for
    /// its timeout.
    pub(super) fn send_snapshot_aborted(&mut self, key: ReplicaKey, from: MemberId, snapshot: u64) {
        self.send_snapshot_message(key, from, snapshot, SnapshotBody::Installed { index: 0 });
    }

    /// Requests the next chunk, or installs the snapshot if it is complete. Tables that the tree already has are
    /// skipped.
    fn fetch_next_chunk(&mut self, now: Now, key: ReplicaKey) {
        let Some(slot) = self.shards.slot_of(key) else { return };
        let compacting = self.shards[slot].maintenance.is_compacting();
        let Some(incoming) = self.consensus.snapshots.incoming.get_mut(&key) else { return };
        incoming.requested_ns = now.boot_ns;
        let is_complete = |i: &IncomingSnapshot<_>| {
            let received = |t: &OfferedTable| i.offset.max(i.receiver.received(t.id)) >= t.bytes;
            i.tables.get(i.table).is_some_and(|t| received(t) || i.receiver.has(t.id))
        };
        while is_complete(incoming) {
            incoming.table += 1;
            incoming.offset = 0;
        }
        if incoming.table == incoming.tables.len() && !compacting {
            // A compaction that was running at the time of the offer may have removed a skipped table.
            let receiver = &incoming.receiver;
            let is_missing = |t: &OfferedTable| !receiver.has(t.id) && receiver.received(t.id) < t.bytes;
            if let Some(at) = incoming.tables.iter().position(is_missing) {
                (incoming.table, incoming.offset) = (at, receiver.received(incoming.tables[at].id));
            }
        }
        let Some(table) = incoming.tables.get(incoming.table) else { return self.install_snapshot(slot, key) };
        let bytes = (table.bytes - incoming.offset).min(CHUNK_BYTES_MAX as u64) as u32;
        let (to, snapshot) = (incoming.from, incoming.snapshot);
        let body = SnapshotBody::Fetch { table: table.id, offset: incoming.offset, bytes };
        self.send_snapshot_message(key, to, snapshot, body);
    }

    fn on_chunk_request(
        &mut self,
        now: Now,
        key: ReplicaKey,
        (from, snapshot): (MemberId, u64),
        table: [u8; 16],
        offset: u64,
        bytes: u32,
    ) {
        let known = self.consensus.snapshots.outgoing.get_mut(&snapshot).filter(|o| o.to == from && o.key == key);
        let Some(outgoing) = known else {
            self.send_snapshot_message(key, from, snapshot, SnapshotBody::Unavailable);
            return;
        };
        outgoing.last_active_ns = now.boot_ns;
        outgoing.fetch_started = true;
        let tables = outgoing.tables.clone();
        // Do not offer leadership to a peer that is fetching tables.
        self.consensus.snapshots.corrupt_peers.insert((key.shard, from), now.boot_ns + CORRUPT_PEER_TTL_NS);
        let bytes = (bytes as usize).min(CHUNK_BYTES_MAX);
        let mailbox = self.mailbox.clone();
        self.host.spawn(async move {
            let result = tables.read(table, offset, bytes).await;
            mailbox.post(TaskResult::Snapshot(SnapshotTaskResult::ChunkRead {
                key,
                to: from,
                snapshot,
                table,
                offset,
                result,
            }));
        });
    }

    /// Writes a received chunk. Chunks that are duplicated, out of order or from another snapshot are ignored.
    fn on_chunk(&mut self, key: ReplicaKey, snapshot: u64, table: [u8; 16], offset: u64, bytes: Bytes) {
        let Some(incoming) = self.consensus.snapshots.incoming.get_mut(&key) else { return };
        let expected = incoming.tables.get(incoming.table).copied();
        let fits = expected.is_some_and(|t| t.id == table && offset + bytes.len() as u64 <= t.bytes);
        if incoming.snapshot != snapshot || incoming.writing || !fits || offset != incoming.offset || bytes.is_empty() {
            return;
        }
        let total = expected.map_or(0, |t| t.bytes);
        incoming.writing = true;
        incoming.offset += bytes.len() as u64;
        incoming.attempts = 0;
        let receiver = incoming.receiver.clone();
        let mailbox = self.mailbox.clone();
        self.host.spawn(async move {
            let result = receiver.write(table, total, offset, &bytes).await;
            drop(receiver);
            mailbox.post(TaskResult::Snapshot(SnapshotTaskResult::ChunkWritten { key, snapshot, result }));
        });
    }

    /// Installs a completely received snapshot, as a Raft snapshot or as a repair. If another task is using the tree,
    /// [`Store::snapshot_tick`] retries later.
    fn install_snapshot(&mut self, slot: Slot, key: ReplicaKey) {
        let ShardState { maintenance, replica, .. } = &self.shards[slot];
        if maintenance.is_busy() || replica.is_busy() {
            return;
        }
        let Some(incoming) = self.consensus.snapshots.incoming.remove(&key) else { return };
        let (index, term) = (incoming.flush_point.index, incoming.flush_point.term);
        let needed = replica.raft.needs_snapshot(index, term);
        if !needed && self.can_repair_from(slot, index, term) {
            if let Some(pending) = self.replace_tree(slot, incoming) {
                self.consensus.snapshots.incoming.insert(key, pending);
            }
            return;
        }
        // The log may have caught up during the transfer. Installing would then discard entries that may be
        // acknowledged.
        let state = &mut self.shards[slot];
        if !needed {
            let index = state.replica.applied.max(incoming.flush_point.index);
            let body = SnapshotBody::Installed { index };
            let snapshot = incoming.snapshot;
            self.send_snapshot_message(key, incoming.from, snapshot, body);
            return;
        }
        let tree = state.tree.clone();
        let (at, from, snapshot) = (incoming.flush_point, incoming.from, incoming.snapshot);
        let ids: Vec<_> = incoming.tables.iter().map(|t| t.id).collect();
        let Some(receiver) = Rc::into_inner(incoming.receiver) else { return };
        state.replica.installing = true;
        let budget = self.config.limits.session_bytes;
        let mailbox = self.mailbox.clone();
        self.host.spawn(async move {
            let result = match receiver.install(at.clone(), &ids).await {
                Ok(()) => load_sessions(&tree, budget).await,
                Err(error) => Err(error),
            };
            mailbox.post(TaskResult::Snapshot(SnapshotTaskResult::Installed { key, at, from, snapshot, result }));
        });
    }

    pub(crate) fn on_snapshot_task_result(&mut self, now: Now, task: SnapshotTaskResult) {
        match task {
            SnapshotTaskResult::ChunkRead { key, to, snapshot, table, offset, result } => {
                let Some(slot) = self.shards.slot_of(key) else { return };
                let body = match result {
                    Ok(bytes) => SnapshotBody::Chunk { table, offset, bytes },
                    Err(error) => {
                        tracing::error!(shard = %key.shard, %error, "cannot read a table for snapshot transfer");
                        self.check_corruption(now, slot);
                        SnapshotBody::Unavailable
                    }
                };
                self.send_snapshot_message(key, to, snapshot, body);
            }
            SnapshotTaskResult::ChunkWritten { key, snapshot, result } => {
                let Some(incoming) = self.consensus.snapshots.incoming.get_mut(&key) else { return };
                if incoming.snapshot != snapshot {
                    return;
                }
                incoming.writing = false;
                if let Err(error) = result {
                    tracing::warn!(shard = %key.shard, %error, "cannot write snapshot chunk; aborting the transfer");
                    self.abort_snapshot(key);
                    return;
                }
                self.fetch_next_chunk(now, key);
            }
            SnapshotTaskResult::Replaced { key, at, source, new, result } => {
                if let Some(slot) = self.shards.slot_of(key) {
                    self.on_tree_replaced(slot, &at, source, new, result);
                }
            }
            SnapshotTaskResult::Installed { key, at, from, snapshot, result } => {
                self.on_snapshot_installed(now, key, at, from, snapshot, result);
            }
        }
    }

    /// Resets the replica to an installed snapshot, records the snapshot in the WAL, and notifies Raft and the sender.
    fn on_snapshot_installed(
        &mut self,
        now: Now,
        key: ReplicaKey,
        at: FlushPoint,
        from: MemberId,
        snapshot: u64,
        result: Result<Sessions, StorageError>,
    ) {
        let Some(slot) = self.shards.slot_of(key) else { return };
        let state = &mut self.shards[slot];
        assert!(state.replica.installing, "a snapshot installation finished without being started");
        state.replica.installing = false;
        if self.failed.is_some() {
            return; // The store acknowledges nothing now. Recovery will find the tables ahead of the WAL.
        }
        let sessions = match result {
            Ok(sessions) => sessions,
            // The tables were replaced, but the state in memory cannot be made to match them.
            Err(error) if state.tree.flushed().is_some_and(|f| f.index == at.index) => return self.fail(now, error),
            Err(error) => {
                self.counters.snapshots_interrupted += 1;
                tracing::warn!(shard = %key.shard, %error, "cannot install snapshot; aborting the transfer");
                return self.send_snapshot_aborted(key, from, snapshot);
            }
        };
        let Ok(config) = Configuration::decode(at.config.clone()) else { return };
        debug_assert!(at.index > state.replica.applied, "a snapshot must advance the applied index");
        let (term, vote) = state.replica.raft.hard_state();
        state.replica.reset_applied(&at, sessions);
        (state.replica.last_delivered, state.replica.wal_flushed_index) = (at.index, at.index);
        self.counters.corruptions_repaired += u64::from(state.replica.repair.is_corrupt());
        state.replica.repair = Repair::default();
        let record = ShardRecord {
            shard: key.shard,
            generation: state.generation,
            replica: key.id,
            state: ReplicaState::Voter,
            hard: HardState { term, vote },
            compacted_index: at.index,
            compacted_term: at.term,
            flushed_index: at.index,
            acknowledged_index: 0,
            config_index: at.config_index,
            config: at.config.clone(),
        };
        // The tables are already durable. After a crash before this record, recovery finds them ahead of the WAL.
        self.wal.queue_records([Record::ShardState(record)]);
        let (index, config) = (at.index, (at.config_index, config));
        let input = Input::SnapshotInstalled { index, term: at.term, log_time_ms: at.log_time_ms, config };
        self.step(slot, now, input);
        self.wal.storage.set_flushed_index(key.shard, index);
        if let Some(observer) = &self.observer {
            observer.on_flush(key.shard, index);
        }
        self.counters.snapshots_installed += 1;
        tracing::info!(store = %self.config.id, shard = %key.shard, index, "snapshot installed");
        let body = SnapshotBody::Installed { index };
        self.send_snapshot_message(key, from, snapshot, body);
    }

    /// Retries or aborts stalled fetches, resends unanswered offers, and releases idle snapshots.
    pub(crate) fn snapshot_tick(&mut self, now: Now) {
        for key in self.consensus.snapshots.stalled_fetches(now) {
            let compacting = self.shards.slot_of(key).is_some_and(|slot| self.shards[slot].maintenance.is_compacting());
            let Some(incoming) = self.consensus.snapshots.incoming.get_mut(&key) else { continue };
            // A complete snapshot waits for a running compaction without a time limit.
            incoming.attempts += u32::from(!compacting || incoming.table < incoming.tables.len());
            if incoming.attempts > FETCH_ATTEMPTS_MAX {
                self.abort_snapshot(key);
            } else if incoming.writing {
                incoming.requested_ns = now.boot_ns;
            } else {
                self.fetch_next_chunk(now, key);
            }
        }
        let mut resend = Vec::new();
        let mut expired = Vec::new();
        for (&snapshot, outgoing) in &mut self.consensus.snapshots.outgoing {
            if now.boot_ns >= outgoing.last_active_ns + IDLE_TIMEOUT_NS {
                expired.push((snapshot, outgoing.key, outgoing.to));
            } else if !outgoing.fetch_started && now.boot_ns >= outgoing.offered_ns + RESEND_NS {
                outgoing.offered_ns = now.boot_ns;
                resend.push((outgoing.to, outgoing.offer.clone()));
            }
        }
        for (to, offer) in resend {
            self.net.links.send_bulk(to.store, Kind::Snapshot, &offer);
        }
        for (snapshot, key, to) in expired {
            self.consensus.snapshots.outgoing.remove(&snapshot);
            if let Some(slot) = self.shards.slot_of(key) {
                self.step(slot, now, Input::SnapshotDone { to, index: 0 });
            }
        }
    }
}
