//! The disk space of each node, from the reports of its stores and the moves in progress.

use super::health::{Health, Reports};
use super::report_interval_ns;
use crate::planner::Disk;
use crate::space::Watermark;
use ringkv_wire::ids::{NodeId, Now, ShardId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The number of report intervals over which a node must report a lack of space before it counts as full. Dropping old
/// WAL segments is quicker.
const FULL_AFTER_REPORTS: u64 = 5;
/// The number of report intervals for which a node must be below the high watermark before it relieves others.
const RECOVERED_AFTER_REPORTS: u64 = 5;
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

/// What the controller knows about disk space. Times are in boot ns.
#[derive(Debug, Default)]
pub(super) struct Room {
    /// The space of each node that reports it, as of the last update.
    pub disks: BTreeMap<NodeId, Disk>,
    /// The times of the first and of the latest report, for each node that has a store that lacks space.
    full_reports_ns: BTreeMap<NodeId, Range<u64>>,
    /// The last time above the high watermark, for each node that has been there within the last reports.
    crowded_ns: BTreeMap<NodeId, u64>,
    pauses: BTreeMap<NodeId, Pause>,
    /// The last epoch in which each recent source of a move was still listed.
    leaving: BTreeMap<(StoreId, ShardId), u64>,
}

impl Room {
    /// Notes the sources of the moves in a new `map`.
    pub fn follow(&mut self, map: &ClusterMap) {
        for shard in &map.shards {
            let leaving = shard.replicas.iter().filter(|it| it.role == ReplicaRole::Leaving && !map.is_lost(it));
            self.leaving.extend(leaving.map(|replica| ((replica.store, shard.id), map.epoch)));
        }
    }

    /// Measures all nodes, and fills in the fields of `health` that concern disk space.
    pub fn update(&mut self, map: &ClusterMap, reports: &Reports, now: Now, health: &mut Health) {
        self.add_up_stores(reports);
        let full_after_ns = FULL_AFTER_REPORTS * report_interval_ns(map);
        self.pauses.retain(|_, pause| now.boot_ns < pause.crowded_ns + 2 * PAUSE_NS_MAX);
        for (&node, disk) in &mut self.disks {
            // A quota, or a lack of inodes, does not show in the free space.
            if self.full_reports_ns.get(&node).is_some_and(|times| times.end >= times.start + full_after_ns) {
                disk.usable_bytes = disk.usable_bytes.min(disk.reserve_bytes);
                health.full.insert(node);
            } else if self.full_reports_ns.contains_key(&node) {
                // The node receives no replica meanwhile, because it might have to give that away again.
                disk.usable_bytes = disk.usable_bytes.min(Watermark::High.free_bytes(disk.reserve_bytes));
            }
            if disk.usable_bytes < Watermark::High.free_bytes(disk.reserve_bytes) {
                health.crowded.insert(node);
            }
        }
        let recovered_after_ns = RECOVERED_AFTER_REPORTS * report_interval_ns(map);
        self.crowded_ns.retain(|_, at_ns| now.boot_ns < *at_ns + recovered_after_ns);
        self.crowded_ns.extend(health.crowded.iter().map(|&node| (node, now.boot_ns)));
        health.crowded.iter().for_each(|&node| self.pause_balancing(node, now));
        // A pause also waits for those that end soon after it. Its node would otherwise get their share of the
        // replicas, and pass that on moments later.
        let running = self.pauses.values().filter(|pause| !pause.is_over(now));
        let next_end_ns = running.map(|pause| pause.end_ns()).min().unwrap_or(u64::MAX);
        for (node, disk) in &mut self.disks {
            disk.was_crowded = self.pauses.get(node).is_some_and(|pause| next_end_ns < pause.end_ns() + PAUSE_NS_MIN);
        }
        self.count_moves(map, reports);
        let largest_bytes = reports.sizes.largest_bytes;
        let is_short =
            self.disks.iter().any(|(&node, disk)| disk.was_crowded || self.spare_bytes(node) <= largest_bytes);
        let interval_ns = report_interval_ns(map) / 2 + map.shards.len() as u64 * REPLAN_NS_PER_SHARD;
        health.space_period = is_short.then_some(now.boot_ns / interval_ns);
    }

    /// Starts or prolongs the pause of a node that is above the high watermark, or makes room for a large replica.
    pub fn pause_balancing(&mut self, node: NodeId, now: Now) {
        let longer = |old: &Pause| (old.length_ns << u32::from(old.is_over(now))).min(PAUSE_NS_MAX);
        let length_ns = self.pauses.get(&node).map_or(PAUSE_NS_MIN, longer);
        self.pauses.insert(node, Pause { crowded_ns: now.boot_ns, length_ns });
    }

    /// Returns whether `node` has been above the high watermark within the last reports.
    pub fn was_just_crowded(&self, node: NodeId) -> bool {
        self.crowded_ns.contains_key(&node)
    }

    /// Returns the room of `node` below the low watermark.
    pub fn spare_bytes(&self, node: NodeId) -> u64 {
        let spare = |disk: &Disk| disk.usable_bytes.saturating_sub(Watermark::Low.free_bytes(disk.reserve_bytes));
        self.disks.get(&node).map_or(u64::MAX, spare)
    }

    /// Sets the usable space of each node: the free space that its stores share, and what each of them can reclaim.
    fn add_up_stores(&mut self, reports: &Reports) {
        let spaces = Vec::from_iter(reports.spaces());
        let earlier = std::mem::take(&mut self.full_reports_ns);
        self.disks.clear();
        for stores in spaces.chunk_by(|a, b| a.0.node == b.0.node) {
            let (StoreId { node, .. }, first) = stores[0];
            let spaces = || stores.iter().map(|(_, space)| space);
            let free_bytes = spaces().map(|space| space.free_bytes).fold(u64::MAX, u64::min);
            let usable_bytes = spaces().map(|space| space.reclaimable_bytes).fold(free_bytes, u64::saturating_add);
            let leaving_bytes = spaces().map(|space| space.unlisted_bytes).fold(0, u64::saturating_add);
            self.disks.insert(
                node,
                Disk { usable_bytes, leaving_bytes, reserve_bytes: first.reserve_bytes, ..Disk::default() },
            );
            let full = stores.iter().filter(|(_, space)| space.is_full);
            if let Some(latest_ns) = full.filter_map(|(store, _)| Some(reports.stores.get(store)?.heard_ns)).max() {
                let first_ns = earlier.get(&node).map_or(latest_ns, |times| times.start);
                self.full_reports_ns.insert(node, first_ns..latest_ns);
            }
        }
    }

    /// Counts what the moves and the snapshot transfers in progress will still write and free.
    fn count_moves(&mut self, map: &ClusterMap, reports: &Reports) {
        let size = |shard| reports.sizes().get(&shard).copied().unwrap_or(0);
        // A voter that has discarded its tree for a snapshot will need that space again.
        let mut transfers = BTreeSet::from_iter(reports.arrivals());
        for (&store, record) in &reports.stores {
            transfers.extend(record.report.incoming.iter().map(|&(shard, ..)| (store, shard)));
        }
        for (store, shard) in transfers {
            let Some(disk) = self.disks.get_mut(&store.node) else { continue };
            let incoming = reports.stores.get(&store).and_then(|it| it.report.incoming.iter().find(|it| it.0 == shard));
            let copied_bytes = incoming.map_or(0, |&(_, copied, total)| {
                // An eventual replica counts its bytes before their compression.
                let share = u128::from(size(shard)) * u128::from(copied.min(total)) / u128::from(total.max(1));
                copied.min(share as u64)
            });
            // The report may already count the new tables, so this estimate alone must not make replicas leave.
            let least_bytes = disk.usable_bytes.min(Watermark::High.free_bytes(disk.reserve_bytes));
            disk.usable_bytes = disk.usable_bytes.saturating_sub(size(shard) - copied_bytes).max(least_bytes);
        }
        // A store that knows of the end of a move reports the replica's size itself, until it has deleted it.
        let is_unaware = |store: &StoreId, epoch| reports.stores.get(store).is_some_and(|it| it.report.epoch <= epoch);
        self.leaving.retain(|(store, _), epoch| *epoch == map.epoch || is_unaware(store, *epoch));
        for &(store, shard) in self.leaving.keys() {
            let Some(disk) = self.disks.get_mut(&store.node) else { continue };
            disk.leaving_bytes = disk.leaving_bytes.saturating_add(size(shard));
        }
    }
}
