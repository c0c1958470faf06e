//! Copies of data directories: put back in place, started on other machines, and passed through an offline recovery.

use super::node::DataDir;
use super::{Cluster, store_dir};
use crate::plan::Plan;
use crate::world::net::Machine;
use ringkv_core::recovery::{self, Survey};
use ringkv_shard::data_dir::WAL_DIR;
use ringkv_shard::host::StoreDisk;
use ringkv_shard::map_file::{DirectoryState, MapFiles, StoredMap};
use ringkv_shard::offline::{describe_replicas, install_map};
use ringkv_storage::disk::fault::FaultDisk;
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::wal::{Wal, WalOptions};
use ringkv_wire::ids::{ClusterId, Incarnation, StoreId};
use ringkv_wire::msg::recovery::Replica;
use std::rc::Rc;
use std::sync::Arc;

/// The number of the first machine that runs a copy.
const FIRST_COPY: usize = 100;

/// A snapshot of one machine's disk.
pub struct Image {
    disk: FaultDisk,
    data_dir: DataDir,
    incarnation: Incarnation,
    stores: u16,
}

impl Cluster {
    /// Returns whether the checker still follows the stores.
    pub fn is_observed(&self) -> bool {
        self.is_observed.get()
    }

    /// Kills all nodes, and hides their later runs from the checker.
    pub fn end_observation(&self) {
        for (n, node) in self.nodes.iter().enumerate() {
            self.kill(n, false);
            node.disk().set_sync_observer(Rc::new(|_, _, _| {}));
        }
        self.is_observed.set(false);
    }

    /// Takes a snapshot of node `n`, which may be running.
    pub fn image(&self, n: usize) -> Image {
        let node = &self.nodes[n];
        let seed = self.incarnations.next_u64();
        let data_dir = node.data_dir.borrow().clone();
        let incarnation = node.profile.borrow().incarnation;
        Image { disk: node.disk().fork(seed).crash_power(), data_dir, incarnation, stores: node.store_count() }
    }

    /// Kills node `n`, and replaces its disk by `image`.
    pub fn restore(&self, n: usize, image: Image) {
        assert!(!self.is_observed(), "the checker cannot follow a rollback");
        self.kill(n, false);
        let node = &self.nodes[n];
        image.disk.set_latency_model(node.latency.latency_model());
        node.disk.replace(image.disk);
        node.data_dir.replace(image.data_dir);
        node.profile.borrow_mut().incarnation = image.incarnation;
        node.profile.borrow_mut().stores = image.stores;
        node.enabled.set(true);
    }

    /// Returns as many further machines on the same network, with other names and addresses, for [`Cluster::restore`].
    pub fn staging(&self, has_original_seeds: bool) -> Rc<Cluster> {
        let plan = Plan { seed: !self.plan.seed, ..self.plan.clone() };
        let staging = Cluster::on_net(self.exec.clone(), self.net.clone(), plan, self.runner.clone(), FIRST_COPY);
        staging.end_observation();
        staging.foreign_seeds.replace(if has_original_seeds { self.seeds() } else { Vec::new() });
        for (copy, node) in staging.nodes.iter().zip(&self.nodes) {
            copy.profile.borrow_mut().versions = node.profile.borrow().versions;
        }
        staging
    }

    /// Cuts or restores the links between all nodes and `others`.
    pub fn set_cut_from(&self, others: impl Iterator<Item = Machine>, is_cut: bool) {
        for (a, b) in others.flat_map(|other| self.nodes.iter().map(move |node| (node.machine, other))) {
            self.net.set_cut(a, b, is_cut);
            self.net.set_cut(b, a, is_cut);
        }
    }

    /// Runs the steps of `kvctl recover` on the stopped `survivors`, or those of `kvctl recover fork` if `is_fork`.
    ///
    /// # Errors
    /// Describes why the surveys cannot be taken, or allow no plan.
    pub async fn recover(&self, survivors: &[usize], is_fork: bool) -> Result<recovery::Plan, String> {
        let mut surveys = Vec::new();
        let mut stores = Vec::new();
        for &n in survivors {
            let (node, map) = self.nodes[n].data_dir.borrow().membership.clone().ok_or("a survivor has no ID")?;
            let time_us = self.exec.now_ns() / 1_000;
            let map = (*map).clone();
            let corrupt_stores = vec![];
            let replicas = vec![];
            let mut survey =
                Survey { node, time_us, map, corrupt_stores, is_outdated: false, is_copy: is_fork, replicas };
            for store in (0..self.nodes[n].store_count()).map(|store| StoreId { node, store }) {
                let disk = StoreDisk::boxed(self.nodes[n].disk());
                let identity = self.nodes[n].wal_identity(store.store);
                let loaded =
                    MapFiles::load(&disk, &store_dir(store.store, 0), identity).await.map_err(|it| it.to_string())?;
                let StoredMap { map, directory } = loaded.1.clone().ok_or("a store has no map")?;
                survey.is_outdated |= matches!(directory, DirectoryState::Outdated(_));
                match self.survey_store(n, (store, &store_dir(store.store, map.reset_epoch(store)), identity)).await {
                    Some(replicas) => survey.replicas.extend(replicas),
                    None => survey.corrupt_stores.push(store),
                }
                survey.map = std::cmp::max_by_key(survey.map, (*map).clone(), |map| map.epoch);
                stores.push((n, disk, store, loaded));
            }
            surveys.push(survey);
        }
        let plan = recovery::plan(&surveys, ClusterId([8; 16])).map_err(|error| error.to_string())?;
        let map = Arc::new(plan.map.clone());
        for (n, disk, store, loaded) in stores {
            install_map(&disk, store, loaded, map.clone()).await.map_err(|error| error.to_string())?;
            self.nodes[n].data_dir.borrow_mut().membership = Some((store.node, map.clone()));
        }
        Ok(plan)
    }

    async fn survey_store(&self, n: usize, (store, dir, identity): (StoreId, &str, [u8; 16])) -> Option<Vec<Replica>> {
        // Opening changes the files.
        let disk = StoreDisk::boxed(self.nodes[n].disk().fork(1));
        let engine = Engine::open(disk.clone(), dir, EngineOptions::default()).await.ok()?;
        let options = WalOptions { segment_bytes: self.plan.limits.segment_bytes, ..WalOptions::new(identity) };
        let (_, log) = Wal::open(disk.clone(), &format!("{dir}/{WAL_DIR}"), options).await.ok()?;
        let table_count = |shard| engine.tree(shard).levels().table_count();
        describe_replicas(
            &disk,
            (store, dir, identity),
            &log.shards,
            |shard| engine.tree(shard).levels().flushed(),
            table_count,
        )
        .await
        .ok()?
    }
}
