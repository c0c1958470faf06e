//! Generates and verifies values.
//!
//! A key's value is a slice of one shared buffer, at an offset derived from the key number. A value therefore needs no
//! allocation, and a read can detect the value of another key. When a history is recorded, each write instead gets a
//! unique tagged value.

use bytes::Bytes;
use ringkv_wire::splitmix::mix;

use crate::workload::keys::Key;

/// Number of possible start offsets in the default buffer.
const OFFSETS: usize = 64 << 10;
/// Number of leading bytes that are compared to verify a value.
const COMPARED_BYTES: usize = 16;

/// The value generator of a run.
pub struct Values {
    buffer: Bytes,
    offset_mask: usize,
    value_bytes: usize,
}

impl Values {
    /// Creates a generator of `value_bytes`-byte values. The buffer is the same in every run. It holds only letters,
    /// because a space marks the end of a tag.
    pub fn new(value_bytes: usize) -> Values {
        Values::with_buffer(value_bytes, OFFSETS, |_, byte| b'a' + byte % 26)
    }

    /// Like [`Values::new`], for values that compress to about half.
    pub fn compressible(value_bytes: usize) -> Values {
        Values::with_buffer(value_bytes, OFFSETS, |at, byte| if at % 32 < 12 { b'a' + byte % 26 } else { b'-' })
    }

    /// Creates a generator whose buffer has `offsets` start offsets, rounded up to a power of 2. `shape` turns a
    /// position and a pseudorandom byte into a byte of the buffer, and so decides how well the values compress.
    pub fn with_buffer(value_bytes: usize, offsets: usize, shape: fn(usize, u8) -> u8) -> Values {
        let offsets = offsets.next_power_of_two();
        let random = (0..).flat_map(|n| mix(n).to_le_bytes()).take(offsets + value_bytes.max(COMPARED_BYTES));
        let buffer = random.enumerate().map(|(at, byte)| shape(at, byte)).collect();
        Values { buffer, offset_mask: offsets - 1, value_bytes }
    }

    fn offset(&self, number: u64) -> usize {
        mix(number) as usize & self.offset_mask
    }

    /// Returns the same bytes as [`Values::for_key`], without the cost of a reference count.
    pub fn borrowed(&self, number: u64) -> &[u8] {
        &self.buffer[self.offset(number)..][..self.value_bytes]
    }

    /// Returns the value for key `number`.
    pub fn for_key(&self, number: u64) -> Bytes {
        let offset = self.offset(number);
        self.buffer.slice(offset..offset + self.value_bytes)
    }

    /// Returns whether `value` was generated for this key, either by [`Values::for_key`] with any value size or by
    /// [`Values::tagged`].
    pub fn matches_key(&self, value: &[u8], number: u64, key: impl FnOnce() -> Key) -> bool {
        let offset = self.offset(number);
        // Fast path: a fixed-size comparison needs no call to `memcmp`.
        let expected = self.buffer.get(offset..).and_then(|rest| rest.first_chunk::<COMPARED_BYTES>());
        if expected.is_some() && expected == value.first_chunk() {
            return true;
        }
        let compared = value.len().min(COMPARED_BYTES);
        if self.buffer.get(offset..offset + compared) == value.get(..compared) {
            return true;
        }
        let key = key();
        let tag = value.iter().position(|byte| *byte == b' ');
        let Some((head, rest)) = tag.and_then(|tag| value.split_at_checked(tag + 1 + key.len())) else { return false };
        head.ends_with(&key) && self.filler(head).starts_with(rest)
    }

    /// Returns the filler that follows `head` (a tag and a key). The filler depends on `head`, so a value mixed from
    /// two writes fails verification.
    fn filler(&self, head: &[u8]) -> &[u8] {
        let number = head.iter().fold(0, |all, byte| mix(all ^ u64::from(*byte)));
        self.buffer.get(self.offset(number)..).unwrap_or_default()
    }

    /// Returns a value made of `tag`, a space, `key` and filler. The value is unique if the tag is.
    pub fn tagged(&self, tag: &str, key: &[u8]) -> Bytes {
        let mut value = Vec::with_capacity(self.value_bytes.max(tag.len() + 1 + key.len()));
        value.extend_from_slice(tag.as_bytes());
        value.push(b' ');
        value.extend_from_slice(key);
        let left = self.value_bytes.saturating_sub(value.len());
        value.extend_from_slice(self.filler(&value).get(..left).unwrap_or_default());
        Bytes::from(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::keys::KeyFormatter;

    #[test]
    fn value_matches_only_its_own_key() {
        let values = Values::new(100);
        let longer = Values::new(1_000);
        let key = |number: u64| KeyFormatter::new("k").key(number);
        for number in 0..1_000 {
            assert_eq!(values.for_key(number).len(), 100);
            assert!(longer.matches_key(&values.for_key(number), number, || key(number)));
            assert!(!values.matches_key(&values.for_key(number), number + 1, || key(number + 1)));
            let tagged = values.tagged("3r1", &key(number));
            assert!(values.matches_key(&tagged, number, || key(number)));
            assert!(!values.matches_key(&tagged, number + 10_000, || key(number + 10_000)));
            let mixed = [&tagged[..60], &values.tagged("3r2", &key(number))[60..]].concat();
            assert!(
                !values.matches_key(&mixed, number, || key(number)),
                "a value that ends with bytes of another write must not match"
            );
        }
    }

    #[test]
    fn short_values_keep_their_tag() {
        assert_eq!(Values::new(0).tagged("1l1", b"key").as_ref(), b"1l1 key");
        assert_eq!(Values::new(0).for_key(3).len(), 0);
        assert!(Values::new(0).matches_key(b"", 3, || [0; 16]));
    }
}
