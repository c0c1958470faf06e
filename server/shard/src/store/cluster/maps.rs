//! Receives newer cluster maps, makes them durable before the store acts on them, and passes them on to peers.

use super::Exit;
use crate::host::Host;
use crate::map_file::{DirectoryState, MapFiles, StoredMap};
use crate::store::{Store, TaskResult};
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::protocol::check_member;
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
    /// The newest map received, if it has to be saved.
    pending: Option<Arc<ClusterMap>>,
    /// Earliest time of the next save, boot ns.
    save_from_ns: u64,
    /// Time of the next comparison with a peer, boot ns.
    next_ping_ns: u64,
}

impl Maps {
    pub(super) fn new(files: MapFiles, directory: DirectoryState) -> Maps {
        Maps { files: Some(files), directory, pending: None, save_from_ns: 0, next_ping_ns: 0 }
    }
}

impl<H: Host> Store<H> {
    /// Returns the newest committed map that the store knows. The store may not act on it before it is durable.
    pub(crate) fn newest_map(&self) -> Arc<ClusterMap> {
        self.cluster.maps.pending.as_ref().unwrap_or(&self.map).clone()
    }

    /// Accepts a committed map, unless the store knows one that is at least as new.
    pub(crate) fn offer_map(&mut self, map: Arc<ClusterMap>) {
        self.cluster.wake();
        if map.cluster != self.map.cluster || map.epoch <= self.newest_map().epoch {
            return;
        }
        if map.is_removed(self.config.id.node) {
            self.cluster.exit = Some(Exit::Removed);
        } else if let Err(mismatch) = check_member(self.config.profile.versions, map.version) {
            self.cluster.exit = Some(Exit::Version(mismatch));
        } else if map.address(self.config.id).is_some() {
            self.cluster.maps.pending = Some(map);
            // A revocation must not wait until the map is durable.
            self.close_invalid_conns(self.timing.iteration_start());
        }
    }

    /// Gives up all replicas and asks for a reset, because the store lacks the entry `index` of `shard` although it has
    /// acknowledged that entry. Its votes may be lost too.
    pub(crate) fn on_rollback(&mut self, now: Now, shard: ShardId, index: u64) {
        tracing::error!(
            "store {} has lost acknowledged entries (index {index} of shard {shard}): its directory is an older copy, \
             or its disk has dropped writes; check the disk, and wait for the cluster to reset the store",
            self.config.id
        );
        self.counters.rollbacks_detected += 1;
        self.stop_replicas(now);
        self.stop_eventual(now);
        let token = self.host.random();
        self.cluster.reset_token = Some(token);
        // The map is saved again, so that a restart does not trust the directory either.
        (self.cluster.maps.directory, self.cluster.maps.pending) =
            (DirectoryState::Unknown(token), Some(self.newest_map()));
        self.cluster.wake();
    }

    pub(super) fn save_pending_map(&mut self, now: Now) {
        let maps = &mut self.cluster.maps;
        let Some(map) = maps.pending.clone().filter(|_| now.boot_ns >= maps.save_from_ns) else { return };
        let Some(mut files) = maps.files.take() else { return };
        let reset = map.last_reset(self.config.id);
        let directory = match maps.directory {
            // The store may have used the directory of any reset other than the one that it has just asked for.
            DirectoryState::Unknown(token) if reset.is_none_or(|reset| reset.token != token) => maps.directory,
            _ if reset != self.map.last_reset(self.config.id) => DirectoryState::Unused,
            unchanged => unchanged,
        };
        let (stored, disk, mailbox) = (StoredMap { map, directory }, self.host.disk(), self.mailbox.clone());
        self.host.spawn(async move {
            let result = files.save(&disk, &stored).await.map(|()| stored);
            mailbox.post(TaskResult::MapSaved { files, result });
        });
    }

    pub(crate) fn on_map_saved(&mut self, now: Now, files: MapFiles, result: Result<StoredMap, StorageError>) {
        self.cluster.wake();
        let maps = &mut self.cluster.maps;
        maps.files = Some(files);
        let StoredMap { map, directory } = match result {
            Ok(stored) => stored,
            Err(error) => {
                maps.save_from_ns = now.boot_ns + SAVE_RETRY_NS;
                return tracing::warn!(
                    "store {} cannot save the cluster map, and will try again: {error}; if this lasts, check the disk",
                    self.config.id
                );
            }
        };
        let is_current = directory == maps.directory;
        maps.pending.take_if(|pending| pending.epoch == map.epoch && is_current);
        if map.reset_epoch(self.config.id) != self.map.reset_epoch(self.config.id)
            && directory == DirectoryState::Unused
        {
            tracing::warn!(
                "store {} was reset and starts again empty; `kvctl moves` shows how its peers rebuild its replicas",
                self.config.id
            );
            // No further save may run beside the ones of the reopened store.
            (maps.files, self.cluster.exit) = (None, Some(Exit::Reopen));
            return;
        }
        self.map = map;
        self.counters.maps_installed += 1;
        if let Some(observer) = &self.observer {
            observer.on_map(&self.map);
        }
        self.follow_map();
        self.follow_map_in_eventual(now);
        self.cluster.reporter.report_now();
        if self.controller().is_some() {
            // The budget may not cover all stores. One store per node comes first, because its siblings share its map.
            let mut stores: Vec<StoreId> = self.map.nodes.iter().flat_map(NodeInfo::store_ids).collect();
            stores.sort_by_key(|store| store.store);
            for store in stores {
                self.net.send_map_if_linked(store);
            }
        }
    }

    /// Updates what depends on the store's map, apart from the set of replicas.
    pub(crate) fn follow_map(&mut self) {
        let me = self.config.id;
        let shards = self.map.shards_on(me).filter(|_| !self.cluster.is_awaiting_reset());
        let peers = shards.flat_map(ShardInfo::stores).filter(|&store| store != me).collect();
        self.net.set_map(&self.host, self.map.clone(), peers);
        self.follow_dropped_keyspaces();
        if let Some(context) = &self.context {
            context.on_map(&self.map);
        }
    }

    /// Sends the map to a peer whose `epoch` is older, and asks for the map of a peer whose epoch is newer.
    pub(crate) fn compare_epochs(&mut self, peer: StoreId, epoch: u64) {
        if peer == self.config.id || self.failed.is_some() {
            return;
        }
        if epoch < self.map.epoch {
            self.net.send_map(peer);
        } else if epoch > self.newest_map().epoch {
            self.send_meta(peer, MetaMessage::Epoch(self.map.epoch));
        }
    }

    /// Compares epochs with a peer, so that the map also reaches a store that is cut off from the meta leader.
    pub(super) fn ping_random_peer(&mut self, now: Now) {
        if now.boot_ns < self.cluster.maps.next_ping_ns {
            return;
        }
        self.cluster.maps.next_ping_ns = now.boot_ns + PING_INTERVAL_NS;
        if let Some(peer) = self.net.links.pick_peer(self.host.random()) {
            self.send_meta(peer, MetaMessage::Epoch(self.map.epoch));
        }
    }
}
