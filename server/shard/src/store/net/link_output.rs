//! The output of one link to a peer, with backpressure.
//!
//! A message is encoded at once while the connection keeps up. Otherwise it waits in a queue, where an append shares
//! its entries with the Raft log. Raft's window per follower usually keeps that queue short. Dropping an append instead
//! would make the follower reject all later ones, which would then cross the slow link twice.

use crate::host::{ConnId, SharedHost};
use crate::store::net::shared_frames::{Insertions, SharedFrames};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::limits;
use ringkv_wire::msg::peer::PeerMessage;
use std::collections::VecDeque;

/// Encoded and unsent bytes above which messages wait in the queue.
const BACKLOG_BYTES: usize = 2 << 20;
/// A Raft message above this size gets its own frames, which share the body of its last entry with the log.
const SHARED_BYTES_MIN: usize = 128 << 10;
/// Queued bytes above which messages are dropped. Their senders retry.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Bookkeeping that each queued message adds to its encoded size.
const QUEUED_OVERHEAD_BYTES: usize = 256;
/// Encoded and unsent bytes above which meta messages are dropped.
const META_BACKLOG_BYTES_MAX: usize = 16 << 20;

enum Queued {
    Raft(PeerMessage),
    /// The kind and the body of any other message.
    Encoded(Kind, Vec<u8>),
}

impl Queued {
    fn bytes(&self) -> usize {
        let encoded_bytes = match self {
            Queued::Raft(message) => message.encoded_bytes(),
            Queued::Encoded(_, body) => body.len(),
        };
        encoded_bytes + QUEUED_OVERHEAD_BYTES
    }
}

/// The messages of one link that the host has not taken yet.
#[derive(Default)]
pub(super) struct LinkOutput {
    /// The frames of this iteration, up to the last large message.
    shared: SharedFrames,
    /// The later frames of this iteration.
    frames: Vec<u8>,
    /// Offset in `frames` of the unfinished frame, which accepts further Raft messages.
    open_frame: Option<usize>,
    /// Size of the last output. The next buffer reserves twice as much.
    last_bytes: usize,
    /// The host's backlog at the last check.
    backlog_bytes: usize,
    queue: VecDeque<Queued>,
    queued_bytes: usize,
}

impl LinkOutput {
    fn has_room(&self) -> bool {
        self.backlog_bytes + self.shared.bytes() + self.frames.len() <= BACKLOG_BYTES
    }

    /// Returns whether messages are waiting for the host's backlog to shrink.
    pub(super) fn has_queue(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns whether [`LinkOutput::send`] has nothing to do.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.backlog_bytes + self.shared.bytes() + self.frames.len() + self.queued_bytes == 0
    }

    pub(super) fn push_raft(&mut self, message: PeerMessage) {
        if self.has_room() && !self.has_queue() {
            return self.encode_raft(&message);
        }
        self.enqueue(Queued::Raft(message));
    }

    pub(super) fn push_encoded(&mut self, kind: Kind, body: &[u8]) {
        if self.has_room() && !self.has_queue() {
            return self.encode(kind, body);
        }
        self.enqueue(Queued::Encoded(kind, body.to_vec()));
    }

    /// Adds a meta message or a heartbeat ahead of the queue. Returns `false` if the message was dropped.
    pub(super) fn push_ahead(&mut self, kind: Kind, body: &[u8]) -> bool {
        let fits = self.backlog_bytes + self.shared.bytes() + self.frames.len() <= META_BACKLOG_BYTES_MAX;
        if fits {
            self.encode(kind, body);
        }
        fits
    }

    /// Adds a progress message, unless the link is congested.
    pub(super) fn push_progress(&mut self, bytes: u64) {
        if self.has_room() {
            self.close_frame();
            frame::encode(Kind::Progress, bytes, &[], &mut self.frames);
        }
    }

    fn enqueue(&mut self, queued: Queued) {
        if self.queued_bytes <= QUEUE_BYTES_MAX {
            self.queued_bytes += queued.bytes();
            self.queue.push_back(queued);
        }
    }

    fn encode(&mut self, kind: Kind, body: &[u8]) {
        self.close_frame();
        frame::encode(kind, 0, body, &mut self.frames);
    }

    fn encode_raft(&mut self, message: &PeerMessage) {
        let bytes = message.encoded_bytes();
        if bytes > SHARED_BYTES_MIN {
            self.close_frame();
            let start = frame::begin(&mut self.frames);
            let tail = message.encode_head(&mut self.frames).cloned().unwrap_or_default();
            let mut insertions = Insertions::default();
            insertions.push(self.frames.len(), tail);
            return self.shared.finish((Kind::Peer, 0), start, &mut self.frames, insertions);
        }
        if self.open_frame.is_some_and(|start| self.frames.len() - start + bytes > limits::FRAME_BYTES_MAX) {
            self.close_frame();
        }
        if self.frames.is_empty() {
            self.frames.reserve((2 * self.last_bytes).min(limits::FRAME_BYTES_MAX));
        }
        self.open_frame.get_or_insert_with(|| frame::begin(&mut self.frames));
        message.encode(&mut self.frames);
    }

    fn close_frame(&mut self) {
        if let Some(start) = self.open_frame.take() {
            frame::finish(Kind::Peer, 0, start, &mut self.frames);
        }
    }

    /// Passes this iteration's frames to the host, followed by as much of the queue as the host's backlog allows.
    pub(super) fn send(&mut self, host: &SharedHost, conn: ConnId) {
        if self.backlog_bytes > 0 {
            self.backlog_bytes = host.backlog_bytes(conn);
        }
        while self.has_room()
            && let Some(queued) = self.queue.pop_front()
        {
            self.queued_bytes -= queued.bytes();
            match queued {
                Queued::Raft(message) => self.encode_raft(&message),
                Queued::Encoded(kind, body) => self.encode(kind, &body),
            }
        }
        self.close_frame();
        if !self.frames.is_empty() || self.shared.bytes() > 0 {
            self.last_bytes = self.frames.len();
            self.shared.send(host, conn, &mut self.frames);
            self.backlog_bytes = host.backlog_bytes(conn);
        }
    }
}
