//! `kvctl demo cart`: both sides of a network partition write to one shopping cart, and no write is lost (DeCandia et
//! al., "Dynamo", 2007, §4.4).
//!
//! `scenario` has the steps, and `transcript` prints and checks them.

mod scenario;
mod transcript;

use std::fs;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use ringkv_process::signals::ShutdownSignals;
use ringkv_testbed::Relays;
use serde_json::json;

use super::DemoArgs;
use super::progress::Progress;
use transcript::Transcript;

/// The names of the nodes.
const NAMES: [&str; 3] = ["A", "B", "C"];

/// Runs the demo, and removes its files however it ends. Returns exit code 0 if every result is right, 1 if one is
/// wrong, and 130 after SIGINT or SIGTERM.
///
/// Returns an error (exit code 2) if the demo could not run to its end.
pub async fn run(args: &DemoArgs) -> anyhow::Result<ExitCode> {
    // From here on, a signal cannot end the process before it has removed its files.
    let mut signals = ShutdownSignals::listen(false).context("cannot install the signal handlers")?;
    let (dir, _lock) = super::data_dir(args)?;
    let progress = Progress::start(args.json.as_deref() == Some(Path::new("-")));
    let mut transcript = Transcript::new(&progress);
    let result = tokio::select! {
        // Ctrl-C also stops the nodes, which must not be reported as their failure.
        biased;
        _ = signals.next() => None,
        result = run_cluster(args, &dir, &mut transcript) => Some(result),
    };
    progress.finish();
    let _best_effort = fs::remove_dir_all(&dir);
    if let Some(demos) = dir.parent().filter(|_| args.data_dir.is_none()) {
        let _fails_unless_empty = fs::remove_dir(demos);
    }
    let Some(result) = result else {
        progress.line("\n  Interrupted. The nodes are stopped, and their files are removed.");
        return Ok(ExitCode::from(crate::EXIT_INTERRUPTED));
    };
    let (passed, seconds) = (transcript.has_passed(), progress.elapsed_secs());
    match result {
        Ok(()) => progress.line(&format!("\n  PASSED in {seconds:.1} s: no acknowledged write was lost.\n")),
        Err(error) if passed => return Err(error),
        Err(error) => progress.line(&format!("\n  FAILED: {error:#}\n")),
    }
    super::write_json(args, &json!({"passed": passed, "seconds": seconds, "steps": transcript.steps()}))?;
    Ok(ExitCode::from(u8::from(!passed)))
}

/// Starts the nodes and runs the scenario. The nodes stop when the future ends or is dropped.
async fn run_cluster(args: &DemoArgs, dir: &Path, transcript: &mut Transcript<'_>) -> anyhow::Result<()> {
    let mut relays = Relays::default();
    let mut cluster = super::cluster::plan(args, dir, &NAMES)?;
    cluster.route_through(&mut relays)?;
    cluster.start_all()?;
    let result = tokio::select! {
        result = scenario::run(super::cluster::args(&cluster), &relays, transcript) => result,
        error = cluster.unexpected_exit() => return Err(error),
    };
    result.map_err(|error| anyhow::anyhow!("{error:#}\n\n{}", cluster.log_tails()))
}
