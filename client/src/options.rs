//! Per-call options.

use ringkv_session::{Call, Command, ReadLevel};
use ringkv_wire::value::ttl_to_ms;
use std::time::Duration;

/// Sets the timeout, the read level or the TTL of one call. Pass it to a `_with` method of the client.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// use ringkv::{CallOptions, ReadLevel};
/// use std::time::Duration;
///
/// let options = CallOptions::new().timeout(Duration::from_secs(30)).read_level(ReadLevel::ReadIndex);
/// assert_eq!(client.get_with("key", &options).await?, None);
/// # Ok(()) });
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallOptions {
    pub(crate) timeout: Option<Duration>,
    pub(crate) level: Option<ReadLevel>,
    pub(crate) max_result_bytes: Option<u32>,
    pub(crate) ttl_ms: Option<u64>,
}

impl CallOptions {
    pub(crate) const DEFAULT: CallOptions =
        CallOptions { timeout: None, level: None, max_result_bytes: None, ttl_ms: None };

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
    /// [`ReadLevel`] states what each level promises. [`crate::Client::get_with_source`] shows how old a result may be.
    pub fn read_level(self, level: ReadLevel) -> CallOptions {
        CallOptions { level: Some(level), ..self }
    }

    /// Lets the written keys expire after `ttl`, which is rounded up to milliseconds. Reads and deletes ignore it.
    ///
    /// A put sets this TTL, and a put without it removes the key's TTL. An increment or an append sets it only if the
    /// key has none yet, so a counter expires a fixed time after its first increment. A TTL of zero or above 100 years
    /// fails the call with [`crate::Error::Ttl`].
    pub fn ttl(self, ttl: Duration) -> CallOptions {
        CallOptions { ttl_ms: Some(ttl_to_ms(ttl)), ..self }
    }

    /// Bounds the memory of a multi-key read whose value sizes are unknown. Other calls ignore it.
    ///
    /// The call ends with the value that takes the total above `bytes`, so it returns at least one value. The keys that
    /// have no result by then, which can be any of the keys, fail with [`crate::Error::ResultLimit`].
    pub fn max_result_bytes(self, bytes: u32) -> CallOptions {
        CallOptions { max_result_bytes: Some(bytes), ..self }
    }

    pub(crate) fn call(&self, command: Command) -> Call {
        let timeout_ms = self.timeout.map(|t| u64::try_from(t.as_millis()).unwrap_or(u64::MAX));
        Call { command, timeout_ms, level: self.level, max_result_bytes: self.max_result_bytes, ttl_ms: self.ttl_ms }
    }
}

/// A call that borrows its options until it is submitted, which keeps the futures of single-key calls small.
pub(crate) struct LazyCall<'o>(pub Command, pub &'o CallOptions);

impl From<LazyCall<'_>> for Call {
    fn from(LazyCall(command, options): LazyCall<'_>) -> Call {
        options.call(command)
    }
}
