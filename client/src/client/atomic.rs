//! Atomic commands, and the single-key calls that are built on them.

use super::{Client, results};
#[cfg(doc)]
use crate::StepResult;
use crate::bytes::IntoBytes;
use crate::{Abort, AbortReason, Action, CallOptions, Cause, Check, Commit, Condition, Error, Failure, Outcome};
use crate::{Status, Step, TtlChange, WriteAck};
use ringkv_session::Command;
use ringkv_wire::command;
use ringkv_wire::value::ttl_to_ms;
use std::time::Duration;

/// Conditions and steps that take effect together or not at all. Start one with [`Client::atomic`].
///
/// All conditions are checked first, wherever they appear in the chain. The steps then run in order, and each sees the
/// earlier ones. A command has at most 1,024 conditions and steps, of which at most 256 get, append or change a TTL.
#[derive(Clone, Debug)]
#[must_use = "a command does nothing until it is committed"]
pub struct Atomic<C = Client> {
    pub(crate) client: C,
    pub(crate) command: command::Command,
}

/// The reason that a compare-and-set wrote nothing: the key was not in the expected state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// The version that the key had, or `None` if it was absent.
    pub current_version: Option<u64>,
}

impl std::fmt::Display for Mismatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.current_version {
            Some(version) => write!(f, "the key is not in the expected state: it has version {version}"),
            None => write!(f, "the key is not in the expected state: it is absent"),
        }
    }
}

impl std::error::Error for Mismatch {}

impl<C> Atomic<C> {
    /// Requires that `key` exists and has this `version`.
    pub fn if_version(self, key: impl IntoBytes, version: u64) -> Self {
        self.check(key, Check::Version(version))
    }

    /// Requires that `key` exists and has this `value`, which is at most 64 KiB long.
    pub fn if_value(self, key: impl IntoBytes, value: impl IntoBytes) -> Self {
        self.check(key, Check::Value(value.into_bytes()))
    }

    /// Requires that `key` does not exist. An expired key does not exist.
    pub fn if_absent(self, key: impl IntoBytes) -> Self {
        self.check(key, Check::Absent)
    }

    /// Requires that `key` exists.
    pub fn if_present(self, key: impl IntoBytes) -> Self {
        self.check(key, Check::Present)
    }

    /// Reads `key`, whose value must be at most 64 KiB long. The result is a [`StepResult::Value`].
    pub fn get(self, key: impl IntoBytes) -> Self {
        self.act(key, Action::Get, TtlChange::Keep)
    }

    /// Sets `key` to `value`, and removes its TTL. The result is [`StepResult::Done`].
    pub fn put(self, key: impl IntoBytes, value: impl IntoBytes) -> Self {
        self.act(key, Action::Put(value.into_bytes()), TtlChange::Clear)
    }

    /// Sets `key` to `value`, which expires after `ttl` (1 ms to 100 years). The result is [`StepResult::Done`].
    pub fn put_with_ttl(self, key: impl IntoBytes, value: impl IntoBytes, ttl: Duration) -> Self {
        self.act(key, Action::Put(value.into_bytes()), TtlChange::Set(ttl_to_ms(ttl)))
    }

    /// Deletes `key`. The result is a [`StepResult::Changed`] that tells whether the key existed.
    pub fn delete(self, key: impl IntoBytes) -> Self {
        self.act(key, Action::Delete, TtlChange::Keep)
    }

    /// Adds `delta` to `key`, as [`Client::increment`] does. The result is the sum, as a [`StepResult::Number`].
    pub fn increment(self, key: impl IntoBytes, delta: i64) -> Self {
        self.act(key, Action::Increment(delta), TtlChange::Keep)
    }

    /// Appends to the value of `key`, which must be at most 64 KiB long before. An absent key counts as empty, and the
    /// TTL stays. The result is the new length in bytes, as a [`StepResult::Number`].
    pub fn append(self, key: impl IntoBytes, suffix: impl IntoBytes) -> Self {
        self.act(key, Action::Append(suffix.into_bytes()), TtlChange::Keep)
    }

    /// Lets `key` expire after `ttl`, and gives it a new version. Its value must be at most 64 KiB long. The result is
    /// a [`StepResult::Changed`] that tells whether the key exists.
    pub fn expire(self, key: impl IntoBytes, ttl: Duration) -> Self {
        self.act(key, Action::Touch, TtlChange::Set(ttl_to_ms(ttl)))
    }

    /// Like [`Atomic::expire`], but a key that already has a TTL keeps it, and its result is false.
    pub fn expire_if_none(self, key: impl IntoBytes, ttl: Duration) -> Self {
        self.act(key, Action::Touch, TtlChange::SetIfNone(ttl_to_ms(ttl)))
    }

    /// Removes the TTL of `key`, whose value must be at most 64 KiB long. The result is a [`StepResult::Changed`] that
    /// tells whether the key had a TTL.
    pub fn persist(self, key: impl IntoBytes) -> Self {
        self.act(key, Action::Touch, TtlChange::Clear)
    }

    /// Adds any condition, such as [`Lock::condition`](crate::Lock::condition).
    pub fn condition(mut self, condition: Condition) -> Self {
        self.command.conditions.push(condition);
        self
    }

    /// Adds any step, such as a put that keeps the key's TTL.
    pub fn step(mut self, step: Step) -> Self {
        self.command.steps.push(step);
        self
    }

    fn check(self, key: impl IntoBytes, check: Check) -> Self {
        self.condition(Condition { key: key.into_bytes(), check })
    }

    fn act(self, key: impl IntoBytes, action: Action, ttl: TtlChange) -> Self {
        self.step(Step { key: key.into_bytes(), action, ttl })
    }
}

impl Atomic {
    /// Sends the command, and returns the new version of the written keys with one result per step.
    ///
    /// The command is linearizable. It is applied at most once, even if the client retries it internally (Raft
    /// dissertation §6.3).
    ///
    /// # Errors
    /// - [`Error::Aborted`] if a condition does not hold or a step fails. Nothing was written.
    /// - [`Error::CrossShard`] unless all keys have the same hash tag or routed prefix.
    /// - [`Error::CommandSize`] if the command is empty or too large, and [`Error::Ttl`] for an invalid TTL.
    /// - [`Error::ResultEvicted`] if the command was applied, its reply was lost, and its results exceed 1 KiB.
    /// - The errors of [`Client::put`].
    pub async fn commit(self) -> Result<Commit, Error> {
        self.commit_with(&CallOptions::DEFAULT).await
    }

    /// Like [`Atomic::commit`], with a per-call timeout, or a [TTL](CallOptions::ttl) for the steps that set none.
    pub async fn commit_with(self, options: &CallOptions) -> Result<Commit, Error> {
        self.client.run_command(self.command, options).await
    }
}

/// Converts the result of a command with one condition and one write.
pub(crate) fn written_or_mismatch(result: Result<Commit, Error>) -> Result<Result<WriteAck, Mismatch>, Error> {
    match result {
        Ok(Commit { version, .. }) => Ok(Ok(WriteAck { version })),
        Err(Error::Aborted(Abort { reason: AbortReason::ConditionFailed, current_version, .. })) => {
            Ok(Err(Mismatch { current_version }))
        }
        Err(error) => Err(error),
    }
}

/// Returns the error for a command that was applied, but whose reply lacks the expected result.
pub(crate) fn missing_result() -> Error {
    Error::ResultEvicted(Box::new(Failure::new(Outcome::Applied, Cause::Replied(Status::ResultEvicted))))
}

impl Client {
    /// Starts an atomic command on keys that have the same hash tag or routed prefix.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let version = client.put("{ada}cart", "tea").await?.version;
    /// let command = client.atomic().if_version("{ada}cart", version);
    /// let commit = command.delete("{ada}cart").increment("{ada}orders", 1).commit().await?;
    /// assert_eq!(commit.number(1), Some(1));
    /// # Ok(()) });
    /// ```
    pub fn atomic(&self) -> Atomic {
        Atomic { client: self.clone(), command: command::Command::default() }
    }

    /// Sets `key` to `value` if the key has the `expected` version. With `None`, the key must be absent.
    ///
    /// The inner result tells whether the value was written. Like a put, the write removes the key's TTL.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let version = client.get("config").await?.map(|found| found.version);
    /// let ack = client.compare_and_set("config", version, "new").await??;
    /// // A second write with the same version comes too late.
    /// let mismatch = client.compare_and_set("config", version, "other").await?.unwrap_err();
    /// assert_eq!(mismatch.current_version, Some(ack.version));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::put`].
    pub async fn compare_and_set(
        &self,
        key: impl IntoBytes,
        expected: Option<u64>,
        value: impl IntoBytes,
    ) -> Result<Result<WriteAck, Mismatch>, Error> {
        self.compare_and_set_with(key, expected, value, &CallOptions::DEFAULT).await
    }

    /// Like [`Client::compare_and_set`], with a per-call timeout or a [TTL](CallOptions::ttl).
    pub async fn compare_and_set_with(
        &self,
        key: impl IntoBytes,
        expected: Option<u64>,
        value: impl IntoBytes,
        options: &CallOptions,
    ) -> Result<Result<WriteAck, Mismatch>, Error> {
        let key = key.into_bytes();
        let command = self.atomic().check(key.clone(), expected.map_or(Check::Absent, Check::Version)).put(key, value);
        written_or_mismatch(command.commit_with(options).await)
    }

    /// Sets `key` to `value` unless the key exists. This is [`Client::compare_and_set`] without a version.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// assert!(client.put_if_absent("name:ada", "user 42").await?.is_ok());
    /// assert!(client.put_if_absent("name:ada", "user 43").await?.is_err(), "the name is taken");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::put`].
    pub async fn put_if_absent(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
    ) -> Result<Result<WriteAck, Mismatch>, Error> {
        self.compare_and_set(key, None, value).await
    }

    /// Like [`Client::put_if_absent`], with a per-call timeout or a [TTL](CallOptions::ttl).
    pub async fn put_if_absent_with(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        options: &CallOptions,
    ) -> Result<Result<WriteAck, Mismatch>, Error> {
        self.compare_and_set_with(key, None, value, options).await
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
    /// [`Error::Aborted`] with [`AbortReason::NotANumber`] or [`AbortReason::Overflow`], after which the value is
    /// unchanged, and the errors of [`Client::put`].
    pub async fn increment(&self, key: impl IntoBytes, delta: i64) -> Result<i64, Error> {
        self.increment_with(key, delta, &CallOptions::DEFAULT).await
    }

    /// Like [`Client::increment`], with a per-call timeout, or a [TTL](CallOptions::ttl) for a key that has none.
    pub async fn increment_with(&self, key: impl IntoBytes, delta: i64, options: &CallOptions) -> Result<i64, Error> {
        self.atomic().increment(key, delta).commit_with(options).await?.number(0).ok_or_else(missing_result)
    }

    /// Deletes `key` if it has the `expected` version. The inner result tells whether the key was deleted.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.put("job:7", "queued").await?;
    /// let job = client.get("job:7").await?.ok_or("no job")?;
    /// let is_mine = client.compare_and_delete("job:7", job.version).await?.is_ok();
    /// assert!(is_mine, "no other worker has taken the job");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::delete`].
    pub async fn compare_and_delete(
        &self,
        key: impl IntoBytes,
        expected: u64,
    ) -> Result<Result<WriteAck, Mismatch>, Error> {
        self.compare_and_delete_with(key, expected, &CallOptions::DEFAULT).await
    }

    /// Like [`Client::compare_and_delete`], with a per-call timeout.
    pub async fn compare_and_delete_with(
        &self,
        key: impl IntoBytes,
        expected: u64,
        options: &CallOptions,
    ) -> Result<Result<WriteAck, Mismatch>, Error> {
        let key = key.into_bytes();
        written_or_mismatch(self.atomic().if_version(&key, expected).delete(key).commit_with(options).await)
    }

    pub(crate) async fn run_command(&self, command: command::Command, options: &CallOptions) -> Result<Commit, Error> {
        results::atomic(self.submit(Command::Atomic { keyspace: self.keyspace, command }, options).await)
    }
}
