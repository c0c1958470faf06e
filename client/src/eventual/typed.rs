//! Values of a serde type in a last-writer-wins keyspace.

use super::{Assign, Eventual, Lww, Stored, last_write};
use crate::key::IntoRange;
use crate::request::{Async, Batch, IntoPair, Mode, Plain, Request, Write};
use crate::scan::Scan;
use crate::{Bytes, IntoBytes, Outcome, Typed};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Borrow;
use std::fmt;
use std::marker::PhantomData;

/// A handle that stores values of the type `T` as JSON, from [`Lww::typed`]. Clones are cheap.
///
/// Its calls have the options, limits and errors of [`Lww`], and the further errors of [`Typed`].
pub struct TypedLww<T, M = Async>(Lww<M>, PhantomData<fn(T) -> T>);

impl<M: Mode> Lww<M> {
    /// Returns a handle for values of the type `T`, with this handle's R, W and coordinator.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.create_keyspace("cache").eventual(ringkv::eventual::Resolve::Lww).await?;
    /// # let cache = client.lww("cache").await?;
    /// let sizes = cache.typed::<(u32, u32)>();
    /// sizes.put("logo", (64, 48)).await?;
    /// assert_eq!(sizes.get("logo").await?, Some((64, 48)));
    /// # Ok(()) });
    /// ```
    pub fn typed<T>(&self) -> TypedLww<T, M> {
        TypedLww(self.clone(), PhantomData)
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static, M: Mode> TypedLww<T, M> {
    /// Reads the value of `key`, like [`Lww::get`].
    pub fn get(&self, key: impl IntoBytes) -> Request<'_, Option<T>, Eventual, M> {
        self.0.get(key).finish_with(|reply| last_write(reply)?.map(|(value, _)| Typed::<T>::decode(&value)).transpose())
    }

    /// Reads several keys, like [`Lww::get_many`].
    pub fn get_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<Option<T>, Plain, M> {
        self.0.0.for_each_key(keys, Outcome::NotApplied, |handle, key, options| async move {
            Lww(handle).typed().get(key).timeout_or_default(options.timeout).run().await
        })
    }

    /// Sets `key` to `value`, like [`Lww::put`].
    pub fn put(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Request<'_, Stored, Assign, M> {
        match Typed::<T>::encode(value) {
            Ok(value) => self.0.put(key, value),
            Err(error) => self.0.put(key, "").refuse(error),
        }
    }

    /// Sets several keys, like [`Lww::put_many`].
    pub fn put_many(&self, pairs: impl IntoIterator<Item: IntoPair<Value: Borrow<T>>>) -> Batch<Stored, Write, M> {
        let mut failure = None;
        let encode = |(key, value)| Some((key, Typed::<T>::encode(value).map_err(|error| failure = Some(error)).ok()?));
        let batch = self.0.put_many(pairs.into_iter().map(IntoPair::into_pair).map_while(encode));
        failure.map_or(batch, |error| self.0.0.client.task(|_, _, _| async { Err(error.into()) }))
    }

    /// Deletes `key`, like [`Lww::delete`].
    pub fn delete(&self, key: impl IntoBytes) -> Request<'_, Stored, Eventual, M> {
        self.0.delete(key)
    }

    /// Reads the keys of `range` with their values, like [`Lww::scan`].
    pub fn scan(&self, range: impl IntoRange) -> Scan<M, (Bytes, T)> {
        Scan::eventual(&self.0.0, range.into_range(), Typed::<T>::decode_row)
    }
}

impl<T, M: Mode> Clone for TypedLww<T, M> {
    fn clone(&self) -> Self {
        self.0.typed()
    }
}

impl<T, M: Mode> fmt::Debug for TypedLww<T, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedLww").field(&std::any::type_name::<T>()).field(&self.0).finish()
    }
}
