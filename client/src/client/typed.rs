//! Values of a serde type, stored as JSON.

use super::results;
use super::update::action_of;
use crate::error::BoxError;
use crate::key::IntoRange;
use crate::request::{Async, Batch, Delete, Get, IntoPair, Mode, Put, Read, Request, Task, Write};
use crate::scan::{Row, Scan};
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
/// form. Nothing is written in either case. JSON has no NaN or infinity, so such a float is refused, except that it
/// turns an `Option` into `None`. Other floats keep their exact value.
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
    pub fn put_many(&self, pairs: impl IntoIterator<Item: IntoPair<Value: Borrow<T>>>) -> Batch<WriteAck, Write, M> {
        let mut failure = None;
        let encode = |(key, value)| Some((key, Self::encode(value).map_err(|error| failure = Some(error)).ok()?));
        let batch = self.client.put_many(pairs.into_iter().map(IntoPair::into_pair).map_while(encode));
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
        Scan::new(&self.client, range.into_range(), Self::decode_row)
    }

    /// Returns the stored form of `value`, for an atomic command or an eventual keyspace.
    pub fn encode(value: impl Borrow<T>) -> Result<Bytes> {
        let failed = |error| Error::invalid(format!("cannot store a {} as JSON: {error}", type_name::<T>()));
        let json = serde_json::to_string(value.borrow()).map_err(|error| failed(error.to_string()))?;
        // serde_json writes `null` for a float that is not finite.
        if json.contains("null") && serde_json::from_str::<T>(&json).is_err() {
            return Err(failed("it could not be read back; check it for NaN and infinity".into()));
        }
        Ok(json.into())
    }

    /// Reverses [`Typed::encode`], for the value of a watch event or an atomic command.
    pub fn decode(bytes: &[u8]) -> Result<T> {
        serde_json::from_slice(bytes).map_err(|error| {
            // Serde's other messages about data may quote the value, which can be a secret.
            let cause = match error.to_string() {
                text if !error.is_data() || text.starts_with("missing field") => text,
                _ => format!("unexpected data at line {} column {}", error.line(), error.column()),
            };
            let text =
                format!("the value is not the JSON of a {}: {cause}; check the key and the type", type_name::<T>());
            Error::new(ErrorKind::InvalidData, text)
        })
    }

    pub(crate) fn decode_row(Row { key, value, .. }: Row) -> Result<(Bytes, T)> {
        match Self::decode(&value) {
            Ok(value) => Ok((key, value)),
            Err(error) => Err(Error::new(error.kind(), format!("key \"{}\": {error}", key.escape_ascii()))),
        }
    }

    pub(crate) fn decode_found(found: Option<Value>) -> Result<Option<T>> {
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
