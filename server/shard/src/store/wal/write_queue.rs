//! The queue of the inputs that add entries to the WAL: client requests, and appends from leaders.
//!
//! An input passes two stages before any replica sees it, so a wait is like a delay in the network:
//!
//! 1. It is *held* until the group commit window closes. Eventual jobs obey the same window in their own queue.
//! 2. A large input then *waits* while the WAL is backlogged. Otherwise the store would refuse or drop it, and the
//!    value would cross the network again. Later inputs wait behind it, which keeps appends in order. Only a lock
//!    write overtakes the inputs of other connections.
//!
//! Heartbeats and votes never pass through this queue.

use crate::counters::StoreCounters;
use crate::host::ConnId;
use crate::store::consensus::requests::write::is_lock_request;
use crate::store::env::Env;
use crate::store::net::ReplyTo;
use crate::store::slice::APPLY_ITERATIONS;
use crate::store::wal::WalState;
use crate::store::wal::window::{CommitWindow, Load};
use ringkv_core::share::Shares;
use ringkv_wire::entry::{Entry, EntryKind, Operations};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::client::WriteRequest;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use std::collections::VecDeque;

/// Only an input of at least this size starts a queue. A smaller one is cheap to send again.
const LARGE_BYTES_MIN: usize = 64 << 10;
/// Longest wait, ns. It is below the client's attempt timeout of 1 s.
const WAIT_NS: u64 = 500_000_000;

/// Held inputs below this size are cheap enough to be released after a full slice of input.
const CHEAP_BYTES: usize = 8 << 10;
/// Held inputs of this size are never postponed.
const POSTPONED_BYTES_MAX: usize = 256 << 10;

/// An input that adds entries to the WAL.
pub(crate) enum WriteInput {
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

/// The held and the waiting inputs. Between iterations, the held ones total less than 256 KiB, and the waiting ones at
/// most half of `buffer_bytes`.
#[derive(Default)]
pub(crate) struct WriteQueue {
    pub(crate) window: CommitWindow,
    /// The held inputs of each kind, in arrival order.
    requests: VecDeque<WriteInput>,
    appends: VecDeque<WriteInput>,
    /// The size of the held inputs, including the eventual jobs, which wait in their own queue.
    bytes: usize,
    /// The number of operations in `requests`.
    operations: usize,
    /// An election, a read or a membership change may depend on a held append.
    is_urgent: bool,
    /// An input has waited for longer than its own iteration.
    has_waited: bool,
    /// The number of iterations for which the release has been due.
    postponements: u32,
    /// Write operations that clients have sent in this iteration.
    new_writes: usize,
    /// The waiting inputs, each with the end of its wait in boot ns.
    waiting: VecDeque<(u64, WriteInput)>,
    waiting_bytes: usize,
    /// The number of waiting requests of each connection.
    waiting_requests: Shares<ConnId>,
}

impl WriteQueue {
    fn may_overtake(&self, input: &WriteInput) -> bool {
        let WriteInput::Request(reply_to, request) = input else { return false };
        request.body.len() < LARGE_BYTES_MIN && self.waiting_requests.of(reply_to.conn) == 0 && is_lock_request(request)
    }

    pub(crate) fn has_held(&self) -> bool {
        self.bytes > 0
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the time of the next release, boot ns, or `u64::MAX` if nothing is held.
    pub(crate) fn next_release_ns(&self) -> u64 {
        match () {
            _ if !self.has_held() => u64::MAX,
            _ if self.is_urgent => 0,
            _ => self.window.closes_ns(self.bytes),
        }
    }

    /// Returns the time at which an input must move on, boot ns. A finished WAL write wakes the loop earlier.
    pub(crate) fn next_deadline_ns(&self) -> u64 {
        self.next_release_ns().min(self.waiting.front().map_or(u64::MAX, |(until_ns, _)| *until_ns))
    }

    /// Holds one part of a client's write.
    pub(crate) fn add_request(&mut self, reply_to: ReplyTo, request: WriteRequest) {
        let operations = Operations::announced_count(&request.body);
        self.operations += operations;
        self.count_writes(operations);
        self.add_bytes(size_of::<WriteRequest>() + request.body.len());
        self.requests.push_back(WriteInput::Request(reply_to, request));
    }

    /// Holds an append. Only client writes may wait: a probe or any other entry releases everything before it.
    pub(crate) fn add_append(&mut self, from: StoreId, message: PeerMessage) {
        let PeerBody::Append { entries, .. } = &message.body else { return };
        self.is_urgent |= entries.is_empty() || entries.iter().any(|entry| entry.kind != EntryKind::Operations);
        self.add_bytes(entries.iter().map(Entry::encoded_bytes).sum::<usize>().max(1));
        self.appends.push_back(WriteInput::Append(from, message));
    }

    /// Counts held input toward the size that closes the window early.
    pub(crate) fn add_bytes(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Counts write operations that a client has sent toward the load.
    pub(crate) fn count_writes(&mut self, operations: usize) {
        self.new_writes += operations;
    }

    /// Closes the window if appends are held, because a follower read may need their entries.
    pub(crate) fn hurry_appends(&mut self) {
        self.is_urgent |= !self.appends.is_empty();
    }

    /// Measures this iteration's load. The store's replicas have `open_writes` unanswered operations.
    pub(crate) fn observe_load(&mut self, env: &Env, now: Now, keys_read: u64, open_writes: usize, is_syncing: bool) {
        let writes = std::mem::take(&mut self.new_writes);
        let open_writes = (self.operations + open_writes).saturating_sub(writes);
        self.window.observe(now.boot_ns, Load { open_writes, writes, keys_read, is_syncing }, || env.host.cpu_ns());
    }

    /// Returns whether a release that is due should wait for the next iteration, which follows at once.
    ///
    /// Applying in slices answers the writers in several steps. Their next writes must still share one batch.
    pub(crate) fn postpone(&mut self, now: Now, is_applying: bool, is_slice_spent: bool) -> bool {
        let limit = if is_applying { APPLY_ITERATIONS } else { u32::from(is_slice_spent && self.bytes >= CHEAP_BYTES) };
        let may_wait = self.postponements < limit && !self.is_urgent && self.bytes < POSTPONED_BYTES_MAX;
        let is_postponed = may_wait && self.next_release_ns() <= now.boot_ns;
        self.postponements += u32::from(is_postponed);
        is_postponed
    }

    /// Returns whether the window has closed. The caller must then take all inputs from [`WalState::next_released`].
    pub(crate) fn try_release(&mut self, now: Now, counters: &mut StoreCounters) -> bool {
        if now.boot_ns < self.next_release_ns() {
            self.has_waited = self.has_held();
            return false;
        }
        counters.group_commits_delayed += u64::from(self.has_waited);
        self.window.on_release(now.boot_ns);
        self.bytes = 0;
        self.operations = 0;
        self.is_urgent = false;
        self.has_waited = false;
        self.postponements = 0;
        true
    }
}

impl WalState {
    /// Returns the next released input that need not wait. Inputs leave one at a time, because each adds to the backlog
    /// that decides about the next.
    pub(crate) fn next_released(&mut self, env: &Env, now: Now) -> Option<WriteInput> {
        loop {
            let input = self.writes.appends.pop_front().or_else(|| self.writes.requests.pop_front())?;
            let bytes = input.bytes();
            if !self.writes.has_waiting() && (bytes < LARGE_BYTES_MIN || !self.is_behind(env)) {
                return Some(input);
            }
            if self.writes.may_overtake(&input) {
                return Some(input);
            }
            if let WriteInput::Request(reply_to, _) = &input {
                self.writes.waiting_requests.add(reply_to.conn, 1);
            }
            self.writes.waiting_bytes += bytes;
            self.writes.waiting.push_back((now.boot_ns + WAIT_NS, input));
        }
    }

    /// Returns the oldest waiting input if the WAL has room for it, or if it exceeds the bounds on time or memory.
    pub(crate) fn next_waiting(&mut self, env: &Env, now: Now) -> Option<WriteInput> {
        let may_pass = !self.is_behind(env) || self.writes.waiting_bytes > env.buffer_bytes() / 2;
        let (_, input) = self.writes.waiting.pop_front_if(|(until_ns, _)| may_pass || *until_ns <= now.boot_ns)?;
        self.writes.waiting_bytes -= input.bytes();
        if let WriteInput::Request(reply_to, _) = &input {
            self.writes.waiting_requests.remove(reply_to.conn, 1);
        }
        Some(input)
    }

    /// Returns whether the WAL has a backlog that it is working off.
    fn is_behind(&self, env: &Env) -> bool {
        self.is_backlogged(&env.config.limits) && !self.is_disk_full() && env.failed.is_none()
    }
}
