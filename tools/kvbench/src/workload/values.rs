//! Generates and verifies values.
//!
//! A key's value is a slice of one shared buffer, at an offset derived from the key number. A value therefore needs no
//! allocation, and a read can detect the value of another key. When a history is recorded, each write instead gets a
//! unique tagged value.

use bytes::Bytes;

use crate::workload::distribution::splitmix64;
use crate::workload::keys::Key;

/// Number of possible start offsets in the buffer. Must be a power of 2.
const OFFSETS: usize = 64 << 10;
/// Number of leading bytes that are compared to verify a value.
const COMPARED_BYTES: usize = 16;

/// The value generator of a run.
pub struct Values {
    buffer: Bytes,
    value_bytes: usize,
}

impl Values {
    /// Creates a generator of `value_bytes`-byte values. The buffer is the same in every run. It holds only letters,
    /// because a space marks the end of a tag.
    pub fn new(value_bytes: usize) -> Values {
        let length = OFFSETS + value_bytes.max(COMPARED_BYTES);
        let letters = (0..length.div_ceil(8) as u64).flat_map(|n| splitmix64(n).to_le_bytes());
        let buffer: Vec<u8> = letters.take(length).map(|byte| b'a' + byte % 26).collect();
        Values { buffer: buffer.into(), value_bytes }
    }

    fn offset(number: u64) -> usize {
        splitmix64(number) as usize & (OFFSETS - 1)
    }

    /// Returns the value for key `number`.
    pub fn for_key(&self, number: u64) -> Bytes {
        let offset = Values::offset(number);
        self.buffer.slice(offset..offset + self.value_bytes)
    }

    /// Returns whether `value` was generated for this key, either by [`Values::for_key`] with any value size or by
    /// [`Values::tagged`].
    pub fn matches_key(&self, value: &[u8], number: u64, key: impl FnOnce() -> Key) -> bool {
        let offset = Values::offset(number);
        // Fast path: a fixed-size comparison needs no call to `memcmp`.
        let expected = self.buffer.get(offset..).and_then(|rest| rest.first_chunk::<COMPARED_BYTES>());
        if expected.is_some() && expected == value.first_chunk() {
            return true;
        }
        let compared = value.len().min(COMPARED_BYTES);
        if self.buffer.get(offset..offset + compared) == value.get(..compared) {
            return true;
        }
        let (key, tag) = (key(), value.iter().position(|byte| *byte == b' '));
        let Some((head, rest)) = tag.and_then(|tag| value.split_at_checked(tag + 1 + key.len())) else { return false };
        head.ends_with(&key) && self.filler(head).starts_with(rest)
    }

    /// Returns the filler that follows `head` (a tag and a key). The filler depends on `head`, so a value mixed from
    /// two writes fails verification.
    fn filler(&self, head: &[u8]) -> &[u8] {
        let number = head.iter().fold(0, |all, byte| splitmix64(all ^ u64::from(*byte)));
        self.buffer.get(Values::offset(number)..).unwrap_or_default()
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
        let (values, longer) = (Values::new(100), Values::new(1_000));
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
