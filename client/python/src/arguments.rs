//! Converts Python's arguments. The Rust client checks their sizes and ranges.

use std::fmt::Display;
use std::time::Duration;

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyByteArray, PyBytes, PyDelta, PyInt, PyMemoryView, PyString, PyTuple};
use ringkv::{Bytes, IntoBytes, KeyRange};

/// Returns the error for an `object` that does not have the `expected` type. It never shows the object's content.
pub fn wrong_type(object: &Bound<'_, PyAny>, expected: &str) -> PyErr {
    match object.get_type().name() {
        Ok(name) => PyTypeError::new_err(format!("{expected}, not {name}")),
        Err(error) => error,
    }
}

pyo3::import_exception!(ringkv._errors, InvalidInputError);

/// Returns an `InvalidInputError` with the message of `error`.
pub fn invalid(error: impl Display) -> PyErr {
    InvalidInputError::new_err(error.to_string())
}

/// Copies text as UTF-8, and bytes as they are. Returns `None` for other types.
fn text_or_bytes(object: &Bound<'_, PyAny>) -> PyResult<Option<Bytes>> {
    if let Ok(text) = object.cast::<PyString>() {
        Ok(Some(text.to_str()?.into_bytes()))
    } else if let Ok(bytes) = object.cast::<PyBytes>() {
        Ok(Some(bytes.as_bytes().into_bytes()))
    } else if object.is_instance_of::<PyByteArray>() || object.is_instance_of::<PyMemoryView>() {
        Ok(Some(PyByteArray::from(object)?.to_vec().into()))
    } else {
        Ok(None)
    }
}

/// Text, bytes or a tuple.
pub struct Key {
    bytes: Bytes,
    is_tuple: bool,
}

impl FromPyObject<'_, '_> for Key {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Key> {
        if let Some(bytes) = text_or_bytes(&object)? {
            return Ok(Key { bytes, is_tuple: false });
        }
        let parts = object.cast::<PyTuple>().map_err(|_| wrong_type(&object, "a key must be str, bytes or a tuple"))?;
        Ok(Key { bytes: crate::tuple::pack(&parts)?.into(), is_tuple: true })
    }
}

impl IntoBytes for Key {
    fn into_bytes(self) -> Bytes {
        self.bytes
    }

    fn into_prefix(self) -> KeyRange {
        // No part starts with 0xff. After a string, that byte would escape its terminator and continue it.
        if self.is_tuple && !self.bytes.is_empty() {
            return KeyRange::new(&self.bytes, [&self.bytes[..], &[0xff]].concat());
        }
        KeyRange::prefix(self.bytes)
    }
}

/// Text, bytes, or an integer as decimal text.
pub struct Value(Bytes);

impl FromPyObject<'_, '_> for Value {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Value> {
        if let Some(bytes) = text_or_bytes(&object)? {
            return Ok(Value(bytes));
        }
        if !object.is_instance_of::<PyInt>() || object.is_instance_of::<PyBool>() {
            return Err(wrong_type(&object, "a value must be str, bytes or int"));
        }
        Ok(Value(object.extract::<i128>()?.to_string().into()))
    }
}

impl IntoBytes for Value {
    fn into_bytes(self) -> Bytes {
        self.0
    }
}

/// A `timedelta`, or a number of seconds. Infinity is the longest time.
pub struct Time(pub Duration);

impl FromPyObject<'_, '_> for Time {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Time> {
        let seconds: f64 = match object.extract() {
            Ok(seconds) if !object.is_instance_of::<PyBool>() => seconds,
            _ if object.is_instance_of::<PyDelta>() => object.call_method0("total_seconds")?.extract()?,
            _ => return Err(wrong_type(&object, "a time must be a timedelta or a number of seconds")),
        };
        if seconds.is_nan() || seconds < 0.0 {
            return Err(invalid(format!("a time must be 0 or more seconds, not {seconds}")));
        }
        Ok(Time(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)))
    }
}

/// A [`Time`] or `None`.
pub struct MaybeTime(pub Option<Duration>);

impl FromPyObject<'_, '_> for MaybeTime {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<MaybeTime> {
        Ok(MaybeTime(object.extract::<Option<Time>>()?.map(|time| time.0)))
    }
}

/// The keys that have a prefix, and lie from a start up to an end. Each of the three may be `None`.
pub struct Range(pub KeyRange);

impl FromPyObject<'_, '_> for Range {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Range> {
        let (prefix, start, end): (Option<Key>, Option<Key>, Option<Key>) = object.extract()?;
        let start = start.map_or(Bytes::new(), Key::into_bytes);
        let end = end.map(Key::into_bytes);
        if end.as_ref().is_some_and(|end| *end < start) {
            return Err(invalid("the range ends before its start; `start` is the lower bound, also in a reverse scan"));
        }
        let prefix = prefix.map_or(KeyRange::all(), Key::into_prefix);
        let start = start.max(prefix.start);
        Ok(Range(match end.into_iter().chain(prefix.end).min() {
            Some(end) => KeyRange::new(&start, end.max(start.clone())),
            None => KeyRange::starting_at(start),
        }))
    }
}
