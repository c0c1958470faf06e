//! Reading a stranger's bytes without trusting them, and writing ours.

use bytes::{Buf, Bytes};
use zerocopy::{FromBytes, Immutable, KnownLayout};

/// What is wrong with bytes that came from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The bytes end before the field does.
    #[error("cut short: {wanted} bytes wanted, {left} left")]
    Truncated {
        /// Bytes the field needs.
        wanted: usize,
        /// Bytes there were.
        left: usize,
    },
    /// A magic number is not ours.
    #[error("not ringkv's: magic {got:#010x}")]
    BadMagic {
        /// What stood there.
        got: u32,
    },
    /// A version this build does not speak.
    #[error("version {got} is not spoken here")]
    UnsupportedVersion {
        /// The version asked for.
        got: u16,
    },
    /// A checksum does not hold.
    #[error("{what}: checksum {got:#010x}, expected {expected:#010x}")]
    ChecksumMismatch {
        /// Which part.
        what: &'static str,
        /// The checksum it carries.
        expected: u32,
        /// The checksum of its bytes.
        got: u32,
    },
    /// A number is beyond its limit.
    #[error("{what} is {got}, the limit is {limit}")]
    LimitExceeded {
        /// Which number.
        what: &'static str,
        /// Its value.
        got: u64,
        /// Its limit.
        limit: u64,
    },
    /// A field has a value that means nothing.
    #[error("{what} has no meaning as {got}")]
    InvalidValue {
        /// Which field.
        what: &'static str,
        /// Its value.
        got: u64,
    },
}

/// A bounds-checked cursor. Slices it hands out share the memory of the message.
#[derive(Clone, Debug)]
pub struct Reader {
    bytes: Bytes,
    offset: usize,
}

impl Reader {
    /// Reads `bytes` from their start.
    pub fn new(bytes: Bytes) -> Reader {
        Reader { bytes, offset: 0 }
    }
    /// Bytes not yet read.
    pub fn remaining(&self) -> usize {
        self.bytes.len() - self.offset
    }
    /// Moves on by `n` bytes and borrows them: no count of shares is touched, unlike in [`Reader::take`].
    fn read_slice(&mut self, n: usize) -> Result<&[u8], WireError> {
        let (from, left) = (self.offset, self.remaining());
        let bytes = self.bytes.get(from..from.saturating_add(n)).ok_or(WireError::Truncated { wanted: n, left })?;
        self.offset = from + n;
        Ok(bytes)
    }
    /// The next `n` bytes, sharing the message's memory.
    pub fn take(&mut self, n: usize) -> Result<Bytes, WireError> {
        let from = self.offset;
        self.read_slice(n)?;
        Ok(self.bytes.slice(from..from + n))
    }
    /// Passes over the next `n` bytes.
    pub fn skip(&mut self, n: usize) -> Result<(), WireError> {
        self.read_slice(n).map(drop)
    }
    /// All that is left.
    pub fn into_remaining(mut self) -> Bytes {
        // Unlike a split this touches no count of shares.
        self.bytes.advance(self.offset);
        self.bytes
    }
    /// A fixed layout, copied out.
    pub fn layout<T: FromBytes + KnownLayout + Immutable>(&mut self) -> Result<T, WireError> {
        let bytes = self.read_slice(size_of::<T>())?;
        T::read_from_bytes(bytes).map_err(|_| WireError::Truncated { wanted: size_of::<T>(), left: 0 })
    }
    /// `n` reserved bytes: refused unless zero, so that a later version can give them a meaning.
    pub fn expect_zeros(&mut self, n: usize) -> Result<(), WireError> {
        crate::entry::check_zeros(self.read_slice(n)?)
    }
    /// One byte.
    pub fn u8(&mut self) -> Result<u8, WireError> {
        self.layout::<u8>()
    }
    /// A little-endian u16.
    pub fn u16(&mut self) -> Result<u16, WireError> {
        Ok(self.layout::<zerocopy::little_endian::U16>()?.get())
    }
    /// A little-endian u32.
    pub fn u32(&mut self) -> Result<u32, WireError> {
        Ok(self.layout::<zerocopy::little_endian::U32>()?.get())
    }
    /// A little-endian u64.
    pub fn u64(&mut self) -> Result<u64, WireError> {
        Ok(self.layout::<zerocopy::little_endian::U64>()?.get())
    }
    /// A count of things of at least `least_bytes` each: refused when the bytes left cannot hold them.
    pub fn count(&mut self, what: &'static str, min_bytes: usize) -> Result<usize, WireError> {
        let n = self.u32()? as usize;
        let capacity = self.remaining() / min_bytes.max(1);
        if n > capacity {
            return Err(WireError::LimitExceeded { what, got: n as u64, limit: capacity as u64 });
        }
        Ok(n)
    }
    /// Refuses bytes behind the end.
    pub fn finish(self) -> Result<(), WireError> {
        expect_end(self.remaining())
    }
}

/// Refuses bytes that are `left` behind the end.
pub(crate) fn expect_end(left: usize) -> Result<(), WireError> {
    if left == 0 { Ok(()) } else { Err(WireError::InvalidValue { what: "bytes behind the end", got: left as u64 }) }
}

/// Appends fields to a message.
pub trait Put {
    /// Appends raw bytes.
    fn put(&mut self, bytes: &[u8]);
    /// Appends a byte.
    fn put_u8(&mut self, v: u8) {
        self.put(&[v]);
    }
    /// Appends a little-endian u16.
    fn put_u16(&mut self, v: u16) {
        self.put(&v.to_le_bytes());
    }
    /// Appends a little-endian u32.
    fn put_u32(&mut self, v: u32) {
        self.put(&v.to_le_bytes());
    }
    /// Appends a little-endian u64.
    fn put_u64(&mut self, v: u64) {
        self.put(&v.to_le_bytes());
    }
    /// Appends a fixed layout.
    fn put_layout<T: zerocopy::IntoBytes + Immutable>(&mut self, v: &T) {
        self.put(v.as_bytes());
    }
}

impl Put for Vec<u8> {
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}
