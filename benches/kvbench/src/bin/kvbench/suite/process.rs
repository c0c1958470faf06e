//! Runs short commands, and waits without blocking the thread, which must stay free to handle Ctrl-C.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use ringkv_admin::wait::repeat;
use tokio::time::timeout;

/// The longest wait for a server to start or for a command to end.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(120);
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Repeats `attempt` until it returns a value or an error, for at most `limit`. `what` follows "waiting until".
pub async fn wait_for<T>(
    what: &str,
    limit: Duration,
    attempt: impl AsyncFnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let value = repeat(limit, POLL_INTERVAL, attempt, |result| !matches!(result, Ok(None))).await?;
    value.with_context(|| format!("timed out after {limit:?} of waiting until {what}"))
}

/// Runs a short command, and returns its standard output. Fails unless it succeeds within [`STEP_TIMEOUT`].
pub async fn run_to_end(program: &Path, args: &[&str]) -> anyhow::Result<String> {
    let line = format!("`{} {}`", program.file_name().unwrap_or_default().display(), args.join(" "));
    let mut command = tokio::process::Command::new(program);
    let output = timeout(STEP_TIMEOUT, command.args(args).stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let output =
        output.with_context(|| format!("{line} did not end"))?.with_context(|| format!("cannot run {line}"))?;
    ensure!(output.status.success(), "{line} failed ({}): {}", output.status, last_line(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn last_line(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    // A usage error ends with hints, which do not name the cause.
    let error = text.lines().rfind(|line| line.starts_with("error"));
    error.or(text.lines().rfind(|line| !line.trim().is_empty())).unwrap_or("(nothing)").to_owned()
}
