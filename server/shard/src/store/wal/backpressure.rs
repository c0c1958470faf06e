//! Backpressure for large writes: they wait while the WAL is backlogged.
//!
//! Otherwise the store would refuse the request or drop the append, and the value would cross the network again. Later
//! writes queue behind a waiting one, which keeps appends in order. Heartbeats and votes never pass through this queue.

use crate::host::Host;
use crate::store::Store;
use crate::store::net::ReplyTo;
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::client::WriteRequest;
use ringkv_wire::msg::peer::PeerMessage;
use std::collections::VecDeque;

/// Only an input of at least this size starts a queue. A smaller one is cheap to send again.
const LARGE_BYTES_MIN: usize = 64 << 10;
/// Longest wait, ns. It is below the client's attempt timeout of 1 s.
const WAIT_NS: u64 = 500_000_000;

/// An input that adds entries to the WAL.
pub(super) enum WriteInput {
    Request(ReplyTo, WriteRequest),
    Append(StoreId, PeerMessage),
}

impl WriteInput {
    fn bytes(&self) -> usize {
        let payload_bytes = match self {
            WriteInput::Request(_, request) => request.body.len(),
            WriteInput::Append(_, message) => message.encoded_bytes(),
        };
        size_of::<WriteInput>() + payload_bytes
    }
}

/// The inputs that wait for the WAL, each with the end of its wait in boot ns. They take at most half of
/// `buffer_bytes` between iterations.
#[derive(Default)]
pub(crate) struct WaitingWrites {
    queue: VecDeque<(u64, WriteInput)>,
    bytes: usize,
}

impl WaitingWrites {
    /// Returns the time at which the oldest input stops waiting, boot ns. A finished WAL write wakes the loop earlier.
    pub(crate) fn next_deadline_ns(&self) -> u64 {
        self.queue.front().map_or(u64::MAX, |(until_ns, _)| *until_ns)
    }
}

impl<H: Host> Store<H> {
    /// Passes `input` to its replica, or queues it. The caller then calls [`Store::propose_open_entries`].
    pub(super) fn admit_write(&mut self, now: Now, input: WriteInput) {
        let bytes = input.bytes();
        if self.wal.waiting.queue.is_empty() && (bytes < LARGE_BYTES_MIN || !self.is_wal_behind()) {
            return self.run_write(now, input);
        }
        self.wal.waiting.bytes += bytes;
        self.wal.waiting.queue.push_back((now.boot_ns + WAIT_NS, input));
    }

    /// Passes on the waiting inputs for which the WAL has room, and those beyond the bounds on time and memory.
    pub(crate) fn resume_waiting_writes(&mut self, now: Now) {
        if self.wal.waiting.queue.is_empty() {
            return;
        }
        while (!self.is_wal_behind()
            || self.wal.waiting.bytes > self.buffer_bytes() / 2
            || self.wal.waiting.next_deadline_ns() <= now.boot_ns)
            && let Some((_, input)) = self.wal.waiting.queue.pop_front()
        {
            self.wal.waiting.bytes -= input.bytes();
            self.run_write(now, input);
        }
        self.propose_open_entries(now);
    }

    /// Returns whether the WAL has a backlog that it is working off.
    fn is_wal_behind(&self) -> bool {
        self.wal.is_backlogged(&self.config.limits) && !self.wal.is_disk_full() && self.failed.is_none()
    }

    fn run_write(&mut self, now: Now, input: WriteInput) {
        match input {
            WriteInput::Request(reply_to, request) => self.handle_write(now, reply_to, request, false),
            WriteInput::Append(from, message) => self.on_peer_message(now, from, message),
        }
    }
}
