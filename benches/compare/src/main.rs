//! The same work on ringkv's engine and on other embedded engines, in turn.
//!
//! `cargo run --release -p ringkv-compare --features peers -- [--entries N] [--engines ..] [--rows ..]`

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
    let result = match &args.inner {
        None => compare::run(&args),
        Some(InternalCommand::Sweep { dir }) => cleanup::wait_and_remove(dir),
        Some(InternalCommand::Turn { turn: trial }) => {
            run_trial(trial).unwrap_or_else(|error| ChildMessage::Failed(error.to_string()).send());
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

/// Takes a turn and says its figures. Who started it may be killed: then nobody wants them.
fn run_trial(text: &str) -> Result<(), Error> {
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    let trial = serde_json::from_str(text).map_err(|_| Error::InvalidMessage { text: text.to_owned() })?;
    let metrics = trial::run(&trial)?;
    ChildMessage::Figures(Box::new(metrics)).send();
    Ok(())
}
