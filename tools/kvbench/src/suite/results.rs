//! The measurements of a run. `--json` writes them as they are.

use kvbench::report::figures::Figure;
use kvbench::{Latencies, PhaseReport};
use serde::Serialize;

use super::machine::Machine;
use super::plan::{Case, Row, System};

/// The figures of one case on one system.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Sample {
    pub keys_per_s: f64,
    /// Keys per second of CPU time, summed over all server processes. Infinite if the time was below one clock tick.
    pub keys_per_cpu_s: f64,
    /// The same for kvproxy alone, if the calls went through it.
    pub keys_per_proxy_cpu_s: Option<f64>,
    /// The share of the calls that were writes, from 0 to 1.
    pub write_share: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub read_p99_us: Option<f64>,
    pub write_p99_us: Option<f64>,
    /// The share of the time in which the host paused this machine, if kvbench could tell.
    pub stalled_percent: Option<f64>,
}

impl Sample {
    pub fn new(report: &PhaseReport, server_cpu_s: f64, proxy_cpu_s: Option<f64>) -> Sample {
        let (mut reads, writes) = (report.latencies.clone(), &report.write_latencies);
        reads.replace(writes, &Latencies::default());
        let p99 = |latencies: &Latencies| (latencies.count() > 0).then(|| latencies.quantile_us(0.99));
        Sample {
            keys_per_s: report.keys_per_s,
            keys_per_cpu_s: report.keys as f64 / (server_cpu_s + proxy_cpu_s.unwrap_or_default()),
            keys_per_proxy_cpu_s: proxy_cpu_s.map(|seconds| report.keys as f64 / seconds),
            write_share: writes.count() as f64 / report.calls.max(1) as f64,
            p50_us: report.latency_us.p50,
            p99_us: report.latency_us.p99,
            read_p99_us: p99(&reads),
            write_p99_us: p99(writes),
            stalled_percent: report.noise.stalled_percent,
        }
    }
}

/// A sample, or the cause of its failure.
#[derive(Debug, Serialize)]
pub struct Measurement {
    pub system: System,
    #[serde(flatten)]
    pub case: Case,
    pub outcome: Result<Sample, String>,
}

/// The conditions and measurements of a run.
#[derive(Debug, Default, Serialize)]
pub struct Results {
    /// The CPU model, the kernel, the file system and the pinning, as sentences.
    pub machine: String,
    pub quick: bool,
    /// The measured time of each row.
    pub seconds: f64,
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
    /// The titles of the experiments that failed, with the causes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_experiments: Vec<(&'static str, String)>,
}

impl Results {
    pub fn new(machine: &Machine, rows: Vec<Row>, seconds: f64, quick: bool) -> Results {
        let Machine { host, server_cpu, load_cpu, .. } = machine;
        let machine = format!("{host}. Servers on CPU {server_cpu}, load on CPU {load_cpu}.");
        Results { machine, quick, seconds, rows, ..Results::default() }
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
        let found = self.measurements.iter().find(|found| found.system == system && found.case == *case);
        found.map(|found| &found.outcome)
    }

    /// Yields the failed measurements with their causes.
    pub fn failures(&self) -> impl Iterator<Item = (&Measurement, &String)> {
        self.measurements.iter().filter_map(|found| Some((found, found.outcome.as_ref().err()?)))
    }
}
