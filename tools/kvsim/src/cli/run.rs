//! `kvsim run`: runs one seed and reports the outcome.

use super::{SeedArgs, print_line, run_seed};
use anyhow::Context;
use clap::Args;
use kvsim::plan::Plan;
use kvsim::report;
use std::fs::File;
use std::io::BufWriter;
use std::path::PathBuf;
use std::process::ExitCode;

/// Arguments of `kvsim run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    #[command(flatten)]
    seed_args: SeedArgs,
    /// Run the seed once instead of twice. This is faster but skips the determinism check.
    #[arg(long)]
    once: bool,
    /// Write the clients' operation history to this file, in `lincheck`'s input format.
    #[arg(long)]
    history: Option<PathBuf>,
    /// Print the plan derived from the seed to standard error.
    #[arg(short, long)]
    verbose: bool,
    /// Print the outcome as one JSON object.
    #[arg(long)]
    json: bool,
}

/// Runs a seed and prints the outcome. Returns exit code 1 if there are violations.
pub fn run(args: &RunArgs) -> anyhow::Result<ExitCode> {
    let seed = args.seed_args.seed;
    let options = args.seed_args.options();
    if args.verbose {
        eprintln!("{:#?}", Plan::new(seed, &options));
    }
    let (outcome, cpu_ns) = run_seed(seed, &options, args.once);
    if args.json {
        print_line(report::json(seed, &options, &outcome, cpu_ns));
    } else {
        print_line(report::format_outcome(seed, &options, &outcome));
    }
    if let Some(path) = &args.history {
        let file = File::create(path).with_context(|| format!("cannot create history file {}", path.display()))?;
        lincheck::write(&outcome.history, BufWriter::new(file))?;
    }
    Ok(ExitCode::from(u8::from(!outcome.violations.is_empty())))
}
