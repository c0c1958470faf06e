//! The payloads of a query that waits in a lock's queue (PROTOCOL.md §6.15).

use crate::codec::{Put, Reader, WireError, check_zeros};
use crate::entry::check_limit;
use crate::limits::KEY_BYTES_MAX;
use crate::msg::watch::POLL_WAIT_MS;
use bytes::Bytes;

/// The value that a waiter writes to the lock's key when it acquires the lock.
pub type OwnerId = [u8; 32];

/// A request to join the queue of a lock, or to stay in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockRequest {
    /// The [`QueueReply::place`] of the waiter's last reply, or 0 for the end of the queue.
    pub place: u64,
    /// The longest time for which the leader holds the request, at most 2,000 ms.
    pub wait_ms: u16,
    /// Identifies the waiter.
    pub owner: OwnerId,
    /// The lock's key, at most 65,535 bytes.
    pub key: Bytes,
}

/// The answer to a [`LockRequest`], and to a step of a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueReply {
    /// The number by which the queue is sorted. It stays valid at later leaders.
    pub place: u64,
    /// Whether the waiter is the first, and the lock may be free.
    pub may_proceed: bool,
}

impl LockRequest {
    /// Returns the encoded request.
    pub fn encode(&self) -> Vec<u8> {
        [&self.place.to_le_bytes()[..], &self.wait_ms.to_le_bytes(), &[0], &self.owner, &self.key].concat()
    }

    /// Decodes a request, which must take up all of `bytes`.
    pub fn decode(bytes: Bytes) -> Result<LockRequest, WireError> {
        let mut r = Reader::new(bytes);
        let place = r.u64()?;
        let wait_ms = r.u16()?;
        check_zeros(&[r.u8()?])?;
        let owner = r.layout()?;
        check_limit("wait for a lock", wait_ms.into(), POLL_WAIT_MS as usize)?;
        check_limit("key bytes", r.remaining(), KEY_BYTES_MAX)?;
        Ok(LockRequest { place, wait_ms, owner, key: r.into_remaining() })
    }
}

impl QueueReply {
    /// Returns the encoded reply.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64(self.place);
        out.put_u8(self.may_proceed.into());
        out
    }

    /// Decodes a reply, which must take up all of `bytes`.
    pub fn decode(bytes: Bytes) -> Result<QueueReply, WireError> {
        let mut r = Reader::new(bytes);
        let place = r.u64()?;
        let may_proceed = r.u8()?;
        check_limit("flag of a queue reply", may_proceed.into(), 1)?;
        r.finish().map(|()| QueueReply { place, may_proceed: may_proceed == 1 })
    }
}
