//! A benchmark that runs the same workloads on ringkv's embedded database and on other embedded engines.
//!
//! A *trial* is one workload on one engine, in a child process. A *run* is one pass over all trials. The report shows
//! the median over all runs. `benches/compare/README.md` describes the method.
//!
//! `cargo run --profile dist -p ringkv-compare --features peers -- [--entries N] [--engines ..] [--workloads ..]`

mod args;
mod cleanup;
mod compare;
mod data;
mod engine;
mod error;
mod meters;
mod metrics;
mod report;
mod trial;
mod workload;

use args::{Args, InternalCommand};
use clap::Parser;
use error::Error;
use rustix::process::{Signal, set_parent_process_death_signal};
use std::process::ExitCode;
use trial::ChildMessage;

fn main() -> ExitCode {
    let args = Args::parse();
    let result = match &args.command {
        None => compare::run(&args),
        Some(InternalCommand::Cleanup { dir }) => cleanup::wait_and_remove(dir),
        Some(InternalCommand::Trial { json }) => {
            run_trial(json).unwrap_or_else(|error| ChildMessage::Failed(error.to_string()).send());
            Ok(())
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ringkv-compare: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the trial that the JSON in `text` describes and sends its metrics to the parent process.
fn run_trial(text: &str) -> Result<(), Error> {
    // Exit if the parent is killed, because the result would have no reader.
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    let trial = serde_json::from_str(text).map_err(|_| Error::InvalidMessage { text: text.to_owned() })?;
    let metrics = trial::run(&trial)?;
    ChildMessage::Finished(Box::new(metrics)).send();
    Ok(())
}
