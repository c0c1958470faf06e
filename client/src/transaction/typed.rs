//! Typed values in a transaction.

use super::Transaction;
use crate::key::IntoRange;
use crate::request::{Async, Mode, Rows, Task};
use crate::scan::Row;
use crate::typed::{Codec, Json};
use crate::{Bytes, Client, IntoBytes, Result, Typed};
use std::borrow::Borrow;
use std::time::Duration;

/// A [`Transaction`] on values of the type `T`, from [`Transaction::typed`] or [`Transaction::with`].
pub type TypedTransaction<T, C = Json, M = Async> = Typed<T, C, Transaction<M>>;

impl<M: Mode> Transaction<M> {
    /// Like [`Transaction::keyspace`], and also takes the type and the codec of `other`.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let lists = client.typed::<Vec<String>>();
    /// let add_tag = client.transact(async |tx| {
    ///     let mut tags = tx.with(&lists).get("tags").await?.unwrap_or_default();
    ///     tags.push("new".into());
    ///     tx.with(&lists).put("tags", tags)
    /// });
    /// add_tag.await?;
    /// # Ok(()) });
    /// ```
    pub fn with<T, C>(&self, other: &Typed<T, C, Client<M>>) -> TypedTransaction<T, C, M> {
        Typed::new(self.keyspace(other))
    }
}

impl<T: Send + 'static, C: Codec<T>, M: Mode> Typed<T, C, Transaction<M>> {
    /// Returns a handle of the same type in the keyspace of `other`, like [`Transaction::keyspace`].
    pub fn keyspace(&self, other: &Client<M>) -> Self {
        Typed::new(self.raw.keyspace(other))
    }

    /// Reads the keys of `range` with their values, like [`Transaction::scan`].
    pub fn scan(&self, range: impl IntoRange) -> Task<'static, Vec<(Bytes, T)>, Rows, M> {
        self.raw.scan_decoded(range.into_range(), Self::decode_pair)
    }

    /// Like `scan`, with the version and the TTL of each row.
    pub fn scan_versioned(&self, range: impl IntoRange) -> Task<'static, Vec<Row<T>>, Rows, M> {
        self.raw.scan_decoded(range.into_range(), Self::decode_row)
    }

    /// Sets `key` to `value`, like [`Transaction::put`]. Fails if `value` cannot be encoded.
    pub fn put(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Result<()> {
        Self::encode(value).map(|value| self.raw.put(key, value))
    }

    /// Like `put`, and lets the key expire after `ttl`, which is 1 ms to 100 years.
    pub fn put_with_ttl(&self, key: impl IntoBytes, value: impl Borrow<T>, ttl: Duration) -> Result<()> {
        Self::encode(value).map(|value| self.raw.put_with_ttl(key, value, ttl))
    }

    /// Like `put`, but the key keeps its TTL.
    pub fn put_keep_ttl(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Result<()> {
        Self::encode(value).map(|value| self.raw.put_keep_ttl(key, value))
    }
}
