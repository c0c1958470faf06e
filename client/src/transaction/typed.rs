//! Values of a serde type in a transaction.

use super::{Transaction, key_list};
use crate::key::IntoRange;
use crate::request::{Async, Mode, Plain, Rows, Task};
use crate::{Bytes, IntoBytes, Result, Typed};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Borrow;
use std::marker::PhantomData;

/// A [`Transaction`] on values of the type `T`, from [`Transaction::typed`]. It stores them as [`Typed`] does, and has
/// the same further errors.
#[derive(Debug)]
pub struct TypedTransaction<T, M = Async> {
    transaction: Transaction<M>,
    value: PhantomData<fn(T) -> T>,
}

impl<M: Mode> Transaction<M> {
    /// Returns a handle for the same transaction and keyspace, with values of the type `T`.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let add_tag = client.transact(async |tx| {
    ///     let lists = tx.typed::<Vec<String>>();
    ///     let mut tags = lists.get("tags").await?.unwrap_or_default();
    ///     tags.push("new".into());
    ///     Ok(lists.put("tags", tags)?)
    /// });
    /// add_tag.await?;
    /// # Ok(()) });
    /// ```
    pub fn typed<T>(&self) -> TypedTransaction<T, M> {
        TypedTransaction { transaction: self.clone(), value: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static, M: Mode> TypedTransaction<T, M> {
    /// Reads the value of `key`, like [`Transaction::get`].
    pub fn get(&self, key: impl IntoBytes) -> Task<'static, Option<T>, Plain, M> {
        self.transaction.read(vec![key.into_bytes()], |mut values| Typed::<T, M>::decode_found(values.pop().flatten()))
    }

    /// Reads several keys, like [`Transaction::get_many`].
    pub fn get_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Task<'static, Vec<Option<T>>, Plain, M> {
        self.transaction.read(key_list(keys), |values| values.into_iter().map(Typed::<T, M>::decode_found).collect())
    }

    /// Reads the keys of `range` with their values, like [`Transaction::scan`].
    pub fn scan(&self, range: impl IntoRange) -> Task<'static, Vec<(Bytes, T)>, Rows, M> {
        self.transaction.scan_decoded(range.into_range(), Typed::<T, M>::decode_row)
    }

    /// Sets `key` to `value`, like [`Transaction::put`]. For a TTL, pass the result of [`Typed::encode`] to
    /// [`Transaction::put_with_ttl`].
    ///
    /// # Errors
    /// Fails if `value` has no JSON form.
    pub fn put(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Result<()> {
        Typed::<T, M>::encode(value).map(|value| self.transaction.put(key, value))
    }
}
