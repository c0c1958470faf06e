//! The simulated operator's state, and the steps that its procedures share.
//!
//! Procedures overlap, so each one claims the machine or the setting that it changes. The operator never leaves the
//! cluster with fewer nodes than a pool has replicas.

mod split;
mod transactions;

use super::{Fault, FaultInjector, MS};
use crate::plan::FaultKind;
use crate::plan::Feature;
use crate::world::admin::AdminClient;
use crate::world::cluster::Cluster;
use crate::world::executor::TaskGroup;
use crate::world::net::Machine;
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::{Command, SettingsChange};
use ringkv_wire::ring::topology::DEFAULT_POOL;
use ringkv_wire::store_status::Cause;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

/// Interval at which a waiting procedure looks at the cluster.
pub(super) const POLL_NS: u64 = 100 * MS;

/// Something that only one procedure may change at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    /// The machine with this index. It may leave the cluster, so it does not count as capacity.
    Machine(usize),
    ReplicaCount,
    /// The replica count of an eventual pool.
    Pool(u8),
    Pause,
    /// The name of a scratch keyspace.
    Keyspace(u64),
}

pub(super) struct Operator {
    pub machine: Machine,
    group: TaskGroup,
    claimed: RefCell<BTreeSet<Resource>>,
    /// The number of nodes that the strong pools need, including a change of the replica count that is in flight.
    pub needed_nodes: Cell<usize>,
    /// The procedures that have not completed.
    running: RefCell<Vec<FaultKind>>,
}

impl Operator {
    pub fn new(cluster: &Cluster) -> Operator {
        let machine = cluster.net.add_machine();
        let group = cluster.exec.new_group();
        let needed_nodes = Cell::new(cluster.plan.replicas.max(3).into());
        Operator { machine, group, claimed: RefCell::default(), needed_nodes, running: RefCell::default() }
    }

    /// Returns false if another procedure has claimed `resource`.
    pub fn claim(&self, resource: Resource) -> bool {
        self.claimed.borrow_mut().insert(resource)
    }

    pub fn release(&self, resource: Resource) {
        self.claimed.borrow_mut().remove(&resource);
    }
}

impl FaultInjector {
    /// Returns the operator's procedures that have not completed.
    pub fn running_procedures(&self) -> Vec<FaultKind> {
        self.operator.running.borrow().clone()
    }

    /// Like [`FaultInjector::admin`] for a split or a new keyspace. A refusal must have a cause that the run has had.
    pub(super) async fn create(&self, command: Command) -> bool {
        let Err(reason) = self.admin_client().call(command.clone()).await else { return true };
        let plan = &self.cluster.plan;
        let has_fault = |is_kind: fn(FaultKind) -> bool| self.injected().iter().any(|fault| is_kind(fault.kind));
        let lacks_space = plan.has(Feature::SmallDisks) || self.cluster.has_filled_disk.get();
        let is_past_random_faults = self.cluster.exec.now_ns() >= plan.load_ns;
        let has_faulty_node = is_past_random_faults || has_fault(|kind| kind != FaultKind::Split);
        let is_dropped = matches!(command, Command::Split(shard) if shard.pool() != DEFAULT_POOL);
        let causes = [
            ("of disk space", lacks_space),
            ("too few working replicas", has_faulty_node),
            ("active nodes, but the cluster has", plan.is_elastic()),
            ("does not exist", is_dropped),
            ("only the shards of strong keyspaces", is_dropped),
        ];
        if !causes.iter().any(|&(words, has_arisen)| has_arisen && reason.contains(words)) {
            self.cluster.checker.report_violation(format!("{command:?} is refused without a cause: {reason}"));
        }
        false
    }

    /// Sends an admin command until it is applied or refused. Returns whether it was applied.
    pub(super) async fn admin(&self, command: Command) -> bool {
        self.admin_client().call(command).await.is_ok()
    }

    fn admin_client(&self) -> AdminClient {
        AdminClient::new(self.cluster.tool_host(self.operator.machine, self.operator.group), self.cluster.seeds())
    }

    /// Returns whether the status shows a problem whose remedy mentions another node.
    pub(super) async fn is_node_advised(&self) -> bool {
        let problems = self.admin_client().survey(&self.cluster.map()).await.health.problems;
        [Cause::Dead, Cause::NoAnswer, Cause::Replaced].iter().any(|cause| problems.contains_key(cause))
    }
}

pub(crate) fn pause(paused: bool) -> Command {
    Command::Configure(SettingsChange { paused: Some(paused), ..SettingsChange::default() })
}

impl Fault {
    /// Runs the fault as a procedure of the operator, which outlives the fault phase.
    pub(super) fn start_procedure(self) {
        let injector = self.injector.clone();
        injector.operator.running.borrow_mut().push(self.kind);
        injector.cluster.exec.spawn(injector.operator.group, async move {
            match self.kind {
                FaultKind::Join => self.join().await,
                FaultKind::AlterReplicas if self.chooses_eventual(3, 4) => self.alter_eventual_replicas().await,
                FaultKind::AlterReplicas => self.alter_replicas().await,
                FaultKind::PauseMoves => self.pause_moves().await,
                FaultKind::Split => self.split().await,
                FaultKind::Keyspace => self.scratch_keyspace().await,
                _ => self.take_node_away().await,
            }
            let mut running = self.operator().running.borrow_mut();
            let at = running.iter().position(|kind| *kind == self.kind).expect("the procedure is listed");
            running.remove(at);
        });
    }

    pub(super) fn operator(&self) -> &Operator {
        &self.injector.operator
    }

    pub(super) async fn admin(&self, command: Command) -> bool {
        self.injector.admin(command).await
    }

    /// Repeats `command` until it is not refused.
    pub(super) async fn insist(&self, command: Command) {
        while !self.admin(command.clone()).await {
            self.cluster().exec.sleep(5 * POLL_NS).await;
        }
    }

    pub(super) async fn wait_until(&self, done: impl Fn() -> bool) {
        while !done() {
            self.cluster().exec.sleep(POLL_NS).await;
        }
    }

    /// Returns the unclaimed machines that are enabled, or else those that are spare.
    pub(super) fn unclaimed(&self, enabled: bool) -> Vec<usize> {
        let claimed = self.operator().claimed.borrow();
        let is_wanted =
            |n: &usize| self.nodes()[*n].enabled.get() == enabled && !claimed.contains(&Resource::Machine(*n));
        (0..self.nodes().len()).filter(is_wanted).collect()
    }

    /// Returns whether the machines that will stay in the cluster suffice for all pools.
    pub(super) fn has_capacity(&self) -> bool {
        self.unclaimed(true).len() >= self.needed_nodes()
    }

    /// Returns the number of nodes that the pools need or may soon need.
    pub(super) fn needed_nodes(&self) -> usize {
        let eventual = self.cluster().plan.eventual.as_ref().map_or(0, |plan| plan.replicas_max.into());
        self.operator().needed_nodes.get().max(eventual)
    }

    pub(super) fn has_replicas(&self, id: NodeId) -> bool {
        self.cluster().map().shards.iter().flat_map(|shard| shard.stores()).any(|store| store.node == id)
    }
}
