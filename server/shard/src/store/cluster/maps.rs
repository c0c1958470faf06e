//! Receives newer cluster maps, makes them durable before the store acts on them, and passes them on to peers.

use crate::map_file::{DirectoryState, MapFiles, StoredMap};
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::ClusterHandler;
use crate::store::handlers::event::{Event, Exit};
use ringkv_core::spreading::{OFFERS, Spreading};
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::protocol::{Feature, check_member};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, ShardInfo};
use std::sync::Arc;

/// Delay before a failed save is retried, ns.
const SAVE_RETRY_NS: u64 = 500_000_000;
/// Interval at which a store compares its epoch with a random peer, ns.
const PING_INTERVAL_NS: u64 = 1_000_000_000;

pub(super) struct Maps {
    /// `None` while a task is saving a map.
    files: Option<MapFiles>,
    /// The state of the directory under the store's current map.
    directory: DirectoryState,
    /// The start of the last save, boot ns.
    saved_ns: u64,
    /// Earliest time of the next save, boot ns.
    save_from_ns: u64,
    /// Time of the next comparison with a peer, boot ns.
    next_ping_ns: u64,
    pub(super) spreading: Spreading,
    /// Whether no other store of the node has saved the current map before this one.
    is_first_of_node: bool,
}

impl Maps {
    /// Returns the age of the running save, or 0.
    pub(super) fn saving_ns(&self, now: Now) -> u64 {
        if self.files.is_none() { now.boot_ns.saturating_sub(self.saved_ns) } else { 0 }
    }

    pub(super) fn new(files: MapFiles, directory: DirectoryState) -> Maps {
        let spreading = Spreading::default();
        Maps {
            files: Some(files),
            directory,
            saved_ns: 0,
            save_from_ns: 0,
            next_ping_ns: 0,
            spreading,
            is_first_of_node: false,
        }
    }
}

impl ClusterHandler<'_> {
    /// Accepts a committed map, unless the store knows one that is at least as new.
    pub(crate) fn offer_map(&mut self, map: Arc<ClusterMap>) {
        self.cluster.wake();
        if map.cluster != self.env.map.cluster || map.epoch <= self.env.newest_map().epoch {
            return;
        }
        if map.is_expelled(self.env.config.id.node) {
            self.events.push(Event::Exit(Exit::Removed));
        } else if let Err(mismatch) = check_member(self.env.config.profile.versions, map.version) {
            self.events.push(Event::Exit(Exit::Version(mismatch)));
        } else if map.address(self.env.config.id).is_some() {
            self.env.pending_map = Some(map);
            // A revocation must not wait until the map is durable.
            let now = self.env.timing.iteration_start();
            self.net().close_invalid_conns(now);
        }
    }

    /// Asks for a reset, because `witness` knows of writes that the store lacks. Its votes may be lost too, so the
    /// caller has stopped all replicas.
    pub(crate) fn on_rollback(&mut self, witness: StoreId) {
        tracing::error!(
            "store {} has lost acknowledged entries, as {} shows: its directory is an older copy, or its disk has \
             dropped writes; put the right directory back, or wait for the cluster to reset the store",
            self.env.config.id,
            self.env.node_name(witness.node)
        );
        self.counters.rollbacks_detected += 1;
        let token = self.env.host.random();
        self.env.reset_token = Some(token);
        // The map is saved again, so that a restart does not trust the directory either.
        self.cluster.maps.directory = DirectoryState::Outdated(token);
        self.env.pending_map = Some(self.env.newest_map());
        self.cluster.wake();
    }

    pub(super) fn save_pending_map(&mut self, now: Now) {
        let maps = &mut self.cluster.maps;
        let Some(map) = self.env.pending_map.clone().filter(|_| now.boot_ns >= maps.save_from_ns) else { return };
        let Some(mut files) = maps.files.take_if(|_| !self.integrity.holds_map()) else { return };
        maps.saved_ns = now.boot_ns;
        let reset = map.last_reset(self.env.config.id);
        let directory = match maps.directory {
            // The store may have used the directory of any reset other than the one that it has just asked for.
            awaiting if awaiting.reset_token().is_some_and(|it| reset.is_none_or(|reset| reset.token != it)) => {
                awaiting
            }
            _ if reset != self.env.map.last_reset(self.env.config.id) => DirectoryState::Unused,
            unchanged => unchanged,
        };
        let stored = StoredMap { map, directory };
        let disk = self.env.host.disk();
        self.env.spawn(async move {
            let result = files.save(&disk, &stored).await.map(|()| stored);
            TaskResult::MapSaved { files, result }
        });
    }

    /// Handles the end of a save. Returns whether the saved map has become the store's map.
    pub(crate) fn on_map_saved(&mut self, now: Now, files: MapFiles, result: Result<StoredMap, StorageError>) -> bool {
        self.cluster.wake();
        let maps = &mut self.cluster.maps;
        maps.files = Some(files);
        let StoredMap { map, directory } = match result {
            Ok(stored) => stored,
            Err(error) => {
                maps.save_from_ns = now.boot_ns + SAVE_RETRY_NS;
                tracing::warn!(
                    "store {} cannot save the cluster map, and will try again: {error}; if this lasts, check the disk",
                    self.env.config.id
                );
                return false;
            }
        };
        // A newer map or a rollback may have come during the save. The pending map then needs another one.
        let is_current = directory == maps.directory;
        self.env.pending_map.take_if(|pending| pending.epoch == map.epoch && is_current);
        if map.reset_epoch(self.env.config.id) != self.env.map.reset_epoch(self.env.config.id)
            && directory == DirectoryState::Unused
        {
            tracing::warn!(
                "store {} was reset and starts again empty; `kvctl moves` shows how its peers rebuild its replicas",
                self.env.config.id
            );
            // No further save may run beside the ones of the reopened store.
            maps.files = None;
            self.events.push(Event::Exit(Exit::Reopen));
            return false;
        }
        self.env.map = map;
        self.counters.maps_installed += 1;
        if let Some(observer) = &self.env.observer {
            observer.on_map(&self.env.map);
        }
        true
    }

    /// Passes the store's map to the engine, to the network layer and to the node.
    pub(crate) fn follow_map(&mut self) {
        if self.env.map.has_feature(Feature::GroupedIndexes) {
            self.env.engine.allow_grouped_indexes();
        }
        let me = self.env.config.id;
        let shards = self.env.map.shards_on(me).filter(|_| !self.env.is_awaiting_reset());
        let peers = shards.flat_map(ShardInfo::stores).filter(|&store| store != me).collect();
        let maps = &mut self.cluster.maps;
        let now_ns = self.env.timing.iteration_start().boot_ns;
        maps.spreading = Spreading::new(&self.env.map, self.env.config.limits.small_stores_max, me.node, now_ns);
        self.net.set_map(&self.env.host, self.env.map.clone(), peers, maps.spreading.is_large());
        if let Some(context) = &self.env.context {
            maps.is_first_of_node = context.newest_map().is_none_or(|newest| newest.epoch < self.env.map.epoch);
            context.on_map(&self.env.map);
        }
    }

    /// Accepts the newest map of the node.
    pub(super) fn take_map_of_node(&mut self) {
        if let Some(map) = self.env.context.as_ref().and_then(|context| context.newest_map()) {
            self.offer_map(map);
        }
    }

    /// Returns whether the store needs the map of `epoch` from the network. In a large cluster it asks its node first.
    pub(crate) fn lacks_epoch(&mut self, epoch: u64) -> bool {
        if self.cluster.maps.spreading.is_large() && epoch > self.env.newest_map().epoch {
            self.take_map_of_node();
        }
        epoch > self.env.newest_map().epoch
    }

    /// Compares the epoch of a greeting. In a large cluster only the older side acts, or a node that restarts would get
    /// the map from hundreds of peers.
    pub(crate) fn on_greeted(&mut self, peer: StoreId, epoch: u64) {
        if !self.cluster.maps.spreading.is_large() || epoch >= self.env.map.epoch {
            self.compare_epochs(peer, epoch);
        }
    }

    /// Sends the map to a peer whose `epoch` is older, and asks for the map of a peer whose epoch is newer.
    pub(crate) fn compare_epochs(&mut self, peer: StoreId, epoch: u64) {
        if peer == self.env.config.id || self.env.failed.is_some() {
            return;
        }
        let now_ns = self.env.timing.iteration_start().boot_ns;
        let spreading = &mut self.cluster.maps.spreading;
        if epoch < self.env.map.epoch {
            let may_send = !self.integrity.doubts(&self.env.map) && !self.integrity.lineage.is_starting();
            if may_send && spreading.needs_copy(peer.node, now_ns) && self.net.send_map(peer) {
                spreading.on_sent(peer.node, now_ns);
            }
            return;
        }
        if self.env.map.node(peer.node).is_some() {
            spreading.on_current(peer.node, now_ns);
        }
        if self.lacks_epoch(epoch) && self.cluster.maps.spreading.take_request(now_ns) {
            self.send_meta(peer, MetaMessage::Epoch(self.env.map.epoch));
        }
    }

    /// Compares epochs with a peer, so that the map also reaches a store that is cut off from the meta leader.
    pub(super) fn ping_random_peer(&mut self, now: Now) {
        if now.boot_ns < self.cluster.maps.next_ping_ns {
            return;
        }
        self.cluster.maps.next_ping_ns = now.boot_ns + PING_INTERVAL_NS;
        if self.cluster.maps.spreading.is_large() {
            // Each comparison may fetch a copy, so the stores of a node together make about one per interval.
            let stores = self.env.map.node(self.env.config.id.node).map_or(1, |node| node.stores.max(1));
            let is_chosen = self.env.host.random().is_multiple_of(u64::from(stores));
            if !is_chosen || self.env.pending_map.is_some() {
                return;
            }
        }
        self.send_epoch_to_random_peer();
    }

    fn send_epoch_to_random_node(&mut self) {
        let at = self.env.host.random() as usize % self.env.map.nodes.len().max(1);
        if let Some(store) = self.env.map.nodes.get(at).and_then(|node| node.store_ids().next()) {
            self.send_meta(store, MetaMessage::Epoch(self.env.map.epoch));
        }
    }

    fn send_epoch_to_random_peer(&mut self) {
        if let Some(peer) = self.net.links.pick_peer(self.env.host.random()) {
            self.send_meta(peer, MetaMessage::Epoch(self.env.map.epoch));
        }
    }

    /// Closes the connections whose token is no longer valid, if that check is due.
    pub(crate) fn check_credentials(&mut self, now: Now) {
        if !self.net().take_credential_check(now) {
            return;
        }
        // A failed store takes no more maps, but still answers some requests.
        if self.env.failed.is_some() {
            self.take_map_of_node();
        }
        self.net().close_invalid_conns(now);
    }

    /// Reports a new map to the meta leader. In a small cluster, the meta leader itself sends the map to the other
    /// stores. In a large one, each node offers it to a few others.
    pub(crate) fn announce_map(&mut self) {
        self.cluster.reporter.report_now();
        if self.cluster.maps.spreading.is_large() {
            let offers = if self.cluster.maps.is_first_of_node { OFFERS } else { 0 };
            (0..offers).for_each(|_| self.send_epoch_to_random_peer());
            // The peers of a meta-only node may all be meta-only too.
            if self.env.config.profile.meta_only && self.controller().is_some() {
                (0..OFFERS).for_each(|_| self.send_epoch_to_random_node());
            }
        } else if self.controller().is_some() {
            // The budget may not cover all stores. One store per node comes first, because its siblings share its map.
            let mut stores: Vec<StoreId> = self.env.map.nodes.iter().flat_map(NodeInfo::store_ids).collect();
            stores.sort_by_key(|store| store.store);
            for store in stores {
                self.net.send_map_if_linked(store);
            }
        }
    }
}
