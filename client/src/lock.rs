//! A lock with a TTL and a fencing token. [`ringkv_session::lock`] has its commands.

use crate::client::attempts::Attempts;
use crate::client::results;
use crate::driver::clock;
use crate::driver::outages::Subject;
use crate::fork::Process;
use crate::internal::{ClientExt, Detail};
use crate::request::{Async, Mode, Options, Plain, Task};
use crate::{Advice, Bytes, Client, Error, ErrorKind, IntoBytes, Outcome, Result, Value};
use futures_util::future::{Either, select};
use ringkv_net::unique_id;
use ringkv_session::Admission;
use ringkv_session::lock::{LockRecipe, Place};
use ringkv_wire::command::Command;
use ringkv_wire::value::ttl_to_ms;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The delay after a renewal that has failed before its timeout.
const RENEW_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest time for which an acquire tries to renew a lock that it has taken slowly.
const FIRST_RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a waiter's read of the key. The leader keeps the waiter's place for only 2 s.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// The least timeout of one query in a long wait. Only a query that ends tells whether the cluster was replaced.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a waiter tries again after its lock has expired during the acquire. A TTL may be too short for any try.
const EARLY_LOSSES_MAX: u32 = 16;

/// A held lock, from [`Client::lock`] or [`Client::try_lock`].
///
/// The lock expires unless its holder renews it within the TTL. **A holder that is paused or cut off can lose the lock
/// without noticing**, so the protected resource must do the final check. A write to ringkv adds
/// [`if_held`](crate::request::Request::if_held). Any other resource receives [`Lock::token`], and rejects a token
/// below the highest that it has seen (Kleppmann, "Designing Data-Intensive Applications", chapter 8).
///
/// Dropping the lock releases it in a task on the client's tokio runtime. If that runtime or the program ends
/// first, the lock stays until its TTL ends. [`Lock::release`] waits for the result. With a blocking client, the drop
/// blocks for at most 2 s. A forked child can neither renew nor release the lock.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// let lock = client.lock("{report}:lock", std::time::Duration::from_secs(60)).await?;
/// client.atomic().if_held(&lock).put("{report}:text", "all is well").await?;
/// lock.release().await?;
/// assert_eq!(client.get("{report}:lock").await?, None);
/// # Ok(()) });
/// ```
#[derive(Debug)]
#[must_use = "dropping the lock releases it"]
pub struct Lock<M: Mode = Async> {
    pub(crate) client: Client<M>,
    pub(crate) recipe: LockRecipe,
    token: u64,
    ttl: Duration,
    /// The boot time at which the newest successful acquire or renewal began. The cluster started the TTL later.
    renewed_ns: AtomicU64,
    /// True while neither the key nor its queue can have this owner.
    is_over: AtomicBool,
    /// False while a call owns the lock, whose timeout a drop must not exceed.
    pub(crate) is_with_caller: bool,
    process: Process,
}

impl Client {
    /// Acquires the lock at `key` like [`Client::lock`], and then runs `work` like [`Lock::hold`]: renews the lock
    /// while `work` runs, and releases it afterwards. Call those two to wait for the lock with another timeout.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let ttl = std::time::Duration::from_secs(60);
    /// client.with_lock("{job}:lock", ttl, async |lock| client.atomic().if_held(lock).put("{job}:done", 1).await).await?;
    /// assert_eq!(client.get("{job}:lock").await?, None);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::lock`] and [`Lock::hold`].
    pub async fn with_lock<T, E: From<Error>>(
        &self,
        key: impl IntoBytes,
        ttl: Duration,
        work: impl AsyncFnOnce(&Lock) -> Result<T, E>,
    ) -> Result<T, E> {
        self.lock(key, ttl).await?.hold(work).await
    }
}

impl<M: Mode> Client<M> {
    /// Acquires the lock at `key` for `ttl`, and waits for it while another owner holds it.
    ///
    /// The wait ends at the timeout, 10 s by default, and outlasts failovers. [`Duration::MAX`] waits without a limit,
    /// and zero tries once, like [`Client::try_lock`].
    ///
    /// The waiters of all clients are served in the order of their arrival, and dead ones delay the others by at most
    /// 4 s. The lock is not reentrant. `ttl` is 1 ms to 100 years. The key must have no other use.
    ///
    /// If the future is dropped or an attempt has an unknown outcome, the client releases in the background what it may
    /// have acquired. If that fails too, the lock has no holder until its TTL ends. The same holds if the caller
    /// stops polling a future that has sent its acquire. See [`Lock`] for an example.
    ///
    /// # Errors
    /// - [`ErrorKind::Contended`] if another owner held the lock until the timeout.
    /// - [`ErrorKind::InvalidData`] if the key has a value without a TTL, which is not a lock.
    /// - [`ErrorKind::LockLost`] if the TTL ended before the call could return. `lock` first tries up to 16 more times.
    /// - [`ErrorKind::InvalidInput`] if `ttl` is out of range, and the errors of [`Client::put`]. After any error, the
    ///   caller does not hold the lock and may call again.
    pub fn lock(&self, key: impl IntoBytes, ttl: Duration) -> Task<'static, Lock<M>, Plain, M> {
        let key = key.into_bytes();
        self.task(move |client, options, _| async move {
            if options.timeout == Some(Duration::ZERO) {
                return client.try_lock(key, ttl).run(options).await?.ok_or(Detail::LockHeld.into());
            }
            let mut attempts = Attempts::start(&client, options)?;
            let mut place = Place::default();
            let mut losses = 0;
            loop {
                let error = match Lock::new(&client, key.clone(), ttl).acquire_in_order(&mut place, &mut attempts).await
                {
                    Ok(lock) => return Ok(lock),
                    Err(error) if error.kind() == ErrorKind::LockLost && losses < EARLY_LOSSES_MAX => {
                        losses += 1;
                        error
                    }
                    Err(error) if error.outcome() != Outcome::NotApplied => not_acquired(error),
                    Err(error) => return Err(error),
                };
                if !attempts.back_off(&client).await? {
                    return Err(error);
                }
            }
        })
    }

    /// Acquires the lock at `key` for `ttl`, or returns `None` at once if it is held. See [`Client::lock`].
    ///
    /// The call does not queue, so it can take a lock that has just become free before the first waiter does. A
    /// timeout of zero stands for the default, because the attempt needs a round trip.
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
    /// The errors of [`Client::lock`], except [`ErrorKind::Contended`] and [`ErrorKind::InvalidData`].
    pub fn try_lock(&self, key: impl IntoBytes, ttl: Duration) -> Task<'static, Option<Lock<M>>, Plain, M> {
        let key = key.into_bytes();
        self.task(move |client, options, _| async move {
            let options = Options { timeout: options.timeout.filter(|timeout| !timeout.is_zero()), ..options };
            let mut lock = Lock::new(&client, key, ttl);
            Ok(lock.acquire(options).await.map_err(not_acquired)?.then_some(lock))
        })
    }
}

impl Lock {
    /// Runs `work` while it renews the lock, and then releases the lock. If the lock is lost, `work` is cancelled at
    /// its next `await`. `work` must not block its thread, because the renewals share its task.
    ///
    /// # Errors
    /// - [`ErrorKind::LockLost`] with an unknown [outcome](Error::outcome) if the lock may have ended before `work`,
    ///   which may have written. If `work` ends within the TTL and the release only times out, the call succeeds, and
    ///   the TTL frees the lock.
    /// - The error of `work`, unchanged. Its outcome is that of one call, and not of the earlier calls of `work`.
    pub async fn hold<T, E: From<Error>>(self, work: impl AsyncFnOnce(&Lock) -> Result<T, E>) -> Result<T, E> {
        let result = match select(pin!(work(&self)), self.keep_alive()).await {
            Either::Left((result, _)) => result,
            Either::Right((Err(error), _)) => return Err(lost_during_work(error).into()),
        };
        let released = self.finish().await;
        result.and_then(|output| Ok(released.map(|()| output)?))
    }
}

/// Replaces the error of an acquire that may have been applied. The caller has no lock to verify or to proceed with.
fn not_acquired(cause: Error) -> Error {
    if cause.outcome() == Outcome::NotApplied {
        return cause;
    }
    let kind = if cause.kind() == ErrorKind::Incomplete { ErrorKind::Unavailable } else { cause.kind() };
    Error::new(kind, format!("the lock was not acquired, and the client undoes its attempt; the cause was: {cause}"))
}

/// Replaces the error of a renewal or a release, whose outcome would invite the caller to repeat the work.
fn lost_during_work(cause: Error) -> Error {
    let text = format!(
        "the lock may have ended before its work (outcome unknown); check the writes of the work before you repeat \
         it; the cause was: {cause}"
    );
    Error::new(ErrorKind::LockLost, text).after(0, Outcome::Unknown)
}

impl<M: Mode> Lock<M> {
    /// The lock exists before anything is sent, so that its destructor covers cancellation and unknown outcomes.
    fn new(client: &Client<M>, key: Bytes, ttl: Duration) -> Lock<M> {
        let recipe = LockRecipe::new(key, ttl_to_ms(ttl), u128::from(unique_id()) << 64 | u128::from(unique_id()));
        let renewed_ns = AtomicU64::new(0);
        let is_over = AtomicBool::new(true);
        Lock {
            client: client.clone(),
            recipe,
            token: 0,
            ttl,
            renewed_ns,
            is_over,
            is_with_caller: false,
            process: Process::current(),
        }
    }

    /// Returns a client whose calls go to the lease driver.
    fn leases(&self) -> Result<Client> {
        Ok(Client {
            mode: Async(self.client.mode.calls()?.for_leases().clone()),
            keyspace: self.client.keyspace,
            lazy: None,
        })
    }

    /// Waits in the leader's queue, and tries to take the lock whenever it is the first.
    async fn acquire_in_order(mut self, place: &mut Place, attempts: &mut Attempts) -> Result<Lock<M>> {
        let mut is_held = false;
        loop {
            let map = self.leases()?.map().run(attempts.options()).await?;
            let query = place.query(&map, self.client.keyspace, &self.recipe, ttl_to_ms(attempts.limit.left()))?;
            let is_last = attempts.limit.left() <= Duration::from_millis(query.kind.wait_ms()) + 2 * CHECK_TIMEOUT;
            let has_place = *place != Place::default();
            *self.is_over.get_mut() = false;
            let timeout = self.client.time_limit(Options::default())?.left().max(QUERY_TIMEOUT);
            let is_cut_short = timeout < attempts.limit.left();
            let options = Options { timeout: Some(timeout.min(attempts.limit.left())), ..attempts.options() };
            let reply = self.leases()?.submit(ringkv_session::Command::Query(query), options).await?;
            attempts.on_begun();
            let reply = match results::query(reply) {
                // The leader answers the last query only at the end of the time limit.
                Err(Detail::Deadline(_)) if is_held && is_last => return Err(Detail::LockHeld.into()),
                Err(Detail::Deadline(failure)) if is_cut_short && !failure.is_cluster_replaced => continue,
                Err(refusal @ Detail::Congested { .. }) if !has_place => {
                    *self.is_over.get_mut() = true;
                    return Err(refusal.into());
                }
                reply => reply?,
            };
            let Some(is_first) = place.on_reply(reply.header.shard, reply.payload)? else { continue };
            if is_first && self.acquire(attempts.options()).await? {
                return Ok(self);
            }
            is_held = true;
            // A waiter that has only just taken its place behind others needs no read, unless no later one fits.
            if is_first || is_last || has_place {
                self.check_expires(attempts.options()).await?;
            }
            if attempts.limit.left().is_zero() {
                return Err(Detail::LockHeld.into());
            }
        }
    }

    /// Fails if the key has no TTL, so that a wait would never end. A failed read is left to the next check.
    async fn check_expires(&self, options: Options) -> Result<()> {
        let timeout = options.timeout.map(|left| left.min(CHECK_TIMEOUT));
        let found = self.client.read(self.recipe.key(), Options { timeout, ..options }).await;
        let text = "the lock's key has a value without a TTL, which is not a lock; give the lock a key of its own";
        if matches!(found, Ok(Some(Value { ttl: None, .. }))) {
            Err(Error::new(ErrorKind::InvalidData, text))
        } else {
            Ok(())
        }
    }

    /// Takes the lock, or returns false if another owner holds it.
    async fn acquire(&mut self, options: Options) -> Result<bool> {
        let limit = self.client.time_limit(options)?;
        let is_queued = !std::mem::take(self.is_over.get_mut());
        *self.renewed_ns.get_mut() = clock::now().boot_ns;
        let token = match self.leases()?.command(self.recipe.acquire()).run_with(options).await {
            Ok(commit) => commit.version.ok_or_else(results::missing_result)?,
            Err(error) => {
                *self.is_over.get_mut() = !is_queued && error.outcome() == Outcome::NotApplied;
                return if error.is_condition_failed() { Ok(false) } else { Err(error) };
            }
        };
        // After a slow acquire, such as one during a failover, the start of the TTL is too uncertain.
        if self.remaining() < self.ttl / 2 {
            let timeout = self.ttl.min(FIRST_RENEWAL_TIMEOUT).min(limit.left());
            let renewed = self.renew().run(Options::within(timeout)).await;
            // The lock outlasts a renewal that times out, but only for the rest of its TTL.
            if self.remaining().is_zero() {
                tracing::debug!(is_renewed = renewed.is_ok(), "the lock has expired during its acquire");
                return Err(Error::new(ErrorKind::LockLost, "the lock has expired during its acquire; raise its TTL"));
            }
        }
        self.token = token;
        self.is_with_caller = true;
        self.client.mode.calls()?.outages().end(&self.subject());
        Ok(true)
    }

    fn subject(&self) -> Subject {
        Subject::Lock(self.client.keyspace, self.recipe.key().clone())
    }

    /// Logs the loss of the lock, and returns `cause`. The holder may not be waiting for the call that has found it.
    fn report_loss(&self, cause: Error) -> Error {
        if let Ok(calls) = self.client.mode.calls() {
            calls.outages().begin(self.subject(), &cause);
        }
        cause
    }

    /// Returns the fencing token. It is higher than that of every earlier holder of this key, and a renewal keeps it.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns the owner ID, which is the value of the lock's key: 32 hexadecimal digits.
    pub fn owner(&self) -> &Bytes {
        self.recipe.owner()
    }

    /// Estimates the time until the lock expires, by this machine's clock. Returns zero once the lock is known to be
    /// lost. The estimate is too high if the cluster's clock jumps forward, or a client deletes the key.
    pub fn remaining(&self) -> Duration {
        let elapsed_ns = clock::now().boot_ns.saturating_sub(self.renewed_ns.load(Ordering::Relaxed));
        let is_over = self.is_over.load(Ordering::Relaxed);
        if is_over { Duration::ZERO } else { self.ttl.saturating_sub(Duration::from_nanos(elapsed_ns)) }
    }

    /// Fails with [`ErrorKind::LockLost`] and an unknown outcome once no time [remains](Lock::remaining). The call
    /// sends nothing. Work that blocks is not cancelled by a loss, so it should call this in each round of its loop.
    pub fn check(&self) -> Result<()> {
        if self.remaining().is_zero() {
            Err(lost_during_work(self.report_loss(Detail::LockLost.into())))
        } else {
            Ok(())
        }
    }

    /// Restarts the TTL. The token stays the same.
    ///
    /// # Errors
    /// - [`ErrorKind::LockLost`] if the lock has expired, or its key was deleted or overwritten. The loss is final.
    /// - The errors of [`Client::put`]. The lock may then still be held, and the caller may renew again.
    pub fn renew(&self) -> Task<'_, (), Plain, M> {
        self.client.task(move |_, options, _| async move {
            let start_ns = clock::now().boot_ns;
            self.send(self.recipe.renew(), options).await?;
            self.renewed_ns.fetch_max(start_ns, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Renews the lock whenever a third of its TTL has passed, and returns only when the holder must stop its work.
    ///
    /// A timeout applies to each renewal. The error is [`ErrorKind::LockLost`], or the error of the last renewal if
    /// none succeeded within the TTL. Dropping the future stops the renewals, and keeps the lock.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # async fn work(_token: u64) {}
    /// let lock = client.lock("backup", std::time::Duration::from_secs(60)).await?;
    /// tokio::select! {
    ///     () = work(lock.token()) => {}
    ///     Err(error) = lock.keep_alive() => return Err(error.into()),
    /// }
    /// lock.release().await?;
    /// # assert_eq!(client.get("backup").await?, None);
    /// # Ok(()) });
    /// ```
    pub fn keep_alive(&self) -> Task<'_, !, Plain, M> {
        self.client.task(move |_, options, _| async move {
            let mut failure = None;
            loop {
                let until_due = self.remaining().saturating_sub(self.ttl - self.ttl / 3);
                let delay = if failure.is_some() { RENEW_RETRY_DELAY.min(self.remaining() / 2) } else { until_due };
                self.leases()?.sleep(delay).await?;
                let remaining = self.remaining();
                if remaining.is_zero() {
                    return Err(self.report_loss(failure.unwrap_or_else(|| Detail::LockLost.into())));
                }
                let timeout = options.timeout.unwrap_or(remaining).min(remaining);
                failure = match self.renew().run(Options::within(timeout)).await {
                    Err(error) if !matches!(error.advice(), Advice::Retry | Advice::VerifyByRead) => {
                        return Err(self.report_loss(error));
                    }
                    result => result.err(),
                };
            }
        })
    }

    /// Frees the lock for the next owner.
    ///
    /// # Errors
    /// - [`ErrorKind::LockLost`] if the lock was lost before. Another owner's lock is never released.
    /// - The errors of [`Client::put`]. The client then tries once more in the background.
    pub fn release(mut self) -> Task<'static, (), Plain, M> {
        self.is_with_caller = false;
        self.client.clone().task(|_, options, _| async move { self.send_release(options).await })
    }

    async fn send_release(&self, options: Options) -> Result<()> {
        self.send(self.recipe.release(), options).await?;
        self.is_over.store(true, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) async fn finish(mut self) -> Result<()> {
        self.is_with_caller = false;
        self.release_after_work().await
    }

    /// Releases the lock after its work. Fails only if the lock may not have covered all of that work.
    pub(crate) async fn release_after_work(&self) -> Result<()> {
        let is_in_time = self.check().is_ok();
        match self.send_release(Options::default()).await {
            Err(error) if is_in_time && error.advice() != Advice::StartOver => Ok(()),
            result => result.map_err(lost_during_work),
        }
    }

    /// Sends a command that has the lock's condition.
    async fn send(&self, command: Command, options: Options) -> Result<()> {
        // A blocking client works in a forked child, but its locks stay with the parent.
        if !self.process.is_current() {
            return Err(Detail::Forked { outcome: Outcome::NotApplied }.into());
        }
        match self.leases()?.command(command).run_with(Options { admission: Admission::Exempt, ..options }).await {
            Err(error) if error.is_condition_failed() => {
                self.is_over.store(true, Ordering::Relaxed);
                Err(self.report_loss(Detail::LockLost.into()))
            }
            Err(error) if error.outcome() != Outcome::Applied => Err(error),
            _ => Ok(()),
        }
    }
}

impl<M: Mode> Drop for Lock<M> {
    fn drop(&mut self) {
        if !*self.is_over.get_mut()
            && self.process.is_current()
            && let Ok(client) = self.leases()
        {
            let release = self.recipe.release();
            // If the release fails, the TTL frees the lock.
            let options = Options { admission: Admission::Exempt, ..Options::default() };
            let release = Box::pin(async move { _ = client.command(release).run_with(options).await });
            let mode = &self.client.mode;
            if self.is_with_caller { mode.release_dropped(release) } else { mode.clean_up(release) }
        }
    }
}
