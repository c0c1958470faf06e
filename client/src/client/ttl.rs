//! The calls that read and change the TTL of a key.

use super::atomic::missing_result;
use super::update::{Update, is_too_large};
use crate::{Bytes, CallOptions, Client, Error, IntoBytes, Value};
use ringkv_wire::command::{Action, Step, TtlChange};
use ringkv_wire::value::ttl_to_ms;
use std::time::Duration;

/// The result of [`Client::ttl`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// The key does not exist, or has expired.
    Absent,
    /// The key exists and never expires.
    Never,
    /// The key expires after this time, which is at least 1 ms.
    Remaining(Duration),
}

impl Ttl {
    /// Returns the time until the key expires, if the key exists and has a TTL.
    pub fn remaining(self) -> Option<Duration> {
        if let Ttl::Remaining(ttl) = self { Some(ttl) } else { None }
    }
}

impl Client {
    /// Makes `key` expire after `ttl`, which is 1 ms to 100 years. Returns false if the key is absent.
    ///
    /// The call rewrites the value, so the key gets a new version. Above 64 KiB, the client fetches the value and
    /// writes it back, like [`Client::update`]. To write a new value with a TTL, use [`CallOptions::ttl`].
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let half_hour = std::time::Duration::from_secs(1800);
    /// client.put("session:42", "Ada").await?;
    /// assert!(client.expire("session:42", half_hour).await?);
    /// assert!(!client.expire("session:43", half_hour).await?, "the key is absent");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`Error::Ttl`] if `ttl` is out of range, and the errors of [`Client::update`].
    pub async fn expire(&self, key: impl IntoBytes, ttl: Duration) -> Result<bool, Error> {
        self.expire_with(key, ttl, &CallOptions::DEFAULT).await
    }

    /// Like [`Client::expire`], with a per-call timeout.
    pub async fn expire_with(&self, key: impl IntoBytes, ttl: Duration, options: &CallOptions) -> Result<bool, Error> {
        self.change_ttl(key.into_bytes(), TtlChange::Set(ttl_to_ms(ttl)), options).await
    }

    /// Removes the TTL of `key`. Returns false if the key is absent or has no TTL. See [`Client::expire`] for the cost.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.put("session:42", "Ada").await?;
    /// client.expire("session:42", std::time::Duration::from_secs(1800)).await?;
    /// assert!(client.persist("session:42").await?);
    /// assert_eq!(client.ttl("session:42").await?, ringkv::Ttl::Never);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::update`].
    pub async fn persist(&self, key: impl IntoBytes) -> Result<bool, Error> {
        self.persist_with(key, &CallOptions::DEFAULT).await
    }

    /// Like [`Client::persist`], with a per-call timeout.
    pub async fn persist_with(&self, key: impl IntoBytes, options: &CallOptions) -> Result<bool, Error> {
        self.change_ttl(key.into_bytes(), TtlChange::Clear, options).await
    }

    /// Returns the time until `key` expires. The call costs as much as [`Client::get`], which also returns the TTL.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// use ringkv::{CallOptions, Ttl};
    ///
    /// let half_hour = std::time::Duration::from_secs(1800);
    /// client.put_with("session:42", "Ada", &CallOptions::new().ttl(half_hour)).await?;
    /// assert!(matches!(client.ttl("session:42").await?, Ttl::Remaining(left) if left <= half_hour));
    /// assert_eq!(client.ttl("session:43").await?, Ttl::Absent);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::get`].
    pub async fn ttl(&self, key: impl IntoBytes) -> Result<Ttl, Error> {
        self.ttl_with(key, &CallOptions::DEFAULT).await
    }

    /// Like [`Client::ttl`], with a per-call timeout or read level.
    pub async fn ttl_with(&self, key: impl IntoBytes, options: &CallOptions) -> Result<Ttl, Error> {
        let found = self.get_with(key, options).await?;
        Ok(found.map_or(Ttl::Absent, |found| found.ttl.map_or(Ttl::Never, Ttl::Remaining)))
    }

    async fn change_ttl(&self, key: Bytes, ttl: TtlChange, options: &CallOptions) -> Result<bool, Error> {
        let fallback = Update::start(self, key.clone(), options).with_ttl(ttl);
        match self.atomic().step(Step { key, action: Action::Touch, ttl }).commit_with(options).await {
            Err(error) if is_too_large(&error) => {}
            result => return result?.changed(0).ok_or_else(missing_result),
        }
        let needs_change = |old: &&Value| ttl != TtlChange::Clear || old.ttl.is_some();
        Ok(fallback.run(|old| old.filter(needs_change).map(|old| old.value.clone())).await?.is_some())
    }
}
