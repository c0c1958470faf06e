//! What the demo says while it runs: one line a step, a spinner meanwhile when a person watches.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Tells the steps on standard output, or on standard error when that is taken by JSON.
pub struct Progress {
    to_stderr: bool,
    started: Instant,
    spinner: ProgressBar,
}

impl Progress {
    /// A story that begins now.
    pub fn start(to_stderr: bool) -> Progress {
        let spinner = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
        if let Ok(style) = ProgressStyle::with_template("  {spinner} {msg}") {
            spinner.set_style(style);
        }
        spinner.enable_steady_tick(Duration::from_millis(100));
        Progress { to_stderr, started: Instant::now(), spinner }
    }

    /// What is going on now.
    pub fn set_status(&self, message: &str) {
        self.spinner.set_message(format!("{message} ..."));
    }

    /// A step that is done.
    pub fn step_ok(&self, verb: &str, message: &str) {
        self.line(&format!("  \u{2713} {verb:<10} {message}"));
    }

    /// A step that went wrong.
    pub fn step_failed(&self, verb: &str, message: &str) {
        self.line(&format!("  \u{2717} {verb:<10} {message}"));
    }

    /// More about the step before.
    pub fn details(&self, text: &str) {
        for line in text.lines() {
            self.line(format!("      {line}").trim_end());
        }
    }

    /// A line as it is.
    pub fn line(&self, text: &str) {
        self.spinner.suspend(|| if self.to_stderr { eprintln!("{text}") } else { crate::print_best_effort(text) });
    }

    /// Seconds since the beginning.
    pub fn elapsed_secs(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    /// No more spinner.
    pub fn finish(&self) {
        self.spinner.finish_and_clear();
    }
}
