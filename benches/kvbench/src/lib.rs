//! The benchmark harness behind the `kvbench` and `enginebench` programs.
//!
//! A run is a sequence of load, read, write, scan or mixed phases. It reports throughput and latency percentiles, can
//! search for the highest sustainable rate, and can record a history for `lincheck`. A hiccup meter and an fdatasync
//! probe measure host noise during every phase. [`Bench`] runs a [`Workload`] on a [`Target`], [`report`] presents
//! the results, and [`audit`] checks eventual keyspaces.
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
mod target;
mod targets;
mod watch;
mod workload;

pub use history::{HistorySummary, Recorder};
pub use measure::counters::{Counters, Errors};
pub use measure::hiccups::{NoiseMonitor, NoiseReport};
pub use measure::latency::{Latencies, Percentiles};
pub use measure::stalls::Stalls;
pub use measure::{process_cpu, thread_cpu};
pub use report::environment::{Environment, HostInfo};
pub use report::{PhaseReport, RateStep, Report, SecondReport, TAIL_CALLS_MIN, full_seconds, micros, thousands};
pub use runner::threads::{Bench, ThreadConfig, pin};
pub use target::{
    CasResult, Connector, Expected, Failure, HeldLock, ListStep, ReadResult, Rows, Target, TransactionResult,
    VersionedValue, last_error, record_error, unsupported,
};
#[cfg(feature = "etcd")]
pub use targets::etcd::{Etcd, EtcdConnector};
pub use targets::eventual::{Eventual, EventualConnector};
pub use targets::null::{NullConnector, NullTarget};
pub use targets::redis::{Redis, RedisConnector};
pub use targets::sharded::Sharded;
pub use watch::Watcher;
pub use workload::distribution::{Distribution, InsertStride, KeyChooser};
pub use workload::keys::{KEY_BYTES, Key, KeyFormatter};
pub use workload::values::Values;
pub use workload::{ACCOUNTS_PER_READ, LoadMode, Phase, PhaseKind, RateRamp, Workload, WorkloadError, Ycsb};

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use indicatif::ProgressBar;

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
    /// Receives every call. With a history, each write has a unique value.
    pub history: Option<Arc<Recorder>>,
}

impl fmt::Debug for RunOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunOptions").field("probe_dir", &self.probe_dir).finish_non_exhaustive()
    }
}
