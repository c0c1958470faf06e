//! Handles whose values have an application's type, and the codecs that store them. See [`Typed`].

mod codec;
#[cfg(feature = "serde")]
mod nulls;
mod strong;
mod watch;

pub use codec::{Codec, CodecError, Coded, IntoValue, Json, Raw};
pub use strong::Updated;
pub use watch::TypedWatch;

use crate::eventual::{Lww, Set, Siblings};
use crate::key::IntoRange;
use crate::request::{Batch, Mode, Plain, Task};
use crate::scan::{Row, Scan};
use crate::snapshot::Snapshot;
use crate::transaction::Transaction;
use crate::{Bytes, Client, Error, ErrorKind, IntoBytes, Result, Value};
use std::any::type_name;
use std::borrow::Borrow;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;

/// A handle that stores values of the type `T` with the [`Codec`] `C`. Clones are cheap.
///
/// `typed` makes one from a handle `H`: a client, a transaction, a snapshot or an eventual keyspace. It dereferences to
/// that handle, which has the calls without values, such as `delete_range` and `expire`.
///
/// Its calls have the options, limits and errors of those of `H`. In addition, they fail with
/// [`ErrorKind::InvalidData`] if a stored value is no `T`, and with [`ErrorKind::InvalidInput`] if a `T` cannot be
/// encoded. Nothing is written in either case.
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
pub struct Typed<T, C = Json, H = Client> {
    pub(crate) raw: H,
    value: PhantomData<fn(T, C) -> T>,
}

macro_rules! typed_methods {
    ($($handle:ident),*) => {$(
        impl<M: Mode> $handle<M> {
            /// Returns this handle with values of the type `T`, stored as JSON. See [`Typed`] for an example.
            pub fn typed<T>(&self) -> Typed<T, Json, Self> {
                Typed::new(self.clone())
            }
        }
    )*};
}

typed_methods!(Client, Transaction, Snapshot, Lww, Siblings, Set);

macro_rules! read_methods {
    ($($handle:ident),*) => {$(
        impl<T: Send + 'static, C: Codec<T>, M: Mode> Typed<T, C, $handle<M>> {
            /// Reads the value of `key`, like `get` of the [raw](Typed::raw) handle.
            pub fn get(&self, key: impl IntoBytes) -> Task<'static, Option<T>, Plain, M> {
                self.raw.get(key).convert(Self::decode_found)
            }

            /// Like `get`, with the version and the TTL.
            pub fn get_versioned(&self, key: impl IntoBytes) -> Task<'static, Option<Value<T>>, Plain, M> {
                self.raw.get(key).convert(Self::decode_versioned)
            }

            /// Reads several keys, like `get_many` of the [raw](Typed::raw) handle.
            pub fn get_many(
                &self,
                keys: impl IntoIterator<Item: IntoBytes>,
            ) -> Task<'static, Vec<Option<T>>, Plain, M> {
                self.raw.get_many(keys).convert(|values| values.into_iter().map(Self::decode_found).collect())
            }
        }
    )*};
}

read_methods!(Transaction, Snapshot);

macro_rules! keyspace_methods {
    ($($handle:ident),*) => {$(
        impl<T: Send + 'static, C: Codec<T>, M: Mode> Typed<T, C, $handle<M>> {
            /// Reads the keys of `range` with their values, like `scan` of the [raw](Typed::raw) handle. The scan goes
            /// on after a value that does not decode.
            pub fn scan(&self, range: impl IntoRange) -> Scan<M, (Bytes, T)> {
                self.raw.scan(range).decoded(Self::decode_pair)
            }

            /// Like `scan`, with the version and the TTL of each row.
            pub fn scan_versioned(&self, range: impl IntoRange) -> Scan<M, Row<T>> {
                self.raw.scan(range).decoded(Self::decode_row)
            }

            /// Returns a handle of the same type for the keyspace `name`, like `keyspace` of the [raw](Typed::raw)
            /// handle. That of a snapshot reads the same instant.
            pub fn keyspace(&self, name: &str) -> Task<'static, Self, Plain, M> {
                self.raw.keyspace(name).convert(|raw| Ok(Typed::new(raw)))
            }
        }
    )*};
}

keyspace_methods!(Client, Snapshot);

impl<T, C, H> Typed<T, C, H> {
    pub(crate) fn new(raw: H) -> Self {
        Typed { raw, value: PhantomData }
    }

    /// Stores the values with the codec `D`. [`Codec`] has an example.
    pub fn codec<D: Codec<T>>(self) -> Typed<T, D, H> {
        Typed::new(self.raw)
    }

    /// Returns the handle whose values are bytes.
    pub fn raw(&self) -> &H {
        &self.raw
    }
}

impl<T, C: Codec<T>, H> Typed<T, C, H> {
    /// Returns the stored form of `value`.
    pub fn encode(value: impl Borrow<T>) -> Result<Bytes> {
        IntoValue::<Coded<T, C>>::into_value(value)
    }

    /// Reverses [`Typed::encode`].
    pub fn decode(bytes: &[u8]) -> Result<T> {
        C::decode(bytes).map_err(|cause| {
            let text = format!("the value is no {}: {cause}; check the key, the type and the codec", type_name::<T>());
            Error::new(ErrorKind::InvalidData, text)
        })
    }

    /// Decodes the value of a key that the caller has not named.
    fn decode_at(key: &[u8], bytes: &[u8]) -> Result<T> {
        Self::decode(bytes)
            .map_err(|error| Error::new(error.kind(), format!("key \"{}\": {error}", key.escape_ascii())))
    }

    pub(crate) fn decode_row(Row { key, value, version, ttl }: Row) -> Result<Row<T>> {
        Ok(Row { value: Self::decode_at(&key, &value)?, key, version, ttl })
    }

    pub(crate) fn decode_pair(row: Row) -> Result<(Bytes, T)> {
        Self::decode_row(row).map(|row| (row.key, row.value))
    }

    pub(crate) fn decode_found(found: Option<Value>) -> Result<Option<T>> {
        found.as_deref().map(Self::decode).transpose()
    }

    pub(crate) fn decode_versioned(found: Option<Value>) -> Result<Option<Value<T>>> {
        let Some(Value { value, version, ttl }) = found else { return Ok(None) };
        Ok(Some(Value { value: Self::decode(&value)?, version, ttl }))
    }

    /// Returns the batch that `build` makes of the encoded `pairs`. If any value fails, the batch writes nothing.
    pub(crate) fn encode_batch<K, R: Send + 'static, O: Default, M: Mode>(
        pairs: impl Iterator<Item = (K, impl Borrow<T>)>,
        build: impl FnOnce(&mut dyn Iterator<Item = (K, Bytes)>) -> Batch<R, O, M>,
    ) -> Batch<R, O, M> {
        let mut failure = None;
        let encode = |(key, value)| Some((key, Self::encode(value).map_err(|error| failure = Some(error)).ok()?));
        let batch = build(&mut pairs.map_while(encode));
        match failure {
            Some(error) => batch.client.cluster_task(|_, _, _| async { Err(error.into()) }),
            None => batch,
        }
    }
}

impl<T, C, H> Deref for Typed<T, C, H> {
    type Target = H;

    fn deref(&self) -> &H {
        &self.raw
    }
}

impl<T, C, H: Clone> Clone for Typed<T, C, H> {
    fn clone(&self) -> Self {
        Typed::new(self.raw.clone())
    }
}

impl<T, C, H: fmt::Debug> fmt::Debug for Typed<T, C, H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Typed").field(&type_name::<T>()).field(&self.raw).finish()
    }
}
