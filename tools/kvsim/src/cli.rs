//! Command-line arguments and helpers shared by the subcommands.

pub mod fuzz;
pub mod gossip;
pub mod load;
pub mod replay;
pub mod run;
pub mod shrink;

use clap::Args;
use kvsim::faults::id_set::IdSet;
use kvsim::plan::{FaultKind, Feature, Options, find_contradiction};
use kvsim::sim::{self, Outcome};

/// Overrides for a run's parameters. The seed determines all other parameters.
#[derive(Debug, Clone, Args)]
pub struct SimArgs {
    /// Comma-separated features that each run must have [default: chosen by the seed].
    #[arg(long, value_delimiter = ',')]
    with: Vec<Feature>,
    /// Comma-separated features that no run may have.
    #[arg(long, value_delimiter = ',', hide_possible_values = true)]
    without: Vec<Feature>,
    /// Number of nodes [default: chosen by the seed].
    #[arg(long)]
    nodes: Option<usize>,
    /// Number of stores with which each node starts [default: chosen by the seed].
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=64))]
    stores: Option<u8>,
    /// Number of shards, rounded up to a power of two [default: chosen by the seed].
    #[arg(long)]
    shards: Option<usize>,
    /// Duration of the random faults, in virtual minutes [default: chosen by the seed].
    #[arg(long)]
    minutes: Option<u64>,
    /// Duration of the random faults, in virtual seconds.
    #[arg(long, conflicts_with = "minutes")]
    virtual_seconds: Option<u64>,
    /// Total operations per virtual second across all clients [default: chosen by the seed].
    #[arg(long)]
    ops: Option<u64>,
    /// Comma-separated fault kinds to inject [default: chosen by the seed].
    #[arg(long, value_delimiter = ',')]
    faults: Option<Vec<FaultKind>>,
    /// IDs of faults to skip, e.g. `3,7,9-20,40-`. The other faults keep their kinds and times.
    #[arg(long, default_value_t, hide_default_value = true)]
    skip_faults: IdSet,
    /// Maximum number of clients.
    #[arg(long)]
    clients: Option<usize>,
}

impl SimArgs {
    pub fn options(&self) -> Options {
        let minutes = self.minutes.map(|minutes| minutes * 60);
        // Listed kinds are of no use in a run without faults.
        let with = self.with.iter().copied().chain(self.faults.as_ref().map(|_| Feature::Faults)).collect();
        let without = self.without.iter().copied().collect();
        if let Some(contradiction) = find_contradiction(&with, &without) {
            clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, format!("{contradiction}\n")).exit();
        }
        Options {
            with,
            without,
            nodes: self.nodes,
            stores: self.stores.map(usize::from),
            shards: self.shards,
            seconds: self.virtual_seconds.or(minutes),
            ops_per_s: self.ops,
            faults: self.faults.clone(),
            skip_faults: self.skip_faults.clone(),
            clients: self.clients,
            ..Options::default()
        }
    }
}

/// A seed and its parameter overrides.
#[derive(Debug, Clone, Args)]
pub struct SeedArgs {
    /// Seed of the run.
    #[arg(long)]
    pub seed: u64,
    #[command(flatten)]
    sim: SimArgs,
    /// Alias for `--virtual-seconds`.
    #[arg(long, conflicts_with_all = ["minutes", "virtual_seconds"])]
    seconds: Option<u64>,
}

impl SeedArgs {
    pub fn options(&self) -> Options {
        let options = self.sim.options();
        Options { seconds: self.seconds.or(options.seconds), ..options }
    }
}

/// Runs a seed and returns its outcome and the CPU time used, in nanoseconds.
///
/// Unless `once` is set, the seed runs twice, and different trace hashes are reported as a violation.
pub fn run_seed(seed: u64, options: &Options, once: bool) -> (Outcome, u64) {
    let started = cpu_ns();
    let mut first = sim::run(seed, options);
    if !once {
        let second = sim::run(seed, options);
        if first.trace != second.trace {
            let message =
                format!("nondeterministic run: trace hashes {:016x} and {:016x} differ", first.trace, second.trace);
            first.violations.push(message);
        }
    }
    (first, cpu_ns().saturating_sub(started))
}

/// Returns this thread's CPU time in nanoseconds. Unlike elapsed time, it excludes waiting for a busy machine.
fn cpu_ns() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Prints a line to standard output. Write errors are ignored, so that a closed pipe does not cause a panic.
pub fn print_line(line: impl std::fmt::Display) {
    use std::io::Write;
    let _ignored = writeln!(std::io::stdout(), "{line}");
}
