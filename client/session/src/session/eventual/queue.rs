//! The queue of one eventual shard, from which operations with equal settings leave in batches.
//!
//! An operation may overtake earlier ones to join a batch. The updates of one key keep their order: a store orders only
//! the operations of one request, so an update waits while another request has an update of its key in flight. Reads
//! and increments wait for nothing.

use super::attempts::{FirstAttempt, Subject};
use super::owners::Tried;
use crate::call::CallId;
use crate::call::eventual::{EventualCall, EventualOp};
use crate::overload::key_window::KeyWindow;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::hash::key_hash;
use std::collections::VecDeque;

/// Maximum number of operations in a request.
const BATCH_OPS_MAX: usize = 256;
/// Maximum size of a request, unless a single operation is larger.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum number of operations that a batch may overtake. It bounds the work of a poll.
const OVERTAKEN_MAX: usize = 1024;
/// Size of a [`KeySet`], in words.
const KEY_SET_WORDS: usize = 128;
/// Maximum number of requests in flight per queue.
const WINDOW_REQUESTS: usize = 16;
/// A queue sends no further request while this many bytes are in flight.
const WINDOW_BYTES: usize = 4 << 20;
/// Number of polls after which a queue without operations is removed.
const UNUSED_POLLS_MAX: u8 = 8;

/// The kinds of operations. Each has its own requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpKind {
    Get,
    Inspect,
    /// An update that may be applied twice.
    Update,
    /// An update that must be applied at most once.
    Increment,
    /// The read of a page, which shares no request.
    Scan,
}

impl OpKind {
    pub const ALL: [OpKind; 5] = [OpKind::Get, OpKind::Inspect, OpKind::Update, OpKind::Increment, OpKind::Scan];

    pub fn is_write(self) -> bool {
        matches!(self, OpKind::Update | OpKind::Increment)
    }
}

/// What all operations of a request have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Settings {
    pub keyspace: KeyspaceId,
    pub kind: OpKind,
    pub quorum: Option<u8>,
    pub is_strict: bool,
}

/// An operation that is queued or in flight. Its key and value stay in the call table.
#[derive(Debug)]
pub(super) struct QueuedOp {
    pub call: CallId,
    /// The position in the order of submission.
    pub number: u64,
    pub settings: Settings,
    pub bytes: usize,
    /// Whether the caller of a get needs only the last write, and not the object.
    pub is_last_write: bool,
    /// The number of times that an owner has passed the operation on. An unfit owner serves it only after several.
    pub declines: u8,
    pub tried: Tried,
    /// Whether the present owner has refused the operation as expired.
    pub has_expired: bool,
    /// It is boxed, so that the gets of many callers fit in the CPU caches.
    pub update: Option<Box<UpdateState>>,
}

const _: () = assert!(size_of::<QueuedOp>() <= 48);

/// The state that only an operation of [`OpKind::Update`] has.
#[derive(Debug)]
pub(super) struct UpdateState {
    /// The key's bit in a [`KeySet`].
    bit: u16,
    pub subject: Subject,
    pub first: FirstAttempt,
}

impl QueuedOp {
    #[inline]
    pub fn new(call: CallId, request: &EventualCall, number: u64) -> QueuedOp {
        let kind = match request.op {
            EventualOp::Get | EventualOp::LastWrite => OpKind::Get,
            EventualOp::Inspect(_) => OpKind::Inspect,
            EventualOp::Scan(_) => OpKind::Scan,
            EventualOp::Update(Update::Increment(_)) => OpKind::Increment,
            EventualOp::Update(_) => OpKind::Update,
        };
        let keyspace = request.keyspace;
        let quorum = request.quorum;
        let is_strict = request.is_strict && kind.is_write();
        let settings = Settings { keyspace, kind, quorum, is_strict };
        let bytes = request.bytes();
        let hash = (kind == OpKind::Update).then(|| key_hash(keyspace, &request.key));
        let update = hash.and_then(|hash| {
            let bit = hash as u16 % (64 * KEY_SET_WORDS) as u16;
            let subject = Subject::of(request, hash)?;
            Some(Box::new(UpdateState { bit, subject, first: FirstAttempt::default() }))
        });
        let is_last_write = matches!(request.op, EventualOp::LastWrite);
        QueuedOp {
            call,
            number,
            settings,
            bytes,
            is_last_write,
            declines: 0,
            tried: Tried::default(),
            has_expired: false,
            update,
        }
    }

    /// Returns the key's bit in a [`KeySet`], if the operation must keep its order.
    #[inline]
    fn bit(&self) -> Option<u16> {
        self.update.as_ref().map(|update| update.bit)
    }
}

/// A bitmap of the hashes of keys. A collision only postpones an update to a later batch.
/// It is allocated by the first update.
#[derive(Clone, Debug, Default)]
struct KeySet(Option<Box<[u64; KEY_SET_WORDS]>>);

impl KeySet {
    #[inline]
    fn contains(&self, op: &QueuedOp) -> bool {
        op.bit().zip(self.0.as_ref()).is_some_and(|(bit, words)| words[usize::from(bit / 64)] & (1 << (bit % 64)) != 0)
    }

    #[inline]
    fn set(&mut self, op: &QueuedOp, is_member: bool) {
        if let Some(bit) = op.bit() {
            let words = self.0.get_or_insert_with(|| Box::new([0; KEY_SET_WORDS]));
            let word = &mut words[usize::from(bit / 64)];
            let mask = 1 << (bit % 64);
            *word = if is_member { *word | mask } else { *word & !mask };
        }
    }
}

/// The retry state of a queue's reads or writes. They are separate, because a store with a full disk serves reads.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backoff {
    /// Failures since the last success.
    pub failures: u32,
    /// The time of the last failure. The failure of a request that was sent before it does not count again.
    pub failed_ns: u64,
    /// Nothing is sent before this time.
    pub ready_ns: u64,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// The waiting operations, in the order of submission.
    pub ops: VecDeque<QueuedOp>,
    pub in_flight: usize,
    in_flight_bytes: usize,
    pub key_window: KeyWindow,
    /// The size per key of the last reply to gets. A get counts with that size in its batch and in the window.
    pub reply_bytes_per_key: usize,
    /// The keys of the updates in flight.
    updating: KeySet,
    backoff: [Backoff; 2],
    unused_polls: u8,
}

impl Queue {
    #[inline]
    pub fn insert(&mut self, op: QueuedOp) {
        match self.ops.back() {
            Some(last) if last.number > op.number => {
                self.ops.insert(self.ops.partition_point(|other| other.number < op.number), op)
            }
            _ => self.ops.push_back(op),
        }
    }

    pub fn backoff(&mut self, kind: OpKind) -> &mut Backoff {
        &mut self.backoff[usize::from(kind.is_write())]
    }

    /// Returns whether the queue has operations, and room in its window.
    pub fn may_send(&self) -> bool {
        !self.ops.is_empty() && self.in_flight < WINDOW_REQUESTS && self.in_flight_bytes <= WINDOW_BYTES
    }

    /// Removes the first operation whose kind `is_ready`, and the later ones that can share its request, up to
    /// `room` in all.
    pub fn take_batch(&mut self, room: usize, mut is_ready: impl FnMut(OpKind) -> bool) -> Vec<QueuedOp> {
        if !self.ops.iter().take(OVERTAKEN_MAX).any(|op| is_ready(op.settings.kind)) {
            return Vec::new();
        }
        let ops_max = BATCH_OPS_MAX.min(room);
        let mut batch = Vec::<QueuedOp>::with_capacity(ops_max.min(self.ops.len()));
        let mut bytes = 0;
        let mut overtaken_keys = None::<KeySet>;
        let mut overtaken = Vec::new();
        while overtaken.len() < OVERTAKEN_MAX
            && let Some(op) = self.ops.front()
        {
            let matches = batch.first().map_or_else(
                || is_ready(op.settings.kind),
                |first| first.settings == op.settings && op.settings.kind != OpKind::Scan,
            );
            if !matches || overtaken_keys.as_ref().unwrap_or(&self.updating).contains(op) {
                if op.update.is_some() {
                    overtaken_keys.get_or_insert_with(|| self.updating.clone()).set(op, true);
                }
                overtaken.extend(self.ops.pop_front());
                continue;
            }
            let reply_bytes = if op.settings.kind == OpKind::Get { self.reply_bytes_per_key } else { 0 };
            let op_bytes = op.bytes.max(reply_bytes);
            bytes += op_bytes;
            if !batch.is_empty() && (batch.len() == ops_max || bytes > BATCH_BYTES_MAX) {
                break;
            }
            batch.extend(self.ops.pop_front().map(|op| QueuedOp { bytes: op_bytes, ..op }));
        }
        overtaken.into_iter().rev().for_each(|op| self.ops.push_front(op));
        batch
    }

    /// Records that a request with `ops` is in flight. `timeout_ns` is that of the last one's call.
    pub fn on_sent(&mut self, ops: &[QueuedOp], timeout_ns: u64) {
        self.in_flight += 1;
        self.key_window.on_sent(ops.len(), timeout_ns);
        for op in ops {
            self.in_flight_bytes += op.bytes;
            self.updating.set(op, true);
        }
    }

    /// Records that the request with `ops` has ended. No other request in flight shares a bit with it.
    pub fn on_finished(&mut self, ops: &[QueuedOp]) {
        self.in_flight -= 1;
        self.key_window.on_finished(ops.len());
        for op in ops {
            self.in_flight_bytes -= op.bytes;
            self.updating.set(op, false);
        }
    }

    /// Returns whether to keep the queue. An unused one stays for a few polls, so that its buffers are reused.
    pub fn end_poll(&mut self) -> bool {
        if !self.ops.is_empty() || self.in_flight > 0 {
            self.unused_polls = 0;
            return true;
        }
        self.backoff = Default::default();
        self.unused_polls += 1;
        self.unused_polls < UNUSED_POLLS_MAX && self.ops.capacity() <= BATCH_OPS_MAX
    }
}
