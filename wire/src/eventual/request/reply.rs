//! The coordinator's reply to a request.

use crate::codec::{Put, Reader, WireError};
use crate::entry::check_limit;
use crate::eventual::clock::Dot;
use crate::eventual::varint;
use crate::limits::OPERATIONS_MAX;
use crate::msg::client::StatusHeader;
use crate::status::Status;
use bytes::Bytes;

/// The code of [`OpResult::Absent`].
pub(crate) const RESULT_ABSENT: u8 = 1;
/// The code of [`OpResult::Found`].
pub(crate) const RESULT_FOUND: u8 = 2;

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// The key has no object.
    Absent,
    /// The key's encoded [`Object`](crate::eventual::object::Object), which may be a tombstone.
    Found(Bytes),
    /// The update is durable, under this dot.
    Written(Dot),
    /// The operation had no effect. [`Status::Busy`] means that the request was too large to include it.
    Failed(Status),
}

/// The body of a [`Kind::EventualReply`](crate::frame::Kind::EventualReply) message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The status is [`Status::Ok`], or [`Status::Underreplicated`] for writes with fewer than W copies.
    pub header: StatusHeader,
    /// The number of nodes that have stored the writes, or of replicas that the read reflects.
    pub copies: u8,
    /// R or W, as the coordinator applied it.
    pub quorum: u8,
    /// The coordinator's steady time in Unix ms, by which the client judges the expiry of the objects.
    pub now_ms: u64,
    /// One result per operation.
    pub results: Vec<OpResult>,
    /// For last-writer-wins updates with stamps: the highest timestamp of their keys, apart from those of wrong clocks.
    pub timestamp: Option<u64>,
}

impl OpResult {
    /// Appends the result to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            OpResult::Absent => out.put_u8(RESULT_ABSENT),
            OpResult::Found(object) => OpResult::encode_found(object, out),
            OpResult::Written(dot) => {
                out.put_u8(3);
                dot.encode(out);
            }
            OpResult::Failed(status) => out.put(&[4, *status as u8]),
        }
    }

    /// Appends an [`OpResult::Found`] with a borrowed `object` to `out`.
    #[inline]
    pub fn encode_found(object: &[u8], out: &mut Vec<u8>) {
        out.put_u8(RESULT_FOUND);
        varint::put_bytes(object, out);
    }
}

impl Reply {
    /// Appends the reply to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_head(self.results.len(), out);
        self.results.iter().for_each(|result| result.encode(out));
        self.timestamp.into_iter().for_each(|timestamp| out.put_u64(timestamp));
    }

    /// Appends the fields before the results to `out`. The caller then appends `count` results.
    pub fn encode_head(&self, count: usize, out: &mut Vec<u8>) {
        self.header.encode(count as u32, out);
        out.put(&[self.copies, self.quorum]);
        out.put_u64(self.now_ms);
    }

    /// Decodes a reply, without validating its objects.
    ///
    /// # Errors
    /// Fails on malformed input, or more than 1,024 results.
    pub fn decode(body: Bytes) -> Result<Reply, WireError> {
        let mut r = Reader::new(body);
        let (reply, count) = Reply::decode_head(&mut r)?;
        let mut results = Vec::with_capacity(count);
        for _ in 0..count {
            results.push(match r.u8()? {
                RESULT_ABSENT => OpResult::Absent,
                RESULT_FOUND => OpResult::Found(varint::get_bytes(&mut r)?),
                3 => OpResult::Written(Dot::decode(&mut r)?),
                4 => OpResult::Failed(Status::from_u8(r.u8()?).unwrap_or(Status::Unknown)),
                got => return Err(WireError::invalid("result", got)),
            });
        }
        let timestamp = (r.remaining() > 0).then(|| r.u64()).transpose()?;
        r.finish()?;
        Ok(Reply { results, timestamp, ..reply })
    }

    /// Decodes the fields before the results. Returns them as a reply without results, and the number of results.
    pub(in crate::eventual) fn decode_head(r: &mut Reader) -> Result<(Reply, usize), WireError> {
        let (header, count) = StatusHeader::decode(r)?;
        check_limit("results", count, OPERATIONS_MAX)?;
        let copies = r.u8()?;
        let quorum = r.u8()?;
        let now_ms = r.u64()?;
        Ok((Reply { header, copies, quorum, now_ms, results: Vec::new(), timestamp: None }, count))
    }
}
