//! What came of a read of many keys.

use crate::call::Value;
use crate::error::Error;
use bytes::Bytes;
use ringkv_wire::msg::client::value_at;
use std::ops::{Deref, Range};

/// The results of a read of many keys, in the order asked. Values stay where they came in, in the messages of the stores, and to look at
/// them copies nothing. [`Found::to_value`] takes one out, and iterating over the answers themselves all of them; these share the memory
/// of the messages too: copy them to keep few of them for long.
#[derive(Clone, Debug)]
pub struct MultiGetResults {
    locations: Vec<Location>,
    messages: Vec<Bytes>,
    errors: Vec<Error>,
}

/// Where a key's result stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Location {
    /// Which message, or [`ABSENT`] or [`FAILED`].
    message: u32,
    /// Place in the message, or in the list of errors.
    offset: u32,
}

const FAILED: u32 = u32::MAX;
const ABSENT: u32 = u32::MAX - 1;

/// A value that a read found, where it came in.
#[derive(Clone, Copy, Debug)]
pub struct ValueRef<'a> {
    message: &'a Bytes,
    value: &'a [u8],
    version: u64,
}

impl<'a> ValueRef<'a> {
    /// Its bytes.
    pub fn value(self) -> &'a [u8] {
        self.value
    }

    /// The index, in the log of the key's shard, of the write that made it.
    pub fn version(self) -> u64 {
        self.version
    }

    /// The value by itself. It shares the memory of the message it came in.
    pub fn to_value(self) -> Value {
        Value { value: self.message.slice_ref(self.value), version: self.version }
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

/// The value at a place of a message, if one was found.
#[inline]
pub(crate) fn value_ref_at(message: &Bytes, offset: usize) -> Option<ValueRef<'_>> {
    value_at(message, offset).map(|(version, value)| ValueRef { message, value, version })
}

impl MultiGetResults {
    /// Room for the results of so many keys: each is to be put in before anybody asks for it.
    pub(crate) fn new(keys: usize) -> MultiGetResults {
        MultiGetResults {
            locations: vec![Location { message: FAILED, offset: 0 }; keys],
            messages: Vec::new(),
            errors: Vec::new(),
        }
    }

    /// That many keys failed alike.
    pub fn failed(keys: usize, error: &Error) -> MultiGetResults {
        MultiGetResults { errors: vec![error.clone()], ..MultiGetResults::new(keys) }
    }

    /// How many.
    pub fn len(&self) -> usize {
        self.locations.len()
    }

    /// Whether no key was asked for.
    pub fn is_empty(&self) -> bool {
        self.locations.is_empty()
    }

    /// The result of the key at this place; none behind the last.
    #[inline]
    pub fn get(&self, offset: usize) -> Option<Result<Option<ValueRef<'_>>, &Error>> {
        let Location { message, offset } = *self.locations.get(offset)?;
        match message {
            ABSENT => Some(Ok(None)),
            FAILED => self.errors.get(offset as usize).map(Err),
            _ => Some(Ok(value_ref_at(self.messages.get(message as usize)?, offset as usize))),
        }
    }

    /// Each result, in the order asked.
    pub fn iter(&self) -> Iter<'_> {
        Iter { results: self, range: 0..self.len() }
    }

    /// A store has answered: the value of key number `key` stands there in its message, or there is none.
    #[inline]
    pub(crate) fn set_value(&mut self, key: u32, message: &Bytes, offset: Option<usize>) {
        let Some(location) = self.locations.get_mut(key as usize) else { return };
        let Some(offset) = offset else {
            *location = Location { message: ABSENT, offset: 0 };
            return;
        };
        // One message's results come one behind the other.
        if self.messages.last().is_none_or(|last| last.as_ptr() != message.as_ptr()) {
            self.messages.push(message.clone());
        }
        *location = Location { message: self.messages.len() as u32 - 1, offset: offset as u32 };
    }

    /// Key number `key` has failed.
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

/// Looks at the results of [`Answers`], one by one.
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

/// Takes the values out.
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
        let (mut one, mut other) = (Vec::new(), Vec::new());
        put_found(7, b"first", &mut one);
        put_found(9, b"", &mut other);
        let (one, other) = (Bytes::from(one), Bytes::from(other));
        let mut results = MultiGetResults::new(4);
        results.set_value(0, &other, None);
        results.set_value(2, &one, Some(0));
        results.set_error(3, Error::KeySize { bytes: 0 });
        results.set_value(1, &other, Some(0));
        let actual: Vec<_> =
            results.iter().map(|result| result.map(|found| found.map(|f| (f.version, f.value)))).collect();
        let (first, empty) = (Some((7, &b"first"[..])), Some((9, &b""[..])));
        assert_eq!(actual, [Ok(None), Ok(empty), Ok(first), Err(&Error::KeySize { bytes: 0 })]);
        assert!(results.get(4).is_none() && results.messages.len() == 2);
        let mut same = results.clone();
        same.messages[0] = [&one[..], b"and more"].concat().into();
        assert_eq!(same, results, "what else a message says is no matter");
        same.set_value(1, &other, None);
        assert_ne!(same, results);
        let owned: Vec<_> = results.into_iter().collect();
        assert_eq!(owned[2], Ok(Some(Value { value: Bytes::from("first"), version: 7 })));
        assert_eq!(owned[3], Err(Error::KeySize { bytes: 0 }));
    }
}
