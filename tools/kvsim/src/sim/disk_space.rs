//! The phase with small disks of unequal sizes: hash tags grow and are deleted, a cache expires, and a node fails.
//!
//! The checks use neither the planner nor the sizes that the stores report.
//!
//! - A shard for which the simulator knows a placement accepts a write in every period of 90 s.
//! - If that placement needs other shards to make room for it, the status names the lack of space instead.
//! - While all nodes are up, every shard accepts deletes within that time.
//! - While the data is constant, the moves end within 180 s, no replica moves back and forth, and no disk is filled.

mod data;
pub(super) mod mixed;
mod placement;
mod rest;
mod script;

pub use script::DiskSpacePlan;

use super::{MS, Simulation};
use crate::faults::operator::pause;
use crate::workload::Caller;
use crate::workload::client::LONG_ATTEMPT_TIMEOUT_MS;
use crate::world::admin::AdminClient;
use crate::world::cluster::{Cluster, KEYSPACE, Node, store_dir};
use data::{Key, Ledger};
use placement::Placeable;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::ring::topology::ShardState;
use script::Step;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The time within which a shard that has a placement must accept a write.
const WRITE_BOUND_NS: u64 = 90_000 * MS;
/// An upper bound for the whole script, each of whose steps has its own bound.
const SCRIPT_TIMEOUT_NS: u64 = 3_600_000 * MS;
const PROBE_INTERVAL_NS: u64 = 4_000 * MS;
const PROBE_BYTES: usize = 16;
const RESIZE_INTERVAL_NS: u64 = 50 * MS;
/// The size at which a store has replaced its manifest by a new one.
const MANIFEST_BYTES_MAX: u64 = 1_200 << 10;

/// The state of one phase.
struct Phase {
    cluster: Rc<Cluster>,
    plan: DiskSpacePlan,
    caller: Caller,
    admin: AdminClient,
    ledger: RefCell<Ledger>,
    /// The time of each shard's last probe, unless that probe has failed.
    served_ns: RefCell<BTreeMap<ShardId, u64>>,
    has_ended: Cell<bool>,
}

impl Simulation {
    /// Runs the phase on a settled cluster, and settles it again on unlimited disks. Returns whether the run may go on.
    pub(super) fn check_disk_space(&self, plan: &DiskSpacePlan) -> bool {
        let cluster = &self.cluster;
        let machine = cluster.net.add_machine();
        let phase = Rc::new(Phase {
            cluster: cluster.clone(),
            plan: plan.clone(),
            caller: self.clients.new_caller(machine, Some(LONG_ATTEMPT_TIMEOUT_MS)),
            admin: AdminClient::new(cluster.tool_host(machine, self.harness_group), cluster.seeds()),
            ledger: RefCell::default(),
            served_ns: RefCell::default(),
            has_ended: Cell::new(false),
        });
        cluster.exec.spawn(self.harness_group, phase.clone().limit_disks());
        for keyspace in [KEYSPACE, phase.eventual_keyspace()] {
            for (shard, key) in phase.probe_keys(keyspace) {
                cluster.exec.spawn(self.harness_group, phase.clone().probe(shard, key));
            }
        }
        let settles = || self.check_settling(cluster.exec.now_ns() + super::recovery::SETTLE_TIMEOUT_NS);
        let pauses = |paused| self.complete(&phase, async move |phase| phase.admin.call(pause(paused)).await);
        // Balancing resumes minutes after a disk was full, and the final audits need a constant map.
        let mut is_sound = self.complete(&phase, async |phase| phase.run_script().await) && settles() && pauses(true);
        // A pause also holds the moves that began just before it.
        if is_sound && cluster.map().shards.iter().any(|shard| shard.state == ShardState::Moving) {
            is_sound = pauses(false) && settles() && pauses(true);
        }
        is_sound && settles() && self.complete(&phase, async |phase| phase.read_all().await)
    }

    /// Runs `work` to its end, and reports its error.
    fn complete(&self, phase: &Rc<Phase>, work: impl AsyncFnOnce(&Phase) -> Result<(), String> + 'static) -> bool {
        let exec = &self.cluster.exec;
        let phase = phase.clone();
        let finished = Rc::new(Cell::new(false));
        let done = finished.clone();
        exec.spawn(self.harness_group, async move {
            if let Err(problem) = work(&phase).await {
                phase.report(&problem);
            }
            done.set(true);
        });
        let find_problem = || (!finished.get()).then(|| "the phase with small disks timed out".to_owned());
        self.expect_by(exec.now_ns() + SCRIPT_TIMEOUT_NS, 100 * MS, find_problem)
    }
}

impl Phase {
    async fn limit_disks(self: Rc<Phase>) {
        while !self.has_ended.get() {
            resize_disks(&self.cluster, &self.plan.disk_bytes);
            self.cluster.exec.sleep(RESIZE_INTERVAL_NS).await;
        }
    }

    async fn run_script(&self) -> Result<(), String> {
        let cluster = &self.cluster;
        for &step in &self.plan.steps {
            tracing::info!(target: "kvsim", "step {step:?}; {}", self.describe());
            self.run_step(step).await?;
        }
        self.has_ended.set(true);
        for (n, node) in cluster.nodes.iter().enumerate() {
            node.disk().set_size(None);
            cluster.start(n);
        }
        Ok(())
    }

    async fn run_step(&self, step: Step) -> Result<(), String> {
        let cluster = &self.cluster;
        match step {
            Step::Spread { bytes } => self.spread(bytes).await,
            Step::Grow { tag, bytes } => self.grow(tag, bytes).await,
            Step::Cache { bytes } => self.write_cache(bytes).await,
            Step::Delete { tag } => self.delete(tag).await?,
            Step::Rest { quiet_ms } => self.rest(quiet_ms * MS).await?,
            Step::Stop(n) => cluster.kill(n, true),
            Step::Start(n) => {
                cluster.nodes[n].enabled.set(true);
                cluster.start(n);
            }
        }
        Ok(())
    }

    fn probe_keys(&self, keyspace: KeyspaceId) -> BTreeMap<ShardId, Key> {
        let map = self.cluster.map();
        let shards = map.keyspace_by_id(keyspace).map_or(0, |it| map.shard_count(it.pool));
        let mut candidates = (0..).map(|n| self.key(keyspace, format!("space{n}")));
        let mut keys = BTreeMap::new();
        while keys.len() < shards {
            keys.extend(candidates.next().map(|key| (key.shard, key)));
        }
        keys
    }

    /// Writes to `shard` until the phase ends, and checks the bound.
    async fn probe(self: Rc<Phase>, shard: ShardId, key: Key) {
        let exec = &self.cluster.exec;
        let mut waiting_since_ns = exec.now_ns();
        while !self.has_ended.get() {
            let started_ns = exec.now_ns();
            let is_accepted = self.put(&key, PROBE_BYTES, None).await;
            if is_accepted {
                self.served_ns.borrow_mut().insert(shard, started_ns);
            } else {
                self.served_ns.borrow_mut().remove(&shard);
            }
            if is_accepted || !self.placeable().shards.contains(&shard) {
                waiting_since_ns = exec.now_ns();
            } else if exec.now_ns() > waiting_since_ns + WRITE_BOUND_NS {
                return self.report(&format!("{shard} accepts no writes although a placement exists"));
            }
            exec.sleep_until(started_ns + PROBE_INTERVAL_NS).await;
        }
    }

    fn live_bytes(&self) -> BTreeMap<ShardId, u64> {
        self.ledger.borrow().live_bytes(&self.cluster.map(), self.cluster.exec.now_ns())
    }

    fn placeable(&self) -> Placeable {
        placement::search(&self.cluster, &self.plan, &self.live_bytes())
    }

    fn is_node_down(&self) -> bool {
        self.cluster.nodes.iter().any(|node| node.enabled.get() && !node.is_up())
    }

    fn report(&self, problem: &str) {
        self.cluster.checker.report_violation(format!("Disk space: {problem}; {}", self.describe()));
    }

    /// Lists the use of each disk, and the live size and the nodes of each shard.
    fn describe(&self) -> String {
        let map = self.cluster.map();
        let disks = self.cluster.nodes.iter().zip(&self.plan.disk_bytes).filter_map(|(node, bytes)| {
            let state = if node.is_up() { "" } else { " (down)" };
            let used_kib = used_bytes(node) >> 10;
            let in_tables = |store| node.disk().used_by_prefix(&format!("{}/tables", store_dir(store, 0)));
            let table_kib = (0..node.store_count()).map(in_tables).sum::<u64>() >> 10;
            Some(format!("{}{state} uses {used_kib} of {} KiB ({table_kib} in tables)", node.id()?, bytes >> 10))
        });
        let shards = self.live_bytes().into_iter().filter_map(|(id, bytes)| {
            let nodes = Vec::from_iter(map.shard(id)?.stores().map(|store| store.node.to_string()));
            Some(format!("{id} has {} KiB on {}", bytes >> 10, nodes.join(" ")))
        });
        Vec::from_iter(disks.chain(shards)).join(", ")
    }
}

/// Gives each disk its planned size plus that of its manifests, unless a fault has taken its space.
fn resize_disks(cluster: &Cluster, disk_bytes: &[u64]) {
    for (node, bytes) in cluster.nodes.iter().zip(disk_bytes).filter(|(node, _)| !node.is_filled.get()) {
        node.disk().set_size(Some(bytes + manifest_bytes(node)));
    }
}

/// Returns the size of the node's manifests, up to their bound. No limit scales them down, so they would take a third
/// of a simulated disk.
fn manifest_bytes(node: &Node) -> u64 {
    let bytes = |store| node.disk().used_by_prefix(&format!("{}/MANIFEST", store_dir(store, 0)));
    (0..node.store_count()).map(|store| bytes(store).min(MANIFEST_BYTES_MAX)).sum()
}

/// Returns how much of its planned disk size the node uses.
fn used_bytes(node: &Node) -> u64 {
    node.disk().used() - manifest_bytes(node)
}
