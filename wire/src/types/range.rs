//! Ranges of keys, for scans and watches.

use crate::codec::{Put, Reader, WireError, ensure};
use crate::entry::check_limit;
use crate::limits::KEY_BYTES_MAX;
use crate::ring::hash::Routing;
use bytes::Bytes;

/// Maximum length of a bound, in bytes. The bound that follows a key is one byte longer than the key.
const BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 1;

/// A range of keys within one keyspace. Keys sort bytewise.
///
/// ```
/// # use ringkv_wire::range::KeyRange;
/// assert!(KeyRange::prefix("user/").contains(b"user/42"));
/// assert!(!KeyRange::new("a", "c").contains(b"c"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// The inclusive lower bound. The empty bound is below all keys.
    pub start: Bytes,
    /// The exclusive upper bound, or `None` if there is none.
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// Returns the range of all keys.
    pub fn all() -> KeyRange {
        KeyRange::default()
    }

    /// Returns the keys from `start`, inclusive, to `end`, exclusive.
    pub fn new(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> KeyRange {
        KeyRange { start: bound(start.as_ref()), end: Some(bound(end.as_ref())) }
    }

    /// Returns the keys from `start` on, inclusive.
    pub fn starting_at(start: impl AsRef<[u8]>) -> KeyRange {
        KeyRange { start: bound(start.as_ref()), end: None }
    }

    /// Returns the range that contains only `key`.
    pub fn key(key: impl AsRef<[u8]>) -> KeyRange {
        KeyRange::new(key.as_ref(), [key.as_ref(), &[0]].concat())
    }

    /// Returns the keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> KeyRange {
        let start = bound(prefix.as_ref());
        KeyRange { end: after_prefix(&start).map(Bytes::from), start }
    }

    /// Returns whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && self.end.as_ref().is_none_or(|end| key < &end[..])
    }

    /// Returns whether the end is below the start. Equal bounds give an empty range, which is valid.
    pub fn is_inverted(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end < self.start)
    }

    /// Returns the only key in the range, if the range has the shape of [`KeyRange::key`].
    fn single_key(&self) -> Option<&[u8]> {
        (self.end.as_ref()?.strip_suffix(&[0])? == self.start).then_some(&self.start)
    }

    /// Appends the range to `out`: the start as a u32 length and bytes, a flag, and the end in the same form if any.
    #[doc(hidden)]
    pub fn encode(&self, out: &mut Vec<u8>) {
        let put = |bound: &Bytes, out: &mut Vec<u8>| {
            let bound = &bound[..bound.len().min(BOUND_BYTES_MAX)];
            out.put_u32(bound.len() as u32);
            out.put(bound);
        };
        put(&self.start, out);
        out.put_u8(u8::from(self.end.is_some()));
        self.end.iter().for_each(|end| put(end, out));
    }

    /// Decodes a range.
    ///
    /// # Errors
    /// Fails on truncated input, a bound above 65,536 bytes, or an inverted range.
    #[doc(hidden)]
    pub fn decode(r: &mut Reader) -> Result<KeyRange, WireError> {
        let take = |r: &mut Reader| {
            let bytes = r.u32()? as usize;
            check_limit("range bound bytes", bytes, BOUND_BYTES_MAX)?;
            r.take(bytes)
        };
        let start = take(r)?;
        let has_end: bool = r.variant("range end flag")?;
        let end = has_end.then(|| take(r)).transpose()?;
        let range = KeyRange { start, end };
        ensure(!range.is_inverted(), "range order", 0)?;
        Ok(range)
    }
}

/// Copies a bound. No key can tell a longer bound from its first 65,536 bytes, so the rest is dropped.
fn bound(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&bytes[..bytes.len().min(BOUND_BYTES_MAX)])
}

/// Returns the smallest bound above all keys that start with `prefix`, or `None` if all its bytes are 0xff.
fn after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|&byte| byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

impl Routing {
    /// Returns the routing key that all keys in `range` share, if they do. Such a range lies in one shard.
    pub fn fixed_part<'r>(&self, range: &'r KeyRange) -> Option<&'r [u8]> {
        if let Some(key) = range.single_key() {
            return Some(self.routing_key(key));
        }
        let start = &range.start[..];
        let part = self.routing_key(&range.start);
        // Only a delimiter or a closed tag makes the routing key shorter than the key.
        if part.len() == start.len() {
            return None;
        }
        let offset = if *self == Routing::HashTag { start.iter().position(|&byte| byte == b'{')? + 1 } else { 0 };
        let prefix = &start[..=offset + part.len()];
        let stays_in_prefix = match after_prefix(prefix) {
            Some(limit) => range.end.as_ref().is_some_and(|end| *end <= limit),
            None => true,
        };
        stays_in_prefix.then_some(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_range_ends_after_the_last_key_with_the_prefix() {
        assert_eq!(KeyRange::prefix(b"a\xff"), KeyRange::new(b"a\xff", "b"));
        assert_eq!(KeyRange::prefix(b"\xff"), KeyRange::starting_at(b"\xff"));
        assert_eq!(KeyRange::prefix(""), KeyRange::all());
    }

    #[test]
    fn routing_key_is_fixed_only_by_a_complete_tag_or_prefix() {
        let cases = [
            (Routing::HashTag, KeyRange::prefix("x{u1}"), Some("u1")),
            (Routing::HashTag, KeyRange::new("{u1}a", "{u1}k"), Some("u1")),
            (Routing::HashTag, KeyRange::new("{u1}a", "{u2}"), None),
            (Routing::HashTag, KeyRange::starting_at("{u1}a"), None),
            (Routing::HashTag, KeyRange::prefix("{u1"), None),
            (Routing::HashTag, KeyRange::prefix("{}"), None),
            (Routing::Prefix(b'/'), KeyRange::prefix("u1/"), Some("u1")),
            (Routing::Prefix(b'/'), KeyRange::prefix("/"), Some("")),
            (Routing::Prefix(b'/'), KeyRange::prefix("u1"), None),
            (Routing::Whole, KeyRange::prefix("k"), None),
            (Routing::Whole, KeyRange::key("k"), Some("k")),
        ];
        for (routing, range, part) in cases {
            assert_eq!(routing.fixed_part(&range), part.map(str::as_bytes), "{routing:?} {range:?}");
            let mut encoded = Vec::new();
            range.encode(&mut encoded);
            assert_eq!(KeyRange::decode(&mut Reader::new(encoded.into())), Ok(range));
        }
    }
}
