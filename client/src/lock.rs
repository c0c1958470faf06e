//! A lock with a TTL and a fencing token. [`ringkv_session::lock`] has its commands.

use crate::client::attempts::Attempts;
use crate::fork::Process;
use crate::{Advice, Bytes, CallOptions, Client, Condition, Error, IntoBytes, Outcome, clock};
use ringkv_net::unique_id;
use ringkv_session::lock::LockRecipe;
use ringkv_wire::command::Command;
use ringkv_wire::value::ttl_to_ms;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;

/// The delay after a renewal that has failed before its timeout.
const RENEW_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest time for which an acquire tries to renew a lock that it has taken slowly.
const FIRST_RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// A held lock, from [`Client::lock`] or [`Client::try_lock`].
///
/// The lock expires unless its holder renews it within the TTL. **A holder that is paused or cut off can lose the lock
/// without noticing**, so the protected resource must do the final check. A write to ringkv adds [`Lock::condition`].
/// Any other resource receives [`Lock::token`], and rejects a token below the highest that it has seen (Kleppmann,
/// "Designing Data-Intensive Applications", chapter 8).
///
/// Dropping the lock releases it in a task on the current tokio runtime. Without a runtime, or if the program exits
/// first, the lock stays until its TTL ends. [`Lock::release`] waits for the result.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// let lock = client.lock("{report}:lock", std::time::Duration::from_secs(60)).await?;
/// client.atomic().condition(lock.condition()).put("{report}:text", "all is well").commit().await?;
/// lock.release().await?;
/// assert_eq!(client.get("{report}:lock").await?, None);
/// # Ok(()) });
/// ```
#[derive(Debug)]
#[must_use = "dropping the lock releases it"]
pub struct Lock {
    client: Client,
    recipe: LockRecipe,
    token: u64,
    ttl: Duration,
    /// The boot time at which the newest successful acquire or renewal began. The cluster started the TTL later.
    renewed_ns: AtomicU64,
    /// True once the key is known not to have this owner.
    is_over: AtomicBool,
    process: Process,
}

impl Client {
    /// Acquires the lock at `key` for `ttl`, and waits for it while another owner holds it.
    ///
    /// The wait ends at the client's call timeout, 10 s by default; [`Client::lock_with`] sets another. Waiters poll at
    /// random intervals of at most 256 ms, and are not served in order. The lock is not reentrant. `ttl` is 1 ms to 100
    /// years. The key must have no other use.
    ///
    /// If the future is dropped or an attempt has an unknown outcome, the client releases in the background what it may
    /// have acquired. If that fails too, the lock has no holder until its TTL ends. See [`Lock`] for an example.
    ///
    /// # Errors
    /// - [`Error::LockHeld`] if another owner held the lock until the timeout.
    /// - [`Error::Ttl`] if `ttl` is out of range, and the errors of [`Client::put`]. After any error, the caller does
    ///   not hold the lock and may call again.
    pub async fn lock(&self, key: impl IntoBytes, ttl: Duration) -> Result<Lock, Error> {
        self.lock_with(key, ttl, &CallOptions::DEFAULT).await
    }

    /// Like [`Client::lock`], and waits for the timeout of `options`. [`Duration::MAX`] waits without a limit.
    ///
    /// The wait outlasts failovers and outages. The last attempt may exceed the timeout by the attempt timeout.
    pub async fn lock_with(&self, key: impl IntoBytes, ttl: Duration, options: &CallOptions) -> Result<Lock, Error> {
        let (key, mut attempts) = (key.into_bytes(), Attempts::start(self, options));
        let mut looks_free = true;
        loop {
            let options = attempts.options();
            // A waiter polls with reads, because even a failed command takes a log entry.
            let attempt = if looks_free || self.get_with(&key, &options).await?.is_none() {
                self.try_lock_with(&key, ttl, &attempts.options()).await
            } else {
                Ok(None)
            };
            let error = match attempt {
                Ok(Some(lock)) => return Ok(lock),
                Ok(None) => Error::LockHeld,
                Err(error) if error.outcome() != Outcome::NotApplied => error,
                Err(error) => return Err(error),
            };
            looks_free = false;
            if !attempts.back_off(self).await? {
                return Err(error);
            }
        }
    }

    /// Acquires the lock at `key` for `ttl`, or returns `None` at once if it is held. See [`Client::lock`].
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let ttl = std::time::Duration::from_secs(600);
    /// let lock = client.try_lock("backup", ttl).await?.ok_or("another process runs the backup")?;
    /// assert!(client.try_lock("backup", ttl).await?.is_none(), "the lock has one holder");
    /// lock.release().await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::lock`], except [`Error::LockHeld`].
    pub async fn try_lock(&self, key: impl IntoBytes, ttl: Duration) -> Result<Option<Lock>, Error> {
        self.try_lock_with(key, ttl, &CallOptions::DEFAULT).await
    }

    /// Like [`Client::try_lock`], with a per-call timeout.
    pub async fn try_lock_with(
        &self,
        key: impl IntoBytes,
        ttl: Duration,
        options: &CallOptions,
    ) -> Result<Option<Lock>, Error> {
        let random = u128::from(unique_id()) << 64 | u128::from(unique_id());
        // The lock exists before its command is sent, so that its destructor covers cancellation and unknown outcomes.
        let mut lock = Lock {
            client: self.clone(),
            recipe: LockRecipe::new(key.into_bytes(), ttl_to_ms(ttl), random),
            token: 0,
            ttl,
            renewed_ns: AtomicU64::new(clock::now().boot_ns),
            is_over: AtomicBool::new(false),
            process: Process::current(),
        };
        match self.run_command(lock.recipe.acquire(), options).await {
            Ok(commit) => {
                lock.token = commit.version;
                // After a slow acquire, such as one during a failover, the start of the TTL is too uncertain.
                if lock.remaining() < ttl / 2 {
                    let _ = lock.renew_with(&CallOptions::new().timeout(ttl.min(FIRST_RENEWAL_TIMEOUT))).await;
                }
                Ok(Some(lock))
            }
            Err(error) => {
                *lock.is_over.get_mut() = error.outcome() == Outcome::NotApplied;
                if error.is_condition_failed() { Ok(None) } else { Err(error) }
            }
        }
    }
}

impl Lock {
    /// Returns the fencing token. It is higher than that of every earlier holder of this key, and a renewal keeps it.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns the owner ID, which is the value of the lock's key: 32 hexadecimal digits.
    pub fn owner(&self) -> &Bytes {
        self.recipe.owner()
    }

    /// Returns the condition that makes a command fail unless this lock is still held.
    ///
    /// The command's keys need the routed part of the lock's key, such as its hash tag. See [`Lock`] for an example.
    pub fn condition(&self) -> Condition {
        self.recipe.condition()
    }

    /// Estimates the time until the lock expires, by this machine's clock. Returns zero once the lock is known to be
    /// lost. The estimate is too high if the cluster's clock jumps forward, or a client deletes the key.
    pub fn remaining(&self) -> Duration {
        let elapsed_ns = clock::now().boot_ns.saturating_sub(self.renewed_ns.load(Ordering::Relaxed));
        let is_over = self.is_over.load(Ordering::Relaxed);
        if is_over { Duration::ZERO } else { self.ttl.saturating_sub(Duration::from_nanos(elapsed_ns)) }
    }

    /// Restarts the TTL. The token stays the same.
    ///
    /// # Errors
    /// - [`Error::LockLost`] if the lock has expired, or its key was deleted or overwritten. The loss is final.
    /// - The errors of [`Client::put`]. The lock may then still be held, and the caller may renew again.
    pub async fn renew(&self) -> Result<(), Error> {
        self.renew_with(&CallOptions::DEFAULT).await
    }

    /// Like [`Lock::renew`], with a per-call timeout.
    pub async fn renew_with(&self, options: &CallOptions) -> Result<(), Error> {
        let start_ns = clock::now().boot_ns;
        self.send(self.recipe.renew(), options).await?;
        self.renewed_ns.fetch_max(start_ns, Ordering::Relaxed);
        Ok(())
    }

    /// Renews the lock whenever a third of its TTL has passed, and returns only when the holder must stop its work.
    ///
    /// The result is [`Error::LockLost`], or the error of the last renewal if none succeeded within the TTL. Dropping
    /// the future stops the renewals, and keeps the lock.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # async fn work(_token: u64) {}
    /// let lock = client.lock("backup", std::time::Duration::from_secs(60)).await?;
    /// tokio::select! {
    ///     () = work(lock.token()) => {}
    ///     error = lock.keep_alive() => return Err(error.into()),
    /// }
    /// lock.release().await?;
    /// # assert_eq!(client.get("backup").await?, None);
    /// # Ok(()) });
    /// ```
    pub async fn keep_alive(&self) -> Error {
        let mut failure = None;
        loop {
            let until_due = self.remaining().saturating_sub(self.ttl - self.ttl / 3);
            let delay = if failure.is_some() { RENEW_RETRY_DELAY.min(self.remaining() / 2) } else { until_due };
            if let Err(error) = self.client.sleep(delay).await {
                return error;
            }
            let remaining = self.remaining();
            if remaining.is_zero() {
                return failure.unwrap_or(Error::LockLost);
            }
            failure = match self.renew_with(&CallOptions::new().timeout(remaining)).await {
                Err(error) if error == Error::LockLost || error.advice() == Advice::FixRequest => return error,
                result => result.err(),
            };
        }
    }

    /// Frees the lock for the next owner.
    ///
    /// # Errors
    /// - [`Error::LockLost`] if the lock was lost before. Another owner's lock is never released.
    /// - The errors of [`Client::put`]. The client then tries once more in the background, as after a drop.
    pub async fn release(self) -> Result<(), Error> {
        self.release_with(&CallOptions::DEFAULT).await
    }

    /// Like [`Lock::release`], with a per-call timeout.
    pub async fn release_with(self, options: &CallOptions) -> Result<(), Error> {
        self.send_release(options).await
    }

    pub(crate) async fn send_release(&self, options: &CallOptions) -> Result<(), Error> {
        self.send(self.recipe.release(), options).await?;
        self.is_over.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether a destructor should release the lock, and true at most once. The lock of a parent process stays.
    pub(crate) fn take_release_duty(&mut self) -> bool {
        !std::mem::replace(self.is_over.get_mut(), true) && self.process.is_current()
    }

    /// Sends a command that has the lock's condition.
    async fn send(&self, command: Command, options: &CallOptions) -> Result<(), Error> {
        match self.client.run_command(command, options).await {
            Err(error) if error.is_condition_failed() => {
                self.is_over.store(true, Ordering::Relaxed);
                Err(Error::LockLost)
            }
            Err(error) if error.outcome() != Outcome::Applied => Err(error),
            _ => Ok(()),
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if self.take_release_duty()
            && let Ok(runtime) = Handle::try_current()
        {
            let (client, release) = (self.client.clone(), self.recipe.release());
            // If the release fails, the TTL frees the lock.
            runtime.spawn(async move { client.run_command(release, &CallOptions::DEFAULT).await.is_ok() });
        }
    }
}
