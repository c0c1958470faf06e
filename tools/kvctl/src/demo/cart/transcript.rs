//! Runs, checks, prints and records the steps of the cart demo.

use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::Parser;
use serde::Serialize;
use tokio::time::sleep;

use crate::demo::progress::Progress;

/// The time for which a step is repeated. It only matters on a very slow machine, or if the cluster is at fault.
pub const PATIENCE: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The cluster's answer to a command.
#[derive(Debug, Serialize)]
pub struct Answer {
    /// The answer in words, on one or more lines.
    pub result: String,
    /// Whether the answer is the one that the scenario expects.
    pub passed: bool,
}

/// One step, as `--json` shows it.
#[derive(Debug, Serialize)]
pub struct Step {
    /// The kvctl command that has the same effect as the demo's call.
    command: String,
    #[serde(flatten)]
    answer: Answer,
}

/// The steps so far.
pub struct Transcript<'a> {
    progress: &'a Progress,
    steps: Vec<Step>,
}

impl<'a> Transcript<'a> {
    /// Starts an empty transcript that prints to `progress`.
    pub fn new(progress: &'a Progress) -> Transcript<'a> {
        Transcript { progress, steps: Vec::new() }
    }

    /// Returns the steps, of which only the last can have failed.
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    /// Returns whether no step has failed.
    pub fn has_passed(&self) -> bool {
        self.steps.iter().all(|step| step.answer.passed)
    }

    /// Prints the sentence that explains the next steps.
    pub fn narrate(&self, sentence: &str) {
        self.progress.line(&format!("\n  {sentence}"));
    }

    /// Prints the kvctl `arguments`, and repeats `attempt` until the cluster answers. Fails if that answer is wrong, or
    /// if the attempts still fail after [`PATIENCE`].
    pub async fn step(
        &mut self,
        arguments: &str,
        attempt: impl AsyncFnMut() -> anyhow::Result<Answer>,
    ) -> anyhow::Result<()> {
        let command = format!("kvctl {arguments}");
        debug_assert!(crate::Cli::try_parse_from(command.split(' ')).is_ok(), "invalid command: {command}");
        self.progress.line(&format!("    $ {command}"));
        self.progress.set_status("waiting for the cluster");
        let answer =
            retry(attempt).await.unwrap_or_else(|error| Answer { result: format!("{error:#}"), passed: false });
        let (passed, mark) = (answer.passed, if answer.passed { '\u{2713}' } else { '\u{2717}' });
        self.progress.details(&format!("{mark} {}", answer.result.replace('\n', "\n  ")));
        self.steps.push(Step { command, answer });
        ensure!(passed, "`kvctl {arguments}` did not have the expected result");
        Ok(())
    }
}

/// Repeats `attempt` until it succeeds. Returns its last error after [`PATIENCE`].
pub async fn retry<T, E>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> Result<T, E> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn errors_are_retried_but_a_wrong_answer_fails_at_once() {
        let progress = Progress::start(true);
        let (mut transcript, mut attempts) = (Transcript::new(&progress), 0);
        let attempt = async || {
            attempts += 1;
            ensure!(attempts > 1, "not ready");
            Ok(Answer { result: "no value".into(), passed: false })
        };
        assert!(transcript.step("get cart", attempt).await.is_err());
        assert!(attempts == 2 && !transcript.has_passed());
    }
}
