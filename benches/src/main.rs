//! The `enginebench` command: measures the storage engine without a server. `benches/README.md` describes the method.
//!
//! [`compare`] runs the embedded database beside other engines. Keys, values, histograms, the noise meter, tables and
//! charts come from `kvbench`.

mod cleanup;
mod compare;
mod data;
mod report;

use clap::{Parser, Subcommand};
use cleanup::ScratchDir;
use report::Report;
use std::path::PathBuf;

/// Benchmarks ringkv's storage engine, and prints the results as Markdown tables.
#[derive(Parser)]
#[command(name = "enginebench", version)]
struct Args {
    /// Parent directory for the data. A temporary subdirectory is created there and removed on exit.
    #[arg(long, default_value = ".", global = true)]
    dir: PathBuf,
    /// Appends one JSON line per trial to this file.
    #[arg(long, value_name = "FILE", global = true)]
    json: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Compare(compare::Args),
    /// Runs one workload on one engine, as a child process of `compare`.
    #[command(hide = true)]
    Trial {
        parameters: String,
    },
    /// Removes a directory when standard input closes.
    #[command(hide = true)]
    Cleanup {
        scratch: PathBuf,
    },
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    match &args.command {
        Command::Compare(compare_args) => {
            let scratch = ScratchDir::new(&args.dir)?;
            let report = Report::open(args.json.as_deref(), scratch.path())?;
            compare::run(compare_args, scratch.path(), report)
        }
        Command::Trial { parameters } => compare::run_as_child(parameters),
        Command::Cleanup { scratch } => cleanup::wait_and_remove(scratch),
    }
}
