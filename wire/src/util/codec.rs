//! Encoding primitives: a bounds-checked reader for untrusted input, a little-endian writer, and the decode error.

use bytes::{Buf, Bytes};
use zerocopy::{FromBytes, Immutable, KnownLayout, TryFromBytes};

/// The reason why input could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The input ends in the middle of a field.
    #[error("truncated input: need {wanted} bytes, only {left} left")]
    Truncated {
        /// Number of bytes that the field needs.
        wanted: usize,
        /// Number of bytes that remained.
        left: usize,
    },
    /// The magic number is wrong.
    #[error("bad magic number {got:#010x}; the peer is not using the ringkv protocol")]
    BadMagic {
        /// The number that was found.
        got: u32,
    },
    /// This build does not support the peer's protocol version.
    #[error(
        "the peer uses protocol version {got}, but this build supports versions {} to {}; {}",
        crate::limits::VERSION_MIN,
        crate::limits::VERSION,
        if *got < crate::limits::VERSION_MIN {
            "upgrade it; a cluster of that version needs a full stop"
        } else {
            "upgrade the older side"
        }
    )]
    UnsupportedVersion {
        /// The peer's version, or the highest one that it offers.
        got: u16,
    },
    /// A CRC-32C check failed.
    #[error("checksum mismatch in {what}: computed {got:#010x}, expected {expected:#010x}")]
    ChecksumMismatch {
        /// Name of the checksummed part.
        what: &'static str,
        /// The checksum stored in the input.
        expected: u32,
        /// The checksum computed from the input.
        got: u32,
    },
    /// A length or count exceeds its limit.
    #[error("limit exceeded for {what}: got {got}, maximum is {limit}")]
    LimitExceeded {
        /// Name of the field.
        what: &'static str,
        /// The value that was found.
        got: u64,
        /// The largest allowed value.
        limit: u64,
    },
    /// A field has an invalid value.
    #[error("invalid {what}: {got}")]
    InvalidValue {
        /// Name of the field.
        what: &'static str,
        /// The value that was found.
        got: u64,
    },
    /// A JSON body is malformed or has the wrong shape.
    #[error("invalid JSON message near byte {column}")]
    InvalidJson {
        /// The position of the error in its line, starting at 1.
        column: usize,
    },
}

impl WireError {
    /// Returns [`WireError::InvalidValue`] for the field `what`.
    pub fn invalid(what: &'static str, got: impl Into<u64>) -> WireError {
        WireError::InvalidValue { what, got: got.into() }
    }
}

/// Returns the variant of a `repr(u8)` enum that has the discriminant `code`, or the `bool` for 0 or 1.
///
/// # Errors
/// Fails with [`WireError::InvalidValue`] for the field `what` if there is none.
pub fn variant<T: TryFromBytes>(code: u8, what: &'static str) -> Result<T, WireError> {
    T::try_read_from_bytes(&[code]).map_err(|_| WireError::invalid(what, code))
}

/// Fails with [`WireError::InvalidValue`] unless `condition` holds.
#[inline]
pub(crate) fn ensure(condition: bool, what: &'static str, got: u64) -> Result<(), WireError> {
    if condition { Ok(()) } else { Err(WireError::InvalidValue { what, got }) }
}

/// Decodes `bytes` with `decode`, and fails if that leaves any bytes unread.
pub fn decode_exact<T>(bytes: Bytes, decode: impl FnOnce(&mut Reader) -> Result<T, WireError>) -> Result<T, WireError> {
    let mut r = Reader::new(bytes);
    let decoded = decode(&mut r)?;
    r.finish().map(|()| decoded)
}

/// Appends the JSON text of `message` to `out`.
pub(crate) fn encode_json(message: &impl serde::Serialize, out: &mut Vec<u8>) {
    serde_json::to_writer(out, message)
        .expect("messages have no maps with non-string keys, and a Vec accepts any write");
}

/// Decodes a JSON message, which must take up all of `bytes`.
pub(crate) fn decode_json<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    serde_json::from_slice(bytes).map_err(|error| WireError::InvalidJson { column: error.column() })
}

/// A bounds-checked cursor over a message. The slices that it returns share the message's memory.
///
/// Every read past the end of the input fails with [`WireError::Truncated`].
#[derive(Clone, Debug)]
pub struct Reader {
    bytes: Bytes,
    offset: usize,
}

impl Reader {
    /// Creates a reader at the start of `bytes`.
    pub fn new(bytes: Bytes) -> Reader {
        Reader { bytes, offset: 0 }
    }
    /// Returns the number of unread bytes.
    pub fn remaining(&self) -> usize {
        self.bytes.len() - self.offset
    }
    /// Consumes and borrows the next `n` bytes. Unlike [`Reader::take`], this does not update a reference count.
    fn read_slice(&mut self, n: usize) -> Result<&[u8], WireError> {
        let from = self.offset;
        let left = self.remaining();
        let bytes = self.bytes.get(from..from.saturating_add(n)).ok_or(WireError::Truncated { wanted: n, left })?;
        self.offset = from + n;
        Ok(bytes)
    }
    /// Returns the next `n` bytes without copying them.
    pub fn take(&mut self, n: usize) -> Result<Bytes, WireError> {
        let from = self.offset;
        self.read_slice(n)?;
        Ok(self.bytes.slice(from..from + n))
    }
    /// Skips the next `n` bytes.
    pub fn skip(&mut self, n: usize) -> Result<(), WireError> {
        self.read_slice(n).map(drop)
    }
    /// Returns all unread bytes.
    pub fn into_remaining(mut self) -> Bytes {
        // Unlike a split, `advance` does not update the reference count.
        self.bytes.advance(self.offset);
        self.bytes
    }
    /// Reads a fixed-size value by copying its bytes.
    pub fn layout<T: FromBytes + KnownLayout + Immutable>(&mut self) -> Result<T, WireError> {
        let bytes = self.read_slice(size_of::<T>())?;
        T::read_from_bytes(bytes).map_err(|_| WireError::Truncated { wanted: size_of::<T>(), left: 0 })
    }
    /// Reads `n` reserved bytes and fails unless all are zero. This lets a later version give them a meaning.
    pub fn expect_zeros(&mut self, n: usize) -> Result<(), WireError> {
        check_zeros(self.read_slice(n)?)
    }
    /// Reads a byte.
    pub fn u8(&mut self) -> Result<u8, WireError> {
        self.layout::<u8>()
    }
    /// Reads a little-endian `u16`.
    pub fn u16(&mut self) -> Result<u16, WireError> {
        self.layout().map(u16::from_le_bytes)
    }
    /// Reads a little-endian `u32`.
    pub fn u32(&mut self) -> Result<u32, WireError> {
        self.layout().map(u32::from_le_bytes)
    }
    /// Reads a little-endian `u64`.
    pub fn u64(&mut self) -> Result<u64, WireError> {
        self.layout().map(u64::from_le_bytes)
    }

    /// Reads one byte as a `bool` or as a variant of an enum. `what` names the field in the error.
    #[inline]
    pub fn variant<T: TryFromBytes>(&mut self, what: &'static str) -> Result<T, WireError> {
        variant(self.u8()?, what)
    }
    /// Reads a `u32` count of items that take at least `min_bytes` each. `what` names the count in errors.
    ///
    /// # Errors
    /// [`WireError::LimitExceeded`] if the remaining input is too short for the items. The count is therefore safe to
    /// use as an allocation size.
    pub fn count(&mut self, what: &'static str, min_bytes: usize) -> Result<usize, WireError> {
        let n = self.u32()? as usize;
        let capacity = self.remaining() / min_bytes.max(1);
        if n > capacity {
            return Err(WireError::LimitExceeded { what, got: n as u64, limit: capacity as u64 });
        }
        Ok(n)
    }
    /// Reads `count` items with `decode`. A short list gets no spare capacity, and a long one grows as its items prove
    /// to exist.
    ///
    /// # Errors
    /// The first error of `decode`.
    pub fn items<T>(
        &mut self,
        count: usize,
        mut decode: impl FnMut(&mut Reader) -> Result<T, WireError>,
    ) -> Result<Vec<T>, WireError> {
        let mut items = Vec::with_capacity(count.min(16));
        for _ in 0..count {
            items.push(decode(self)?);
        }
        Ok(items)
    }
    /// Ends decoding, and fails if unread bytes remain.
    pub fn finish(self) -> Result<(), WireError> {
        ensure(self.remaining() == 0, "number of trailing bytes", self.remaining() as u64)
    }
}

/// Fails unless all of the reserved `bytes` are zero.
#[inline]
pub(crate) fn check_zeros(bytes: &[u8]) -> Result<(), WireError> {
    match bytes.iter().find(|&&b| b != 0) {
        None => Ok(()),
        Some(&got) => Err(WireError::invalid("reserved byte", got)),
    }
}

/// A buffer to which encoded fields can be appended.
pub trait Put {
    /// Appends raw bytes.
    fn put(&mut self, bytes: &[u8]);
    /// Appends a byte.
    fn put_u8(&mut self, v: u8) {
        self.put(&[v]);
    }
    /// Appends a little-endian `u16`.
    fn put_u16(&mut self, v: u16) {
        self.put(&v.to_le_bytes());
    }
    /// Appends a little-endian `u32`.
    fn put_u32(&mut self, v: u32) {
        self.put(&v.to_le_bytes());
    }
    /// Appends a little-endian `u64`.
    fn put_u64(&mut self, v: u64) {
        self.put(&v.to_le_bytes());
    }
    /// Appends the bytes of a fixed-size value.
    fn put_layout<T: zerocopy::IntoBytes + Immutable>(&mut self, v: &T) {
        self.put(v.as_bytes());
    }
}

impl Put for Vec<u8> {
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}
