//! The stored form of typed values.

#[cfg(feature = "serde")]
use super::nulls;
use crate::{Bytes, Error, IntoBytes, Result};
use std::any::type_name;
use std::borrow::Borrow;
use std::marker::PhantomData;

/// The reason that a [`Codec`] has failed. `?` converts any error to it.
pub type CodecError = Box<dyn std::error::Error + Send + Sync>;

/// Converts values of the type `T` to and from their stored form. [`Typed::codec`](super::Typed::codec) selects one.
///
/// The condition `if_value` and the elements of a set compare stored forms. They need equal bytes for equal values,
/// which rules out a `HashMap`.
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// use ringkv::typed::{Codec, CodecError, Typed};
///
/// struct BigEndian;
///
/// impl Codec<u32> for BigEndian {
///     fn encode(value: &u32) -> Result<Vec<u8>, CodecError> {
///         Ok(value.to_be_bytes().into())
///     }
///
///     fn decode(bytes: &[u8]) -> Result<u32, CodecError> {
///         Ok(u32::from_be_bytes(bytes.try_into()?))
///     }
/// }
///
/// let sizes: Typed<u32, BigEndian> = client.typed().codec();
/// sizes.put("logo", 7).await?;
/// assert_eq!(client.get("logo").await?.as_deref(), Some(&[0, 0, 0, 7][..]));
/// # Ok(()) });
/// ```
pub trait Codec<T>: 'static {
    /// Returns the stored form of `value`. An error fails the call with `InvalidInput`.
    fn encode(value: &T) -> Result<Vec<u8>, CodecError>;

    /// Reverses `encode`. An error fails the call with `InvalidData`.
    fn decode(bytes: &[u8]) -> Result<T, CodecError>;
}

/// The default [`Codec`], for any serde type. It needs the feature `serde`.
///
/// It refuses a value that would not read back. JSON has only `null` for a NaN, an infinite float, `Some(None)` and
/// `Some(())`. Finite floats keep their exact value.
#[derive(Clone, Copy, Debug)]
pub struct Json;

#[cfg(feature = "serde")]
impl<T: serde::Serialize + serde::de::DeserializeOwned> Codec<T> for Json {
    fn encode(value: &T) -> Result<Vec<u8>, CodecError> {
        let json = serde_json::to_string(value)?;
        let is_intact = |decoded: T| !json.contains("null") || nulls::hidden(value) == nulls::hidden(&decoded);
        if !serde_json::from_str(&json).is_ok_and(is_intact) {
            let causes = "NaN, infinity, `Some(None)`, `Some(())` and nesting beyond 127 levels";
            return Err(format!("it would not read back from JSON; check it for {causes}, or use another codec").into());
        }
        Ok(json.into())
    }

    fn decode(bytes: &[u8]) -> Result<T, CodecError> {
        serde_json::from_slice(bytes).map_err(|error| {
            // Serde's other messages about data may quote the value, which can be a secret.
            let cause = match error.to_string() {
                text if !error.is_data() || text.starts_with("missing field") => text,
                _ => format!("unexpected data at line {} column {}", error.line(), error.column()),
            };
            format!("{cause} of the JSON").into()
        })
    }
}

/// Marks a [`Request`](crate::request::Request) whose values are bytes.
#[derive(Debug)]
pub struct Raw;

/// Marks a [`Request`](crate::request::Request) whose values have the type `T` and the codec `C`.
#[derive(Debug)]
pub struct Coded<T, C>(PhantomData<(T, C)>);

/// A value in a request: any [`IntoBytes`] type, or a `T` or `&T` in the request of a typed handle.
pub trait IntoValue<F> {
    /// Returns the stored form, or the error of the codec.
    fn into_value(self) -> Result<Bytes>;
}

impl<V: IntoBytes> IntoValue<Raw> for V {
    fn into_value(self) -> Result<Bytes> {
        Ok(self.into_bytes())
    }
}

impl<T, C: Codec<T>, V: Borrow<T>> IntoValue<Coded<T, C>> for V {
    fn into_value(self) -> Result<Bytes> {
        let failed = |error| Error::invalid(format!("cannot encode a {}: {error}", type_name::<T>()));
        C::encode(self.borrow()).map(Bytes::from).map_err(failed)
    }
}
