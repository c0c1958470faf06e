//! `enginebench tree`: measures lookups, amplification, write stalls, recovery time and table metadata on one tree.

mod budgets;
mod counting;
mod disk;
mod executor;
mod fio;
mod harness;
mod memory;
mod overwrite;
mod restart;
mod soak;

use crate::report::Report;
use clap::ValueEnum;
use kvbench::report::figures::{Figure, Goal};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

/// Minimum entry count at any scale.
const ENTRIES_MIN: u64 = 1000;

/// Drives one shard's tree as a store does, and compares the results with their targets.
#[derive(clap::Args)]
pub struct Args {
    /// Scenarios to run [default: all except soak].
    scenarios: Vec<Scenario>,
    /// Scales entry counts and memory budgets, such as 0.01 for a quick run. The targets apply to scale 1.
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// Duration of the soak scenario, in seconds.
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Lookups in 1 million entries: from the memtable, from the block cache, and with default budgets.
    Memory,
    /// Lookups in 10 million entries with a small cache, compared with fio on the same disk.
    Disk,
    /// 10 overwrite passes over 2 million entries: write amplification, space amplification and put rate.
    Overwrite,
    /// Filter and index size per key, and the filter's false-positive rate.
    Budgets,
    /// Recovery after a crash, with a full memtable budget to replay.
    Restart,
    /// Put latency during minutes of overwrites at 70% of the peak rate. Runs only when named.
    Soak,
}

/// Settings and the report, shared by all scenarios.
struct Bench {
    dir: PathBuf,
    scale: f64,
    /// The name of the running scenario.
    scenario: String,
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

    /// Adds a result of the running scenario.
    fn row(&mut self, name: impl AsRef<str>, goal: Option<Goal>, value: f64, unit: &'static str) {
        self.report.figures.push(Figure { goal, ..Figure::new(&self.scenario, name.as_ref(), "Result", value, unit) });
    }
}

/// Runs the selected scenarios in `dir`, and prints a table after each.
pub fn run(args: &Args, dir: &Path, report: Report) -> anyhow::Result<()> {
    let scale = args.scale;
    anyhow::ensure!(scale > 0.0 && scale <= 400.0, "--scale must be above 0 and at most 400");
    let mut bench = Bench { dir: dir.to_owned(), scale, scenario: String::new(), report };
    let all = Scenario::value_variants().iter().copied().filter(|scenario| *scenario != Scenario::Soak);
    for scenario in if args.scenarios.is_empty() { all.collect() } else { args.scenarios.clone() } {
        bench.scenario = format!("{scenario:?}").to_lowercase();
        match scenario {
            Scenario::Memory => memory::run(&mut bench),
            Scenario::Disk => disk::run(&mut bench),
            Scenario::Overwrite => overwrite::run(&mut bench),
            Scenario::Budgets => budgets::run(&mut bench),
            Scenario::Restart => restart::run(&mut bench),
            Scenario::Soak => soak::run(&mut bench, Duration::from_secs(args.seconds)),
        }
        for Figure { table, row, value, unit, goal, .. } in &bench.report.figures {
            let line = json!({ "scenario": table, "row": row, "got": value, "unit": unit, "scale": scale });
            bench.report.append_json(&[line, goal.map(|goal| json!({ "asked": goal })).unwrap_or_default()])?;
        }
        bench.report.print()?;
    }
    Ok(())
}
