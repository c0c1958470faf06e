//! One handle for each data type of eventual keyspaces.

use super::{Assign, Context, Eventual, Handle, Stored, Versioned, last_write, stored};
use crate::client::results;
use crate::request::{Async, Mode, Plain, Request, Task};
use crate::{Bytes, IntoBytes, Ttl};
#[cfg(doc)]
use crate::{Client, Error, ErrorKind};
use ringkv_session::{Error as Detail, EventualOp, Update};
use std::time::Duration;

/// A handle for an eventual keyspace that keeps concurrent values side by side, from [`Client::siblings`].
///
/// A read returns all values that no write has replaced, and a context. A write with that context replaces exactly
/// those values (Preguiça et al., "Dotted Version Vectors", 2010). Clones are cheap.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// # client.create_keyspace("carts").eventual(ringkv::eventual::Resolve::Siblings).await?;
/// use ringkv::eventual::Context;
///
/// let carts = client.siblings("carts").await?;
/// carts.put("alice", "milk", &Context::none()).await?;
/// carts.put("alice", "eggs", &Context::none()).await?;
/// let seen = carts.get("alice").await?;
/// assert_eq!(seen.values, ["eggs", "milk"]);
/// carts.put("alice", "eggs,milk", &seen.context).await?;
/// assert_eq!(carts.get("alice").await?.values, ["eggs,milk"]);
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Siblings<M = Async>(pub(super) Handle<M>);

/// A handle for an eventual keyspace in which the last writer wins, from [`Client::lww`].
///
/// A write replaces the values that its coordinator holds. Among writes that did not see each other, the one whose
/// coordinator's clock was later wins, and the others are lost. Clones are cheap.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// # client.create_keyspace("cache").eventual(ringkv::eventual::Resolve::Lww).await?;
/// let cache = client.lww("cache").await?;
/// cache.put("page:home", "old").await?;
/// cache.put("page:home", "new").await?;
/// assert_eq!(cache.get("page:home").await?, Some("new".into()));
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Lww<M = Async>(pub(super) Handle<M>);

/// A handle for an eventual keyspace whose keys are sets of byte strings, from [`Client::set`].
///
/// An addition wins over a concurrent removal (Bieniusa et al., "An Optimized Conflict-free Replicated Set", 2012).
/// The elements of a set hold at most 1 MiB, counting 16 bytes for each. Clones are cheap.
///
/// **Each change stores and sends the whole set**, so keep it to about 100 elements. For a list that grows, such as
/// followers, give each member a [tuple key](crate::key) in a strong keyspace, and scan their prefix.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// # client.create_keyspace("tags").eventual(ringkv::eventual::Resolve::Set).await?;
/// let tags = client.set("tags").await?;
/// tags.add("post1", "rust").await?;
/// let seen = tags.members("post1").await?;
/// assert_eq!(seen.values, ["rust"]);
/// tags.remove("post1", "rust", &seen.context).await?;
/// assert!(tags.members("post1").await?.values.is_empty());
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Set<M = Async>(pub(super) Handle<M>);

/// A handle for an eventual keyspace whose keys are signed 64-bit counters, from [`Client::counter`].
///
/// Each replica keeps the total of the increments that it has coordinated, and a read returns the sum of the totals. A
/// counter cannot be deleted. Clones are cheap.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// # client.create_keyspace("likes").eventual(ringkv::eventual::Resolve::Counter).await?;
/// let likes = client.counter("likes").await?;
/// likes.add("post1", 1).await?;
/// assert_eq!(likes.get("post1").await?, 1);
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Counter<M = Async>(pub(super) Handle<M>);

impl<M: Mode> Siblings<M> {
    /// Reads the values of `key` from R replicas, and repairs those of them that are behind.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] unless the key is 1 to 65,527 bytes long, and R is from 1 to the keyspace's
    ///   replica count.
    /// - [`ErrorKind::Unavailable`] if no coordinator
    ///   reached R replicas.
    /// - [`ErrorKind::Timeout`] if no replica answered before the timeout.
    /// - [`ErrorKind::NoKeyspace`] and [`ErrorKind::Closed`], as for [`Client::get`].
    pub fn get(&self, key: impl IntoBytes) -> Request<'_, Versioned, Eventual, M> {
        self.0.read_values(key)
    }

    /// Adds `value` to `key`, and removes the values that the read of `context` has seen. With [`Context::none`], the
    /// value becomes a sibling of all others.
    ///
    /// On success, the write is durable on W nodes. The client repeats it at another replica if a reply is lost. The
    /// retry cancels the earlier attempt.
    ///
    /// # Errors
    /// A write that returns an error may still have been applied. Check [`Error::outcome`] or [`Error::advice`].
    ///
    /// - [`ErrorKind::Incomplete`] if the write is stored, but on fewer than W nodes. Do not repeat it.
    /// - [`ErrorKind::InvalidInput`] unless the key is 1 to 65,527 bytes long, the value is at most 1 MiB, W is from 1
    ///   to the keyspace's replica count, and the context is from a read of this key.
    /// - [`ErrorKind::InvalidData`] if the key
    ///   would have more than 64 siblings or 1 MiB. Read the key, and write with the context.
    /// - [`ErrorKind::Timeout`] if no replica acknowledged the write before the timeout.
    /// - [`ErrorKind::NoKeyspace`] and [`ErrorKind::Closed`], as for [`Client::get`].
    pub fn put(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        context: &Context,
    ) -> Request<'_, Stored, Eventual, M> {
        let update = Update::Replace(Some(value.into_bytes()), context.clone());
        self.0.write(key, update)
    }

    /// Removes the values of `key` that the read of `context` has seen. Concurrent values stay, and with
    /// [`Context::none`] all values stay.
    ///
    /// # Errors
    /// The errors of [`Siblings::put`].
    pub fn delete(&self, key: impl IntoBytes, context: &Context) -> Request<'_, Stored, Eventual, M> {
        self.0.write(key, Update::Replace(None, context.clone()))
    }
}

impl<M: Mode> Lww<M> {
    /// Reads the latest value of `key` that R replicas hold. Returns `None` if the key is absent, deleted or expired.
    ///
    /// # Errors
    /// The errors of [`Siblings::get`].
    #[inline]
    pub fn get(&self, key: impl IntoBytes) -> Request<'_, Option<Bytes>, Eventual, M> {
        self.0.read_last_write(key, |reply| Ok(last_write(reply)?.map(|(value, _)| value)))
    }

    /// Returns the value of `key` and its TTL from one read, for kvctl.
    #[doc(hidden)]
    pub fn get_with_ttl(&self, key: impl IntoBytes) -> Request<'_, Option<(Bytes, Option<Duration>)>, Eventual, M> {
        self.0.read_last_write(key, last_write)
    }

    /// Returns the time until `key` expires. The call costs as much as [`Lww::get`], and has its errors.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.create_keyspace("cache").eventual(ringkv::eventual::Resolve::Lww).await?;
    /// # let cache = client.lww("cache").await?;
    /// cache.put("page:home", "<html>").ttl(std::time::Duration::from_secs(600)).await?;
    /// assert!(matches!(cache.ttl("page:home").await?, ringkv::Ttl::Remaining(_)));
    /// # Ok(()) });
    /// ```
    pub fn ttl(&self, key: impl IntoBytes) -> Request<'_, Ttl, Eventual, M> {
        self.0.read_last_write(key, |reply| {
            Ok(last_write(reply)?.map_or(Ttl::Absent, |(_, ttl)| ttl.map_or(Ttl::Never, Ttl::Remaining)))
        })
    }

    /// Sets `key` to `value`, which has at most 1 MiB. With `.ttl(time)`, the value expires.
    ///
    /// The client repeats the write at another replica if a reply is lost. The retry cancels the earlier attempt.
    ///
    /// # Errors
    /// The errors of [`Siblings::put`], except those of contexts and siblings.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Request<'_, Stored, Assign, M> {
        let call = self.0.describe(key, EventualOp::Update(Update::Assign(Some(value.into_bytes()))));
        Request::new(&self.0.client, Assign { call, ttl: None }, stored)
    }

    /// Deletes `key`. Succeeds even if the key is absent. A delete competes with concurrent puts like a value.
    ///
    /// # Errors
    /// The errors of [`Lww::put`].
    pub fn delete(&self, key: impl IntoBytes) -> Request<'_, Stored, Eventual, M> {
        self.0.write(key, Update::Assign(None))
    }
}

impl<M: Mode> Set<M> {
    /// Reads the elements of the set `key` from R replicas. An absent key is an empty set.
    ///
    /// # Errors
    /// The errors of [`Siblings::get`].
    pub fn members(&self, key: impl IntoBytes) -> Request<'_, Versioned, Eventual, M> {
        self.0.read_values(key)
    }

    /// Adds `element` to the set `key`. Succeeds even if the set has the element.
    ///
    /// # Errors
    /// The errors of [`Siblings::put`]. [`ErrorKind::InvalidData`] means that the set would exceed
    /// 1 MiB.
    pub fn add(&self, key: impl IntoBytes, element: impl IntoBytes) -> Request<'_, Stored, Eventual, M> {
        self.0.write(key, Update::Add(element.into_bytes()))
    }

    /// Undoes the additions of `element` that the read of `context` has seen. After any other addition, the element
    /// stays. One context serves for any number of removals from its set.
    ///
    /// # Errors
    /// - [`ErrorKind::Unavailable`] if no
    ///   reachable replica has the additions that the context covers.
    /// - The errors of [`Siblings::put`].
    pub fn remove(
        &self,
        key: impl IntoBytes,
        element: impl IntoBytes,
        context: &Context,
    ) -> Request<'_, Stored, Eventual, M> {
        let update = Update::Remove(element.into_bytes(), context.clone());
        self.0.write(key, update)
    }

    /// Reads the set `key`, and removes `element` with the context of that read. Returns whether the read has found the
    /// element. If not, nothing is written.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.create_keyspace("tags").eventual(ringkv::eventual::Resolve::Set).await?;
    /// # let tags = client.set("tags").await?;
    /// tags.add("post1", "draft").await?;
    /// assert!(tags.discard("post1", "draft").await?);
    /// assert!(!tags.discard("post1", "draft").await?, "the post is no longer a draft");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Set::members`] and [`Set::remove`].
    pub fn discard(&self, key: impl IntoBytes, element: impl IntoBytes) -> Task<'_, bool, Plain, M> {
        let key = key.into_bytes();
        let element = element.into_bytes();
        self.0.client.task(move |client, options, _| async move {
            let limit = client.time_limit(options)?;
            let seen = self.members(&key).timeout(limit.left()).run().await?;
            if seen.values.binary_search(&element).is_err() {
                return Ok(false);
            }
            self.remove(key, element, &seen.context).timeout(limit.left()).run().await.map(|_| true)
        })
    }
}

impl<M: Mode> Counter<M> {
    /// Reads the counter `key` from R replicas. An absent key counts as 0.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidData`] if concurrent increments have carried the sum beyond the range of an `i64`, and the
    /// errors of [`Siblings::get`].
    pub fn get(&self, key: impl IntoBytes) -> Request<'_, i64, Eventual, M> {
        self.0.call(key, EventualOp::Get, |reply| {
            let sum = results::object(reply)?.map_or(0, |object| object.sum());
            i64::try_from(sum).map_err(|_| Detail::CounterRange { sum: sum.to_string() }.into())
        })
    }

    /// Adds `amount`, which may be negative, to the counter `key`.
    ///
    /// The increment is applied at most once. The client sends it again only after a replica has refused it. If a reply
    /// is lost, the call fails with an unknown [outcome](Error::outcome), and a repetition may count twice.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidData`] if the counter
    ///   would leave the range of an `i64`.
    /// - [`ErrorKind::Unavailable`] with an unknown outcome if the connection failed before the reply.
    /// - The errors of [`Lww::put`].
    pub fn add(&self, key: impl IntoBytes, amount: i64) -> Request<'_, Stored, Eventual, M> {
        self.0.write(key, Update::Increment(amount))
    }
}
