//! The keys of a read.

use bytes::Bytes;

/// The first key's length says no more than this of the others'.
const RESERVE_BYTES_MAX: usize = 64 << 10;

/// Keys of one call. Many stand one behind the other, so that they cost no more allocations than a few.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys(Repr);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Repr {
    One(Bytes),
    Many {
        bytes: Vec<u8>,
        /// Where each begins, and where the last one ends.
        bounds: Vec<usize>,
    },
}

impl Keys {
    /// How many.
    pub fn len(&self) -> usize {
        match &self.0 {
            Repr::One(_) => 1,
            Repr::Many { bounds, .. } => bounds.len() - 1,
        }
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes of all of them.
    pub fn bytes(&self) -> usize {
        match &self.0 {
            Repr::One(key) => key.len(),
            Repr::Many { bytes, .. } => bytes.len(),
        }
    }

    /// The key at this place.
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

    /// Each, in order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).filter_map(|at| self.get(at))
    }
}

impl From<Bytes> for Keys {
    fn from(key: Bytes) -> Keys {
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
                // Mostly they are of one length.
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
