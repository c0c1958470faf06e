//! Measures how well calls share messages, Raft entries and WAL syncs as the number of stores per node grows.
//!
//! The client decides how many keys share a message, so each build of ringkv gets its load from its own kvbench.

use std::path::{Path, PathBuf};

use anyhow::Context;
use kvbench::report::figures::Figure;
use ringkv_admin::Admin;

use super::title;
use crate::suite::Suite;
use crate::suite::load::{self, CALL_TIMEOUT, IDLE_WAIT};
use crate::suite::plan::{Case, Dataset, GET, Group, Load, MIX, PUT, System};
use crate::suite::results::Sample;
use crate::suite::servers::{Servers, Setup};

const STORES: [u16; 3] = [1, 4, 16];
const CALLERS: [usize; 3] = [1, 64, 1_024];
/// Reads come first, because writes change the data's layout.
const LOADS: [Load; 3] = [GET, MIX, PUT];

/// The subject of one table, and of one panel of a chart.
#[derive(Clone, Copy)]
pub struct Quantity {
    pub name: &'static str,
    unit: &'static str,
}

impl Quantity {
    /// Returns the title of the quantity's table.
    pub fn table(self, dataset: Dataset) -> String {
        format!("{}: {}", title(Group::Stores, dataset), self.name)
    }
}

const RATE: Quantity = Quantity { name: "calls per second", unit: "calls/s" };
const P50: Quantity = Quantity { name: "p50 in ms", unit: "ms" };
const P99: Quantity = Quantity { name: "p99 in ms", unit: "ms" };
const SERVER_CPU: Quantity = Quantity { name: "server CPU µs per key", unit: "µs" };
const CLIENT_CPU: Quantity = Quantity { name: "client CPU µs per key", unit: "µs" };
const KEYS_PER_MESSAGE: Quantity = Quantity { name: "keys per client message", unit: "keys" };
const PUTS_PER_ENTRY: Quantity = Quantity { name: "puts per Raft entry", unit: "puts" };
const SYNCS_PER_PUT: Quantity = Quantity { name: "WAL syncs per put, on all nodes", unit: "syncs" };

/// The subject and the panels of each chart.
pub const CHARTS: [(&str, &[Quantity]); 3] = [
    ("rate and latency", &[RATE, P50, P99]),
    ("CPU time", &[SERVER_CPU, CLIENT_CPU]),
    ("batching", &[KEYS_PER_MESSAGE, PUTS_PER_ENTRY, SYNCS_PER_PUT]),
];

/// One column of the tables.
struct Side {
    name: &'static str,
    servers: Servers,
    /// The kvbench that makes the calls to ringkv. This process makes those to Valkey.
    client: Option<PathBuf>,
}

/// The counters of a cluster, summed over its stores.
#[derive(Default)]
struct Counts {
    stores: f64,
    messages: f64,
    gets: f64,
    puts: f64,
    entries: f64,
    syncs: f64,
}

impl Counts {
    /// Asks each store for its status, because `/metrics` counts neither messages nor entries.
    async fn fetch(admin: &Admin) -> anyhow::Result<Counts> {
        let stores = admin.map.nodes.iter().flat_map(|node| node.store_ids()).collect();
        let mut sums = Counts::default();
        for (store, reply) in admin.statuses(&admin.map, stores).await {
            let status = reply.with_context(|| format!("{store} has not reported its status"))?;
            let counter = |name: &str| {
                let count = status.counters.get(name).with_context(|| format!("{store} has no counter {name}"))?;
                anyhow::Ok(*count as f64)
            };
            sums.stores += 1.0;
            sums.messages += counter("requests")?;
            sums.gets += counter("reads")?;
            sums.puts += counter("writes")?;
            sums.entries += counter("write_entries")?;
            sums.syncs += counter("wal_syncs")?;
        }
        Ok(sums)
    }
}

impl Suite<'_> {
    /// Without Valkey or `--baseline-kvnode`, the tables lack that column.
    pub(super) async fn compare_stores(&mut self, dataset: Dataset) -> anyhow::Result<()> {
        let loads = LOADS.map(|load| CALLERS.map(|callers| Load { callers, ..load })).concat();
        self.bar.inc_length((STORES.len() * loads.len()) as u64);
        for stores in STORES {
            let with_stores = Dataset { stores: Some(stores), ..dataset };
            let label = ringkv_admin::text::count(stores.into(), "store");
            let mut sides = self.start_sides(with_stores).await.with_context(|| label.clone())?;
            for (at, &load) in loads.iter().enumerate() {
                let row = format!("{label}: {load}");
                self.begin_step(row.clone());
                let case = Case { dataset: with_stores, load };
                for run in 0..self.results.runs {
                    let seed = (at as u64) << 8 | u64::from(run);
                    for Side { name, servers, client } in &mut sides {
                        let measured = match client {
                            Some(program) => self.measure_build(program, servers, &case, seed).await,
                            None => self.measure(servers, &case, seed).await.map(|sample| times(&sample)),
                        };
                        let values = servers.check_running().and(measured).with_context(|| format!("{name}, {row}"))?;
                        for (quantity, value) in values {
                            let table = quantity.table(dataset);
                            self.results.figures.push(Figure::new(&table, &row, name, value, quantity.unit));
                        }
                    }
                }
            }
        }
        Ok(())
    }

    async fn start_sides(&self, dataset: Dataset) -> anyhow::Result<Vec<Side>> {
        let own_client = std::env::current_exe().context("cannot locate kvbench")?;
        let servers = self.start_and_load(Setup::Usual(System::Ringkv), dataset).await?;
        let mut sides = vec![Side { name: "ringkv", servers, client: Some(own_client) }];
        if let Some(kvnode) = &self.machine.baseline_kvnode {
            let servers = self.start_and_load(Setup::Baseline, dataset).await?;
            sides.push(Side { name: "baseline", servers, client: Some(kvnode.with_file_name("kvbench")) });
        }
        if self.results.measured_systems().contains(&System::ValkeyGroups) {
            let servers = self.start_and_load(Setup::Usual(System::ValkeyGroups), dataset).await?;
            sides.push(Side { name: "Valkey, 1 group per store", servers, client: None });
        }
        for side in &sides {
            side.servers.wait_until_idle(IDLE_WAIT).await?;
        }
        Ok(sides)
    }

    /// Measures `case` on ringkv, with the calls of the kvbench `program`.
    async fn measure_build(
        &self,
        program: &Path,
        servers: &Servers,
        case: &Case,
        seed: u64,
    ) -> anyhow::Result<Vec<(Quantity, f64)>> {
        let admin = Admin::builder().seeds(&servers.addresses).timeout(CALL_TIMEOUT).connect().await?;
        // A request for the status causes work itself, so the CPU time is read between the two requests.
        let before = Counts::fetch(&admin).await?;
        let cpu_before_s = servers.cpu_seconds()?;
        let report = load::run_program(self.machine, program, servers, case, self.results.seconds, seed).await?;
        if case.load.kind.writes() {
            // The cost of a write includes lagging replicas and compactions.
            servers.wait_until_idle(IDLE_WAIT).await?;
        }
        let cpu_s = servers.cpu_seconds()? - cpu_before_s;
        let after = Counts::fetch(&admin).await?;

        // The readings include the program's warm-up, so the keys are those that the stores have counted.
        let puts = after.puts - before.puts;
        let keys = after.gets - before.gets + puts;
        // Each store has also counted one request for its status.
        let messages = after.messages - before.messages - after.stores;
        let mut values = times(&Sample { keys_per_cpu_s: keys / cpu_s, ..Sample::new(&report, cpu_s, None) });
        values.push((KEYS_PER_MESSAGE, keys / messages));
        if case.load.kind.writes() {
            values.push((PUTS_PER_ENTRY, puts / (after.entries - before.entries)));
            values.push((SYNCS_PER_PUT, (after.syncs - before.syncs) / puts));
        }
        Ok(values)
    }
}

/// Returns the quantities that every system has. Each call of this group has one key.
fn times(sample: &Sample) -> Vec<(Quantity, f64)> {
    let mut values = vec![
        (RATE, sample.keys_per_s),
        (P50, sample.p50_us / 1e3),
        (P99, sample.p99_us / 1e3),
        (SERVER_CPU, 1e6 / sample.keys_per_cpu_s),
    ];
    values.extend(sample.client_cpu_us.map(|cpu_us| (CLIENT_CPU, cpu_us)));
    values
}
