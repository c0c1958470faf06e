//! General-purpose helpers of the engine: locks, huge-page memory and varints.

pub mod async_mutex;
pub(crate) mod atomic_words;
pub mod page_pool;
pub(crate) mod pages;
pub(crate) mod varint;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks `mutex`, and ignores poisoning. Use it only where a panic under the lock cannot leave the state inconsistent.
#[inline]
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
