//! Tuple keys, through the same implementation of FoundationDB's tuple layer as in the Rust client.

use std::io;

use foundationdb_tuple::{PackError, PackResult, TupleDepth, TuplePack, TupleUnpack, Uuid, VersionstampOffset};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyByteArray, PyBytes, PyFloat, PyInt, PyString, PyTuple};

use crate::arguments::{invalid, wrong_type};

/// Deeper tuples are refused, because the recursion could overflow the stack.
const DEPTH_MAX: usize = 16;
const TOO_DEEP: &str = "its tuples are nested more than 16 deep";

/// A part of a tuple. The library's own type has no limit on the depth, and no integers above `i64`.
enum Part {
    None,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Text(String),
    Bytes(Vec<u8>),
    Uuid(Uuid),
    Tuple(Vec<Part>),
}

impl Part {
    fn from_python(object: &Bound<'_, PyAny>, depth: usize) -> PyResult<Part> {
        if depth > DEPTH_MAX {
            return Err(invalid(format!("the key is invalid: {TOO_DEEP}")));
        }
        Ok(if let Ok(parts) = object.cast::<PyTuple>() {
            Part::Tuple(parts.iter().map(|part| Part::from_python(&part, depth + 1)).collect::<PyResult<_>>()?)
        } else if object.is_instance_of::<PyString>() {
            Part::Text(object.extract()?)
        } else if object.is_instance_of::<PyBool>() {
            Part::Bool(object.extract()?)
        } else if object.is_instance_of::<PyInt>() {
            Part::Integer(object.extract()?)
        } else if object.is_instance_of::<PyFloat>() {
            Part::Float(object.extract()?)
        } else if let Ok(bytes) = object.cast::<PyBytes>() {
            Part::Bytes(bytes.as_bytes().to_vec())
        } else if object.is_none() {
            Part::None
        } else {
            let expected = "a part of a key must be str, bytes, int, float, bool, None, UUID or a tuple";
            Part::Uuid(object.extract().map_err(|_| wrong_type(object, expected))?)
        })
    }

    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        match self {
            Part::None => Ok(py.None()),
            Part::Bool(flag) => flag.into_py_any(py),
            Part::Integer(number) => number.into_py_any(py),
            Part::Float(number) => number.into_py_any(py),
            Part::Text(text) => text.into_py_any(py),
            Part::Bytes(bytes) => bytes.into_py_any(py),
            // The constructor of a UUID is Python code.
            Part::Uuid(uuid) => PyByteArray::new(py, uuid.as_bytes()).into_py_any(py),
            Part::Tuple(parts) => {
                let parts = parts.into_iter().map(|part| part.into_python(py));
                PyTuple::new(py, parts.collect::<PyResult<Vec<_>>>()?)?.into_py_any(py)
            }
        }
    }
}

impl TuplePack for Part {
    fn pack<W: io::Write>(&self, out: &mut W, depth: TupleDepth) -> io::Result<VersionstampOffset> {
        match self {
            Part::None => None::<bool>.pack(out, depth),
            Part::Bool(flag) => flag.pack(out, depth),
            Part::Integer(number) => number.pack(out, depth),
            Part::Float(number) => number.pack(out, depth),
            Part::Text(text) => text.pack(out, depth),
            Part::Bytes(bytes) => bytes.pack(out, depth),
            Part::Uuid(uuid) => uuid.pack(out, depth),
            Part::Tuple(parts) => parts.pack(out, depth),
        }
    }
}

impl<'a> TupleUnpack<'a> for Part {
    fn unpack(input: &'a [u8], depth: TupleDepth) -> PackResult<(&'a [u8], Part)> {
        fn read<'a, T: TupleUnpack<'a>>(
            input: &'a [u8],
            depth: TupleDepth,
            wrap: fn(T) -> Part,
        ) -> PackResult<(&'a [u8], Part)> {
            T::unpack(input, depth).map(|(rest, value)| (rest, wrap(value)))
        }
        // The first byte is the type code of the tuple layer.
        match input.first() {
            _ if depth.depth() > DEPTH_MAX => Err(PackError::Message(TOO_DEEP.into())),
            Some(0x00) => read(input, depth, |_: Option<bool>| Part::None),
            Some(0x01) => read(input, depth, Part::Bytes),
            Some(0x02) => read(input, depth, Part::Text),
            Some(0x05) => read(input, depth, Part::Tuple),
            Some(0x20) => read(input, depth, |number: f32| Part::Float(number.into())),
            Some(0x21) => read(input, depth, Part::Float),
            Some(0x26 | 0x27) => read(input, depth, Part::Bool),
            Some(0x30) => read(input, depth, Part::Uuid),
            _ => read(input, depth, Part::Integer),
        }
    }
}

/// Returns the bytes of the key `parts`.
#[pyfunction]
pub fn pack(parts: &Bound<'_, PyTuple>) -> PyResult<Vec<u8>> {
    let mut key = Vec::new();
    Part::from_python(parts, 0)?.pack_root(&mut key).map_err(invalid)?;
    Ok(key)
}

/// Returns the tuple from which `key` was made, with a `bytearray` for each UUID.
#[pyfunction]
pub fn unpack(py: Python<'_>, key: &[u8]) -> PyResult<Py<PyAny>> {
    let parts = Vec::unpack_root(key).map_err(|error| invalid(format!("the key is not a tuple: {error}")))?;
    Part::Tuple(parts).into_python(py)
}
