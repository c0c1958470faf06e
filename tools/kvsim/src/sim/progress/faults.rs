//! Chooses the nodes that stay faulty in the progress phase, and their lasting faults.

use super::{MS, SLOW_COMMITS};
use crate::faults::lasting::{LastingFault, Reach};
use crate::plan::Feature;
use crate::sim::disk_space::mixed::has_space;
use crate::world::cluster::Cluster;
use crate::world::executor::TaskGroup;
use crate::world::rng::SimRng;
use ringkv_shard::handle::{ShardView, StoreView};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::ring::topology::{NodeInfo, ReplicaInfo, ReplicaRole, ShardInfo};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The time for which the nodes recover from the random faults before all become slow. A store needs dozens of disk
/// operations in a row to open, which is no matter of commit times.
const RECOVERY_MS: u64 = 3_000;

/// The faults of one phase.
#[derive(Clone, Debug)]
pub(super) enum Faults {
    /// These machines keep their random faults. Most also get a lasting one.
    Minority(BTreeMap<usize, Option<(LastingFault, Reach)>>),
    /// All nodes are healed, and then become slow in the same ways.
    All(Vec<LastingFault>),
}

/// Returns whether machine `n` runs a member whose files are intact, and whose disk has space.
fn is_intact(cluster: &Cluster, n: usize) -> bool {
    let node = &cluster.nodes[n];
    let is_member = node.id().is_some_and(|id| cluster.map().node(id).is_some());
    is_member && node.is_up() && !node.is_corrupt() && !cluster.is_exiting(n) && has_space(cluster, n)
}

/// Returns the nodes with work whose disk operations grow with its size: a store opens, a voter fetches a snapshot, the
/// WAL takes a value that is larger than a segment, or tiny memtables are full, so that writes wait for flushes.
fn copying_nodes(cluster: &Cluster) -> BTreeSet<NodeId> {
    let map = cluster.map();
    let views = cluster.views();
    let is_behind = |own: &ShardView| {
        let is_voter = |replica: &ReplicaInfo| replica.id == own.replica && replica.role != ReplicaRole::Joining;
        let mut peers = views.iter().flat_map(|view| &view.shards).filter(|peer| peer.shard == own.shard);
        map.shard(own.shard).is_some_and(|shard| shard.replicas.iter().any(is_voter))
            && peers.any(|peer| peer.commit > own.last_index)
    };
    let is_rebuilding = |view: &StoreView| view.queues.snapshots > 0 && view.shards.iter().any(is_behind);
    let plan = &cluster.plan;
    let is_large = |it: &ShardView| plan.workload.large_values && it.raft_bytes as u64 > plan.limits.segment_bytes;
    let is_logging = |view: &StoreView| view.queues.wal_batches > 0 && view.shards.iter().any(is_large);
    let is_flushing =
        |view: &StoreView| plan.has(Feature::TinyLimits) && view.memtable_bytes > plan.limits.memtable_bytes_max();
    let busy = views.iter().filter(|view| is_rebuilding(view) || is_logging(view) || is_flushing(view));
    let is_opening = |node: &&NodeInfo| node.store_ids().any(|store| views.iter().all(|view| view.id != store));
    busy.map(|view| view.id.node).chain(map.nodes.iter().filter(is_opening).map(|node| node.id)).collect()
}

impl Faults {
    /// Chooses as many faulty members as leave each Raft shard a majority. 1 seed in 4 with at least 5 members chooses
    /// any two, so that some shards must serve beside others that cannot.
    pub(super) fn choose(cluster: &Cluster, rng: &SimRng) -> Faults {
        if cluster.plan.has(Feature::SlowCluster) {
            return Faults::All(LastingFault::for_all(rng));
        }
        let map = cluster.map();
        let mut members = Vec::from_iter(map.nodes.iter().filter_map(|node| cluster.index_of(node.id)));
        let takes_any_two = members.len() >= 5 && rng.ratio(1, 4);
        let mut faults = BTreeMap::new();
        while !members.is_empty() {
            let n = members.swap_remove(rng.below(members.len() as u64) as usize);
            // Healing starts an enabled node, but repairs no damage.
            let is_healed = |it: usize| cluster.nodes[it].enabled.get() && !cluster.nodes[it].is_corrupt();
            let stays_sound = |it: usize| it != n && !faults.contains_key(&it) && is_healed(it);
            let keeps_majority = |shard: &ShardInfo| {
                let sound = shard.stores().filter(|store| cluster.index_of(store.node).is_some_and(stays_sound));
                map.eventual_pool(shard.id).is_some() || 2 * sound.count() > shard.replicas.len()
            };
            if map.shards.iter().all(keeps_majority) || (takes_any_two && faults.len() < 2) {
                faults.insert(n, rng.ratio(7, 8).then(|| draw_fault(rng, &members)));
            }
        }
        Faults::Minority(faults)
    }

    /// Returns the machines that are not healed.
    pub(super) fn machines(&self) -> BTreeSet<usize> {
        match self {
            Faults::Minority(faults) => faults.keys().copied().collect(),
            Faults::All(_) => BTreeSet::new(),
        }
    }

    /// Returns the nodes that have no fault at present, and that clients can reach.
    pub(super) fn sound_nodes(&self, cluster: &Cluster) -> BTreeSet<NodeId> {
        let map = cluster.map();
        let faulty = self.machines();
        let intact = (0..cluster.nodes.len()).filter(|&n| !faulty.contains(&n) && is_intact(cluster, n));
        let mut sound = BTreeMap::from_iter(intact.filter_map(|n| Some((cluster.nodes[n].id()?, &cluster.nodes[n]))));
        // Clients take the addresses from the map, and only a majority of the meta group can enter a new one.
        let meta_stores = Vec::from_iter(map.shard(ShardId::META).into_iter().flat_map(ShardInfo::previous));
        let sound_voters = meta_stores.iter().filter(|it| sound.contains_key(&it.store.node) && !map.is_lost(it));
        if 2 * sound_voters.count() <= meta_stores.len() {
            sound.retain(|&id, node| map.node(id).is_some_and(|info| info.address == node.address()));
        }
        if self.are_all_disks_slow() {
            let copying = copying_nodes(cluster);
            sound.retain(|id, _| !copying.contains(id));
        }
        sound.into_keys().collect()
    }

    /// Returns the lasting faults of single machines.
    pub(super) fn of_minority(&self) -> Vec<(usize, LastingFault)> {
        let Faults::Minority(faults) = self else { return Vec::new() };
        faults.iter().filter_map(|(&n, fault)| Some((n, fault.as_ref()?.0))).collect()
    }

    /// Returns whether each faulty node is down, frozen, or cut off from everyone.
    pub(super) fn is_minority_silent(&self) -> bool {
        let Faults::Minority(faults) = self else { return false };
        faults.values().all(|fault| match fault {
            Some((LastingFault::Down | LastingFault::Paused, _)) => true,
            Some((LastingFault::Cut(_), reach)) => *reach == Reach::Everyone,
            _ => false,
        })
    }

    /// Returns whether the disk operations of all nodes take long. A process without CPU time sees them end late.
    pub(super) fn are_all_disks_slow(&self) -> bool {
        matches!(self, Faults::All(faults) if !matches!(faults[..], [LastingFault::SlowNetwork(_)]))
    }

    /// Returns the time by which each bound grows because all nodes are slow.
    pub(super) fn allowance_ms(&self) -> u64 {
        match self {
            Faults::Minority(_) => 0,
            Faults::All(faults) => RECOVERY_MS + SLOW_COMMITS * faults.iter().map(|it| it.commit_ms()).sum::<u64>(),
        }
    }

    /// Starts the lasting faults as tasks of `group`.
    pub(super) fn inject(&self, cluster: &Rc<Cluster>, group: TaskGroup, until_ns: u64) {
        let exec = &cluster.exec;
        match self {
            Faults::Minority(faults) => {
                for (&n, &(fault, reach)) in faults.iter().filter_map(|(n, fault)| Some((n, fault.as_ref()?))) {
                    exec.spawn(group, fault.inject_reaching(reach, cluster.clone(), n, until_ns));
                }
            }
            Faults::All(faults) => {
                for (n, fault) in (0..cluster.nodes.len()).flat_map(|n| faults.iter().map(move |&fault| (n, fault))) {
                    let cluster = cluster.clone();
                    exec.spawn(group, async move {
                        cluster.exec.sleep(RECOVERY_MS * MS).await;
                        fault.inject(cluster, n, until_ns).await;
                    });
                }
            }
        }
    }

    /// Lists the faults by node ID.
    pub(super) fn describe(&self, cluster: &Cluster) -> String {
        let faults = match self {
            Faults::Minority(faults) => faults,
            Faults::All(faults) => return format!("all nodes have {faults:?}"),
        };
        let describe = |(&n, fault): (&usize, &Option<(LastingFault, Reach)>)| {
            let name = cluster.nodes[n].id().map_or_else(|| format!("machine {n}"), |id| id.to_string());
            fault.map_or_else(|| format!("{name} keeps its faults"), |fault| format!("{name} has {fault:?}"))
        };
        format!("lasting faults: [{}]", Vec::from_iter(faults.iter().map(describe)).join(", "))
    }
}

/// Draws a fault of a whole node, or of its link to one of the machines `others`.
fn draw_fault(rng: &SimRng, others: &[usize]) -> (LastingFault, Reach) {
    if !others.is_empty() && rng.ratio(1, 5) {
        return (LastingFault::for_link(rng, *rng.pick(others)), Reach::Peers);
    }
    (LastingFault::for_minority(rng), *rng.pick(&[Reach::Peers, Reach::Everyone, Reach::Everyone]))
}
