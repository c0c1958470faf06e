//! Zero-copy results of a multi-key read.

use crate::call::{CALL_BYTES_MAX, KEY_OVERHEAD_BYTES, ReadSource};
use crate::error::Error;
use bytes::Bytes;
use ringkv_wire::msg::client::value_at;
use ringkv_wire::value::Value;
use std::ops::{Deref, Range};
use std::time::Duration;

/// The results of a multi-key read: one per key, in input order.
///
/// Values stay in the buffers of the replies that carried them. [`MultiGetResults::get`] and [`MultiGetResults::iter`]
/// borrow them without copying. [`ValueRef::to_value`] and [`IntoIterator::into_iter`] produce owned [`Value`]s. An
/// owned value keeps its whole reply buffer alive, so copy values that you retain for long.
#[derive(Clone, Debug)]
pub struct MultiGetResults {
    locations: Vec<Location>,
    messages: Vec<(Bytes, ReadSource)>,
    errors: Vec<Error>,
    /// The call's size limit minus the size of the values so far, or `None` if the call has no limit.
    room_bytes: Option<i64>,
}

/// The location of one key's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Location {
    /// An index into `messages`, or [`FAILED`].
    message: u32,
    /// A byte offset into the message, or [`ABSENT`]. For [`FAILED`], an index into `errors`.
    offset: u32,
}

const FAILED: u32 = u32::MAX;
const ABSENT: u32 = u32::MAX - 1;

/// A value borrowed from [`MultiGetResults`]. Dereferences to `[u8]`.
#[derive(Clone, Copy, Debug)]
pub struct ValueRef<'a> {
    message: &'a Bytes,
    value: &'a [u8],
    version: u64,
    ttl: Option<Duration>,
}

impl<'a> ValueRef<'a> {
    /// Returns the value's bytes.
    pub fn value(self) -> &'a [u8] {
        self.value
    }

    /// Returns the version of the write that stored this value.
    pub fn version(self) -> u64 {
        self.version
    }

    /// Returns the time that was left until the key expires, or `None` if it does not expire.
    pub fn ttl(self) -> Option<Duration> {
        self.ttl
    }

    /// Returns an owned value that shares the reply buffer. No bytes are copied.
    pub fn to_value(self) -> Value {
        Value { value: self.message.slice_ref(self.value), version: self.version, ttl: self.ttl }
    }
}

impl Deref for ValueRef<'_> {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.value
    }
}

impl PartialEq for ValueRef<'_> {
    fn eq(&self, other: &ValueRef<'_>) -> bool {
        (self.value, self.version) == (other.value, other.version)
    }
}

impl Eq for ValueRef<'_> {}

/// Decodes the read result at `offset` in `message`. Returns `None` if that result has no value.
#[inline]
fn value_ref_at(message: &Bytes, offset: usize) -> Option<ValueRef<'_>> {
    value_at(message, offset).map(|(version, value, ttl)| ValueRef { message, value, version, ttl })
}

impl MultiGetResults {
    /// Creates slots for `keys` results. Every slot must be set before it is read.
    pub(crate) fn new(keys: usize) -> MultiGetResults {
        MultiGetResults {
            locations: vec![Location { message: FAILED, offset: 0 }; keys],
            messages: Vec::new(),
            errors: Vec::new(),
            room_bytes: None,
        }
    }

    /// Sets the size above which [`MultiGetResults::exceeds_limit`] is true.
    pub(crate) fn with_limit(self, max_bytes: Option<u32>) -> MultiGetResults {
        MultiGetResults { room_bytes: max_bytes.map(i64::from), ..self }
    }

    /// Returns whether the values so far exceed the call's size limit.
    pub(crate) fn exceeds_limit(&self) -> bool {
        self.room_bytes.is_some_and(i64::is_negative)
    }

    pub(crate) fn first_error(&self) -> Option<&Error> {
        self.errors.first()
    }

    /// Creates `keys` results that all hold `error`, but no more than the 8,388,608 that a call can have.
    pub fn failed(keys: usize, error: &Error) -> MultiGetResults {
        let keys = keys.min(CALL_BYTES_MAX / KEY_OVERHEAD_BYTES);
        MultiGetResults { errors: vec![error.clone()], ..MultiGetResults::new(keys) }
    }

    /// Returns the number of results, which equals the number of requested keys.
    pub fn len(&self) -> usize {
        self.locations.len()
    }

    /// Returns true if no keys were requested.
    pub fn is_empty(&self) -> bool {
        self.locations.is_empty()
    }

    /// Returns the result of the key at index `offset`, or `None` if the index is out of range.
    ///
    /// The result is `Ok(None)` if the key is absent.
    #[inline]
    pub fn get(&self, offset: usize) -> Option<Result<Option<ValueRef<'_>>, &Error>> {
        let Location { message, offset } = *self.locations.get(offset)?;
        match message {
            FAILED => self.errors.get(offset as usize).map(Err),
            _ if offset == ABSENT => Some(Ok(None)),
            _ => Some(Ok(value_ref_at(&self.messages.get(message as usize)?.0, offset as usize))),
        }
    }

    /// Returns the store that served the key at index `offset`, and the age that its result may have. An absent key
    /// has a source too. Returns `None` if the key has failed or the index is out of range.
    pub fn source(&self, offset: usize) -> Option<ReadSource> {
        self.messages.get(self.locations.get(offset)?.message as usize).map(|&(_, source)| source)
    }

    /// Iterates over the results in input order.
    pub fn iter(&self) -> Iter<'_> {
        Iter { results: self, range: 0..self.len() }
    }

    /// Records that the value of key number `key` is at `offset` in `message`. `None` means that the key is absent.
    #[inline]
    pub(crate) fn set_value(&mut self, key: u32, message: &Bytes, offset: Option<usize>, source: &ReadSource) {
        let Some(location) = self.locations.get_mut(key as usize) else { return };
        if let (Some(room_bytes), Some(offset)) = (&mut self.room_bytes, offset) {
            *room_bytes -= value_at(message, offset).map_or(0, |(_, value, _)| value.len() as i64);
        }
        // The results of one message are set consecutively, so only the last message can be the same one.
        if self.messages.last().is_none_or(|last| last.0.as_ptr() != message.as_ptr() || last.1 != *source) {
            self.messages.push((message.clone(), *source));
        }
        *location =
            Location { message: self.messages.len() as u32 - 1, offset: offset.map_or(ABSENT, |offset| offset as u32) };
    }

    /// Records that key number `key` failed.
    pub(crate) fn set_error(&mut self, key: u32, error: Error) {
        if let Some(location) = self.locations.get_mut(key as usize) {
            *location = Location { message: FAILED, offset: self.errors.len() as u32 };
            self.errors.push(error);
        }
    }
}

impl PartialEq for MultiGetResults {
    fn eq(&self, other: &MultiGetResults) -> bool {
        self.iter().eq(other)
    }
}

impl Eq for MultiGetResults {}

/// A borrowing iterator over [`MultiGetResults`].
#[derive(Clone, Debug)]
pub struct Iter<'a> {
    results: &'a MultiGetResults,
    range: Range<usize>,
}

impl<'a> Iterator for Iter<'a> {
    type Item = Result<Option<ValueRef<'a>>, &'a Error>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.results.get(self.range.next()?)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.range.size_hint()
    }
}

impl ExactSizeIterator for Iter<'_> {}

impl<'a> IntoIterator for &'a MultiGetResults {
    type Item = Result<Option<ValueRef<'a>>, &'a Error>;
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

/// Converts the results into owned values, which share the reply buffers.
impl IntoIterator for MultiGetResults {
    type Item = Result<Option<Value>, Error>;
    type IntoIter = std::vec::IntoIter<Result<Option<Value>, Error>>;

    fn into_iter(self) -> Self::IntoIter {
        let owned = |result: Result<Option<ValueRef<'_>>, &Error>| match result {
            Ok(found) => Ok(found.map(ValueRef::to_value)),
            Err(error) => Err(error.clone()),
        };
        self.iter().map(owned).collect::<Vec<_>>().into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::msg::client::put_found;

    #[test]
    fn results_are_returned_in_request_order() {
        let mut one = Vec::new();
        let mut other = Vec::new();
        put_found(7, b"first", None, &mut one);
        put_found(9, b"", None, &mut other);
        let one = Bytes::from(one);
        let other = Bytes::from(other);
        let mut results = MultiGetResults::new(4);
        let source = ReadSource { store: Default::default(), shard: Default::default(), index: 0, staleness: None };
        results.set_value(0, &other, None, &source);
        results.set_value(2, &one, Some(0), &source);
        results.set_error(3, Error::KeySize { bytes: 0 });
        results.set_value(1, &other, Some(0), &source);
        let actual: Vec<_> =
            results.iter().map(|result| result.map(|found| found.map(|f| (f.version, f.value)))).collect();
        let first = Some((7, &b"first"[..]));
        let empty = Some((9, &b""[..]));
        assert_eq!(actual, [Ok(None), Ok(empty), Ok(first), Err(&Error::KeySize { bytes: 0 })]);
        assert!(results.get(4).is_none() && results.messages.len() == 3);
        assert_eq!([0, 2, 3, 4].map(|at| results.source(at)), [Some(source), Some(source), None, None]);
        let mut same = results.clone();
        same.messages[1].0 = [&one[..], b"and more"].concat().into();
        assert_eq!(same, results, "equality must ignore the rest of the message");
        same.set_value(1, &other, None, &source);
        assert_ne!(same, results);
        let owned: Vec<_> = results.into_iter().collect();
        assert_eq!(owned[2], Ok(Some(Value { value: Bytes::from("first"), version: 7, ttl: None })));
        assert_eq!(owned[3], Err(Error::KeySize { bytes: 0 }));
    }
}
