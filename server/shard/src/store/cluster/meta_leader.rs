//! Runs the [`Controller`] while this store leads the meta group.
//!
//! Each entry holds a whole cluster map, and applying it writes one key. A new leader reads that key and then starts
//! the controller, so the map needs no code of its own in recovery, snapshots or repair.

use crate::store::consensus::apply::MAP_KEY;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::ClusterHandler;
use crate::store::shard_state::{INTERNAL_KEYSPACE, Slot, TreeWriter};
use bytes::Bytes;
use ringkv_core::meta::Controller;
use ringkv_storage::error::StorageError;
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo};
use std::sync::Arc;

/// Delay before a leader checks again whether it can start its controller, ns.
const START_RETRY_NS: u64 = 20_000_000;
/// The shortest time for which the controller runs after a lease has ended, ns. Its replies wait for the next lease.
const LEASE_GRACE_NS: u64 = 500_000_000;
/// Interval at which the leader checks whether a quorum has confirmed the controller's replies, ns.
const CONFIRM_POLL_NS: u64 = 1_000_000;
/// A new leader announces itself to all stores only if there are at most this many, because each needs a connection.
/// Otherwise it tells the meta replicas, which the other stores ask when a report gets no reply.
const ANNOUNCEMENTS_MAX: usize = 256;
/// Planning one shard blocks the event loop for about as long as receiving this many bytes does.
const PLANNING_BYTES_PER_SHARD: usize = 400;

/// This store's role as the meta leader. Each variant but the first holds the term.
pub(crate) enum MetaLeader {
    Inactive,
    /// A task is reading the map from the tree.
    Loading(u64),
    Active(u64, Box<Controller>),
}

impl ClusterHandler<'_> {
    /// Returns the slot and the term of the meta replica if it leads.
    fn meta_leadership(&self) -> Option<(Slot, u64)> {
        let slot = self.shards.slot(ShardId::META).filter(|&slot| self.shards[slot].replica.is_leader())?;
        Some((slot, self.shards[slot].replica.term()))
    }

    /// Returns the controller if this store leads the meta group and has started it in the current term.
    pub(super) fn controller(&mut self) -> Option<&mut Controller> {
        let (_, current) = self.meta_leadership()?;
        match &mut self.cluster.meta {
            MetaLeader::Active(term, controller) if *term == current => Some(controller),
            _ => None,
        }
    }

    /// Starts or stops the controller, and carries out its output. Returns the time at which to call again, boot ns, if
    /// that is sooner than the next periodic tick.
    pub(super) fn lead_meta(&mut self, now: Now) -> u64 {
        let Some((slot, current)) = self.meta_leadership() else {
            self.cluster.meta = MetaLeader::Inactive;
            return u64::MAX;
        };
        self.send_confirmed_replies(slot);
        let replica = &self.shards[slot].replica;
        // On a slow network, each lease has ended by the time that a majority confirms it.
        let boot_ns = now.boot_ns.saturating_sub(LEASE_GRACE_NS.max(2 * replica.group_view().delays.round_trip_ns));
        // The controller must start from the newest committed map. Only a confirmed leader that has applied its whole
        // log has that map in its tree.
        if !replica.has_lease(Now { boot_ns, ..now }) || replica.is_rebuilding() {
            return now.boot_ns + START_RETRY_NS;
        }
        match self.cluster.meta {
            MetaLeader::Active(term, _) if term == current => {
                let next_ns = self.poll_controller(now, slot);
                let awaits_quorum = !self.cluster.unconfirmed.is_empty();
                return if awaits_quorum { next_ns.min(now.boot_ns + CONFIRM_POLL_NS) } else { next_ns };
            }
            MetaLeader::Loading(term) if term == current => {}
            _ if replica.unapplied_entries() > 0 => return now.boot_ns + START_RETRY_NS,
            _ => {
                self.cluster.meta = MetaLeader::Loading(current);
                let get = self.shards[slot].tree.get(INTERNAL_KEYSPACE, MAP_KEY);
                self.env.spawn(async move {
                    let result = get.await.map(|found| found.map(|found| found.value));
                    TaskResult::MetaLoaded { term: current, result }
                });
            }
        }
        u64::MAX
    }

    /// Starts the heartbeat round for which the reply to a new command waits. An earlier lease proves nothing after a
    /// pause of this machine.
    pub(super) fn confirm_command(&mut self, now: Now) {
        self.cluster.last_command = now;
        if let Some((slot, _)) = self.meta_leadership() {
            self.raft().confirm_leadership(now, slot);
        }
    }

    /// Sends the replies that a heartbeat round has confirmed.
    fn send_confirmed_replies(&mut self, slot: Slot) {
        if self.controller().is_none() {
            self.cluster.unconfirmed.clear();
        }
        while let Some((_, to, reply)) =
            self.cluster.unconfirmed.pop_front_if(|it| self.shards[slot].replica.has_lease_since(it.0))
        {
            self.send_meta(to, reply);
        }
    }

    /// Starts the controller with the map from the tree, and tells the stores where to report.
    pub(crate) fn on_meta_loaded(&mut self, now: Now, term: u64, result: Result<Option<Bytes>, StorageError>) {
        let Some((slot, _)) = self.meta_leadership().filter(|&(_, current)| current == term) else { return };
        let stored = match result {
            Ok(stored) => stored.and_then(|bytes| ClusterMap::decode_stored(bytes).ok()).map(Arc::new),
            // No other store can have a newer map than the only voter, so its own map file replaces the corrupt key.
            Err(error) if error.is_corruption() && !self.shards[slot].replica.has_peers() => None,
            Err(error) => {
                tracing::warn!(
                    "store {} leads the meta group but cannot read the cluster map, and will try again: {error}; if \
                     this lasts, check the disk",
                    self.env.config.id
                );
                self.cluster.meta = MetaLeader::Inactive;
                return self.raft().check_corruption(slot);
            }
        };
        let map = stored.into_iter().chain([self.env.newest_map()]).max_by_key(|map| map.epoch);
        let map = map.unwrap_or_else(|| self.env.map.clone());
        tracing::info!("store {} leads the meta group in term {term}, at map epoch {}", self.env.config.id, map.epoch);
        self.cluster.meta = MetaLeader::Active(term, Box::new(Controller::new(map.clone(), term, now)));
        let mut stores: Vec<_> = map.nodes.iter().flat_map(NodeInfo::store_ids).collect();
        if stores.len() > ANNOUNCEMENTS_MAX {
            stores = map.shard(ShardId::META).into_iter().flat_map(|meta| meta.stores()).collect();
        }
        for store in stores {
            self.send_meta(store, MetaMessage::Leader(Some(self.env.config.id)));
        }
        self.offer_map(map);
    }

    fn poll_controller(&mut self, now: Now, slot: Slot) -> u64 {
        // Any poll may plan. With a large map that could outlast an election timeout, and then again on the successor.
        let planning_bytes = self.env.map.shards.len() * PLANNING_BYTES_PER_SHARD;
        self.net().announce_large_input(now, planning_bytes);
        let context = self.env.context.clone();
        let Some(controller) = self.controller() else { return u64::MAX };
        if now.boot_ns < controller.next_poll_ns() {
            return controller.next_poll_ns();
        }
        let earlier_passes = controller.passes();
        let out = controller.poll(now, &|node| context.as_ref().is_some_and(|context| context.is_down(node)));
        let next_ns = controller.deadline_ns();
        let passes = controller.passes() - earlier_passes;
        self.counters.controller_passes += passes;
        let since = self.cluster.last_command;
        let replies = out.replies.into_iter().map(|(to, id, reply)| (since, to, MetaMessage::Reply(id, reply)));
        self.cluster.unconfirmed.extend(replies);
        self.cluster.unconfirmed.extend(out.redundant.into_iter().map(|to| (now, to, MetaMessage::Redundant)));
        out.roll_call.into_iter().for_each(|to| self.send_meta(to, MetaMessage::RollCall));
        out.describe.into_iter().for_each(|(to, ticket)| self.send_meta(to, MetaMessage::Describe(ticket)));
        self.send_confirmed_replies(slot);
        let Some(map) = out.propose else { return next_ns };
        let mut body = Vec::new();
        map.encode(&mut body);
        let body = Bytes::from(body);
        let is_valid = ClusterMap::decode(body.clone())
            .inspect_err(|error| {
                tracing::error!(
                    "the meta leader discards the cluster map that it has built: {error}; please report this bug"
                )
            })
            .is_ok();
        if is_valid && self.raft().propose_internal(now, slot, EntryKind::Map, body) {
            out.events.iter().for_each(|event| tracing::info!("map epoch {}: {event}", map.epoch));
            out.moves.iter().for_each(|event| tracing::info!("map epoch {}: {event}", map.epoch));
        } else if let Some(controller) = self.controller() {
            controller.on_rejected();
        }
        u64::MAX
    }

    /// Handles a map that the meta replica has applied.
    pub(crate) fn on_map_applied(&mut self, now: Now, map: Arc<ClusterMap>) {
        if let Some(controller) = self.controller() {
            controller.on_committed(now, map.clone());
        }
        self.offer_map(map);
    }
}
