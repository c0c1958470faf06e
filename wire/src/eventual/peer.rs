//! Messages between the replicas of an eventual shard, and with the stores that hold hints (PROTOCOL.md §11.3).
//!
//! Any message may be lost, delayed or repeated. A reply repeats the ID of its request.

use super::clock::VersionVector;
use super::object::{Object, ObjectKey};
use super::varint;
use crate::codec::{Put, Reader, WireError, decode_exact, ensure};
use crate::ids::{MemberId, ReplicaId, ShardId, StoreId};
use crate::limits::{MERKLE_FANOUT, MERKLE_LEAVES, OBJECT_ITEMS_MAX, OPERATIONS_MAX, PAGE_OBJECTS_MAX};
use bytes::Bytes;

/// The replica ID that stands for a store's hints.
pub const HINT_HOLDER: ReplicaId = ReplicaId(0);

/// Objects with their keys.
pub type Objects = Vec<(ObjectKey, Object)>;

/// The body of a [`Kind::Replication`](crate::frame::Kind::Replication) message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The shard.
    pub shard: ShardId,
    /// The sending replica, or [`HINT_HOLDER`].
    pub from: ReplicaId,
    /// The receiving replica, or [`HINT_HOLDER`].
    pub to: ReplicaId,
    /// Matches a reply with its request. A request with the ID 0 gets no reply.
    pub id: u64,
    /// The request or the reply.
    pub body: Body,
    /// The shard's [`stale_revision`](super::history::OwnerHistory::stale_revision) in the sender's map, or 0.
    pub stale_revision: u64,
}

/// A request or a reply. A `revision` is that of the shard in the sender's map, and must equal the receiver's.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Body {
    /// Asks a replica to merge objects.
    Replicate(Objects),
    /// Asks a store to keep objects until it can deliver them to `owner`.
    Hint { owner: MemberId, objects: Objects },
    /// The objects of `Replicate` or `Hint` are durable. `counts` tells whether the sender counts toward W.
    Stored { counts: bool },
    /// The request had no effect.
    Refused,
    /// The keys of a read, each with the hash of the coordinator's object, or 0 if it has none.
    Compare(Vec<(ObjectKey, u64)>),
    /// The reply for the first `compared` keys: the position and the object of each key whose hash differs.
    Differences { compared: u16, objects: Vec<(u16, Option<Object>)> },
    /// Starts a pull, with the puller's Merkle `root` and `seen`. With `hand_over`, a leaving replica first stops.
    Begin { revision: u64, root: u64, seen: VersionVector, hand_over: bool },
    /// The reply to `Begin`.
    Summary(Summary),
    /// Asks for the leaves below the inner nodes whose bits are set in `inner`.
    GetLeaves { revision: u64, inner: u64 },
    /// The hashes of the requested leaves, in ascending order.
    Leaves(Vec<u64>),
    /// Asks for the objects of the ascending `leaves`, from the key `start` on, whose clock `seen` does not cover.
    /// With `is_salvage`, the puller knows of the source's damage, and accepts pages with gaps.
    Fetch { revision: u64, leaves: Vec<u16>, start: Bytes, seen: VersionVector, is_salvage: bool },
    /// The reply to `Fetch`: objects, the key at which to go on, and the bytes that the sender has read for them.
    Page { objects: Objects, next: Option<Bytes>, read_bytes: u32 },
    /// A replica that the map no longer lists asks an owner to pull from it.
    Offer,
    /// The sender has completed a pull that began after the receiver stopped.
    Pulled,
}

/// The state of the source of a pull.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The writes that the source durably reflects.
    pub seen: VersionVector,
    /// The source's hybrid logical clock.
    pub timestamp: u64,
    /// The source's wall clock, Unix ms. It only serves to report clock skew.
    pub wall_ms: u64,
    /// The source may lack objects, so the pull takes what is readable and proves nothing.
    pub is_damaged: bool,
    /// The 64 inner nodes of the Merkle tree, or none if the roots are equal.
    pub inner: Vec<u64>,
}

impl Body {
    /// Returns whether the message belongs to a pull. Such messages use the bulk link.
    pub fn is_bulk(&self) -> bool {
        self.code() >= 7
    }

    fn code(&self) -> u8 {
        match self {
            Body::Replicate(_) => 1,
            Body::Hint { .. } => 2,
            Body::Stored { .. } => 3,
            Body::Refused => 4,
            Body::Compare(_) => 5,
            Body::Differences { .. } => 6,
            Body::Begin { .. } => 7,
            Body::Summary(_) => 8,
            Body::GetLeaves { .. } => 9,
            Body::Leaves(_) => 10,
            Body::Fetch { .. } => 11,
            Body::Page { .. } => 12,
            Body::Offer => 13,
            Body::Pulled => 14,
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(self.code());
        match self {
            Body::Replicate(objects) => put_objects(objects, out),
            Body::Hint { owner, objects } => {
                owner.store.encode(out);
                out.put_u64(owner.replica.0);
                put_objects(objects, out);
            }
            Body::Stored { counts } => out.put_u8((*counts).into()),
            Body::Refused | Body::Offer | Body::Pulled => {}
            Body::Compare(keys) => varint::put_list(keys, out, |(key, hash), out| {
                varint::put_bytes(key.as_bytes(), out);
                out.put_u64(*hash);
            }),
            Body::Differences { compared, objects } => {
                out.put_u16(*compared);
                varint::put_list(objects, out, |(position, object), out| {
                    out.put_u16(*position);
                    varint::put_bytes(&object.as_ref().map(Object::to_bytes).unwrap_or_default(), out);
                });
            }
            Body::Begin { revision, root, seen, hand_over } => {
                out.put_u64(*revision);
                out.put_u64(*root);
                seen.encode(out);
                out.put_u8((*hand_over).into());
            }
            Body::Summary(Summary { seen, timestamp, wall_ms, is_damaged, inner }) => {
                seen.encode(out);
                out.put_u64(*timestamp);
                out.put_u64(*wall_ms);
                out.put_u8((*is_damaged).into());
                varint::put_list(inner, out, |hash, out| out.put_u64(*hash));
            }
            Body::GetLeaves { revision, inner } => [revision, inner].into_iter().for_each(|word| out.put_u64(*word)),
            Body::Leaves(hashes) => varint::put_list(hashes, out, |hash, out| out.put_u64(*hash)),
            Body::Fetch { revision, leaves, start, seen, is_salvage } => {
                out.put_u64(*revision);
                varint::put_list(leaves, out, |leaf, out| out.put_u16(*leaf));
                varint::put_bytes(start, out);
                seen.encode(out);
                out.put_u8((*is_salvage).into());
            }
            Body::Page { objects, next, read_bytes } => {
                put_objects(objects, out);
                varint::put_bytes(next.as_deref().unwrap_or_default(), out);
                out.put_u32(*read_bytes);
            }
        }
    }

    fn decode(r: &mut Reader) -> Result<Body, WireError> {
        let mut items_left = OBJECT_ITEMS_MAX;
        let difference = |r: &mut Reader| {
            Ok((
                r.u16()?,
                varint::get_optional_bytes(r)?
                    .map(|bytes| Object::decode_within(bytes, &mut items_left))
                    .transpose()?,
            ))
        };
        Ok(match r.u8()? {
            1 => Body::Replicate(get_objects(r)?),
            2 => Body::Hint {
                owner: MemberId { store: StoreId::decode(r)?, replica: ReplicaId(r.u64()?) },
                objects: get_objects(r)?,
            },
            3 => Body::Stored { counts: r.variant("count flag")? },
            4 => Body::Refused,
            5 => Body::Compare(varint::get_list(r, ("keys", OPERATIONS_MAX), |r| Ok((get_key(r)?, r.u64()?)))?),
            6 => Body::Differences {
                compared: r.u16()?,
                objects: varint::get_list(r, ("objects", OPERATIONS_MAX), difference)?,
            },
            7 => Body::Begin {
                revision: r.u64()?,
                root: r.u64()?,
                seen: VersionVector::decode(r)?,
                hand_over: r.variant("hand-over flag")?,
            },
            8 => Body::Summary(Summary {
                seen: VersionVector::decode(r)?,
                timestamp: r.u64()?,
                wall_ms: r.u64()?,
                is_damaged: r.variant("damage flag")?,
                inner: varint::get_list(r, ("inner nodes", MERKLE_FANOUT), Reader::u64)?,
            }),
            9 => Body::GetLeaves { revision: r.u64()?, inner: r.u64()? },
            10 => Body::Leaves(varint::get_list(r, ("leaves", MERKLE_LEAVES), Reader::u64)?),
            11 => Body::Fetch {
                revision: r.u64()?,
                leaves: get_leaves(r)?,
                start: varint::get_bytes(r)?,
                seen: VersionVector::decode(r)?,
                is_salvage: r.variant("salvage flag")?,
            },
            12 => Body::Page { objects: get_objects(r)?, next: varint::get_optional_bytes(r)?, read_bytes: r.u32()? },
            13 => Body::Offer,
            14 => Body::Pulled,
            got => return Err(WireError::invalid("replication message", got)),
        })
    }
}

impl Message {
    /// Appends the message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.shard.0);
        [self.from.0, self.to.0, self.id].into_iter().for_each(|word| out.put_u64(word));
        self.body.encode(out);
        if self.stale_revision > 0 {
            out.put_u64(self.stale_revision);
        }
    }

    /// Decodes a message that takes up all of `body`.
    ///
    /// # Errors
    /// Fails on malformed input, an invalid key or object, or a list above its limit.
    pub fn decode(body: Bytes) -> Result<Message, WireError> {
        decode_exact(body, |r| {
            Ok(Message {
                shard: ShardId(r.u32()?),
                from: ReplicaId(r.u64()?),
                to: ReplicaId(r.u64()?),
                id: r.u64()?,
                body: Body::decode(r)?,
                stale_revision: decode_stale_revision(r)?,
            })
        })
    }
}

/// Appends a list of objects to `out`. A stored hint has the same encoding.
pub fn put_objects(objects: &[(ObjectKey, Object)], out: &mut Vec<u8>) {
    let mut encoded = Vec::with_capacity(256);
    varint::put_list(objects, out, |(key, object), out| {
        encoded.clear();
        object.encode(&mut encoded);
        varint::put_bytes(key.as_bytes(), out);
        varint::put_bytes(&encoded, out);
    });
}

/// Decodes the result of [`put_objects`].
///
/// # Errors
/// Fails on an invalid key or object, or more than [`PAGE_OBJECTS_MAX`] objects or [`OBJECT_ITEMS_MAX`] items.
pub fn get_objects(r: &mut Reader) -> Result<Objects, WireError> {
    let mut items_left = OBJECT_ITEMS_MAX;
    let object = |r: &mut Reader| Ok((get_key(r)?, Object::decode_within(varint::get_bytes(r)?, &mut items_left)?));
    varint::get_list(r, ("objects", PAGE_OBJECTS_MAX), object)
}

fn decode_stale_revision(r: &mut Reader) -> Result<u64, WireError> {
    let revision = (r.remaining() > 0).then(|| r.u64()).transpose()?;
    ensure(revision != Some(0), "stale revision", 0)?;
    Ok(revision.unwrap_or(0))
}

fn get_key(r: &mut Reader) -> Result<ObjectKey, WireError> {
    ObjectKey::from_bytes(varint::get_bytes(r)?)
}

fn get_leaves(r: &mut Reader) -> Result<Vec<u16>, WireError> {
    let leaves = varint::get_list(r, ("leaves", MERKLE_LEAVES), Reader::u16)?;
    match leaves.last() {
        Some(&last) if usize::from(last) < MERKLE_LEAVES && leaves.is_sorted_by(|a, b| a < b) => Ok(leaves),
        last => Err(WireError::invalid("list of leaves up to", last.copied().unwrap_or(0))),
    }
}
