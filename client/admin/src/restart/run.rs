//! The loop of a [`Restart`], which surveys the cluster and calls the action.

use std::time::Duration;

use futures_util::future::join_all;
use ringkv_wire::ring::topology::NodeInfo;

use super::{Restart, RestartError};
use crate::text::names;
use crate::wait::{Goal, Step, TIMEOUT_MAX, Wait, WaitError};
use crate::{Admin, AdminError, Survey};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const NO_RETURN_REMEDY: &str =
    "read that node's log (`journalctl -u kvnode`, `kubectl describe pod`), and check that the command restarts it";

impl Restart {
    /// Runs the remaining steps. `action` makes one node restart, and may return before or after that has happened.
    /// `report` receives the state, again and again while the run waits. Dropping the future stops no further node.
    ///
    /// # Errors
    /// Any [`RestartError`].
    pub async fn run(
        &mut self,
        admin: &mut Admin,
        action: impl AsyncFn(&NodeInfo) -> Result<(), String>,
        mut report: impl FnMut(&str),
    ) -> Result<(), RestartError> {
        let timeout = self.options.timeout.min(TIMEOUT_MAX);
        while !self.steps.is_empty() {
            let next = wait_for(admin, timeout, |survey| self.next(survey), &mut report).await?;
            let labels = names(next.nodes.iter().map(|(node, _)| node.label()));
            report(&format!("restarting {labels}"));
            // Each action runs to its end, because one that is cut short may leave its node stopped.
            let act = async |node: &NodeInfo| {
                let result = tokio::time::timeout(timeout, action(node)).await;
                let late = || format!("the command for {} has not ended in time, and may still act", node.label());
                result.unwrap_or_else(|_| Err(late())).err()
            };
            let results = join_all(next.nodes.iter().map(|(node, _)| act(node))).await;
            let failures = Vec::from_iter(results.into_iter().flatten());
            if !failures.is_empty() {
                return Err(RestartError::Action(failures.join("; ")));
            }
            let boots = wait_for(admin, timeout, |survey| self.check_return(survey, &next), &mut report).await;
            let boots = boots.map_err(|error| match error {
                RestartError::TimedOut(state) => RestartError::TimedOut(format!("{state}; {NO_RETURN_REMEDY}")),
                error => error,
            })?;
            self.complete(&next, boots);
            report(&format!(
                "back: {labels}; {} of {} done",
                self.done.len(),
                self.done.len() + self.remaining().len()
            ));
        }
        Ok(())
    }
}

/// Surveys the cluster until `check` is done or fails.
async fn wait_for<T>(
    admin: &mut Admin,
    timeout: Duration,
    check: impl Fn(&Survey) -> Result<Step<T>, RestartError>,
    report: &mut impl FnMut(&str),
) -> Result<T, RestartError> {
    match Wait::new(timeout).observe(&mut Checked { admin, check }, |_, state| report(state)).await {
        Ok(result) => result,
        Err(WaitError::Failed(error)) => Err(error.into()),
        Err(WaitError::TimedOut(state) | WaitError::Cancelled(state)) => Err(RestartError::TimedOut(state)),
    }
}

/// The goal of [`wait_for`].
struct Checked<'a, F> {
    admin: &'a mut Admin,
    check: F,
}

impl<T, F: Fn(&Survey) -> Result<Step<T>, RestartError>> Goal for Checked<'_, F> {
    type Output = Result<T, RestartError>;
    const FINISHES_POLL: bool = true;

    fn interval(&self) -> Duration {
        self.admin.poll_interval(POLL_INTERVAL)
    }

    async fn poll(&mut self) -> Result<Step<Self::Output>, AdminError> {
        Ok(match (self.check)(&self.admin.survey().await?) {
            Ok(Step::Pending(state)) => Step::Pending(state),
            Ok(Step::Done(output)) => Step::Done(Ok(output)),
            Err(error) => Step::Done(Err(error)),
        })
    }
}
