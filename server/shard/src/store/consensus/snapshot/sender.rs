//! The sending side of a snapshot transfer: queues the peers that need tables, offers the tables, and serves chunks.

use super::{SILENCE_NS, SnapshotTaskResult, has_free_slot};
use crate::host::StoreDisk;
use crate::store::consensus::snapshot::window::WINDOW_CHUNKS;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::SnapshotHandler;
use crate::store::shard_state::{ReplicaKey, Slot, TreeWriter};
use bytes::Bytes;
use ringkv_core::raft::{Input, PeerStatus, ProgressState};
use ringkv_storage::error::StorageError;
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_storage::throttle::yield_budget::yield_now;
use ringkv_storage::tree::{CompactionExemption, TableSet};
use ringkv_wire::ids::{MemberId, Now};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::snapshot::{CHUNK_BYTES_MAX, SnapshotBody};
use std::collections::BTreeSet;

/// Delay before an unanswered or refused offer is repeated, ns.
const REOFFER_NS: u64 = 500_000_000;
/// Time after which an offer that nobody fetches gives its slot to a queued transfer, ns.
const UNANSWERED_NS: u64 = 2_000_000_000;
/// Maximum time for which an offer waits for a flush and for a running compaction, ns.
const PREPARE_NS: u64 = 5_000_000_000;
/// Interval at which the sender checks whether those jobs have finished, ns.
const PREPARE_POLL_NS: u64 = 10_000_000;
/// Time for which the sender keeps its compaction exemption after a round, and its extra WAL for a silent peer, ns.
const LINGER_NS: u64 = 30_000_000_000;

/// A local replica and the peer that it sends tables to.
pub(super) type Route = (ReplicaKey, MemberId);

/// The sender's state of one peer's catch-up, which may take several rounds.
pub(super) struct Outgoing {
    phase: Phase,
    /// Whether the peer is a learner.
    is_move: bool,
    /// Keeps the tables that the peer has fetched in the tree, so that the next round offers them again.
    exemption: Option<CompactionExemption<StoreDisk>>,
    /// Whether the peer has accepted any offer.
    was_accepted: bool,
    /// The index up to which this round flushes the tree first. Repeated offers do not flush again.
    flush_index: Option<u64>,
    /// Size of the tables of the last offer.
    pub(super) table_bytes: u64,
}

enum Phase {
    /// Waits for `from_ns` and for a free slot.
    Queued {
        from_ns: u64,
    },
    /// Waits for a flush and for a running compaction. Tables that change now would have to be sent twice.
    Preparing {
        until_ns: u64,
    },
    Offered(Offer),
    /// A round has ended, and the peer may need another.
    Idle {
        until_ns: u64,
    },
}

struct Offer {
    snapshot: u64,
    tables: TableSet<StoreDisk>,
    /// The encoded offer.
    message: Vec<u8>,
    /// Time at which to send the offer again, or `None` while the peer fetches.
    resend_ns: Option<u64>,
    heard_ns: u64,
    /// Table and offset of the chunks that are being read.
    reading: BTreeSet<([u8; 16], u64)>,
}

impl Outgoing {
    /// Whether the transfer takes one of the store's slots.
    pub(super) fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Preparing { .. } | Phase::Offered(_))
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle { .. })
    }

    pub(super) fn is_preparing(&self) -> bool {
        matches!(self.phase, Phase::Preparing { .. })
    }
}

impl SnapshotHandler<'_> {
    /// Queues a snapshot for a follower that Raft cannot catch up from the log. Raft repeats this request every 10 s.
    pub(in crate::store::consensus) fn queue_snapshot(&mut self, now: Now, slot: Slot, to: MemberId) {
        let outgoing = self.outgoing_to(now, slot, to);
        if outgoing.is_idle() {
            outgoing.phase = Phase::Queued { from_ns: now.boot_ns };
        }
    }

    /// Offers the current tables to a peer that has asked for them. Returns `false` if the store has no free slot or
    /// the tables are unusable.
    pub(in crate::store::consensus) fn offer_on_request(&mut self, now: Now, slot: Slot, to: MemberId) -> bool {
        let route = (self.shards[slot].key(), to);
        let outgoing = self.outgoing_to(now, slot, to);
        let is_running = outgoing.is_running();
        let is_move = outgoing.is_move;
        // The peer may have sent its request before it saw an offer that it is fetching now.
        let is_fetched = matches!(outgoing.phase, Phase::Offered(Offer { resend_ns: None, .. }));
        is_fetched || ((is_running || self.can_send(to, is_move)) && self.offer_tables(now, slot, route))
    }

    fn outgoing_to(&mut self, now: Now, slot: Slot, to: MemberId) -> &mut Outgoing {
        let state = &self.shards[slot];
        let is_move = state.replica.raft.config().1.learners.contains(&to);
        self.snapshots.tick_by(now.boot_ns);
        let outgoing = self.snapshots.outgoing.entry((state.key(), to)).or_insert(Outgoing {
            phase: Phase::Idle { until_ns: 0 },
            is_move,
            exemption: None,
            was_accepted: false,
            flush_index: None,
            table_bytes: 0,
        });
        outgoing.is_move = is_move;
        outgoing
    }

    fn can_send(&self, to: MemberId, is_move: bool) -> bool {
        let running = self.snapshots.outgoing.iter().filter(|(_, outgoing)| outgoing.is_running());
        // A transfer to an unfit store may never end, and must not delay the repair that replaces that store.
        let rivals = running.filter(|((_, other), _)| !self.is_fitter(to, *other));
        has_free_slot(rivals.map(|(_, outgoing)| outgoing.is_move), is_move)
    }

    fn set_phase(&mut self, route: Route, phase: Phase) {
        let Some(outgoing) = self.snapshots.outgoing.get_mut(&route) else { return };
        outgoing.phase = phase;
        // A peer may lack space for a long time, and deletes must free the space of this tree meanwhile.
        let view = self.shards.slot_of(route.0).map(|slot| self.shards[slot].replica.group_view());
        let is_full = view.is_some_and(|view| view.low_on_space.contains(&route.1.store));
        if !outgoing.is_running() && (!outgoing.was_accepted || is_full) {
            outgoing.exemption = None;
        }
    }

    fn offer_of(&mut self, route: Route, snapshot: u64) -> Option<&mut Offer> {
        match &mut self.snapshots.outgoing.get_mut(&route)?.phase {
            Phase::Offered(offer) if offer.snapshot == snapshot => Some(offer),
            _ => None,
        }
    }

    /// Returns Raft's view of `to`, if the replica leads and `to` is alive and behind the entries in memory.
    fn lagging_peer(&self, now: Now, slot: Slot, to: MemberId) -> Option<PeerStatus> {
        let peer = self.shards[slot].replica.raft.status().peers.into_iter().find(|peer| peer.member == to)?;
        (peer.state != ProgressState::Replicate && now.boot_ns < peer.last_contact_ns + LINGER_NS).then_some(peer)
    }

    /// Advances all outgoing transfers. The one that has been queued longest gets the next free slot.
    pub(super) fn tick_outgoing(&mut self, now: Now) {
        let queued_ns = |outgoing: &Outgoing| if let Phase::Queued { from_ns } = outgoing.phase { from_ns } else { 0 };
        let mut routes: Vec<_> = self.snapshots.outgoing.iter().map(|(r, o)| (queued_ns(o), *r)).collect();
        routes.sort();
        for (_, route) in routes {
            match self.shards.slot_of(route.0) {
                Some(slot) => self.tick_route(now, slot, route),
                None => drop(self.snapshots.outgoing.remove(&route)),
            }
        }
    }

    fn tick_route(&mut self, now: Now, slot: Slot, route: Route) {
        let peer = self.lagging_peer(now, slot, route.1);
        let is_leader = self.shards[slot].replica.is_leader();
        let is_lagging = peer.is_some();
        // Raft probes a waiting follower from time to time.
        let waiting = peer.filter(|peer| peer.state != ProgressState::Fetch);
        let lacks_space = self.wal.lacks_space(self.env);
        let are_moves_paused = self.are_moves_paused();
        // A store with a hung disk cannot learn of its removal, and would hold the slot for good.
        let is_removed = self.env.map.shard(route.0.shard).is_some_and(|shard| shard.has_removed(route.1));
        let Some(outgoing) = self.snapshots.outgoing.get_mut(&route) else { return };
        let is_move = outgoing.is_move;
        let is_paused = is_move && are_moves_paused;
        let must_end = is_removed || (is_paused && lacks_space);
        // A transfer may stand still for any time, and must not keep dead data on a full disk meanwhile.
        if lacks_space && !outgoing.is_running() {
            outgoing.exemption = None;
        }
        match (&mut outgoing.phase, waiting) {
            (Phase::Queued { .. } | Phase::Preparing { .. }, None) => {
                self.set_phase(route, Phase::Idle { until_ns: now.boot_ns + LINGER_NS });
            }
            (&mut Phase::Queued { from_ns }, Some(peer)) => {
                let is_due = now.boot_ns >= from_ns && !is_paused && self.net.links.is_up(route.1.store);
                if is_due && !self.can_send(route.1, is_move) {
                    self.end_unanswered_round(now, route.1);
                }
                if is_due && self.can_send(route.1, is_move) {
                    self.begin_round(now, slot, route);
                    self.prepare_offer(now, slot, route, peer.matched, false);
                }
            }
            (&mut Phase::Preparing { until_ns }, Some(peer)) => {
                self.prepare_offer(now, slot, route, peer.matched, now.boot_ns >= until_ns);
            }
            (Phase::Offered(offer), _) if now.boot_ns >= offer.heard_ns + SILENCE_NS || must_end => {
                self.end_round(now, slot, route, 0);
            }
            (Phase::Offered(offer), _) => {
                // A peer that has stopped fetching may have restarted, or its last message may be lost.
                if now.boot_ns >= offer.resend_ns.unwrap_or(offer.heard_ns + 2 * REOFFER_NS) {
                    offer.resend_ns = Some(now.boot_ns + REOFFER_NS);
                    self.net.links.send_snapshot(route.1.store, &offer.message);
                }
            }
            (&mut Phase::Idle { until_ns }, _) => {
                // A former leader cannot see the peer's progress, but the peer may ask it for the next round.
                if now.boot_ns >= until_ns {
                    outgoing.exemption = None;
                }
                if !is_lagging && (is_leader || outgoing.exemption.is_none()) {
                    self.snapshots.outgoing.remove(&route);
                }
            }
        }
    }

    /// Frees a slot for the peer `waiting`, by ending one offer to another store that has stopped answering. Otherwise
    /// one failed node could hold all slots, while a shard needs `waiting` for its majority.
    fn end_unanswered_round(&mut self, now: Now, waiting: MemberId) {
        let is_unanswered = |(route, outgoing): &(&Route, &Outgoing)| {
            let Phase::Offered(offer) = &outgoing.phase else { return false };
            let is_fetching = offer.resend_ns.is_none() && self.net.links.is_up(route.1.store);
            route.1.store != waiting.store && !is_fetching && now.boot_ns >= offer.heard_ns + UNANSWERED_NS
        };
        let route = self.snapshots.outgoing.iter().find(is_unanswered).map(|(&route, _)| route);
        if let Some((route, slot)) = route.and_then(|route| Some((route, self.shards.slot_of(route.0)?))) {
            self.end_round(now, slot, route, 0);
        }
    }

    fn begin_round(&mut self, now: Now, slot: Slot, route: Route) {
        let Some(outgoing) = self.snapshots.outgoing.get_mut(&route) else { return };
        let state = &self.shards[slot];
        outgoing.phase = Phase::Preparing { until_ns: now.boot_ns + PREPARE_NS };
        outgoing.exemption.get_or_insert_with(|| state.tree.exempt_tables());
        outgoing.flush_index.get_or_insert(TreeWriter::applied(&state.replica));
    }

    /// Flushes the tree and then offers it. With a recent flush point, the peer needs few entries afterward.
    ///
    /// If `is_overdue`, older tables are offered too, so that a store with a full disk can still be drained.
    fn prepare_offer(&mut self, now: Now, slot: Slot, route: Route, matched: u64, is_overdue: bool) {
        self.snapshots.tick_by(now.boot_ns + PREPARE_POLL_NS);
        let state = &self.shards[slot];
        let flushed = state.tree.levels().flushed_index();
        let wanted = self.snapshots.outgoing.get(&route).and_then(|outgoing| outgoing.flush_index);
        let is_useful = flushed > matched;
        let is_recent = Some(flushed) >= wanted;
        let cannot_flush = now.boot_ns < state.maintenance.flush_from_ns && self.wal.lacks_space(self.env);
        let is_overdue = is_overdue || (cannot_flush && is_useful);
        let is_ready = is_useful && (is_overdue || (is_recent && !state.maintenance.is_compacting()));
        if is_ready || is_overdue {
            if !is_ready || !self.offer_tables(now, slot, route) {
                self.end_round(now, slot, route, 0);
            }
        } else if !is_useful || !is_recent {
            self.flushes().flush_for_peer(now, slot);
        }
    }

    /// Pins the tree's tables and offers them. They cover all compacted entries, because the WAL discards only flushed
    /// entries. Returns `false` if the tables are unusable.
    fn offer_tables(&mut self, now: Now, slot: Slot, route: Route) -> bool {
        self.raft().check_corruption(slot);
        let (key, to) = route;
        let state = &self.shards[slot];
        let tables = state.tree.levels().tables();
        let at = tables.flush_point();
        let list = tables.list();
        let usable = !state.replica.repair.is_corrupt() && at.index >= state.replica.raft.compacted().0 && at.index > 0;
        let (Ok(config), true) = (Configuration::decode(at.config.clone()), usable) else {
            tracing::error!(
                "store {} cannot send shard {} to {}, because its tables are corrupt or too old; see `kvctl status`",
                self.env.config.id,
                key.shard,
                self.env.node_name(to.store.node)
            );
            return false;
        };
        let snapshot = self.env.host.random();
        let table_bytes = list.iter().map(|table| table.bytes).sum();
        let body = SnapshotBody::Offer {
            term: state.replica.raft.term(),
            index: at.index,
            index_term: at.term,
            log_time_ms: at.log_time_ms,
            config_index: at.config_index,
            dropped: self.env.map.dropped_count(),
            config,
            tables: list,
        };
        let message = self.encode_snapshot_message(slot, to, snapshot, body);
        self.net.links.send_snapshot(to.store, &message);
        let Some(outgoing) = self.snapshots.outgoing.get_mut(&route) else { return false };
        outgoing.exemption = Some(state.tree.exempt_tables());
        outgoing.table_bytes = table_bytes;
        let resend_ns = Some(now.boot_ns + REOFFER_NS);
        let heard_ns = now.boot_ns;
        outgoing.phase =
            Phase::Offered(Offer { snapshot, tables, message, resend_ns, heard_ns, reading: BTreeSet::new() });
        tracing::debug!(store = %self.env.config.id, shard = %key.shard, %to, index = at.index, "snapshot offered");
        true
    }

    /// Releases the pinned tables, and tells Raft that the peer has reached `index`, or 0 if the round has failed.
    fn end_round(&mut self, now: Now, slot: Slot, route: Route, index: u64) {
        self.set_phase(route, Phase::Idle { until_ns: now.boot_ns + LINGER_NS });
        self.snapshots.tick_by(now.boot_ns);
        self.raft().step(slot, now, Input::SnapshotDone { to: route.1, index });
    }

    /// Handles the end of a transfer. If the log no longer reaches back to `index`, the next round keeps the slot.
    pub(super) fn on_peer_installed(&mut self, now: Now, slot: Slot, route: Route, snapshot: u64, index: u64) {
        if self.offer_of(route, snapshot).is_none() {
            return;
        }
        self.end_round(now, slot, route, index);
        if let Some(outgoing) = self.snapshots.outgoing.get_mut(&route).filter(|_| index > 0) {
            outgoing.flush_index = None;
            if index < self.shards[slot].replica.raft.compacted().0 {
                self.begin_round(now, slot, route);
            }
        }
    }

    /// Handles a peer that cannot take an offer now. The offer gives up its slot and its pin.
    pub(super) fn on_offer_refused(&mut self, now: Now, route: Route, snapshot: u64) {
        if self.offer_of(route, snapshot).is_some() {
            self.set_phase(route, Phase::Queued { from_ns: now.boot_ns + REOFFER_NS });
            self.snapshots.tick_by(now.boot_ns);
        }
    }

    /// Starts reading a requested chunk. A request for 0 bytes is a keepalive.
    pub(super) fn on_fetch(&mut self, now: Now, route: Route, snapshot: u64, at: ([u8; 16], u64), bytes: u32) {
        let (key, to) = route;
        let (table, offset) = at;
        let Some(offer) = self.offer_of(route, snapshot) else {
            return self.send_snapshot_message(key, to, snapshot, SnapshotBody::Unavailable);
        };
        let is_first = offer.resend_ns.take().is_some();
        offer.heard_ns = now.boot_ns;
        // A slow disk makes the peer repeat its requests. Reading them twice would make the disk slower still.
        let is_new = bytes > 0 && offer.reading.len() < 2 * WINDOW_CHUNKS && offer.reading.insert(at);
        let tables = is_new.then(|| offer.tables.clone());
        self.counters.snapshots_sent += u64::from(is_first);
        self.snapshots.outgoing.entry(route).and_modify(|outgoing| outgoing.was_accepted = true);
        if bytes == 0 {
            self.send_snapshot_message(key, to, snapshot, SnapshotBody::Chunk { table, offset, bytes: Bytes::new() });
        }
        let Some(tables) = tables else { return };
        self.env.spawn(async move {
            Activity::Snapshot.enter();
            // A whole window of requests arrives together, and a host may start a task within `spawn`.
            yield_now().await;
            let result = tables.read(table, offset, (bytes as usize).min(CHUNK_BYTES_MAX)).await;
            TaskResult::Snapshot(SnapshotTaskResult::ChunkRead { key, to, snapshot, at, result })
        });
    }

    pub(super) fn on_chunk_read(
        &mut self,
        now: Now,
        route: Route,
        snapshot: u64,
        at: ([u8; 16], u64),
        result: Result<Bytes, StorageError>,
    ) {
        let (Some(slot), Some(offer)) = (self.shards.slot_of(route.0), self.offer_of(route, snapshot)) else { return };
        offer.reading.remove(&at);
        let body = match result {
            Ok(bytes) => {
                self.counters.snapshot_bytes_sent += bytes.len() as u64;
                SnapshotBody::Chunk { table: at.0, offset: at.1, bytes }
            }
            Err(error) => {
                tracing::error!(
                    "store {} cannot read a table of shard {} for a snapshot transfer: {error}; check the disk",
                    self.env.config.id,
                    route.0.shard
                );
                self.raft().check_corruption(slot);
                self.end_round(now, slot, route, 0);
                SnapshotBody::Unavailable
            }
        };
        self.send_snapshot_message(route.0, route.1, snapshot, body);
    }
}
