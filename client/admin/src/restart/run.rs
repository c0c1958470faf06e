//! The loop of a [`Restart`], which surveys the cluster and calls the action.
//!
//! # Invariants
//!
//! - The run stops a running node only if it has held the lease since before the survey that allows the stop.
//! - Each chosen node is either done or in a remaining step, and becomes done once.

use std::time::Duration;

use futures_util::future::join_all;
use ringkv_wire::access::Right;
use ringkv_wire::ring::topology::NodeInfo;

use super::lease::{Lease, Standing};
use super::{Next, Restart, RestartError, boots};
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
        report: impl FnMut(&str),
    ) -> Result<(), RestartError> {
        admin.require(Right::Admin)?;
        let mut lease = Lease::new(admin);
        let result = self.run_steps(admin, &mut lease, action, report).await;
        // A command that has failed or timed out may still act, so its lease is left to expire.
        lease.is_wanted = lease.covers_command;
        lease.update(admin).await;
        result
    }

    async fn run_steps(
        &mut self,
        admin: &mut Admin,
        lease: &mut Lease,
        action: impl AsyncFn(&NodeInfo) -> Result<(), String>,
        mut report: impl FnMut(&str),
    ) -> Result<(), RestartError> {
        let timeout = self.options.timeout.min(TIMEOUT_MAX);
        while !self.steps.is_empty() {
            let choose = |survey: &Survey, lease: &mut Lease| self.next_with_lease(survey, lease);
            let next = wait_for(Checked { admin, lease, check: choose }, timeout, &mut report).await?;
            let labels = names(next.nodes.iter().map(|(node, _)| node.label()));
            for outage in &next.outages {
                report(&format!("outage while {labels} is down: {outage}"));
            }
            report(&format!("restarting {labels}"));
            // Each action runs to its end, because one that is cut short may leave its node stopped.
            let act = async |node: &NodeInfo| {
                let result = tokio::time::timeout(timeout, action(node)).await;
                let late = || format!("the command for {} has not ended in time, and may still act", node.label());
                result.unwrap_or_else(|_| Err(late())).err()
            };
            assert!(lease.is_wanted, "the next poll must not release the lease under a command");
            assert!(next.ids().iter().all(|id| !self.done.contains(id)), "a node must not restart twice");
            lease.covers_command = true;
            let actions = join_all(next.nodes.iter().map(|(node, _)| act(node)));
            let results = lease.keep_during(admin, actions).await;
            let failures = Vec::from_iter(results.into_iter().flatten());
            if !failures.is_empty() {
                return Err(RestartError::Action(failures.join("; ")));
            }
            let check = |survey: &Survey, lease: &mut Lease| {
                lease.covers_command &= !next.has_stopped(survey);
                self.check_return(survey, &next)
            };
            let boots = wait_for(Checked { admin, lease, check }, timeout, &mut report).await;
            let boots = boots.map_err(|error| match error {
                RestartError::TimedOut(state) => RestartError::TimedOut(format!("{state}; {NO_RETURN_REMEDY}")),
                error => error,
            })?;
            self.complete(&next, boots);
            debug_assert!(self.remaining().iter().all(|id| !self.done.contains(id)), "a done node must leave its step");
            assert!(self.steps.iter().all(|step| !step.is_empty()), "the run would repeat an empty step forever");
            report(&format!(
                "back: {labels}; {} of {} done",
                self.done.len(),
                self.done.len() + self.remaining().len()
            ));
        }
        Ok(())
    }

    /// Like [`Restart::next`], but stops a running node only under the lease.
    fn next_with_lease(&mut self, survey: &Survey, lease: &mut Lease) -> Result<Step<Next>, RestartError> {
        let standing = lease.standing();
        if standing == Standing::Excluded {
            return Ok(Step::Pending("another rolling restart is running, or has halted a moment ago".into()));
        }
        // The restarts of the run for which this one has waited are no interference.
        if self.done.is_empty() {
            self.boots = boots(survey);
        }
        let down = survey.down_nodes();
        // Restarting a node that is down stops nothing, and the meta group may need it to grant the lease at all.
        let needs_lease = |next: &Next| !next.ids().iter().all(|id| down.contains(id));
        let step = self.next(survey)?;
        // A run that has begun keeps the lease between its steps, or two runs would halt each other.
        lease.is_wanted = !self.done.is_empty() || matches!(step, Step::Done(_));
        Ok(match step {
            Step::Done(_) if standing == Standing::Unclaimed => Step::Pending("the lease is not acquired yet".into()),
            Step::Done(next) if standing == Standing::Unconfirmed && needs_lease(&next) => {
                Step::Pending("most nodes of the meta group do not grant the restart lease".into())
            }
            step => step,
        })
    }
}

/// Surveys the cluster until the check of `goal` is done or fails.
async fn wait_for<T>(
    mut goal: impl Goal<Output = Result<T, RestartError>>,
    timeout: Duration,
    report: &mut impl FnMut(&str),
) -> Result<T, RestartError> {
    match Wait::new(timeout).observe(&mut goal, |_, state| report(state)).await {
        Ok(result) => result,
        Err(WaitError::Failed(error)) => Err(error.into()),
        Err(WaitError::TimedOut(state) | WaitError::Cancelled(state)) => Err(RestartError::TimedOut(state)),
    }
}

/// The goal of [`wait_for`].
struct Checked<'a, F> {
    admin: &'a mut Admin,
    lease: &'a mut Lease,
    check: F,
}

impl<T, F: FnMut(&Survey, &mut Lease) -> Result<Step<T>, RestartError>> Goal for Checked<'_, F> {
    type Output = Result<T, RestartError>;
    const FINISHES_POLL: bool = true;

    fn interval(&self) -> Duration {
        self.admin.poll_interval(POLL_INTERVAL)
    }

    async fn poll(&mut self) -> Result<Step<Self::Output>, AdminError> {
        self.lease.update(self.admin).await;
        let renewer = self.admin.clone();
        let survey = self.lease.keep_during(&renewer, self.admin.survey()).await?;
        Ok(match (self.check)(&survey, self.lease) {
            Ok(Step::Pending(state)) => Step::Pending(state),
            Ok(Step::Done(output)) => Step::Done(Ok(output)),
            Err(error) => Step::Done(Err(error)),
        })
    }
}
