//! Handles for the keys that are queued or in flight, and per-shard batches of them.

use crate::call::CallId;
use ringkv_wire::msg::client::ReadLevel;

/// One of a shard's queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Write,
    /// Reads that only the leader serves.
    Linearizable,
    /// The same after the leader has answered that they need the disk. They would otherwise hold up the cached keys.
    Uncached,
    Bounded,
    Any,
}

impl Lane {
    /// All lanes, in the order in which they send.
    pub const ALL: [Lane; 5] = [Lane::Write, Lane::Linearizable, Lane::Uncached, Lane::Bounded, Lane::Any];

    pub fn of_read(level: ReadLevel) -> Lane {
        match level {
            ReadLevel::Linearizable | ReadLevel::ReadIndex => Lane::Linearizable,
            ReadLevel::Bounded(_) => Lane::Bounded,
            ReadLevel::Any => Lane::Any,
        }
    }

    /// Returns whether a follower may serve the lane's keys.
    pub fn is_stale(self) -> bool {
        matches!(self, Lane::Bounded | Lane::Any)
    }
}

/// A handle for one key of a call, held by a queue or a request. The key and value bytes stay in the call table.
///
/// Thousands of handles exist at once and each is moved several times, so the struct is limited to 24 bytes.
#[derive(Debug)]
pub(crate) struct QueuedKey {
    pub call: CallId,
    pub index: u32,
    pub attempts: u16,
    /// True for a write if an earlier attempt ended without a definite rejection.
    pub maybe_applied: bool,
    pub lane: Lane,
    /// A write's sequence number, or 0 if none is assigned yet. It is kept here because the sequence must be finished
    /// even if the call no longer exists.
    pub seq: u64,
}

const _: () = assert!(size_of::<QueuedKey>() <= 24);

impl QueuedKey {
    pub fn read(call: CallId, at: u32, level: ReadLevel) -> QueuedKey {
        QueuedKey { lane: Lane::of_read(level), ..QueuedKey::write(call, at) }
    }

    pub fn write(call: CallId, index: u32) -> QueuedKey {
        QueuedKey { call, index, attempts: 0, maybe_applied: false, lane: Lane::Write, seq: 0 }
    }

    pub fn is_write(&self) -> bool {
        self.lane == Lane::Write
    }
}

/// The keys that one request carries for one shard.
#[derive(Debug)]
pub(crate) struct ShardBatch {
    /// An index into `Session::shards`.
    pub shard: usize,
    pub lane: Lane,
    pub items: Vec<QueuedKey>,
    /// The time from submission to sending, summed over the keys.
    pub queued_ns: u64,
    /// The encoded size of writes. It is 0 for reads.
    pub write_bytes: usize,
}
