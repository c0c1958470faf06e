//! Packed storage for the keys of a read.

use crate::call::get::ReadKey;
use bytes::Bytes;

/// Upper bound on the buffer space reserved from the length of the first key, which may be atypical.
const RESERVE_BYTES_MAX: usize = 64 << 10;

/// The keys of one read call. Multiple keys are concatenated in one buffer, to avoid an allocation per key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys(Repr);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Repr {
    One(ReadKey),
    Many {
        bytes: Vec<u8>,
        /// The start offset of each key, followed by the end offset of the last key.
        bounds: Vec<usize>,
    },
}

impl Keys {
    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        match &self.0 {
            Repr::One(_) => 1,
            Repr::Many { bounds, .. } => bounds.len() - 1,
        }
    }

    /// Returns true if there are no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the total length of all keys in bytes.
    pub fn bytes(&self) -> usize {
        match &self.0 {
            Repr::One(key) => key.len(),
            Repr::Many { bytes, .. } => bytes.len(),
        }
    }

    /// Returns the key at index `at`, or `None` if the index is out of range.
    #[inline]
    pub fn get(&self, at: usize) -> Option<&[u8]> {
        match &self.0 {
            Repr::One(key) => (at == 0).then_some(key),
            Repr::Many { bytes, bounds } => match bounds.get(at..)? {
                [from, to, ..] => bytes.get(*from..*to),
                _ => None,
            },
        }
    }

    /// Iterates over the keys in order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).filter_map(|at| self.get(at))
    }
}

impl From<Bytes> for Keys {
    fn from(key: Bytes) -> Keys {
        Keys(Repr::One(key.into()))
    }
}

impl From<ReadKey> for Keys {
    #[inline]
    fn from(key: ReadKey) -> Keys {
        Keys(Repr::One(key))
    }
}

impl<K: AsRef<[u8]>> FromIterator<K> for Keys {
    fn from_iter<I: IntoIterator<Item = K>>(keys: I) -> Keys {
        let keys = keys.into_iter();
        let count = keys.size_hint().0;
        let mut bounds = Vec::with_capacity(count.saturating_add(1));
        let mut bytes = Vec::new();
        bounds.push(0);
        for key in keys {
            let key = key.as_ref();
            if bytes.capacity() == 0 {
                // The keys of a call usually have similar lengths.
                bytes.reserve(count.saturating_mul(key.len()).min(RESERVE_BYTES_MAX));
            }
            bytes.extend_from_slice(key);
            bounds.push(bytes.len());
        }
        Keys(Repr::Many { bytes, bounds })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_keep_their_order_and_bounds() {
        let given = ["b", "", "long one", "a"];
        let keys: Keys = given.iter().collect();
        assert_eq!((keys.len(), keys.bytes()), (4, 10));
        assert!(keys.iter().eq(given.map(str::as_bytes)));
        assert_eq!((keys.get(3), keys.get(4), keys.get(usize::MAX)), (Some(&b"a"[..]), None, None));
        let one = Keys::from(Bytes::from("one"));
        assert_eq!((one.len(), one.get(0), one.get(1)), (1, Some(&b"one"[..]), None));
        let none = Keys::from_iter([""; 0]);
        assert!(none.is_empty() && none.get(0).is_none());
    }
}
