//! Queries: reads of one shard that do not name single keys (PROTOCOL.md §6.10).
//!
//! Scan pages and long polls share this envelope, and with it the routing, the retries and the confirmation of reads.

use crate::access::Right;
use crate::codec::{Put, Reader, WireError};
use crate::ids::{KeyspaceId, ShardId};
use crate::msg::client::{ReadLevel, RequestHeader, StatusHeader};
use bytes::Bytes;

/// The type of a query's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, zerocopy::TryFromBytes)]
#[repr(u8)]
pub enum QueryKind {
    /// One page of a scan.
    Scan = 1,
    /// One poll of a watch.
    Watch = 2,
    /// One wait in a lock's queue.
    Lock = 3,
    /// One step in taking, renewing or releasing a pin.
    Pin = 4,
    /// One page of a scan of a pin.
    PinnedScan = 5,
    /// A transaction, which the shard coordinates. It is the only query that writes.
    Transaction = 6,
    /// The second read of a read-only transaction.
    Validate = 7,
    /// One step in taking or ending a turn on the keys of a read-modify-write loop.
    Turn = 8,
}

impl QueryKind {
    /// Returns the longest time for which a store holds such a query on purpose, ms.
    pub fn wait_ms(self) -> u64 {
        if self.is_long_poll() { super::watch::POLL_WAIT_MS } else { 0 }
    }

    /// Returns whether only the leader serves such a query, whatever its read level.
    pub fn needs_leader(self) -> bool {
        self.is_long_poll() || matches!(self, QueryKind::Transaction | QueryKind::Validate)
    }

    /// Returns whether such a query waits for a write.
    pub fn is_long_poll(self) -> bool {
        matches!(self, QueryKind::Watch | QueryKind::Lock | QueryKind::Turn)
    }

    /// Returns the right that such a query needs on its keyspace. A waiter for a lock or a turn can delay writers.
    ///
    /// A pin can delay the writers of other keyspaces too. The right to read all keyspaces also allows it. A
    /// transaction needs [further rights](crate::transaction::Transaction::rights).
    pub fn right(self) -> Right {
        match self {
            QueryKind::Scan | QueryKind::PinnedScan | QueryKind::Watch => Right::Read,
            QueryKind::Transaction | QueryKind::Validate => Right::Read,
            QueryKind::Lock | QueryKind::Turn => Right::Write,
            QueryKind::Pin => Right::Admin,
        }
    }
}

/// A query to one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// The shard to ask.
    pub shard: ShardId,
    /// The keyspace, which must be in the shard's pool.
    pub keyspace: KeyspaceId,
    /// The type of the payload.
    pub kind: QueryKind,
    /// The arguments.
    pub payload: Bytes,
}

/// A query as it travels to a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryRequest {
    /// The deadline, and the shard of `query` with its generation.
    pub header: RequestHeader,
    /// The required consistency. A store serves a long poll only as the leader, whatever the level.
    pub level: ReadLevel,
    /// The highest index of the shard that the client has seen. Only a bounded read carries it; otherwise it is 0.
    pub min_index: u64,
    /// The query.
    pub query: Query,
}

impl QueryRequest {
    /// Appends the request to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.header.encode(out);
        out.put_u8(self.level.to_wire().0);
        out.put_u8(self.query.kind as u8);
        out.put_u32(self.query.keyspace.0);
        self.level.encode_bound(self.min_index, out);
        out.put(&self.query.payload);
    }

    /// Decodes the request, without validating the payload.
    ///
    /// # Errors
    /// Fails on a truncated header, an unknown level or kind, or a nonzero reserved field.
    pub fn decode(body: Bytes) -> Result<QueryRequest, WireError> {
        let mut r = Reader::new(body);
        let header = RequestHeader::decode(&mut r)?;
        let code = r.u8()?;
        let kind = r.variant("query kind")?;
        let keyspace = KeyspaceId(r.u32()?);
        let (level, min_index) = ReadLevel::decode(code, &mut r)?;
        Ok(QueryRequest {
            header,
            level,
            min_index,
            query: Query { shard: header.shard, keyspace, kind, payload: r.into_remaining() },
        })
    }
}

/// The reply to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryReply {
    /// The status, and the applied index that the payload reflects.
    pub header: StatusHeader,
    /// The result. It is empty in a rejection.
    pub payload: Bytes,
}

impl QueryReply {
    /// Decodes a reply or a rejection: a status header without results, and then the payload.
    ///
    /// # Errors
    /// Fails on a truncated header.
    pub fn decode(body: Bytes) -> Result<QueryReply, WireError> {
        let mut r = Reader::new(body);
        let (header, _) = StatusHeader::decode(&mut r)?;
        Ok(QueryReply { header, payload: r.into_remaining() })
    }
}
