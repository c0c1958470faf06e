//! The lock of the blocking client.

use super::Client;
use crate::{Bytes, CallOptions, Condition, Error, IntoBytes};
use std::time::Duration;

/// The longest time for which dropping a [`Lock`] blocks.
const DROP_TIMEOUT: Duration = Duration::from_secs(2);

/// A held lock, from [`Client::lock`] or [`Client::try_lock`]. See [`crate::Lock`] for its guarantees.
///
/// Nothing renews the lock by itself: call [`Lock::renew`] between the steps of the work, or from another thread.
/// Dropping the lock releases it, and blocks for at most 2 s. A forked child can neither renew nor release it.
///
/// ```
/// # let cluster = ringkv_testing::TestCluster::start(1)?;
/// # let client = cluster.blocking_client()?;
/// let lock = client.lock("{report}:lock", std::time::Duration::from_secs(60))?;
/// for page in 0..3 {
///     lock.renew()?;
///     client.atomic().condition(lock.condition()).put(format!("{{report}}:{page}"), "text").commit()?;
/// }
/// lock.release()?;
/// assert_eq!(client.get("{report}:lock")?, None);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
#[must_use = "dropping the lock releases it"]
pub struct Lock {
    // The inner lock is dropped first, while the client's runtime exists.
    inner: crate::Lock,
    client: Client,
}

impl Client {
    /// Acquires a lock, and waits for it until the call timeout. See [`crate::Client::lock`].
    ///
    /// After an attempt of unknown outcome, the release is sent during the client's next call.
    pub fn lock(&self, key: impl IntoBytes, ttl: Duration) -> Result<Lock, Error> {
        self.lock_with(key, ttl, &CallOptions::DEFAULT)
    }

    /// Acquires a lock, and waits for it until the timeout of `options`. See [`crate::Client::lock_with`].
    pub fn lock_with(&self, key: impl IntoBytes, ttl: Duration, options: &CallOptions) -> Result<Lock, Error> {
        let key = key.into_bytes();
        let inner = self.run(async |client| client.lock_with(key, ttl, options).await)?;
        Ok(Lock { inner, client: self.clone() })
    }

    /// Acquires a lock, or returns `None` if it is held. See [`crate::Client::try_lock`].
    pub fn try_lock(&self, key: impl IntoBytes, ttl: Duration) -> Result<Option<Lock>, Error> {
        self.try_lock_with(key, ttl, &CallOptions::DEFAULT)
    }

    /// Like [`Client::try_lock`], with a per-call timeout.
    pub fn try_lock_with(
        &self,
        key: impl IntoBytes,
        ttl: Duration,
        options: &CallOptions,
    ) -> Result<Option<Lock>, Error> {
        let key = key.into_bytes();
        let inner = self.run(async |client| client.try_lock_with(key, ttl, options).await)?;
        Ok(inner.map(|inner| Lock { inner, client: self.clone() }))
    }
}

impl Lock {
    /// Returns the fencing token. See [`crate::Lock::token`].
    pub fn token(&self) -> u64 {
        self.inner.token()
    }

    /// Returns the owner ID. See [`crate::Lock::owner`].
    pub fn owner(&self) -> &Bytes {
        self.inner.owner()
    }

    /// Returns the condition for guarded commands. See [`crate::Lock::condition`].
    pub fn condition(&self) -> Condition {
        self.inner.condition()
    }

    /// Estimates the time until the lock expires. See [`crate::Lock::remaining`].
    pub fn remaining(&self) -> Duration {
        self.inner.remaining()
    }

    /// Restarts the TTL. See [`crate::Lock::renew`].
    pub fn renew(&self) -> Result<(), Error> {
        self.renew_with(&CallOptions::DEFAULT)
    }

    /// Like [`Lock::renew`], with a per-call timeout.
    pub fn renew_with(&self, options: &CallOptions) -> Result<(), Error> {
        self.client.run(async |_| self.inner.renew_with(options).await)
    }

    /// Frees the lock. See [`crate::Lock::release`]. After an error, the lock may stay until its TTL ends.
    pub fn release(self) -> Result<(), Error> {
        self.release_with(&CallOptions::DEFAULT)
    }

    /// Like [`Lock::release`], with a per-call timeout.
    pub fn release_with(mut self, options: &CallOptions) -> Result<(), Error> {
        self.inner.take_release_duty();
        self.client.run(async |_| self.inner.send_release(options).await)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if self.inner.take_release_duty() {
            let options = CallOptions::new().timeout(DROP_TIMEOUT);
            // If the release fails, the TTL frees the lock.
            let _ = self.client.run(async |_| self.inner.send_release(&options).await);
        }
    }
}
