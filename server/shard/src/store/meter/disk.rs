//! Measures what holds the store's disk space, and logs the largest item of a full disk.
//!
//! `trees` divides the tables among the items, from what is in memory. `leftovers` measures the folders that no replica
//! uses.

mod leftovers;
mod trees;

pub(crate) use self::leftovers::Leftovers;

use crate::store::Store;
use crate::store::env::Env;
use crate::store::env::mailbox::TaskResult;
use crate::store::shard_state::Shards;
use ringkv_storage::disk::Disk;
use ringkv_wire::ids::Now;
use ringkv_wire::store_status::{Cause, DiskItem, DiskUse};

/// The interval at which a store shares its items with the other stores of its node, ns.
const SHARE_INTERVAL_NS: u64 = 2_000_000_000;
/// The pause between two measurements of the leftovers, while there are any, ns.
const LEFTOVERS_INTERVAL_NS: u64 = 5_000_000_000;

/// The state of the periodic measurements. The times are in boot ns.
#[derive(Default)]
pub(crate) struct DiskMeter {
    next_share_ns: u64,
    /// It is `u64::MAX` while a task measures.
    next_leftovers_ns: u64,
    leftovers: Option<Leftovers>,
    /// The items that the log has named since the disk became full.
    logged: Vec<DiskItem>,
}

impl DiskMeter {
    /// Starts a measurement if one is due. A running store gets new leftovers only if a replica `has_diverged`.
    fn measure_leftovers(&mut self, env: &Env, now: Now, has_diverged: bool) {
        let may_exist = has_diverged || self.leftovers != Some(Leftovers::default());
        if may_exist && now.boot_ns >= self.next_leftovers_ns {
            self.next_leftovers_ns = u64::MAX;
            let disk = env.host.disk();
            let base = env.config.dir.clone();
            let epoch = (!env.is_awaiting_reset()).then(|| env.map.reset_epoch(env.config.id));
            env.spawn(async move { TaskResult::Leftovers(Leftovers::measure(&disk, &base, epoch).await) });
        }
    }

    pub(crate) fn on_leftovers(&mut self, now: Now, leftovers: Option<Leftovers>) {
        self.leftovers = leftovers;
        self.next_leftovers_ns = now.boot_ns + LEFTOVERS_INTERVAL_NS;
    }

    fn log_items(&mut self, env: &Env, node: &DiskUse) {
        for (item, bytes) in node.items_to_free() {
            if !self.logged.contains(&item) {
                self.logged.push(item);
                tracing::warn!(
                    "store {} lacks space, with {} MiB of {} on a disk of {} MiB; {}",
                    env.config.id,
                    bytes.div_ceil(1 << 20),
                    item.label(),
                    node.total_bytes.div_ceil(1 << 20),
                    item.remedy()
                );
            }
        }
    }
}

impl Shards {
    /// Returns the total size of the tables of all trees.
    pub(crate) fn table_bytes(&self) -> u64 {
        self.trees().map(|state| state.tree.levels().table_bytes()).sum()
    }
}

impl Store {
    /// Returns the store's items, or `None` if the file system does not tell its size.
    pub(super) fn disk_use(&self) -> Option<DiskUse> {
        let mut disk = self.wal.disk_use(&self.env)?;
        let engine = self.env.engine.stats();
        let leftovers = self.meter.disk.leftovers.unwrap_or_default();
        let hosted_bytes = self.shards.table_bytes();
        trees::add(&self.shards, &self.env.map, &mut disk);
        disk.add(DiskItem::DroppedData, engine.table_bytes.saturating_sub(hosted_bytes));
        disk.add(DiskItem::Metadata, engine.manifest_bytes);
        disk.add(DiskItem::PinnedTables, self.pins.usage(&self.env).disk_bytes);
        disk.add(DiskItem::Transfers, self.snapshots.received_bytes());
        disk.add(DiskItem::ResetStores, leftovers.reset_bytes);
        disk.add(DiskItem::KeptFiles, leftovers.kept_bytes);
        Some(disk)
    }

    pub(in crate::store) fn disk_use_tick(&mut self, now: Now) {
        if now.boot_ns < self.meter.disk.next_share_ns || self.env.host.disk().total_bytes().is_none() {
            return;
        }
        self.meter.disk.next_share_ns = now.boot_ns + SHARE_INTERVAL_NS;
        self.meter.disk.measure_leftovers(&self.env, now, !self.integrity.kept.is_empty());
        let Some(own) = self.disk_use() else { return };
        // Only a scan finds the largest keyspace of an eventual replica. It is worth that once the replica is large.
        if own.replicas.iter().any(|it| it.largest_keyspace.is_none() && it.bytes > own.usable_bytes() / 8) {
            self.background.sizes.want_all();
        }
        let Some(context) = &self.env.context else { return };
        let others = context.share_disk_use(self.env.config.id.store, &own);
        let knows_all = others.len() + 1 >= usize::from(self.env.config.profile.stores);
        self.wal.space.other_ballast_bytes =
            knows_all.then(|| others.iter().map(|it| it.bytes(DiskItem::Ballast)).sum());
        let is_full = self.health.conditions.standing().iter().any(|it| it.cause == Cause::DiskFull);
        if !is_full {
            self.meter.disk.logged.clear();
        } else if knows_all {
            self.meter.disk.log_items(&self.env, &others.into_iter().fold(own, DiskUse::merge));
        }
    }
}
