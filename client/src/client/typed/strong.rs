//! Typed values in a strong keyspace.

use super::{Codec, Coded, Typed};
use crate::client::results;
use crate::request::{Atomic, Batch, Commit, Delete, Get, IntoPair, Mode, Plain, Put};
use crate::request::{Read, ReadSource, Request, Task, Write};
use crate::snapshot::Snapshot;
use crate::{Bytes, Change, Client, Error, IntoBytes, Result, Value, WriteAck};
use std::borrow::Borrow;

/// The result of [`Typed::update`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Updated<T> {
    /// The value that the key has after the update, or `None` if it is absent.
    pub value: Option<T>,
    /// The version of the write, or `None` after [`Change::Keep`].
    pub version: Option<u64>,
}

impl<T: Send + 'static, C: Codec<T>, M: Mode> Typed<T, C, Client<M>> {
    /// Reads the value of `key`, like [`Client::get`].
    pub fn get(&self, key: impl IntoBytes) -> Request<'_, Option<T>, Get, M, Coded<T, C>> {
        self.raw.get(key).finish_with(|reply| Self::decode_found(results::get(reply)?)).with_format()
    }

    /// Like `get`, with the version and the TTL.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let stock = client.typed::<u32>();
    /// # stock.put("tea", 5).await?;
    /// let found = stock.get_versioned("tea").await?.ok_or("sold out")?;
    /// stock.put("tea", found.value - 1).if_version(found.version).await?;
    /// # Ok(()) });
    /// ```
    pub fn get_versioned(&self, key: impl IntoBytes) -> Request<'_, Option<Value<T>>, Get, M, Coded<T, C>> {
        self.get(key).finish_with(|reply| Self::decode_versioned(results::get(reply)?))
    }

    /// Reads several keys, like [`Client::get_many`].
    pub fn get_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<Option<T>, Read, M> {
        self.raw.get_decoded(keys, Self::decode_found)
    }

    /// Like `get_many`, with the version and the TTL of each value.
    pub fn get_many_versioned(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<Option<Value<T>>, Read, M> {
        self.raw.get_decoded(keys, Self::decode_versioned)
    }

    /// Sets `key` to `value`, like [`Client::put`].
    pub fn put(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Request<'_, WriteAck, Put, M, Coded<T, C>> {
        Request::with_value(Self::encode(value), |value| self.raw.put(key, value).with_format())
    }

    /// Sets several keys, like [`Client::put_many`].
    pub fn put_many(&self, pairs: impl IntoIterator<Item: IntoPair<Value: Borrow<T>>>) -> Batch<WriteAck, Write, M> {
        Self::encode_batch(pairs.into_iter().map(IntoPair::into_pair), |pairs| self.raw.put_many(pairs))
    }

    /// Deletes `key`, like [`Client::delete`].
    pub fn delete(&self, key: impl IntoBytes) -> Request<'_, WriteAck, Delete, M, Coded<T, C>> {
        self.raw.delete(key).with_format()
    }

    /// Keeps, changes or deletes the value of `key`, like [`Client::update`], and returns the new value.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let visits = client.typed::<u32>();
    /// let updated = visits.update("home", |old| ringkv::ok(ringkv::Change::Put(old.unwrap_or(0) + 1))).await?;
    /// assert_eq!(updated.value, Some(1));
    /// # Ok(()) });
    /// ```
    pub fn update<'a, E: From<Error> + Send + 'a>(
        &self,
        key: impl IntoBytes,
        mut change: impl FnMut(Option<T>) -> Result<Change<T>, E> + Send + 'a,
    ) -> Task<'a, Updated<T>, Write, M, E> {
        let key = key.into_bytes();
        self.raw.task(|client, options, _| async move {
            let mut value = None;
            let encoded_change = |old: Option<Value>| -> Result<Change<Bytes>, E> {
                value = None;
                Ok(match change(Self::decode_found(old.clone())?)? {
                    Change::Keep => {
                        value = Self::decode_found(old)?;
                        Change::Keep
                    }
                    Change::Put(new) => Change::Put(Self::encode(value.insert(new))?),
                    Change::Delete => Change::Delete,
                })
            };
            let written = client.update(key, encoded_change).run(options).await?;
            Ok(Updated { value, version: written.map(|ack| ack.version) })
        })
    }

    /// Starts a command like [`Client::atomic`], whose `put` and `if_value` take a `T`. [`with`](Request::with) and
    /// [`raw`](Request::raw) add steps of other types.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let carts = client.typed::<Vec<u32>>();
    /// let flags = client.typed::<bool>();
    /// let commit = carts.atomic().put("cart", vec![7]).get("cart").with(&flags).put("paid", false).await?;
    /// assert_eq!(commit.typed_value(&carts, 1)?.ok_or("no cart")?.value, [7]);
    /// # Ok(()) });
    /// ```
    pub fn atomic(&self) -> Request<'_, Commit, Atomic, M, Coded<T, C>> {
        self.raw.atomic().with_format()
    }

    /// Takes a snapshot with typed values, like [`Client::snapshot`].
    pub fn snapshot(&self) -> Task<'static, Typed<T, C, Snapshot<M>>, Plain, M> {
        self.raw.snapshot().convert(|raw| Ok(Typed::new(raw)))
    }
}

impl<'a, T, C: Codec<T>, M: Mode> Request<'a, Option<T>, Get, M, Coded<T, C>> {
    /// Also returns the age that the result may have.
    pub fn with_source(self) -> Request<'a, (Option<T>, ReadSource), Get, M> {
        let raw: Request<'a, Option<Value>, Get, M> = self.finish_with(results::get).with_format();
        raw.with_source().finish_with(|reply| {
            let (found, source) = results::get_with_source(reply)?;
            Ok((Typed::<T, C>::decode_found(found)?, source))
        })
    }
}

impl<'a, M: Mode, F> Request<'a, Commit, Atomic, M, F> {
    /// Gives the following conditions and steps the keyspace, the type and the codec of `other`.
    pub fn with<T, C>(self, other: &Typed<T, C, Client<M>>) -> Request<'a, Commit, Atomic, M, Coded<T, C>> {
        self.keyspace(other).with_format()
    }

    /// Makes the following conditions and steps take bytes. Their keyspace stays.
    pub fn raw(self) -> Request<'a, Commit, Atomic, M> {
        self.with_format()
    }
}

impl Commit {
    /// Like [`Commit::value`], with the type and the codec of a handle. Fails with `InvalidData` for another value.
    pub fn typed_value<T, C: Codec<T>, H>(&self, _handle: &Typed<T, C, H>, step: usize) -> Result<Option<Value<T>>> {
        Typed::<T, C, H>::decode_versioned(self.value(step))
    }
}
