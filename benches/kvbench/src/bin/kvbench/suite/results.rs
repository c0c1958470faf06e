//! The measurements of a run. `--json` writes them as they are.

use kvbench::report::figures::{Figure, median};
use kvbench::{Latencies, PhaseReport};
use serde::Serialize;

use super::machine::Machine;
use super::plan::{Case, Row, System};

/// The figures of one case on one system.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Sample {
    pub keys_per_s: f64,
    /// Keys per second of CPU time, summed over all server processes. Infinite for the cluster of `--url`.
    pub keys_per_cpu_s: f64,
    /// The same for kvproxy alone, if the calls went through it.
    pub keys_per_proxy_cpu_s: Option<f64>,
    /// The CPU time of kvbench per key.
    pub client_cpu_us: Option<f64>,
    /// The share of the calls that were writes, from 0 to 1.
    pub write_share: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub read_p99_us: Option<f64>,
    pub write_p99_us: Option<f64>,
    /// The p99 of a write and sync of 4 KiB on the servers' disk, during the same run.
    pub disk_p99_us: Option<f64>,
    /// The share of the time in which the host paused this machine, if kvbench could tell.
    pub stalled_percent: Option<f64>,
}

impl Sample {
    pub fn new(report: &PhaseReport, server_cpu_s: f64, proxy_cpu_s: Option<f64>) -> Sample {
        let reads = report.read_latencies();
        let writes = &report.write_latencies;
        let p99 = |latencies: &Latencies| (latencies.count() > 0).then(|| latencies.quantile_us(0.99));
        Sample {
            keys_per_s: report.keys_per_s,
            keys_per_cpu_s: report.keys as f64 / (server_cpu_s + proxy_cpu_s.unwrap_or_default()),
            keys_per_proxy_cpu_s: proxy_cpu_s.map(|seconds| report.keys as f64 / seconds),
            client_cpu_us: report.client_cpu_us,
            write_share: report.write_share(),
            p50_us: report.latency_us.p50,
            p99_us: report.latency_us.p99,
            // Calls that an open loop never sent have no kind, and count as reads unless only writes were sent.
            read_p99_us: p99(&reads).filter(|_| report.calls > writes.count()),
            write_p99_us: p99(writes),
            disk_p99_us: report.noise.fdatasync_us.map(|syncs| syncs.p99),
            stalled_percent: report.noise.stalled_percent,
        }
    }

    /// Returns the median of each figure.
    pub fn median(runs: &[Sample]) -> Sample {
        let of = |figure: fn(&Sample) -> f64| median(runs.iter().map(figure));
        let if_any = |figure: fn(&Sample) -> Option<f64>| {
            runs.iter().find_map(figure).map(|_| median(runs.iter().filter_map(figure)))
        };
        Sample {
            keys_per_s: of(|run| run.keys_per_s),
            keys_per_cpu_s: of(|run| run.keys_per_cpu_s),
            write_share: of(|run| run.write_share),
            p50_us: of(|run| run.p50_us),
            p99_us: of(|run| run.p99_us),
            keys_per_proxy_cpu_s: if_any(|run| run.keys_per_proxy_cpu_s),
            client_cpu_us: if_any(|run| run.client_cpu_us),
            read_p99_us: if_any(|run| run.read_p99_us),
            write_p99_us: if_any(|run| run.write_p99_us),
            disk_p99_us: if_any(|run| run.disk_p99_us),
            stalled_percent: if_any(|run| run.stalled_percent),
        }
    }
}

/// The runs of one case on one system.
#[derive(Debug, Serialize)]
pub struct Measurement {
    pub system: System,
    #[serde(flatten)]
    pub case: Case,
    /// The median of the runs, or the cause of the first failure.
    pub outcome: Result<Sample, String>,
    pub runs: Vec<Sample>,
}

/// A count per call, summed over all nodes. It is the median of the runs.
#[derive(Debug, Default, Serialize)]
pub struct Cost {
    pub load: String,
    pub quantity: &'static str,
    pub value: f64,
    /// The count of idle nodes in the time of one call, which was subtracted.
    pub idle_work: f64,
    /// Whether the count depends so little on timing that it has a budget.
    pub has_budget: bool,
}

impl Cost {
    /// Returns whether so few calls were made that most of the counted instructions were idle work.
    pub fn is_imprecise(&self) -> bool {
        self.has_budget && self.quantity == super::experiments::callgrind::INSTRUCTIONS && self.idle_work > self.value
    }
}

/// The conditions and measurements of a run.
#[derive(Debug, Default, Serialize)]
pub struct Results {
    /// The CPU model, the kernel, the file system and the pinning, as sentences.
    pub machine: String,
    pub quick: bool,
    /// The measured time of each run.
    pub seconds: f64,
    /// The number of runs of each row.
    pub runs: u8,
    /// Whether ringkv is the cluster of `--url`.
    pub is_external: bool,
    pub elapsed_s: f64,
    pub interrupted: bool,
    /// The measured systems, with their versions.
    pub systems: Vec<(System, String)>,
    /// The other requested systems, with the reasons.
    pub skipped: Vec<(System, String)>,
    #[serde(skip)]
    pub rows: Vec<Row>,
    pub measurements: Vec<Measurement>,
    /// The results of the experiments, with every repetition.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub figures: Vec<Figure>,
    /// The results of the group `costs`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub costs: Vec<Cost>,
    /// The titles of the experiments that failed, with the causes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_experiments: Vec<(&'static str, String)>,
}

impl Results {
    pub fn new(machine: &Machine, rows: Vec<Row>, seconds: f64, runs: u8, quick: bool) -> Results {
        let is_external = machine.external.is_some();
        let Machine { host, server_cpu, load_cpu, .. } = machine;
        let machine = match is_external {
            true => format!("The load runs on CPU {load_cpu} of this machine: {host}."),
            false => format!("{host}. Servers on CPU {server_cpu}, load on CPU {load_cpu}."),
        };
        Results { machine, quick, seconds, runs, is_external, rows, ..Results::default() }
    }

    pub fn measured_systems(&self) -> Vec<System> {
        self.systems.iter().map(|(system, _)| *system).collect()
    }

    /// Returns the rows of each group.
    pub fn groups(&self) -> impl Iterator<Item = &[Row]> {
        self.rows.chunk_by(|a, b| a.group == b.group)
    }

    /// Returns the outcome of `case` on `system`, or `None` if it did not run.
    pub fn outcome(&self, system: System, case: &Case) -> Option<&Result<Sample, String>> {
        self.measurement(system, case).map(|found| &found.outcome)
    }

    pub fn measurement(&self, system: System, case: &Case) -> Option<&Measurement> {
        self.measurements.iter().find(|found| found.system == system && found.case == *case)
    }

    /// Adds a run of `case` on `system`, or the cause of its failure.
    pub fn add_run(&mut self, system: System, case: Case, run: Result<Sample, String>) {
        let earlier = self.measurements.extract_if(.., |found| found.system == system && found.case == case);
        let mut runs: Vec<_> = earlier.flat_map(|found| found.runs).collect();
        runs.extend(run.clone());
        self.measurements.push(Measurement { system, case, outcome: run.map(|_| Sample::median(&runs)), runs });
    }

    /// Yields the failed measurements with their causes.
    pub fn failures(&self) -> impl Iterator<Item = (&Measurement, &String)> {
        self.measurements.iter().filter_map(|found| Some((found, found.outcome.as_ref().err()?)))
    }
}
