//! The time limit and the backoff of a method that repeats its calls while other clients contend for a key.

use super::{TimeLimit, results};
use crate::request::{Mode, Options, to_ms};
use crate::transaction::turn::TurnGuard;
use crate::{Client, Error, ErrorKind, ReadLevel, Result};
use futures_util::future::{Either, select};
use ringkv_session::transaction::Footprint;
use ringkv_session::{Admission, Call, Command, SessionConfig};
use std::pin::pin;
use std::time::Duration;

/// The ceiling of the first backoff, in milliseconds.
const BACKOFF_MIN_MS: u64 = 4;
/// The number of times that the ceiling doubles, which takes it to 256 ms.
const BACKOFF_DOUBLINGS_MAX: u32 = 6;
/// The time for which a call waits beyond its timeout for the error of an operation, which names the cause.
pub(crate) const GRACE: Duration = Duration::from_millis(10);

/// Returns the level for a read on which a write depends. A stale read would only fail the condition that follows it,
/// or miss a key that exists.
pub(crate) fn strong_level(config: &SessionConfig) -> ReadLevel {
    if config.read_level == ReadLevel::ReadIndex { ReadLevel::ReadIndex } else { ReadLevel::Linearizable }
}

/// The progress of one such method.
pub(crate) struct Attempts {
    options: Options,
    pub limit: TimeLimit,
    /// Whether the call or the builder has set the timeout.
    pub is_explicit: bool,
    /// No retry starts with less time than this, because its write would often end with an unknown outcome.
    retry_time_min: Duration,
    failures: u32,
    has_had_conflict: bool,
}

impl Attempts {
    /// Starts the time limit, which is the timeout of `options` or else the client's call timeout.
    pub fn start(client: &Client<impl Mode>, options: Options) -> Result<Attempts> {
        let config = client.mode.calls()?.config();
        let limit = client.time_limit(options)?;
        Ok(Attempts {
            options: Options {
                level: Some(strong_level(config)),
                ttl_ms: None,
                admission: Admission::First,
                ..options
            },
            limit,
            is_explicit: client.has_explicit_timeout(options)?,
            retry_time_min: Duration::from_millis(config.attempt_timeout_ms).min(limit.left() / 8),
            failures: 0,
            has_had_conflict: false,
        })
    }

    /// Returns the options for the next call, which gets the time that is left.
    pub fn options(&self) -> Options {
        Options { timeout: Some(self.limit.left()), ..self.options }
    }

    /// Records that the cluster has served a call, so that overload no longer refuses the method at once.
    pub fn on_begun(&mut self) {
        self.options.admission = Admission::Later;
    }

    /// Returns the call that ends an attempt. The default timeout grows with its size.
    pub fn call(&self, config: &SessionConfig, command: Command) -> Call {
        let call = self.options.call(command);
        let growth_ms =
            if self.is_explicit { 0 } else { config.timeout_ms(&call).saturating_sub(config.call_timeout_ms) };
        Call { timeout_ms: Some(to_ms(self.limit.left()).saturating_add(growth_ms)), ..call }
    }

    /// Returns whether the time limit has passed, as far as the clock of the driver can tell.
    pub fn is_over(&self) -> bool {
        self.limit.left() <= GRACE.min(self.retry_time_min)
    }

    /// Returns the error for a run that has not ended in time. Earlier conflicts are the cause, if there were any.
    pub fn overdue(&self) -> Error {
        if self.has_had_conflict { ringkv_session::Error::Contended.into() } else { Error::overdue() }
    }

    /// Returns the time within which a retry must start.
    fn left_to_retry(&self) -> Duration {
        self.limit.left().saturating_sub(self.retry_time_min)
    }

    /// Waits for a turn after the conflict of `run`, or else backs off. Returns false if it is too late for a retry.
    pub async fn retry<M: Mode>(
        &mut self,
        client: &Client<M>,
        turn: &mut TurnGuard<'_, M>,
        run: Footprint,
    ) -> Result<bool> {
        self.has_had_conflict = true;
        self.on_begun();
        let left = self.left_to_retry();
        // Boxing keeps the future of a call without conflicts small.
        let has_turn = !self.left_to_retry().is_zero() && Box::pin(turn.take(run, left)).await;
        Ok(has_turn || self.back_off(client).await?)
    }

    /// Waits before the next attempt. Returns false at once if it is too late for one.
    pub async fn back_off(&mut self, client: &Client<impl Mode>) -> Result<bool> {
        let left = self.left_to_retry();
        if left.is_zero() {
            return Ok(false);
        }
        let delay = Duration::from_millis(backoff_ms(self.failures, ringkv_net::unique_id()));
        self.failures = self.failures.saturating_add(1);
        client.sleep(delay.min(left)).await.map(|()| true)
    }
}

impl<M: Mode> Client<M> {
    /// Waits for `duration`. The driver keeps the time, because the caller's executor may have no timers.
    pub(crate) async fn sleep(&self, duration: Duration) -> Result<()> {
        let options = Options::within(duration.max(Duration::from_millis(1)));
        match results::map(self.submit(Command::Sleep, options).await?) {
            Err(error) if error.kind() != ErrorKind::Timeout => Err(error),
            _ => Ok(()),
        }
    }

    /// Runs `reads`, and cancels them at `timeout`, if there is one.
    pub(crate) async fn within<F: Future>(&self, timeout: Option<Duration>, reads: F) -> Result<F::Output> {
        let Some(timeout) = timeout else { return Ok(reads.await) };
        self.wait_for(reads, timeout.saturating_add(GRACE)).await?.ok_or_else(Error::overdue)
    }

    /// Returns the output of `future`, or `None` if it has none within `timeout`.
    pub(crate) async fn wait_for<F: Future>(&self, future: F, timeout: Duration) -> Result<Option<F::Output>> {
        match select(pin!(future), pin!(self.sleep(timeout))).await {
            Either::Left((output, _)) => Ok(Some(output)),
            Either::Right((slept, _)) => slept.map(|()| None),
        }
    }
}

/// Returns the delay after `failures` earlier ones: a random 25% to 100% of the ceiling, so that callers spread out.
fn backoff_ms(failures: u32, random: u64) -> u64 {
    let max_ms = BACKOFF_MIN_MS << failures.min(BACKOFF_DOUBLINGS_MAX);
    max_ms - random % (max_ms - max_ms / 4 + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_is_jittered_and_bounded() {
        for (failures, expected) in [(0, (1, 4)), (3, (8, 32)), (u32::MAX, (64, 256))] {
            let delays = || (0..1_000).map(|random| backoff_ms(failures, random));
            assert_eq!(delays().min().zip(delays().max()), Some(expected));
        }
    }
}
