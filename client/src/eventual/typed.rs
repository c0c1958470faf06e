//! Typed values in eventual keyspaces.

use super::{Assign, Context, Eventual, Lww, Set, Siblings, Stored, Versioned, versioned};
use crate::client::results;
use crate::driver::call_queue::Reply;
use crate::key::IntoRange;
use crate::request::{Async, Batch, IntoPair, Mode, Plain, Request, Task, Write};
use crate::scan::{Row, Scan};
use crate::typed::{Codec, Json};
use crate::{Bytes, IntoBytes, Outcome, Result, Typed};
use std::borrow::Borrow;

/// A last-writer-wins keyspace with values of the type `T`, from [`Lww::typed`].
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// # client.create_keyspace("cache").eventual(ringkv::eventual::Resolve::Lww).await?;
/// let sizes = client.lww("cache").await?.typed::<(u32, u32)>();
/// sizes.put("logo", (64, 48)).await?;
/// assert_eq!(sizes.get("logo").await?, Some((64, 48)));
/// # Ok(()) });
/// ```
pub type TypedLww<T, C = Json, M = Async> = Typed<T, C, Lww<M>>;

/// A keyspace with siblings of the type `T`, from [`Siblings::typed`].
pub type TypedSiblings<T, C = Json, M = Async> = Typed<T, C, Siblings<M>>;

/// A keyspace of sets with elements of the type `T`, from [`Set::typed`].
pub type TypedSet<T, C = Json, M = Async> = Typed<T, C, Set<M>>;

/// Defines the methods that all typed handles have. The method `$get` reads one key, and returns a `$found`.
macro_rules! shared_methods {
    ($($handle:ident::$get:ident -> $found:ty),*) => {$(
        impl<T: Send + 'static, C: Codec<T>, M: Mode> Typed<T, C, $handle<M>> {
            /// Reads several keys, like [`Lww::get_many`].
            pub fn get_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Batch<$found, Plain, M> {
                self.raw.0.for_each_key(keys, Outcome::NotApplied, |handle, key, options| async move {
                    Self::new($handle(handle)).$get(key).timeout_or_default(options.timeout).run().await
                })
            }

            /// Reads the keys of `range` with their values, like [`Lww::scan`].
            pub fn scan(&self, range: impl IntoRange) -> Scan<M, (Bytes, T)> {
                self.raw.scan(range).decoded(Self::decode_pair)
            }

            /// Returns a handle with another R, like [`Lww::r`].
            pub fn r(&self, replicas: u8) -> Self {
                Self::new(self.raw.r(replicas))
            }

            /// Returns a handle with another W, like [`Lww::w`].
            pub fn w(&self, nodes: u8) -> Self {
                Self::new(self.raw.w(nodes))
            }

            /// Returns a handle for whose writes only replicas count, like [`Lww::strict`].
            pub fn strict(&self) -> Self {
                Self::new(self.raw.strict())
            }

            /// Returns a handle with a fixed coordinator, like [`Lww::via`].
            pub fn via(&self, node: u32) -> Self {
                Self::new(self.raw.via(node))
            }
        }
    )*};
}

shared_methods!(Lww::get -> Option<T>, Siblings::get -> Versioned<T>, Set::members -> Versioned<T>);

impl<T, C: Codec<T>, H> Typed<T, C, H> {
    fn decode_values(reply: Reply) -> Result<Versioned<T>> {
        let Versioned { values, context } = versioned(reply)?;
        Ok(Versioned { values: values.iter().map(|bytes| Self::decode(bytes)).collect::<Result<_>>()?, context })
    }
}

impl<T: Send + 'static, C: Codec<T>, M: Mode> Typed<T, C, Lww<M>> {
    /// Reads the value of `key`, like [`Lww::get`].
    pub fn get(&self, key: impl IntoBytes) -> Request<'_, Option<T>, Eventual, M> {
        self.raw.get(key).finish_with(|reply| Self::decode_found(results::get(reply)?))
    }

    /// Like `scan`, with the TTL of each row. The versions are 0.
    pub fn scan_versioned(&self, range: impl IntoRange) -> Scan<M, Row<T>> {
        self.raw.scan(range).decoded(Self::decode_row)
    }

    /// Sets `key` to `value`, like [`Lww::put`].
    pub fn put(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Request<'_, Stored, Assign, M> {
        Request::with_value(Self::encode(value), |value| self.raw.put(key, value))
    }

    /// Sets several keys, like [`Lww::put_many`].
    pub fn put_many(&self, pairs: impl IntoIterator<Item: IntoPair<Value: Borrow<T>>>) -> Batch<Stored, Write, M> {
        Self::encode_batch(pairs.into_iter().map(IntoPair::into_pair), |pairs| self.raw.put_many(pairs))
    }
}

impl<T: Send + 'static, C: Codec<T>, M: Mode> Typed<T, C, Siblings<M>> {
    /// Reads the values of `key`, like [`Siblings::get`].
    pub fn get(&self, key: impl IntoBytes) -> Request<'_, Versioned<T>, Eventual, M> {
        self.raw.get(key).finish_with(Self::decode_values)
    }

    /// Replaces the values that the read of `seen` has returned, like [`Siblings::put`].
    pub fn put(&self, key: impl IntoBytes, value: impl Borrow<T>, seen: &Context) -> Request<'_, Stored, Eventual, M> {
        Request::with_value(Self::encode(value), |value| self.raw.put(key, value, seen))
    }

    /// Writes several keys, like [`Siblings::put_many`].
    pub fn put_many<'c>(
        &self,
        puts: impl IntoIterator<Item = (impl IntoBytes, impl Borrow<T>, &'c Context)>,
    ) -> Batch<Stored, Plain, M> {
        let puts = puts.into_iter().map(|(key, value, seen)| ((key, seen), value));
        Self::encode_batch(puts, |puts| self.raw.put_many(puts.map(|((key, seen), value)| (key, value, seen))))
    }
}

impl<T: Send + 'static, C: Codec<T>, M: Mode> Typed<T, C, Set<M>> {
    /// Reads the elements of the set `key`, like [`Set::members`].
    pub fn members(&self, key: impl IntoBytes) -> Request<'_, Versioned<T>, Eventual, M> {
        self.raw.members(key).finish_with(Self::decode_values)
    }

    /// Adds `element` to the set `key`, like [`Set::add`].
    pub fn add(&self, key: impl IntoBytes, element: impl Borrow<T>) -> Request<'_, Stored, Eventual, M> {
        Request::with_value(Self::encode(element), |element| self.raw.add(key, element))
    }

    /// Adds several elements, like [`Set::add_many`].
    pub fn add_many(&self, pairs: impl IntoIterator<Item: IntoPair<Value: Borrow<T>>>) -> Batch<Stored, Plain, M> {
        Self::encode_batch(pairs.into_iter().map(IntoPair::into_pair), |pairs| self.raw.add_many(pairs))
    }

    /// Undoes the additions of `element` that the read of `context` has seen, like [`Set::remove`].
    pub fn remove(
        &self,
        key: impl IntoBytes,
        element: impl Borrow<T>,
        context: &Context,
    ) -> Request<'_, Stored, Eventual, M> {
        Request::with_value(Self::encode(element), |element| self.raw.remove(key, element, context))
    }

    /// Reads the set `key` and removes `element`, like [`Set::discard`].
    pub fn discard(&self, key: impl IntoBytes, element: impl Borrow<T>) -> Task<'_, bool, Plain, M> {
        match Self::encode(element) {
            Ok(element) => self.raw.discard(key, element),
            Err(error) => self.raw.0.client.cluster_task(|_, _, _| async { Err(error) }),
        }
    }
}
