//! Keys on their way: what is asked of each, and those of one shard together.

use crate::call::CallId;
use ringkv_wire::msg::client::ReadLevel;

/// One key of a call, on its way; key and value stay in the call. There are many of them, and each is moved several times: it is kept small.
#[derive(Debug)]
pub(crate) struct Item {
    pub call: CallId,
    pub at: u32,
    pub attempts: u16,
    /// A write of which an earlier attempt ended without a definite refusal.
    pub undecided: bool,
    /// What a read must reflect; none: a write.
    pub level: Option<ReadLevel>,
    /// A write's sequence, which is to be finished even when its call is gone; 0: it has none yet.
    pub seq: u64,
}

const _: () = assert!(size_of::<Item>() <= 24);

impl Item {
    pub fn read(call: CallId, at: u32, level: ReadLevel) -> Item {
        Item { level: Some(level), ..Item::write(call, at) }
    }

    pub fn write(call: CallId, at: u32) -> Item {
        Item { call, at, attempts: 0, undecided: false, level: None, seq: 0 }
    }

    pub fn is_write(&self) -> bool {
        self.level.is_none()
    }
}

/// Keys of one shard in a request.
#[derive(Debug)]
pub(crate) struct Part {
    /// Place in the session's list of shards.
    pub shard: usize,
    pub items: Vec<Item>,
    /// How long they had waited, all together.
    pub queued_ns: u64,
}
