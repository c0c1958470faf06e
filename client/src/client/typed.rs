//! Values of a serde type, stored as JSON.

use super::results;
use super::update::action_of;
use crate::error::BoxError;
use crate::key::IntoRange;
use crate::request::{Async, Batch, Delete, Get, Mode, Put, Read, Request, Task, Write};
use crate::scan::Scan;
use crate::{Bytes, Change, Client, Error, ErrorKind, IntoBytes, Result, Value, WriteAck};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::type_name;
use std::borrow::Borrow;
use std::fmt;
use std::marker::PhantomData;

/// A handle that stores values of the type `T` as JSON, from [`Client::typed`]. Clones are cheap.
///
/// Its calls have the options, limits and errors of the client's. In addition, they fail with
/// [`ErrorKind::InvalidData`] if a stored value is no `T`, and with [`ErrorKind::InvalidInput`] if a `T` has no JSON
/// form. Nothing is written in either case. JSON has no NaN or infinity, so such a float is stored as `null`.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct User {
///     name: String,
/// }
///
/// let users = client.typed::<User>();
/// users.put(("user", 42), User { name: "Ada".into() }).if_absent().await?;
/// assert_eq!(users.get(("user", 42)).await?.ok_or("no such user")?.name, "Ada");
/// # Ok(()) });
/// ```
pub struct Typed<T, M = Async> {
    client: Client<M>,
    value: PhantomData<fn(T) -> T>,
}

impl<M: Mode> Client<M> {
    /// Returns a handle for values of the type `T` in this client's keyspace. See [`Typed`] for an example.
    pub fn typed<T>(&self) -> Typed<T, M> {
        Typed { client: self.clone(), value: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static, M: Mode> Typed<T, M> {
    /// Reads the value of `key`, like [`Client::get`].
    pub fn get(&self, key: impl IntoBytes) -> Request<'_, Option<T>, Get, M> {
        self.client.get(key).finish_with(|reply| Self::decode_found(results::get(reply)?))
    }

    /// Reads several keys, like [`Client::get_many`].
    pub fn get_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<Option<T>, Read, M> {
        self.client.get_decoded(keys, Self::decode_found)
    }

    /// Sets `key` to `value`, like [`Client::put`].
    pub fn put(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Request<'_, WriteAck, Put, M> {
        match Self::encode(value) {
            Ok(value) => self.client.put(key, value),
            Err(error) => self.client.put(key, "").refuse(error),
        }
    }

    /// Sets several keys, like [`Client::put_many`].
    pub fn put_many(
        &self,
        pairs: impl IntoIterator<Item = (impl IntoBytes, impl Borrow<T>)>,
    ) -> Batch<WriteAck, Write, M> {
        let mut failure = None;
        let encode = |(key, value)| Some((key, Self::encode(value).map_err(|error| failure = Some(error)).ok()?));
        let batch = self.client.put_many(pairs.into_iter().map_while(encode));
        failure.map_or(batch, |error| self.client.task(|_, _, _| async { Err(error.into()) }))
    }

    /// Deletes `key`, like [`Client::delete`].
    pub fn delete(&self, key: impl IntoBytes) -> Request<'_, WriteAck, Delete, M> {
        self.client.delete(key)
    }

    /// Keeps, changes or deletes the value of `key` without losing a concurrent write, like [`Client::update`].
    pub fn update<'a>(
        &self,
        key: impl IntoBytes,
        mut change: impl FnMut(Option<T>) -> Result<Change<T>, BoxError> + Send + 'a,
    ) -> Task<'a, Option<WriteAck>, Write, M> {
        self.client.update_task(key.into_bytes(), move |old| action_of(change(Self::decode_found(old)?), Self::encode))
    }

    /// Reads the keys of `range` with their values, like [`Client::scan`]. The stream goes on after a value that does
    /// not decode.
    pub fn scan(&self, range: impl IntoRange) -> Scan<M, (Bytes, T)> {
        Scan::new(&self.client, range.into_range(), |row| Ok((row.key, Self::decode(&row.value)?)))
    }

    /// Returns the stored form of `value`, for an atomic command or an eventual keyspace.
    pub fn encode(value: impl Borrow<T>) -> Result<Bytes> {
        let failed = |error| Error::invalid(format!("cannot store a {} as JSON: {error}", type_name::<T>()));
        serde_json::to_vec(value.borrow()).map(Bytes::from).map_err(failed)
    }

    /// Reverses [`Typed::encode`], for the value of a watch event or an atomic command.
    pub fn decode(bytes: &[u8]) -> Result<T> {
        serde_json::from_slice(bytes).map_err(|error| {
            let text =
                format!("the value is not the JSON of a {}: {error}; check the key and the type", type_name::<T>());
            Error::new(ErrorKind::InvalidData, text)
        })
    }

    fn decode_found(found: Option<Value>) -> Result<Option<T>> {
        found.as_deref().map(Self::decode).transpose()
    }
}

impl<T, M: Mode> Clone for Typed<T, M> {
    fn clone(&self) -> Self {
        self.client.typed()
    }
}

impl<T, M: Mode> fmt::Debug for Typed<T, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Typed").field(&type_name::<T>()).field(&self.client).finish()
    }
}
