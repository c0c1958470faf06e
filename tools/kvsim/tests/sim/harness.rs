//! The simulated cluster of the scripted tests. It has no random faults, and all checkers observe it.
//!
//! A script must bring about its situation by itself, and assert that it did. The seed only chooses latencies and
//! timeouts. Set `SCRIPT_SEED` to check that a script does not depend on them, and `SCRIPT_LOG=1` to see the log.

pub mod eventual;
mod operator;
mod tables;

use kvsim::checker::eventual::audit;
use kvsim::plan::{Feature, Options, Plan};
use kvsim::report::counters;
use kvsim::workload::Caller;
use kvsim::workload::history::History;
use kvsim::workload::processes::Clients;
use kvsim::world::cluster::{Cluster, KEYSPACE, StoreRunner, production_runner};
use kvsim::world::executor::Executor;
use kvsim::world::net::{EventSink, LinkQuality, Machine};
use ringkv_session::ReadLevel;
use ringkv_shard::config::StoreLimits;
use ringkv_shard::handle::{ShardView, StoreView};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::limits::{VERSION, VERSION_MIN};
use std::cell::RefCell;
use std::rc::Rc;

/// One millisecond in nanoseconds.
pub const MS: u64 = 1_000_000;
/// Upper bound on any wait, in virtual milliseconds.
pub const TIMEOUT_MS: u64 = 120_000;
/// Upper bound on a call or a repair in the absence of faults, in virtual milliseconds.
pub const CALL_MS: u64 = 20_000;
/// Interval at which [`Harness::poll`] checks its condition, in virtual milliseconds.
const POLL_MS: u64 = 50;
/// Number of keys that [`Harness::fill`] writes.
pub const KEYS: u64 = 60;
/// The first shard of the default pool.
pub const SHARD: ShardId = ShardId::new(1, 0);

/// Returns the number in the environment variable `name`.
pub fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// The shape of a cluster. Each strong shard has up to three replicas.
pub struct Setup {
    pub nodes: usize,
    pub stores: usize,
    pub shards: usize,
    /// Without a meta group, the first map never changes, and a store's files hold only what the script writes.
    pub has_meta_group: bool,
    /// Whether accidents also run transactions.
    pub has_transactions: bool,
    pub replace_after_ms: u64,
    pub protocol_version: u16,
    /// The type and the replica count of the eventual keyspace, if the cluster has one. It has one shard.
    pub resolve: Option<Resolve>,
    pub owners: u8,
    pub limits: StoreLimits,
    pub runner: StoreRunner,
    pub ignored_violations: &'static [&'static str],
}

impl Default for Setup {
    fn default() -> Setup {
        Setup {
            nodes: 3,
            stores: 1,
            shards: 1,
            has_meta_group: true,
            has_transactions: false,
            replace_after_ms: 3_600_000,
            protocol_version: VERSION,
            resolve: None,
            owners: 3,
            limits: StoreLimits {
                memtable_bytes: 16 << 10,
                table_bytes: 4 << 10,
                segment_bytes: 128 << 10,
                wal_retention_bytes: 0,
                ..StoreLimits::default()
            },
            runner: production_runner(),
            ignored_violations: &[],
        }
    }
}

impl Setup {
    /// Returns a cluster without a meta group and without scrubbing, whose stores write many small tables.
    pub fn static_map() -> Setup {
        let limits = StoreLimits {
            memtable_bytes: 4 << 10,
            cache_bytes: 16 << 10,
            table_bytes: 512,
            segment_bytes: 2 << 20,
            scrub_bytes_per_s: 0,
            ..Setup::default().limits
        };
        Setup { has_meta_group: false, limits, ..Setup::default() }
    }

    /// Returns a cluster with an eventual keyspace that keeps siblings.
    pub fn eventual() -> Setup {
        let memtable_bytes = 1 << 20;
        let segment_bytes = 1 << 20;
        let limits = StoreLimits { memtable_bytes, segment_bytes, scrub_bytes_per_s: 0, ..StoreLimits::default() };
        Setup { resolve: Some(Resolve::Siblings), limits, ..Setup::default() }
    }

    /// Returns a cluster with two shards, whose nodes support only the lowest protocol version.
    pub fn old_release() -> Setup {
        let limits = StoreLimits { segment_bytes: 128 << 10, ..StoreLimits::default() };
        Setup { shards: 2, protocol_version: VERSION_MIN, limits, ..Setup::default() }
    }

    fn plan(&self) -> Plan {
        let transactions = self.has_transactions.then_some(Feature::Transactions);
        let options = Options {
            nodes: Some(self.nodes),
            shards: Some(self.shards),
            static_map: !self.has_meta_group,
            ignored_violations: self.ignored_violations,
            ..Options::only(transactions.into_iter().chain([Feature::Snapshots]))
        };
        // Scripts with a meta group count elections and moves, which a stalled link could cause.
        let stalls_per_10k = if self.has_meta_group { 0 } else { LinkQuality::LAN.stalls_per_10k };
        Plan {
            spares: self.has_meta_group.into(),
            stores: self.stores,
            replicas: self.nodes.min(3) as u8,
            replace_after_ms: self.replace_after_ms,
            protocol_version: self.protocol_version,
            lan: LinkQuality { stalls_per_10k, ..LinkQuality::LAN },
            limits: self.limits,
            ..Plan::new(env_number("SCRIPT_SEED", 1), &options)
        }
    }

    /// Starts the cluster, and waits until it serves. With a meta group, it then has all keys and a spare machine.
    pub fn start(self) -> Harness {
        start_log();
        let plan = self.plan();
        let cluster = Cluster::new(Executor::new(plan.seed), plan, self.runner);
        let history = Rc::new(History::new(cluster.exec.clone(), cluster.checker.clone()));
        (0..self.nodes).for_each(|n| cluster.start(n));
        let clients = Clients::new(cluster.clone(), history);
        let caller = clients.new_caller(cluster.net.add_machine(), self.has_meta_group.then_some(1_000));
        let mut harness = Harness { cluster, clients, caller, keyspace: KEYSPACE };
        if self.has_meta_group {
            harness.write_all();
            harness.settle();
        } else {
            assert!(harness.put("k0", 10), "the first write must succeed");
        }
        if let Some(resolve) = self.resolve {
            harness.keyspace = harness.create(eventual::NAME, resolve, self.owners);
            harness.converge();
        }
        harness
    }
}

/// A running cluster with one client. Its methods block until the simulation has carried them out.
pub struct Harness {
    pub cluster: Rc<Cluster>,
    pub clients: Clients,
    pub caller: Caller,
    /// The eventual keyspace, or the default keyspace if there is none.
    pub keyspace: KeyspaceId,
}

impl Harness {
    /// Runs until `done` returns true, for at most `ms` virtual milliseconds. Returns whether it did. Panics on a
    /// violation.
    pub fn run_until(&self, ms: u64, done: impl Fn() -> bool) -> bool {
        let exec = &self.cluster.exec;
        let checker = &self.cluster.checker;
        let until_ns = exec.now_ns() + ms * MS;
        let mut next_check_ns = exec.now_ns() + 100 * MS;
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
        self.wait_for(self.spawn(future))
    }

    /// Starts `future` beside the script, and returns the cell that gets its output.
    pub fn spawn<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> Rc<RefCell<Option<T>>> {
        let result = Rc::new(RefCell::new(None));
        let done = result.clone();
        self.cluster.exec.spawn(self.caller.client.host().group(), async move {
            let value = future.await;
            *done.borrow_mut() = Some(value);
        });
        result
    }

    /// Runs the simulation until a future from [`Harness::spawn`] completes, and returns its output.
    pub fn wait_for<T>(&self, result: Rc<RefCell<Option<T>>>) -> T {
        assert!(self.run_until(TIMEOUT_MS, || result.borrow().is_some()), "the call must end");
        result.take().expect("the future has completed")
    }

    /// Like [`Harness::run_until`], but checks a costly condition only every 50 ms.
    pub fn poll(&self, ms: u64, done: impl Fn() -> bool) -> bool {
        (0..ms / POLL_MS).any(|_| {
            self.sleep(POLL_MS);
            done()
        })
    }

    #[track_caller]
    pub fn wait_until(&self, condition: &str, done: impl Fn() -> bool) {
        assert!(self.poll(TIMEOUT_MS, done), "timed out waiting until {condition}: {:?}", self.cluster.map().shards);
    }

    pub fn put(&self, key: &str, bytes: usize) -> bool {
        self.put_with_timeout(key, bytes, CALL_MS)
    }

    /// Returns whether a put is acknowledged within `timeout_ms`.
    pub fn put_with_timeout(&self, key: &str, bytes: usize, timeout_ms: u64) -> bool {
        let caller = self.caller.clone();
        let key = key.to_owned();
        self.run(async move { caller.put(&key, bytes, timeout_ms).await })
    }

    /// Returns whether a delete is acknowledged.
    pub fn delete(&self, key: &str) -> bool {
        let caller = self.caller.clone();
        let key = key.to_owned();
        self.run(async move { caller.delete(&key, CALL_MS).await })
    }

    /// Returns whether a read of key number `n` succeeds within `timeout_ms`.
    pub fn get(&self, n: u64, timeout_ms: u64) -> bool {
        let caller = self.caller.clone();
        self.run(async move { caller.get(&format!("k{n}"), timeout_ms, ReadLevel::Linearizable).await })
    }

    /// Writes a value with `bytes` bytes of padding to every key.
    pub fn fill(&self, bytes: usize) {
        (0..KEYS).for_each(|n| assert!(self.put(&format!("k{n}"), bytes), "k{n}"));
    }

    /// Asserts that every key can be written.
    pub fn write_all(&self) {
        self.fill(700);
    }

    /// Asserts that every key is readable.
    pub fn read_all(&self) {
        (0..KEYS).for_each(|n| assert!(self.get(n, CALL_MS), "k{n} is unreadable"));
    }

    pub fn restart(&self, n: usize, power_loss: bool) {
        self.cluster.kill(n, power_loss);
        self.cluster.start(n);
    }

    /// Cuts or heals the links between `machine` and `nodes`.
    pub fn cut(&self, machine: Machine, nodes: impl IntoIterator<Item = usize>, is_cut: bool) {
        for other in nodes.into_iter().map(|n| self.cluster.nodes[n].machine).filter(|other| *other != machine) {
            self.cluster.net.set_cut(machine, other, is_cut);
            self.cluster.net.set_cut(other, machine, is_cut);
        }
    }

    /// Returns the state of the store on machine `n`, if it is open.
    pub fn view(&self, n: usize) -> Option<StoreView> {
        self.cluster.views().into_iter().find(|view| Some(view.id.node) == self.cluster.nodes[n].id())
    }

    pub fn has_failed(&self, n: usize) -> bool {
        self.view(n).is_some_and(|view| view.failed)
    }

    /// Returns the state of the replica of the strong `shard` on machine `n`.
    pub fn shard_view(&self, n: usize, shard: ShardId) -> Option<ShardView> {
        self.view(n)?.shards.into_iter().find(|replica| replica.shard == shard)
    }

    pub fn applied(&self, n: usize, shard: ShardId) -> Option<u64> {
        self.shard_view(n, shard).map(|replica| replica.applied)
    }

    /// Returns a machine that does not lead [`SHARD`], in a cluster of three nodes.
    pub fn follower(&self) -> usize {
        (self.leader(SHARD) + 1) % 3
    }

    /// Returns the index of the machine that leads `shard`.
    pub fn leader(&self, shard: ShardId) -> usize {
        let store = self.cluster.checker.last_leader(shard).expect("the shard has had a leader");
        self.cluster.index_of(store.node).expect("the leader has a machine")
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

    /// Returns the sum of a counter over all process lifetimes.
    pub fn counter(&self, name: &str) -> u64 {
        counters::get(&self.cluster.counters(), name) + self.cluster.running_counter(name)
    }

    /// Asserts that the history is linearizable, and stops the cluster.
    pub fn check_history(&self) {
        let findings = lincheck::check(&self.caller.history.take()).findings;
        assert!(findings.is_empty(), "{}", findings[0]);
        self.cluster.clear();
    }

    /// Asserts that the cluster settles, its replicas converge, and no write is lost. Then stops the cluster.
    pub fn verify(&self) {
        if self.cluster.plan.static_map {
            self.read_all();
            for shard in &self.cluster.map().shards {
                let last = || Some(self.cluster.checker.last_applied(shard.id));
                let is_level =
                    || shard.stores().all(|store| self.applied(self.machine(store.node), shard.id) == last());
                assert!(self.poll(CALL_MS, is_level), "the replicas of {} did not reach the same index", shard.id);
            }
        } else {
            self.settle();
            self.read_all();
        }
        if self.keyspace != KEYSPACE {
            self.converge();
            self.run(audit(self.cluster.clone()));
        }
        self.check_history();
    }
}

/// Prints the log if `SCRIPT_LOG` asks for it. The value 2 includes all levels.
pub fn start_log() {
    if env_number("SCRIPT_LOG", 0) > 0 {
        let level = if env_number("SCRIPT_LOG", 0) > 1 { tracing::Level::TRACE } else { tracing::Level::INFO };
        let _already_set = tracing_subscriber::fmt().with_max_level(level).without_time().with_test_writer().try_init();
    }
}
