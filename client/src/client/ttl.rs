//! The calls that read and change the TTL of a key.

use super::attempts::Attempts;
use super::results::{self, missing_result};
#[cfg(doc)]
use crate::ErrorKind;
use crate::request::{Get, Mode, Plain, Request, Task};
use crate::{Bytes, Client, IntoBytes, Value};
use ringkv_wire::command::{Action, TtlChange};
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

impl<M: Mode> Client<M> {
    /// Makes `key` expire after `ttl`, which is 1 ms to 100 years. Returns false if the key is absent.
    ///
    /// The call rewrites the value, so the key gets a new version. Above 64 KiB, the client fetches the value and
    /// writes it back, like [`Client::update`]. To write a new value with a TTL, use `put(key, value).ttl(ttl)`.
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
    /// [`ErrorKind::InvalidInput`] if `ttl` is out of range, and the errors of [`Client::update`].
    pub fn expire(&self, key: impl IntoBytes, ttl: Duration) -> Task<'static, bool, Plain, M> {
        self.change_ttl(key.into_bytes(), TtlChange::Set(ttl_to_ms(ttl)))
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
    pub fn persist(&self, key: impl IntoBytes) -> Task<'static, bool, Plain, M> {
        self.change_ttl(key.into_bytes(), TtlChange::Clear)
    }

    /// Returns the time until `key` expires. [`Client::get`] returns the TTL too, but also fetches the value.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// use ringkv::Ttl;
    ///
    /// let half_hour = std::time::Duration::from_secs(1800);
    /// client.put("session:42", "Ada").ttl(half_hour).await?;
    /// assert!(matches!(client.ttl("session:42").await?, Ttl::Remaining(left) if left <= half_hour));
    /// assert_eq!(client.ttl("session:43").await?, Ttl::Absent);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::get`].
    pub fn ttl(&self, key: impl IntoBytes) -> Request<'_, Ttl, Get, M> {
        self.get(key).omit_value().finish_with(|reply| {
            Ok(results::get(reply)?.map_or(Ttl::Absent, |found| found.ttl.map_or(Ttl::Never, Ttl::Remaining)))
        })
    }

    fn change_ttl(&self, key: Bytes, ttl: TtlChange) -> Task<'static, bool, Plain, M> {
        self.task(move |client, options, _| async move {
            let attempts = Attempts::start(&client, options)?;
            if let Some(commit) = client.try_step(&key, Action::Touch, ttl, options).await? {
                return commit.changed(0).ok_or_else(missing_result);
            }
            let needs_change = |old: &Value| ttl != TtlChange::Clear || old.ttl.is_some();
            let put_back = |old: Option<Value>| Ok(old.filter(needs_change).map(|old| Action::Put(old.value)));
            Ok(client.rewrite(key, ttl, attempts, put_back).await?.is_some())
        })
    }
}
