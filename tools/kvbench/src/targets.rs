//! The [`Target`] and [`Connector`] traits, which abstract the key-value store under test.

use std::fmt::Display;
use std::future::Future;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use ::ringkv::SessionStats;
use bytes::Bytes;

use crate::workload::keys::Key;

#[cfg(feature = "etcd")]
mod etcd;
mod null;
#[cfg(feature = "redis")]
mod redis;
mod ringkv;

#[cfg(feature = "etcd")]
pub use self::etcd::{Etcd, EtcdConnector};
#[cfg(feature = "redis")]
pub use self::redis::{Redis, RedisConnector};
pub use null::{NullConnector, NullTarget};

/// The message of the last call that failed, on any thread.
static LAST_ERROR: Mutex<String> = Mutex::new(String::new());

/// Logs the error of a call, and keeps it for [`last_error`].
fn record_error(error: &impl Display) {
    let message = error.to_string();
    tracing::info!("a call failed: {message}");
    *LAST_ERROR.lock().unwrap_or_else(PoisonError::into_inner) = message;
}

/// Returns the message of the last call that a target has failed in this process, if any.
pub fn last_error() -> Option<String> {
    Some(LAST_ERROR.lock().unwrap_or_else(PoisonError::into_inner).clone()).filter(|message| !message.is_empty())
}

/// A value and its version, as returned by a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VersionedValue<B> {
    /// The value.
    pub bytes: B,
    /// Version of the write that set the value (the Raft log index in ringkv), or 0 if unknown.
    pub version: u64,
}

impl VersionedValue<Bytes> {
    /// Returns a borrowed view of the value.
    pub fn borrowed(&self) -> VersionedValue<&[u8]> {
        VersionedValue { bytes: &self.bytes, version: self.version }
    }
}

/// The result of reading one key. `Ok(None)` means that the key is absent.
pub type ReadResult<'a> = Result<Option<VersionedValue<&'a [u8]>>, Failure>;

/// The outcome of a failed call. A failed read is always `NotApplied`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The operation was definitely not applied.
    NotApplied,
    /// The write was applied, but its result was lost.
    Applied,
    /// The write may have been applied, or may still be applied later.
    Unknown,
}

/// A client of the store under test. Clones share their connections and stay on the thread that created the client.
pub trait Target: Clone + 'static {
    /// Returns the value of `key`, or `None` if the key is absent.
    fn get(&self, key: Key) -> impl Future<Output = Result<Option<VersionedValue<Bytes>>, Failure>>;
    /// Sets `key` to `value` and returns the write's version.
    fn put(&self, key: Key, value: Bytes) -> impl Future<Output = Result<u64, Failure>>;
    /// Deletes `key`, which need not exist, and returns the write's version.
    fn delete(&self, key: Key) -> impl Future<Output = Result<u64, Failure>>;
    /// Reads a batch of keys and returns the time at which the batch completed. Calls `on_result` with that time and
    /// each key's result, in the order of `keys`.
    fn get_many(
        &self,
        keys: impl ExactSizeIterator<Item = Key>,
        on_result: impl FnMut(Instant, ReadResult<'_>),
    ) -> impl Future<Output = Instant>;
    /// Returns the client's cumulative counters and latency breakdown, if it keeps them.
    fn stats(&self) -> impl Future<Output = Option<SessionStats>> {
        std::future::ready(None)
    }
    /// Writes a batch and returns each write's version, in the order of `pairs`.
    fn put_many(&self, pairs: Vec<(Key, Bytes)>) -> impl Future<Output = impl Iterator<Item = Result<u64, Failure>>>;
}

/// Creates clients of the store under test, on any thread.
pub trait Connector: Clone + Send + 'static {
    /// The client type.
    type Target: Target;
    /// Connects a new client.
    fn connect(&self) -> impl Future<Output = anyhow::Result<Self::Target>>;
}
