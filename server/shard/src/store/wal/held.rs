//! The writes that wait for the group commit window: client requests, appends from leaders, and eventual jobs.
//!
//! The store holds these *inputs* before any replica sees them, so a wait is like a delay in the network. Every other
//! input is handled at once. The records of an iteration still go to the WAL in that same iteration.

use crate::host::Host;
use crate::store::Store;
use crate::store::net::ReplyTo;
use crate::store::wal::backpressure::WriteInput;
use crate::store::wal::window::{CommitWindow, Load};
use ringkv_wire::entry::{Entry, EntryKind, Operations};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::client::WriteRequest;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};

/// The held inputs, in arrival order. Between iterations they total less than 64 KiB.
#[derive(Default)]
pub(crate) struct HeldWrites {
    window: CommitWindow,
    requests: Vec<(ReplyTo, WriteRequest)>,
    appends: Vec<(StoreId, PeerMessage)>,
    /// The size of the inputs, including the eventual jobs, which wait in their own queue.
    bytes: usize,
    /// The number of operations in `requests`.
    operations: usize,
    /// An election, a read or a membership change may depend on a held append.
    is_urgent: bool,
    /// An input has waited for longer than its own iteration.
    has_waited: bool,
    /// Write operations that clients have sent in this iteration.
    new_writes: usize,
    /// The number of keys that the store had read at the last iteration.
    reads: u64,
}

impl HeldWrites {
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Returns the time of the next release, boot ns, or `u64::MAX` if nothing is held.
    pub(crate) fn next_deadline_ns(&self) -> u64 {
        match () {
            _ if self.is_empty() => u64::MAX,
            _ if self.is_urgent => 0,
            _ => self.window.closes_ns(self.bytes),
        }
    }

    /// Holds one part of a client's write.
    pub(crate) fn add_request(&mut self, reply_to: ReplyTo, request: WriteRequest) {
        let operations = Operations::announced_count(&request.body);
        self.operations += operations;
        self.count_writes(operations);
        self.add_bytes(size_of::<WriteRequest>() + request.body.len());
        self.requests.push((reply_to, request));
    }

    /// Holds an append. Only client writes may wait: a probe or any other entry releases everything before it.
    pub(crate) fn add_append(&mut self, from: StoreId, message: PeerMessage) {
        let PeerBody::Append { entries, .. } = &message.body else { return };
        self.is_urgent |= entries.is_empty() || entries.iter().any(|entry| entry.kind != EntryKind::Operations);
        self.add_bytes(entries.iter().map(Entry::encoded_bytes).sum::<usize>().max(1));
        self.appends.push((from, message));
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
}

impl<H: Host> Store<H> {
    /// Measures this iteration's load, and passes the held inputs to their replicas if the window has closed.
    pub(crate) fn release_held_writes(&mut self, now: Now) {
        let reads = self.counters.reads + self.eventual.keys_read;
        let held = &mut self.wal.held;
        let writes = std::mem::take(&mut held.new_writes);
        let unanswered = held.operations + self.consensus.pending_operations() + self.eventual.open_writes;
        let reads = reads - std::mem::replace(&mut held.reads, reads);
        held.window.observe(now.boot_ns, Load { open_writes: unanswered.saturating_sub(writes), writes, reads });
        if now.boot_ns < held.next_deadline_ns() {
            held.has_waited = !held.is_empty();
            return;
        }
        self.counters.group_commits_delayed += u64::from(held.has_waited);
        held.window.on_release(now.boot_ns);
        (held.bytes, held.operations, held.is_urgent, held.has_waited) = (0, 0, false, false);
        let (mut appends, mut requests) = (std::mem::take(&mut held.appends), std::mem::take(&mut held.requests));
        appends.drain(..).for_each(|(from, message)| self.admit_write(now, WriteInput::Append(from, message)));
        requests
            .drain(..)
            .for_each(|(reply_to, request)| self.admit_write(now, WriteInput::Request(reply_to, request)));
        self.propose_open_entries(now);
        (self.wal.held.appends, self.wal.held.requests) = (appends, requests);
    }
}
