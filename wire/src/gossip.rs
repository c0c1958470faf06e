//! The gossip datagram, which carries liveness and addresses between nodes over UDP (PROTOCOL.md §9).

mod record;

pub use record::{Details, Record, StoreSet};

use crate::codec::{Put, Reader, WireError, ensure};
use crate::entry::{check_crc, check_limit};
use crate::ids::{ClusterId, NodeId};
use crate::limits::DATAGRAM_BYTES_MAX;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

/// The version of the datagram's layout. Gossip has no handshake, so it does not follow the protocol version.
const LAYOUT: u16 = 7;
const MAGIC: u32 = u32::from_le_bytes(*b"RKVG");
const HEADER_BYTES: usize = 44;
const DIGEST_BYTES: usize = 16;
const CRC_BYTES: usize = 4;
/// The destination of a datagram for a seed, whose node ID the sender does not know.
pub const ANY_NODE: NodeId = NodeId(0);

// Any record can be relayed by any sender.
const _: () = assert!(HEADER_BYTES + DIGEST_BYTES + 2 * Record::BYTES_MAX + CRC_BYTES <= DATAGRAM_BYTES_MAX);

/// The purpose of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A sign of life: periodic, or the reply to a ping.
    Heartbeat,
    /// A request for a heartbeat.
    Ping,
    /// Recently changed records, and a digest that the receiver compares with its own records.
    Push(Digest),
    /// The records of a range whose digest did not match.
    Sync,
}

/// A summary of the sender's records for the nodes `first..=last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The lowest node ID of the range.
    pub first: NodeId,
    /// The highest node ID of the range; at least `first`.
    pub last: NodeId,
    /// The XOR of the records' [`Record::hash`].
    pub hash: u64,
}

/// A decoded gossip datagram.
///
/// ```
/// use ringkv_wire::gossip::{ANY_NODE, Datagram, Details, Kind, Record};
/// use ringkv_wire::ids::{ClusterId, NodeId};
///
/// let details = Details::new("kv-1:7400".parse()?);
/// let sender = Record { node: NodeId(1), boot: 1, version: 0, suspect: false, details };
/// let cluster = ClusterId([7; 16]);
/// let ping = Datagram { kind: Kind::Ping, cluster, to: ANY_NODE, sequence: 1, epoch: 4, sender, records: vec![] };
/// assert_eq!(Datagram::decode(&ping.encode())?, ping);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datagram {
    /// The purpose of the datagram.
    pub kind: Kind,
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The intended receiver, or [`ANY_NODE`].
    pub to: NodeId,
    /// The number of this datagram among all that the sender has sent since it started, from 1.
    pub sequence: u64,
    /// The highest cluster map epoch that the sender knows of.
    pub epoch: u64,
    /// The sender's own record. Its boot count is at least 1, and it is not suspect.
    pub sender: Record,
    /// Records of other nodes. Their encoded sizes must add up to at most [`Datagram::free_bytes`].
    pub records: Vec<Record>,
}

impl Datagram {
    /// Returns the space for further records, in bytes. A datagram without any has space for the largest record.
    pub fn free_bytes(&self) -> usize {
        DATAGRAM_BYTES_MAX.saturating_sub(self.encoded_bytes())
    }

    fn encoded_bytes(&self) -> usize {
        let digest = if matches!(self.kind, Kind::Push(_)) { DIGEST_BYTES } else { 0 };
        let records: usize = self.records.iter().map(Record::encoded_bytes).sum();
        HEADER_BYTES + digest + self.sender.encoded_bytes() + records + CRC_BYTES
    }

    /// Returns the bytes to send.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_bytes());
        out.put_u32(MAGIC);
        out.put_u16(LAYOUT);
        out.put_u8(match self.kind {
            Kind::Heartbeat => 1,
            Kind::Ping => 2,
            Kind::Push(_) => 3,
            Kind::Sync => 4,
        });
        out.put_u8(0);
        out.put(&self.cluster.0);
        out.put_u32(self.to.0);
        out.put_u64(self.sequence);
        out.put_u64(self.epoch);
        if let Kind::Push(digest) = self.kind {
            out.put_u32(digest.first.0);
            out.put_u32(digest.last.0);
            out.put_u64(digest.hash);
        }
        self.sender.encode(&mut out);
        self.records.iter().for_each(|record| record.encode(&mut out));
        out.put_u32(crate::checksum(&out));
        out
    }

    /// Decodes the payload of one UDP datagram.
    ///
    /// # Errors
    /// [`WireError::LimitExceeded`] above 1,200 bytes, [`WireError::Truncated`] if the input is shorter than a header,
    /// and [`WireError::ChecksumMismatch`] if it was cut later or corrupted. The other errors name an invalid field.
    pub fn decode(bytes: &[u8]) -> Result<Datagram, WireError> {
        let mut reader = Reader::new(Bytes::copy_from_slice(checked_body(bytes)?));
        reader.skip(4)?;
        let version = reader.u16()?;
        if version != LAYOUT {
            return Err(WireError::UnsupportedVersion { got: version });
        }
        let kind = reader.u8()?;
        reader.expect_zeros(1)?;
        let cluster = ClusterId(reader.layout()?);
        let to = NodeId(reader.u32()?);
        let sequence = reader.u64()?;
        let epoch = reader.u64()?;
        let kind = match kind {
            1 => Kind::Heartbeat,
            2 => Kind::Ping,
            3 => Kind::Push(Digest { first: NodeId(reader.u32()?), last: NodeId(reader.u32()?), hash: reader.u64()? }),
            4 => Kind::Sync,
            _ => return Err(WireError::invalid("gossip datagram kind", kind)),
        };
        if let Kind::Push(digest) = kind {
            ensure(digest.first <= digest.last, "end of the digest range", digest.last.0.into())?;
        }
        let sender = Record::decode(&mut reader)?;
        ensure(sender.boot != 0 && !sender.suspect, "own record of node", sender.node.0.into())?;
        let mut records = Vec::new();
        while reader.remaining() > 0 {
            records.push(Record::decode(&mut reader)?);
        }
        Ok(Datagram { kind, cluster, to, sequence, epoch, sender, records })
    }
}

/// Checks the size, the magic number and the CRC of a datagram, and returns the bytes before the CRC.
fn checked_body(bytes: &[u8]) -> Result<&[u8], WireError> {
    check_limit("gossip datagram size", bytes.len(), DATAGRAM_BYTES_MAX)?;
    let Some((body, crc)) = bytes.split_last_chunk().filter(|(body, _)| body.len() >= HEADER_BYTES) else {
        return Err(WireError::Truncated { wanted: HEADER_BYTES + CRC_BYTES, left: bytes.len() });
    };
    let magic = body.first_chunk().map_or(0, |magic| u32::from_le_bytes(*magic));
    if magic != MAGIC {
        return Err(WireError::BadMagic { got: magic });
    }
    check_crc("gossip datagram", u32::from_le_bytes(*crc), crate::checksum(body))?;
    Ok(body)
}

/// Returns the key that sorts nodes into monitoring order. Hashing separates nodes with consecutive IDs, which often
/// share a rack and fail together.
pub fn monitor_order(node: NodeId) -> (u64, NodeId) {
    (xxh3_64(&node.0.to_le_bytes()), node)
}
