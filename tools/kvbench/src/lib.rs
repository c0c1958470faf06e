//! Load generator and latency benchmark for ringkv, Redis and etcd.
//!
//! A run is a sequence of load, read, write, scan or mixed phases. It reports throughput and latency percentiles, can
//! search for the highest sustainable rate, and can record a history for `lincheck`. A hiccup meter and an fdatasync
//! probe measure host noise during every phase. The `kvbench` binary is a thin wrapper around this library, and
//! `kvctl demo` calls [`run`].
//!
//! In a closed loop ([`LoadMode::Closed`]), each of the `tasks` callers waits for its reply before it makes the next
//! call. A stall of the target also delays the calls that would have started during the stall, so the percentiles
//! understate it (coordinated omission). In an open loop ([`LoadMode::Rate`]), calls are scheduled at fixed times and
//! latency is measured from the scheduled time. A stall then affects every call that was due during it.
//!
//! The generator often shares a machine with its target, so its own overhead is kept low. Work is split across workers,
//! one thread each, that share nothing during a phase. Per call, a worker takes no lock and allocates only as much as
//! the client's own call does.

pub mod audit;
mod history;
mod measure;
pub mod report;
mod runner;
mod targets;
mod watch;
mod workload;

pub use history::{HistorySummary, Recorder};
pub use measure::counters::{Counters, Errors};
pub use measure::hiccups::{NoiseMonitor, NoiseReport};
pub use measure::latency::{Latencies, Percentiles};
pub use report::environment::Environment;
pub use report::{PhaseReport, RateStep, Report, SecondReport, micros, thousands};
pub use runner::threads::{Bench, ThreadConfig};
pub use targets::{
    CasResult, Connector, Eventual, EventualConnector, Expected, Failure, HeldLock, NullConnector, NullTarget,
    ReadResult, Rows, Target, VersionedValue, last_error,
};
#[cfg(feature = "etcd")]
pub use targets::{Etcd, EtcdConnector};
#[cfg(feature = "redis")]
pub use targets::{Redis, RedisConnector};
pub use watch::Watcher;
pub use workload::distribution::{Distribution, InsertStride, KeyChooser};
pub use workload::keys::Key;
pub use workload::{LoadMode, Phase, PhaseKind, RateRamp, Workload, WorkloadError, Ycsb};

use std::fmt;
use std::path::PathBuf;

use indicatif::ProgressBar;
use tokio::task::LocalSet;

use runner::worker::Worker;

/// Callback for each measured second. It receives the phase name, the offered rate in keys/s (open loop only), and that
/// second's results.
pub type SecondCallback = Box<dyn Fn(&str, Option<f64>, &SecondReport)>;

/// Options of a run that are not part of its workload.
#[derive(Default)]
pub struct RunOptions {
    /// Directory for the fdatasync probe's file, ideally on the target's disk. `None` disables the probe.
    pub probe_dir: Option<PathBuf>,
    /// Progress bar to update during each phase. `None` shows no progress.
    pub progress: Option<ProgressBar>,
    /// Called at the end of each second.
    pub on_second: Option<SecondCallback>,
}

impl fmt::Debug for RunOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunOptions").field("probe_dir", &self.probe_dir).finish_non_exhaustive()
    }
}

/// Runs the phases of `workload` on the current thread and returns the report. Callers are spread over `targets`
/// round-robin.
///
/// Failed calls are counted in the report and do not fail the run. If `recorder` is given, it records every call.
///
/// # Errors
/// Returns an error if [`Workload::validate`] rejects the workload.
///
/// # Panics
/// Panics if `targets` is empty.
pub async fn run<T: Target>(
    targets: &[T],
    workload: &Workload,
    options: &RunOptions,
    recorder: Option<&mut Recorder>,
) -> Result<Report, WorkloadError> {
    let (handle, worker) = Worker::new(0, 1, targets.to_vec());
    let local_run = async {
        let bench = Bench::from_workers(vec![handle], targets.len());
        let worker = tokio::task::spawn_local(worker.serve());
        let report = bench.run(workload, options, recorder).await;
        drop(bench);
        drop(worker.await);
        report
    };
    LocalSet::new().run_until(local_run).await
}
