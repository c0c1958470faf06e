//! Per-call options.

use ringkv_session::{Call, Command, ReadLevel};
use std::time::Duration;

/// Overrides the client's timeout or read level for one call. Pass it to a `_with` method of the client.
///
/// ```no_run
/// # async fn example(client: ringkv::Client) -> Result<(), ringkv::Error> {
/// use ringkv::{CallOptions, ReadLevel};
/// use std::time::Duration;
///
/// let options = CallOptions::new().timeout(Duration::from_millis(500)).read_level(ReadLevel::ReadIndex);
/// let value = client.get_with("key", &options).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallOptions {
    timeout: Option<Duration>,
    level: Option<ReadLevel>,
}

impl CallOptions {
    pub(crate) const DEFAULT: CallOptions = CallOptions { timeout: None, level: None };

    /// Creates options that use the client's defaults.
    pub fn new() -> CallOptions {
        CallOptions::default()
    }

    /// Sets the call's timeout, including retries. Keys without a result by then fail with [`crate::Error::Deadline`].
    pub fn timeout(self, timeout: Duration) -> CallOptions {
        CallOptions { timeout: Some(timeout), ..self }
    }

    /// Sets the consistency level of a read. Writes ignore it.
    ///
    /// Both levels are linearizable. [`ReadLevel::ReadIndex`] does not rely on the leader's lease, and costs a round
    /// trip from the leader to a majority (Raft dissertation §6.4).
    pub fn read_level(self, level: ReadLevel) -> CallOptions {
        CallOptions { level: Some(level), ..self }
    }

    pub(crate) fn call(&self, command: Command) -> Call {
        let timeout_ms = self.timeout.map(|t| u64::try_from(t.as_millis()).unwrap_or(u64::MAX));
        Call { command, timeout_ms, level: self.level }
    }
}
