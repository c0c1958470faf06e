//! Copies the small byte strings of one batch into a shared allocation.

use bytes::{Bytes, BytesMut};

/// The size of a shared allocation at most, which a single byte string can keep alive.
const BUFFER_BYTES_MAX: usize = 16 << 10;

/// Creates byte strings that are dropped at about the same time.
#[derive(Debug)]
pub struct Packer {
    buffer: BytesMut,
    scratch: Vec<u8>,
    /// The number of byte strings that are still expected.
    left: usize,
}

impl Packer {
    /// A longer byte string gets its own allocation.
    pub const SHARED_BYTES_MAX: usize = 1024;

    /// Expects `count` byte strings of similar length. More or fewer are allowed.
    #[inline]
    pub fn new(count: usize) -> Packer {
        Packer { buffer: BytesMut::new(), scratch: Vec::new(), left: count }
    }

    /// Returns the concatenation of `parts`.
    #[inline]
    pub fn concat<const N: usize>(&mut self, parts: [&[u8]; N]) -> Bytes {
        let bytes = parts.iter().map(|part| part.len()).sum::<usize>();
        let left = self.left;
        self.left = left.saturating_sub(1);
        if bytes > self.buffer.capacity() {
            if left <= 1 || bytes > Packer::SHARED_BYTES_MAX {
                return parts.concat().into();
            }
            self.buffer = BytesMut::with_capacity((bytes + bytes / 16).saturating_mul(left).min(BUFFER_BYTES_MAX));
        }
        parts.iter().for_each(|part| self.buffer.extend_from_slice(part));
        self.buffer.split().freeze()
    }

    /// Returns the bytes that `encode` appends to an empty vector.
    pub fn encode(&mut self, encode: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        scratch.reserve(256);
        encode(&mut scratch);
        let bytes = self.concat([&scratch]);
        self.scratch = scratch;
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_byte_strings_share_an_allocation() {
        let mut packer = Packer::new(3);
        let parts = [&b"ab"[..], &[7; 2000], b"cd", b"unexpected"];
        let packed = parts.map(|part| packer.concat([part]));
        assert_eq!(packed, parts);
        assert_eq!(packed[0].as_ptr_range().end, packed[2].as_ptr());
        assert!(packed[1].is_unique());
    }
}
