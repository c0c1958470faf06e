//! Compound keys and key ranges.
//!
//! A tuple of 1 to 6 strings, byte strings, integers, floats or booleans is a key. Such keys sort by their parts, so
//! `("order", 9)` precedes `("order", 10)`, and the width of an integer does not matter. The encoding is that of
//! FoundationDB's tuple layer, which has libraries in many languages.
//!
//! ```
//! # ringkv_testing::with_client(async |client| {
//! client.put_many([10, -1, 9].map(|number| (("{ada}", "order", number), "tea"))).await?;
//! let orders = client.scan(("{ada}", "order")).collect().await?;
//! let (_, _, last): (String, String, i64) = ringkv::key::decode(&orders[2].key)?;
//! assert_eq!(last, 10);
//! # Ok(()) });
//! ```
//!
//! Make a hash tag the first part, because the encoding of a number may contain the bytes `{` and `}`. All integers
//! sort before all floats.
//!
//! With the feature `uuid`, a part can be a `uuid::Uuid`. It takes 17 bytes and keeps its order, so the IDs of version
//! 7 sort by time. Outside a tuple, a UUID is stored as its text with hyphens.

#[cfg(feature = "uuid")]
pub use foundationdb_tuple::Uuid;

use crate::{Bytes, Error, ErrorKind, IntoBytes, KeyRange, Result};
use foundationdb_tuple::{TuplePack, TupleUnpack};
use std::ops::{Range, RangeFrom, RangeFull, RangeInclusive, RangeTo};

/// Returns the tuple from which `key` was made.
///
/// # Errors
/// [`ErrorKind::InvalidData`] unless `key` is a tuple with the parts of `T`.
pub fn decode<'k, T: TupleUnpack<'k>>(key: &'k [u8]) -> Result<T> {
    T::unpack_root(key).map_err(|error| {
        let wanted = std::any::type_name::<T>();
        Error::new(ErrorKind::InvalidData, format!("the key is not a tuple of the type {wanted}: {error}"))
    })
}

macro_rules! tuples {
    () => {};
    ($first:ident $($rest:ident)*) => {
        tuples!(@impl ($first, $($rest),*), $first $($rest)*);
        tuples!(@impl &($first, $($rest),*), $first $($rest)*);
        tuples!($($rest)*);
    };
    (@impl $tuple:ty, $($part:ident)*) => {
        impl<$($part: TuplePack),*> Bound for $tuple {}

        impl<$($part: TuplePack),*> IntoBytes for $tuple {
            fn into_bytes(self) -> Bytes {
                let mut key = Vec::new();
                // Only a part of 4 GiB fails. Every call refuses the empty key that takes its place.
                self.pack_root(&mut key).map_or(Bytes::new(), |_| key.into())
            }

            fn into_prefix(self) -> KeyRange {
                // No part starts with 0xff. After a string, that byte would escape its terminator and continue it.
                let start = self.into_bytes();
                KeyRange::new(&start, [&start[..], &[0xff]].concat())
            }
        }
    };
}

tuples!(A B C D E F);

/// A key that can be a prefix or the bound of a range: any [`IntoBytes`] type of this crate except an integer.
///
/// An integer is stored as decimal text, so `1..3` would include 10 and 200. Use tuples as the keys and the bounds.
///
/// ```compile_fail,E0277
/// # async fn example(client: ringkv::Client) -> ringkv::Result<u64> {
/// client.delete_range(1..3).await
/// # }
/// ```
#[diagnostic::on_unimplemented(note = "an integer key sorts as text; use tuples, as in `(\"id\", 1)..(\"id\", 3)`")]
pub trait Bound: IntoBytes {}

/// The keys of a scan, a watch or a range delete.
///
/// | Argument | Keys |
/// |---|---|
/// | `"user/"`, or any other key | Those with this prefix |
/// | `("user", 42)` | This tuple, and the tuples that start with its parts |
/// | `"a".."n"`, `"a"..="n"`, `"a"..`, `.."n"`, `..` | Those within the bounds, in bytewise order |
/// | [`KeyRange::key`] | One key |
///
/// A tuple precedes the longer tuples that start with it. `("a", 1)..=("a", 2)` therefore ends before `("a", 2, "x")`,
/// and `("a", 1)..("a", 3)` includes that key.
#[diagnostic::on_unimplemented(note = "an integer key sorts as text; use tuples, as in `(\"id\", 1)..(\"id\", 3)`")]
pub trait IntoRange {
    /// Converts `self` into a [`KeyRange`].
    fn into_range(self) -> KeyRange;
}

macro_rules! into_range {
    ($($type:ty $(where $key:ident)?: |$range:pat_param| $convert:expr;)*) => {$(
        impl$(<$key: Bound>)? IntoRange for $type {
            fn into_range(self) -> KeyRange {
                let $range = self;
                $convert
            }
        }
    )*};
}

into_range! {
    KeyRange: |range| range;
    K where K: |prefix| prefix.into_prefix();
    RangeFull: |_| KeyRange::all();
    Range<K> where K: |range| KeyRange::new(range.start.into_bytes(), range.end.into_bytes());
    RangeFrom<K> where K: |range| KeyRange::starting_at(range.start.into_bytes());
    RangeTo<K> where K: |range| KeyRange::new("", range.end.into_bytes());
    RangeInclusive<K> where K: |range| {
        let (start, last) = range.into_inner();
        KeyRange::new(start.into_bytes(), [&last.into_bytes()[..], &[0]].concat())
    };
}
