//! A client's requests to a replica of an eventual shard, and their replies (PROTOCOL.md §11.2).
//!
//! The replica that receives a request is its *coordinator*. A request is answered once, by a [`Reply`] or by a
//! [`Kind::Refused`](crate::frame::Kind::Refused) message.

mod reply;

pub use reply::{OpResult, Reply};
pub(super) use reply::{RESULT_ABSENT, RESULT_FOUND};

use super::context::Context;
use super::page::PageRequest;
use super::{Resolve, varint};
use crate::codec::{Put, Reader, WireError, ensure};
use crate::entry::check_limit;
use crate::ids::KeyspaceId;
use crate::limits::{CANCELS_MAX, EVENTUAL_KEY_BYTES_MAX, OBJECT_BYTES_MAX, OPERATIONS_MAX, TTL_MS_MAX};
use crate::msg::client::RequestHeader;
use bytes::Bytes;

/// The code of [`Operations::Get`].
pub(super) const KIND_GET: u8 = 1;

/// A change to one key. Values and elements have at most [`OBJECT_BYTES_MAX`] bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    /// For [`Resolve::Siblings`]: removes the values that the context covers, and adds the value if there is one.
    Replace(Option<Bytes>, Context),
    /// For [`Resolve::Lww`]: sets the value, or deletes the key.
    Assign(Option<Bytes>),
    /// For [`Resolve::Lww`]: sets the value, with a TTL of 1 to [`TTL_MS_MAX`] ms.
    AssignWithTtl(Bytes, u64),
    /// For [`Resolve::Set`]: adds an element.
    Add(Bytes),
    /// For [`Resolve::Set`]: undoes the additions of an element that the context covers.
    Remove(Bytes, Context),
    /// For [`Resolve::Counter`]: adds to the counter. A repetition would count again, so a client sends it again only
    /// after a status that means "not applied".
    Increment(i64),
}

/// The 1 to 1,024 operations of a request. Each key has 1 to [`EVENTUAL_KEY_BYTES_MAX`] bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operations {
    /// Reads the keys from R replicas.
    Get(Vec<Bytes>),
    /// Returns what this one replica holds, even if it does not serve. It repairs nothing.
    Inspect(Vec<Bytes>),
    /// Applies the updates in order. Each one succeeds or fails by itself.
    Update(Vec<(Bytes, Update)>),
    /// Returns a page of the objects of this one replica.
    /// The only result is [`OpResult::Found`] with an encoded [`ObjectPage`](super::page::ObjectPage).
    Scan(Box<PageRequest>),
}

/// The body of a [`Kind::Eventual`](crate::frame::Kind::Eventual) message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The shard of all keys, and the deadline.
    pub header: RequestHeader,
    /// The keyspace of all keys.
    pub keyspace: KeyspaceId,
    /// R for a read, or W for a write: 1 to N. `None` means the keyspace's default.
    pub quorum: Option<u8>,
    /// Whether only replicas count toward W. Otherwise the nodes that store hints count too.
    pub is_strict: bool,
    /// The operations.
    pub operations: Operations,
    /// The expiry and the attempt IDs of updates. Without them, a late update can undo a newer one.
    pub attempts: Option<Attempts>,
}

/// The validity and the names of the updates in one request.
///
/// Times are on the *connection clock*: the ms of the store's boot clock since it answered the connection's hello.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attempts {
    /// The request was sent at this time or later.
    pub sent_ms: u64,
    /// The time from which the coordinator refuses the request.
    pub expiry_ms: u64,
    /// One for each update.
    pub each: Vec<Attempt>,
}

/// One transmission of an update.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attempt {
    /// 64 random bits that a retry does not repeat, or 0 if the client will not cancel the attempt.
    pub id: u64,
    /// Up to [`CANCELS_MAX`] unanswered attempts of the same client, which this update repeats or replaces.
    pub cancels: Vec<u64>,
    /// The place of the update in time. Either all attempts of a request have one, or none has.
    pub stamp: Option<Stamp>,
}

/// The facts that let a retry take the place of its first attempt. An attempt that was refused does not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// For [`Resolve::Lww`]: the client's estimate of the first coordinator's time when the first attempt left, as a
    /// [timestamp](super::object::Item::timestamp). It is 0 if the client has no estimate.
    pub timestamp: u64,
    /// The time since the first attempt left. It is 0 for that attempt, and at least 1 for a retry.
    pub age_ms: u64,
    /// The number of IDs at the start of [`Attempt::cancels`] that name attempts of this same update.
    pub repeats: u8,
}

impl Attempt {
    /// Returns the IDs of the earlier attempts of the same update.
    #[inline]
    pub fn repeated(&self) -> &[u64] {
        let repeats = self.stamp.map_or(0, |stamp| usize::from(stamp.repeats));
        &self.cancels[..repeats.min(self.cancels.len())]
    }
}

impl Stamp {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.timestamp);
        varint::put(self.age_ms, out);
        out.put_u8(self.repeats);
    }

    fn decode(r: &mut Reader) -> Result<Stamp, WireError> {
        Ok(Stamp { timestamp: r.u64()?, age_ms: varint::get(r)?, repeats: r.u8()? })
    }
}

impl Attempts {
    /// Returns whether the attempts have stamps.
    pub fn has_stamps(&self) -> bool {
        self.each.first().is_some_and(|attempt| attempt.stamp.is_some())
    }

    fn encode(&self, out: &mut Vec<u8>) {
        [self.sent_ms, self.expiry_ms].into_iter().for_each(|ms| varint::put(ms, out));
        for attempt in &self.each {
            out.put_u64(attempt.id);
            varint::put_list(&attempt.cancels, out, |id, out| out.put_u64(*id));
            debug_assert_eq!(attempt.stamp.is_some(), self.has_stamps());
            attempt.stamp.iter().for_each(|stamp| stamp.encode(out));
        }
    }

    fn decode(r: &mut Reader, count: usize, has_stamps: bool) -> Result<Attempts, WireError> {
        let sent_ms = varint::get(r)?;
        let expiry_ms = varint::get(r)?;
        let mut each = Vec::with_capacity(count);
        for _ in 0..count {
            let id = r.u64()?;
            let cancels = varint::get_list(r, ("cancels", CANCELS_MAX), Reader::u64)?;
            let stamp = has_stamps.then(|| Stamp::decode(r)).transpose()?;
            each.push(Attempt { id, cancels, stamp });
        }
        Ok(Attempts { sent_ms, expiry_ms, each })
    }
}

impl Update {
    /// Returns whether the update may store a value. A delete and a removal from a set do not.
    pub fn adds_data(&self) -> bool {
        !matches!(self, Update::Replace(None, _) | Update::Assign(None) | Update::Remove(..))
    }

    /// Returns the type of keyspace that accepts the update.
    pub fn resolve(&self) -> Resolve {
        match self {
            Update::Replace(..) => Resolve::Siblings,
            Update::Assign(_) | Update::AssignWithTtl(..) => Resolve::Lww,
            Update::Add(_) | Update::Remove(..) => Resolve::Set,
            Update::Increment(_) => Resolve::Counter,
        }
    }

    /// Returns the value or the element.
    pub fn value(&self) -> Option<&Bytes> {
        match self {
            Update::Replace(value, _) | Update::Assign(value) => value.as_ref(),
            Update::AssignWithTtl(value, _) | Update::Add(value) | Update::Remove(value, _) => Some(value),
            Update::Increment(_) => None,
        }
    }

    /// Returns the TTL in ms, if the update has one.
    pub fn ttl_ms(&self) -> Option<u64> {
        if let Update::AssignWithTtl(_, ttl_ms) = self { Some(*ttl_ms) } else { None }
    }

    /// Returns the context, if the update has one.
    pub fn context(&self) -> Option<&Context> {
        if let Update::Replace(_, context) | Update::Remove(_, context) = self { Some(context) } else { None }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(match self {
            Update::Replace(Some(_), _) => 1,
            Update::Replace(None, _) => 2,
            Update::Assign(Some(_)) => 3,
            Update::Assign(None) => 4,
            Update::Add(_) => 5,
            Update::Remove(..) => 6,
            Update::Increment(_) => 7,
            Update::AssignWithTtl(..) => 8,
        });
        self.value().into_iter().for_each(|value| varint::put_bytes(value, out));
        self.context().into_iter().for_each(|context| context.encode(out));
        self.ttl_ms().into_iter().for_each(|ttl_ms| varint::put(ttl_ms, out));
        if let Update::Increment(amount) = self {
            out.put(&amount.to_le_bytes());
        }
    }

    fn decode(r: &mut Reader) -> Result<Update, WireError> {
        let update = match r.u8()? {
            1 => Update::Replace(Some(varint::get_bytes(r)?), Context::decode(r)?),
            2 => Update::Replace(None, Context::decode(r)?),
            3 => Update::Assign(Some(varint::get_bytes(r)?)),
            4 => Update::Assign(None),
            5 => Update::Add(varint::get_bytes(r)?),
            6 => Update::Remove(varint::get_bytes(r)?, Context::decode(r)?),
            7 => Update::Increment(r.u64()? as i64),
            8 => match (varint::get_bytes(r)?, varint::get(r)?) {
                (value, ttl_ms @ 1..=TTL_MS_MAX) => Update::AssignWithTtl(value, ttl_ms),
                (_, got) => return Err(WireError::InvalidValue { what: "TTL", got }),
            },
            got => return Err(WireError::invalid("update", got)),
        };
        check_limit("value bytes", update.value().map_or(0, Bytes::len), OBJECT_BYTES_MAX)?;
        Ok(update)
    }
}

impl Request {
    /// Appends the request to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match &self.operations {
            Operations::Get(keys) | Operations::Inspect(keys) => {
                self.encode_with(keys.iter().map(|key| (&key[..], None)), out)
            }
            Operations::Update(updates) => {
                self.encode_with(updates.iter().map(|(key, update)| (&key[..], Some(update))), out)
            }
            Operations::Scan(_) => self.encode_with(std::iter::empty(), out),
        }
    }

    /// Like [`Request::encode`], with borrowed keys and updates in place of the request's own list of them.
    pub fn encode_with<'a>(
        &self,
        operations: impl ExactSizeIterator<Item = (&'a [u8], Option<&'a Update>)>,
        out: &mut Vec<u8>,
    ) {
        self.header.encode(out);
        out.put_u32(self.keyspace.0);
        let kind = match self.operations {
            Operations::Get(_) => KIND_GET,
            Operations::Inspect(_) => 2,
            Operations::Update(_) if self.attempts.as_ref().is_some_and(Attempts::has_stamps) => 6,
            Operations::Update(_) if self.attempts.is_some() => 5,
            Operations::Update(_) => 3,
            Operations::Scan(_) => 4,
        };
        // A quorum of 0 must reach the coordinator as an error, and not as the default.
        out.put(&[kind, self.quorum.map_or(0, |quorum| if quorum == 0 { u8::MAX } else { quorum })]);
        out.put_u8(self.is_strict.into());
        if let Operations::Scan(page) = &self.operations {
            return page.encode(out);
        }
        varint::put(operations.len() as u64, out);
        for (key, update) in operations {
            varint::put_bytes(key, out);
            update.into_iter().for_each(|update| update.encode(out));
        }
        self.attempts.iter().filter(|_| kind >= 5).for_each(|attempts| attempts.encode(out));
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// Fails on malformed input, no operations or too many, or a key or a value of invalid length.
    pub fn decode(body: Bytes) -> Result<Request, WireError> {
        let mut r = Reader::new(body);
        let (request, kind) = Request::decode_settings(&mut r)?;
        let operations = match kind {
            KIND_GET => Operations::Get(decode_operations(&mut r, decode_key)?),
            2 => Operations::Inspect(decode_operations(&mut r, decode_key)?),
            3 | 5 | 6 => Operations::Update(decode_operations(&mut r, |r| Ok((decode_key(r)?, Update::decode(r)?)))?),
            4 => Operations::Scan(Box::new(PageRequest::decode(&mut r)?)),
            got => return Err(WireError::invalid("kind of request", got)),
        };
        let attempts = match &operations {
            Operations::Update(updates) if kind >= 5 => Some(Attempts::decode(&mut r, updates.len(), kind == 6)?),
            _ => None,
        };
        r.finish()?;
        Ok(Request { operations, attempts, ..request })
    }

    /// Decodes the fields before the operations. Returns them as a get without keys, and the code of the actual kind.
    pub(super) fn decode_settings(r: &mut Reader) -> Result<(Request, u8), WireError> {
        let header = RequestHeader::decode(r)?;
        let keyspace = KeyspaceId(r.u32()?);
        let kind = r.u8()?;
        let quorum = Some(r.u8()?).filter(|&quorum| quorum > 0);
        let is_strict = r.variant("strict flag")?;
        let operations = Operations::Get(Vec::new());
        Ok((Request { header, keyspace, quorum, is_strict, operations, attempts: None }, kind))
    }
}

fn decode_operations<T>(
    r: &mut Reader,
    decode: impl FnMut(&mut Reader) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    let operations = varint::get_list(r, ("operations", OPERATIONS_MAX), decode)?;
    ensure(!operations.is_empty(), "operations", 0)?;
    Ok(operations)
}

fn decode_key(r: &mut Reader) -> Result<Bytes, WireError> {
    let key = varint::get_bytes(r)?;
    ensure((1..=EVENTUAL_KEY_BYTES_MAX).contains(&key.len()), "key bytes", key.len() as u64)?;
    Ok(key)
}
