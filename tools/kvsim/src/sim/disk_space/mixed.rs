//! Small disks beside all other features. They fill during the random faults, and keep their sizes in the progress
//! phase. The promise counts a node as faulty while its disk lacks space.

use super::data::{CALL_TIMEOUT_MS, VALUE_BYTES};
use super::script::{draw_disks, small_limits};
use super::{MS, RESIZE_INTERVAL_NS, Simulation, resize_disks, used_bytes};
use crate::plan::{Feature, Plan};
use crate::workload::Caller;
use crate::workload::client::LONG_ATTEMPT_TIMEOUT_MS;
use crate::world::cluster::{Cluster, store_dir};
use crate::world::executor::TaskGroup;
use crate::world::rng::{SimRng, Stream};
use ringkv_shard::config::StoreLimits;
use ringkv_shard::handle::StoreView;
use ringkv_wire::limits::VALUE_BYTES_MAX;
use std::rc::Rc;

impl Plan {
    /// Draws the sizes of the disks, and lowers the limits of the stores to match.
    pub(crate) fn choose_small_disks(&mut self) {
        let StoreLimits { memtable_bytes, table_bytes, segment_bytes, wal_retention_bytes, compression, .. } =
            small_limits();
        let limits = &mut self.limits;
        limits.memtable_bytes = limits.memtable_bytes.min(memtable_bytes);
        limits.table_bytes = limits.table_bytes.min(table_bytes);
        limits.wal_retention_bytes = limits.wal_retention_bytes.min(wal_retention_bytes);
        limits.segment_bytes = segment_bytes;
        limits.compression = compression;
        let stores = self.stores as u64 + if self.has(Feature::AddedStores) { 3 } else { 0 };
        // The reserve of a real node holds the largest value in the WAL and in a table.
        let value_bytes = if self.workload.large_values { 2 * VALUE_BYTES_MAX as u64 } else { 0 };
        let reserve_bytes = stores * small_limits().working_disk_bytes() + value_bytes;
        self.limits.disk_reserve_bytes = Some(reserve_bytes);
        let rng = SimRng::new(self.seed, Stream::Plan, 31);
        self.disk_bytes = draw_disks(&rng, self.nodes + self.spares, reserve_bytes);
    }
}

impl Simulation {
    /// Limits the disks until the returned group is killed, if the run has small ones.
    pub(in crate::sim) fn start_small_disks(&self) -> TaskGroup {
        let cluster = self.cluster.clone();
        let exec = &self.cluster.exec;
        let group = exec.new_group();
        if cluster.plan.has(Feature::SmallDisks) {
            let caller = self.clients.new_caller(cluster.net.add_machine(), Some(LONG_ATTEMPT_TIMEOUT_MS));
            exec.spawn(caller.group(), grow_and_delete(cluster.clone(), caller));
            exec.spawn(group, async move {
                loop {
                    resize_disks(&cluster, &cluster.plan.disk_bytes);
                    cluster.exec.sleep(RESIZE_INTERVAL_NS).await;
                }
            });
        }
        group
    }
}

/// Grows a hash tag to about the size of the smallest disk. Half of the runs then delete it.
async fn grow_and_delete(cluster: Rc<Cluster>, caller: Caller) {
    let plan = &cluster.plan;
    let rng = SimRng::new(plan.seed, Stream::Plan, 32);
    let smallest_bytes = plan.disk_bytes.iter().copied().min().unwrap_or(0);
    let values = smallest_bytes.min(6 << 20) * rng.between(40, 120) / 100 / VALUE_BYTES;
    let tag = rng.below(1_000);
    let keys = (0..values).map(|n| format!("fill{{{tag}}}{n}"));
    let is_in_time = |_: &String| cluster.exec.now_ns() < plan.load_ns;
    for key in keys.clone().take_while(is_in_time) {
        caller.put(&key, VALUE_BYTES as usize, CALL_TIMEOUT_MS).await;
        cluster.exec.sleep(rng.below(plan.load_ns / values + MS)).await;
    }
    if rng.ratio(1, 2) {
        for key in keys.take_while(is_in_time) {
            caller.delete(&key, CALL_TIMEOUT_MS).await;
        }
    }
}

/// Returns whether the small disk of machine `n` has had less than its reserve free since the last call.
pub(in crate::sim) fn was_low_on_space(cluster: &Cluster, n: usize) -> bool {
    let reserve_bytes = cluster.plan.limits.disk_reserve_bytes.unwrap_or(0);
    n < cluster.plan.disk_bytes.len() && cluster.nodes[n].disk().take_least_free_bytes() < reserve_bytes
}

/// Returns whether the disk of machine `n` is below the low watermark, at which twice the reserve is free. A node that
/// awaits a snapshot for lack of space must also have room for those tables, which another store holds.
pub(in crate::sim) fn has_space(cluster: &Cluster, n: usize) -> bool {
    let Some(&disk_bytes) = cluster.plan.disk_bytes.get(n) else { return true };
    let node = &cluster.nodes[n];
    let views = cluster.views();
    let table_bytes = |view: &StoreView| {
        let tables = format!("{}/tables", store_dir(view.id.store, view.map.reset_epoch(view.id)));
        Some(cluster.nodes[cluster.index_of(view.id.node)?].disk().used_by_prefix(&tables))
    };
    let largest_bytes = || views.iter().filter_map(table_bytes).max().unwrap_or(0);
    let awaited_bytes_of = |view: &StoreView| match &view.shards {
        replicas if replicas.iter().any(|it| it.is_discarded) => largest_bytes(),
        replicas if replicas.iter().any(|it| it.lacks_space) => largest_bytes() - table_bytes(view).unwrap_or(0),
        _ => 0,
    };
    let own = views.iter().filter(|view| Some(view.id.node) == node.id());
    let awaited_bytes = own.clone().map(awaited_bytes_of).max().unwrap_or(0);
    // The reserve covers the budget of the memtables, which one batch of large commands can exceed many times.
    let budget_bytes = cluster.plan.limits.memtable_bytes_max();
    let unflushed_bytes: usize = own.map(|view| view.memtable_bytes.saturating_sub(budget_bytes)).sum();
    let reserve_bytes = cluster.plan.limits.disk_reserve_bytes.unwrap_or(0);
    // A compaction can fill and free the disk between two calls.
    let was_full = was_low_on_space(cluster, n);
    !was_full && used_bytes(node) + awaited_bytes + unflushed_bytes as u64 + 2 * reserve_bytes <= disk_bytes
}
