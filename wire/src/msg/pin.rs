//! The payloads of the queries that take, keep and read pins (PROTOCOL.md §6.16).
//!
//! A *pin* is one replica's state at one index. A read snapshot consists of pins of all shards.

use crate::codec::{Put, Reader, WireError, decode_exact, variant};
use crate::entry::check_limit;
use crate::ids::{ShardId, StoreId};
use crate::msg::scan::ScanRequest;
use bytes::Bytes;

/// The lease of a hold on a small cluster, ms.
pub const HOLD_MS: u64 = 1_000;
/// In the long run, holds pause a shard of a fast cluster for at most the time divided by this.
pub const HOLD_SHARE_DIVISOR: u64 = 10;
/// The lease of a pin that has not been renewed yet, ms.
pub const FIRST_LEASE_MS: u32 = 10_000;
/// The longest lease of a pin, ms.
pub const LEASE_MS_MAX: u32 = 3_600_000;
/// The shard that a renewal names to cover the pins of all shards.
pub const ALL_SHARDS: ShardId = ShardId::META;

/// Returns the time that a client gets for sending one step to many `shards`, ms: 64 for each full 1,024, up to 3,500.
pub fn fan_out_ms(shards: usize) -> u64 {
    (shards as u64 / 1024 * 64).min(3_500)
}

/// Returns the lease of a hold on a cluster with this number of `shards`, ms. It does not depend on the commit time.
///
/// ```
/// assert_eq!([16, 32_768].map(ringkv_wire::msg::pin::hold_ms), [1_000, 3_048]);
/// ```
pub fn hold_ms(shards: usize) -> u64 {
    HOLD_MS + fan_out_ms(shards)
}

/// The random number that the pins of one snapshot share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PinId(pub u64);

impl PinId {
    /// Returns the body of a `Cut` entry.
    pub fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_le_bytes())
    }

    /// Decodes the body of a `Cut` entry.
    ///
    /// # Errors
    /// Fails unless the body has 8 bytes.
    pub fn decode(body: Bytes) -> Result<PinId, WireError> {
        decode_exact(body, Reader::u64).map(PinId)
    }
}

/// The action that a [`PinRequest`] asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PinStep {
    /// The leader confirms that it would accept a hold.
    Probe,
    /// The leader pauses the shard's writes, and commits a `Cut` entry.
    Hold,
    /// The leader ends the pause, and confirms that the log has ended at the `Cut` entry until now.
    Resume,
    /// The leader alone pins a state with all acknowledged writes.
    Take,
    /// The receiving replica pins its state, however old that is.
    TakeStale,
    /// The receiving store restarts the leases of its pins, and of their holds.
    Renew {
        /// The new lease, at most [`LEASE_MS_MAX`]. 0 releases the pins and ends their holds.
        lease_ms: u32,
    },
}

/// The payload of a `Pin` query. Repeating it does no harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PinRequest {
    /// The snapshot.
    pub id: PinId,
    /// The action.
    pub step: PinStep,
}

impl PinRequest {
    /// Returns the payload of the query.
    pub fn encode(self) -> Bytes {
        let mut out = Vec::new();
        out.put_u64(self.id.0);
        match self.step {
            PinStep::Probe => out.put_u8(1),
            PinStep::Hold => out.put_u8(2),
            PinStep::Resume => out.put_u8(3),
            PinStep::Take => out.put_u8(4),
            PinStep::TakeStale => out.put_u8(5),
            PinStep::Renew { lease_ms } => {
                out.put_u8(6);
                out.put_u32(lease_ms);
            }
        }
        out.into()
    }

    /// Decodes the payload of a query.
    ///
    /// # Errors
    /// Fails if the payload is malformed, or the lease is too long.
    pub fn decode(payload: Bytes) -> Result<PinRequest, WireError> {
        let mut reader = Reader::new(payload);
        let id = PinId(reader.u64()?);
        let step = match reader.u8()? {
            1 => PinStep::Probe,
            2 => PinStep::Hold,
            3 => PinStep::Resume,
            4 => PinStep::Take,
            5 => PinStep::TakeStale,
            6 => {
                let lease_ms = reader.u32()?;
                check_limit("lease of a pin", lease_ms as usize, LEASE_MS_MAX as usize)?;
                PinStep::Renew { lease_ms }
            }
            got => return Err(WireError::invalid("pin step", got)),
        };
        reader.finish().map(|()| PinRequest { id, step })
    }
}

/// The reason for which a step has failed. The client starts again with a new [`PinId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, zerocopy::TryFromBytes)]
#[repr(u8)]
pub enum Refusal {
    /// The shard has a hold, or has had one too recently.
    #[error("another snapshot has just paused its writes; retry, or take fewer snapshots")]
    HeldRecently = 2,
    /// The shard has its maximum number of pins.
    #[error("it has too many open snapshots; release one, or wait 30 s if their clients have ended")]
    TooMany = 3,
    /// Pins keep too many flushed memtables.
    #[error("open snapshots use the store's memory for them; release one")]
    NoMemory = 4,
    /// The leader or its followers lack disk space.
    #[error("its disks are full; free space on the nodes, or add a node")]
    NoSpace = 5,
    /// The log has gone on after the cut, or the leader has no pin of it.
    #[error("its leader changed, or another shard took too long to pause; check `kvctl status`")]
    Interrupted = 6,
    /// A transaction that has locked keys of the shard does not end.
    #[error("a transaction keeps some of its keys locked; run `kvctl doctor` if this lasts")]
    Locked = 7,
}

/// The payload of the reply to a `Pin` query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PinReply {
    /// A probe or a renewal has succeeded.
    Done,
    /// Another step has succeeded.
    Pinned {
        /// The store that replies.
        store: StoreId,
        /// The last entry that the pin includes.
        index: u64,
        /// The log time by which the pin judges TTLs, ms.
        log_time_ms: u64,
        /// The store's steady clock when it took the pin, Unix ms.
        wall_ms: u64,
    },
    /// The step has failed.
    Refused(Refusal),
}

impl PinReply {
    /// Returns the payload of the reply.
    pub fn encode(self) -> Bytes {
        let mut out = Vec::new();
        match self {
            PinReply::Done => out.put_u8(0),
            PinReply::Pinned { store, index, log_time_ms, wall_ms } => {
                out.put_u8(1);
                store.encode(&mut out);
                [index, log_time_ms, wall_ms].into_iter().for_each(|field| out.put_u64(field));
            }
            PinReply::Refused(refusal) => out.put_u8(refusal as u8),
        }
        out.into()
    }

    /// Decodes the payload of a reply.
    ///
    /// # Errors
    /// Fails if the payload is malformed.
    pub fn decode(payload: Bytes) -> Result<PinReply, WireError> {
        let mut reader = Reader::new(payload);
        let reply = match reader.u8()? {
            0 => PinReply::Done,
            1 => {
                let store = StoreId::decode(&mut reader)?;
                PinReply::Pinned { store, index: reader.u64()?, log_time_ms: reader.u64()?, wall_ms: reader.u64()? }
            }
            code => PinReply::Refused(variant(code, "pin reply")?),
        };
        reader.finish().map(|()| reply)
    }
}

/// Names a pinned state. The ID is not enough, because a late copy of a request can pin a later state under it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PinPoint {
    /// The snapshot.
    pub id: PinId,
    /// The last entry that the pin includes.
    pub index: u64,
    /// The log time by which the pin judges TTLs, ms.
    pub log_time_ms: u64,
}

/// The payload of a `PinnedScan` query. The reply is that of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PinnedScan {
    /// The state to read.
    pub at: PinPoint,
    /// The page to read.
    pub request: ScanRequest,
}

impl PinnedScan {
    /// Returns the payload of the query.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        [self.at.id.0, self.at.index, self.at.log_time_ms].into_iter().for_each(|field| out.put_u64(field));
        out.put(&self.request.encode());
        out.into()
    }

    /// Decodes the payload of a query.
    ///
    /// # Errors
    /// As for [`ScanRequest::decode`].
    pub fn decode(payload: Bytes) -> Result<PinnedScan, WireError> {
        let mut reader = Reader::new(payload);
        let at = PinPoint { id: PinId(reader.u64()?), index: reader.u64()?, log_time_ms: reader.u64()? };
        Ok(PinnedScan { at, request: ScanRequest::decode(reader.into_remaining())? })
    }
}
