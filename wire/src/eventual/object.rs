//! Objects, which are the replicated state of a key, and the keys under which replicas store them (PROTOCOL.md §11.1).

use super::clock::{Dot, VersionVector};
use super::{Resolve, varint};
use crate::codec::{Put, Reader, WireError, ensure};
use crate::entry::check_limit;
use crate::ids::{KeyspaceId, Position};
use crate::limits::{EVENTUAL_KEY_BYTES_MAX, OBJECT_ITEMS_MAX, VALUE_BYTES_MAX};
use crate::packer::Packer;
use crate::ring::hash::{key_hash, position};
use bytes::Bytes;
use smallvec::SmallVec;
use std::num::NonZeroU64;
use std::time::Duration;

/// Size of the position and the keyspace at the start of an [`ObjectKey`], bytes.
pub(super) const PREFIX_BYTES: usize = 8;
/// The smallest encoded item: the position of its actor, its age and its length, bytes.
const ITEM_BYTES_MIN: usize = 3;
/// The flags in the optional byte before an object: it has attempt IDs and markers, or it has expiries.
pub(super) const WITH_ATTEMPTS: u8 = 0x80;
pub(super) const WITH_EXPIRIES: u8 = 0x40;

/// A key with its ring position and its keyspace in front, both big-endian. Keys thus sort by position.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectKey(Bytes);

impl ObjectKey {
    /// Hashes the whole of `key`, which has 1 to [`EVENTUAL_KEY_BYTES_MAX`] bytes.
    pub fn new(keyspace: KeyspaceId, key: &[u8]) -> ObjectKey {
        ObjectKey::new_in(keyspace, key, &mut Packer::new(1))
    }

    /// Like [`ObjectKey::new`], in an allocation that the keys of one request share.
    pub fn new_in(keyspace: KeyspaceId, key: &[u8], packer: &mut Packer) -> ObjectKey {
        ObjectKey(packer.concat([&ObjectKey::prefix(keyspace, key), key]))
    }

    #[inline]
    pub(super) fn prefix(keyspace: KeyspaceId, key: &[u8]) -> [u8; PREFIX_BYTES] {
        (u64::from(position(key_hash(keyspace, key)).0) << 32 | u64::from(keyspace.0)).to_be_bytes()
    }

    /// Wraps the result of [`ObjectKey::as_bytes`].
    ///
    /// # Errors
    /// Fails if the key is empty or too long.
    pub fn from_bytes(bytes: Bytes) -> Result<ObjectKey, WireError> {
        match bytes.len().checked_sub(PREFIX_BYTES) {
            Some(1..=EVENTUAL_KEY_BYTES_MAX) => Ok(ObjectKey(bytes)),
            _ => Err(WireError::invalid("object key of length", bytes.len() as u64)),
        }
    }

    /// Returns the key in a replica's tree.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    #[inline]
    fn word(&self, at: usize) -> u32 {
        u32::from_be_bytes([self.0[at], self.0[at + 1], self.0[at + 2], self.0[at + 3]])
    }

    /// Returns the position on the hash ring.
    #[inline]
    pub fn position(&self) -> Position {
        Position(self.word(0))
    }

    /// Returns the keyspace.
    #[inline]
    pub fn keyspace(&self) -> KeyspaceId {
        KeyspaceId(self.word(4))
    }

    /// Returns the key as the client gave it.
    pub fn key(&self) -> &[u8] {
        &self.0[PREFIX_BYTES..]
    }

    /// Returns the hash of this key with its `encoded` object, for Merkle leaves and for the comparison of a read.
    pub fn hash_with(&self, encoded: &[u8]) -> u64 {
        xxhash_rust::xxh3::xxh3_64_with_seed(encoded, xxhash_rust::xxh3::xxh3_64(&self.0))
    }
}

/// Returns the lowest [timestamp](Item::timestamp) of the Unix time `ms`.
#[inline]
pub fn timestamp_at(ms: u64) -> u64 {
    ms.saturating_mul(1 << 16)
}

/// Returns the Unix time of a [timestamp](Item::timestamp), in ms.
#[inline]
pub fn ms_of(timestamp: u64) -> u64 {
    timestamp >> 16
}

/// What is left of one write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Item {
    /// The write.
    pub dot: Dot,
    /// For [`Resolve::Lww`], the hybrid logical clock of the write: Unix ms times 65,536, plus a counter. Otherwise 0.
    pub timestamp: u64,
    /// A value, an element of a set, or the total of one actor's increments as a little-endian `i64`. `None` is the
    /// deletion marker of [`Resolve::Lww`].
    pub value: Option<Bytes>,
    /// The [ID](super::request::Attempt::id) with which the client can cancel the write, or 0.
    pub attempt: u64,
    /// The time from which a value of [`Resolve::Lww`] counts as a deletion, in Unix ms of the stores' steady clocks.
    pub expiry_ms: Option<NonZeroU64>,
}

/// The record that a client has cancelled an attempt whose reply it did not get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Marker {
    /// The ID of the attempt, which is not 0.
    pub attempt: u64,
    /// The write that has cancelled it.
    pub dot: Dot,
}

/// The state of one key: the writes that it reflects, and the items of those that no later write has replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The data type of the keyspace.
    pub resolve: Resolve,
    /// Covers every write that the object reflects, including deletes and the dots of all items.
    pub clock: VersionVector,
    /// The items, sorted by dot. Most objects have one, which then needs no allocation.
    pub items: SmallVec<Item, 1>,
    /// The recent cancellations, in ascending order.
    pub markers: Vec<Marker>,
}

impl Object {
    /// Returns the state of a key that was never written.
    pub fn new(resolve: Resolve) -> Object {
        Object { resolve, clock: VersionVector::EMPTY, items: SmallVec::new(), markers: Vec::new() }
    }

    /// Returns the siblings or the elements of a set: the distinct values, in ascending order.
    pub fn values(&self) -> Vec<Bytes> {
        let mut values: Vec<Bytes> = self.items.iter().filter_map(|item| item.value.clone()).collect();
        values.sort();
        values.dedup();
        values
    }

    /// Returns the values that a read of this object alone returns. That of a counter is its sum in decimal.
    pub fn resolved_values(&self) -> Vec<Bytes> {
        match self.resolve {
            Resolve::Siblings | Resolve::Set => self.values(),
            Resolve::Lww => Vec::from_iter(self.winner().and_then(|item| item.value.clone())),
            Resolve::Counter => vec![self.sum().to_string().into()],
        }
    }

    /// Returns the last writer's item: the one with the highest timestamp, and among those with the highest dot.
    #[inline]
    pub fn winner(&self) -> Option<&Item> {
        self.items.iter().max_by_key(|item| (item.timestamp, item.dot))
    }

    /// Returns the expiry of the last writer's item, in Unix ms.
    #[inline]
    pub fn expiry_ms(&self) -> Option<u64> {
        self.winner()?.expiry_ms.map(NonZeroU64::get)
    }

    /// Returns whether the key has a value at the steady time `now_ms`. An expired winner still hides the other items.
    #[inline]
    pub fn is_live(&self, now_ms: u64) -> bool {
        !self.is_tombstone() && self.expiry_ms().is_none_or(|expiry_ms| now_ms < expiry_ms)
    }

    /// Returns the TTL that is left at the steady time `now_ms`, or `None` if the key does not expire.
    #[inline]
    pub fn ttl(&self, now_ms: u64) -> Option<Duration> {
        self.expiry_ms().map(|expiry_ms| Duration::from_millis(expiry_ms.saturating_sub(now_ms)))
    }

    /// Returns the value of a counter. Concurrent increments can carry it beyond the range of an `i64`.
    pub fn sum(&self) -> i128 {
        self.items.iter().map(|item| i128::from(item.total())).sum()
    }

    /// Returns whether the key has no value, so that the object only records its deletion.
    #[inline]
    pub fn is_tombstone(&self) -> bool {
        self.winner().is_none_or(|item| item.value.is_none())
    }

    /// Returns whether a marker cancels `attempt`.
    #[inline]
    pub fn cancels(&self, attempt: u64) -> bool {
        self.markers.binary_search_by_key(&attempt, |marker| marker.attempt).is_ok()
    }

    fn flags(&self) -> u8 {
        let has_attempts = !self.markers.is_empty() || self.items.iter().any(|item| item.attempt != 0);
        let has_expiries = self.items.iter().any(|item| item.expiry_ms.is_some());
        u8::from(has_attempts) * WITH_ATTEMPTS + u8::from(has_expiries) * WITH_EXPIRIES
    }

    /// Appends the object to `out`. Equal objects give equal bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let flags = self.flags();
        if flags != 0 {
            out.put_u8(flags);
        }
        out.put_u8(self.resolve as u8);
        self.clock.encode(out);
        varint::put_list(&self.items, out, |item, out| {
            debug_assert!(self.clock.covers(item.dot), "the clock of an object covers its items");
            varint::put(self.clock.position(item.dot.actor).unwrap_or(0) as u64, out);
            varint::put(self.clock.get(item.dot.actor).saturating_sub(item.dot.counter), out);
            if self.resolve == Resolve::Lww {
                out.put_u64(item.timestamp);
            }
            varint::put(item.value.as_ref().map_or(0, |value| value.len() as u64 + 1), out);
            out.put(item.value.as_deref().unwrap_or_default());
        });
        if flags & WITH_EXPIRIES != 0 {
            self.items.iter().for_each(|item| varint::put(item.expiry_ms.map_or(0, NonZeroU64::get), out));
        }
        if flags & WITH_ATTEMPTS != 0 {
            self.items.iter().for_each(|item| out.put_u64(item.attempt));
            varint::put_list(&self.markers, out, |marker, out| {
                out.put_u64(marker.attempt);
                marker.dot.encode(out);
            });
        }
    }

    /// Returns the encoded object.
    pub fn to_bytes(&self) -> Bytes {
        let items: usize = self.items.iter().map(|item| 24 + item.value.as_ref().map_or(0, Bytes::len)).sum();
        let mut out = Vec::with_capacity(8 + 14 * self.clock.dots().len() + items);
        self.encode(&mut out);
        out.into()
    }

    /// Like [`Object::to_bytes`], in an allocation that several small objects share.
    pub fn to_bytes_in(&self, packer: &mut Packer) -> Bytes {
        match &self.items[..] {
            [item] if item.value.as_ref().is_none_or(|value| value.len() < Packer::SHARED_BYTES_MAX) => {
                packer.encode(|out| self.encode(out))
            }
            _ => self.to_bytes(),
        }
    }

    /// Decodes an object that takes up all of `bytes`. The values share the memory of `bytes`.
    ///
    /// # Errors
    /// Fails on truncated input, more than 16 MiB or [`OBJECT_ITEMS_MAX`] items, unsorted or uncovered items, or a
    /// value that does not fit the type.
    pub fn decode(bytes: Bytes) -> Result<Object, WireError> {
        let mut items_left = OBJECT_ITEMS_MAX;
        Object::decode_within(bytes, &mut items_left)
    }

    /// Decodes one object of a message, and subtracts its items from `items_left`. An item of 3 bytes takes 72 in
    /// memory, so the size of the message alone is too weak a bound.
    pub(super) fn decode_within(bytes: Bytes, items_left: &mut usize) -> Result<Object, WireError> {
        check_limit("object bytes", bytes.len(), VALUE_BYTES_MAX)?;
        let flags = bytes.first().copied().filter(|&byte| byte >= WITH_EXPIRIES).unwrap_or(0);
        let mut r = Reader::new(bytes);
        r.skip((flags != 0).into())?;
        let resolve = Resolve::decode(&mut r)?;
        let clock = VersionVector::decode(&mut r)?;
        let limit = (r.remaining() / ITEM_BYTES_MIN).min(*items_left);
        let count = varint::get_count(&mut r, ("items", limit))?;
        *items_left -= count;
        let mut items = SmallVec::<Item, 1>::with_capacity(count);
        for _ in 0..count {
            items.push(Item::decode(&mut r, resolve, &clock)?);
        }
        for item in items.iter_mut().filter(|_| flags & WITH_EXPIRIES != 0) {
            item.expiry_ms = NonZeroU64::new(varint::get(&mut r)?);
            if let Some(expiry_ms) = item.expiry_ms.filter(|_| resolve != Resolve::Lww || item.value.is_none()) {
                return Err(WireError::invalid("expiry of an item", expiry_ms.get()));
            }
        }
        let mut markers = Vec::new();
        if flags & WITH_ATTEMPTS != 0 {
            items.iter_mut().try_for_each(|item| r.u64().map(|id| item.attempt = id))?;
            let marker = |r: &mut Reader| Ok(Marker { attempt: r.u64()?, dot: Dot::decode(r)? });
            markers = varint::get_list(&mut r, ("markers", usize::MAX), marker)?;
        }
        r.finish()?;
        ensure(items.is_sorted_by(|a, b| a.dot < b.dot), "order of items", 0)?;
        let is_valid =
            markers.is_sorted_by(|a, b| a < b) && markers.iter().all(|it| it.attempt != 0 && clock.covers(it.dot));
        let object = Object { resolve, clock, items, markers };
        let is_canonical = object.flags() == flags && !object.items.iter().any(|it| object.cancels(it.attempt));
        ensure(is_valid && is_canonical, "markers", object.markers.len() as u64)?;
        Ok(object)
    }
}

impl Item {
    /// Returns the total in an item of a counter, or 0 for any other item.
    pub fn total(&self) -> i64 {
        self.value.as_deref().and_then(|bytes| bytes.try_into().ok()).map_or(0, i64::from_le_bytes)
    }

    fn decode(r: &mut Reader, resolve: Resolve, clock: &VersionVector) -> Result<Item, WireError> {
        let position = varint::get(r)?;
        let age = varint::get(r)?;
        let newest = clock.dots().get(position as usize).filter(|newest| age < newest.counter);
        let newest = newest.ok_or(WireError::invalid("dot of an item", position))?;
        let timestamp = if resolve == Resolve::Lww { r.u64()? } else { 0 };
        let length = varint::get(r)?.checked_sub(1);
        let is_valid = match resolve {
            Resolve::Lww => true,
            Resolve::Counter => length == Some(8),
            Resolve::Siblings | Resolve::Set => length.is_some(),
        };
        ensure(is_valid, "length of an item", length.unwrap_or(0))?;
        let value = length.map(|length| r.take(length as usize)).transpose()?;
        Ok(Item {
            dot: Dot { counter: newest.counter - age, ..*newest },
            timestamp,
            value,
            attempt: 0,
            expiry_ms: None,
        })
    }
}
