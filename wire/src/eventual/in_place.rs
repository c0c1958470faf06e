//! Reads gets and objects in their encoded form, without an allocation or a reference count per key.
//!
//! The functions cover the common cases, and leave all others and all errors to the full decoders.

use super::object::{Object, ObjectKey, PREFIX_BYTES, WITH_ATTEMPTS, WITH_EXPIRIES};
use super::request::{KIND_GET, RESULT_ABSENT, RESULT_FOUND, Reply, Request};
use super::{Resolve, varint};
use crate::codec::{Reader, WireError};
use crate::ids::KeyspaceId;
use crate::limits::{EVENTUAL_KEY_BYTES_MAX, OPERATIONS_MAX, VALUE_BYTES_MAX};
use bytes::{Buf, Bytes};
use std::num::NonZeroU64;
use std::ops::Range;

/// Splits the body of a get into the request without keys, and the input of [`ObjectKeys::decode`]. Returns `None` for
/// any other body.
pub fn split_get(body: &Bytes) -> Option<(Request, &[u8])> {
    let mut r = Reader::new(body.clone());
    let (request, kind) = Request::decode_settings(&mut r).ok()?;
    (kind == KIND_GET).then(|| (request, &body[body.len() - r.remaining()..]))
}

/// Splits the body of a reply into the reply without results, and the last write of each key. Returns `None` unless
/// each key is absent or has a plain last-writer-wins value.
pub fn split_last_writes(body: &Bytes) -> Option<(Reply, Vec<LastWrite<&[u8]>>)> {
    let mut r = Reader::new(body.clone());
    let (reply, count) = Reply::decode_head(&mut r).ok()?;
    let mut rest = &body[body.len() - r.remaining()..];
    let mut writes = Vec::with_capacity(count);
    for _ in 0..count {
        writes.push(match *rest.split_off_first()? {
            RESULT_ABSENT => LastWrite::default(),
            RESULT_FOUND => {
                let length = take_length(&mut rest, VALUE_BYTES_MAX)?;
                let object = rest.split_off(..length)?;
                let SoleValue { timestamp, range, expiry_ms } = SoleValue::find(object)?;
                LastWrite { timestamp, value: Some(&object[range]), expiry_ms }
            }
            _ => return None,
        });
    }
    rest.is_empty().then_some((reply, writes))
}

/// The [`ObjectKey`]s of one get, in a buffer that the next get reuses.
#[derive(Debug, Default)]
pub struct ObjectKeys {
    bytes: Vec<u8>,
    ranges: Vec<Range<usize>>,
}

impl ObjectKeys {
    /// Replaces the keys by those in `encoded`. Returns `None` if [`Request::decode`] would reject them.
    pub fn decode(&mut self, keyspace: KeyspaceId, mut encoded: &[u8]) -> Option<&ObjectKeys> {
        self.bytes.clear();
        self.ranges.clear();
        for _ in 0..take_length(&mut encoded, OPERATIONS_MAX)? {
            let length = take_length(&mut encoded, EVENTUAL_KEY_BYTES_MAX)?;
            let key = encoded.split_off(..length)?;
            let start = self.bytes.len();
            self.bytes.extend_from_slice(&ObjectKey::prefix(keyspace, key));
            self.bytes.extend_from_slice(key);
            self.ranges.push(start..self.bytes.len());
        }
        encoded.is_empty().then_some(self)
    }

    /// Iterates over the keys as a replica's tree has them.
    #[inline]
    pub fn tree_keys(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.ranges.iter().map(|range| &self.bytes[range.clone()])
    }

    /// Iterates over the keys as the client gave them.
    #[inline]
    pub fn client_keys(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.tree_keys().map(|key| &key[PREFIX_BYTES..])
    }
}

/// The [winner](Object::winner) of an object. The fields are those of an [`Item`](super::object::Item).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LastWrite<V = Bytes> {
    /// The hybrid logical clock of the write, or 0 if the object has no item.
    pub timestamp: u64,
    /// The value, or `None` if the key is deleted.
    pub value: Option<V>,
    /// The time from which the value counts as a deletion, in Unix ms.
    pub expiry_ms: Option<NonZeroU64>,
}

impl LastWrite {
    /// Returns the winner of `object`.
    pub fn of(object: &Object) -> LastWrite {
        let Some(item) = object.winner() else { return LastWrite::default() };
        LastWrite { timestamp: item.timestamp, value: item.value.clone(), expiry_ms: item.expiry_ms }
    }

    /// Returns the same write with a borrowed value.
    pub fn borrowed(&self) -> LastWrite<&[u8]> {
        LastWrite { timestamp: self.timestamp, value: self.value.as_deref(), expiry_ms: self.expiry_ms }
    }

    /// Decodes the winner of an encoded object. The value shares the memory of `object`.
    ///
    /// # Errors
    /// The same as [`Object::decode`].
    pub fn decode(mut object: Bytes) -> Result<LastWrite, WireError> {
        let Some(SoleValue { timestamp, range, expiry_ms }) = SoleValue::find(&object) else {
            return Object::decode(object).map(|object| LastWrite::of(&object));
        };
        object.truncate(range.end);
        object.advance(range.start);
        Ok(LastWrite { timestamp, value: Some(object), expiry_ms })
    }
}

/// Returns whether an encoded object has more than one item. The items are not validated.
pub fn has_siblings(mut object: &[u8]) -> bool {
    Head::take(&mut object).is_some_and(|head| head.items > 1)
}

/// The part of an encoded object before its items.
struct Head {
    flags: u8,
    resolve_code: u8,
    actors: u64,
    items: u64,
}

impl Head {
    #[inline(always)]
    fn take(rest: &mut &[u8]) -> Option<Head> {
        let flags = if *rest.first()? >= WITH_EXPIRIES { *rest.split_off_first()? } else { 0 };
        let resolve_code = *rest.split_off_first()?;
        let actors = varint::take(rest)?;
        let mut previous = None;
        for _ in 0..actors {
            let actor = Some(take_u64(rest)?);
            let counter = varint::take(rest)?;
            if actor <= previous || counter == 0 {
                return None;
            }
            previous = actor;
        }
        Some(Head { flags, resolve_code, actors, items: varint::take(rest)? })
    }
}

/// The only item of a valid last-writer-wins object without markers. It has a value, and its actor's newest dot.
struct SoleValue {
    timestamp: u64,
    /// The place of the value in the encoded object.
    range: Range<usize>,
    expiry_ms: Option<NonZeroU64>,
}

impl SoleValue {
    #[inline(always)]
    fn find(object: &[u8]) -> Option<SoleValue> {
        let rest = &mut &object[..];
        let Head { flags, resolve_code, actors, items } = Head::take(rest)?;
        if resolve_code != Resolve::Lww as u8 || items != 1 || flags & !(WITH_ATTEMPTS | WITH_EXPIRIES) != 0 {
            return None;
        }
        let actor_position = varint::take(rest)?;
        let age = varint::take(rest)?;
        let timestamp = take_u64(rest)?;
        let length = take_length(rest, VALUE_BYTES_MAX)? - 1;
        let start = object.len() - rest.len();
        rest.split_off(..length)?;
        let expiry_ms = if flags & WITH_EXPIRIES != 0 { Some(NonZeroU64::new(varint::take(rest)?)?) } else { None };
        if flags & WITH_ATTEMPTS != 0 {
            take_u64(rest).filter(|&attempt| attempt != 0)?;
            varint::take(rest).filter(|&markers| markers == 0)?;
        }
        let is_valid = actor_position < actors && age == 0 && rest.is_empty() && object.len() <= VALUE_BYTES_MAX;
        is_valid.then_some(SoleValue { timestamp, range: start..start + length, expiry_ms })
    }
}

/// Removes an integer from 1 to `max` from the start of `rest`.
#[inline]
fn take_length(rest: &mut &[u8], max: usize) -> Option<usize> {
    varint::take(rest).filter(|length| (1..=max as u64).contains(length)).map(|length| length as usize)
}

#[inline]
fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eventual::clock::{Actor, Dot};
    use crate::eventual::object::{Item, Marker};
    use crate::eventual::request::{OpResult, Operations};
    use crate::ids::ShardId;
    use crate::msg::client::{ReadBasis, RequestHeader, StatusHeader};
    use crate::status::Status;

    /// Returns `valid`, its prefixes, an extension, and copies with one changed byte.
    fn mutations(valid: &[u8]) -> Vec<Bytes> {
        let mut all = vec![valid.to_vec(), [valid, &[0]].concat()];
        for at in 0..valid.len() {
            all.push(valid[..at].to_vec());
            all.extend(
                [0, 1, 2, 0x41, 0x80, 0xc0, 0xff].map(|byte| [&valid[..at], &[byte], &valid[at + 1..]].concat()),
            );
        }
        all.into_iter().map(Bytes::from).collect()
    }

    #[test]
    fn objects_are_read_as_by_the_full_decoder() {
        let dots = [1, 2].map(|actor| Dot { actor: Actor(actor), counter: 100 * actor });
        let plain = Item { dot: dots[0], timestamp: 7, value: Some("milk".into()), attempt: 0, expiry_ms: None };
        let full = Item { dot: dots[1], attempt: 5, expiry_ms: NonZeroU64::new(9), ..plain.clone() };
        let deletion = Item { value: None, ..plain.clone() };
        let marker = Marker { attempt: 1, dot: dots[0] };
        for (items, markers, is_sole_value) in [
            (vec![plain.clone()], vec![], true),
            (vec![full.clone()], vec![], true),
            (vec![full.clone()], vec![marker], false),
            (vec![plain, full], vec![], false),
            (vec![deletion], vec![], false),
        ] {
            let clock = dots.into_iter().collect();
            let valid = Object { resolve: Resolve::Lww, clock, items: items.into(), markers }.to_bytes();
            assert_eq!(SoleValue::find(&valid).is_some(), is_sole_value);
            for bytes in mutations(&valid) {
                let object = Object::decode(bytes.clone());
                assert!(object.iter().all(|object| has_siblings(&bytes) == (object.items.len() > 1)));
                assert_eq!(LastWrite::decode(bytes), object.map(|object| LastWrite::of(&object)));
            }
        }
    }

    #[test]
    fn replies_are_read_as_by_the_full_decoder() {
        let dot = Dot { actor: Actor(1), counter: 200 };
        let mut object = Object::new(Resolve::Lww);
        object.clock.add(dot);
        object.items.push(Item { dot, timestamp: 7, value: Some("milk".into()), attempt: 5, expiry_ms: None });
        let header = StatusHeader {
            shard: ShardId(0),
            generation: Default::default(),
            status: Status::Ok,
            basis: ReadBasis::Lease,
            leader: None,
            epoch: 1,
            log_time_ms: 0,
            index: 5,
            store_us: 2_000,
        };
        let results = vec![OpResult::Found(object.to_bytes()), OpResult::Absent];
        let mut valid = Vec::new();
        Reply { header, copies: 1, quorum: 1, now_ms: 9, results, timestamp: None }.encode(&mut valid);
        assert!(split_last_writes(&valid.clone().into()).is_some());
        for body in mutations(&valid) {
            let Some((head, writes)) = split_last_writes(&body) else { continue };
            let mut reply = Reply::decode(body.clone()).unwrap();
            let expected = Vec::from_iter(reply.results.drain(..).map(|result| match result {
                OpResult::Found(object) => LastWrite::of(&Object::decode(object).unwrap()),
                OpResult::Absent => LastWrite::default(),
                other => panic!("{other:?} has no last write"),
            }));
            assert_eq!(writes, Vec::from_iter(expected.iter().map(LastWrite::borrowed)));
            assert_eq!(head, reply);
        }
    }

    #[test]
    fn gets_are_read_as_by_the_full_decoder() {
        let header =
            RequestHeader { shard: ShardId(1), generation: Default::default(), epoch: 1, deadline_ms: 1, attempt: 0 };
        let operations = Operations::Get(vec!["a".into(), "bob".into()]);
        let mut valid = Vec::new();
        Request { header, keyspace: KeyspaceId(2), quorum: Some(1), is_strict: false, operations, attempts: None }
            .encode(&mut valid);
        assert!(Request::decode(valid.clone().into()).is_ok());
        let mut buffer = ObjectKeys::default();
        for body in mutations(&valid) {
            let in_place = split_get(&body).and_then(|(request, encoded)| {
                let keys = buffer.decode(request.keyspace, encoded)?;
                for (key, tree_key) in keys.client_keys().zip(keys.tree_keys()) {
                    assert_eq!(ObjectKey::new(request.keyspace, key).as_bytes(), tree_key);
                }
                let operations = Operations::Get(keys.client_keys().map(Bytes::copy_from_slice).collect());
                Some(Request { operations, ..request })
            });
            assert_eq!(in_place, Request::decode(body).ok().filter(|it| matches!(it.operations, Operations::Get(_))));
        }
    }
}
