//! Load runs: a cluster without faults whose stores and clients have [modelled cores](crate::world::cpu).
//!
//! A run shows how well the production code batches on more cores than the machine has. Its counts are real, and its
//! times follow from the costs below. Those are a fit to real processes; see `docs/project/benchmarking.md`.

use crate::plan::{Options, Plan};
use crate::report::counters;
use crate::workload::client::Client;
use crate::world::cluster::{Cluster, KEYSPACE, StoreRunner, production_runner};
use crate::world::cpu::{Core, Cpu};
use crate::world::executor::Executor;
use crate::world::net::{EventSink, LinkQuality};
use crate::world::rng::{SimRng, Stream};
use bytes::Bytes;
use ringkv_session::{Command, Completion, SessionConfig};
use ringkv_shard::config::StoreLimits;
use ringkv_wire::ids::{ClientId, NodeId};
use ringkv_wire::ring::shard_count::default_shard_bits;
use ringkv_wire::ring::topology::NodeInfo;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

const MS: u64 = 1_000_000;
/// The cost of each counted unit of a store's work, ns. The leader pays for a write and an entry on all replicas.
const STORE_COSTS_NS: [(&str, u64); 4] =
    [("reads", 1_300), ("writes", 3_500), ("write_entries", 38_000), ("wal_batches", 110_000)];
const CLIENT_GET_NS: u64 = 1_200;
const CLIENT_PUT_NS: u64 = 4_000;
const KEYS: u64 = 300_000;
const VALUE: [u8; 100] = [b'v'; 100];
/// The time for the first elections, and for the return of the leaders to their preferred stores.
const START_MS: u64 = 4_000;
const TIMEOUT_MS: u64 = 5_000;

/// The way in which calls start.
#[derive(Clone, Copy, Debug)]
pub enum Arrivals {
    /// This many callers, of which each starts a call when its previous one has ended.
    Callers(usize),
    /// This many calls per second, as a Poisson process.
    Rate(u64),
}

/// The cluster and the load of one run.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The number of nodes. Each shard has up to 3 replicas.
    pub nodes: usize,
    /// The number of stores on each node.
    pub stores: usize,
    /// Whether all stores of the cluster share one core. Otherwise each has its own.
    pub shares_core: bool,
    /// The round trip between any two machines.
    pub round_trip_us: u64,
    /// The number of clients, each with its own core.
    pub clients: usize,
    /// The calls of all clients together.
    pub arrivals: Arrivals,
    /// The share of the calls that are gets. The others put 100 bytes.
    pub reads_percent: u64,
    /// The time that is measured. A warm-up of the same length precedes it.
    pub duration_ms: u64,
}

/// The median and the 99th percentile of one kind of call.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    /// The median.
    pub p50_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
}

impl Latency {
    fn of(mut samples_ns: Vec<u64>) -> Option<Latency> {
        samples_ns.sort_unstable();
        let percentile = |percent: usize| Some(*samples_ns.get(samples_ns.len() * percent / 100)? as f64 / 1e6);
        Some(Latency { p50_ms: percentile(50)?, p99_ms: percentile(99)? })
    }
}

/// The results of one run. A ratio whose divisor is 0 is not finite.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// The calls that have succeeded.
    pub calls_per_s: f64,
    /// The number of calls that have failed, also in the warm-up.
    pub failed_calls: u64,
    /// The modelled CPU time of all stores.
    pub server_us_per_call: f64,
    /// The modelled CPU time of all clients.
    pub client_us_per_call: f64,
    /// The calls per send of a client.
    pub calls_per_message: f64,
    /// The puts per Raft entry.
    pub puts_per_entry: f64,
    /// The WAL syncs of all replicas per put.
    pub syncs_per_put: f64,
    /// The latency of the gets, if there were any.
    pub gets: Option<Latency>,
    /// The latency of the puts, if there were any.
    pub puts: Option<Latency>,
}

/// The results of the calls that have ended.
#[derive(Default)]
struct Samples {
    gets_ns: RefCell<Vec<u64>>,
    puts_ns: RefCell<Vec<u64>>,
    failed: Cell<u64>,
}

/// One client, with the source of its calls.
struct Generator {
    client: Client,
    rng: SimRng,
    reads_percent: u64,
    /// The cost of the calls so far, which the client's [`Cpu`] reads.
    work_ns: Rc<Cell<u64>>,
    samples: Rc<Samples>,
}

impl Generator {
    async fn call(&self) {
        let exec = self.client.host().exec();
        let key = Bytes::from(format!("key{}", self.rng.below(KEYS)));
        let is_get = self.rng.ratio(self.reads_percent, 100);
        let command = match is_get {
            true => Command::Get { keyspace: KEYSPACE, key },
            false => Command::Put { keyspace: KEYSPACE, key, value: Bytes::from_static(&VALUE) },
        };
        self.work_ns.update(|work_ns| work_ns + if is_get { CLIENT_GET_NS } else { CLIENT_PUT_NS });
        let start_ns = exec.now_ns();
        match self.client.call(command, TIMEOUT_MS, None).await {
            Completion::Get(Ok(_)) => self.samples.gets_ns.borrow_mut().push(exec.now_ns() - start_ns),
            Completion::Write(Ok(_)) => self.samples.puts_ns.borrow_mut().push(exec.now_ns() - start_ns),
            _ => self.samples.failed.update(|failed| failed + 1),
        }
    }

    async fn call_in_a_loop(self: Rc<Generator>) {
        loop {
            self.call().await;
        }
    }

    async fn call_at_random(self: Rc<Generator>, mean_gap_ns: f64) {
        let host = self.client.host();
        loop {
            let uniform = self.rng.between(1, 1 << 32) as f64 / (1u64 << 32) as f64;
            host.exec().sleep((-uniform.ln() * mean_gap_ns) as u64).await;
            let generator = self.clone();
            host.exec().spawn(host.group(), async move { generator.call().await });
        }
    }
}

/// The counters of a run at one time.
struct Totals {
    server_ns: u64,
    client_ns: u64,
    messages: u64,
    entries: u64,
    syncs: u64,
}

impl Load {
    fn plan(&self) -> Plan {
        let address = || "node:7400".parse().expect("the address is valid");
        let nodes =
            Vec::from_iter((1..=self.nodes).map(|n| NodeInfo::new(NodeId(n as u32), address(), self.stores as u16)));
        let replicas = self.nodes.min(3) as u8;
        let options = Options { nodes: Some(self.nodes), stores: Some(self.stores), ..Options::only([]) };
        let one_way_ns = 500 * self.round_trip_us;
        Plan {
            replicas,
            shard_bits: default_shard_bits(&nodes, replicas),
            lan: LinkQuality { delay_ns: (one_way_ns, one_way_ns), stalls_per_10k: 0, ..LinkQuality::LAN },
            // The simulated disks keep each preallocated segment in memory.
            limits: StoreLimits { segment_bytes: 4 << 20, ..StoreLimits::default() },
            drift_ppm: 0,
            ..Plan::new(0, &options)
        }
    }

    /// Returns a runner that gives each store a core, and adds its account to `accounts`.
    fn runner(&self, accounts: Rc<RefCell<Vec<Rc<Cpu>>>>) -> StoreRunner {
        let shared_core = self.shares_core.then(Rc::<Core>::default);
        Rc::new(move |host, config, handle| {
            let counted = handle.clone();
            let cpu = Cpu::new(shared_core.clone().unwrap_or_default(), move || {
                let counts = counted.counters();
                STORE_COSTS_NS.iter().map(|(name, cost_ns)| cost_ns * counters::get(&counts, name)).sum()
            });
            accounts.borrow_mut().push(cpu.clone());
            host.set_cpu(cpu);
            production_runner()(host, config, handle)
        })
    }

    /// Starts client number `n` with its share of the calls, and returns its account.
    fn start_client(&self, cluster: &Cluster, n: usize, samples: Rc<Samples>) -> Rc<Cpu> {
        let exec = &cluster.exec;
        let group = exec.new_group();
        let host = cluster.tool_host(cluster.net.add_machine(), group);
        let work_ns = Rc::new(Cell::new(0));
        let counted_ns = work_ns.clone();
        let cpu = Cpu::new(Rc::default(), move || counted_ns.get());
        host.set_cpu(cpu.clone());
        let config = SessionConfig::new(cluster.seeds(), ClientId((n as u128 + 1).to_le_bytes()));
        let client = Client::with_config(host, config);
        let rng = SimRng::new(0, Stream::Client, n as u64);
        let generator = Rc::new(Generator { client, rng, reads_percent: self.reads_percent, work_ns, samples });
        match self.arrivals {
            Arrivals::Callers(callers) => {
                for _ in (n..callers).step_by(self.clients) {
                    exec.spawn(group, generator.clone().call_in_a_loop());
                }
            }
            Arrivals::Rate(per_s) => {
                exec.spawn(group, generator.call_at_random(1e9 * self.clients as f64 / per_s as f64))
            }
        }
        cpu
    }

    /// Runs the load. The result depends only on `self`.
    ///
    /// # Panics
    /// Panics if `nodes`, `stores` or `clients` is 0.
    pub fn run(&self) -> Report {
        assert!(self.nodes > 0 && self.stores > 0 && self.clients > 0, "a run needs stores and clients");
        let stores = Rc::default();
        let cluster = Cluster::new(Executor::new(0), self.plan(), self.runner(Rc::clone(&stores)));
        cluster.end_observation();
        (0..self.nodes).for_each(|n| cluster.start(n));
        run_for(&cluster, START_MS);
        let samples = Rc::new(Samples::default());
        let clients = Vec::from_iter((0..self.clients).map(|n| self.start_client(&cluster, n, samples.clone())));
        let totals = || Totals {
            server_ns: stores.borrow().iter().map(|cpu| cpu.used_ns()).sum(),
            client_ns: clients.iter().map(|cpu| cpu.used_ns()).sum(),
            messages: clients.iter().map(|cpu| cpu.sends()).sum(),
            entries: cluster.running_counter("write_entries"),
            syncs: cluster.running_counter("wal_batches"),
        };
        run_for(&cluster, self.duration_ms);
        samples.gets_ns.take();
        samples.puts_ns.take();
        let before = totals();
        run_for(&cluster, self.duration_ms);
        let after = totals();
        let gets_ns = samples.gets_ns.take();
        let puts_ns = samples.puts_ns.take();
        cluster.clear();
        let puts = puts_ns.len() as f64;
        let calls = gets_ns.len() as f64 + puts;
        Report {
            calls_per_s: 1e3 * calls / self.duration_ms as f64,
            failed_calls: samples.failed.get(),
            server_us_per_call: (after.server_ns - before.server_ns) as f64 / 1e3 / calls,
            client_us_per_call: (after.client_ns - before.client_ns) as f64 / 1e3 / calls,
            calls_per_message: calls / (after.messages - before.messages) as f64,
            puts_per_entry: puts / (after.entries - before.entries) as f64,
            syncs_per_put: (after.syncs - before.syncs) as f64 / puts,
            gets: Latency::of(gets_ns),
            puts: Latency::of(puts_ns),
        }
    }
}

fn run_for(cluster: &Cluster, ms: u64) {
    let until_ns = cluster.exec.now_ns() + ms * MS;
    loop {
        cluster.exec.run_ready();
        cluster.net.transmit_all();
        if !cluster.exec.advance(until_ns) {
            return;
        }
    }
}
