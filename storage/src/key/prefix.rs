//! Fixed-size key prefixes (abbreviated keys), which decide most comparisons without dereferencing the keys.

use crate::key::TreeKey;
use ringkv_wire::ids::KeyspaceId;

/// Number of leading key bytes in a [`KeyPrefix`].
pub(crate) const KEY_PREFIX_BYTES: usize = size_of::<u128>();

/// A key's keyspace and first 16 bytes, padded with zeros.
///
/// Different prefixes are ordered like their keys. If the prefixes are equal, the full keys must be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyPrefix {
    keyspace: u32,
    bytes: u128,
}

impl KeyPrefix {
    /// Returns the prefix of a key.
    #[inline]
    pub(crate) fn of((KeyspaceId(keyspace), key): TreeKey<'_>) -> KeyPrefix {
        let bytes = match key.first_chunk() {
            Some(first) => u128::from_be_bytes(*first),
            None => {
                let number = key.iter().fold(0, |number, byte| number << 8 | u128::from(*byte));
                number.unbounded_shl(8 * (KEY_PREFIX_BYTES - key.len()) as u32)
            }
        };
        KeyPrefix { keyspace, bytes }
    }

    /// Appends the first `bytes` bytes of `part` to this prefix, which must have been built from a key of length
    /// `shared`.
    #[inline]
    pub(crate) fn with_suffix(self, shared: usize, part: &[u8; KEY_PREFIX_BYTES], bytes: usize) -> KeyPrefix {
        let bits = |bytes: usize| 8 * bytes.min(KEY_PREFIX_BYTES) as u32;
        let part = u128::from_be_bytes(*part) & !u128::MAX.unbounded_shr(bits(bytes));
        KeyPrefix { bytes: self.bytes | part.unbounded_shr(bits(shared)), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn key() -> impl Strategy<Value = (u32, Vec<u8>)> {
        let letter = prop_oneof![Just(0_u8), Just(b'a'), any::<u8>()];
        (0..3_u32, prop::collection::vec(letter, 0..20))
    }

    proptest! {
        #[test]
        fn prefix_order_agrees_with_key_order(a in key(), b in key()) {
            let [a, b] = [&a, &b].map(|(keyspace, key)| (KeyspaceId(*keyspace), key.as_slice()));
            let order = KeyPrefix::of(a).cmp(&KeyPrefix::of(b));
            prop_assert!(order.is_eq() || order == a.cmp(&b), "{:?} {:?}: {:?}", a, b, order);
            let differ = a.0 != b.0 || a.1.iter().zip(b.1).take(KEY_PREFIX_BYTES).any(|(a, b)| a != b);
            prop_assert!(!differ || order.is_ne(), "{:?} {:?}", a, b);
        }

        #[test]
        fn prefix_built_from_two_parts_equals_prefix_of_whole_key(key in key(), at in 0..20_usize, trailing in any::<[u8; KEY_PREFIX_BYTES]>()) {
            let (shared, part) = key.1.split_at(at.min(key.1.len()));
            let mut from = trailing;
            from.iter_mut().zip(part).for_each(|(to, byte)| *to = *byte);
            let keyspace = KeyspaceId(key.0);
            let prefix = KeyPrefix::of((keyspace, shared)).with_suffix(shared.len(), &from, part.len());
            prop_assert_eq!(prefix, KeyPrefix::of((keyspace, &key.1)));
        }
    }
}
