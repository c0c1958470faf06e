//! The get, put and delete of one key.

use super::sealed::Operation;
use super::{Mode, ReadSource, Request};
use crate::client::results;
use crate::typed::IntoValue;
use crate::{Bytes, Client, IntoBytes, ReadLevel, Value, WriteAck};
#[cfg(doc)]
use crate::{Error, ErrorKind};
use ringkv_session::{Action, Call, Check, Command, Condition, GetCall, GetMode, KeyspaceId, ReadKey, Step, TtlChange};
use ringkv_wire::value::ttl_to_ms;
use std::time::Duration;

/// The operation of [`Client::get`].
#[derive(Debug)]
pub struct Get {
    key: ReadKey,
    level: Option<ReadLevel>,
    wants_source: bool,
    omits_value: bool,
}

/// The operation of [`Client::put`].
#[derive(Debug)]
pub struct Put {
    key: Bytes,
    value: Bytes,
    ttl: Option<Duration>,
    checks: Checks,
}

/// The operation of [`Client::delete`].
#[derive(Debug)]
pub struct Delete {
    key: Bytes,
    checks: Checks,
}

/// The conditions of a write. A `Vec` would make each request larger.
type Checks = Box<[Check]>;

impl<M: Mode> Client<M> {
    /// Reads the value of `key`. Returns `None` if the key is absent.
    ///
    /// By default the read is linearizable: it reflects every write that was acknowledged before the call began.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let ack = client.put("user:42", "Ada").await?;
    /// let found = client.get("user:42").await?.ok_or("not found")?;
    /// assert_eq!((&found[..], found.version), (&b"Ada"[..], ack.version));
    /// assert_eq!(client.get("user:43").await?, None);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] if the key is not 1 to 65,535 bytes long, or the keyspace is eventual.
    /// - [`ErrorKind::Timeout`] if no replica served the read at its level before the timeout.
    /// - [`ErrorKind::Unavailable`] if the store cannot serve the call.
    /// - [`ErrorKind::Overloaded`] if too many calls wait already.
    /// - [`ErrorKind::NoKeyspace`] if the keyspace was dropped.
    /// - [`ErrorKind::AccessDenied`] if the credential is refused or lacks a grant.
    /// - [`ErrorKind::Closed`] after [`Client::close`] or the end of the client's runtime, and in a forked child.
    #[inline]
    pub fn get(&self, key: impl IntoBytes) -> Request<'_, Option<Value>, Get, M> {
        let key = key.borrowed_bytes().and_then(ReadKey::inline).unwrap_or_else(|| key.into_bytes().into());
        Request::new(self, Get { key, level: None, wants_source: false, omits_value: false }, results::get)
    }

    /// Sets `key` to `value` and returns the version of the write.
    ///
    /// On success, the write is durable on a majority of the key's replicas. It is applied at most once, even if the
    /// client retries it internally (Raft dissertation §6.3).
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let first = client.put("user:42", "Ada").await?;
    /// let second = client.put("user:42", "Ada Lovelace").await?;
    /// assert!(second.version > first.version);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// A write that returns an error may still have been applied. Check [`Error::outcome`] or [`Error::advice`].
    ///
    /// - [`ErrorKind::InvalidInput`] if the value is longer than 16 MiB, or the TTL is out of range.
    /// - [`ErrorKind::ConditionFailed`] if a condition such as `if_absent` does not hold.
    /// - [`ErrorKind::Timeout`] if no leader acknowledged the write before the timeout.
    /// - The other errors of [`Client::get`].
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Request<'_, WriteAck, Put, M> {
        let put = Put { key: key.into_bytes(), value: value.into_bytes(), ttl: None, checks: Checks::default() };
        Request::new(self, put, results::write)
    }

    /// Deletes `key`. Succeeds even if the key is absent; add `if_present` to learn whether it has existed.
    ///
    /// A delete has the same durability and at-most-once guarantees as [`Client::put`].
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.put("user:42", "Ada").await?;
    /// client.delete("user:42").await?;
    /// assert_eq!(client.get("user:42").await?, None);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::put`].
    pub fn delete(&self, key: impl IntoBytes) -> Request<'_, WriteAck, Delete, M> {
        Request::new(self, Delete { key: key.into_bytes(), checks: Checks::default() }, results::write)
    }
}

impl<T, M: Mode, F> Request<'_, T, Get, M, F> {
    /// Sets the consistency level. The default is [`Builder::read_level`](crate::Builder::read_level).
    pub fn read_level(self, level: ReadLevel) -> Self {
        self.edit(|get| get.level = Some(level))
    }

    pub(crate) fn omit_value(self) -> Self {
        self.edit(|get| get.omits_value = true)
    }
}

impl<'a, M: Mode> Request<'a, Option<Value>, Get, M> {
    /// Also returns the age that the result may have.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let bound = std::time::Duration::from_millis(200);
    /// let (price, source) = client.get("price").read_level(ringkv::ReadLevel::Bounded(bound)).with_source().await?;
    /// assert!(source.staleness.is_some_and(|staleness| staleness <= bound));
    /// # Ok(()) });
    /// ```
    pub fn with_source(self) -> Request<'a, (Option<Value>, ReadSource), Get, M> {
        self.edit(|get| get.wants_source = true).finish_with(results::get_with_source)
    }
}

impl<M: Mode, F> Request<'_, WriteAck, Put, M, F> {
    /// Lets the key expire after `ttl`, which is 1 ms to 100 years and is rounded up to milliseconds. A put with the
    /// default, `None`, removes the key's TTL.
    pub fn ttl(self, ttl: impl Into<Option<Duration>>) -> Self {
        self.edit(|put| put.ttl = ttl.into())
    }

    /// Writes only if the key does not exist, and otherwise fails with [`ErrorKind::ConditionFailed`].
    pub fn if_absent(self) -> Self {
        self.if_version(None)
    }

    /// Writes only if the key has this `version`, and otherwise fails with [`ErrorKind::ConditionFailed`]. With `None`,
    /// the key must be absent. If a write has several conditions, all must hold.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let version = client.get("config").await?.map(|found| found.version);
    /// let ack = client.put("config", "new").if_version(version).await?;
    /// // A second write with the same version comes too late.
    /// let error = client.put("config", "other").if_version(version).await.unwrap_err();
    /// assert_eq!(error.failed_condition().and_then(|failed| failed.current_version), Some(ack.version));
    /// # Ok(()) });
    /// ```
    pub fn if_version(self, version: impl Into<Option<u64>>) -> Self {
        self.check(version.into().map_or(Check::Absent, Check::Version))
    }
}

impl<M: Mode, F> Request<'_, WriteAck, Delete, M, F> {
    /// Deletes only if the key has this `version`, and otherwise fails with [`ErrorKind::ConditionFailed`].
    pub fn if_version(self, version: u64) -> Self {
        self.check(Check::Version(version))
    }
}

/// Defines the conditions that a put and a delete share.
macro_rules! conditions {
    ($($operation:ty),*) => {$(
        impl<M: Mode, F> Request<'_, WriteAck, $operation, M, F> {
            /// Writes only if the key exists, and otherwise fails with [`ErrorKind::ConditionFailed`].
            pub fn if_present(self) -> Self {
                self.check(Check::Present)
            }

            /// Writes only if the key has this `value` of at most 64 KiB, and otherwise fails with
            /// [`ErrorKind::ConditionFailed`].
            pub fn if_value(self, value: impl IntoValue<F>) -> Self {
                Self::with_value(value.into_value(), |value| self.check(Check::Value(value)))
            }

            fn check(self, check: Check) -> Self {
                self.edit(|write| write.checks = write.checks.iter().cloned().chain([check]).collect())
            }
        }
    )*};
}

conditions!(Put, Delete);

impl Operation for Get {
    #[inline]
    fn into_call(self, keyspace: KeyspaceId) -> Call {
        let command = match self.wants_source {
            false => Command::Get { keyspace, key: Bytes::copy_from_slice(&self.key) },
            true => Command::GetMany { keyspace, keys: self.key.into() },
        };
        Call { level: self.level, omits_values: self.omits_value, ..Call::new(command) }
    }

    #[inline]
    fn into_get(self, keyspace: KeyspaceId) -> Result<GetCall, Get> {
        match self.wants_source || self.omits_value {
            false => Ok(GetCall { keyspace, key: self.key, mode: GetMode::Strong(self.level), timeout_ms: None }),
            true => Err(self),
        }
    }
}

impl Operation for Put {
    #[inline]
    fn into_call(self, keyspace: KeyspaceId) -> Call {
        let Put { key, value, ttl, checks } = self;
        let command = match checks.is_empty() {
            true => Command::Put { keyspace, key, value },
            false => guarded(keyspace, checks, Step { key, action: Action::Put(value), ttl: TtlChange::Clear }),
        };
        Call { ttl_ms: ttl.map(ttl_to_ms), ..Call::new(command) }
    }
}

impl Operation for Delete {
    #[inline]
    fn into_call(self, keyspace: KeyspaceId) -> Call {
        let Delete { key, checks } = self;
        Call::new(match checks.is_empty() {
            true => Command::Delete { keyspace, key },
            false => guarded(keyspace, checks, Step { key, action: Action::Delete, ttl: TtlChange::Keep }),
        })
    }
}

/// Returns the command that runs `step` if its key passes all `checks`.
pub(crate) fn guarded(keyspace: KeyspaceId, checks: impl IntoIterator<Item = Check>, step: Step) -> Command {
    let conditions = checks.into_iter().map(|check| Condition { key: step.key.clone(), check }).collect();
    Command::Atomic { keyspace, command: ringkv_wire::command::Command { conditions, steps: vec![step] } }
}
