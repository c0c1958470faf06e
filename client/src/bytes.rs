//! Conversion of keys and values into [`Bytes`], and the copying of small results.

use crate::key::Bound;
use crate::{KeyRange, Value};
use bytes::Bytes;
use ringkv_session::Arena;
use std::borrow::Cow;
use std::cell::RefCell;
use std::sync::Arc;

/// A type that can be passed as a key or value: text, bytes, a [`Value`] that was read, an integer, or a tuple.
///
/// `String`, `Vec<u8>`, [`Bytes`] and [`Value`] are converted without copying. An integer becomes decimal text, which
/// is what [`Client::increment`](crate::Client::increment) expects. For numbers that sort, use a [tuple](crate::key).
pub trait IntoBytes: Sized {
    /// Converts `self` into [`Bytes`].
    fn into_bytes(self) -> Bytes;

    /// Returns the same bytes if `self` holds them, which saves a batch an allocation per key.
    #[doc(hidden)]
    fn borrowed_bytes(&self) -> Option<&[u8]> {
        None
    }

    /// Returns the keys that have `self` as their prefix.
    #[doc(hidden)]
    fn into_prefix(self) -> KeyRange {
        KeyRange::prefix(self.into_bytes())
    }
}

macro_rules! into_bytes {
    (|$value:ident| $convert:expr; $($type:ty $(where $length:ident)?),*) => {$(
        impl$(<const $length: usize>)? Bound for $type {}

        impl$(<const $length: usize>)? IntoBytes for $type {
            #[inline]
            fn into_bytes(self) -> Bytes {
                let $value = self;
                $convert
            }

            #[inline]
            fn borrowed_bytes(&self) -> Option<&[u8]> {
                Some(self[..].as_ref())
            }
        }
    )*};
}

into_bytes!(|bytes| bytes; Bytes);
into_bytes!(|bytes| Bytes::clone(bytes); &Bytes, &&Bytes);
into_bytes!(|found| found.value; Value);
into_bytes!(|found| found.value.clone(); &Value);
into_bytes!(|owned| owned.into(); String, Vec<u8>, Box<[u8]>);
into_bytes!(|cow| cow.into_owned().into(); Cow<'_, str>, Cow<'_, [u8]>);
into_bytes!(|text| Bytes::copy_from_slice(text.as_bytes()); &str, &&str, &String, &&String, Box<str>, Arc<str>);
into_bytes!(|bytes| Bytes::copy_from_slice(bytes); &[u8], &&[u8], &Vec<u8>, &[u8; N] where N);
into_bytes!(|array| Bytes::copy_from_slice(&array); [u8; N] where N);

macro_rules! as_text {
    ($($type:ty),*) => {$(
        impl IntoBytes for $type {
            fn into_bytes(self) -> Bytes {
                self.to_string().into()
            }
        }
    )*};
}

as_text!(i32, u32, i64, u64, usize, &i32, &u32, &i64, &u64, &usize);
#[cfg(feature = "uuid")]
as_text!(crate::key::Uuid, &crate::key::Uuid);

/// A key and its value in a batch: a tuple, or a reference to a tuple, which is cloned.
pub trait IntoPair {
    /// The type of the key.
    type Key: IntoBytes;
    /// The type of the value.
    type Value;

    /// Returns the key and the value.
    fn into_pair(self) -> (Self::Key, Self::Value);
}

impl<K: IntoBytes, V> IntoPair for (K, V) {
    type Key = K;
    type Value = V;

    fn into_pair(self) -> (K, V) {
        self
    }
}

impl<K: IntoBytes + Clone, V: Clone> IntoPair for &(K, V) {
    type Key = K;
    type Value = V;

    fn into_pair(self) -> (K, V) {
        self.clone()
    }
}

/// A result of this size stays in the buffer of its reply. It is at least as large as a receive buffer.
const SHARED_BYTES_MIN: usize = 64 << 10;

/// Copies a small result, which would otherwise keep a receive buffer of 64 KiB or more alive.
///
/// The smallest copies of a thread share an arena, and need no allocation.
pub(crate) fn detach(bytes: Bytes) -> Bytes {
    thread_local! {
        static ARENA: RefCell<Arena> = RefCell::default();
    }
    if bytes.len() > Arena::COPY_BYTES_MAX {
        return if bytes.len() < SHARED_BYTES_MIN { Bytes::copy_from_slice(&bytes) } else { bytes };
    }
    ARENA.try_with(|arena| arena.borrow_mut().copy(&bytes)).unwrap_or(bytes)
}

pub(crate) fn detach_value(found: ringkv_session::Value) -> Value {
    Value { value: detach(found.value), version: found.version, ttl: found.ttl }
}
