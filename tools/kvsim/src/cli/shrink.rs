//! `kvsim shrink`: minimizes a failing run.

use super::{SeedArgs, print_line};
use clap::Args;
use kvsim::report;
use kvsim::shrink::{self, ShrinkResult, violated_property};
use kvsim::sim::{run, silence_panics};
use std::process::ExitCode;

/// Arguments of `kvsim shrink`.
#[derive(Debug, Args)]
pub struct ShrinkArgs {
    #[command(flatten)]
    seed_args: SeedArgs,
    /// Maximum number of runs to try.
    #[arg(long, default_value_t = 200)]
    runs: u64,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

/// Searches for the smallest variant of a run that violates the same property. Returns exit code 1 if the seed fails
/// and 0 if it passes.
pub fn shrink(args: &ShrinkArgs) -> ExitCode {
    silence_panics();
    let seed = args.seed_args.seed;
    let options = args.seed_args.options();
    let on_progress = |shrunk: &ShrinkResult| {
        let faults = shrunk.outcome.faults.len();
        eprintln!(
            "run {}: still fails with {faults} faults: kvsim {}",
            shrunk.runs,
            report::command_line("run", seed, &shrunk.options)
        );
    };
    let Some(shrunk) = shrink::shrink(&options, args.runs, |options| run(seed, options), on_progress) else {
        eprintln!("seed {seed} passes: nothing to shrink");
        return ExitCode::SUCCESS;
    };
    if args.json {
        print_line(report::json(seed, &shrunk.options, &shrunk.outcome, 0));
    } else {
        let first = shrunk.outcome.violations.first().map_or("", String::as_str);
        print_line(report::format_outcome(seed, &shrunk.options, &shrunk.outcome));
        print_line(format_args!("violated property: {} ({} runs)", violated_property(first), shrunk.runs));
        for fault in &shrunk.outcome.faults {
            print_line(format_args!("fault {} at {:.3} s: {}", fault.id, fault.at_ns as f64 / 1e9, fault.kind.name()));
        }
        print_line(format_args!("smallest failing run: kvsim {}", report::command_line("run", seed, &shrunk.options)));
    }
    ExitCode::from(1)
}
