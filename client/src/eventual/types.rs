//! One handle for each data type of eventual keyspaces.

use super::{Settings, Stored, Versioned, settings_methods};
use crate::{Bytes, Client, Context, Error, IntoBytes, NodeId};
use ringkv_session::Update;

/// A handle for an eventual keyspace that keeps concurrent values side by side, from [`Client::siblings`].
///
/// A read returns all values that no write has replaced, and a context. A write with that context replaces exactly
/// those values (Preguiça et al., "Dotted Version Vectors", 2010). Clones are cheap.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// # client.create_eventual_keyspace("carts", ringkv::Resolve::Siblings).await?;
/// use ringkv::Context;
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
pub struct Siblings {
    pub(crate) client: Client,
    pub(crate) settings: Settings,
}

/// A handle for an eventual keyspace in which the last writer wins, from [`Client::lww`].
///
/// A write replaces the values that its coordinator holds. Among writes that did not see each other, the one whose
/// coordinator's clock was later wins, and the others are lost. Clones are cheap.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// # client.create_eventual_keyspace("cache", ringkv::Resolve::Lww).await?;
/// let cache = client.lww("cache").await?;
/// cache.put("page:home", "old").await?;
/// cache.put("page:home", "new").await?;
/// assert_eq!(cache.get("page:home").await?, Some("new".into()));
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Lww {
    pub(crate) client: Client,
    pub(crate) settings: Settings,
}

/// A handle for an eventual keyspace whose keys are sets of byte strings, from [`Client::set`].
///
/// An addition wins over a concurrent removal (Bieniusa et al., "An Optimized Conflict-free Replicated Set", 2012).
/// The elements of a set hold at most 1 MiB, counting 16 bytes for each. Clones are cheap.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// # client.create_eventual_keyspace("tags", ringkv::Resolve::Set).await?;
/// let tags = client.set("tags").await?;
/// tags.add("post1", "rust").await?;
/// let seen = tags.members("post1").await?;
/// assert_eq!(seen.values, ["rust"]);
/// tags.remove("post1", "rust", &seen.context).await?;
/// assert!(tags.members("post1").await?.values.is_empty());
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Set {
    pub(crate) client: Client,
    pub(crate) settings: Settings,
}

/// A handle for an eventual keyspace whose keys are signed 64-bit counters, from [`Client::counter`].
///
/// Each replica keeps the total of the increments that it has coordinated, and a read returns the sum of the totals. A
/// counter cannot be deleted. Clones are cheap.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// # client.create_eventual_keyspace("likes", ringkv::Resolve::Counter).await?;
/// let likes = client.counter("likes").await?;
/// likes.add("post1", 1).await?;
/// assert_eq!(likes.get("post1").await?, 1);
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Counter {
    pub(crate) client: Client,
    pub(crate) settings: Settings,
}

settings_methods!(Siblings, Lww, Set, Counter);

impl Siblings {
    /// Reads the values of `key` from R replicas, and repairs those of them that are behind.
    ///
    /// # Errors
    /// - [`Error::EventualKeySize`] unless the key is 1 to 65,527 bytes long.
    /// - [`Error::BadQuorum`] if R is 0 or above the keyspace's replica count.
    /// - [`Error::Rejected`] with the [status](Error::status) [`NoQuorum`](crate::Status::NoQuorum) if no coordinator
    ///   reached R replicas.
    /// - [`Error::Deadline`] if no replica answered before the timeout.
    /// - [`Error::NoReplica`], [`Error::KeyspaceDropped`], [`Error::Overloaded`], [`Error::Closed`] and
    ///   [`Error::Forked`].
    pub async fn get(&self, key: impl IntoBytes) -> Result<Versioned, Error> {
        self.settings.read_values(&self.client, key.into_bytes()).await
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
    /// - [`Error::Underreplicated`] if the write is stored, but on fewer than W nodes. Do not repeat it.
    /// - [`Error::EventualKeySize`] unless the key is 1 to 65,527 bytes long.
    /// - [`Error::EventualValueSize`] if the value is longer than 1 MiB.
    /// - [`Error::BadQuorum`] if W is 0 or above the keyspace's replica count.
    /// - [`Error::BadContext`] if the context is damaged or belongs to another key.
    /// - [`Error::Rejected`] with the [status](Error::status) [`ObjectFull`](crate::Status::ObjectFull) if the key
    ///   would have more than 64 siblings or 1 MiB. Read the key, and write with the context.
    /// - [`Error::Deadline`] if no replica acknowledged the write before the timeout.
    /// - [`Error::NoReplica`], [`Error::KeyspaceDropped`], [`Error::Overloaded`], [`Error::Closed`] and
    ///   [`Error::Forked`].
    pub async fn put(&self, key: impl IntoBytes, value: impl IntoBytes, context: &Context) -> Result<Stored, Error> {
        let update = Update::Replace(Some(value.into_bytes()), context.clone());
        self.settings.write(&self.client, key.into_bytes(), update).await
    }

    /// Removes the values of `key` that the read of `context` has seen. Concurrent values stay, and with
    /// [`Context::none`] all values stay.
    ///
    /// # Errors
    /// The errors of [`Siblings::put`].
    pub async fn delete(&self, key: impl IntoBytes, context: &Context) -> Result<Stored, Error> {
        self.settings.write(&self.client, key.into_bytes(), Update::Replace(None, context.clone())).await
    }
}

impl Lww {
    /// Reads the latest value of `key` that R replicas hold. Returns `None` if the key is absent or deleted.
    ///
    /// # Errors
    /// The errors of [`Siblings::get`].
    pub async fn get(&self, key: impl IntoBytes) -> Result<Option<Bytes>, Error> {
        let object = self.settings.read_object(&self.client, key.into_bytes()).await?;
        Ok(object.and_then(|object| object.winner()?.value.clone()))
    }

    /// Sets `key` to `value`, which has at most 1 MiB.
    ///
    /// The client repeats the write at another replica if a reply is lost. The retry cancels the earlier attempt.
    ///
    /// # Errors
    /// The errors of [`Siblings::put`], except those of contexts and siblings.
    pub async fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Result<Stored, Error> {
        self.settings.write(&self.client, key.into_bytes(), Update::Assign(Some(value.into_bytes()))).await
    }

    /// Deletes `key`. Succeeds even if the key is absent. A delete competes with concurrent puts like a value.
    ///
    /// # Errors
    /// The errors of [`Lww::put`].
    pub async fn delete(&self, key: impl IntoBytes) -> Result<Stored, Error> {
        self.settings.write(&self.client, key.into_bytes(), Update::Assign(None)).await
    }
}

impl Set {
    /// Reads the elements of the set `key` from R replicas. An absent key is an empty set.
    ///
    /// # Errors
    /// The errors of [`Siblings::get`].
    pub async fn members(&self, key: impl IntoBytes) -> Result<Versioned, Error> {
        self.settings.read_values(&self.client, key.into_bytes()).await
    }

    /// Adds `element` to the set `key`. Succeeds even if the set has the element.
    ///
    /// # Errors
    /// The errors of [`Siblings::put`]. [`ObjectFull`](crate::Status::ObjectFull) means that the set would exceed
    /// 1 MiB.
    pub async fn add(&self, key: impl IntoBytes, element: impl IntoBytes) -> Result<Stored, Error> {
        self.settings.write(&self.client, key.into_bytes(), Update::Add(element.into_bytes())).await
    }

    /// Undoes the additions of `element` that the read of `context` has seen. After any other addition, the element
    /// stays. One context serves for any number of removals from its set.
    ///
    /// # Errors
    /// - [`Error::Rejected`] with the [status](Error::status) [`ContextAhead`](crate::Status::ContextAhead) if no
    ///   reachable replica has the additions that the context covers.
    /// - The errors of [`Siblings::put`].
    pub async fn remove(
        &self,
        key: impl IntoBytes,
        element: impl IntoBytes,
        context: &Context,
    ) -> Result<Stored, Error> {
        let update = Update::Remove(element.into_bytes(), context.clone());
        self.settings.write(&self.client, key.into_bytes(), update).await
    }

    /// Reads the set `key`, and removes `element` with the context of that read. Returns whether the read has found the
    /// element. If not, nothing is written. The timeout applies to each of the two calls.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.create_eventual_keyspace("tags", ringkv::Resolve::Set).await?;
    /// # let tags = client.set("tags").await?;
    /// tags.add("post1", "draft").await?;
    /// assert!(tags.discard("post1", "draft").await?);
    /// assert!(!tags.discard("post1", "draft").await?, "the post is no longer a draft");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Set::members`] and [`Set::remove`].
    pub async fn discard(&self, key: impl IntoBytes, element: impl IntoBytes) -> Result<bool, Error> {
        let (key, element) = (key.into_bytes(), element.into_bytes());
        let seen = self.members(&key).await?;
        if seen.values.binary_search(&element).is_err() {
            return Ok(false);
        }
        self.remove(key, element, &seen.context).await.map(|_| true)
    }
}

impl Counter {
    /// Reads the counter `key` from R replicas. An absent key counts as 0.
    ///
    /// # Errors
    /// [`Error::CounterRange`] if concurrent increments have carried the sum beyond the range of an `i64`, and the
    /// errors of [`Siblings::get`].
    pub async fn get(&self, key: impl IntoBytes) -> Result<i64, Error> {
        let sum = self.settings.read_object(&self.client, key.into_bytes()).await?.map_or(0, |object| object.sum());
        i64::try_from(sum).map_err(|_| Error::CounterRange { sum: sum.to_string() })
    }

    /// Adds `amount`, which may be negative, to the counter `key`.
    ///
    /// The increment is applied at most once. The client sends it again only after a replica has refused it. If a reply
    /// is lost, the call fails with an unknown [outcome](Error::outcome), and a repetition may count twice.
    ///
    /// # Errors
    /// - [`Error::Rejected`] with the [status](Error::status) [`Overflow`](crate::Status::Overflow) if the counter
    ///   would leave the range of an `i64`.
    /// - [`Error::Rejected`] with an unknown outcome if the connection failed before the reply.
    /// - The errors of [`Lww::put`].
    pub async fn add(&self, key: impl IntoBytes, amount: i64) -> Result<Stored, Error> {
        self.settings.write(&self.client, key.into_bytes(), Update::Increment(amount)).await
    }
}
