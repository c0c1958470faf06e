//! `kvsim fuzz`: runs consecutive seeds on one or more threads, then reports failures and coverage.

use super::{SimArgs, print_line, run_seed};
use clap::Args;
use comfy_table::{Table, TableStyle};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use kvsim::report;
use kvsim::report::coverage::Totals;
use kvsim::sim::silence_panics;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Interval between progress lines when standard error is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Arguments of `kvsim fuzz`.
#[derive(Debug, Args)]
pub struct FuzzArgs {
    /// Stop starting seeds after this many real seconds. Without this option or --seeds, run until interrupted.
    #[arg(long)]
    seconds: Option<u64>,
    /// Number of seeds to run.
    #[arg(long)]
    seeds: Option<u64>,
    /// First seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Number of worker threads.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1024))]
    jobs: u64,
    /// Run each seed once instead of twice. This is faster but skips the determinism check.
    #[arg(long)]
    once: bool,
    /// Also exit with code 1 if no seed hits a probe that a run of this size almost certainly reaches.
    #[arg(long, conflicts_with_all = ["with", "without", "faults", "minutes", "virtual_seconds"])]
    require_likely_probes: bool,
    /// Print one JSON object per seed and a final summary object instead of the table.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    sim: SimArgs,
}

/// Runs seeds until the time limit or the seed count is reached. Returns exit code 1 if a seed fails or if required
/// coverage is missing.
pub fn fuzz(args: &FuzzArgs) -> ExitCode {
    silence_panics();
    let display = ProgressDisplay::new();
    let work = Fuzzer {
        args,
        next_seed: AtomicU64::new(args.from),
        totals: Mutex::default(),
        started: Instant::now(),
        display,
    };
    std::thread::scope(|scope| {
        for _ in 0..args.jobs {
            // Each run stays on one thread, and a panic in it is reported with its seed.
            scope.spawn(|| work.run_seeds());
        }
    });
    work.finish()
}

struct Fuzzer<'a> {
    args: &'a FuzzArgs,
    next_seed: AtomicU64,
    totals: Mutex<Totals>,
    started: Instant,
    display: ProgressDisplay,
}

impl Fuzzer<'_> {
    fn totals(&self) -> MutexGuard<'_, Totals> {
        self.totals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run_seeds(&self) {
        let options = self.args.sim.options();
        let end = self.args.seeds.map_or(u64::MAX, |seeds| self.args.from.saturating_add(seeds));
        let deadline = self.args.seconds.map(|seconds| self.started + Duration::from_secs(seconds));
        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            let seed = self.next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= end {
                return;
            }
            let (outcome, cpu_ns) = run_seed(seed, &options, self.args.once);
            let runs = if self.args.once { 1 } else { 2 };
            let mut totals = self.totals();
            totals.add(seed, &outcome, runs, cpu_ns);
            self.display.update(|| progress(&totals, self.started.elapsed()));
            if self.args.json {
                self.display.print_line(report::json(seed, &options, &outcome, cpu_ns));
            } else if !outcome.violations.is_empty() {
                self.display.print_line(report::format_outcome(seed, &options, &outcome));
            }
        }
    }

    fn finish(self) -> ExitCode {
        self.display.finish();
        let elapsed = self.started.elapsed();
        let totals = self.totals.into_inner().unwrap_or_else(PoisonError::into_inner);
        if self.args.json {
            print_line(report::summary_json(&totals, elapsed.as_secs_f64()));
        } else {
            print_line(coverage_table(&totals));
            print_line(pairs_line(&totals));
            print_line(format_args!("{}\n{}", eligibility_line(&totals), progress(&totals, elapsed)));
            if !totals.failed_seeds.is_empty() {
                print_line(format_args!("failed seeds: {:?}", totals.failed_seeds));
            }
        }
        let mut missing = false;
        if self.args.require_likely_probes {
            for probe in totals.missing_likely() {
                eprintln!("no eligible seed has hit the probe \"{probe}\"; check that the simulator still reaches it");
                missing = true;
            }
        }
        ExitCode::from(u8::from(missing || !totals.failed_seeds.is_empty()))
    }
}

/// Formats the totals as one line.
fn progress(totals: &Totals, elapsed: Duration) -> String {
    format!(
        "{} seeds, {:.2}/s, {:.1} simulated hours, {:.0} times real time, {} faults, \
         {} operations ({} acknowledged), {} failed seeds",
        totals.seeds,
        totals.seeds as f64 / elapsed.as_secs_f64().max(1e-3),
        totals.virtual_ns as f64 / 3.6e12,
        totals.speedup(),
        totals.faults,
        totals.operations.0,
        totals.operations.1,
        totals.failed_seeds.len(),
    )
}

fn pairs_line(totals: &Totals) -> String {
    let count = totals.pairs_never_met().len();
    format!("{count} pairs of features and faults have never met; --json lists them")
}

fn eligibility_line(totals: &Totals) -> String {
    format!(
        "{} of {} seeds are eligible for coverage (at least 50 operations per virtual second, 30% acknowledged)",
        totals.eligible, totals.seeds
    )
}

/// Builds the table of hits per coverage probe.
fn coverage_table(totals: &Totals) -> Table {
    let mut table = Table::new();
    table.load_style(TableStyle::new()).set_header(["probe", "hits", "seeds", "per 1000"]);
    for (probe, hits) in &totals.probes {
        let per_1000 = totals.per_1000(hits).map_or_else(|| "-".to_owned(), |n| n.to_string());
        table.add_row([probe.clone(), hits.hits.to_string(), hits.seeds.to_string(), per_1000]);
    }
    table
}

/// Shows progress on standard error: a live status line on a terminal, and periodic lines otherwise.
struct ProgressDisplay {
    bar: ProgressBar,
    is_terminal: bool,
    last_printed: Mutex<Instant>,
}

impl ProgressDisplay {
    fn new() -> ProgressDisplay {
        let is_terminal = std::io::stderr().is_terminal();
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
        let style = ProgressStyle::with_template("{spinner} {wide_msg}");
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
        ProgressDisplay { bar, is_terminal, last_printed: Mutex::new(Instant::now()) }
    }

    fn update(&self, line: impl FnOnce() -> String) {
        if self.is_terminal {
            self.bar.set_message(line());
            self.bar.tick();
            return;
        }
        let mut last_printed = self.last_printed.lock().unwrap_or_else(PoisonError::into_inner);
        if last_printed.elapsed() >= PROGRESS_INTERVAL {
            *last_printed = Instant::now();
            eprintln!("{}", line());
        }
    }

    fn print_line(&self, line: impl std::fmt::Display) {
        self.bar.suspend(|| print_line(line));
    }

    fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvsim::sim::Outcome;

    #[test]
    fn coverage_table_shows_the_share_of_the_seeds() {
        let mut totals = Totals::default();
        let counters = [("flushes".to_owned(), 3)].into_iter().collect();
        let operations = (100, 90);
        let load_ns = 1_000_000_000;
        totals.add(
            0,
            &Outcome { operations, load_operations: operations, load_ns, counters, ..Outcome::default() },
            1,
            1,
        );
        let text = coverage_table(&totals).to_string();
        let row =
            |probe: &str| text.lines().find(|line| line.trim_start().starts_with(probe)).unwrap_or_default().to_owned();
        assert!(row("flush").contains("1000") && !row("compaction").contains("1000"), "{text}");
    }
}
