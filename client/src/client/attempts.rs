//! The time limit and the backoff of a method that repeats its calls while other clients contend for a key.

use super::{TimeLimit, results};
use crate::request::{Mode, Options};
use crate::{Client, ErrorKind, ReadLevel, Result};
use futures_util::future::{Either, select};
use ringkv_session::{Command, SessionConfig};
use std::pin::pin;
use std::time::Duration;

/// The ceiling of the first backoff, in milliseconds.
const BACKOFF_MIN_MS: u64 = 4;
/// The number of times that the ceiling doubles, which takes it to 256 ms.
const BACKOFF_DOUBLINGS_MAX: u32 = 6;

/// Returns the level for a read on which a write depends. A stale read would only fail the condition that follows it,
/// or miss a key that exists.
pub(crate) fn strong_level(config: &SessionConfig) -> ReadLevel {
    if config.read_level == ReadLevel::ReadIndex { ReadLevel::ReadIndex } else { ReadLevel::Linearizable }
}

/// The progress of one such method.
pub(crate) struct Attempts {
    options: Options,
    pub limit: TimeLimit,
    /// The least timeout of a call. A call that is cut shorter would often end with an unknown outcome.
    call_timeout_min: Duration,
    failures: u32,
}

impl Attempts {
    /// Starts the time limit, which is the timeout of `options` or else the client's call timeout.
    pub fn start(client: &Client<impl Mode>, options: Options) -> Result<Attempts> {
        let config = client.mode.calls()?.config();
        Ok(Attempts {
            options: Options { level: Some(strong_level(config)), ttl_ms: None, ..options },
            limit: client.time_limit(options)?,
            call_timeout_min: Duration::from_millis(config.attempt_timeout_ms),
            failures: 0,
        })
    }

    /// Returns the options for the next call. Without a timeout from the caller, each call has the default timeout,
    /// which grows with its size.
    pub fn options(&self) -> Options {
        Options { timeout: self.options.timeout.map(|_| self.limit.left().max(self.call_timeout_min)), ..self.options }
    }

    /// Waits before the next attempt. Returns false at once if the time limit has passed.
    pub async fn back_off(&mut self, client: &Client<impl Mode>) -> Result<bool> {
        let left = self.limit.left();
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
