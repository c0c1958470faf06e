//! `kvsim shrink`: a smaller variant of a failing seed.

use super::{SeedArgs, print_line};
use clap::Args;
use kvsim::report;
use kvsim::shrink::{self, ShrinkResult, violated_property};
use kvsim::sim::{run, silence_panics};
use std::process::ExitCode;

/// See [`shrink`].
#[derive(Debug, Args)]
pub struct ShrinkArgs {
    #[command(flatten)]
    chosen: SeedArgs,
    /// Tries at most so many variants.
    #[arg(long, default_value_t = 200)]
    runs: u64,
    /// Says the result as one JSON object.
    #[arg(long)]
    json: bool,
}

/// Makes a seed smaller as long as it breaks the same property. Exit code 1 when it does, 0 when nothing is wrong with it.
pub fn shrink(args: &ShrinkArgs) -> ExitCode {
    silence_panics();
    let (seed, options) = (args.chosen.seed, args.chosen.options());
    let on_progress = |shrunk: &ShrinkResult| {
        let faults = shrunk.outcome.faults.len();
        eprintln!(
            "run {}: still fails with {faults} faults: kvsim {}",
            shrunk.runs,
            report::command_line("run", seed, &shrunk.options)
        );
    };
    let Some(shrunk) = shrink::shrink(&options, args.runs, |options| run(seed, options), on_progress) else {
        eprintln!("seed {seed}: nothing is wrong, so there is nothing to make smaller");
        return ExitCode::SUCCESS;
    };
    if args.json {
        print_line(report::json(seed, &shrunk.options, &shrunk.outcome, 0));
    } else {
        let first = shrunk.outcome.violations.first().map_or("", String::as_str);
        print_line(report::format_outcome(seed, &shrunk.options, &shrunk.outcome));
        print_line(format_args!("broken: {} ({} runs)", violated_property(first), shrunk.runs));
        for fault in &shrunk.outcome.faults {
            print_line(format_args!("fault {} at {:.3} s: {}", fault.id, fault.at_ns as f64 / 1e9, fault.kind.name()));
        }
        print_line(format_args!("smallest: kvsim {}", report::command_line("run", seed, &shrunk.options)));
    }
    ExitCode::from(1)
}
