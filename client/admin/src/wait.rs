//! Waiting for a cluster: the polling loop, and the goals that it can wait for.
//!
//! The `wait_until_*` methods of [`Admin`] cover the common cases. For progress reports, cancellation or another
//! [`Goal`], use a [`Wait`]:
//!
//! ```no_run
//! use ringkv_admin::wait::{Compaction, Wait};
//!
//! # async fn example(admin: &ringkv_admin::Admin) -> Result<(), ringkv_admin::WaitError> {
//! let mut compaction = Compaction::new(admin, &[])?;
//! Wait::new(None).observe(&mut compaction, |_, state| println!("{state}")).await?;
//! println!("{} bytes are left", compaction.totals().bytes_after);
//! # Ok(()) }
//! ```

mod compaction;
mod moves;
mod repair;
mod split;
mod verification;

use std::future::{pending, poll_fn};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep_until};

use crate::{Admin, AdminError, NodeId, Survey};
pub use compaction::{Compaction, CompactionState, CompactionTotals, NodeCompaction};
pub use moves::{Delivery, Moves, Until};
pub use repair::{Repair, RepairProgress};
pub use split::{Split, SplitProgress, SplitTarget};
pub use verification::Verification;

/// A longer timeout is shortened to this one, so that a deadline cannot overflow.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

/// The default pause between two polls.
const INTERVAL: Duration = Duration::from_millis(250);

/// The reason why a wait has ended before its goal. Commands stay applied, and the work that has started goes on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WaitError {
    /// The time limit has passed. Holds the last [`Step::Pending`].
    #[error("the wait timed out: {0}")]
    TimedOut(String),
    /// The future of [`Wait::cancel_on`] has completed. Holds the last [`Step::Pending`].
    #[error("stopped waiting: {0}")]
    Cancelled(String),
    /// Waiting does not help.
    #[error(transparent)]
    Failed(#[from] AdminError),
}

/// The result of one poll.
#[derive(Debug)]
pub enum Step<T> {
    /// The goal is reached.
    Done(T),
    /// The goal is not reached yet. The text describes the state, or what is missing.
    Pending(String),
}

impl<T> Step<T> {
    /// Goes on waiting after `error` if it may pass, as during an election in the meta group.
    fn retry(error: AdminError) -> Result<Step<T>, AdminError> {
        match error {
            AdminError::Refused(_) | AdminError::Denied(_) => Err(error),
            passing => Ok(Step::Pending(passing.to_string())),
        }
    }
}

/// A state for which a [`Wait`] can poll.
pub trait Goal {
    /// The result of a successful wait.
    type Output;
    /// Whether a poll runs to its end after the time limit. Even the shortest wait then checks the goal once.
    const FINISHES_POLL: bool = false;

    /// Returns the pause between two polls.
    fn interval(&self) -> Duration {
        INTERVAL
    }

    /// Checks the goal once, and may send the requests that lead to it. An error ends the wait.
    fn poll(&mut self) -> impl Future<Output = Result<Step<Self::Output>, AdminError>>;
}

/// The polling loop. Its time limit and its cancellation span all the goals that it runs.
#[must_use]
pub struct Wait {
    deadline: Instant,
    cancel: BoxFuture<'static, ()>,
}

impl Wait {
    /// Returns a wait that ends `timeout` from now. `None` means no limit.
    pub fn new(timeout: impl Into<Option<Duration>>) -> Wait {
        let timeout = timeout.into().unwrap_or(TIMEOUT_MAX).min(TIMEOUT_MAX);
        Wait { deadline: Instant::now() + timeout, cancel: Box::pin(pending()) }
    }

    /// Also ends the wait when `signal` completes, for example on Ctrl-C.
    pub fn cancel_on(self, signal: impl Future<Output = ()> + Send + 'static) -> Wait {
        Wait { cancel: Box::pin(signal), ..self }
    }

    /// Polls `goal` until it is reached.
    ///
    /// # Errors
    /// Any [`WaitError`]. The goal keeps its progress, so that the caller can report it or wait again.
    pub async fn run<G: Goal>(&mut self, goal: &mut G) -> Result<G::Output, WaitError> {
        self.observe(goal, |_, _| {}).await
    }

    /// Like [`Wait::run`], but calls `on_pending` with the goal and the text of [`Step::Pending`] before each pause.
    pub async fn observe<G: Goal>(
        &mut self,
        goal: &mut G,
        mut on_pending: impl FnMut(&G, &str),
    ) -> Result<G::Output, WaitError> {
        let mut state = "the cluster has not answered yet".to_owned();
        let polls = async {
            loop {
                match goal.poll().await? {
                    Step::Done(output) => return Ok(output),
                    Step::Pending(text) if Instant::now() >= self.deadline => return Err(WaitError::TimedOut(text)),
                    Step::Pending(text) => state = text,
                }
                on_pending(goal, &state);
                sleep_until(self.deadline.min(Instant::now() + goal.interval().min(TIMEOUT_MAX))).await;
            }
        };
        tokio::select! {
            biased;
            () = &mut self.cancel => {
                // A completed future must not be polled again.
                self.cancel = Box::pin(poll_fn(|_| Poll::Ready(())));
                Err(WaitError::Cancelled(state))
            }
            result = polls => result,
            () = sleep_until(self.deadline), if !G::FINISHES_POLL => Err(WaitError::TimedOut(state)),
        }
    }
}

/// Runs `attempt` with pauses of `interval`, until `is_done` accepts its result or `timeout` has passed. Returns the
/// last result. An attempt that has begun always finishes.
pub async fn repeat<T>(
    timeout: Duration,
    interval: Duration,
    attempt: impl AsyncFnMut() -> T,
    is_done: impl Fn(&T) -> bool,
) -> T {
    let mut goal = Repeated { interval, attempt, is_done, last: None };
    let _caller_sees_the_last_result = Wait::new(timeout).run(&mut goal).await;
    goal.last.expect("a wait polls its goal at least once")
}

/// The goal of [`repeat`].
struct Repeated<T, A, D> {
    interval: Duration,
    attempt: A,
    is_done: D,
    last: Option<T>,
}

impl<T, A: AsyncFnMut() -> T, D: Fn(&T) -> bool> Goal for Repeated<T, A, D> {
    type Output = ();
    const FINISHES_POLL: bool = true;

    fn interval(&self) -> Duration {
        self.interval
    }

    async fn poll(&mut self) -> Result<Step<()>, AdminError> {
        let result = (self.attempt)().await;
        Ok(if (self.is_done)(self.last.insert(result)) { Step::Done(()) } else { Step::Pending(String::new()) })
    }
}

/// The goal of a survey in which `obstacle` finds nothing.
struct Surveyed<'a, F> {
    admin: &'a mut Admin,
    obstacle: F,
}

impl<F: Fn(&Survey) -> Result<Option<String>, AdminError> + Send> Goal for Surveyed<'_, F> {
    type Output = Survey;
    const FINISHES_POLL: bool = true;

    fn interval(&self) -> Duration {
        self.admin.poll_interval(INTERVAL)
    }

    async fn poll(&mut self) -> Result<Step<Survey>, AdminError> {
        let survey = self.admin.survey().await?;
        Ok((self.obstacle)(&survey)?.map_or(Step::Done(survey), Step::Pending))
    }
}

/// Each wait fails with [`WaitError::TimedOut`] after `timeout`, and at once if the credential lacks a right. A survey
/// that has begun by then still finishes.
impl Admin {
    /// Waits for a survey whose verdict is [healthy](crate::health::Verdict::Healthy), and returns it.
    pub async fn wait_until_healthy(&mut self, timeout: Duration) -> Result<Survey, WaitError> {
        let obstacle = |survey: &Survey| Ok(survey.health.summary());
        Wait::new(timeout).run(&mut Surveyed { admin: self, obstacle }).await
    }

    /// Waits for a survey in which `nodes` [can stop](Survey::can_stop), and returns it. An unknown node is refused,
    /// and so is a stop for which waiting [does not help](crate::stop::Risk::is_lasting).
    pub async fn wait_until_can_stop(&mut self, nodes: &[NodeId], timeout: Duration) -> Result<Survey, WaitError> {
        let obstacle = |survey: &Survey| survey.can_stop(nodes)?.obstacle();
        Wait::new(timeout).run(&mut Surveyed { admin: self, obstacle }).await
    }

    /// Waits until no move and no split is running or pending.
    pub async fn wait_until_at_rest(&mut self, timeout: Duration) -> Result<(), WaitError> {
        Wait::new(timeout).run(&mut Moves::new(self, Until::AtRest)).await.map(drop)
    }

    /// Waits until the drain of `node` has ended, and the cluster would [remove](Admin::remove) the node. The wait is
    /// refused if the drain is cancelled, or if the node is down and may hold undelivered writes.
    pub async fn wait_until_removable(&mut self, node: NodeId, timeout: Duration) -> Result<(), WaitError> {
        let mut wait = Wait::new(timeout);
        wait.run(&mut Moves::new(self, Until::Drained(node))).await?;
        wait.run(&mut Delivery::new(self, node)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A goal that is pending once, and whose second poll never ends.
    struct Stuck(bool);

    impl Goal for Stuck {
        type Output = ();

        fn interval(&self) -> Duration {
            Duration::ZERO
        }

        async fn poll(&mut self) -> Result<Step<()>, AdminError> {
            if std::mem::replace(&mut self.0, true) { pending().await } else { Ok(Step::Pending("1 left".into())) }
        }
    }

    #[tokio::test]
    async fn a_timeout_or_a_cancellation_ends_a_stuck_poll_and_also_applies_to_later_goals() {
        let mut wait = Wait::new(Duration::from_millis(20));
        assert_eq!(wait.run(&mut Stuck(false)).await, Err(WaitError::TimedOut("1 left".into())));
        assert!(matches!(wait.run(&mut Stuck(true)).await, Err(WaitError::TimedOut(_))));

        let mut wait = Wait::new(Duration::MAX).cancel_on(tokio::task::yield_now());
        assert_eq!(wait.run(&mut Stuck(false)).await, Err(WaitError::Cancelled("1 left".into())));
        assert!(matches!(wait.run(&mut Stuck(true)).await, Err(WaitError::Cancelled(_))));
    }
}
