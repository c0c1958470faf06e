//! The time limit and the backoff of a method that repeats its calls while other clients contend for a key.

use super::{TimeLimit, results};
use crate::{CallOptions, Client, Error, ReadLevel};
use ringkv_session::Command;
use ringkv_session::lock::poll_delay_ms;
use std::time::Duration;

/// The progress of one such method.
pub(crate) struct Attempts {
    options: CallOptions,
    limit: TimeLimit,
    /// The least timeout of a call. A call that is cut shorter would often end with an unknown outcome.
    call_timeout_min: Duration,
    failures: u32,
}

impl Attempts {
    /// Starts the time limit, which is the timeout of `options` or else the client's call timeout.
    pub fn start(client: &Client, options: &CallOptions) -> Attempts {
        let config = client.calls.config();
        // A stale read would only fail the condition that follows it, or miss a key that exists.
        let level = match options.level.unwrap_or(config.read_level) {
            ReadLevel::ReadIndex => ReadLevel::ReadIndex,
            _ => ReadLevel::Linearizable,
        };
        Attempts {
            options: options.read_level(level),
            limit: options.timeout.map_or_else(|| client.time_limit(), TimeLimit::start),
            call_timeout_min: Duration::from_millis(config.attempt_timeout_ms),
            failures: 0,
        }
    }

    /// Returns the options for the next call. Without a timeout from the caller, each call has the default timeout,
    /// which grows with its size.
    pub fn options(&self) -> CallOptions {
        let timeout = self.options.timeout.map(|_| self.limit.left().max(self.call_timeout_min));
        CallOptions { timeout, ttl_ms: None, ..self.options }
    }

    /// Waits before the next attempt. Returns false at once if the time limit has passed.
    pub async fn back_off(&mut self, client: &Client) -> Result<bool, Error> {
        let left = self.limit.left();
        if left.is_zero() {
            return Ok(false);
        }
        let delay = Duration::from_millis(poll_delay_ms(self.failures, rand::random()));
        self.failures = self.failures.saturating_add(1);
        client.sleep(delay.min(left)).await.map(|()| true)
    }
}

impl Client {
    /// Waits for `duration`. The driver keeps the time, because the caller's executor may have no timers.
    pub(crate) async fn sleep(&self, duration: Duration) -> Result<(), Error> {
        let options = CallOptions::new().timeout(duration.max(Duration::from_millis(1)));
        match results::map(self.submit(Command::Sleep, &options).await) {
            Ok(_) | Err(Error::Deadline(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
