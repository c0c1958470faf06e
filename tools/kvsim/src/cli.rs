//! Command-line arguments and helpers shared by the subcommands.

pub mod fuzz;
pub mod gossip;
pub mod replay;
pub mod run;
pub mod shrink;

use clap::Args;
use kvsim::faults::id_set::IdSet;
use kvsim::plan::{FaultKind, Options};
use kvsim::sim::{self, Outcome};

/// Overrides for a run's parameters. The seed determines all other parameters.
#[derive(Debug, Clone, Args)]
pub struct SimArgs {
    /// Number of nodes [default: chosen by the seed].
    #[arg(long)]
    nodes: Option<usize>,
    /// Number of stores with which each node starts [default: chosen by the seed].
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=64))]
    stores: Option<u8>,
    /// Restart nodes with more stores at random times, up to 3 more per node.
    #[arg(long)]
    add_stores: bool,
    /// Number of shards, rounded up to a power of two [default: chosen by the seed].
    #[arg(long)]
    shards: Option<usize>,
    /// Duration of the workload and faults, in virtual minutes [default: 2].
    #[arg(long)]
    minutes: Option<u64>,
    /// Duration of the workload and faults, in virtual seconds.
    #[arg(long, conflicts_with = "minutes")]
    virtual_seconds: Option<u64>,
    /// Total operations per virtual second across all clients [default: chosen by the seed].
    #[arg(long)]
    ops: Option<u64>,
    /// Inject no faults.
    #[arg(long)]
    no_faults: bool,
    /// Also inject faults outside the fault model. Errors and unavailability are then allowed; incorrect results are
    /// not.
    #[arg(long)]
    beyond_fault_model: bool,
    /// Add eventual keyspaces of all four types, beside a light strong workload. The default duration is then 30 s.
    #[arg(long)]
    eventual: bool,
    /// Split shards at random times, up to 32 shards, and crash nodes at the stages of the splits.
    #[arg(long)]
    splits: bool,
    /// Once the cluster has recovered, give a minority of each shard a fault for 45 s, or slow all nodes down. Every
    /// shard must serve meanwhile, and the status must be true.
    #[arg(long, conflicts_with = "beyond_fault_model")]
    lasting_faults: bool,
    /// Instead of the random faults, use small disks of unequal sizes, growing hash tags and an expiring cache. Every
    /// shard that fits somewhere must accept writes, and the moves must end.
    #[arg(long, conflicts_with_all = ["beyond_fault_model", "faults", "splits", "add_stores"])]
    #[arg(conflicts_with_all = ["slow_links", "tiny_limits", "lasting_faults"])]
    disk_space: bool,
    /// Add closures and plain writes on a few busy keys. Each closure must commit within 6 runs that no fault has
    /// disturbed, and after the faults no call may fail. The default duration is then 30 s.
    #[arg(long, conflicts_with_all = ["beyond_fault_model", "eventual", "disk_space", "no_transactions"])]
    #[arg(conflicts_with = "lasting_faults")]
    contended: bool,
    /// End with the loss of two of 5 to 9 nodes, during transactions, watches, a split or a move, and recover their
    /// shards while the cluster serves. The default duration of the workload is then 10 s.
    #[arg(long, conflicts_with_all = ["beyond_fault_model", "disk_space", "contended", "faults"])]
    recovery: bool,
    /// Omit the transactions from the workload.
    #[arg(long)]
    no_transactions: bool,
    /// Never change the set of nodes, the replica counts or the keyspaces.
    #[arg(long)]
    fixed_membership: bool,
    /// Use very small memtables and WAL segments, to cause thousands of flushes, compactions and (with many shards)
    /// snapshot transfers.
    #[arg(long)]
    tiny_limits: bool,
    /// Limit every machine to 100 Mbit/s, give half of the seeds 50 ms of round-trip time, and add values of up to 16
    /// MiB.
    #[arg(long)]
    slow_links: bool,
    /// Comma-separated fault kinds to inject [default: chosen by the seed].
    #[arg(long, value_delimiter = ',', conflicts_with = "no_faults")]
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
        Options {
            nodes: self.nodes,
            stores: self.stores.map(usize::from),
            add_stores: self.add_stores,
            shards: self.shards,
            seconds: self.virtual_seconds.or(minutes),
            ops_per_s: self.ops,
            no_faults: self.no_faults,
            beyond_fault_model: self.beyond_fault_model,
            fixed_membership: self.fixed_membership,
            eventual: self.eventual,
            transactions: !self.no_transactions,
            splits: self.splits,
            lasting_faults: self.lasting_faults,
            contended: self.contended,
            recovery: self.recovery,
            disk_space: self.disk_space,
            tiny_limits: self.tiny_limits,
            slow_links: self.slow_links,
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
