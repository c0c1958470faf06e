//! What the commands that wait have in common: Ctrl-C, exit codes and a progress bar.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use ringkv_admin::wait::{Wait, WaitError};
use ringkv_process::errln;

use crate::output::progress_bar;

/// Exit code of `compact` and `repair` if some replicas could not take part.
const EXIT_INCOMPLETE: u8 = 4;
/// The time between two progress lines, without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Returns a wait that ends after `timeout` or on Ctrl-C.
pub fn start(timeout: Option<Duration>) -> Wait {
    Wait::new(timeout).cancel_on(async {
        if tokio::signal::ctrl_c().await.is_err() {
            // Without a handler, the signal ends the process.
            std::future::pending::<()>().await;
        }
    })
}

/// The error of a wait that a timeout or Ctrl-C has ended.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Unfinished {
    pub exit_code: u8,
    message: String,
}

/// Returns the error of work that Ctrl-C has ended.
pub fn interrupted() -> anyhow::Error {
    Unfinished { exit_code: crate::EXIT_INTERRUPTED, message: "interrupted".to_owned() }.into()
}

/// Converts the error of a wait. After a timeout or Ctrl-C, the message ends with `advice`.
pub fn explain(error: WaitError, advice: &str) -> anyhow::Error {
    let (exit_code, why, state) = match error {
        WaitError::Failed(error) => return error.into(),
        WaitError::TimedOut(state) => (crate::EXIT_UNFINISHED, "timed out", state),
        WaitError::Cancelled(state) => (crate::EXIT_INTERRUPTED, "interrupted", state),
    };
    Unfinished { exit_code, message: format!("{why}, and stopped waiting ({state}); {advice}") }.into()
}

/// Returns the exit code for a wait whose goal tells whether the work is complete. [`explain`] takes the `advice`.
pub fn conclude(result: Result<bool, WaitError>, advice: &str) -> anyhow::Result<ExitCode> {
    let is_complete = result.map_err(|error| explain(error, advice))?;
    Ok(ExitCode::from(if is_complete { 0 } else { EXIT_INCOMPLETE }))
}

/// A progress bar on a terminal, and otherwise lines on standard error. Dropping the value removes the bar.
pub struct Progress {
    bar: ProgressBar,
    last_line: Instant,
}

impl Progress {
    pub fn new() -> Progress {
        Progress { bar: progress_bar(Some(1), "{bar:24} {wide_msg}"), last_line: Instant::now() }
    }

    pub fn show(&mut self, done: usize, all: usize, text: &str) {
        if self.bar.is_hidden() && self.last_line.elapsed() >= LINE_INTERVAL {
            errln!("{text}");
            self.last_line = Instant::now();
        }
        self.bar.set_length(all.max(1) as u64);
        self.bar.set_position(done as u64);
        self.bar.set_message(text.to_owned());
    }
}

/// Returns an observer of a wait that prints each new state after `prefix`.
pub fn print_changes<G>(prefix: &str) -> impl FnMut(&G, &str) {
    let mut last = String::new();
    move |_, state| {
        if state != last {
            errln!("{prefix}: {state}");
            last = state.to_owned();
        }
    }
}
