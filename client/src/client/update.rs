//! Calls that compute a key's new value from its old one: in the cluster, or by optimistic concurrency control.

use super::attempts::Attempts;
use super::results::{self, missing_result};
use crate::internal::ErrorExt;
use crate::request::{Commit, Mode, Options, Task, Write, guarded};
use crate::transaction::turn::TurnGuard;
use crate::{Bytes, Client, Error, ErrorKind, IntoBytes, Result, Value, WriteAck};
use futures_util::future::join;
use ringkv_session::transaction::Footprint;
use ringkv_session::{AbortReason, Action, Check, Command, Error as Detail, Step, TtlChange};

/// The change that the closure of [`Client::update`] makes to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<V> {
    /// Writes nothing.
    Keep,
    /// Sets the key to this value.
    Put(V),
    /// Deletes the key.
    Delete,
}

/// Converts the result of an application's closure into the write to make, if any.
pub(super) fn action_of<V, E: From<Error>>(
    change: Result<Change<V>, E>,
    encode: fn(V) -> Result<Bytes>,
) -> Result<Option<Action>, E> {
    Ok(match change? {
        Change::Keep => None,
        Change::Put(value) => Some(Action::Put(encode(value)?)),
        Change::Delete => Some(Action::Delete),
    })
}

fn still_queued() -> Error {
    let text = "this client's earlier updates of the key did not finish before the timeout (not applied); check \
                `kvctl status`, or raise the timeout";
    Error::new(ErrorKind::Timeout, text)
}

impl<M: Mode> Client<M> {
    /// Changes `key` as `change` decides, without losing a concurrent write. Returns `None` after [`Change::Keep`].
    ///
    /// `change` receives the current value, or `None` if the key is absent. If another write comes between the read
    /// and the write, the client waits and calls `change` again, so `change` should have no side effects. The
    /// updates of one key by a client and its clones run in order, so `change` must not update `key` itself.
    /// After a conflict, the next call of `change` gets a turn of up to 5 s, for which all other writers wait.
    ///
    /// The key keeps its TTL unless the call sets one.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// use ringkv::Change;
    ///
    /// client.put("stock", 2).await?;
    /// let sale = client.update("stock", |old| match old.ok_or("sold out")?.parse::<i64>()? {
    ///     1 => ringkv::ok(Change::Delete),
    ///     count => ringkv::ok(Change::Put(count - 1)),
    /// });
    /// sale.await?;
    /// assert_eq!(client.get("stock").await?.as_deref(), Some(&b"1"[..]));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - The error of `change`, after which nothing was written. The other errors are converted to its type; see
    ///   [`ok`](crate::ok).
    /// - [`ErrorKind::Contended`] if other writes kept changing the key until the timeout.
    /// - [`ErrorKind::Timeout`] if this client's earlier updates of the key lasted until the timeout.
    /// - The errors of [`Client::get`] and [`Client::put`].
    pub fn update<'a, V: IntoBytes, E: From<Error> + Send + 'a>(
        &self,
        key: impl IntoBytes,
        mut change: impl FnMut(Option<Value>) -> Result<Change<V>, E> + Send + 'a,
    ) -> Task<'a, Option<WriteAck>, Write, M, E> {
        self.update_task(key.into_bytes(), move |old| action_of(change(old), |new| Ok(new.into_bytes())))
    }

    pub(super) fn update_task<'a, E: From<Error> + Send + 'a>(
        &self,
        key: Bytes,
        change: impl FnMut(Option<Value>) -> Result<Option<Action>, E> + Send + 'a,
    ) -> Task<'a, Option<WriteAck>, Write, M, E> {
        self.task(|client, options, _| async move {
            let ttl = options.ttl_ms.map_or(TtlChange::Keep, TtlChange::Set);
            client.try_rewrite(key, ttl, Attempts::start(&client, options)?, change).await
        })
    }

    /// Like [`Client::rewrite`], for a closure with the application's error type.
    pub(crate) async fn try_rewrite<E: From<Error>>(
        &self,
        key: Bytes,
        ttl: TtlChange,
        attempts: Attempts,
        mut change: impl FnMut(Option<Value>) -> Result<Option<Action>, E>,
    ) -> Result<Option<WriteAck>, E> {
        let mut failure = None;
        let keep_on_failure = |old| Ok(change(old).map_err(|error| failure = Some(error)).unwrap_or(None));
        let written = self.rewrite(key, ttl, attempts, keep_on_failure).await?;
        failure.map_or(Ok(written), Err)
    }

    /// Repeats a read and a conditional write until the write succeeds, or `change` returns no action.
    pub(super) async fn rewrite(
        &self,
        key: Bytes,
        ttl: TtlChange,
        attempts: Attempts,
        change: impl FnMut(Option<Value>) -> Result<Option<Action>>,
    ) -> Result<Option<WriteAck>> {
        let limit = attempts.limit;
        // The box keeps the large future from being stored several times.
        let update = Box::pin(self.rewrite_with_retries(key.clone(), ttl, attempts, change));
        self.after_earlier_updates(key, limit, update).await?.ok_or_else(still_queued)
    }

    async fn rewrite_with_retries(
        &self,
        key: Bytes,
        ttl: TtlChange,
        mut attempts: Attempts,
        mut change: impl FnMut(Option<Value>) -> Result<Option<Action>>,
    ) -> Result<Option<WriteAck>> {
        let mut turn = TurnGuard::new(self);
        // While others take turns, an attempt without one would fail.
        let (old, has_waiters) =
            join(self.read(&key, attempts.options()), turn.is_busy(&key, attempts.limit.left())).await;
        let mut first_read = (!has_waiters).then_some(old?);
        attempts.on_begun();
        let result = loop {
            let old = match first_read.take() {
                Some(old) => old,
                None => {
                    let footprint = Footprint::of_keys(self.keyspace, [key.clone()], true);
                    if !attempts.retry(self, &mut turn, footprint).await? {
                        break Err(Detail::Contended.into());
                    }
                    self.read(&key, attempts.options()).await?
                }
            };
            let check = old.as_ref().map_or(Check::Absent, |old| Check::Version(old.version));
            let Some(action) = change(old)? else { break Ok(None) };
            let write = guarded(self.keyspace, [check], Step { key: key.clone(), action, ttl });
            if attempts.is_over() {
                break Err(attempts.overdue());
            }
            let calls = self.mode.calls()?;
            match results::write(calls.submit(attempts.call(calls.config(), turn.mark(write))).await) {
                Err(error) if error.is_condition_failed() => {}
                result => break result.map(Some),
            }
        };
        turn.end(attempts.limit.left()).await;
        result
    }

    pub(crate) async fn read(&self, key: &Bytes, options: Options) -> Result<Option<Value>> {
        results::get(self.submit(Command::Get { keyspace: self.keyspace, key: key.clone() }, options).await?)
    }

    /// Runs one step in the cluster. Returns `None` if the value is too large for that, and needs [`Client::rewrite`].
    pub(super) async fn try_step(
        &self,
        key: &Bytes,
        action: Action,
        ttl: TtlChange,
        options: Options,
    ) -> Result<Option<Commit>> {
        let result = self.atomic().act(key, action, ttl).timeout_or_default(options.timeout).run().await;
        match result.as_ref().err().and_then(Error::detail) {
            Some(Detail::Aborted(abort)) if abort.reason == AbortReason::ValueTooLarge => Ok(None),
            _ => result.map(Some),
        }
    }

    /// Adds `delta` to the number in `key`, and returns the sum. An absent key counts as 0, and the TTL stays.
    ///
    /// The value is an `i64` as decimal text, such as `-12`. Internal retries never add twice.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// assert_eq!(client.increment("visits", 1).await?, 1);
    /// assert_eq!(client.increment("visits", 10).await?, 11);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::InvalidData`] if the value is no number or the sum overflows, after which the value is
    /// unchanged, and the errors of [`Client::put`].
    pub fn increment(&self, key: impl IntoBytes, delta: i64) -> Task<'static, i64, Write, M> {
        let key = key.into_bytes();
        self.task(move |client, options, _| async move {
            let ttl = options.ttl_ms.map_or(TtlChange::Keep, TtlChange::SetIfNone);
            let command = client.atomic().act(key, Action::Increment(delta), ttl).timeout_or_default(options.timeout);
            command.run().await?.number(0).ok_or_else(missing_result)
        })
    }

    /// Appends `suffix` to the value of `key`, and returns the new length in bytes. An absent key counts as empty.
    ///
    /// The key keeps its TTL. Every append rewrites the whole value. Up to 64 KiB, the cluster does that in one
    /// command. Above, the client fetches the value and writes it back, like [`Client::update`].
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// assert_eq!(client.append("visits:ada", "Monday\n").await?, 7);
    /// assert_eq!(client.append("visits:ada", "Friday\n").await?, 14);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] if the value would exceed 16 MiB, and the errors of [`Client::update`].
    pub fn append(&self, key: impl IntoBytes, suffix: impl IntoBytes) -> Task<'static, usize, Write, M> {
        let key = key.into_bytes();
        let suffix = suffix.into_bytes();
        self.task(|client, options, _| async move {
            let ttl = options.ttl_ms.map_or(TtlChange::Keep, TtlChange::SetIfNone);
            let attempts = Attempts::start(&client, options)?;
            let mut length = 0;
            if let Some(commit) = client.try_step(&key, Action::Append(suffix.clone()), ttl, options).await? {
                return commit.number(0).map(|length| length as usize).ok_or_else(missing_result);
            }
            let append = |old: Option<Value>| {
                let new = [old.as_deref().unwrap_or_default(), &suffix].concat();
                length = new.len();
                Ok(Some(Action::Put(new.into())))
            };
            client.rewrite(key, ttl, attempts, append).await?;
            Ok(length)
        })
    }
}
