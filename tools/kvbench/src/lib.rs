//! Load and latency measurement: phases of loading, reading, writing and mixed work, as fast as answers come or at a fixed rate,
//! against ringkv through its public client or against its peers; latency percentiles, a search for the knee, a meter of
//! scheduling hiccups and a probe of the disk beside every phase, histories for `lincheck`.
//!
//! The binary `kvbench` is a thin shell; `kvctl demo` calls [`run`] too.
//!
//! A closed loop ([`Pace::Closed`]): each of `tasks` callers waits for its answer before it asks again. A stall of the store delays
//! the calls that would have come in the meantime, so percentiles are of the calls that were made. An open loop
//! ([`Pace::Rate`]): calls are due at fixed times and their latencies count from then, so that a stall is felt by every call that
//! was due in it.
//!
//! The loop is light, since it shares a machine with what it measures. Work is split over lanes, one thread each, that share
//! nothing while a phase runs; per call a lane locks nothing and allocates nothing beyond what the client's own calls take.

mod history;
mod measure;
pub mod report;
mod runner;
mod target;
mod workload;

pub use history::{HistorySummary, Recorder};
pub use measure::counters::{Counters, Errors};
pub use measure::hiccups::{NoiseMonitor, NoiseReport};
pub use measure::latency::{Latencies, Percentiles};
pub use report::environment::Environment;
pub use report::{PhaseReport, RateStep, Report, SecondReport, micros, thousands};
pub use runner::threads::{Bench, ThreadConfig};
pub use target::{
    Connector, Failure, NullConnector, NullTarget, ReadResult, Redis, RedisConnector, Target, VersionedValue,
};
#[cfg(feature = "etcd")]
pub use target::{Etcd, EtcdSource};
pub use workload::distribution::{Distribution, InsertStride, KeyChooser};
pub use workload::keys::Key;
pub use workload::{LoadMode, Phase, PhaseKind, RateRamp, Workload, WorkloadError, Ycsb};

use std::fmt;
use std::path::PathBuf;

use indicatif::ProgressBar;
use tokio::task::LocalSet;

use runner::worker::Worker;

/// Told of each second of a stretch: its name, its rate in an open loop, and its figures.
pub type SecondCallback = Box<dyn Fn(&str, Option<f64>, &SecondReport)>;

/// What a run needs beside its workload.
#[derive(Default)]
pub struct RunOptions {
    /// Folder in which the fdatasync probe keeps its file; no probe when `None`. It should lie on the disk of the stores.
    pub probe_dir: Option<PathBuf>,
    /// Told of each phase; hidden when `None`.
    pub progress: Option<ProgressBar>,
    /// Called when a second is over.
    pub on_second: Option<SecondCallback>,
}

impl fmt::Debug for RunOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Surroundings").field("probe_dir", &self.probe_dir).finish_non_exhaustive()
    }
}

/// Runs the phases of `workload` on this thread, spreading its callers over `targets`, and gives what was measured.
///
/// Failing calls are counted, not errors of the run. `recorder` receives every call when it is given.
///
/// # Panics
/// When `targets` is empty.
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
