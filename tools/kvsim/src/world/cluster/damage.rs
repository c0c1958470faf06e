//! Permanent damage to a node's disk, and the limit on it that the fault model sets.
//!
//! Damaged nodes must remain a minority of each Raft shard's replicas, and each eventual shard must keep an intact
//! owner. A node counts as damaged from the fault until the cluster has rebuilt the affected replicas, or for the rest
//! of the run if the simulator cannot tell.

use super::Cluster;
use super::node::{DataDir, Node, parse_store_path, store_dir};
use crate::checker::excuses::Excuse;
use crate::report::events::Event;
use ringkv_shard::handle::StoreView;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::disk::{Disk, OpenMode, remove_dir_all};
use ringkv_wire::ids::{Incarnation, NodeId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_POOL, META_POOL, ReplicaInfo, ReplicaRole, ShardInfo};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The unrepaired damage of one machine.
#[derive(Default)]
pub(super) struct Damage {
    /// For each damaged store, the epoch after which a reset repairs it.
    stores: BTreeMap<u16, u64>,
    /// The machine's earlier node IDs that the map still lists.
    wiped_ids: Vec<NodeId>,
}

impl Node {
    /// Returns whether a store of the node has suffered a silent fault, and has not been reset since.
    pub fn is_corrupt(&self) -> bool {
        !self.damage.borrow().stores.is_empty()
    }

    /// Returns whether the machine has lost data that the cluster may not have rebuilt yet.
    pub fn is_damaged(&self) -> bool {
        self.is_corrupt() || !self.damage.borrow().wiped_ids.is_empty()
    }

    /// Ends the faults of the disk, and runs `edit` on it in no virtual time.
    fn edit_files(&self, edit: impl Future<Output = ()>) {
        let disk = self.disk();
        end_faults_and_latency(&disk);
        block_on(edit);
        disk.set_latency_model(self.latency.latency_model());
    }

    /// Forgets the damage that the newest map and the open stores show as repaired.
    pub(super) fn clear_repaired_damage(&self, map: &ClusterMap, views: &[StoreView]) {
        let mut damage = self.damage.borrow_mut();
        let replicas = || map.shards.iter().flat_map(|shard| &shard.replicas);
        damage.wiped_ids.retain(|id| !map.is_removed(*id) && !map.is_superseded(*id));
        let Some(node) = self.id() else { return };
        damage.stores.retain(|&store, epoch| {
            let store = StoreId { node, store };
            let view = views.iter().find(|view| view.id == store && !view.awaiting_reset);
            let is_reset = view.is_some_and(|view| view.map.reset_epoch(store) > *epoch);
            !is_reset || replicas().any(|replica| replica.store == store && map.is_lost(replica))
        });
    }
}

impl Cluster {
    /// Returns whether the fault model allows permanent damage to node `n` now.
    pub fn may_damage(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        let others = self.nodes.iter().filter(|other| other.is_damaged()).count() - usize::from(node.is_damaged());
        // The operator may lower the replica count to 3 at any time.
        let replicas = if self.plan.is_elastic() { self.plan.replicas.min(3) } else { self.plan.replicas };
        let lost = others + node.damage.borrow().wiped_ids.len();
        let map = self.map();
        let is_fragile = |shard: &ShardInfo| match map.eventual_pool(shard.id) {
            Some(_) => self.is_last_intact_owner(n, &map, shard),
            // The shard of a scratch keyspace may be lost. The others must be repaired all the same.
            None if ![META_POOL, DEFAULT_POOL].contains(&shard.id.pool()) => false,
            None => shard.wanted().count().min(shard.previous().count()) < 3,
        };
        let has_fragile_shard = self.fragile_pools.get() > 0 || map.shards.iter().any(is_fragile);
        let is_allowed = node.is_initialized() && !has_fragile_shard && lost < (usize::from(replicas) - 1) / 2;
        if !is_allowed {
            self.checker.excuse(Excuse::DamageWithheld);
        }
        is_allowed
    }

    /// Returns whether no intact node but `n` keeps an established replica of the eventual `shard`. Such a shard needs
    /// no majority, but a new replica needs one owner from which it can copy.
    fn is_last_intact_owner(&self, n: usize, map: &ClusterMap, shard: &ShardInfo) -> bool {
        let mut staying =
            shard.replicas.iter().filter(|replica| replica.role == ReplicaRole::Staying && !map.is_lost(replica));
        let is_intact_elsewhere = |replica: &ReplicaInfo| {
            self.index_of(replica.store.node).is_some_and(|other| other != n && !self.nodes[other].is_damaged())
        };
        !staying.any(is_intact_elsewhere)
    }

    /// Records silent damage to the file or directory `path` of node `n`.
    pub fn mark_corrupt(&self, n: usize, path: &str) {
        let node = &self.nodes[n];
        let Some(id) = node.id() else { return };
        let Some(store) = path.get(6..10).and_then(|number| number.parse().ok()) else { return };
        let mut damage = node.damage.borrow_mut();
        damage
            .stores
            .entry(store)
            .and_modify(|epoch| *epoch = self.map().epoch.max(*epoch))
            .or_insert(self.map().epoch);
        match parse_store_path(path) {
            Some((_, _, rest)) if rest.starts_with("tables/") => {
                self.checker.mark_tables_corrupt(StoreId { node: id, store }, false);
            }
            Some((_, epoch, _)) => self.checker.mark_wal_corrupt(StoreId { node: id, store }, Some(epoch)),
            None => self.checker.mark_map_corrupt(StoreId { node: id, store }),
        }
    }

    /// Records that a future operation on node `n`'s tables, or with `manifest` on a manifest, will silently fail.
    pub fn mark_unreliable(&self, n: usize, manifest: bool) {
        let node = &self.nodes[n];
        let mut damage = node.damage.borrow_mut();
        for store in 0..node.store_count() {
            damage.stores.insert(store, u64::MAX);
            let Some(node) = node.id() else { continue };
            if manifest {
                self.checker.mark_wal_corrupt(StoreId { node, store }, None);
            } else {
                self.checker.mark_tables_corrupt(StoreId { node, store }, true);
            }
        }
    }

    /// Returns whether `store` has suffered a silent fault, and has not been reset since.
    pub fn is_corrupt(&self, store: StoreId) -> bool {
        self.index_of(store.node).is_some_and(|n| self.nodes[n].damage.borrow().stores.contains_key(&store.store))
    }

    /// Powers node `n` off and replaces its disk with an empty one. The node joins under a new ID at its next start.
    pub fn wipe(&self, n: usize) {
        let node = &self.nodes[n];
        self.kill(n, true);
        self.record(n, Event::Wiped);
        // The cluster removes a node without force only if it holds no undelivered writes.
        if let Some(id) = node.id().filter(|id| !self.map().is_removed(*id)) {
            self.checker.mark_node_lost(id);
        }
        let mut wiped_ids = node.damage.take().wiped_ids;
        wiped_ids.extend(node.id());
        node.damage.borrow_mut().wiped_ids = wiped_ids;
        node.data_dir.replace(DataDir::default());
        node.profile.borrow_mut().incarnation = Incarnation(self.incarnations.next_u64() | 1);
        let disk = FaultDisk::new(self.incarnations.next_u64());
        disk.set_latency_model(node.latency.latency_model());
        node.disk.replace(disk);
    }

    /// Kills node `n` and deletes the directory of one store, and with `map_files` also its map files.
    pub fn delete_store(&self, n: usize, store: u16, map_files: bool) {
        let node = &self.nodes[n];
        let Some(id) = node.id() else { return };
        self.kill(n, false);
        let disk = node.disk();
        let dir = store_dir(store, self.map().reset_epoch(StoreId { node: id, store }));
        let files = [0, 1].map(|copy| format!("{}.map.{copy}", store_dir(store, 0)));
        let files = if map_files { &files[..] } else { &[] };
        self.mark_corrupt(n, &format!("{dir}/"));
        files.iter().for_each(|path| self.mark_corrupt(n, path));
        // A file may already be missing.
        node.edit_files(async {
            drop(remove_dir_all(&disk, &dir).await);
            for path in files {
                drop(disk.remove(path).await);
            }
            drop(disk.sync_dir("").await);
        });
    }

    /// Gives the file `path` of the stopped node `n` another `content`, or deletes it, and records that damage.
    pub fn damage_file(&self, n: usize, path: &str, content: Option<&[u8]>) {
        let node = &self.nodes[n];
        assert!(!node.is_up(), "a running process would keep the old file open");
        // These files have a second copy or hold no data, so their damage must have no effect.
        let is_dispensable = [".map.", "/lineage.", ".ballast"].iter().any(|part| path.contains(part));
        if !is_dispensable {
            self.mark_corrupt(n, path);
        }
        node.edit_files(replace_file(&node.disk(), path, content));
        self.checker.count("files_damaged");
    }
}

/// Makes each later operation on `disk` succeed, and take no virtual time.
pub fn end_faults_and_latency(disk: &FaultDisk) {
    disk.heal();
    disk.set_latency_model(Rc::new(|_| Box::pin(std::future::ready(()))));
}

/// Durably replaces the file `path` by one with `content`, or deletes it. The disk must have no active fault.
pub async fn replace_file(disk: &FaultDisk, path: &str, content: Option<&[u8]>) {
    disk.remove(path).await.expect("the file exists");
    if let Some(content) = content {
        disk.open(path, OpenMode::Create).await.expect("the name is free");
        disk.poke(path, 0, content);
    }
    let dir = path.rsplit_once('/').map_or("", |(dir, _)| dir);
    disk.sync_dir(dir).await.expect("the directory exists");
}
