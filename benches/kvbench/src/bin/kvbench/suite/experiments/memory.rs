//! Measures one node whose data is far larger than its memory, beside Kvrocks and the disk's own limit.
//!
//! Each server first overwrites as many keys as it has, so that its runs and compactions are those of a store in use.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use clap::ValueEnum;
use kvbench::report::figures::{Figure, Goal};
use kvbench::{Distribution, KEY_BYTES, Phase, PhaseKind, PhaseReport, Workload};
use ringkv_process::errln;
use ringkv_testbed::used_bytes;

use super::disk_usage::{Usage, run_fio};
use super::title;
use crate::suite::cgroup::MemoryCgroup;
use crate::suite::load::{self, IDLE_WAIT, Route, WARMUP_SHARE};
use crate::suite::plan::{Dataset, GET, Group, Load, MIX, PUT, System};
use crate::suite::process::run_to_end;
use crate::suite::servers::{Servers, Setup};
use crate::suite::{Suite, or_all};

const MEMORY_MIB: u32 = 256;
const CALLERS: usize = 256;
/// The offer at which the p99 is measured, in gets per second. Each system can serve it.
const FIXED_RATE: u32 = 2_000;
/// The bytes of values in one call of the load and of the overwrites.
const BATCH_BYTES: usize = 64 << 10;
/// The longest wait for the compactions that the overwrites have left.
const SETTLING: Duration = Duration::from_secs(120);
const FIO_FILE_BYTES_MAX: u64 = 1 << 30;
/// The interval at which the disk space is measured during the overwrites.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);
const GETS: &str = "gets";
const KVROCKS: &str = "Kvrocks";

/// The data of one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Data {
    /// Values of 100 B, 16 times the memory
    Small,
    /// Values of 1 KiB, 16 times the memory
    Medium,
    /// Values of 16 KiB, 16 times the memory
    Large,
    /// Values of 1 KiB that compress to about half, 16 times the memory
    Compressible,
    /// Values of 1 KiB, 64 times the memory
    Deep,
}

impl Data {
    pub fn dataset(self) -> Dataset {
        let (value_bytes, factor) = match self {
            Data::Small => (100, 16),
            Data::Medium | Data::Compressible => (1 << 10, 16),
            Data::Large => (16 << 10, 16),
            Data::Deep => (1 << 10, 64),
        };
        let keys = (factor * (u64::from(MEMORY_MIB) << 20) / (KEY_BYTES + value_bytes) as u64).next_multiple_of(1_000);
        Dataset { keys, value_bytes, memory_mib: Some(MEMORY_MIB), shards: None, stores: None }
    }
}

/// Returns the name, the calls and the choice of keys of each measured load. Reads come before writes.
fn loads() -> [(&'static str, Load, Distribution); 8] {
    let skewed = Distribution::Zipfian { theta: 0.99 };
    let gets = Load { callers: CALLERS, ..GET };
    let mix = Load { callers: CALLERS, ..MIX };
    [
        (GETS, gets, Distribution::Uniform),
        ("lone gets", Load { callers: 1, ..GET }, Distribution::Uniform),
        ("2,000 gets/s", Load { rate: Some(FIXED_RATE), ..gets }, Distribution::Uniform),
        ("skewed gets", gets, skewed),
        ("scans of 50 rows", Load { kind: PhaseKind::Scan, batch: 50, callers: 16, ..GET }, Distribution::Uniform),
        ("10:1 mix", mix, Distribution::Uniform),
        ("skewed 10:1 mix", mix, skewed),
        ("puts", Load { callers: CALLERS, ..PUT }, Distribution::Uniform),
    ]
}

/// One table, and the workload on which all of its loads are based.
struct Table {
    title: String,
    dataset: Dataset,
    is_compressible: bool,
    has_fio: bool,
}

impl Table {
    fn workload(&self, load: Load, seconds: f64, seed: u64) -> Workload {
        Workload { is_compressible: self.is_compressible, ..load::workload(self.dataset, load, seconds, seed) }
    }

    /// Returns batches that write `keys` keys, however long that takes.
    fn bulk_writes(&self, kind: PhaseKind, keys: u64, seed: u64) -> Workload {
        let load = Load { batch: (BATCH_BYTES / self.dataset.value_bytes).min(128), callers: 16, ..PUT };
        Workload { phases: vec![Phase { kind, keys, seconds: None }], ..self.workload(load, 0.0, seed) }
    }

    fn figure(&self, load: &str, quantity: &str, column: &str, (value, unit): (f64, &'static str)) -> Figure {
        let goal = match quantity {
            _ if load != GETS || !self.has_fio || self.dataset.value_bytes > 1 << 10 => None,
            "rate" => Some(Goal::AtLeast(0.7)),
            "CPU time" => Some(Goal::AtMost(2.0)),
            _ => None,
        };
        Figure { goal, ..Figure::new(&self.title, &format!("{load}: {quantity}"), column, value, unit) }
    }
}

impl Suite<'_> {
    pub(super) async fn measure_disk(&mut self) -> anyhow::Result<()> {
        let has_fio = run_to_end(Path::new("fio"), &["--version"]).await.is_ok();
        if !has_fio {
            self.bar.suspend(|| errln!("kvbench: skipping the disk's own limit: `fio` is not on PATH"));
        }
        for data in or_all(&self.args.data) {
            let dataset = data.dataset().scaled(self.results.quick);
            let is_compressible = data == Data::Compressible;
            let title = title(Group::Memory, dataset) + if is_compressible { ", compressible" } else { "" };
            self.measure_table(&Table { title, dataset, is_compressible, has_fio }).await?;
        }
        Ok(())
    }

    async fn measure_table(&mut self, table: &Table) -> anyhow::Result<()> {
        let mut setups = vec![("ringkv", Setup::OneNode { on_tmpfs: false })];
        setups.extend(self.machine.baseline_kvnode.is_some().then_some(("baseline", Setup::OneBaselineNode)));
        let mut cgroup = None;
        if self.results.measured_systems().contains(&System::Kvrocks) {
            match MemoryCgroup::create(MEMORY_MIB) {
                Ok(created) => cgroup = Some(created),
                Err(error) => self.bar.suspend(|| errln!("kvbench: skipping Kvrocks: {error:#}")),
            }
            setups.extend(cgroup.is_some().then_some((KVROCKS, Setup::OneKvrocks)));
        }
        self.bar.inc_length((setups.len() + loads().len()) as u64);
        let mut started = Vec::new();
        for (column, setup) in setups {
            self.begin_step(format!("{column}: loading and overwriting {}", table.dataset));
            let mut servers = Servers::start(self.machine, setup, table.dataset).await.context(column)?;
            if let Some(cgroup) = cgroup.as_ref().filter(|_| setup == Setup::OneKvrocks) {
                servers.processes().try_for_each(|process| cgroup.add(process.pid()))?;
            }
            let aged = self.load_and_overwrite(table, column, &servers).await;
            servers.check_running().and(aged).context(column)?;
            started.push((column, servers));
        }
        let seconds = 2.0 * self.results.seconds;
        for (row, (name, load, distribution)) in loads().into_iter().enumerate() {
            self.begin_step(name.to_owned());
            for run in 0..self.results.runs {
                let seed = (row as u64 + 1) << 8 | u64::from(run);
                let workload = |seconds, seed| Workload {
                    distribution: Some(distribution),
                    ..table.workload(load, seconds, seed)
                };
                // The Redis protocol has no scan in key order.
                let able = started.iter_mut().filter(|(column, _)| load.kind != PhaseKind::Scan || *column != KVROCKS);
                for (column, servers) in able {
                    let warm_up = workload(seconds * WARMUP_SHARE, 2 * seed);
                    let measured = self.run_counted(servers, &[warm_up, workload(seconds, 2 * seed + 1)]).await;
                    let (report, usage) = servers.check_running().and(measured).context(*column)?;
                    let quantities = quantities(load, &report, usage).into_iter();
                    let figures = quantities.map(|(quantity, value)| table.figure(name, quantity, column, value));
                    self.results.figures.extend(figures);
                }
                if name == GETS && table.has_fio {
                    let file_bytes = table.dataset.bytes().min(FIO_FILE_BYTES_MAX);
                    let (rate, cpu_us) = run_fio(self.machine, file_bytes, seconds).await?;
                    self.results.figures.push(table.figure(name, "rate", "fio", (rate, "keys/s")));
                    self.results.figures.push(table.figure(name, "CPU time", "fio", (cpu_us, "µs")));
                }
            }
        }
        Ok(())
    }

    /// Brings the servers to a steady state, and records the costs of the load and of the second half of the
    /// overwrites.
    async fn load_and_overwrite(&mut self, table: &Table, column: &str, servers: &Servers) -> anyhow::Result<()> {
        let Dataset { keys, value_bytes, .. } = table.dataset;
        let amplification = |usage: Usage| (usage.written_bytes / (KEY_BYTES + value_bytes) as f64, "");
        let space = |bytes: u64| (bytes as f64 / table.dataset.bytes() as f64, "");
        load::wait_until_serving(self.machine, servers, Route::Usual, value_bytes).await?;
        let empty = Usage::of(self.machine, servers)?;
        self.run_counted(servers, &[table.bulk_writes(PhaseKind::Load, keys, 0)]).await?;
        servers.wait_until_idle(SETTLING).await?;
        let loaded = amplification(Usage::of(self.machine, servers)?.per_key_since(empty, keys));
        self.results.figures.push(table.figure("load in key order", "write amplification", column, loaded));

        let halves = [1, 2].map(|seed| table.bulk_writes(PhaseKind::Put, keys / 2, seed));
        let mut peak_bytes = 0;
        let sampling = async {
            loop {
                peak_bytes = peak_bytes.max(used_bytes(servers.cluster.dir()));
                tokio::time::sleep(SPACE_INTERVAL).await;
            }
        };
        let (_, usage) = tokio::select! {
            counted = self.run_counted(servers, &halves) => counted?,
            never = sampling => never,
        };
        servers.wait_until_idle(SETTLING).await?;
        for (quantity, value) in [
            ("CPU time", (usage.cpu_us, "µs")),
            ("write amplification", amplification(usage)),
            ("peak space amplification", space(peak_bytes)),
            ("space amplification at rest", space(used_bytes(servers.cluster.dir()))),
        ] {
            self.results.figures.push(table.figure("overwrites in batches", quantity, column, value));
        }
        Ok(())
    }

    /// Runs `workloads` in turn, and returns the report of the last one with its usage per key.
    async fn run_counted(&self, servers: &Servers, workloads: &[Workload]) -> anyhow::Result<(PhaseReport, Usage)> {
        let bench = load::connect(self.machine, servers, Route::Usual, 1).await?;
        let mut last = (PhaseReport::default(), Usage::default());
        for workload in workloads {
            let before = Usage::of(self.machine, servers)?;
            let report = load::run(&bench, workload).await?;
            let usage = Usage::of(self.machine, servers)?.per_key_since(before, report.keys);
            last = (report, usage);
        }
        bench.shutdown();
        // The next system must have the CPU and the disk to itself.
        servers.wait_until_idle(IDLE_WAIT).await?;
        Ok(last)
    }
}

/// Returns the name, the value and the unit of each figure of a run.
fn quantities(load: Load, report: &PhaseReport, usage: Usage) -> Vec<(&'static str, (f64, &'static str))> {
    if load.rate.is_some() {
        return vec![("p99", (report.latency_us.p99 / 1e3, "ms"))];
    }
    let mut quantities = vec![("rate", (report.keys_per_s, "keys/s")), ("CPU time", (usage.cpu_us, "µs"))];
    if !load.kind.writes() {
        quantities.extend(usage.reads.map(|reads| ("disk reads", (reads, "per key"))));
        quantities.push(("bytes read", (usage.read_bytes / 1024.0, "KiB")));
    }
    quantities
}
