//! Storage engine benchmarks on one shard's tree, without a server.
//!
//! The scenarios measure lookups, amplification, write stalls, recovery time, table metadata size, and the effect of
//! block and value sizes. Each result is printed with its target, if it has one.
//!
//! `cargo bench -p ringkv-benches --bench engine -- [SCENARIO..] [--dir PATH] [--json FILE] [--scale F]`

mod budgets;
mod counting;
mod data;
mod disk;
mod environment;
mod executor;
mod fio;
#[cfg(feature = "peers")]
mod fjall;
mod harness;
mod hiccups;
mod memory;
mod memtables;
mod overwrite;
mod report;
mod restart;
mod sizes;
mod soak;

use anyhow::Context;
use clap::{Parser, ValueEnum};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use report::Report;
use std::path::PathBuf;
use std::time::Duration;
use tempfile::TempDir;

/// Minimum entry count at any scale.
const ENTRIES_MIN: u64 = 1000;

#[derive(Parser)]
#[command(name = "engine", about = "Benchmarks the storage engine on one shard's tree.")]
struct Args {
    /// Scenarios to run [default: all except sizes and soak].
    scenarios: Vec<Scenario>,
    /// Directory for data files. Each scenario creates a temporary subdirectory and removes it afterward.
    #[arg(long, default_value = env!("CARGO_TARGET_TMPDIR"))]
    dir: PathBuf,
    /// Appends one JSON line per result row to this file.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Scales entry counts and memory budgets, such as 0.01 for a quick run. The targets apply to scale 1.
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// Duration of the soak scenario, in seconds.
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// Passed by `cargo bench` and ignored.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Lookups in 1 million entries: from the memtable, from the block cache, and with default budgets.
    Memory,
    /// Lookups in 10 million entries with a small cache, compared with fio on the same disk.
    Disk,
    /// 10 overwrite passes over 2 million entries: write amplification, space amplification and put rate.
    Overwrite,
    /// Filter and index size per key, and the filter's false-positive rate.
    Budgets,
    /// The memtable compared with ordered maps: put, get, scan and seek.
    Memtables,
    /// Read and compaction cost at several block and value sizes. Runs only when named.
    Sizes,
    /// Recovery after a crash, with a full memtable budget to replay.
    Restart,
    /// Put latency during minutes of overwrites at 70% of the peak rate. Runs only when named.
    Soak,
}

/// Settings and the report, shared by all scenarios.
struct Bench {
    dir: PathBuf,
    scale: f64,
    report: Report,
}

impl Bench {
    /// Scales an entry count.
    fn scaled(&self, entries: u64) -> u64 {
        ((entries as f64 * self.scale) as u64).max(ENTRIES_MIN)
    }

    /// Returns the scaled memtable budget. Scaling it preserves the number of flushes, and so the write amplification.
    fn memtable_bytes(&self) -> usize {
        (harness::MEMTABLE_BYTES as f64 * self.scale) as usize
    }

    /// Returns the scaled cache budget.
    fn cache_bytes(&self) -> usize {
        (harness::CACHE_BYTES as f64 * self.scale) as usize
    }

    /// Creates an empty directory that is removed on drop.
    fn temp_dir(&self) -> TempDir {
        TempDir::with_prefix_in("engine-", &self.dir).expect("failed to create a directory under --dir")
    }

    /// Returns a progress bar, which draws only on a terminal.
    fn progress(&self, label: &str, steps: u64) -> ProgressBar {
        let style = ProgressStyle::with_template("{msg} {wide_bar} {percent}% {eta}").expect("the template is valid");
        let bar = ProgressBar::with_draw_target(Some(steps), ProgressDrawTarget::stderr_with_hz(4));
        bar.with_style(style).with_message(label.to_owned())
    }
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    anyhow::ensure!(
        args.scale > 0.0 && args.scale.is_finite(),
        "--scale must be positive and finite, got {}",
        args.scale
    );
    std::fs::create_dir_all(&args.dir).with_context(|| format!("creating {}", args.dir.display()))?;
    let environment = environment::describe(&args.dir, args.scale);
    let mut bench = Bench { dir: args.dir, scale: args.scale, report: Report::new(args.json.as_deref(), environment)? };
    let all = Scenario::value_variants()
        .iter()
        .copied()
        .filter(|scenario| !matches!(scenario, Scenario::Soak | Scenario::Sizes));
    let selected = if args.scenarios.is_empty() { all.collect() } else { args.scenarios };
    for scenario in selected {
        match scenario {
            Scenario::Memory => memory::run(&mut bench),
            Scenario::Disk => disk::run(&mut bench),
            Scenario::Overwrite => overwrite::run(&mut bench),
            Scenario::Budgets => budgets::run(&mut bench),
            Scenario::Memtables => memtables::run(&mut bench),
            Scenario::Sizes => sizes::run(&mut bench),
            Scenario::Restart => restart::run(&mut bench),
            Scenario::Soak => soak::run(&mut bench, Duration::from_secs(args.seconds)),
        }
        bench.report.print()?;
    }
    Ok(())
}
