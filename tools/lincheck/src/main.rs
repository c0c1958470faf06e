//! The `lincheck` command: checks histories written by `kvbench --history` and `kvsim run --history`.

use anyhow::Context;
use clap::Parser;
use lincheck::{History, Mutation, Report};
use std::fs::File;
use std::io::{self, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Check that key-value histories are linearizable, that each write was applied exactly once, and that
/// watchers received exactly the applied writes. Transactions on lists must be strictly serializable.
///
/// Exit code: 1 if any history has a violation; otherwise 2 if one is unreadable or undecided; otherwise 0.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// History files in JSON Lines format; `-` is standard input.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Maximum number of findings to print per file.
    #[arg(long, default_value_t = 5)]
    show: usize,
    /// Test the checker: make copies of each valid history with a falsified result or event, and check the copies. Exit
    /// code: 0 if all are rejected, 1 if one is not, 2 if a history is unreadable or has nothing to falsify.
    #[arg(long)]
    canary: bool,
    /// Print one JSON object per file, with `file`, `operations`, `keys`, `verdict` (`ok`, `wrong` or `undecided`) and
    /// `findings` (a list of messages).
    #[arg(long, conflicts_with = "canary")]
    json: bool,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let mut worst = 0;
    for file in &args.files {
        let result = if args.canary { check_canaries(file) } else { check_file(file, args.show, args.json) };
        let code = match result {
            Ok(code) => code,
            Err(error) => {
                let _ = writeln!(io::stderr(), "lincheck: {error:#}");
                2
            }
        };
        // A definite violation (1) takes precedence over an inconclusive result (2).
        worst = if worst == 1 || code == 1 { 1 } else { worst.max(code) };
    }
    ExitCode::from(worst)
}

fn read(file: &Path) -> anyhow::Result<History> {
    let name = file.display();
    let read = if file == Path::new("-") {
        lincheck::read_all(io::stdin().lock())
    } else {
        lincheck::read_all(BufReader::new(File::open(file).with_context(|| format!("{name}"))?))
    };
    read.with_context(|| format!("{name}"))
}

/// Applies each suitable [`Mutation`] to a history and checks that the result is rejected. Returns the exit code.
fn check_canaries(file: &Path) -> anyhow::Result<u8> {
    let name = file.display();
    let history = read(file)?;
    let mut worst = None;
    let of_ops = |mutation: Mutation| Some((format!("{mutation:?}"), lincheck::check(&mutation.apply(&history.ops)?)));
    let of_lists = lincheck::with_stale_list(&history.transactions).map(|mutated| lincheck::check_lists(&mutated));
    let of_lists = of_lists.map(|report| ("StaleList".to_owned(), report));
    for (mutation, report) in Mutation::ALL.into_iter().filter_map(of_ops).chain(of_lists) {
        let (code, verdict) = if report.has_violation() { (0, "rejected") } else { (1, "ACCEPTED") };
        print(format_args!("{name}: canary {mutation}: {verdict}"));
        worst = worst.max(Some(code));
    }
    worst.with_context(|| format!("{name}: no operation is suitable for a canary; record a longer history"))
}

fn check_file(file: &Path, show: usize, json: bool) -> anyhow::Result<u8> {
    let history = read(file)?;
    let started = Instant::now();
    let mut report = lincheck::check(&history.ops);
    let lists = lincheck::check_lists(&history.transactions);
    report.operations += lists.operations;
    report.keys += lists.keys;
    report.findings.extend(lists.findings);
    let (code, verdict) = match (report.is_ok(), report.has_violation()) {
        (true, _) => (0, "ok"),
        (false, true) => (1, "wrong"),
        (false, false) => (2, "undecided"),
    };
    if json {
        let findings: Vec<String> = report.findings.iter().take(show).map(ToString::to_string).collect();
        let file = file.display().to_string();
        let operations = report.operations;
        let keys = report.keys;
        let line = serde_json::json!({
            "file": file, "operations": operations, "keys": keys, "verdict": verdict, "findings": findings,
        });
        print(line);
        return Ok(code);
    }
    print_report(&file.display().to_string(), &report, show, started.elapsed());
    Ok(code)
}

/// Prints a line. A closed pipe must not change the exit code, so errors are ignored.
fn print(line: impl std::fmt::Display) {
    let _ = writeln!(io::stdout(), "{line}");
}

fn print_report(name: &str, report: &Report, show: usize, elapsed: Duration) {
    let operations = report.operations;
    let keys = report.keys;
    if report.is_ok() {
        return print(format_args!(
            "{name}: OK: {operations} operations on {keys} keys are linearizable ({elapsed:.1?})"
        ));
    }
    let findings = report.findings.len();
    print(format_args!("{name}: {findings} findings in {operations} operations on {keys} keys ({elapsed:.1?})"));
    for finding in report.findings.iter().take(show) {
        print(finding.to_string().trim_end());
    }
    if let Some(more) = report.findings.len().checked_sub(show).filter(|&more| more > 0) {
        print(format_args!("... and {more} more"));
    }
}
