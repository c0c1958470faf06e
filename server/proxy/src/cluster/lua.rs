//! Runs Lua scripts on a [`Workspace`], without stalling the worker.
//!
//! A script first runs on the worker's thread, within limits that only short scripts meet. A run has no effect outside
//! its workspace, so a script that exceeds them starts again on another thread with medium limits, and then with the
//! full ones. Each level has its own threads (a multilevel feedback queue), so a script that only has a large value
//! never waits for an endless loop to reach the full limits.

mod budget;
mod json;
mod library;
mod pattern;
mod threads;
mod values;
mod vm;

pub use threads::Threads;

use super::Cluster;
use super::failure::{Failure, REVOKED};
use crate::commands::interpret::Workspace;
use crate::commands::script::Call;
use crate::limits::{SLICE, SMALL_BYTES};
use crate::resp::write;
use budget::{Limits, Stop};
use std::sync::Arc;
use std::time::{Duration, Instant};
use vm::Vm;

/// Maximum length of a script that is compiled on the worker's thread.
const SHORT_SOURCE_BYTES_MAX: usize = 16 << 10;
const BUSY: &str = "NOTAPPLIED the script did not end within --timeout-ms, or waited for other long ones; retry later";

/// The interpreter for the short runs of one token on one worker.
#[derive(Default)]
pub struct ShortRuns {
    vm: Option<Vm>,
    /// The time that scripts have taken since the last yield.
    busy: Duration,
}

/// Runs `call` on the worker's thread, and returns its encoded reply. Returns `None`, and leaves `workspace`
/// unchanged, if it needs [`run_long`].
pub async fn run_short(cluster: &Cluster, call: &Call, workspace: &mut Workspace) -> Option<Vec<u8>> {
    if call.script.source.len() > SHORT_SOURCE_BYTES_MAX || call.argument_bytes() > SMALL_BYTES {
        return None;
    }
    // The yield holds the lock, so that many waiting scripts cannot each take a slice before the sockets are polled.
    let mut runs = cluster.short_runs.lock().await;
    // `run_long` refuses the scripts that a revoked token has left behind.
    if cluster.revocation.has_happened() {
        return None;
    }
    if runs.busy >= SLICE {
        runs.busy = Duration::ZERO;
        tokio::task::yield_now().await;
    }
    let started = Instant::now();
    let outcome = Vm::run(&mut runs.vm, call, workspace.fork(&call.keys), Limits::SHORT);
    runs.busy += started.elapsed();
    (!matches!(outcome, Err(Stop::Limit(_)))).then(|| finish(cluster, call, outcome, workspace))
}

/// Runs `call` on another thread, and returns its encoded reply.
///
/// # Errors
/// If the script does not end within the timeout, or the token is revoked.
pub async fn run_long(cluster: &Cluster, call: &Arc<Call>, workspace: &mut Workspace) -> Result<Vec<u8>, Failure> {
    let coordination = &cluster.coordination;
    let run = async {
        match run_on_thread(cluster, call, workspace, &coordination.medium_runs, Limits::MEDIUM).await? {
            Err(Stop::Limit(_)) => run_on_thread(cluster, call, workspace, &coordination.long_runs, Limits::LONG).await,
            outcome => Ok(outcome),
        }
    };
    let outcome = tokio::time::timeout(cluster.settings.timeout, run).await.map_err(|_| BUSY)??;
    Ok(finish(cluster, call, outcome, workspace))
}

/// Runs `call` on one of `threads`, and again if it is preempted. Dropping the future stops the script.
async fn run_on_thread(
    cluster: &Cluster,
    call: &Arc<Call>,
    workspace: &Workspace,
    threads: &Arc<Threads>,
    limits: Limits,
) -> Result<vm::Outcome, Failure> {
    loop {
        let permit = threads.acquire(cluster.tenant).await.ok_or(BUSY)?;
        // A connection outlasts the token of its earlier commands if it has logged out behind them.
        if cluster.revocation.has_happened() {
            return Err(REVOKED.into());
        }
        let preempted = permit.preempted();
        let call = call.clone();
        let fork = workspace.fork(&call.keys);
        let waiting = Arc::new(());
        let caller = Arc::downgrade(&waiting);
        let outcome = tokio::task::spawn_blocking(move || {
            // The thread keeps the permit, because a script stops only at its next check.
            let _permit = permit;
            Vm::run_for(caller, &call, fork, limits)
        });
        tokio::select! {
            biased;
            outcome = outcome => return outcome.map_err(|_| BUSY.into()),
            () = preempted => drop(waiting),
        }
    }
}

fn finish(cluster: &Cluster, call: &Call, outcome: vm::Outcome, workspace: &mut Workspace) -> Vec<u8> {
    write::error_reply(&match outcome {
        Ok((reply, fork)) => {
            workspace.merge(fork);
            return reply;
        }
        Err(Stop::Limit(limit)) => format!("ERR {}; the script has written nothing", limit.text()),
        Err(Stop::Refused(text)) => format!("{text}; the script has written nothing"),
        Err(Stop::Syntax(text)) => {
            cluster.scripts().forget(&call.script.digest);
            format!("ERR Error compiling script (new function): {text}")
        }
    })
}
