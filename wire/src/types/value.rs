//! A stored value, as reads return it.

use bytes::Bytes;
use std::time::Duration;

/// A value returned by a read, with its version and TTL. Dereferences to `[u8]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The value's bytes. From 64 KiB on they may share a buffer with other results, and keep it alive.
    pub value: Bytes,
    /// Identifies the write that stored this value. A later write to the key has a higher version.
    pub version: u64,
    /// The time that was left until the key expires, at least 1 ms. `None` if the key does not expire.
    pub ttl: Option<Duration>,
}

impl std::ops::Deref for Value {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.value
    }
}

/// The expiry time of a value without a TTL.
pub const NEVER_MS: u64 = u64::MAX;

/// Returns the TTL to report, at log time `now_ms`, for a value that expires at log time `expiry_ms`.
#[inline]
pub fn ttl_left(expiry_ms: u64, now_ms: u64) -> Option<Duration> {
    (expiry_ms != NEVER_MS).then(|| Duration::from_millis(expiry_ms.saturating_sub(now_ms).max(1)))
}

/// Converts a TTL to milliseconds. It rounds up, so that a key never expires early, and saturates.
pub fn ttl_to_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
