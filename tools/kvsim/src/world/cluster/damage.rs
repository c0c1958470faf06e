//! Permanent damage to a node's disk, and the limit on it that the fault model sets.
//!
//! Damaged nodes must remain a minority of each Raft shard's replicas, and each eventual shard must keep an intact
//! owner. A node counts as damaged from the fault until the cluster has rebuilt the affected replicas, or for the rest
//! of the run if the simulator cannot tell.

use super::Cluster;
use super::node::{DataDir, Node, parse_store_path, store_dir};
use crate::report::events::Event;
use ringkv_shard::handle::StoreView;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::disk::{Disk, remove_dir_all};
use ringkv_wire::ids::{Incarnation, NodeId, ShardId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, ReplicaInfo, ReplicaRole, ShardInfo};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The silent faults that a node's disk has suffered. Only a wipe or a reset of the affected stores clears the flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Corruption {
    /// Whether any silent fault was injected. If so, the node's stores may stop with an error.
    pub any: bool,
    /// Whether tables may be corrupt. If so, reads may fail.
    pub tables: bool,
}

/// The unrepaired damage of one machine.
#[derive(Default)]
pub(super) struct Damage {
    corruption: Corruption,
    /// For each damaged store, the epoch after which a reset repairs it.
    stores: BTreeMap<u16, u64>,
    /// The machine's earlier node IDs that the map still lists.
    wiped_ids: Vec<NodeId>,
    /// For each store that had an unreadable table, the newest epoch of that time. The eventual replicas of that epoch
    /// and of earlier ones may stay damaged after the table is readable again.
    unreadable: BTreeMap<u16, u64>,
}

impl Node {
    /// Returns the silent faults that the node's disk has suffered.
    pub fn corruption(&self) -> Corruption {
        self.damage.borrow().corruption
    }

    /// Returns whether the machine has lost data that the cluster may not have rebuilt yet.
    pub fn is_damaged(&self) -> bool {
        self.corruption().any || !self.damage.borrow().wiped_ids.is_empty()
    }

    /// Forgets the damage that the newest map and the open stores show as repaired.
    pub(super) fn clear_repaired_damage(&self, map: &ClusterMap, views: &[StoreView]) {
        let mut damage = self.damage.borrow_mut();
        let replicas = || map.shards.iter().flat_map(|shard| &shard.replicas);
        damage.wiped_ids.retain(|id| !map.is_removed(*id));
        let Some(node) = self.id() else { return };
        damage.stores.retain(|&store, epoch| {
            let store = StoreId { node, store };
            let view = views.iter().find(|view| view.id == store && !view.awaiting_reset);
            let is_reset = view.is_some_and(|view| view.map.reset_epoch(store) > *epoch);
            !is_reset || replicas().any(|replica| replica.store == store && map.is_lost(replica))
        });
        if damage.stores.is_empty() {
            damage.corruption = Corruption::default();
        }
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
            None => shard.wanted().count().min(shard.previous().count()) < 3,
        };
        let has_fragile_shard = self.fragile_pools.get() > 0 || map.shards.iter().any(is_fragile);
        node.is_initialized() && !has_fragile_shard && lost < (usize::from(replicas) - 1) / 2
    }

    /// Returns whether no intact node but `n` keeps an established replica of the eventual `shard`. Such a shard needs
    /// no majority, but a new replica needs one owner from which it can copy.
    fn is_last_intact_owner(&self, n: usize, map: &ClusterMap, shard: &ShardInfo) -> bool {
        let mut staying =
            shard.replicas.iter().filter(|replica| replica.role == ReplicaRole::Staying && !map.is_lost(replica));
        let is_intact_elsewhere = |replica: &ReplicaInfo| {
            let Some(other) = self.index_of(replica.store.node).filter(|&other| other != n) else { return false };
            let unreadable_epoch = self.nodes[other].damage.borrow().unreadable.get(&replica.store.store).copied();
            !self.nodes[other].is_damaged() && unreadable_epoch.is_none_or(|epoch| epoch < replica.id.0)
        };
        !staying.any(is_intact_elsewhere)
    }

    /// Returns whether each eventual shard with a replica on `store` keeps an intact owner if a table of that store
    /// becomes unreadable. For Raft replicas, see [`Cluster::restart_after_double_fault`].
    pub fn may_make_unreadable(&self, n: usize, store: StoreId) -> bool {
        let map = self.map();
        let mut shards = map.shards.iter().filter(|shard| map.eventual_pool(shard.id).is_some());
        !shards.any(|shard| shard.stores().any(|other| other == store) && self.is_last_intact_owner(n, &map, shard))
    }

    /// Records that a table of `store` on node `n` has become unreadable, or readable again.
    pub fn set_unreadable(&self, n: usize, store: StoreId, is_unreadable: bool) {
        let epoch = if is_unreadable { u64::MAX } else { self.map().epoch };
        self.nodes[n].damage.borrow_mut().unreadable.insert(store.store, epoch);
    }

    /// Restarts each node whose replica of the Raft `shard` counts as corrupt after a temporary read error, if another
    /// replica of the shard is on a damaged node, or the shard has no other. Returns whether there was such a node.
    ///
    /// The shard then has no intact majority, and the remaining replica may be too far behind to supply tables. A store
    /// reads a table again only after a restart, so that is the documented remedy.
    pub fn restart_after_double_fault(&self, shard: ShardId) -> bool {
        let map = self.map();
        let Some(replicas) = map.shard(shard).map(|info| &info.replicas) else { return false };
        let is_damaged = |node| self.index_of(node).is_none_or(|n| self.nodes[n].is_damaged());
        let is_alone = replicas.iter().filter(|replica| replica.role != ReplicaRole::Joining).count() == 1;
        if !is_alone && !replicas.iter().any(|replica| map.is_lost(replica) || is_damaged(replica.store.node)) {
            return false;
        }
        // A child cannot start without the tables of its parent.
        let is_needed = |other: ShardId| other == shard || map.parent_of(shard) == Some(other);
        let mut has_restarted = false;
        for view in self.views() {
            let Some(n) = self.index_of(view.id.node).filter(|&n| !self.nodes[n].is_damaged()) else { continue };
            let was_unreadable = self.nodes[n].damage.borrow().unreadable.contains_key(&view.id.store);
            if was_unreadable && view.shards.iter().any(|replica| is_needed(replica.shard) && replica.is_corrupt) {
                self.kill(n, false);
                self.start(n);
                has_restarted = true;
            }
        }
        has_restarted
    }

    /// Records silent damage to the file or directory `path` of node `n`.
    pub fn mark_corrupt(&self, n: usize, path: &str) {
        let node = &self.nodes[n];
        let Some(id) = node.id() else { return };
        let Some(store) = path.get(6..10).and_then(|number| number.parse().ok()) else { return };
        let mut damage = node.damage.borrow_mut();
        damage.corruption.any = true;
        damage
            .stores
            .entry(store)
            .and_modify(|epoch| *epoch = self.map().epoch.max(*epoch))
            .or_insert(self.map().epoch);
        match parse_store_path(path) {
            Some((_, _, rest)) if rest.starts_with("tables/") => {
                damage.corruption.tables = true;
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
        damage.corruption = Corruption { any: true, tables: true };
        for store in 0..self.plan.stores as u16 {
            damage.stores.insert(store, u64::MAX);
            let Some(node) = node.id() else { continue };
            if manifest {
                self.checker.mark_wal_corrupt(StoreId { node, store }, None);
            } else {
                self.checker.mark_tables_corrupt(StoreId { node, store }, true);
            }
        }
    }

    /// Returns the silent faults that the disk of `store`'s node has suffered.
    pub fn corruption_of(&self, store: StoreId) -> Corruption {
        self.index_of(store.node).map_or_else(Corruption::default, |n| self.nodes[n].corruption())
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
        let (disk, dir) = (node.disk(), store_dir(store, self.map().reset_epoch(StoreId { node: id, store })));
        let files = [0, 1].map(|copy| format!("{}.map.{copy}", store_dir(store, 0)));
        let files = if map_files { &files[..] } else { &[] };
        self.mark_corrupt(n, &format!("{dir}/"));
        files.iter().for_each(|path| self.mark_corrupt(n, path));
        disk.heal();
        disk.set_latency_model(Rc::new(|_| Box::pin(std::future::ready(()))));
        // A file may already be missing.
        block_on(async {
            drop(remove_dir_all(&disk, &dir).await);
            for path in files {
                drop(disk.remove(path).await);
            }
            drop(disk.sync_dir("").await);
        });
        disk.set_latency_model(node.latency.latency_model());
    }
}
