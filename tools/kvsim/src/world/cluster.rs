//! The simulated cluster. It starts, observes, kills and restarts nodes, whose disks persist across restarts.

mod addresses;
mod disks;

use crate::checker::{Checker, StoreRun};
use crate::plan::Plan;
use crate::report::events::{Event, Events};
use crate::world::clock::MachineClock;
use crate::world::executor::{Executor, TaskGroup};
use crate::world::host::{HostParts, VirtualHost};
use crate::world::net::{Machine, Net};
use crate::world::rng::{SimRng, Stream};
pub use disks::DiskLatency;
use ringkv_shard::config::{StoreConfig, StoreError};
use ringkv_shard::digest::DigestFuture;
use ringkv_shard::handle::{StoreHandle, StoreView};
use ringkv_shard::host::Host;
use ringkv_storage::disk::fault::{Fault, FaultDisk};
use ringkv_storage::error::StorageError;
use ringkv_wire::address::Address;
use ringkv_wire::ids::{ClusterId, Incarnation, KeyspaceId, NodeId, ShardId, StoreId};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, NodeInfo, PoolInfo};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

/// The keyspace that all simulated clients use.
pub const KEYSPACE: KeyspaceId = KeyspaceId(1);
/// The port on which every node listens.
const PORT: u16 = 7000;
/// Time that a node has for a graceful shutdown before it is killed.
const SHUTDOWN_TIMEOUT_NS: u64 = 3_000_000_000;

/// A function that runs a store: [`ringkv_shard::store::run`], or a faulty store that tests the checkers.
pub type StoreRunner = Rc<dyn Fn(VirtualHost, StoreConfig, StoreHandle) -> Pin<Box<dyn Future<Output = StoreResult>>>>;
type StoreResult = Result<(), StoreError>;

/// Returns the runner for the production store.
pub fn production_runner() -> StoreRunner {
    Rc::new(|host, config, handle| Box::pin(ringkv_shard::store::run(host, config, handle)))
}

/// The state of one store that persists across restarts.
struct Store {
    id: StoreId,
    incarnation: Incarnation,
    /// Whether the store has ever opened. If so, it must find its WAL at every later start.
    initialized: Rc<Cell<bool>>,
    run_count: Cell<u32>,
    /// The current process lifetime, or `None` while the node is down.
    running: RefCell<Option<RunningStore>>,
}

#[derive(Clone)]
struct RunningStore {
    run: StoreRun,
    handle: StoreHandle,
    result: Rc<RefCell<Option<StoreResult>>>,
}

/// A simulated node: a machine, its disk, and a process that may be running.
pub struct Node {
    /// The node's machine on the network.
    pub machine: Machine,
    /// The machine's clocks.
    pub clock: Rc<MachineClock>,
    /// The latency model of the node's disk.
    pub latency: Rc<DiskLatency>,
    /// The IP address and port on which the process listens.
    listen: Cell<SocketAddr>,
    disk: RefCell<FaultDisk>,
    stores: Vec<Store>,
    process: Cell<Option<TaskGroup>>,
    corruption: Rc<Cell<Corruption>>,
}

/// The silent faults that a node's disk has suffered. The flags stay set for the rest of the run, even after a repair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Corruption {
    /// Whether any silent fault was injected. If so, the node's stores may stop with an error and stay down.
    pub any: bool,
    /// Whether tables may be corrupt. If so, reads may fail.
    pub tables: bool,
}

impl Node {
    /// Returns the current handle to the node's disk. A crash invalidates earlier handles.
    pub fn disk(&self) -> FaultDisk {
        self.disk.borrow().clone()
    }

    /// Returns the silent faults that the node's disk has suffered.
    pub fn corruption(&self) -> Corruption {
        self.corruption.get()
    }

    /// Returns whether the node's process is running or paused.
    pub fn is_up(&self) -> bool {
        self.process.get().is_some()
    }
}

/// The nodes of a run, with their executor, network and checker.
pub struct Cluster {
    /// The executor that runs all tasks.
    pub exec: Executor,
    /// The virtual network.
    pub net: Net,
    /// The run's parameters.
    pub plan: Plan,
    /// The cluster map, which is fixed for the whole run.
    pub map: Arc<ClusterMap>,
    /// The nodes. Element `n` has node ID `n + 1`.
    pub nodes: Vec<Node>,
    /// The invariant checker.
    pub checker: Rc<Checker>,
    /// The recent events of each node.
    pub events: Rc<Events>,
    /// Store counters, summed over the process lifetimes that have ended.
    counters: RefCell<BTreeMap<&'static str, u64>>,
    /// Whether disk errors have been injected. If so, a store may stop with a disk error.
    pub disk_errors_expected: Rc<Cell<bool>>,
    runner: StoreRunner,
}

fn cluster_map(plan: &Plan) -> ClusterMap {
    let member = |node: usize| {
        let name = format!("node{}:{PORT}", node + 1).parse().expect("the name is valid");
        NodeInfo::new(NodeId(node as u32 + 1), name, plan.stores as u16)
    };
    let members: Vec<NodeInfo> = (0..plan.nodes).map(member).collect();
    let keyspace = KeyspaceInfo { id: KEYSPACE, name: "default".into(), pool: 1, routing: Routing::Whole };
    let pool = PoolInfo { id: 1, replicas: plan.replicas, shard_bits: plan.shard_bits };
    ClusterMap::from_members(ClusterId([7; 16]), &members, &[keyspace], &[pool])
}

impl Cluster {
    /// Creates the machines and their empty disks, without starting any node.
    pub fn new(exec: Executor, plan: Plan, runner: StoreRunner) -> Cluster {
        let net = Net::new(exec.clone(), plan.seed, plan.lan);
        let rng = SimRng::new(plan.seed, Stream::Plan, 1);
        let nodes: Vec<Node> = (0..plan.nodes).map(|n| new_node(&exec, &net, &plan, &rng, n)).collect();
        let (map, events) = (Arc::new(cluster_map(&plan)), Rc::new(Events::new(exec.clone())));
        let checker = Rc::new(Checker::new(exec.clone(), events.clone()));
        nodes.iter().for_each(|node| observe_syncs(node, &checker));
        let counters = RefCell::default();
        let disk_errors_expected = Rc::default();
        let cluster = Cluster { exec, net, map, plan, nodes, checker, events, counters, disk_errors_expected, runner };
        (0..cluster.nodes.len()).for_each(|n| cluster.update_record(n));
        cluster
    }

    /// Returns the node addresses that clients use as seeds.
    pub fn seeds(&self) -> Vec<Address> {
        self.map.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// Starts node `n`'s process, powering its machine on if necessary. Does nothing if the process is running.
    pub fn start(&self, n: usize) {
        let node = &self.nodes[n];
        if node.is_up() {
            return;
        }
        self.exec.add_to_trace(0x5741_0000 + n as u64);
        self.events.record(Some(n), Event::Started);
        self.net.set_up(node.machine, true);
        let group = self.exec.new_group();
        node.process.set(Some(group));
        let mut ports = Vec::new();
        for store in &node.stores {
            let run_number = store.run_count.get();
            store.run_count.set(run_number + 1);
            let number = u64::from(store.id.node.0) << 8 | u64::from(store.id.store);
            let host = VirtualHost::new(HostParts {
                exec: self.exec.clone(),
                net: self.net.clone(),
                machine: node.machine,
                group,
                clock: node.clock.clone(),
                disk: node.disk(),
                rng: SimRng::new(self.plan.seed, Stream::Store, number << 20 | u64::from(run_number)),
            });
            ports.push((store.id.store, host.port()));
            let running = self.run_store(host, store, (store.id, run_number));
            *store.running.borrow_mut() = Some(running);
        }
        self.net.listen(node.listen.get(), group, ports);
    }

    fn run_store(&self, host: VirtualHost, store: &Store, store_run: StoreRun) -> RunningStore {
        let config = StoreConfig {
            id: store.id,
            incarnation: store.incarnation,
            map: self.map.clone(),
            dir: store_dir(store.id),
            initialized: store.initialized.get(),
            limits: self.plan.limits,
        };
        let handle = StoreHandle::new();
        handle.set_observer(self.checker.on_store_start(store_run, &config));
        let initialized = store.initialized.clone();
        let events = self.events.clone();
        handle.on_open(move || {
            initialized.set(true);
            events.store_opened(store_run.0);
        });
        let checker = self.checker.clone();
        host.set_send_hook(Rc::new(move |to, bytes| checker.on_send(store_run.0, to, bytes)));
        let running = RunningStore { run: store_run, handle: handle.clone(), result: Rc::default() };
        let ended = running.result.clone();
        let future = (self.runner)(host.clone(), config, handle);
        let corruption = self.nodes[store_run.0.node.0 as usize - 1].corruption.clone();
        let (checker, disk_errors_expected, events) =
            (self.checker.clone(), self.disk_errors_expected.clone(), self.events.clone());
        host.spawn(async move {
            let result = future.await;
            events.store_exited(store_run.0, result.is_ok());
            if let Err(error) = &result {
                check_exit_error(error, disk_errors_expected.get(), corruption.get(), &checker);
            }
            *ended.borrow_mut() = Some(result);
        });
        running
    }

    /// Runs the periodic checks on every open store.
    pub fn check_stores(&self) {
        for store in self.nodes.iter().filter(|node| node.is_up()).flat_map(|node| &node.stores) {
            let running = store.running.borrow();
            let Some(running) = running.as_ref() else { continue };
            if let Some(view) = running.handle.observe() {
                if view.failed && !self.disk_errors_expected.get() && !self.corruption_of(store.id).any {
                    self.checker.report_violation(format!("{} failed without a disk fault", view.id));
                }
                self.checker.check_store(running.run, &view, &self.plan.limits);
                self.events.check_failed(&view);
            }
        }
    }

    /// Returns a violation for the first WAL that uses more disk space than an idle WAL may.
    pub fn oversized_wal(&self) -> Option<String> {
        // Skip corrupt nodes: a store that is waiting for a repair keeps the entries that the new tables will lack.
        let up = self.nodes.iter().filter(|node| node.is_up() && !node.corruption.get().any);
        let mut stores = up.flat_map(|node| node.stores.iter().map(move |store| (node, store.id)));
        stores.find_map(|(node, store)| {
            let bytes = node.disk().used_by_prefix(&format!("{}/log/", store_dir(store)));
            self.checker.check_idle_wal(store, bytes, &self.plan.limits)
        })
    }

    /// Returns whether a silent fault may target node `n`. The corrupt nodes of a run must remain a minority of each
    /// shard's replicas.
    pub fn may_corrupt(&self, n: usize) -> bool {
        let max = (usize::from(self.plan.replicas) - 1) / 2;
        let corrupt = self.nodes.iter().filter(|node| node.corruption.get().any).count();
        self.nodes[n].corruption.get().any || corrupt < max
    }

    /// Records a silent fault on node `n`. `tables` means that reads may fail. `wal` means that the WAL or manifest is
    /// affected, which exempts the node's stores from the durability checks.
    pub fn mark_corrupt(&self, n: usize, tables: bool, wal: bool) {
        let tables = tables || self.nodes[n].corruption.get().tables;
        self.nodes[n].corruption.set(Corruption { any: true, tables });
        self.nodes[n].stores.iter().filter(|_| wal).for_each(|store| self.checker.mark_wal_corrupt(store.id));
    }

    /// Returns the silent faults that the disk of `store`'s node has suffered.
    pub fn corruption_of(&self, store: StoreId) -> Corruption {
        self.nodes[store.node.0 as usize - 1].corruption.get()
    }

    /// Replaces node `n`'s disk with an empty one.
    ///
    /// # Panics
    /// Panics if the node's process is running.
    pub fn wipe(&self, n: usize) {
        let node = &self.nodes[n];
        assert!(!node.is_up());
        let disk = FaultDisk::new(n as u64);
        disk.set_latency_model(node.latency.latency_model());
        *node.disk.borrow_mut() = disk;
        observe_syncs(node, &self.checker);
        self.mark_corrupt(n, true, true);
    }

    /// Starts a digest of every running replica whose state is complete.
    pub fn digests(&self) -> Vec<(StoreId, ShardId, DigestFuture)> {
        let mut all = Vec::new();
        for store in self.nodes.iter().filter(|node| node.is_up()).flat_map(|node| &node.stores) {
            let running = store.running.borrow();
            let Some(running) = running.as_ref() else { continue };
            let shards = self.map.shards.iter().map(|shard| shard.id);
            all.extend(shards.filter_map(|shard| Some((store.id, shard, running.handle.digest(shard)?))));
        }
        all
    }

    /// Starts a digest of one replica. Returns `None` if its store is down or its state is incomplete.
    pub fn digest(&self, store: StoreId, shard: ShardId) -> Option<DigestFuture> {
        let stores = self.nodes.iter().filter(|node| node.is_up()).flat_map(|node| &node.stores);
        let running = stores.filter(|s| s.id == store).find_map(|s| s.running.borrow().clone());
        running?.handle.digest(shard)
    }

    /// Returns the status of every open store.
    pub fn views(&self) -> Vec<StoreView> {
        let stores = self.nodes.iter().filter(|node| node.is_up()).flat_map(|node| &node.stores);
        stores
            .filter_map(|store| store.running.borrow().as_ref().and_then(|running| running.handle.observe()))
            .collect()
    }

    /// Kills node `n`'s process. With `power_loss`, the machine goes down too, and unsynced writes may be lost.
    pub fn kill(&self, n: usize, power_loss: bool) {
        let node = &self.nodes[n];
        let Some(group) = node.process.take() else { return };
        self.exec.add_to_trace(0xdead_0000 + n as u64);
        self.events.record(Some(n), Event::Killed(power_loss));
        self.exec.kill(group);
        self.net.process_died(group, power_loss);
        for store in &node.stores {
            if let Some(running) = store.running.borrow_mut().take() {
                self.collect_counters(&running);
                running.handle.detach();
            }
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

    /// Shuts node `n` down gracefully, and kills it if that takes more than 3 s.
    pub async fn shutdown(&self, n: usize) {
        let node = &self.nodes[n];
        let Some(group) = node.process.get() else { return };
        let running: Vec<RunningStore> =
            node.stores.iter().filter_map(|store| store.running.borrow().clone()).collect();
        running.iter().for_each(|running| running.handle.shutdown());
        let deadline_ns = self.exec.now_ns() + SHUTDOWN_TIMEOUT_NS;
        let ended = |r: &RunningStore| r.result.borrow().is_some();
        while self.exec.now_ns() < deadline_ns && !running.iter().all(ended) && node.process.get() == Some(group) {
            self.exec.sleep(10_000_000).await;
        }
        if node.process.get() == Some(group) {
            self.kill(n, false);
        }
    }

    /// Pauses (SIGSTOP) or resumes (SIGCONT) node `n`'s process.
    pub fn pause(&self, n: usize, paused: bool) {
        if let Some(group) = self.nodes[n].process.get() {
            self.exec.pause(group, paused);
            self.events.record(Some(n), Event::Paused(paused));
        }
    }

    /// Adds the counters of a store whose process is ending to the totals.
    fn collect_counters(&self, running: &RunningStore) {
        let refused = matches!(
            &*running.result.borrow(),
            Some(Err(StoreError::Storage { source: StorageError::Corruption { .. }, .. }))
        );
        let mut counts = self.counters.borrow_mut();
        *counts.entry("corrupt_opens_rejected").or_default() += u64::from(refused);
        for (name, n) in running.handle.counters() {
            *counts.entry(name).or_default() += n;
        }
    }

    /// Returns the counters of the network, of the disks and of all store lifetimes that have ended.
    pub fn counters(&self) -> BTreeMap<&'static str, u64> {
        let mut all = self.counters.borrow().clone();
        all.extend(self.net.counters());
        for (fault, n) in self.nodes.iter().flat_map(|node| node.disk().fault_counts()) {
            if fault == Fault::FailedSync {
                *all.entry("disk_failed_sync").or_default() += n;
            }
        }
        all
    }

    /// Returns whether a store on node `n` has exited, is stopping, or has a poisoned WAL.
    pub fn needs_restart(&self, n: usize) -> bool {
        self.nodes[n].stores.iter().any(|store| {
            let running = store.running.borrow();
            running.as_ref().is_some_and(|running| {
                running.result.borrow().is_some()
                    || running.handle.is_stopping()
                    || running.handle.observe().is_some_and(|view| view.failed)
            })
        })
    }

    /// Kills all nodes and drops all tasks and connections, which breaks the `Rc` cycles between them.
    pub fn clear(&self) {
        self.events.set_tracing(false);
        (0..self.nodes.len()).for_each(|n| self.kill(n, false));
        self.exec.clear();
        self.net.clear();
    }
}

/// Reports a store's exit error as a violation unless an injected disk error or silent fault explains it.
fn check_exit_error(error: &StoreError, disk_errors_expected: bool, corruption: Corruption, checker: &Checker) {
    let expected = match error {
        StoreError::Storage { source: StorageError::Disk(_) | StorageError::Poisoned { .. }, .. } => {
            disk_errors_expected
        }
        StoreError::Storage { .. } => false,
        StoreError::Config { .. } => return checker.report_violation(format!("store exited unexpectedly: {error}")),
    };
    if !expected && !corruption.any {
        checker.report_violation(format!("store exited unexpectedly: {error}"));
    }
}

/// Forwards the WAL writes that a node's disk makes durable to the checker.
fn observe_syncs(node: &Node, checker: &Rc<Checker>) {
    let wal_dirs: Vec<(String, StoreId)> =
        node.stores.iter().map(|store| (format!("{}/log/", store_dir(store.id)), store.id)).collect();
    let checker = checker.clone();
    node.disk().set_sync_observer(Rc::new(move |path, offset, bytes| {
        let file = wal_dirs.iter().find_map(|(dir, store)| Some((*store, path.strip_prefix(dir.as_str())?)));
        if let Some((store, file)) = file {
            checker.on_wal_synced(store, file, offset, bytes);
        }
    }));
}

/// Returns a store's directory on its node's disk.
fn store_dir(store: StoreId) -> String {
    format!("store-{:04}", store.store)
}

fn new_node(exec: &Executor, net: &Net, plan: &Plan, rng: &SimRng, n: usize) -> Node {
    let drift = rng.between(0, plan.drift_ppm) as i64 * if rng.ratio(1, 2) { 1 } else { -1 };
    let clock = MachineClock::new(rng.between(0, 1 << 50), drift, rng.between(0, 400) as i64 - 200);
    let latency = Rc::new(DiskLatency::new(exec.clone(), SimRng::new(plan.seed, Stream::Disk, 2 * n as u64)));
    let disk = FaultDisk::new(SimRng::new(plan.seed, Stream::Disk, 2 * n as u64 + 1).next_u64());
    disk.set_latency_model(latency.latency_model());
    let store = |store: usize| Store {
        id: StoreId::new(n as u32 + 1, store as u16),
        incarnation: Incarnation(rng.next_u64() | 1),
        initialized: Rc::default(),
        run_count: Cell::new(0),
        running: RefCell::new(None),
    };
    Node {
        machine: net.add_machine(),
        clock: Rc::new(clock),
        latency,
        listen: Cell::new(SocketAddr::from(([10, 0, 0, n as u8 + 1], PORT))),
        disk: RefCell::new(disk),
        stores: (0..plan.stores).map(store).collect(),
        process: Cell::new(None),
        corruption: Rc::default(),
    }
}
