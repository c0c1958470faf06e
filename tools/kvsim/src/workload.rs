//! The client workload: an open-loop generator of random calls.
//!
//! Calls start at a target rate, whether or not earlier calls have completed. Most are plain puts, deletes and gets of
//! the *registers* `k0`, `k1` and so on, which the [`History`] records for `lincheck`. The others are the jobs of the
//! [`mix`], which use commands, TTLs and locks on other keys, and scan them all. The subscribers of [`watch`] run
//! beside them, and so do the transactions and the jobs of the [`eventual`] workload.

pub mod client;
mod commands;
pub(crate) mod counters;
pub mod eventual;
pub mod history;
mod lock;
pub mod mix;
pub mod overload;
pub mod processes;
mod scan;
pub mod snapshot;
pub mod stale_read_probe;
mod stale_reads;
pub(crate) mod transactions;
mod ttl;
pub mod watch;

pub use transactions::contended;

use crate::plan::{Feature, Features, Options};
use crate::workload::client::{Client, value};
use crate::workload::history::History;
use crate::workload::mix::Job;
use crate::workload::watch::WatchPlan;
use crate::world::cluster::KEYSPACE;
use crate::world::executor::TaskGroup;
use crate::world::net::EventSink;
use crate::world::rng::SimRng;
use bytes::Bytes;
use lincheck::Kind;
use ringkv_session::{Command, Completion, ReadLevel};
use std::cell::Cell;
use std::rc::Rc;

const SECOND_NS: u64 = 1_000_000_000;
/// Maximum calls in flight across all clients. Further calls are skipped, so that they do not pile up while the cluster
/// is unavailable.
const IN_FLIGHT_MAX: u64 = 256;
/// The percentage of the jobs that go to the mix instead of the registers.
const MIX_PERCENT: u64 = 35;
/// The lowest rate that a seed draws, in operations per virtual second.
const OPS_PER_S_MIN: u64 = 65;
/// The rate on registers in a run with eventual keyspaces. Commands double it.
const OPS_PER_S_BESIDE_EVENTUAL: u64 = 15;
/// The timeout of a call with a large value, in milliseconds.
const LARGE_TIMEOUT_MS: u64 = 10_000;

/// The workload parameters of a run.
#[derive(Clone, Debug)]
pub struct Workload {
    /// Target rate of operations per virtual second across all clients.
    pub ops_per_s: u64,
    /// Number of clients, each with its own session.
    pub clients: usize,
    /// Number of distinct keys.
    pub keys: u64,
    /// Whether half of the single-key calls go to one hot key.
    pub hot_key: bool,
    /// Whether all reads use ReadIndex. Leases are unsafe when clocks may exceed their drift bound.
    pub no_lease: bool,
    /// The percentage of the jobs that go to the [`mix`].
    pub mix_percent: u64,
    /// Whether a put of 0.25 to 16 MiB starts about every 5 s.
    pub large_values: bool,
    /// Sets of call timeouts in milliseconds. Client `n` picks each call's timeout from set `n % len`.
    pub timeouts_ms: Vec<[u64; 4]>,
    /// Whether the clients take read [`snapshot`]s.
    pub has_snapshots: bool,
    /// Whether the clients also run transactions.
    pub has_transactions: bool,
    /// Whether those include the [`contended`] closures.
    pub is_contended: bool,
    /// The watches.
    pub watch: WatchPlan,
}

impl Workload {
    /// Draws a random workload, applying the overrides in `options`.
    pub fn new(rng: &SimRng, options: &Options, features: &Features) -> Workload {
        let is_plain = !features.contains(&Feature::Commands);
        let normal = [500, 2_000, 2_000, 10_000];
        let kinds = [normal, normal, [3_000, 5_000, 10_000, 30_000], [50, 100, 200, 400]];
        let rate = *rng.pick(&[OPS_PER_S_MIN, 70, 80, 80, 100, 100, 150, 250]);
        // An operation of the mix costs several times the CPU of a plain one, so lower rates keep a seed's cost.
        let rate = if is_plain { rate } else { OPS_PER_S_MIN + (rate - OPS_PER_S_MIN) / 4 };
        let beside_eventual = if is_plain { OPS_PER_S_BESIDE_EVENTUAL } else { 2 * OPS_PER_S_BESIDE_EVENTUAL };
        let rate = if features.contains(&Feature::Eventual) { beside_eventual } else { rate };
        Workload {
            ops_per_s: options.ops_per_s.unwrap_or(rate),
            clients: (rng.between(1, 4) as usize).min(options.clients.unwrap_or(usize::MAX)),
            keys: *rng.pick(&[2, 8, 8, 40, 40, 1_000]),
            hot_key: rng.ratio(1, 4),
            no_lease: false,
            mix_percent: if is_plain { 0 } else { MIX_PERCENT },
            has_snapshots: features.contains(&Feature::Snapshots),
            has_transactions: features.contains(&Feature::Transactions),
            is_contended: features.contains(&Feature::Contention),
            large_values: features.contains(&Feature::SlowLinks),
            timeouts_ms: (0..4).map(|_| *rng.pick(&kinds)).collect(),
            // Only the meta group can set a retention.
            watch: if is_plain || options.static_map { WatchPlan::default() } else { WatchPlan::new(rng) },
        }
    }

    fn random_key(&self, rng: &SimRng) -> u64 {
        if self.hot_key && rng.ratio(1, 2) { 0 } else { rng.below(self.keys) }
    }

    fn random_keys(&self, rng: &SimRng) -> Vec<String> {
        let first = rng.below(self.keys);
        (0..rng.between(1, 5).min(self.keys)).map(|n| format!("k{}", (first + n) % self.keys)).collect()
    }
}

/// Issues calls through one client and records them in the history.
#[derive(Clone)]
pub struct Caller {
    /// The client that executes the calls.
    pub client: Client,
    /// The client's number in the history.
    pub number: u64,
    /// The history that records the calls.
    pub history: Rc<History>,
}

impl Caller {
    /// Returns the tasks of the client's process.
    pub fn group(&self) -> TaskGroup {
        self.client.host().group()
    }

    /// Puts a unique value with `bytes` bytes of padding. Returns whether the write was acknowledged.
    pub async fn put(&self, key: &str, bytes: usize, timeout_ms: u64) -> bool {
        let name = self.history.unique_name(self.number);
        let value = value(&name, bytes);
        let op_index = self.history.begin(self.number, key, Kind::Put, Some(name));
        let command = Command::Put { keyspace: KEYSPACE, key: Bytes::copy_from_slice(key.as_bytes()), value };
        let Completion::Write(result) = self.client.call(command, timeout_ms, None).await else {
            unreachable!("a put must complete with a write result")
        };
        self.history.end_write(op_index, result)
    }

    /// Deletes a key. Returns whether the write was acknowledged.
    pub async fn delete(&self, key: &str, timeout_ms: u64) -> bool {
        let op_index = self.history.begin(self.number, key, Kind::Delete, None);
        let command = Command::Delete { keyspace: KEYSPACE, key: Bytes::copy_from_slice(key.as_bytes()) };
        let Completion::Write(result) = self.client.call(command, timeout_ms, None).await else {
            unreachable!("a delete must complete with a write result")
        };
        self.history.end_write(op_index, result)
    }

    /// Reads a key. Returns whether the read succeeded.
    pub async fn get(&self, key: &str, timeout_ms: u64, level: ReadLevel) -> bool {
        let op_index = self.history.begin(self.number, key, Kind::Get, None);
        let command = Command::Get { keyspace: KEYSPACE, key: Bytes::copy_from_slice(key.as_bytes()) };
        let Completion::Get(result) = self.client.call(command, timeout_ms, Some(level)).await else {
            unreachable!("a get must complete with a read result")
        };
        self.history.end_read(op_index, result)
    }

    /// Puts a unique value under each of `keys`, which must be distinct.
    pub async fn put_many(&self, keys: &[String], timeout_ms: u64) {
        let mut pairs = Vec::new();
        let mut op_index = Vec::new();
        for key in keys {
            let name = self.history.unique_name(self.number);
            pairs.push((Bytes::copy_from_slice(key.as_bytes()), value(&name, 10)));
            op_index.push(self.history.begin(self.number, key, Kind::Put, Some(name)));
        }
        let command = Command::PutMany { keyspace: KEYSPACE, pairs };
        let Completion::WriteMany(results) = self.client.call(command, timeout_ms, None).await else {
            unreachable!("a batch put must complete with write results")
        };
        for (op_index, result) in op_index.into_iter().zip(results) {
            self.history.end_write(op_index, result);
        }
    }

    /// Reads `keys`, which must be distinct. Returns whether each read succeeded.
    pub async fn get_many(&self, keys: &[String], timeout_ms: u64, level: ReadLevel) -> Vec<bool> {
        let op_index: Vec<usize> =
            keys.iter().map(|key| self.history.begin(self.number, key, Kind::Get, None)).collect();
        let keys = keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
        let command = Command::GetMany { keyspace: KEYSPACE, keys };
        let Completion::GetMany(results) = self.client.call(command, timeout_ms, Some(level)).await else {
            unreachable!("a batch get must complete with read results")
        };
        op_index.into_iter().zip(results).map(|(op_index, result)| self.history.end_read(op_index, result)).collect()
    }

    /// Starts random calls at this client's share of the target rate until the virtual time `until_ns`. The calls run
    /// concurrently.
    pub async fn run_workload(self, rng: SimRng, workload: Rc<Workload>, until_ns: u64) {
        let host = self.client.host().clone();
        let exec = host.exec().clone();
        let clients = workload.clients as u64;
        // A call on registers averages 1.2 operations, because 10% of the calls are batches of one to five keys.
        let operations_per_10k = 120 * (100 - workload.mix_percent) + mix::operations_per_100() * workload.mix_percent;
        let gap_ns = SECOND_NS * clients * operations_per_10k / (workload.ops_per_s * 10_000).max(1);
        let timeouts_ms = workload.timeouts_ms[(self.number % workload.timeouts_ms.len() as u64) as usize];
        let in_flight = Rc::new(Cell::new(0));
        let mut due_ns = exec.now_ns() + rng.between(0, gap_ns);
        loop {
            exec.sleep_until(due_ns).await;
            if exec.now_ns() >= until_ns {
                return;
            }
            // Occasionally start a burst of calls. A longer pause follows it, which preserves the average rate.
            let calls = if rng.ratio(1, 16) { rng.between(2, 8) } else { 1 };
            due_ns += (0..calls).map(|_| rng.between(0, 2 * gap_ns)).sum::<u64>();
            for _ in 0..calls {
                if in_flight.get() * clients < IN_FLIGHT_MAX {
                    in_flight.set(in_flight.get() + 1);
                    let caller = self.clone();
                    let workload = workload.clone();
                    let in_flight = in_flight.clone();
                    let call_rng = rng.fork();
                    let timeout_ms = *rng.pick(&timeouts_ms);
                    exec.spawn(host.group(), async move {
                        if workload.mix_percent > 0 && call_rng.ratio(workload.mix_percent, 100) {
                            Job { caller, rng: call_rng, workload, timeout_ms }.play().await;
                        } else {
                            caller.random_call(&call_rng, &workload, timeout_ms).await;
                        }
                        in_flight.set(in_flight.get() - 1);
                    });
                }
            }
        }
    }

    async fn random_call(&self, rng: &SimRng, workload: &Workload, timeout_ms: u64) {
        let lease = if workload.no_lease { ReadLevel::ReadIndex } else { ReadLevel::Linearizable };
        let key = format!("k{}", workload.random_key(rng));
        if workload.large_values && rng.ratio(1, 4 * workload.ops_per_s.max(1)) {
            return self.put_large(rng, &key, lease).await;
        }
        match rng.below(20) {
            0..=7 => drop(self.put(&key, random_value_bytes(rng), timeout_ms).await),
            8..=9 => drop(self.delete(&key, timeout_ms).await),
            10..=15 => drop(self.get(&key, timeout_ms, lease).await),
            16..=17 => drop(self.get(&key, timeout_ms, ReadLevel::ReadIndex).await),
            18 => self.put_many(&workload.random_keys(rng), timeout_ms).await,
            _ => drop(self.get_many(&workload.random_keys(rng), timeout_ms, lease).await),
        }
    }

    /// Puts a large value and reads it back. Half of these values go to a key that no small value overwrites, so that
    /// they also reach tables and snapshots.
    async fn put_large(&self, rng: &SimRng, key: &str, level: ReadLevel) {
        let key = if rng.ratio(1, 2) { key } else { "large" };
        let kib = if rng.ratio(1, 16) { 16_383 } else { *rng.pick(&[256, 1_000, 1_100, 1_100, 2_000, 4_096]) };
        self.put(key, kib << 10, LARGE_TIMEOUT_MS).await;
        self.get(key, LARGE_TIMEOUT_MS, level).await;
    }
}

fn random_value_bytes(rng: &SimRng) -> usize {
    let max = *rng.pick(&[16, 16, 16, 16, 100, 100, 100, 1_000, 4_000]);
    let max = if rng.ratio(1, 100) { 30_000 } else { max };
    let max = if rng.ratio(1, 2_000) { 600_000 } else { max };
    rng.between(0, max) as usize
}
