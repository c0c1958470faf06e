//! Command-line arguments and their conversion to a [`Workload`].

use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;
use clap::{Parser, ValueEnum};
use kvbench::{Distribution, LoadMode, Phase, PhaseKind, RateRamp, ThreadConfig, Workload, Ycsb};

use crate::audit_command::AuditCommand;
use crate::fleet::FleetArgs;
use crate::help::EXAMPLES;
use crate::soak::SoakArgs;
use crate::suite::SuiteArgs;

/// Benchmarks ringkv, Redis or etcd with read, write and mixed workloads, in a closed loop or at a fixed rate.
///
/// Exit code: 0 if every call succeeded, 1 if some calls failed, 2 if the benchmark could not run.
#[derive(Debug, Parser)]
#[command(version, after_help = EXAMPLES, args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Command>,
    /// Phases to run, in order.
    #[arg(value_enum, default_values_t = [PhaseName::Load, PhaseName::Get], value_name = "PHASE")]
    pub phases: Vec<PhaseName>,
    /// Comma-separated addresses of one or more nodes of a ringkv cluster
    /// [default: $RINGKV_SEEDS, or else 127.0.0.1:7400].
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
    pub seeds: Vec<String>,
    /// The cluster as a URL, such as `ringkv://db1,db2/shop` [default: $RINGKV_URL, which overrides $RINGKV_SEEDS].
    #[arg(long, conflicts_with_all = ["seeds", "target", "with"])]
    pub url: Option<String>,
    /// File with the credential for a secured cluster [default: $RINGKV_CREDENTIAL_FILE, or else the credential in
    /// $RINGKV_CREDENTIAL].
    #[arg(long, value_name = "FILE", conflicts_with = "target")]
    pub credential_file: Option<PathBuf>,
    /// A target other than ringkv: `redis://HOST:PORT`, `etcd://HOST:PORT` (needs the `etcd` cargo feature), or `null`,
    /// which measures the overhead of kvbench itself.
    #[arg(long, conflicts_with = "seeds", value_name = "URL")]
    pub target: Option<String>,
    /// An existing keyspace, strong or eventual, in which the run may overwrite keys [default: that of --url, or else
    /// `kvbench`, which is created if it is absent].
    #[arg(long)]
    pub keyspace: Option<String>,

    /// Number of distinct keys. Each key has 16 bytes.
    #[arg(long, default_value_t = 100_000, help_heading = "Workload")]
    pub keys: u64,
    /// Key prefix, at most 8 bytes [default: `k`; `n` for counters; `l` for locks; `a` for accounts; random for lists
    /// and with --history, whose keys must not exist yet].
    #[arg(long, help_heading = "Workload")]
    pub prefix: Option<String>,
    /// Size of each value, in bytes.
    #[arg(long, default_value_t = 100, help_heading = "Workload")]
    pub value_bytes: usize,
    /// Keys per call: 1 uses get and put, more uses get_many and put_many. The phases delete, cas, increment, lock,
    /// transfer, list-append, ycsb-e and ycsb-f ignore it.
    #[arg(long, default_value_t = 1, help_heading = "Workload")]
    pub batch: usize,
    /// Key distribution [default: latest for YCSB D, zipfian for the other YCSB phases, otherwise uniform].
    #[arg(long, value_enum, help_heading = "Workload")]
    pub distribution: Option<DistributionName>,
    /// Skew of the zipfian and latest distributions.
    #[arg(long, default_value_t = 0.99, help_heading = "Workload")]
    pub theta: f64,
    /// For the hotspot distribution: fraction of the keys that are hot.
    #[arg(long, default_value_t = 0.2, value_name = "FRACTION", help_heading = "Workload")]
    pub hot_keys: f64,
    /// For the hotspot distribution: fraction of the calls that go to hot keys.
    #[arg(long, default_value_t = 0.8, value_name = "FRACTION", help_heading = "Workload")]
    pub hot_calls: f64,
    /// For the mixed phase: percentage of calls that are reads.
    #[arg(long, default_value_t = 95, value_parser = clap::value_parser!(u8).range(0..=100), help_heading = "Workload")]
    pub reads_percent: u8,
    /// For the mixed phase: percentage of write calls that delete a key.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100), help_heading = "Workload")]
    pub deletes_percent: u8,
    /// For the transfer phase: percentage of calls that read all accounts and check their total. It needs at most 128
    /// keys.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100), help_heading = "Workload")]
    pub totals_percent: u8,
    /// Seed for the random choice of keys and operations.
    #[arg(long, default_value_t = 1, help_heading = "Workload")]
    pub seed: u64,

    /// Duration of each phase except load and verify, in seconds [default: 10; 3 per rate with --find-knee; unlimited
    /// with --ops].
    #[arg(long, value_name = "S", help_heading = "Load")]
    pub seconds: Option<f64>,
    /// Ends each phase except load and verify after this number of keys.
    #[arg(long, value_name = "KEYS", help_heading = "Load")]
    pub ops: Option<u64>,
    /// Ends each phase except load and verify early, within 1 s after this file has been created.
    #[arg(long, value_name = "FILE", help_heading = "Load")]
    pub stop_file: Option<PathBuf>,
    /// Unmeasured warm-up before each phase except load and verify, in seconds [default: 1; 0 with --ops or --history].
    #[arg(long, value_name = "S", help_heading = "Load")]
    pub warmup: Option<f64>,
    /// Runs an open loop at this rate in keys/s, such as 50000, 50k or 1.5m. Latency is measured from each call's
    /// scheduled start.
    #[arg(long, value_name = "KEYS/S", value_parser = parse_rate, help_heading = "Load")]
    pub rate: Option<f64>,
    /// Searches for the highest sustainable rate (the knee of the latency curve), starting at --rate [default: 1k].
    #[arg(long, help_heading = "Load")]
    pub find_knee: bool,
    /// For --find-knee: p99 latency limit, in ms. A rate also fails on any error, or if throughput is below 95% of the
    /// rate.
    #[arg(long, default_value_t = 10.0, value_name = "MS", help_heading = "Load")]
    pub p99_ms: f64,
    /// Number of concurrent callers, across all clients [default: 64; 1024 in an open loop].
    #[arg(long, help_heading = "Load")]
    pub tasks: Option<usize>,
    /// Pause of each caller between two calls, in ms.
    #[arg(long, default_value_t = 0, value_name = "MS", help_heading = "Load")]
    pub think_time_ms: u64,

    /// Number of worker threads, each with its own clients [default: 1, or one per CPU in --pin].
    #[arg(long, help_heading = "Client")]
    pub threads: Option<usize>,
    /// Runs all callers as tasks of one tokio runtime with --threads threads and one client, as a typical application
    /// does. It supports closed loops of single gets and puts on a strong keyspace.
    #[arg(long, conflicts_with_all = ["target", "clients", "history", "per_second", "breakdown"])]
    #[arg(help_heading = "Client")]
    pub shared_client: bool,
    /// CPUs to pin the worker threads to, assigned round-robin.
    #[arg(long, value_delimiter = ',', value_name = "CPU", help_heading = "Client")]
    pub pin: Vec<usize>,
    /// Number of clients across all threads, each with its own connections [default: one per thread].
    #[arg(long, help_heading = "Client")]
    pub clients: Option<usize>,
    /// Maximum connections from a client to one store. The client opens more than one only while that store's
    /// connections are saturated.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=16), help_heading = "Client")]
    pub connections: u8,
    /// Consistency of reads from a strong keyspace: linearizable, read-index, bounded:TIME (such as bounded:200ms) or
    /// any. The last two let followers serve [default: linearizable].
    #[arg(long, visible_alias = "level", value_name = "LEVEL", help_heading = "Client")]
    pub read_level: Option<ringkv::ReadLevel>,
    /// For an eventual keyspace: the number of replicas that a read asks, 1 to N [default: the keyspace's R].
    #[arg(short, long, value_name = "R", conflicts_with = "target", help_heading = "Client")]
    pub read_quorum: Option<u8>,
    /// For an eventual keyspace: the number of nodes that must store a write, 1 to N [default: the keyspace's W].
    #[arg(short, long, value_name = "W", conflicts_with = "target", help_heading = "Client")]
    pub write_quorum: Option<u8>,
    /// For an eventual keyspace: only replicas count toward W, and no nodes that store hints.
    #[arg(long, conflicts_with = "target", help_heading = "Client")]
    pub strict: bool,
    /// Rack of the clients. Reads that a follower may serve prefer the replicas in it.
    #[arg(long, value_name = "NAME", help_heading = "Client")]
    pub rack: Option<String>,
    /// Time that a client busy-polls for replies before its thread sleeps, in us. Use it only with a dedicated core.
    #[arg(long, default_value_t = 0, value_name = "US", help_heading = "Client")]
    pub spin_us: u64,
    /// Timeout of each call, in ms [default: 10000, plus 420 per MiB of values in flight].
    #[arg(long, value_name = "MS", help_heading = "Client")]
    pub timeout_ms: Option<u64>,

    /// Prints throughput and latency once per second.
    #[arg(long, help_heading = "Output")]
    pub per_second: bool,
    /// Prints the mean latency per key by stage (client queue, network and scheduling, store), and the client's CPU
    /// time.
    #[arg(long, help_heading = "Output")]
    pub breakdown: bool,
    /// Prints this machine's stalls, scheduling delays and fdatasync times, even if they do not explain the p99.
    #[arg(long, help_heading = "Output")]
    pub diagnostics: bool,
    /// Writes the results and the run's conditions to this file as JSON; `-` is standard output.
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    pub json: Option<PathBuf>,
    /// Writes the latency distribution in HdrHistogram's .hgrm format, one file per phase.
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    pub hgrm: Option<PathBuf>,
    /// Writes SVG charts of latency by percentile, throughput over time, and latency by rate.
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    pub svg: Option<PathBuf>,
    /// Compares this run with an earlier --json file. If the file holds several runs, their medians are used.
    #[arg(long, value_name = "OLD.json", help_heading = "Output")]
    pub compare: Option<PathBuf>,
    /// Compares OLD.json with this file instead of running a benchmark.
    #[arg(long, value_name = "NEW.json", help_heading = "Output")]
    #[arg(requires = "compare", conflicts_with_all = ["seeds", "target"])]
    pub with: Option<PathBuf>,
    /// Records every call in this file as JSON lines, for lincheck.
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    pub history: Option<PathBuf>,
    /// Also watches the run's keys, and adds the events to the history. The watcher often resumes from its cursor. The
    /// keyspace must allow watches: see `kvctl keyspace alter --watch`.
    #[arg(long, requires = "history", conflicts_with = "target", help_heading = "Output")]
    pub watch: bool,
    /// Directory for the fdatasync probe's file. It should be on the same disk as the nodes' data.
    #[arg(long, default_value = ".", value_name = "DIR", help_heading = "Output")]
    pub probe_dir: PathBuf,
    /// Adds a note to the report's conditions, such as `servers=pinned to CPU 0`. May be repeated.
    #[arg(long = "condition", value_name = "NAME=TEXT", value_parser = parse_condition, help_heading = "Output")]
    pub conditions: Vec<(String, String)>,
}

/// The commands other than a single benchmark.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    Suite(SuiteArgs),
    Soak(SoakArgs),
    Fleet(FleetArgs),
    /// Runs some of the hollow nodes of `kvbench fleet`
    #[command(hide = true)]
    Hollow {
        /// The file that describes the nodes.
        spec: PathBuf,
    },
    #[command(flatten)]
    Audit(AuditCommand),
}

/// Command-line name of a [`PhaseKind`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PhaseName {
    /// Writes every key once
    Load,
    /// Reads random keys
    Get,
    /// Writes random keys
    Put,
    /// Deletes random keys
    Delete,
    /// Reads and writes random keys; see --reads-percent
    Mixed,
    /// Compare-and-set on the version last seen, without a read; conflicts are retried and counted
    Cas,
    /// Adds 1 to random counters; combines only with get and verify
    Increment,
    /// Acquires a random lock, writes under it and releases it; combines with no other phase
    Lock,
    /// Reads --batch consecutive keys per call
    Scan,
    /// Moves an amount between two random accounts in one transaction, and checks the total at the end; combines only
    /// with load
    Transfer,
    /// Appends to and reads a few lists per transaction, for --history; combines only with verify
    ListAppend,
    /// 50% reads, 50% updates
    YcsbA,
    /// 95% reads, 5% updates
    YcsbB,
    /// Only reads
    YcsbC,
    /// 95% reads that favor the latest keys, 5% inserts
    YcsbD,
    /// 95% scans of 1 to 100 keys, 5% inserts; a scan counts as one key
    YcsbE,
    /// 50% reads, 50% read-modify-writes by compare-and-set; conflicts are retried and counted
    YcsbF,
    /// Reads every key once
    Verify,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum DistributionName {
    Uniform,
    Zipfian,
    Latest,
    Hotspot,
}

fn parse_condition(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=TEXT")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Parses a number with an optional suffix: `k` (thousand) or `m` (million).
fn parse_rate(text: &str) -> Result<f64, String> {
    let lower = text.to_ascii_lowercase();
    let (digits, factor) = match (lower.strip_suffix('k'), lower.strip_suffix('m')) {
        (Some(digits), _) => (digits, 1e3),
        (_, Some(digits)) => (digits, 1e6),
        _ => (lower.as_str(), 1.0),
    };
    let number: f64 =
        digits.parse().map_err(|_| format!("{text} is not a rate; expected a number such as 50000, 50k or 1.5m"))?;
    Ok(number * factor)
}

impl Args {
    /// Returns the thread and client configuration. Every thread gets at least one client.
    pub fn thread_config(&self) -> anyhow::Result<ThreadConfig> {
        let threads = self.threads.unwrap_or(self.pin.len().max(1));
        let clients = self.clients.unwrap_or(threads);
        if threads == 0 || clients == 0 {
            bail!("clients and threads must be at least 1");
        }
        Ok(ThreadConfig { threads, clients: clients.max(threads), pin: self.pin.clone() })
    }

    /// Returns the timeout of each call.
    pub fn timeout(&self) -> Duration {
        let call_bytes = self.value_bytes.saturating_mul(self.batch) as u64;
        let in_flight_mib = call_bytes.saturating_mul(self.tasks.unwrap_or(64) as u64) >> 20;
        Duration::from_millis(self.timeout_ms.unwrap_or(10_000 + 420 * in_flight_mib.min(256)))
    }

    /// Applies the defaults and returns the validated workload.
    pub fn workload(&self) -> anyhow::Result<Workload> {
        let seconds = self.seconds.or(match self.ops {
            Some(_) => None,
            None => Some(if self.find_knee { 3.0 } else { 10.0 }),
        });
        if seconds.is_some_and(|seconds| !(seconds > 0.0 && seconds < 1e6)) {
            bail!("seconds must be above 0 and below 1,000,000");
        }
        let warmup = self.warmup.unwrap_or(if self.ops.is_some() || self.history.is_some() { 0.0 } else { 1.0 });
        if !(0.0..1e6).contains(&warmup) {
            bail!("warmup must be a number of seconds below 1,000,000");
        }
        self.check_history()?;
        let has_accounts = self.phases.contains(&PhaseName::Transfer);
        let total = has_accounts.then_some(Phase { kind: PhaseKind::Total, keys: 1, seconds: None });
        let prefix = match (&self.prefix, &self.history) {
            (Some(prefix), _) => prefix.clone(),
            (None, None) if self.phases.contains(&PhaseName::Increment) => "n".to_owned(),
            (None, None) if self.phases.contains(&PhaseName::Lock) => "l".to_owned(),
            (None, None) if has_accounts => "a".to_owned(),
            (None, None) if !self.phases.contains(&PhaseName::ListAppend) => "k".to_owned(),
            (None, _) => format!("{:07x}-", rand::random::<u32>() >> 4),
        };
        let load_mode = match (self.find_knee, self.rate) {
            (true, from) => {
                LoadMode::RateRamp(RateRamp { start_rate: from.unwrap_or(1_000.0), p99_us: self.p99_ms * 1e3 })
            }
            (false, Some(rate)) => LoadMode::Rate(rate),
            (false, None) => LoadMode::Closed,
        };
        let workload = Workload {
            is_compressible: false,
            keys: self.keys,
            prefix,
            value_bytes: self.value_bytes,
            batch: self.batch,
            tasks: self.tasks.unwrap_or(if load_mode == LoadMode::Closed { 64 } else { 1_024 }),
            distribution: self.distribution(),
            seed: self.seed,
            deletes_percent: self.deletes_percent,
            think_time: Duration::from_millis(self.think_time_ms),
            stop_file: self.stop_file.clone(),
            warmup: Duration::from_secs_f64(warmup),
            load_mode,
            phases: self.phases.iter().map(|name| self.phase(*name, seconds)).chain(total).collect(),
        };
        workload.validate()?;
        Ok(workload)
    }

    /// Checks that the history and the watcher, if there are any, can cover all phases.
    fn check_history(&self) -> anyhow::Result<()> {
        if self.watch && self.phases.contains(&PhaseName::Lock) {
            bail!("--watch cannot check the lock phase, whose history does not have the owner IDs");
        }
        if self.watch && self.phases.contains(&PhaseName::ListAppend) {
            bail!("--watch cannot check the list-append phase, whose history has no versions");
        }
        if self.history.is_some() && self.phases.contains(&PhaseName::Transfer) {
            bail!("the transfer phase checks its own total, and records no history; omit --history");
        }
        Ok(())
    }

    fn phase(&self, name: PhaseName, seconds: Option<f64>) -> Phase {
        let kind = match name {
            PhaseName::Load => PhaseKind::Load,
            PhaseName::Get => PhaseKind::Get,
            PhaseName::Put => PhaseKind::Put,
            PhaseName::Delete => PhaseKind::Delete,
            PhaseName::Mixed => PhaseKind::Mixed { reads_percent: self.reads_percent },
            PhaseName::Cas => PhaseKind::Cas,
            PhaseName::Increment => PhaseKind::Increment,
            PhaseName::Lock => PhaseKind::Lock,
            PhaseName::Scan => PhaseKind::Scan,
            PhaseName::Transfer => PhaseKind::Transfer { totals_percent: self.totals_percent },
            PhaseName::ListAppend => PhaseKind::ListAppend,
            PhaseName::YcsbA => PhaseKind::Ycsb(Ycsb::A),
            PhaseName::YcsbB => PhaseKind::Ycsb(Ycsb::B),
            PhaseName::YcsbC => PhaseKind::Ycsb(Ycsb::C),
            PhaseName::YcsbD => PhaseKind::Ycsb(Ycsb::D),
            PhaseName::YcsbE => PhaseKind::Ycsb(Ycsb::E),
            PhaseName::YcsbF => PhaseKind::Ycsb(Ycsb::F),
            PhaseName::Verify => PhaseKind::Verify,
        };
        match kind.is_sequential() {
            true => Phase { kind, keys: self.keys, seconds: None },
            false => Phase { kind, keys: self.ops.unwrap_or(u64::MAX / 2), seconds },
        }
    }

    fn distribution(&self) -> Option<Distribution> {
        Some(match self.distribution? {
            DistributionName::Uniform => Distribution::Uniform,
            DistributionName::Zipfian => Distribution::Zipfian { theta: self.theta },
            DistributionName::Latest => Distribution::Latest { theta: self.theta },
            DistributionName::Hotspot => Distribution::HotSpot { keys: self.hot_keys, calls: self.hot_calls },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Args, clap::Error> {
        Args::try_parse_from(std::iter::once("kvbench").chain(line.split_whitespace()))
    }

    fn workload(line: &str) -> Workload {
        parsed(line).unwrap().workload().unwrap()
    }

    #[test]
    fn arguments_are_checked() {
        assert!(parsed("").is_ok(), "the seeds have a default");
        assert!(parsed("--seeds 127.0.0.1:1 load dance").is_err());
        assert!(parsed("--seeds 127.0.0.1:1 --reads-percent 101").is_err());
        assert!(parsed("--seeds 127.0.0.1:1 --condition bare").is_err());
        assert!(parsed("--seeds 127.0.0.1:1 --target null").is_err());
        assert!(parsed("--seeds 127.0.0.1:1 --rate fast").is_err());
        let args = parsed("--seeds 127.0.0.1:1,127.0.0.1:2 --batch 64 --distribution zipfian --seconds 2").unwrap();
        let workload = args.workload().unwrap();
        assert_eq!(args.seeds.len(), 2);
        assert_eq!(workload.distribution, Some(Distribution::Zipfian { theta: 0.99 }));
        assert_eq!(workload.phases[0].seconds, None, "the load phase must have no time limit");
        assert_eq!(workload.phases[1].seconds, Some(2.0));
        for negative in ["--seconds=-1", "--warmup=-1", "--rate=-1", "--find-knee --p99-ms 0"] {
            let args = parsed(&format!("--target null {negative}")).unwrap();
            assert!(args.workload().is_err(), "{negative}");
        }
    }

    #[test]
    fn each_load_mode_has_its_defaults() {
        let closed = workload("--target null");
        assert_eq!((closed.load_mode, closed.tasks, closed.warmup), (LoadMode::Closed, 64, Duration::from_secs(1)));
        let open = workload("--target null get --rate 1.5m");
        assert_eq!((open.load_mode, open.tasks), (LoadMode::Rate(1.5e6), 1_024));
        let ramp = workload("--target null get --find-knee --rate 20K");
        assert_eq!(ramp.load_mode, LoadMode::RateRamp(RateRamp { start_rate: 20_000.0, p99_us: 10_000.0 }));
        assert_eq!(ramp.phases[0].seconds, Some(3.0));
        let counted = workload("--target null get --ops 7");
        assert_eq!((counted.phases[0].keys, counted.phases[0].seconds), (7, None));
        assert_eq!(counted.warmup, Duration::ZERO);
    }

    #[test]
    fn thread_count_defaults_to_pinned_cpu_count() {
        let thread_config = parsed("--target null --pin 1,2").unwrap().thread_config().unwrap();
        assert_eq!((thread_config.threads, thread_config.clients), (2, 2));
        let thread_config = parsed("--target null --threads 2 --clients 5").unwrap().thread_config().unwrap();
        assert_eq!((thread_config.threads, thread_config.clients), (2, 5));
    }

    #[test]
    fn history_runs_get_a_fresh_key_prefix() {
        let one = workload("--target null --history h").prefix;
        let two = workload("--target null --history h").prefix;
        assert_eq!(one.len(), 8);
        assert_ne!(one, two);
    }
}
