//! The machine and workload settings that are recorded with every report.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fmt, fs};

use serde::{Deserialize, Serialize};

use crate::RunOptions;
use crate::measure::hiccups::allowed_cpus;
use crate::workload::keys::KEY_BYTES;
use crate::workload::{LoadMode, Workload};

/// The conditions of a run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Environment {
    /// Version of kvbench.
    pub kvbench: String,
    /// The machine, with the file system of the probe directory.
    #[serde(flatten)]
    pub host: HostInfo,
    /// Number of clients, each with its own connections.
    pub clients: usize,
    /// Number of concurrent callers.
    pub tasks: usize,
    /// Keys per call.
    pub batch: usize,
    /// Maximum number of keys in flight: `tasks * batch`.
    pub keys_in_flight: usize,
    /// Number of distinct keys.
    pub keys: u64,
    /// Key size.
    pub key_bytes: usize,
    /// Value size.
    pub value_bytes: usize,
    /// Number of worker threads.
    #[serde(default)]
    pub client_threads: usize,
    /// Key distribution, such as `uniform` or `zipfian 0.99`, or a fixed placeholder if each phase uses its default.
    pub distribution: String,
    /// Warm-up time before each phase, in seconds.
    #[serde(default)]
    pub warmup_s: f64,
    /// Seed for the random choice of keys and operations.
    pub seed: u64,
    /// `closed`, `open, N keys/s`, or `open, rising` for a knee search.
    #[serde(rename = "loop")]
    pub load_mode: String,
    /// Additional conditions from the caller, such as node and shard counts or server pinning.
    #[serde(default, flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

impl Environment {
    /// Collects the properties of this machine and the settings of the run.
    pub fn detect(clients: usize, client_threads: usize, workload: &Workload, options: &RunOptions) -> Environment {
        Environment {
            kvbench: env!("CARGO_PKG_VERSION").to_owned(),
            host: HostInfo::detect(options.probe_dir.as_deref()),
            clients,
            tasks: workload.tasks,
            batch: workload.batch,
            keys_in_flight: workload.tasks * workload.batch,
            keys: workload.keys,
            key_bytes: KEY_BYTES,
            value_bytes: workload.value_bytes,
            client_threads,
            distribution: match workload.distribution {
                Some(distribution) => distribution.to_string(),
                None => "as each phase has it".to_owned(),
            },
            warmup_s: workload.warmup.as_secs_f64(),
            seed: workload.seed,
            load_mode: match workload.load_mode {
                LoadMode::Closed => "closed".to_owned(),
                LoadMode::Rate(rate) => format!("open, {rate} keys/s"),
                LoadMode::RateRamp(_) => "open, rising".to_owned(),
            },
            extra: BTreeMap::new(),
        }
    }
}

/// The description of a machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HostInfo {
    /// Kernel release.
    pub kernel: String,
    /// CPU model.
    pub cpu: String,
    /// CPUs in the affinity mask.
    pub cpus: Vec<usize>,
    /// File system type.
    pub file_system: Option<String>,
}

impl HostInfo {
    /// Describes this machine, and the file system that holds `dir`. A property that cannot be read stays empty.
    pub fn detect(dir: Option<&Path>) -> HostInfo {
        HostInfo {
            kernel: fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned(),
            cpu: cpu_model().unwrap_or_default(),
            cpus: allowed_cpus(),
            file_system: dir.and_then(file_system),
        }
    }
}

impl fmt::Display for HostInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file_system = self.file_system.as_deref().unwrap_or("unknown file system");
        write!(f, "{}, Linux {}, {file_system}", self.cpu, self.kernel)
    }
}

fn cpu_model() -> Option<String> {
    let text = fs::read_to_string("/proc/cpuinfo").ok()?;
    let line = text.lines().find(|line| line.starts_with("model name"))?;
    line.split_once(':').map(|(_, model)| model.trim().to_owned())
}

/// Returns the type of the file system that holds `dir`, found by the longest matching mount point.
fn file_system(dir: &Path) -> Option<String> {
    let dir = dir.canonicalize().ok()?;
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    let mut best: Option<(usize, String)> = None;
    for line in mounts.lines() {
        let mut fields = line.split(' ');
        let (Some(_device), Some(point), Some(kind)) = (fields.next(), fields.next(), fields.next()) else { continue };
        if dir.starts_with(point) && best.as_ref().is_none_or(|(length, _)| point.len() >= *length) {
            best = Some((point.len(), kind.to_owned()));
        }
    }
    best.map(|(_, kind)| kind)
}
