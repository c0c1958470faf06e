//! The values: what belongs to a key is a piece of one buffer, so that a value costs no allocation, and one that is found can be
//! told from another key's. Under a history each write has a value of its own instead.

use bytes::Bytes;

use crate::workload::distribution::splitmix64;
use crate::workload::keys::Key;

/// Places in the buffer at which a value may begin, a power of two.
const OFFSETS: usize = 64 << 10;
/// Bytes of a found value that are compared.
const COMPARED_BYTES: usize = 16;

/// The values of a run.
pub struct Values {
    buffer: Bytes,
    value_bytes: usize,
}

impl Values {
    /// Values of `value_bytes` each. The buffer is the same in every run: letters only, so never a space.
    pub fn new(value_bytes: usize) -> Values {
        let length = OFFSETS + value_bytes.max(COMPARED_BYTES);
        let letters = (0..length.div_ceil(8) as u64).flat_map(|n| splitmix64(n).to_le_bytes());
        let buffer: Vec<u8> = letters.take(length).map(|byte| b'a' + byte % 26).collect();
        Values { buffer: buffer.into(), value_bytes }
    }

    fn offset(number: u64) -> usize {
        splitmix64(number) as usize & (OFFSETS - 1)
    }

    /// What belongs to key number `number`.
    pub fn for_key(&self, number: u64) -> Bytes {
        let offset = Values::offset(number);
        self.buffer.slice(offset..offset + self.value_bytes)
    }

    /// Whether `found` belongs to the key: as [`Values::of`] makes it, at whatever length, or as [`Values::tagged`] does.
    pub fn matches_key(&self, value: &[u8], number: u64, key: impl FnOnce() -> Key) -> bool {
        let offset = Values::offset(number);
        // Nearly always: compared without a call.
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

    /// What follows on a tag and a name: other letters for each, so that no part of a value can pass for another's.
    fn filler(&self, head: &[u8]) -> &[u8] {
        let number = head.iter().fold(0, |all, byte| splitmix64(all ^ u64::from(*byte)));
        self.buffer.get(Values::offset(number)..).unwrap_or_default()
    }

    /// A value that nobody else writes: a tag, the key, filler.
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
            assert!(!values.matches_key(&mixed, number, || key(number)), "the end of another write");
        }
    }

    #[test]
    fn short_values_keep_their_tag() {
        assert_eq!(Values::new(0).tagged("1l1", b"key").as_ref(), b"1l1 key");
        assert_eq!(Values::new(0).for_key(3).len(), 0);
        assert!(Values::new(0).matches_key(b"", 3, || [0; 16]));
    }
}
