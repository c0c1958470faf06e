//! The steps of a scenario, and their forms in the terminal, in `--json` and on the page.

use std::sync::Mutex;

use clap::Parser;
use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::console::Report;
use super::lock;
use super::pace::Pace;

/// One step of a scenario.
#[derive(Debug, Default)]
pub struct Step {
    /// The explanation. It is empty if that of the previous step covers this one.
    pub text: String,
    /// The command that has the same effect.
    pub command: Option<String>,
    /// The path of the step's request, which the page draws.
    pub report: Option<Report>,
    /// The result, if the step checks one.
    pub answer: Option<Answer>,
}

/// The cluster's answer to a command.
#[derive(Debug)]
pub struct Answer {
    /// The answer in words, on one or more lines.
    pub result: String,
    /// Whether the answer is the one that the scenario expects.
    pub passed: bool,
}

/// The steps so far. The default prints nothing, and is for the page.
#[derive(Default)]
pub struct Transcript {
    steps: Mutex<Vec<Step>>,
    pub pace: Pace,
    /// Exists if the steps go to the terminal.
    spinner: Option<ProgressBar>,
    to_stderr: bool,
}

impl Transcript {
    /// Returns a transcript that prints each step, to standard error if standard output carries JSON.
    pub fn for_terminal(to_stderr: bool) -> Transcript {
        Transcript { spinner: Some(crate::output::spinner("  {spinner} {msg}")), to_stderr, ..Transcript::default() }
    }

    pub fn is_for_terminal(&self) -> bool {
        self.spinner.is_some()
    }

    /// Adds a step. The terminal omits a command without an answer, such as a firewall rule for real hosts.
    pub fn push(&self, step: Step) {
        if !step.text.is_empty() {
            self.line(&format!("\n  {}", step.text));
        }
        if self.is_for_terminal()
            && let (Some(command), Some(Answer { result, passed })) = (&step.command, &step.answer)
        {
            debug_assert!(crate::Cli::try_parse_from(command.split(' ')).is_ok(), "invalid command: {command}");
            self.line(&format!("    $ {command}"));
            self.details(&format!("{} {}", mark(*passed), result.replace('\n', "\n  ")));
        }
        lock(&self.steps).push(step);
    }

    /// Returns whether no answer was wrong.
    pub fn has_passed(&self) -> bool {
        lock(&self.steps).iter().filter_map(|step| step.answer.as_ref()).all(|answer| answer.passed)
    }

    /// Returns the steps that have an answer, as `--json` shows them.
    pub fn to_json(&self) -> Value {
        let checked = |step: &Step| {
            let Answer { result, passed } = step.answer.as_ref()?;
            Some(json!({"command": step.command, "result": result, "passed": passed}))
        };
        lock(&self.steps).iter().filter_map(checked).collect()
    }

    /// Returns all steps, as the page shows them.
    pub fn to_page(&self) -> Value {
        let shown = |step: &Step| {
            let is_wrong = step.answer.as_ref().is_some_and(|answer| !answer.passed);
            let warning = if is_wrong { "This result is wrong. The expected one was: " } else { "" };
            json!({"text": format!("{warning}{}", step.text), "command": step.command, "result": step.report})
        };
        lock(&self.steps).iter().map(shown).collect()
    }

    /// Prints the result of a measurement on one line.
    pub fn result(&self, passed: bool, verb: &str, message: &str) {
        self.line(&format!("  {} {verb:<10} {message}", mark(passed)));
    }

    /// Prints indented details of the previous step.
    pub fn details(&self, text: &str) {
        for line in text.lines() {
            self.line(format!("      {line}").trim_end());
        }
    }

    /// Prints `text` unchanged.
    pub fn line(&self, text: &str) {
        let print = || if self.to_stderr { ringkv_process::errln!("{text}") } else { crate::print_best_effort(text) };
        self.spinner.iter().for_each(|spinner| spinner.suspend(print));
    }

    /// Sets the spinner's message.
    pub fn set_status(&self, message: &str) {
        self.spinner.iter().for_each(|spinner| spinner.set_message(format!("{message} ...")));
    }

    pub fn remove_spinner(&self) {
        self.spinner.iter().for_each(ProgressBar::finish_and_clear);
    }

    /// Returns the seconds since [`Transcript::for_terminal`].
    pub fn elapsed_secs(&self) -> f64 {
        self.spinner.as_ref().map_or(0.0, |spinner| spinner.elapsed().as_secs_f64())
    }
}

fn mark(passed: bool) -> char {
    if passed { '\u{2713}' } else { '\u{2717}' }
}
