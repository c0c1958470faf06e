//! A simulated cluster for scripted tests that act as its operator.

use kvsim::checker::settled::find_unsettled;
use kvsim::plan::{Options, Plan};
use kvsim::workload::Caller;
use kvsim::workload::history::History;
use kvsim::workload::processes::Clients;
use kvsim::world::admin::AdminClient;
use kvsim::world::cluster::{Cluster, StoreRunner, production_runner};
use kvsim::world::executor::Executor;
use kvsim::world::net::{EventSink, LinkQuality};
use ringkv_session::ReadLevel;
use ringkv_shard::config::StoreLimits;
use ringkv_wire::ids::{MemberId, NodeId, ReplicaId, ShardId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::DEFAULT_POOL;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

const MS: u64 = 1_000_000;
/// Upper bound on a call or on settling, in virtual milliseconds.
pub const TIMEOUT_MS: u64 = 120_000;
/// Time for which the map of a settled cluster must not change.
const QUIET_NS: u64 = 2_500 * MS;
/// Number of keys that the tests use.
const KEYS: u64 = 60;

/// A cluster without random faults, with one store per node, three replicas per shard, a spare machine and one client.
pub struct Harness {
    pub cluster: Rc<Cluster>,
    pub clients: Clients,
    pub caller: Caller,
}

impl Harness {
    /// Starts a cluster, writes all keys and waits until it has settled.
    pub fn new(nodes: usize, shards: usize, replace_after_ms: u64) -> Harness {
        Harness::with_runner((nodes, shards, replace_after_ms), production_runner(), &[])
    }

    /// Like [`Harness::new`], but starts the stores with `runner`, and discards the `ignored` violations.
    pub fn with_runner(shape: (usize, usize, u64), runner: StoreRunner, ignored: &'static [&'static str]) -> Harness {
        let limits = StoreLimits {
            memtable_bytes: 16 << 10,
            table_bytes: 4 << 10,
            segment_bytes: 128 << 10,
            wal_retention_bytes: 0,
            ..StoreLimits::default()
        };
        Harness::build(shape, limits, runner, ignored)
    }

    /// Like [`Harness::new`], with other store limits. No node is replaced.
    pub fn with_limits(nodes: usize, shards: usize, limits: StoreLimits) -> Harness {
        Harness::build((nodes, shards, 3_600_000), limits, production_runner(), &[])
    }

    /// Like [`Harness::with_runner`], with other store limits.
    pub fn build(
        shape: (usize, usize, u64),
        limits: StoreLimits,
        runner: StoreRunner,
        ignored_violations: &'static [&'static str],
    ) -> Harness {
        Harness::start(Harness::plan(shape, limits, ignored_violations), runner)
    }

    /// Starts a cluster of three nodes and two shards, whose nodes support only the lowest protocol version.
    pub fn with_old_release(runner: StoreRunner) -> Harness {
        let plan =
            Harness::plan((3, 2, 3_600_000), StoreLimits { segment_bytes: 128 << 10, ..Default::default() }, &[]);
        Harness::start(Plan { protocol_version: ringkv_wire::limits::VERSION_MIN, ..plan }, runner)
    }

    /// Restarts node `n` gracefully with the highest protocol version `version`, and lets it run for 5 s.
    pub fn restart_with(&self, n: usize, version: u16) {
        let cluster = self.cluster.clone();
        self.run(async move { cluster.shutdown(n).await });
        self.cluster.install_release(n, version);
        self.cluster.start(n);
        self.sleep(5_000);
    }

    fn plan(
        (nodes, shards, replace_after_ms): (usize, usize, u64),
        limits: StoreLimits,
        ignored_violations: &'static [&'static str],
    ) -> Plan {
        let options = Options {
            nodes: Some(nodes),
            shards: Some(shards),
            no_faults: true,
            ignored_violations,
            ..Options::default()
        };
        let lan = LinkQuality { stalls_per_10k: 0, ..LinkQuality::LAN };
        Plan { spares: 1, stores: 1, replicas: 3, replace_after_ms, lan, limits, ..Plan::new(1, &options) }
    }

    fn start(plan: Plan, runner: StoreRunner) -> Harness {
        let nodes = plan.nodes;
        let cluster = Cluster::new(Executor::new(1), plan, runner);
        let history = Rc::new(History::new(cluster.exec.clone(), cluster.checker.clone()));
        (0..nodes).for_each(|n| cluster.start(n));
        let clients = Clients::new(cluster.clone(), history);
        let caller = clients.new_caller(cluster.net.add_machine(), Some(1_000));
        let harness = Harness { cluster, clients, caller };
        harness.write_all();
        harness.settle();
        harness
    }

    /// Runs until `done` returns true, for at most `ms` virtual milliseconds. Returns whether it did. Panics on a
    /// violation.
    pub fn run_until(&self, ms: u64, done: impl Fn() -> bool) -> bool {
        let (exec, checker) = (&self.cluster.exec, &self.cluster.checker);
        let (until_ns, mut next_check_ns) = (exec.now_ns() + ms * MS, exec.now_ns() + 100 * MS);
        loop {
            exec.run_ready();
            self.cluster.net.transmit_all();
            if exec.now_ns() >= next_check_ns {
                next_check_ns = exec.now_ns() + 100 * MS;
                self.cluster.check_stores();
            }
            assert!(!checker.has_violations(), "{:?}", checker.take_violations());
            if done() {
                return true;
            }
            if !exec.advance(until_ns) {
                return false;
            }
        }
    }

    pub fn sleep(&self, ms: u64) {
        self.run_until(ms, || false);
    }

    /// Runs the simulation until `future` completes, and returns its output.
    pub fn run<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> T {
        let result = Rc::new(RefCell::new(None));
        let done = result.clone();
        self.cluster.exec.spawn(self.caller.client.host().group(), async move {
            let value = future.await;
            *done.borrow_mut() = Some(value);
        });
        assert!(self.run_until(TIMEOUT_MS, || result.borrow().is_some()), "the call must end");
        result.take().expect("the future has completed")
    }

    /// Sends an admin command, and asserts that it is applied.
    pub fn admin(&self, command: Command) {
        assert_eq!(self.try_admin(command), Ok(()));
    }

    /// Sends an admin command. Returns the reason if it is refused.
    pub fn try_admin(&self, command: Command) -> Result<(), String> {
        let own = self.caller.client.host();
        let admin = AdminClient::new(self.cluster.tool_host(own.machine(), own.group()), self.cluster.seeds());
        self.run(async move { admin.call(command).await })
    }

    /// Returns the shards of the default pool that own keys.
    pub fn serving_shards(&self) -> Vec<ShardId> {
        self.cluster.map().serving_shards().map(|shard| shard.id).filter(|id| id.pool() == DEFAULT_POOL).collect()
    }

    /// Splits `shard`, and waits until the map no longer lists it.
    pub fn split(&self, shard: ShardId) {
        self.admin(Command::Split(shard));
        assert!(self.run_until(TIMEOUT_MS, || self.cluster.map().shard(shard).is_none()), "{shard} must split");
    }

    /// Asserts that the contents of every running replica equal the model's.
    pub fn check_digests(&self) {
        for view in self.cluster.views() {
            for shard in view.shards.iter().map(|replica| replica.shard) {
                let (map, digest) = self.cluster.digest(view.id, shard).expect("the replica must be consistent");
                let digest = self.run(digest).expect("the tables must be readable");
                self.cluster.checker.on_digest(view.id, shard, &map, digest);
            }
        }
        assert_eq!(self.cluster.checker.take_violations(), Vec::<String>::new());
    }

    /// Starts the spare machine, and returns its ID once it has joined.
    pub fn join(&self) -> NodeId {
        let n = self.cluster.plan.nodes;
        self.cluster.nodes[n].enabled.set(true);
        self.cluster.start(n);
        assert!(self.run_until(TIMEOUT_MS, || self.cluster.nodes[n].id().is_some()), "the node must join");
        self.cluster.nodes[n].id().expect("the node has joined")
    }

    /// Runs until the cluster matches a map that no longer changes, or until `interrupt` returns true.
    pub fn settle_unless(&self, interrupt: impl Fn() -> bool) {
        let (cluster, state) = (&self.cluster, Cell::new((0, 0)));
        let is_settled = || {
            let (epoch, now_ns) = (cluster.map().epoch, cluster.exec.now_ns());
            let (seen, check_ns) = state.get();
            if seen != epoch || now_ns >= check_ns {
                state.set((epoch, now_ns + QUIET_NS));
            }
            seen == epoch && now_ns >= check_ns && find_unsettled(cluster).is_none()
        };
        assert!(self.run_until(TIMEOUT_MS, || interrupt() || is_settled()), "{:?}", find_unsettled(cluster));
    }

    pub fn settle(&self) {
        self.settle_unless(|| false);
    }

    /// Asserts that every key can be written.
    pub fn write_all(&self) {
        for key in (0..KEYS).map(|n| format!("k{n}")) {
            let caller = self.caller.clone();
            assert!(self.run(async move { caller.put(&key, 700, 20_000).await }));
        }
    }

    /// Asserts that every key can be read.
    pub fn read_all(&self) {
        let (caller, keys): (_, Vec<String>) = (self.caller.clone(), (0..KEYS).map(|n| format!("k{n}")).collect());
        let got = self.run(async move { caller.get_many(&keys, 20_000, ReadLevel::Linearizable).await });
        assert!(got.iter().all(|got| *got), "{got:?}");
    }

    /// Returns the index of the machine that leads `shard`.
    pub fn leader(&self, shard: ShardId) -> usize {
        let store = self.cluster.checker.last_leader(shard).expect("the shard has had a leader");
        self.cluster.index_of(store.node).expect("the leader has a machine")
    }

    /// Returns every replica of the default pool that was placed after the first map.
    pub fn placed_replicas(&self) -> BTreeSet<(ShardId, MemberId)> {
        let maps = self.cluster.checker.maps();
        let shards = maps.iter().flat_map(|map| &map.shards).filter(|shard| shard.id.pool() == DEFAULT_POOL);
        let replicas = shards.flat_map(|shard| shard.replicas.iter().map(|replica| (shard.id, replica.member())));
        replicas.filter(|(_, member)| member.replica != ReplicaId::INITIAL).collect()
    }

    /// Returns the shards of the default pool that have a replica on `node`.
    pub fn shards_on(&self, node: NodeId) -> Vec<ShardId> {
        let map = self.cluster.map();
        let shards = map.shards.iter().filter(|shard| shard.stores().any(|store| store.node == node));
        shards.map(|shard| shard.id).filter(|id| id.pool() == DEFAULT_POOL).collect()
    }

    pub fn counter(&self, name: &str) -> u64 {
        self.cluster.counters().get(name).copied().unwrap_or(0)
    }

    /// Asserts that the cluster settles, all keys are readable and the history is linearizable. Then stops the cluster.
    pub fn verify(&self) {
        self.settle();
        self.read_all();
        let findings = lincheck::check(&self.caller.history.take()).findings;
        assert!(findings.is_empty(), "{}", findings[0]);
        self.cluster.clear();
    }
}
