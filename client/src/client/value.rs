//! The value that a read returns.

use crate::{Bytes, Error, ErrorKind, Result};
use std::any::type_name;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

/// A value returned by a read, with its version and TTL. An untyped one dereferences to `[u8]`.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// client.put("stock", 42).await?;
/// let stock = client.get("stock").await?.ok_or("not found")?;
/// assert_eq!((stock.text()?, stock.parse::<u32>()?), ("42", 42));
/// # Ok(()) });
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value<V = Bytes> {
    /// The value. From 64 KiB on, its bytes may share a buffer with other results, and keep it alive.
    pub value: V,
    /// Identifies the write that stored this value. A later write to the key has a higher version.
    pub version: u64,
    /// The time that was left until the key expires, at least 1 ms. `None` if the key does not expire.
    pub ttl: Option<Duration>,
}

impl Value {
    /// Returns the value as text.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidData`] if the value is not UTF-8.
    pub fn text(&self) -> Result<&str> {
        str::from_utf8(self).map_err(|error| invalid("text", error))
    }

    /// Parses the value's text, such as the number of a put or an increment.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidData`] if the value is not the text of a `T`.
    pub fn parse<T: FromStr<Err: Display>>(&self) -> Result<T> {
        self.text()?.parse().map_err(|error| invalid(type_name::<T>(), error))
    }
}

fn invalid(wanted: &str, cause: impl Display) -> Error {
    Error::new(ErrorKind::InvalidData, format!("cannot read the value as {wanted}: {cause}; check the key"))
}

#[doc(hidden)]
impl From<ringkv_session::Value> for Value {
    #[inline]
    fn from(ringkv_session::Value { value, version, ttl }: ringkv_session::Value) -> Value {
        Value { value, version, ttl }
    }
}

impl std::ops::Deref for Value {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.value
    }
}

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}
