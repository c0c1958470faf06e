//! Keys on their way: what is asked of each, and those of one shard together.

use crate::call::CallId;
use ringkv_wire::msg::client::ReadLevel;

/// One key of a call, on its way; key and value stay in the call. There are many of them, and each is moved several times: it is kept small.
#[derive(Debug)]
pub(crate) struct QueuedKey {
    pub call: CallId,
    pub index: u32,
    pub attempts: u16,
    /// A write of which an earlier attempt ended without a definite refusal.
    pub maybe_applied: bool,
    /// What a read must reflect; none: a write.
    pub level: Option<ReadLevel>,
    /// A write's sequence, which is to be finished even when its call is gone; 0: it has none yet.
    pub seq: u64,
}

const _: () = assert!(size_of::<QueuedKey>() <= 24);

impl QueuedKey {
    pub fn read(call: CallId, at: u32, level: ReadLevel) -> QueuedKey {
        QueuedKey { level: Some(level), ..QueuedKey::write(call, at) }
    }

    pub fn write(call: CallId, index: u32) -> QueuedKey {
        QueuedKey { call, index, attempts: 0, maybe_applied: false, level: None, seq: 0 }
    }

    pub fn is_write(&self) -> bool {
        self.level.is_none()
    }
}

/// Keys of one shard in a request.
#[derive(Debug)]
pub(crate) struct ShardBatch {
    /// Place in the session's list of shards.
    pub shard: usize,
    pub items: Vec<QueuedKey>,
    /// How long they had waited, all together.
    pub queued_ns: u64,
}
