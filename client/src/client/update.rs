//! Read-modify-write by optimistic concurrency control, and `append`, which falls back to it for large values.

use super::atomic::missing_result;
use super::attempts::Attempts;
use crate::{AbortReason, Bytes, CallOptions, Client, Error, IntoBytes, Value, WriteAck};
use ringkv_wire::command::{Action, Check, Command, Condition, Step, TtlChange};

/// A read-modify-write of one key. Its halves are separate, so that the blocking client can run the application's
/// closure outside its runtime.
pub(crate) struct Update<'c> {
    client: &'c Client,
    key: Bytes,
    ttl: TtlChange,
    attempts: Attempts,
}

impl Update<'_> {
    /// Starts an update that keeps the key's TTL, unless `options` has one.
    pub fn start<'c>(client: &'c Client, key: Bytes, options: &CallOptions) -> Update<'c> {
        let ttl = options.ttl_ms.map_or(TtlChange::Keep, TtlChange::Set);
        Update { client, key, ttl, attempts: Attempts::start(client, options) }
    }

    pub fn with_ttl(self, ttl: TtlChange) -> Self {
        Update { ttl, ..self }
    }

    pub async fn read(&self) -> Result<Option<Value>, Error> {
        self.client.get_with(&self.key, &self.attempts.options()).await
    }

    /// Writes `new` if the key is still as `old`. Otherwise backs off and returns `None`, and the caller reads again.
    pub async fn write(&mut self, old: Option<Value>, new: Bytes) -> Result<Option<WriteAck>, Error> {
        let check = old.map_or(Check::Absent, |old| Check::Version(old.version));
        let command = Command {
            conditions: vec![Condition { key: self.key.clone(), check }],
            steps: vec![Step { key: self.key.clone(), action: Action::Put(new), ttl: self.ttl }],
        };
        match self.client.run_command(command, &self.attempts.options()).await {
            Ok(commit) => Ok(Some(WriteAck { version: commit.version })),
            Err(error) if !error.is_condition_failed() => Err(error),
            Err(_) => self.attempts.back_off(self.client).await?.then_some(None).ok_or(Error::Contended),
        }
    }

    /// Repeats the read and the write until one succeeds, or `change` returns `None`.
    pub async fn run(
        mut self,
        mut change: impl FnMut(Option<&Value>) -> Option<Bytes>,
    ) -> Result<Option<WriteAck>, Error> {
        loop {
            let old = self.read().await?;
            let Some(new) = change(old.as_ref()) else { return Ok(None) };
            if let Some(ack) = self.write(old, new).await? {
                return Ok(Some(ack));
            }
        }
    }
}

/// Returns whether a step was aborted for the size of its value, so that the caller must fall back to an [`Update`].
pub(super) fn is_too_large(error: &Error) -> bool {
    matches!(error, Error::Aborted(abort) if abort.reason == AbortReason::ValueTooLarge)
}

impl Client {
    /// Replaces the value of `key` by the result of `change`, without losing a concurrent write.
    ///
    /// `change` receives the current value, or `None` if the key is absent. If it returns `None`, nothing is written
    /// and the call returns `None`. If another write comes between the read and the write, the client backs off and
    /// calls `change` again, so `change` should have no side effects. The key keeps its TTL.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.put("motto", "keep calm").await?;
    /// client.update("motto", |old| Some(old?.to_ascii_uppercase())).await?;
    /// assert_eq!(client.get("motto").await?.as_deref(), Some(&b"KEEP CALM"[..]));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`Error::Contended`] if other writes kept changing the key until the timeout, and the errors of
    /// [`Client::get`] and [`Client::put`].
    pub async fn update<V: IntoBytes>(
        &self,
        key: impl IntoBytes,
        change: impl FnMut(Option<&Value>) -> Option<V>,
    ) -> Result<Option<WriteAck>, Error> {
        self.update_with(key, change, &CallOptions::DEFAULT).await
    }

    /// Like [`Client::update`], with a timeout for all attempts together, or a new TTL for the key.
    ///
    /// The last attempt may exceed the timeout, by the attempt timeout for its read and again for its write.
    pub async fn update_with<V: IntoBytes>(
        &self,
        key: impl IntoBytes,
        mut change: impl FnMut(Option<&Value>) -> Option<V>,
        options: &CallOptions,
    ) -> Result<Option<WriteAck>, Error> {
        Update::start(self, key.into_bytes(), options).run(move |old| change(old).map(IntoBytes::into_bytes)).await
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
    /// [`Error::ValueSize`] if the value would exceed 16 MiB, and the errors of [`Client::update`].
    pub async fn append(&self, key: impl IntoBytes, suffix: impl IntoBytes) -> Result<usize, Error> {
        self.append_with(key, suffix, &CallOptions::DEFAULT).await
    }

    /// Like [`Client::append`], with a per-call timeout, or a TTL for a key that has none yet.
    pub async fn append_with(
        &self,
        key: impl IntoBytes,
        suffix: impl IntoBytes,
        options: &CallOptions,
    ) -> Result<usize, Error> {
        let (key, suffix) = (key.into_bytes(), suffix.into_bytes());
        let ttl = options.ttl_ms.map_or(TtlChange::Keep, TtlChange::SetIfNone);
        let fallback = Update::start(self, key.clone(), options).with_ttl(ttl);
        match self.atomic().step(Step { key, action: Action::Append(suffix.clone()), ttl }).commit_with(options).await {
            Err(error) if is_too_large(&error) => {}
            result => return result?.number(0).map(|length| length as usize).ok_or_else(missing_result),
        }
        let mut length = 0;
        let append = |old: Option<&Value>| {
            let new = [old.map_or(&[][..], |old| old), &suffix].concat();
            length = new.len();
            Some(new.into())
        };
        fallback.run(append).await?;
        Ok(length)
    }
}
