//! The receiving side of a snapshot transfer: accepts an offer, and fetches its tables within the rate limit.

use super::rate::{Round, chunk_bytes};
use super::window::Window;
use super::{SILENCE_NS, SnapshotTaskResult, has_free_slot};
use crate::host::StoreDisk;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::SnapshotHandler;
use crate::store::shard_state::{ReplicaKey, Slot};
use bytes::Bytes;
use ringkv_core::raft::Input;
use ringkv_core::space::{CatchUp, Level};
use ringkv_storage::disk::Disk;
use ringkv_storage::error::DiskError;
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_storage::throttle::yield_budget::yield_now;
use ringkv_storage::tree::{CompactionExemption, FlushPoint, SnapshotReceiver};
use ringkv_wire::ids::{MemberId, Now, ShardId};
use ringkv_wire::msg::snapshot::{OfferedTable, SnapshotBody};
use ringkv_wire::ring::topology::ShardState;
use std::rc::Rc;

/// Time without a chunk after which the receiver repeats its requests, or sends a keepalive if it has none, ns.
const RESEND_NS: u64 = 500_000_000;
/// Time without a chunk after which the receiver repeats its requests even though the link is busy, ns.
const QUEUED_NS: u64 = 4_000_000_000;
/// Time without a reply after which an offer from another replica displaces a transfer, ns.
const DISPLACE_NS: u64 = 4 * RESEND_NS;
/// A fit sender displaces an unfit one whose transfer is slower than this, which is 1 MB/s.
const SLOW_NS_PER_BYTE: u64 = 1_000;
/// Time for which a complete snapshot waits for its replica, not counting a running compaction, ns.
const INSTALL_WAIT_NS: u64 = 10_000_000_000;
/// Time for which a replica keeps its received tables for another offer, ns.
const KEEP_NS: u64 = 60_000_000_000;
/// Time for which a move asks its previous source for tables before it accepts those of another replica, ns.
const ASK_SOURCE_NS: u64 = 5_000_000_000;

/// A snapshot that is being fetched.
pub(in crate::store::consensus) struct IncomingSnapshot {
    pub from: MemberId,
    pub snapshot: u64,
    pub flush_point: FlushPoint,
    pub tables: Vec<OfferedTable>,
    /// The task that writes chunks holds a second reference.
    pub receiver: Rc<SnapshotReceiver<StoreDisk>>,
    /// Whether the rate limit and the pause apply.
    pub is_move: bool,
    /// Whether the transfer goes on while the store is low on space.
    uses_reserve: bool,
    pub(super) round: Round,
    window: Window,
    /// Bytes that have arrived in this round.
    received_bytes: u64,
    /// Time of the sender's last message, of the last new request, and of the next repetition or keepalive.
    heard_ns: u64,
    requested_ns: u64,
    resend_ns: u64,
    started_ns: u64,
    /// Time of the last chunk.
    chunk_ns: u64,
    /// Time since which the snapshot is complete and waits for its replica.
    pub(super) complete_ns: Option<u64>,
}

/// The state that a replica keeps between two snapshots, so that it need not fetch the same tables again.
pub(super) struct Kept {
    /// The tables of an interrupted snapshot.
    pub(super) receiver: Option<Rc<SnapshotReceiver<StoreDisk>>>,
    /// Keeps the tables of the installed snapshot in the tree.
    _exemption: CompactionExemption<StoreDisk>,
    /// The replica whose tables these are. The tables of other replicas have other IDs.
    source: Option<MemberId>,
    /// Time of the first request to `source` for another offer.
    asked_ns: Option<u64>,
    /// The round that was just installed.
    installed: Option<Round>,
    /// A flush beyond this index shows that the replica follows the log again.
    flushed_index: u64,
    until_ns: u64,
}

/// Returns the length of the prefix of `table` that need not be fetched.
fn stored_bytes(receiver: &SnapshotReceiver<StoreDisk>, table: &OfferedTable) -> u64 {
    if receiver.has(table.id) { table.bytes } else { receiver.received(table.id).min(table.bytes) }
}

fn missing_bytes(receiver: &SnapshotReceiver<StoreDisk>, tables: &[OfferedTable]) -> u64 {
    tables.iter().map(|table| table.bytes - stored_bytes(receiver, table)).fold(0, u64::saturating_add)
}

impl IncomingSnapshot {
    /// Returns the bytes that the replica has of the snapshot, and the snapshot's size.
    pub(super) fn progress(&self) -> (u64, u64) {
        let total = self.tables.iter().map(|table| table.bytes).fold(0, u64::saturating_add);
        (total.saturating_sub(self.round.bytes.saturating_sub(self.received_bytes)), total)
    }

    fn is_writing(&self) -> bool {
        Rc::strong_count(&self.receiver) > 1
    }
}

impl SnapshotHandler<'_> {
    /// Starts fetching an offered snapshot if Raft or a repair needs it, and the store can take it now.
    pub(super) fn on_offer(&mut self, now: Now, slot: Slot, from: MemberId, snapshot: u64, body: SnapshotBody) {
        let SnapshotBody::Offer { index, index_term, log_time_ms, config_index, dropped, config, tables, .. } = body
        else {
            return;
        };
        let key = self.shards[slot].key();
        let replica = &self.shards[slot].replica;
        let running = self.snapshots.incoming.get(&key);
        if replica.is_busy() || running.is_some_and(|running| (running.from, running.snapshot) == (from, snapshot)) {
            return;
        }
        if !replica.raft.needs_snapshot(index, index_term) && !self.can_repair_from(slot, index, index_term) {
            return self.send_not_needed(slot, from, snapshot, index);
        }
        let is_too_slow = running.is_some() && self.would_fetch_from(now, key, from);
        // A sender has only one offer at a time, so its new one ends the old one. Other senders wait for silence.
        if is_too_slow || running.is_some_and(|old| old.from == from || now.boot_ns >= old.heard_ns + DISPLACE_NS) {
            self.abort_snapshot(now, key);
        }
        if is_too_slow {
            self.snapshots.kept.entry(key).and_modify(|kept| kept.source = None);
        }
        let is_move = self.is_joining(slot);
        // The replica would report the purged keys of a keyspace in its map as absent.
        let lacks_drop = key.shard != ShardId::META && dropped > self.env.map.dropped_count();
        let is_discarded = self.shards[slot].replica.repair.is_discarded;
        // A fast transfer would otherwise run into the floor before the next measurement, and leave no room to flush.
        let reserve_bytes = self.wal.reserve_bytes();
        let needed_bytes = tables.iter().map(|table| table.bytes).fold(reserve_bytes, u64::saturating_add);
        let is_tight = reserve_bytes > 0 && self.env.host.disk().free_bytes().is_some_and(|free| free < needed_bytes);
        let may_not_fit = is_tight && !is_move && key.shard != ShardId::META;
        let uses_reserve = is_discarded || may_not_fit || !self.has_space_for_tables(key);
        if self.awaits_parent(now, slot)
            || lacks_drop
            || !self.can_receive(key, from, is_move)
            || (is_move && !self.has_space_for_tables(key))
            || (is_move && self.ask_previous_source(now, key, from, index))
        {
            return self.send_snapshot_message(key, from, snapshot, SnapshotBody::Unavailable);
        }
        let plan = if uses_reserve { self.plan_catch_up(slot, &tables) } else { CatchUp::Fetch };
        let is_oversized = plan == CatchUp::Wait && (is_discarded || self.wal.space.level == Level::Enough);
        self.shards[slot].replica.repair.oversized_offer = is_oversized.then_some((index, index_term));
        if plan == CatchUp::Discard {
            self.discard_tree(slot, index, index_term);
        }
        if plan != CatchUp::Fetch {
            return self.send_snapshot_message(key, from, snapshot, SnapshotBody::Unavailable);
        }
        if is_discarded && self.can_repair_from(slot, index, index_term) {
            // Flushed entries are committed. The replica takes no appends, from which it would learn that.
            self.raft().step(slot, now, Input::Committed { index, term: index_term });
        }
        let kept = self.snapshots.kept.remove(&key);
        let previous = kept.as_ref().filter(|kept| kept.source == Some(from)).and_then(|kept| kept.installed);
        let receiver = kept.and_then(|kept| kept.receiver).unwrap_or_else(|| Rc::new(self.shards[slot].tree.receive()));
        receiver.retain(&tables);
        let round = Round::after(previous, missing_bytes(&receiver, &tables));
        let Round { bytes, speedup } = round;
        let store = self.env.config.id;
        tracing::debug!(%store, shard = %key.shard, %from, index, bytes, speedup, "fetching snapshot");
        let mut encoded = Vec::new();
        config.encode(&mut encoded);
        let incoming = IncomingSnapshot {
            from,
            snapshot,
            flush_point: FlushPoint { index, term: index_term, log_time_ms, config_index, config: encoded.into() },
            tables,
            receiver,
            is_move,
            uses_reserve,
            round,
            window: Window::default(),
            received_bytes: 0,
            heard_ns: now.boot_ns,
            requested_ns: 0,
            resend_ns: now.boot_ns,
            started_ns: now.boot_ns,
            chunk_ns: now.boot_ns,
            complete_ns: None,
        };
        self.snapshots.incoming.insert(key, incoming);
        self.snapshots.tick_by(now.boot_ns);
    }

    /// Returns whether the replica has no transfer, or one that is slow and whose sender is less fit than `source`.
    pub(in crate::store::consensus) fn would_fetch_from(&self, now: Now, key: ReplicaKey, source: MemberId) -> bool {
        self.snapshots.incoming.get(&key).is_none_or(|old| {
            // A fast transfer may itself have made its sender unfit, and would do the same to the next one.
            let expected_bytes = now.boot_ns.saturating_sub(old.started_ns) / SLOW_NS_PER_BYTE;
            let is_slow = old.complete_ns.is_none() && old.received_bytes < expected_bytes;
            is_slow && self.is_fitter(source, old.from)
        })
    }

    pub(super) fn is_fitter(&self, one: MemberId, other: MemberId) -> bool {
        self.env.unfit_peers.get(&one.store) < self.env.unfit_peers.get(&other.store)
    }

    /// Ends a transfer because the log already holds the snapshot's last entry. Replication can continue after it.
    pub(super) fn send_not_needed(&mut self, slot: Slot, from: MemberId, snapshot: u64, index: u64) {
        let body = SnapshotBody::Installed { index: self.shards[slot].replica.applied.max(index) };
        self.send_snapshot_message(self.shards[slot].key(), from, snapshot, body);
    }

    /// Returns whether the replica may fetch tables at the store's present level of space.
    fn has_space_for_tables(&self, key: ReplicaKey) -> bool {
        let uses_reserve = self.snapshots.incoming.get(&key).is_some_and(|incoming| incoming.uses_reserve);
        key.shard == ShardId::META || uses_reserve || self.wal.space.level == Level::Enough
    }

    fn can_receive(&self, key: ReplicaKey, from: MemberId, is_move: bool) -> bool {
        let snapshots = &self.snapshots;
        let receiver = snapshots.kept.get(&key).and_then(|kept| kept.receiver.as_ref());
        let is_writing = receiver.is_some_and(|receiver| Rc::strong_count(receiver) > 1);
        let is_blocked = is_writing || snapshots.incoming.contains_key(&key) || (is_move && self.are_moves_paused());
        let rivals = snapshots.incoming.values().filter(|other| !self.is_fitter(from, other.from));
        !is_blocked && has_free_slot(rivals.map(|incoming| incoming.is_move), is_move)
    }

    /// After a leader change, asks the previous source for tables that reach `index`. Most of its tables are already
    /// here. Returns `false` if the replica should take the offer of `from` instead.
    fn ask_previous_source(&mut self, now: Now, key: ReplicaKey, from: MemberId, index: u64) -> bool {
        let Some(kept) = self.snapshots.kept.get_mut(&key) else { return false };
        let Some(source) = kept.source.filter(|source| *source != from && self.net.links.is_up(source.store)) else {
            return false;
        };
        let asks = now.boot_ns < *kept.asked_ns.get_or_insert(now.boot_ns) + ASK_SOURCE_NS;
        if asks {
            self.send_snapshot_message(key, source, self.env.host.random(), SnapshotBody::RepairRequest { index });
        }
        asks
    }

    /// Abandons an incoming snapshot and notifies its sender. The received tables are kept for the next offer.
    pub(in crate::store::consensus) fn abort_snapshot(&mut self, now: Now, key: ReplicaKey) {
        let Some(incoming) = self.snapshots.incoming.remove(&key) else { return };
        self.counters.snapshots_interrupted += 1;
        self.send_snapshot_aborted(key, incoming.from, incoming.snapshot);
        if let Some(slot) = self.shards.slot_of(key) {
            let source = (incoming.received_bytes > 0).then_some(incoming.from);
            self.keep_tables(now, slot, Some(incoming.receiver), source, None);
        }
    }

    /// Reports a failed transfer as `Installed` at index 0, so that the sender can make a new offer without waiting for
    /// its timeout.
    pub(in crate::store::consensus) fn send_snapshot_aborted(
        &mut self,
        key: ReplicaKey,
        from: MemberId,
        snapshot: u64,
    ) {
        self.send_snapshot_message(key, from, snapshot, SnapshotBody::Installed { index: 0 });
    }

    pub(super) fn keep_tables(
        &mut self,
        now: Now,
        slot: Slot,
        receiver: Option<Rc<SnapshotReceiver<StoreDisk>>>,
        source: Option<MemberId>,
        installed: Option<Round>,
    ) {
        let key = self.shards[slot].key();
        let tree = &self.shards[slot].tree;
        let flushed_index = tree.levels().flushed_index();
        let until_ns = now.boot_ns + KEEP_NS;
        let kept = Kept {
            receiver,
            _exemption: tree.exempt_tables(),
            source,
            asked_ns: None,
            installed,
            flushed_index,
            until_ns,
        };
        self.snapshots.kept.insert(key, kept);
        self.snapshots.tick_by(now.boot_ns);
    }

    /// Takes over the tables that the replicas had received before the store restarted. Holds the tables of moving
    /// shards too, because either side of a move may have a part of them already.
    pub(super) fn resume_incoming(&mut self, now: Now) {
        for slot in self.shards.slots() {
            let receiver = self.shards[slot].tree.receive();
            let is_moving =
                self.env.map.shard(self.shards[slot].shard).is_some_and(|it| it.state == ShardState::Moving);
            if !receiver.is_empty() || (is_moving && self.shards[slot].tree.levels().table_count() > 0) {
                self.keep_tables(now, slot, Some(Rc::new(receiver)), None, None);
            }
        }
        self.env.engine.discard_received_tables();
    }

    /// Handles a chunk, or the empty reply to a keepalive.
    pub(super) fn on_chunk(&mut self, now: Now, key: ReplicaKey, snapshot: u64, at: ([u8; 16], u64), data: Bytes) {
        let incoming = self.snapshots.incoming.get_mut(&key);
        let Some(incoming) = incoming.filter(|incoming| incoming.snapshot == snapshot) else { return };
        let bytes = data.len() as u64;
        incoming.heard_ns = now.boot_ns;
        if incoming.window.on_chunk(at.0, at.1, data) {
            incoming.chunk_ns = now.boot_ns;
            incoming.received_bytes += bytes;
            incoming.resend_ns = now.boot_ns + RESEND_NS;
            self.counters.snapshot_bytes_received += bytes;
            self.advance_incoming(now, key);
        }
    }

    /// Writes the chunks that are ready and requests more, or installs the snapshot if it is complete.
    pub(super) fn advance_incoming(&mut self, now: Now, key: ReplicaKey) {
        self.write_chunks(key);
        self.request_chunks(now, key);
        let (Some(slot), Some(incoming)) = (self.shards.slot_of(key), self.snapshots.incoming.get_mut(&key)) else {
            return;
        };
        if incoming.is_writing() || !incoming.window.is_drained(&incoming.tables) {
            return;
        }
        if missing_bytes(&incoming.receiver, &incoming.tables) == 0 {
            incoming.complete_ns.get_or_insert(now.boot_ns);
            return self.install_snapshot(slot, key);
        }
        // A compaction that was running at the time of the offer has removed a table that was skipped.
        incoming.window = Window::default();
        incoming.complete_ns = None;
        self.request_chunks(now, key);
    }

    fn write_chunks(&mut self, key: ReplicaKey) {
        let disk = self.env.host.disk();
        let dir = self.env.config.dir.clone();
        let floor_bytes = self.wal.floor_bytes().filter(|_| key.shard != ShardId::META);
        let incoming = self.snapshots.incoming.get_mut(&key);
        let Some(incoming) = incoming.filter(|incoming| !incoming.is_writing()) else { return };
        let chunks = incoming.window.take_ready();
        if chunks.is_empty() {
            return;
        }
        let receiver = incoming.receiver.clone();
        let snapshot = incoming.snapshot;
        let freed_bytes = self.shards.slot_of(key).map_or(0, |slot| self.shards[slot].replica.repair.discarded_bytes);
        let floor_bytes = floor_bytes.filter(|_| incoming.progress().1 >= freed_bytes);
        let write = async move {
            for chunk in chunks {
                yield_now().await;
                // A fast transfer could fill the disk between two measurements.
                let needed_bytes = floor_bytes.map(|bytes| bytes + chunk.data.len() as u64);
                if needed_bytes.zip(disk.free_bytes()).is_some_and(|(needed, free)| free < needed) {
                    return Err(DiskError::NoSpace { path: dir }.into());
                }
                receiver.write(chunk.table.id, chunk.table.bytes, chunk.offset, &chunk.data).await?;
                if chunk.ends_table() {
                    receiver.finish(chunk.table.id).await?;
                }
            }
            Ok(())
        };
        self.env.spawn(async move {
            Activity::Snapshot.enter();
            let result = write.await;
            TaskResult::Snapshot(SnapshotTaskResult::ChunksWritten { key, snapshot, result })
        });
    }

    /// Fills the window, as far as the rate limit allows.
    fn request_chunks(&mut self, now: Now, key: ReplicaKey) {
        if !self.has_space_for_tables(key) {
            return;
        }
        let is_paused = self.are_moves_paused();
        let limit = self.move_bytes_per_s();
        loop {
            let snapshots = &mut self.snapshots;
            let Some(incoming) = snapshots.incoming.get_mut(&key).filter(|i| !(i.is_move && is_paused)) else { return };
            let IncomingSnapshot { window, tables, receiver, round, .. } = incoming;
            let limit = limit.filter(|_| incoming.is_move);
            let bytes_max = chunk_bytes(limit.map_or(u64::MAX, |limit| limit.saturating_mul(round.speedup)));
            let Some(bytes) = window.next_bytes(tables, |table| stored_bytes(receiver, table), bytes_max) else {
                return;
            };
            let cost = f64::from(bytes) / round.speedup as f64;
            if let Some(Err(retry_ns)) = limit.map(|limit| snapshots.bucket.take(now.boot_ns, limit, cost)) {
                return snapshots.tick_by(retry_ns);
            }
            if window.unanswered().next().is_none() {
                incoming.resend_ns = now.boot_ns + RESEND_NS;
            }
            incoming.requested_ns = now.boot_ns;
            let to = incoming.from;
            let snapshot = incoming.snapshot;
            let fetch = window.request(tables, bytes);
            self.send_snapshot_message(key, to, snapshot, fetch);
        }
    }

    /// Advances all incoming transfers, and discards the kept tables that no offer has needed.
    pub(super) fn tick_incoming(&mut self, now: Now) {
        // The transfer that has waited longest gets the next tokens.
        let mut keys: Vec<_> = self.snapshots.incoming.iter().map(|(k, i)| (i.requested_ns, *k)).collect();
        keys.sort();
        for (_, key) in keys {
            match self.shards.slot_of(key) {
                Some(slot) => self.tick_transfer(now, slot, key),
                None => self.snapshots.forget(key),
            }
        }
        let mut kept = std::mem::take(&mut self.snapshots.kept);
        kept.retain(|key, kept| {
            let Some(slot) = self.shards.slot_of(*key) else { return false };
            if self.are_moves_paused() && self.is_joining(slot) && !self.wal.lacks_space(self.env) {
                kept.until_ns = now.boot_ns + KEEP_NS;
            }
            let state = &self.shards[slot];
            let has_flushed = state.tree.levels().flushed().is_some_and(|at| at.index > kept.flushed_index);
            now.boot_ns < kept.until_ns && (!has_flushed || state.replica.repair.is_corrupt())
        });
        self.snapshots.kept = kept;
    }

    fn tick_transfer(&mut self, now: Now, slot: Slot, key: ReplicaKey) {
        let is_move = self.is_joining(slot);
        let state = &self.shards[slot];
        let has_space = self.has_space_for_tables(key);
        let Some(incoming) = self.snapshots.incoming.get_mut(&key) else { return };
        incoming.is_move = is_move;
        let from = incoming.from;
        let snapshot = incoming.snapshot;
        let at = &incoming.flush_point;
        if !state.replica.raft.needs_snapshot(at.index, at.term) && !state.replica.repair.is_corrupt() {
            let index = at.index;
            self.snapshots.incoming.remove(&key);
            return self.send_not_needed(slot, from, snapshot, index);
        }
        if state.maintenance.is_compacting() {
            incoming.complete_ns = incoming.complete_ns.map(|_| now.boot_ns);
        }
        let deadline_ns = incoming.complete_ns.map_or(incoming.heard_ns + SILENCE_NS, |ns| ns + INSTALL_WAIT_NS);
        // A transfer that waits for space would keep the sender from compacting.
        let is_blocked = !has_space && incoming.complete_ns.is_none() && now.boot_ns > incoming.chunk_ns + DISPLACE_NS;
        if now.boot_ns >= deadline_ns || self.env.failed.is_some() || is_blocked {
            return self.abort_snapshot(now, key);
        }
        self.advance_incoming(now, key);
        let incoming = self.snapshots.incoming.get_mut(&key);
        let Some(incoming) = incoming.filter(|incoming| now.boot_ns >= incoming.resend_ns) else { return };
        // Back off while the sender is silent, because the first replies may only be slow.
        incoming.resend_ns = now.boot_ns + RESEND_NS.max(now.boot_ns.saturating_sub(incoming.heard_ns) / 2);
        // While the link is busy, the chunks are probably queued behind other data, and not lost.
        let is_queued =
            now.boot_ns < incoming.chunk_ns + QUEUED_NS && self.net.conns.is_receiving_bulk(now, from.store);
        let mut fetches: Vec<_> = incoming.window.unanswered().filter(|_| !is_queued).collect();
        if fetches.is_empty() {
            fetches.push(SnapshotBody::Fetch { table: [0; 16], offset: 0, bytes: 0 });
        }
        fetches.into_iter().for_each(|fetch| self.send_snapshot_message(key, from, snapshot, fetch));
    }
}
