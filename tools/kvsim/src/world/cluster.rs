//! The simulated cluster. It starts, observes, kills and restarts nodes, whose disks persist across restarts.

mod addresses;
mod context;
mod copies;
mod damage;
mod disks;
mod node;
mod process;

use crate::checker::Checker;
use crate::plan::Plan;
use crate::report::counters;
use crate::report::events::{Event, Events};
use crate::world::clock::MachineClock;
use crate::world::executor::{Executor, TaskGroup};
use crate::world::flaw::run_store;
use crate::world::host::{HostParts, VirtualHost};
use crate::world::net::{Machine, Net};
use crate::world::rng::{SimRng, Stream};
pub use copies::Image;
pub use damage::{end_faults_and_latency, replace_file};
pub use disks::DiskLatency;
pub use node::{Node, parse_store_path, store_dir};
use process::RunningStore;
use ringkv_shard::config::StoreLimits;
use ringkv_shard::config::{StoreConfig, StoreError};
use ringkv_shard::digest::DigestFuture;
use ringkv_shard::handle::{ObjectsFuture, StoreHandle, StoreView};
use ringkv_shard::metrics::StoreMetrics;
use ringkv_storage::disk::fault::{Fault, FaultDisk};
use ringkv_wire::address::Address;
use ringkv_wire::ids::{ClusterId, KeyspaceId, NodeId, ShardId, StoreId};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use ringkv_wire::msg::admin::{InitOptions, SettingsChange};
use ringkv_wire::ring::topology::{ClusterMap, META_POOL, NodeProfile};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;

/// The keyspace that the workload's clients use.
pub const KEYSPACE: KeyspaceId = KeyspaceId(1);
/// The size up to which a client batches writes into one entry.
const COMMAND_BATCH_BYTES: u64 = 1 << 20;
/// Time that a node has for a graceful shutdown before it is killed, as in `kvnode`.
const SHUTDOWN_TIMEOUT_NS: u64 = 10_000_000_000;

/// A function that runs a store: [`ringkv_shard::store::run`], or a faulty store that tests the checkers.
pub type StoreRunner = Rc<dyn Fn(VirtualHost, StoreConfig, StoreHandle) -> StoreFuture>;
/// A running store.
pub type StoreFuture = Pin<Box<dyn Future<Output = StoreResult>>>;
type StoreResult = Result<(), StoreError>;

/// Returns the runner for the production store.
pub fn production_runner() -> StoreRunner {
    Rc::new(|host, config, handle| run_store(host, None, config, handle))
}

/// The nodes of a run, with their executor, network and checker.
pub struct Cluster {
    /// The executor that runs all tasks.
    pub exec: Executor,
    /// The virtual network.
    pub net: Net,
    /// The run's parameters.
    pub plan: Plan,
    /// The founders, whose element `n` starts with node ID `n + 1`, followed by the spare machines.
    pub nodes: Vec<Node>,
    /// The invariant checker.
    pub checker: Rc<Checker>,
    /// The recent events of each node.
    pub events: Rc<Events>,
    /// Whether a fault has ever taken the free space of a disk.
    pub has_filled_disk: Cell<bool>,
    /// The number of pools that may have fewer than 3 replicas because of the operator. Such a pool survives no damage.
    pub fragile_pools: Cell<usize>,
    /// Whether the checker follows the stores. It knows only one history, and so cannot follow a rollback.
    is_observed: Cell<bool>,
    /// Further seeds, which belong to another cluster.
    foreign_seeds: RefCell<Vec<Address>>,
    /// Store counters, summed over the process lifetimes that have ended.
    counters: RefCell<BTreeMap<&'static str, u64>>,
    runner: StoreRunner,
    incarnations: SimRng,
    address_changes: Cell<u16>,
    tool_hosts: Cell<u64>,
    this: Weak<Cluster>,
}

fn first_map(plan: &Plan, founders: &[Node]) -> ClusterMap {
    let profiles: Vec<NodeProfile> = founders.iter().map(|node| node.profile.borrow().clone()).collect();
    let settings = SettingsChange {
        replace_after_ms: Some(plan.replace_after_ms),
        move_bytes_per_s: plan.move_bytes_per_s,
        split_bytes: plan.split_bytes,
        ..SettingsChange::default()
    };
    let options = InitOptions {
        replicas: Some(plan.replicas),
        shards: Some(1 << plan.shard_bits),
        settings,
        ..Default::default()
    };
    let mut map = ringkv_core::meta::found(ClusterId([7; 16]), &profiles, &options).expect("the plan is valid");
    if plan.static_map {
        map.pools.retain(|pool| pool.id != META_POOL);
        map.shards.retain(|shard| shard.id != ShardId::META);
    }
    map
}

impl Cluster {
    /// Creates the machines and their empty disks, and gives the first map to the founders. No node is started.
    pub fn new(exec: Executor, plan: Plan, runner: StoreRunner) -> Rc<Cluster> {
        let net = Net::new(exec.clone(), plan.seed, plan.lan);
        net.set_bandwidth(plan.bandwidth);
        Cluster::on_net(exec, net, plan, runner, 0)
    }

    /// Like [`Cluster::new`], with machines whose names and addresses are numbered from `first`.
    fn on_net(exec: Executor, net: Net, plan: Plan, runner: StoreRunner, first: usize) -> Rc<Cluster> {
        let rng = SimRng::new(plan.seed, Stream::Plan, 1);
        let nodes: Vec<Node> =
            (0..plan.nodes + plan.spares).map(|n| Node::new(&exec, &net, &plan, &rng, first + n)).collect();
        let map = Arc::new(first_map(&plan, &nodes[..plan.nodes]));
        let events = Rc::new(Events::new(exec.clone()));
        let cluster = Rc::new_cyclic(|this| Cluster {
            checker: Rc::new(Checker::new(exec.clone(), events.clone(), &map, plan.ignored_violations)),
            incarnations: SimRng::new(plan.seed, Stream::Incarnation, 0),
            exec,
            net,
            plan,
            nodes,
            events,
            runner,
            has_filled_disk: Cell::new(false),
            fragile_pools: Cell::new(0),
            is_observed: Cell::new(true),
            foreign_seeds: RefCell::default(),
            counters: RefCell::default(),
            address_changes: Cell::new(0),
            tool_hosts: Cell::new(0),
            this: this.clone(),
        });
        (0..cluster.nodes.len()).for_each(|n| cluster.update_record(n));
        map.nodes.iter().enumerate().for_each(|(n, node)| cluster.set_membership(n, node.id, map.clone()));
        cluster
    }

    fn shared(&self) -> Rc<Cluster> {
        self.this.upgrade().expect("the cluster is alive")
    }

    /// Returns the newest committed map.
    pub fn map(&self) -> Arc<ClusterMap> {
        let views = if self.is_observed() { Vec::new() } else { self.views() };
        views.into_iter().map(|view| view.map).max_by_key(|map| map.epoch).unwrap_or_else(|| self.checker.newest_map())
    }

    /// Returns the index of the machine whose data directory has the node ID `id`.
    pub fn index_of(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id() == Some(id))
    }

    /// Returns the seed name of every machine.
    pub fn seeds(&self) -> Vec<Address> {
        self.nodes.iter().map(|node| node.seed.clone()).chain(self.foreign_seeds.borrow().clone()).collect()
    }

    fn tool_rng(&self) -> SimRng {
        SimRng::new(self.plan.seed, Stream::Tool, self.tool_hosts.replace(self.tool_hosts.get() + 1))
    }

    /// Creates a host with accurate clocks for a tool that runs on `machine`.
    pub fn tool_host(&self, machine: Machine, group: TaskGroup) -> VirtualHost {
        let exec = self.exec.clone();
        let net = self.net.clone();
        let clock = Rc::new(MachineClock::new(0, 0, 0));
        VirtualHost::new(HostParts { exec, net, machine, group, clock, disk: FaultDisk::new(0), rng: self.tool_rng() })
    }

    /// Records an event under the current ID of node `n`. A node without an ID has no events.
    fn record(&self, n: usize, event: Event) {
        if let Some(id) = self.nodes[n].id() {
            self.events.record(Some(id.0 as usize - 1), event);
        }
    }

    fn running_stores(&self) -> Vec<RunningStore> {
        self.nodes.iter().flat_map(|node| node.stores.borrow().clone()).collect()
    }

    /// Lets every store fail, for a script that injects disk errors itself.
    pub fn expect_disk_errors(&self) {
        self.nodes.iter().for_each(|node| node.may_fail_until_ns.set(u64::MAX));
    }

    /// Runs the periodic checks on every open store.
    pub fn check_stores(&self) {
        if !self.is_observed() {
            return;
        }
        let mut views = Vec::new();
        for running in self.running_stores() {
            let Some(view) = running.handle.observe() else { continue };
            let may_fail = |n: usize| self.exec.now_ns() < self.nodes[n].may_fail_until_ns.get();
            if view.failed && !self.index_of(view.id.node).is_some_and(may_fail) && !self.is_corrupt(view.id) {
                self.checker.report_violation(format!("{} failed without a disk fault", view.id));
            }
            if view.awaiting_reset && !self.is_corrupt(view.id) {
                self.checker.report_violation(format!("{} asks for a reset without a silent fault", view.id));
            }
            if view.has_diverged {
                self.checker.report_violation(format!("{} has given up a replica as diverged", view.id));
            }
            self.checker.check_store(running.run, &view, &self.plan.limits);
            self.events.check_failed(&view);
            views.push(view);
        }
        self.nodes.iter().for_each(|node| node.clear_repaired_damage(&self.map(), &views));
    }

    /// Returns a violation for the first store with a transaction, a part, a commit record or a waiter for a lock.
    pub fn find_open_transactions(&self) -> Option<String> {
        self.views().into_iter().find_map(|view| {
            let parts: usize = view.shards.iter().map(|shard| shard.prepared_parts).sum();
            let records: usize = view.shards.iter().map(|shard| shard.commit_records).sum();
            let id = view.id;
            let queued = view.queues.transactions;
            (parts + records + queued > 0).then(|| {
                format!("Transaction: {id} still has {parts} parts, {records} commit records and {queued} queued items")
            })
        })
    }

    /// Returns a violation for the first WAL that uses more disk space than an idle WAL may.
    pub fn oversized_wal(&self) -> Option<String> {
        // A segment grows to hold a large entry. A batch of commands with 64 KiB values outgrows a tiny segment too.
        let entry_bytes = if self.plan.workload.large_values { MESSAGE_BYTES_MAX as u64 } else { 0 };
        let limits = StoreLimits { segment_bytes: self.plan.limits.segment_bytes + entry_bytes, ..self.plan.limits };
        let counted = |bytes: u64| bytes.min(limits.segment_bytes).max(bytes.saturating_sub(COMMAND_BATCH_BYTES));
        self.nodes.iter().find_map(|node| {
            node.stores.borrow().iter().find_map(|RunningStore { run: (store, _), .. }| {
                let dir = store_dir(store.store, self.map().reset_epoch(*store));
                let disk = node.disk();
                let prefix = format!("{dir}/log/");
                let segments = disk.paths().into_iter().filter(|path| path.starts_with(&prefix));
                self.checker.check_idle_wal(
                    *store,
                    segments.map(|path| counted(disk.used_by_prefix(&path))).sum(),
                    &limits,
                )
            })
        })
    }

    /// Starts a digest of one replica, and returns it with the store's map. Returns `None` if the store is down or the
    /// replica's state is incomplete.
    pub fn digest(&self, store: StoreId, shard: ShardId) -> Option<(Arc<ClusterMap>, DigestFuture)> {
        let running = self.running_stores().into_iter().find(|running| running.run.0 == store)?;
        Some((running.handle.observe()?.map, running.handle.digest(shard)?))
    }

    /// Starts to read all objects of an eventual replica. Returns `None` if the store is down or has no such replica.
    pub fn objects(&self, store: StoreId, shard: ShardId) -> Option<ObjectsFuture> {
        self.running_stores().into_iter().find(|running| running.run.0 == store)?.handle.objects(shard)
    }

    /// Returns the status of every open store.
    pub fn views(&self) -> Vec<StoreView> {
        self.running_stores().iter().filter_map(|running| running.handle.observe()).collect()
    }

    /// Kills node `n`'s process. With `power_loss`, the machine goes down too, and unsynced writes may be lost.
    pub fn kill(&self, n: usize, power_loss: bool) {
        let node = &self.nodes[n];
        let Some(group) = node.process.take() else { return };
        self.exec.add_to_trace(0xdead_0000 + n as u64);
        self.record(n, Event::Killed(power_loss));
        self.exec.kill(group);
        node.is_paused.set(false);
        node.clock.resume(self.exec.now_ns());
        self.net.process_died(group, power_loss);
        for running in node.stores.take() {
            self.collect_counters(&running);
            self.checker.on_crash(running.run.0);
            running.handle.detach();
        }
        let disk = node.disk();
        let disk = if power_loss { disk.crash_power() } else { disk.crash_process() };
        *node.disk.borrow_mut() = disk;
        node.latency.clear_trigger();
        node.latency.hang_until(0);
        if power_loss {
            self.net.set_up(node.machine, false);
            node.clock.reboot(self.exec.now_ns());
        }
    }

    /// Shuts node `n` down gracefully. That must end within 10 s, unless the process is paused or its disk is slow.
    pub async fn shutdown(&self, n: usize) {
        let node = &self.nodes[n];
        let Some(group) = node.process.get() else { return };
        let running = node.stores.borrow().clone();
        running.iter().for_each(|running| running.handle.shutdown());
        let deadline_ns = self.exec.now_ns() + SHUTDOWN_TIMEOUT_NS;
        let ended = |r: &RunningStore| r.result.borrow().is_some();
        let mut is_delayed = false;
        while !running.iter().all(ended) && node.process.get() == Some(group) {
            is_delayed |= node.is_paused.get() || node.latency.is_slow();
            if self.exec.now_ns() >= deadline_ns {
                if !is_delayed {
                    self.checker.report_violation(format!("the shutdown of node{} does not end", n + 1));
                }
                break;
            }
            self.exec.sleep(10_000_000).await;
        }
        if node.process.get() == Some(group) {
            self.kill(n, false);
        }
    }

    /// Makes `version` the highest protocol version of node `n` from its next start, as another release would.
    pub fn install_release(&self, n: usize, version: u16) {
        self.nodes[n].profile.borrow_mut().versions.1 = version;
    }

    /// Kills node `n`, and gives it `count` more stores from its next start.
    pub fn add_stores(&self, n: usize, count: u16) {
        self.kill(n, false);
        self.nodes[n].profile.borrow_mut().stores += count;
    }

    /// Pauses (SIGSTOP) or resumes (SIGCONT) node `n`'s process.
    pub fn pause(&self, n: usize, paused: bool) {
        if let Some(group) = self.nodes[n].process.get() {
            self.exec.pause(group, paused);
            self.nodes[n].is_paused.set(paused);
            self.record(n, Event::Paused(paused));
        }
        if !paused {
            self.nodes[n].clock.resume(self.exec.now_ns());
        }
    }

    /// Pauses node `n` together with its boot-time clock, until [`Cluster::pause`] resumes it.
    pub fn pause_machine(&self, n: usize) {
        if self.nodes[n].process.get().is_some() {
            self.pause(n, true);
            self.nodes[n].clock.stop(self.exec.now_ns());
        }
    }

    /// Adds the counters of a store whose process is ending to the totals.
    fn collect_counters(&self, running: &RunningStore) {
        let mut counts = self.counters.borrow_mut();
        *counts.entry("removed_stores_exited").or_default() += u64::from(has_exited_as_removed(running));
        for (name, n) in running.handle.counters() {
            *counts.entry(name).or_default() += n;
        }
    }

    /// Returns the counters of the network, the disks, the checker and all store lifetimes that have ended.
    pub fn counters(&self) -> BTreeMap<&'static str, u64> {
        let mut all = self.counters.borrow().clone();
        all.extend(self.net.counters());
        all.extend(self.checker.counters());
        for (fault, n) in self.nodes.iter().flat_map(|node| node.disk().fault_counts()) {
            if fault == Fault::FailedSync {
                *all.entry("disk_failed_sync").or_default() += n;
            }
        }
        all
    }

    /// Returns the sum of the counter `name` over the stores that are running.
    ///
    /// # Panics
    /// Panics if no counter has that name.
    pub fn running_counter(&self, name: &str) -> u64 {
        self.running_stores().iter().map(|running| counters::get(&running.handle.counters(), name)).sum()
    }

    /// Returns whether a store on node `n` has exited because the node was removed. A real node then exits.
    pub fn knows_its_removal(&self, n: usize) -> bool {
        self.nodes[n].stores.borrow().iter().any(has_exited_as_removed)
    }

    /// Returns whether a store on node `n` has exited or is shutting down.
    pub fn is_exiting(&self, n: usize) -> bool {
        self.nodes[n].stores.borrow().iter().any(|it| it.result.borrow().is_some() || it.handle.is_stopping())
    }

    /// Returns whether all stores of node `n` have caught up, which `/readyz` requires.
    pub fn is_ready(&self, n: usize) -> bool {
        let stores = self.nodes[n].stores.borrow();
        !stores.is_empty() && stores.iter().all(|it| it.handle.metrics().is_some_and(|it| it.gauges.rebuilding == 0))
    }

    /// Measures each open store of node `n`.
    pub fn metrics(&self, n: usize) -> Vec<StoreMetrics> {
        self.nodes[n].stores.borrow().iter().filter_map(|running| running.handle.metrics()).collect()
    }

    /// Kills all nodes and drops all tasks and connections, which breaks the `Rc` cycles between them.
    pub fn clear(&self) {
        self.events.set_tracing(false);
        (0..self.nodes.len()).for_each(|n| self.kill(n, false));
        self.exec.clear();
        self.net.clear();
    }
}

fn has_exited_as_removed(running: &RunningStore) -> bool {
    matches!(&*running.result.borrow(), Some(Err(StoreError::Removed { .. })))
}
