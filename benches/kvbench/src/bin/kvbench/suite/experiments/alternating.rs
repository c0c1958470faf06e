//! Experiments that compare variants. The variants alternate, so that a change of the machine's speed affects all.

use kvbench::report::figures::{Figure, Goal};
use kvbench::{LoadMode, PhaseKind, Workload, process_cpu};

use super::title;
use crate::suite::Suite;
use crate::suite::load::{self, IDLE_WAIT, Route, WARMUP_SHARE};
use crate::suite::plan::{Dataset, GET, Group, Load, System};
use crate::suite::servers::{Servers, Setup};

/// The trials of each variant, and the same with `--quick`.
const ROUNDS: u64 = 9;
const QUICK_ROUNDS: u64 = 2;
const GET_AND_PUT: [Load; 2] = [GET, Load { kind: PhaseKind::Put, ..GET }];
/// The share of the plaintext rate that TLS should keep.
const TLS_RATE_GOAL: Goal = Goal::AtLeast(0.7);
/// The multiple of etcd's rate that transfers should reach.
const TRANSFER_RATE_GOAL: Goal = Goal::AtLeast(10.0);
const SCAN_PAGE_ROWS: usize = 100;
const SCAN_PAGES_PER_S: f64 = 100.0;

/// One column of a comparison.
#[derive(Clone, Copy)]
struct Variant<'a> {
    name: &'a str,
    servers: &'a Servers,
    route: Route<'a>,
    load: Load,
    /// Whether another client scans during the measurement.
    has_scans: bool,
}

impl<'a> Variant<'a> {
    fn new(name: &'a str, servers: &'a Servers, load: Load) -> Variant<'a> {
        Variant { name, servers, route: Route::Usual, load, has_scans: false }
    }
}

impl Suite<'_> {
    pub(super) async fn compare_programs(&mut self, dataset: Dataset) -> anyhow::Result<()> {
        let own = self.start_and_load(Setup::Usual(System::Ringkv), dataset).await?;
        let baseline = self.start_and_load(Setup::Baseline, dataset).await?;
        for load in GET_AND_PUT {
            let variants = [Variant::new("kvnode", &own, load), Variant::new("baseline", &baseline, load)];
            self.alternate(Group::Cpu, dataset, &variants).await?;
        }
        Ok(())
    }

    pub(super) async fn compare_tls(&mut self, dataset: Dataset) -> anyhow::Result<()> {
        let secured = self.start_and_load(Setup::Secured, dataset).await?;
        let plain = self.start_and_load(Setup::Usual(System::Ringkv), dataset).await?;
        for kind in [PhaseKind::Get, PhaseKind::Load, PhaseKind::Put] {
            let load = Load { kind, callers: 64, ..GET };
            let variants = [Variant::new("TLS", &secured, load), Variant::new("plaintext", &plain, load)];
            self.alternate(Group::Tls, dataset, &variants).await?;
        }
        Ok(())
    }

    pub(super) async fn compare_commands(&mut self, dataset: Dataset) -> anyhow::Result<()> {
        let servers = self.start_and_load(Setup::Usual(System::Ringkv), dataset).await?;
        let [get, put, cas] = [PhaseKind::Get, PhaseKind::Put, PhaseKind::Cas]
            .map(|kind| Variant::new(kind.name(), &servers, Load { kind, callers: 256, ..GET }));
        let beside_scans = Variant { name: "get beside scans", has_scans: true, ..get };
        self.alternate(Group::Commands, dataset, &[beside_scans, get]).await?;
        // The first compare-and-set of a key in each trial is a conflict, so the number of keys changes their share.
        for keys in [dataset.keys / 5, dataset.keys] {
            self.alternate(Group::Commands, Dataset { keys, ..dataset }, &[cas, put]).await?;
        }
        Ok(())
    }

    /// Without etcd, only ringkv is measured.
    pub(super) async fn compare_transfers(&mut self, dataset: Dataset) -> anyhow::Result<()> {
        let mut started = vec![("ringkv", Servers::start(self.machine, Setup::Usual(System::Ringkv), dataset).await?)];
        if self.results.measured_systems().contains(&System::Etcd) {
            started.push(("etcd", Servers::start(self.machine, Setup::Usual(System::Etcd), dataset).await?));
        }
        for (_, servers) in &mut started {
            load::open_accounts(self.machine, servers, dataset).await?;
        }
        let load = Load { kind: PhaseKind::Transfer { totals_percent: 0 }, callers: 256, ..GET };
        let variants: Vec<_> = started.iter().map(|(name, servers)| Variant::new(name, servers, load)).collect();
        self.alternate(Group::Transactions, dataset, &variants).await?;
        for (_, servers) in &started {
            load::check_total(self.machine, servers, dataset, &[]).await?;
        }
        Ok(())
    }

    pub(super) async fn compare_modes(&mut self, dataset: Dataset) -> anyhow::Result<()> {
        let servers = self.start_and_load(Setup::Usual(System::Ringkv), dataset).await?;
        load::fill_eventual(self.machine, &servers, dataset).await?;
        for load in GET_AND_PUT {
            let strong = Variant::new("strong", &servers, load);
            let eventual = Variant { name: "R = 1, W = 2", route: Route::Eventual { write_quorum: 2 }, ..strong };
            self.alternate(Group::Eventual, dataset, &[eventual, strong]).await?;
        }
        Ok(())
    }

    /// Without Valkey, only the cluster mode is measured.
    pub(super) async fn compare_proxies(&mut self, dataset: Dataset) -> anyhow::Result<()> {
        let mut setups: Vec<(_, _, &[&str])> = Vec::new();
        if self.results.measured_systems().contains(&System::Valkey) {
            setups.push(("ring mode", Setup::VolatileValkey(3), &[]));
            setups.push(("direct", Setup::VolatileValkey(1), &[]));
        }
        let cluster = Setup::Usual(System::Ringkv);
        setups.push(("cluster mode", cluster, &["--threads", "1"]));
        setups.push(("order per key", cluster, &["--threads", "1", "--pipeline-order", "per-key"]));
        let mut started = Vec::new();
        for (name, setup, flags) in setups {
            let mut servers = Servers::start(self.machine, setup, dataset).await?;
            let address = match servers.addresses.as_slice() {
                [only] => only.clone(),
                _ => servers.add_proxy(self.machine, flags).await?,
            };
            load::write_all(self.machine, &servers, Route::Pipeline(&address), dataset).await?;
            started.push((name, servers, address));
        }
        for load in GET_AND_PUT {
            for batch in [1, 16, 64] {
                let load = Load { batch, callers: 50, clients: 50, ..load };
                let variants = started.iter().map(|(name, servers, address)| Variant {
                    route: Route::Pipeline(address),
                    ..Variant::new(name, servers, load)
                });
                self.alternate(Group::Pipelines, dataset, &variants.collect::<Vec<_>>()).await?;
            }
        }
        Ok(())
    }

    /// Measures the variants alternately, and records one table. Each round begins with another variant.
    async fn alternate(&mut self, group: Group, dataset: Dataset, variants: &[Variant<'_>]) -> anyhow::Result<()> {
        let table = format!("{}: {}", title(group, dataset), variants[0].load);
        self.bar.set_message(table.clone());
        for round in 0..if self.results.quick { QUICK_ROUNDS } else { ROUNDS } {
            for variant in variants.iter().cycle().skip(round as usize).take(variants.len()) {
                for (row, value, unit) in self.run_trial(variant, dataset, round).await? {
                    let goal = match (group, row) {
                        (Group::Tls, "Rate") => Some(TLS_RATE_GOAL),
                        (Group::Transactions, "Rate") if variants.len() > 1 => Some(TRANSFER_RATE_GOAL),
                        _ => None,
                    };
                    self.results.figures.push(Figure { goal, ..Figure::new(&table, row, variant.name, value, unit) });
                }
            }
        }
        Ok(())
    }

    /// Warms up and measures one variant. Returns the name, the value and the unit of each quantity.
    async fn run_trial(
        &self,
        variant: &Variant<'_>,
        dataset: Dataset,
        round: u64,
    ) -> anyhow::Result<Vec<(&'static str, f64, &'static str)>> {
        let Variant { servers, route, load, has_scans, .. } = *variant;
        let seconds = self.results.seconds;
        let bench = load::connect(self.machine, servers, route, load.clients).await?;
        let scanner = if has_scans { Some(load::connect(self.machine, servers, route, 1).await?) } else { None };
        let scan = async {
            let Some(scanner) = &scanner else { return Ok(Default::default()) };
            let pages = Load { kind: PhaseKind::Scan, batch: SCAN_PAGE_ROWS, callers: 16, ..GET };
            let load_mode = LoadMode::Rate(SCAN_PAGES_PER_S * SCAN_PAGE_ROWS as f64);
            load::run(scanner, &Workload { load_mode, ..load::workload(dataset, pages, seconds, round) }).await
        };
        load::run(&bench, &load::workload(dataset, load, seconds * WARMUP_SHARE, 2 * round)).await?;

        let workload = load::workload(dataset, load, seconds, 2 * round + 1);
        let servers_before = servers.cpu_seconds()?;
        let own_before = process_cpu();
        let (report, scans) = tokio::try_join!(load::run(&bench, &workload), scan)?;
        let server_cpu_s = servers.cpu_seconds()? - servers_before;
        let own_cpu = process_cpu().saturating_sub(own_before + report.noise.meter_cpu + scans.noise.meter_cpu);
        bench.shutdown();
        // The next trial must not share its CPU with the compactions that this one has caused.
        servers.wait_until_idle(IDLE_WAIT).await?;

        let keys = report.keys as f64;
        let mut quantities = vec![
            ("Rate", report.keys_per_s, "keys/s"),
            ("p99", report.latency_us.p99 / 1e3, "ms"),
            ("Server CPU per key", server_cpu_s * 1e6 / keys, "µs"),
            ("Per CPU s of servers and load", keys / (server_cpu_s + own_cpu.as_secs_f64()), "keys"),
        ];
        if load.kind == PhaseKind::Cas {
            quantities.push(("Conflicts per call", report.conflicts as f64 / keys, ""));
        }
        Ok(quantities)
    }
}
