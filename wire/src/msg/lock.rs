//! The payloads of a query that waits for a turn at a lock (PROTOCOL.md §6.15).

use crate::codec::{Put, Reader, WireError, check_zeros};
use crate::entry::check_limit;
use crate::limits::KEY_BYTES_MAX;
use crate::msg::watch::POLL_WAIT_MS;
use bytes::Bytes;

/// The value that a waiter writes to the lock's key when it acquires the lock.
pub type OwnerId = [u8; 32];

/// A request to join the queue of a lock, or to stay in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TurnRequest {
    /// The [`TurnReply::place`] of the waiter's last reply, or 0 for the end of the queue.
    pub place: u64,
    /// The longest time for which the leader holds the request, at most 2,000 ms.
    pub wait_ms: u16,
    /// Identifies the waiter.
    pub owner: OwnerId,
    /// The lock's key, at most 65,535 bytes.
    pub key: Bytes,
}

/// The answer to a [`TurnRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TurnReply {
    /// The number by which the queue is sorted. It stays valid at later leaders.
    pub place: u64,
    /// Whether the waiter is the first, and the lock may be free.
    pub is_turn: bool,
}

impl TurnRequest {
    /// Returns the encoded request.
    pub fn encode(&self) -> Vec<u8> {
        [&self.place.to_le_bytes()[..], &self.wait_ms.to_le_bytes(), &[0], &self.owner, &self.key].concat()
    }

    /// Decodes a request, which must take up all of `bytes`.
    pub fn decode(bytes: Bytes) -> Result<TurnRequest, WireError> {
        let mut r = Reader::new(bytes);
        let place = r.u64()?;
        let wait_ms = r.u16()?;
        check_zeros(&[r.u8()?])?;
        let owner = r.layout()?;
        check_limit("wait for a turn", wait_ms.into(), POLL_WAIT_MS as usize)?;
        check_limit("key bytes", r.remaining(), KEY_BYTES_MAX)?;
        Ok(TurnRequest { place, wait_ms, owner, key: r.into_remaining() })
    }
}

impl TurnReply {
    /// Returns the encoded reply.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64(self.place);
        out.put_u8(self.is_turn.into());
        out
    }

    /// Decodes a reply, which must take up all of `bytes`.
    pub fn decode(bytes: Bytes) -> Result<TurnReply, WireError> {
        let mut r = Reader::new(bytes);
        let place = r.u64()?;
        let is_turn = r.u8()?;
        check_limit("turn flag", is_turn.into(), 1)?;
        r.finish().map(|()| TurnReply { place, is_turn: is_turn == 1 })
    }
}
