//! A small simulated cluster for scripted tests that corrupt disks and kill nodes directly.

use kvsim::plan::{Options, Plan};
use kvsim::workload::Caller;
use kvsim::workload::history::History;
use kvsim::workload::processes::Clients;
use kvsim::world::cluster::{Cluster, production_runner};
use kvsim::world::executor::{Executor, TaskGroup};
use kvsim::world::net::LinkQuality;
use ringkv_core::raft::Role;
use ringkv_session::ReadLevel;
use ringkv_shard::config::StoreLimits;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::error::StorageError;
use ringkv_storage::sst::footer::{FOOTER_BYTES, Footer};
use std::cell::RefCell;
use std::rc::Rc;

const MS: u64 = 1_000_000;
/// Upper bound on a repair or a call in the absence of faults, in virtual milliseconds.
pub const TIMEOUT_MS: u64 = 20_000;
/// Number of keys that the tests use.
pub const KEYS: u64 = 60;

/// A cluster without random faults or a meta group, with one store per node, up to three replicas per shard, and one
/// client.
pub struct Harness {
    pub cluster: Rc<Cluster>,
    pub history: Rc<History>,
    pub caller: Caller,
    group: TaskGroup,
}

impl Harness {
    /// Starts a single-shard cluster with scrubbing disabled, and waits for its first write.
    pub fn new(seed: u64, nodes: usize) -> Harness {
        Harness::with_scrub(seed, nodes, 0)
    }

    /// Like [`Harness::new`], but each store scrubs its tables at `scrub_bytes_per_s`.
    pub fn with_scrub(seed: u64, nodes: usize, scrub_bytes_per_s: u64) -> Harness {
        Harness::build((seed, nodes, 1), scrub_bytes_per_s)
    }

    /// Starts five nodes with eight shards of three replicas each.
    pub fn multi_shard(seed: u64) -> Harness {
        Harness::build((seed, 5, 8), 0)
    }

    fn build(shape: (u64, usize, usize), scrub_bytes_per_s: u64) -> Harness {
        let limits = StoreLimits {
            memtable_bytes: 4 << 10,
            cache_bytes: 16 << 10,
            table_bytes: 512,
            segment_bytes: 2 << 20,
            wal_retention_bytes: 0,
            scrub_bytes_per_s,
            ..StoreLimits::default()
        };
        Harness::with_limits(shape, limits)
    }

    /// Starts a cluster with the given store limits, and waits for its first write.
    pub fn with_limits((seed, nodes, shards): (u64, usize, usize), limits: StoreLimits) -> Harness {
        let options = Options {
            nodes: Some(nodes),
            shards: Some(shards),
            no_faults: true,
            static_map: true,
            ..Options::default()
        };
        let mut plan = Plan::new(seed, &options);
        (plan.stores, plan.replicas) = (1, 3.min(nodes as u8));
        (plan.lan, plan.limits) = (LinkQuality::LAN, limits);
        let exec = Executor::new(seed);
        let group = exec.new_group();
        let cluster = Cluster::new(exec.clone(), plan, production_runner());
        let history = Rc::new(History::new(exec, cluster.checker.clone()));
        (0..nodes).for_each(|n| cluster.start(n));
        let caller = Clients::new(cluster.clone(), history.clone()).new_caller(cluster.net.add_machine(), None);
        let harness = Harness { cluster, history, caller, group };
        assert!(harness.put("k0", 10), "the first write must succeed");
        harness
    }

    /// Runs until `done` returns true, for at most `ms` virtual milliseconds. Returns whether it did. Panics on a
    /// violation.
    pub fn run_until(&self, ms: u64, done: impl Fn() -> bool) -> bool {
        let exec = &self.cluster.exec;
        let until_ns = exec.now_ns() + ms * MS;
        let mut next_check_ns = 0;
        loop {
            exec.run_ready();
            self.cluster.net.transmit_all();
            if exec.now_ns() >= next_check_ns {
                next_check_ns = exec.now_ns() + 100 * MS;
                self.cluster.check_stores();
            }
            if self.cluster.checker.has_violations() {
                panic!("{:?}", self.cluster.checker.take_violations());
            }
            if done() {
                return true;
            }
            if !exec.advance(until_ns) {
                return false;
            }
        }
    }

    /// Runs the simulation until `future` completes, and returns its output.
    pub fn run<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> T {
        let result = Rc::new(RefCell::new(None));
        let done = result.clone();
        self.cluster.exec.spawn(self.group, async move {
            let value = future.await;
            *done.borrow_mut() = Some(value);
        });
        assert!(self.run_until(120_000, || result.borrow().is_some()), "the call must end by its deadline");
        result.take().expect("the future has completed")
    }

    pub fn put(&self, key: &str, bytes: usize) -> bool {
        self.put_with_timeout(key, bytes, TIMEOUT_MS)
    }

    /// Returns whether a put is acknowledged within `timeout_ms`.
    pub fn put_with_timeout(&self, key: &str, bytes: usize, timeout_ms: u64) -> bool {
        let (caller, key) = (self.caller.clone(), key.to_owned());
        self.run(async move { caller.put(&key, bytes, timeout_ms).await })
    }

    /// Returns whether a delete is acknowledged.
    pub fn delete(&self, key: &str) -> bool {
        let (caller, key) = (self.caller.clone(), key.to_owned());
        self.run(async move { caller.delete(&key, TIMEOUT_MS).await })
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

    /// Writes until every node has at least `tables` tables, then waits until all table files are complete.
    pub fn fill_tables(&self, tables: usize) {
        let too_few = |n: usize| self.tables(n).len() < tables;
        for _ in 0..20 {
            self.fill(700);
            if !(0..self.cluster.nodes.len()).any(too_few) {
                let complete = |n: usize| self.tables(n).iter().all(|path| self.footer(n, path).is_some());
                assert!(
                    self.run_until(TIMEOUT_MS, || (0..self.cluster.nodes.len()).all(complete)),
                    "table files were not completed in time"
                );
                return;
            }
        }
        panic!("too few tables after 20 rounds of writes");
    }

    /// Asserts that every key is readable.
    pub fn read_all(&self) {
        (0..KEYS).for_each(|n| assert!(self.get(n, TIMEOUT_MS), "k{n} is unreadable"));
    }

    pub fn disk(&self, n: usize) -> FaultDisk {
        self.cluster.nodes[n].disk()
    }

    /// Returns the paths of node `n`'s tables, oldest first.
    pub fn tables(&self, n: usize) -> Vec<String> {
        self.disk(n).paths().into_iter().filter(|path| path.ends_with(".sst")).collect()
    }

    pub fn leader(&self) -> usize {
        let leads = |node: &ringkv_shard::handle::StoreView| node.shards.iter().any(|s| s.role == Role::Leader);
        let found = || self.cluster.views().into_iter().find(leads);
        assert!(self.run_until(TIMEOUT_MS, || found().is_some()), "no leader was elected");
        found().expect("a leader was just found").id.node.0 as usize - 1
    }

    /// Returns a table's footer, or `None` while the table is being written.
    fn footer(&self, n: usize, path: &str) -> Option<Footer> {
        let bytes = self.disk(n).peek(path)?;
        Footer::decode(&bytes[bytes.len().checked_sub(FOOTER_BYTES)?..], bytes.len() as u64, path).ok()
    }

    /// Flips one bit in every 512 bytes of a table's data blocks.
    pub fn corrupt_blocks(&self, n: usize, path: &str) {
        let footer = self.footer(n, path).expect("the table must be complete");
        (0..footer.blocks_bytes).step_by(512).for_each(|offset| assert!(self.disk(n).flip_bit(path, offset, 3)));
    }

    /// Flips a bit in a table's footer, so that the table can no longer be opened.
    pub fn corrupt_footer(&self, n: usize, path: &str) {
        let bytes = self.disk(n).peek(path).expect("the table must exist").len() as u64;
        assert!(self.disk(n).flip_bit(path, bytes - 100, 3));
    }

    pub fn restart(&self, n: usize, power_loss: bool) {
        self.cluster.kill(n, power_loss);
        self.cluster.start(n);
    }

    /// Scans a copy of node `n`'s live tables and returns the first error, if any.
    pub fn find_corruption(&self, n: usize) -> Option<StorageError> {
        let disk = self.disk(n).fork(1);
        disk.set_latency_model(Rc::new(|_| Box::pin(std::future::ready(()))));
        block_on(async {
            let engine = match Engine::open(disk.live_handle(), "store-0000", EngineOptions::default()).await {
                Ok(engine) => engine,
                Err(error) => return Some(error),
            };
            for shard in engine.shards() {
                let mut iter = engine.tree(shard).iter();
                loop {
                    match iter.next().await {
                        Ok(Some(_)) => {}
                        Ok(None) => break,
                        Err(error) => return Some(error),
                    }
                }
            }
            None
        })
    }

    /// Waits until node `n`'s tables are intact.
    pub fn wait_for_repair(&self, n: usize) {
        for _ in 0..TIMEOUT_MS / 100 {
            if self.find_corruption(n).is_none() {
                return;
            }
            self.run_until(100, || false);
        }
        panic!("node {} is not repaired after {TIMEOUT_MS} ms: {:?}", n + 1, self.find_corruption(n));
    }

    /// Returns the size of the largest WAL in bytes.
    pub fn max_wal_bytes(&self) -> u64 {
        self.cluster.views().iter().map(|view| view.queues.wal_bytes).max().unwrap_or(0)
    }

    /// Asserts that all keys are readable, the replicas converge and the history is linearizable. Then stops the
    /// cluster.
    pub fn verify(&self) {
        self.read_all();
        let equal = || {
            let views = self.cluster.views();
            let applied: Vec<u64> = views.iter().flat_map(|view| view.shards.iter().map(|s| s.applied)).collect();
            applied.len() == self.cluster.nodes.len() && applied.iter().all(|index| *index == applied[0])
        };
        assert!(self.run_until(TIMEOUT_MS, equal), "replicas did not reach the same applied index");
        let findings = lincheck::check(&self.history.take()).findings;
        assert!(findings.is_empty(), "{}", findings[0]);
        self.cluster.clear();
    }
}
