//! The disk space of each node: its health, and the room that the planner may use.
//!
//! The *capacity* of a node is its usable space plus the sizes of its replicas. It thus excludes the files of other
//! programs and all else that no size shows. Moves change the free space but not the capacity, so the planner gets the
//! capacity less the replicas that the map lists.

use super::health::{Health, Reports};
use super::report_interval_ns;
use crate::planner::Disk;
use crate::space::Watermark;
use ringkv_wire::ids::{NodeId, Now, ShardId, StoreId};
use ringkv_wire::msg::meta::SpaceReport;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole};
use std::collections::{BTreeMap, BTreeSet};

/// The number of report intervals over which a node must report a lack of space before it counts as full. Dropping old
/// WAL segments is quicker.
const FULL_AFTER_REPORTS: u64 = 5;
/// The time for which a node gets no balancing moves after it was above the high watermark, ns.
const PAUSE_NS_MIN: u64 = 60_000_000_000;
/// The limit up to which that pause doubles if the node rises above the watermark again, ns.
const PAUSE_NS_MAX: u64 = 86_400_000_000_000;
/// The time that each shard adds to the interval between two plans while space is short, ns.
const REPLAN_NS_PER_SHARD: u64 = 1_000_000;

/// The pause in the balancing moves to one node. A disk whose use rises and falls by more than the gap between the
/// watermarks would otherwise give away and receive replicas forever.
#[derive(Clone, Copy, Debug)]
struct Pause {
    /// The last time at which the node was above the high watermark, boot ns.
    crowded_ns: u64,
    length_ns: u64,
}

impl Pause {
    fn end_ns(self) -> u64 {
        self.crowded_ns + self.length_ns
    }

    fn is_over(self, now: Now) -> bool {
        now.boot_ns >= self.end_ns()
    }
}

/// A replica that joins or leaves, or whose store has not reported since it did.
#[derive(Debug)]
struct Change {
    is_leaving: bool,
    /// The last epoch in which the move was running.
    epoch: u64,
}

/// What the controller knows about disk space.
#[derive(Debug, Default)]
pub(super) struct Room {
    /// The space of each node according to its last reports alone.
    reported: BTreeMap<NodeId, Disk>,
    /// The space of each node with its moves in progress, as of the last pass.
    pub disks: BTreeMap<NodeId, Disk>,
    capacities_bytes: BTreeMap<NodeId, u64>,
    changes: BTreeMap<(StoreId, ShardId), Change>,
    pauses: BTreeMap<NodeId, Pause>,
}

impl Room {
    /// Notes the moves in a new `map`.
    pub fn follow(&mut self, map: &ClusterMap) {
        for shard in &map.shards {
            for replica in &shard.replicas {
                let is_leaving = replica.role == ReplicaRole::Leaving && !map.is_lost(replica);
                if is_leaving || replica.role == ReplicaRole::Joining {
                    self.changes.insert((replica.store, shard.id), Change { is_leaving, epoch: map.epoch });
                }
            }
        }
    }

    /// Adds up the reports of each node, and fills in the fields of `health` that concern disk space.
    pub fn judge(&mut self, map: &ClusterMap, reports: &Reports, now: Now, health: &mut Health) {
        let full_after_ns = FULL_AFTER_REPORTS * report_interval_ns(map);
        self.reported.clear();
        for stores in Vec::from_iter(reports.spaces()).chunk_by(|a, b| a.0.node == b.0.node) {
            let (StoreId { node, .. }, SpaceReport { reserve_bytes, .. }) = stores[0];
            let spaces = || stores.iter().map(|(_, space)| space);
            let free_bytes = spaces().map(|space| space.free_bytes).fold(u64::MAX, u64::min);
            let mut usable_bytes = spaces().map(|space| space.reclaimable_bytes).fold(free_bytes, u64::saturating_add);
            let leaving_bytes = spaces().map(|space| space.unlisted_bytes).fold(0, u64::saturating_add);
            let records = stores.iter().filter_map(|(store, _)| reports.stores.get(store));
            // A quota, or a lack of inodes, does not show in the free space.
            match records.filter_map(|it| Some(it.heard_ns - it.full_since_ns?)).max() {
                Some(full_ns) if full_ns >= full_after_ns => {
                    usable_bytes = usable_bytes.min(reserve_bytes);
                    health.full.insert(node);
                }
                // The node receives no replica meanwhile, because it might have to give that away again.
                Some(_) => usable_bytes = usable_bytes.min(Watermark::High.free_bytes(reserve_bytes)),
                None => {}
            }
            if usable_bytes < Watermark::High.free_bytes(reserve_bytes) {
                health.crowded.insert(node);
            }
            self.reported.insert(node, Disk { usable_bytes, leaving_bytes, reserve_bytes, ..Disk::default() });
        }
        self.pause_balancing(&health.crowded, now);
        let is_short = |disk: &Disk| disk.was_crowded || spare_bytes(disk) <= reports.sizes.largest_bytes;
        let interval_ns = report_interval_ns(map) / 2 + map.shards.len() as u64 * REPLAN_NS_PER_SHARD;
        health.space_period = self.reported.values().any(is_short).then_some(now.boot_ns / interval_ns);
    }

    /// Starts or prolongs the pauses of the `crowded` nodes, and marks the nodes whose pauses are running.
    fn pause_balancing(&mut self, crowded: &BTreeSet<NodeId>, now: Now) {
        self.pauses.retain(|_, pause| now.boot_ns < pause.crowded_ns + 2 * PAUSE_NS_MAX);
        for &node in crowded {
            let longer = |old: &Pause| (old.length_ns << u32::from(old.is_over(now))).min(PAUSE_NS_MAX);
            let length_ns = self.pauses.get(&node).map_or(PAUSE_NS_MIN, longer);
            self.pauses.insert(node, Pause { crowded_ns: now.boot_ns, length_ns });
        }
        // A pause also waits for those that end soon after it. Its node would otherwise get their share of the
        // replicas, and pass that on moments later.
        let running = self.pauses.values().filter(|pause| !pause.is_over(now));
        let next_end_ns = running.map(|pause| pause.end_ns()).min().unwrap_or(u64::MAX);
        for (node, disk) in &mut self.reported {
            disk.was_crowded = self.pauses.get(node).is_some_and(|pause| next_end_ns < pause.end_ns() + PAUSE_NS_MIN);
        }
    }

    /// Updates the capacities, and derives [`Room::disks`] from them.
    ///
    /// A report does not tell how much of an arriving replica it counts, so it only bounds the capacity from both
    /// sides. The last capacity holds within those bounds, which are equal while nothing arrives.
    pub fn measure(&mut self, map: &ClusterMap, reports: &Reports) {
        let is_unaware = |store: &StoreId, epoch| reports.stores.get(store).is_some_and(|it| it.report.epoch <= epoch);
        self.changes.retain(|(store, _), change| change.epoch == map.epoch || is_unaware(store, change.epoch));
        let changes = |is_leaving| self.changes.iter().filter(move |it| it.1.is_leaving == is_leaving).map(|it| *it.0);
        let mut arrivals = BTreeSet::from_iter(changes(false));
        // A voter that has discarded its tree for a snapshot will need that space again.
        for (&store, record) in &reports.stores {
            arrivals.extend(record.report.incoming.iter().map(|&(shard, ..)| (store, shard)));
        }
        let wanted = map.shards.iter().flat_map(|shard| {
            shard.wanted().filter(|replica| !map.is_lost(replica)).map(|replica| (replica.store, shard.id))
        });
        let wanted_bytes = bytes_by_node(reports, wanted);
        let arriving_bytes = bytes_by_node(reports, arrivals);
        let leaving_bytes = bytes_by_node(reports, changes(true));
        let earlier = std::mem::take(&mut self.capacities_bytes);
        self.disks = self.reported.clone();
        for (&node, disk) in &mut self.disks {
            // A store that knows of the end of a move reports the replica's size itself, until it has deleted it.
            disk.leaving_bytes = disk.leaving_bytes.saturating_add(leaving_bytes(node));
            let held_bytes = wanted_bytes(node).saturating_add(disk.leaving_bytes);
            let expected_bytes = earlier.get(&node).map_or(0, |bytes| bytes.saturating_sub(held_bytes));
            // Only a report may make replicas leave, and no estimate.
            let least_bytes = disk.usable_bytes.saturating_sub(arriving_bytes(node));
            let least_bytes = least_bytes.max(Watermark::High.free_bytes(disk.reserve_bytes));
            disk.usable_bytes = expected_bytes.max(least_bytes).min(disk.usable_bytes);
            self.capacities_bytes.insert(node, disk.usable_bytes.saturating_add(held_bytes));
        }
    }

    /// Returns the room of `node` below the low watermark.
    pub fn spare_bytes(&self, node: NodeId) -> u64 {
        // A command may come between a report and the next pass.
        let disks = self.disks.get(&node).into_iter().chain(self.reported.get(&node));
        disks.map(spare_bytes).min().unwrap_or(u64::MAX)
    }
}

fn spare_bytes(disk: &Disk) -> u64 {
    disk.usable_bytes.saturating_sub(Watermark::Low.free_bytes(disk.reserve_bytes))
}

/// Returns a function that tells the total size of those `replicas` that are on a node.
fn bytes_by_node<I: IntoIterator<Item = (StoreId, ShardId)>>(
    reports: &Reports,
    replicas: I,
) -> impl Fn(NodeId) -> u64 + use<I> {
    let mut totals = BTreeMap::<NodeId, u64>::new();
    for (store, shard) in replicas {
        let total = totals.entry(store.node).or_default();
        *total = total.saturating_add(reports.sizes().get(&shard).copied().unwrap_or(0));
    }
    move |node| totals.get(&node).copied().unwrap_or(0)
}
