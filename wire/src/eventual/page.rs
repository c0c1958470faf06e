//! The pages in which scans and backups read one replica of an eventual shard (PROTOCOL.md §11.2).

use super::clock::VersionVector;
use super::peer::{Objects, get_objects, put_objects};
use super::varint;
use crate::codec::{Put, Reader, WireError, decode_exact};
use crate::range::KeyRange;
use bytes::Bytes;
use std::num::NonZeroU16;

/// A request for an [`ObjectPage`]. The default asks for the first page of all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageRequest {
    /// The place in the replica's tree at which the page starts: empty, or a bound among the object keys.
    pub start: Bytes,
    /// The client's keys to return. The replica reads the others too, because its tree is in ring order.
    pub range: KeyRange,
    /// The most objects with a value to return.
    pub limit: Option<NonZeroU16>,
    /// The lowest [`ObjectPage::owners_version`] with which a replica may answer.
    pub owners_version: u64,
}

impl PageRequest {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        varint::put_bytes(&self.start, out);
        self.range.encode(out);
        out.put_u16(self.limit.map_or(0, NonZeroU16::get));
        varint::put(self.owners_version, out);
    }

    pub(super) fn decode(r: &mut Reader) -> Result<PageRequest, WireError> {
        let start = varint::get_bytes(r)?;
        let range = KeyRange::decode(r)?;
        Ok(PageRequest { start, range, limit: NonZeroU16::new(r.u16()?), owners_version: varint::get(r)? })
    }
}

/// The objects that one replica has of one keyspace, in a range of its tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObjectPage {
    /// The objects reflect all these writes. A covered write that they do not hold was therefore replaced or deleted.
    pub seen: VersionVector,
    /// The objects in ascending order, including tombstones. There may be none, although the scan has not ended.
    pub objects: Objects,
    /// The start of the next page, or `None` if the replica has no further objects.
    pub next: Option<Bytes>,
    /// The replica's steady time in Unix ms.
    pub now_ms: u64,
    /// Rises with each change of the shard's owners or their roles. The pages of a quorum must agree on it.
    pub owners_version: u64,
    /// Whether the replica is joining or leaving. The two replicas of a move count as one.
    pub is_moving: bool,
}

impl ObjectPage {
    /// Returns the encoded page.
    pub fn to_bytes(&self) -> Bytes {
        let mut out = Vec::new();
        self.seen.encode(&mut out);
        put_objects(&self.objects, &mut out);
        varint::put_bytes(self.next.as_deref().unwrap_or_default(), &mut out);
        [self.now_ms, self.owners_version].into_iter().for_each(|number| varint::put(number, &mut out));
        out.put_u8(self.is_moving.into());
        out.into()
    }

    /// Decodes a page that takes up all of `bytes`.
    ///
    /// # Errors
    /// Fails on malformed input, or more than 4,096 objects.
    pub fn decode(bytes: Bytes) -> Result<ObjectPage, WireError> {
        decode_exact(bytes, |r| {
            Ok(ObjectPage {
                seen: VersionVector::decode(r)?,
                objects: get_objects(r)?,
                next: varint::get_optional_bytes(r)?,
                now_ms: varint::get(r)?,
                owners_version: varint::get(r)?,
                is_moving: r.variant("move flag")?,
            })
        })
    }
}
