//! The [`Target`] and [`Connector`] traits, which abstract the key-value store under test.

use std::fmt::Display;
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use ringkv::stats::SessionStats;

use crate::workload::PhaseKind;
use crate::workload::keys::Key;

/// The message of the last call that failed, on any thread.
static LAST_ERROR: Mutex<String> = Mutex::new(String::new());
/// The number of calls that have failed.
static ERRORS: AtomicU64 = AtomicU64::new(0);
/// This many errors are kept, and then one of each such number.
const ERRORS_KEPT: u64 = 10_000;

/// Logs the error of a call, and keeps it for [`last_error`].
///
/// Of a flood of errors, only some are kept. Formatting all would take the CPU time from the calls that succeed.
pub fn record_error(error: &impl Display) {
    let number = ERRORS.fetch_add(1, Ordering::Relaxed);
    if number > ERRORS_KEPT && !number.is_multiple_of(ERRORS_KEPT) {
        return;
    }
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
    /// Version of the write that set the value, or 0 if unknown.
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

/// The keys and values that a scan returned, in its order.
pub type Rows = Vec<(Bytes, VersionedValue<Bytes>)>;

/// The condition of a compare-and-set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expected {
    /// The key has no value.
    Absent,
    /// The key has a value with this version.
    Version(u64),
    /// The key has this value.
    Value(Bytes),
}

/// The result of a compare-and-set: `Ok(Ok(version))` after the write, or `Ok(Err(current))` if the condition did not
/// hold. `current` is the key's version, or `None` if the key is absent.
pub type CasResult = Result<Result<u64, Option<u64>>, Failure>;

/// What the holder of a lock did between acquiring and releasing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldLock {
    /// The fencing token.
    pub token: u64,
    /// Time at which the lock was acquired and the write began.
    pub acquired: Instant,
    /// The result of the write, whose condition is that the lock is still held.
    pub write: CasResult,
    /// Time at which the write ended and the release began.
    pub written: Instant,
    /// The result of the release, which has the same condition. Its version is 0.
    pub release: CasResult,
}

/// One step of a transaction on lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListStep {
    /// The list's key.
    pub key: Key,
    /// The element to append, as a decimal number and a space. `None` reads the list.
    pub element: Option<u64>,
}

/// For each step or key of a transaction, the value that it has read. It is `None` for an absent key and for a write.
pub type TransactionResult = Result<Vec<Option<Bytes>>, Failure>;

/// The outcome of a failed call. A failed read is always `NotApplied`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The operation was definitely not applied.
    NotApplied,
    /// The write was applied, but its result was lost.
    Applied,
    /// The write may have been applied, or may still be applied later.
    Unknown,
    /// The write to an eventual keyspace is stored, but on fewer than W nodes. A report does not count it as an error.
    Underreplicated,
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
    /// Returns whether every key is a counter, whatever the phase. A read then returns a decimal number.
    fn holds_counters(&self) -> bool {
        false
    }
    /// Writes a batch and returns each write's version, in the order of `pairs`.
    fn put_many(&self, pairs: Vec<(Key, Bytes)>) -> impl Future<Output = impl Iterator<Item = Result<u64, Failure>>>;
    /// Sets `key` to `value` if it meets the condition. By default, the call fails.
    fn compare_and_set(&self, _key: Key, _expected: &Expected, _value: Bytes) -> impl Future<Output = CasResult> {
        unsupported("compare-and-set")
    }
    /// Adds 1 to the decimal number at `key`, and returns the sum with the write's version. By default, the call fails.
    fn increment(&self, _key: Key) -> impl Future<Output = Result<(i64, u64), Failure>> {
        unsupported("increments")
    }
    /// Returns the first `limit` keys from `start` up to but excluding `end`. By default, the call fails.
    fn scan(&self, _start: Key, _end: Key, _limit: u64) -> impl Future<Output = Result<Rows, Failure>> {
        unsupported("scans")
    }
    /// Acquires the lock at `key` for `ttl`, writes a key that it protects, and releases it. Returns `None` at once if
    /// the lock is held. By default, the call fails.
    fn write_under_lock(&self, _key: Key, _ttl: Duration) -> impl Future<Output = Result<Option<HeldLock>, Failure>> {
        unsupported("locks")
    }
    /// Moves `amount` between two decimal numbers in one transaction. An absent key counts as 0. Returns the number of
    /// conflicts after which the client has started again. By default, the call fails.
    fn transfer(&self, _from: Key, _to: Key, _amount: i64) -> impl Future<Output = Result<u64, Failure>> {
        unsupported("transactions")
    }
    /// Reads up to [`ACCOUNTS_PER_READ`](crate::ACCOUNTS_PER_READ) keys in one transaction. The default is for a
    /// target whose [`Target::get_many`] is one.
    fn get_atomically(&self, keys: Vec<Key>) -> impl Future<Output = TransactionResult> {
        async move {
            let mut values = Vec::new();
            let keep = |_, read: ReadResult<'_>| {
                values.push(read.map(|found| found.map(|found| Bytes::copy_from_slice(found.bytes))));
            };
            self.get_many(keys.into_iter(), keep).await;
            values.into_iter().collect()
        }
    }
    /// Runs `steps` in order, as one transaction. By default, the call fails.
    fn use_lists(&self, _steps: &[ListStep]) -> impl Future<Output = TransactionResult> {
        unsupported("transactions on lists")
    }
}

/// Fails a call of a kind that the target does not have. `calls` names the kind, in the plural.
pub async fn unsupported<R>(calls: &str) -> Result<R, Failure> {
    record_error(&format_args!("the target does not support {calls}"));
    Err(Failure::NotApplied)
}

/// Creates clients of the store under test, on any thread.
pub trait Connector: Clone + Send + 'static {
    /// The client type.
    type Target: Target;
    /// Returns the reason why the store cannot run phases of this kind, or `None` if it can.
    fn refusal(_kind: PhaseKind) -> Option<&'static str> {
        None
    }
    /// Connects a new client.
    fn connect(&self) -> impl Future<Output = anyhow::Result<Self::Target>>;
}
