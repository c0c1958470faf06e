//! The demo's progress output: one line per step, and a spinner on terminals.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Prints progress to standard output, or to standard error if standard output carries JSON.
pub struct Progress {
    to_stderr: bool,
    started: Instant,
    spinner: ProgressBar,
}

impl Progress {
    /// Starts the spinner and the clock.
    pub fn start(to_stderr: bool) -> Progress {
        let spinner = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
        if let Ok(style) = ProgressStyle::with_template("  {spinner} {msg}") {
            spinner.set_style(style);
        }
        spinner.enable_steady_tick(Duration::from_millis(100));
        Progress { to_stderr, started: Instant::now(), spinner }
    }

    /// Sets the spinner's message.
    pub fn set_status(&self, message: &str) {
        self.spinner.set_message(format!("{message} ..."));
    }

    /// Prints a successful step.
    pub fn step_ok(&self, verb: &str, message: &str) {
        self.line(&format!("  \u{2713} {verb:<10} {message}"));
    }

    /// Prints a failed step.
    pub fn step_failed(&self, verb: &str, message: &str) {
        self.line(&format!("  \u{2717} {verb:<10} {message}"));
    }

    /// Prints indented details of the previous step.
    pub fn details(&self, text: &str) {
        for line in text.lines() {
            self.line(format!("      {line}").trim_end());
        }
    }

    /// Prints `text` unchanged.
    pub fn line(&self, text: &str) {
        self.spinner
            .suspend(|| if self.to_stderr { ringkv_process::errln!("{text}") } else { crate::print_best_effort(text) });
    }

    /// Returns the seconds since [`Progress::start`].
    pub fn elapsed_secs(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    /// Removes the spinner.
    pub fn finish(&self) {
        self.spinner.finish_and_clear();
    }
}
