//! Per-follower replication progress and flow control (Raft §5.3), modeled on the `tracker` package of etcd-io/raft.

use super::ProgressState;
use ringkv_wire::hello::Link;
use std::collections::VecDeque;

/// Maximum encoded size of the entries in one append. A larger entry is sent alone.
pub(super) const APPEND_BYTES_MAX: usize = 128 << 10;
/// An entry above this encoded size travels on the bulk link, so that it does not delay the appends of other shards.
pub(super) const LARGE_ENTRY_BYTES: usize = 1 << 20;
/// Maximum number of appends in flight to one follower.
const IN_FLIGHT_MESSAGES_MAX: usize = 64;
/// No further append is sent to a follower while this many bytes are in flight.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// With this many appends in flight, new entries wait for an acknowledgment or for [`BATCH_ENTRIES_MIN`] entries.
const BATCH_FROM_IN_FLIGHT: usize = 4;
/// Number of unsent entries that ends the wait for a larger batch.
const BATCH_ENTRIES_MIN: u64 = 256;

/// The leader's view of one follower in the current term.
#[derive(Debug)]
pub(super) struct Progress {
    pub state: ProgressState,
    /// The follower's log is durable and matches the leader's up to this index (`matchIndex`).
    pub matched: u64,
    /// The next index to send (`nextIndex`).
    pub next: u64,
    /// In the `Probe` state: a probe is in flight. A later heartbeat reply allows another one.
    pub paused: bool,
    /// (last index, encoded bytes) of each append in flight.
    in_flight: VecDeque<(u64, usize)>,
    in_flight_bytes: usize,
    /// The link of the appends in flight.
    pub link: Link,
    /// The highest round that the follower has acknowledged.
    pub acked_round: u64,
    /// Boot time of the follower's last reply.
    pub last_contact_ns: u64,
    /// Boot time from which retransmission timeouts run: when `matched` last rose, or a probe or first append was sent.
    pub last_progress_ns: u64,
    /// Boot time of the outstanding WAL read for this follower, if any.
    pub fetch_started_ns: Option<u64>,
    /// In the `Snapshot` state: the boot time at which to probe again.
    pub snapshot_retry_ns: u64,
    /// (position in `Effects::send`, encoded bytes) of the latest append, to which more entries may be added.
    pub open_append: (usize, usize),
}

impl Progress {
    pub fn new(next: u64, now_ns: u64) -> Progress {
        Progress {
            state: ProgressState::Probe,
            matched: 0,
            next,
            paused: false,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            link: Link::Append,
            acked_round: 0,
            last_contact_ns: now_ns,
            last_progress_ns: now_ns,
            fetch_started_ns: None,
            snapshot_retry_ns: 0,
            open_append: (usize::MAX, 0),
        }
    }

    /// Returns whether the in-flight limits allow another append.
    pub fn has_capacity(&self) -> bool {
        self.in_flight.len() < IN_FLIGHT_MESSAGES_MAX && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX
    }

    /// Returns whether an append with entries awaits its acknowledgment.
    pub fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Selects the link of the next appends. Returns `false` if they must wait for the appends on another link, which
    /// they could otherwise overtake.
    pub fn select_link(&mut self, link: Link) -> bool {
        if !self.has_in_flight() {
            self.link = link;
        }
        self.link == link
    }

    /// Returns whether the `unsent` entries should wait to form a larger batch.
    pub fn should_batch(&self, unsent: u64) -> bool {
        self.in_flight.len() >= BATCH_FROM_IN_FLIGHT && unsent < BATCH_ENTRIES_MIN
    }

    /// Records that an append ending at index `last` was sent.
    pub fn on_sent(&mut self, last: u64, bytes: usize) {
        self.in_flight.push_back((last, bytes));
        self.in_flight_bytes += bytes;
        self.next = last + 1;
    }

    /// Records that the latest append grew by `bytes` and now ends at index `last`.
    pub fn extend_last_sent(&mut self, last: u64, bytes: usize) {
        if let Some(newest) = self.in_flight.back_mut() {
            *newest = (last, newest.1 + bytes);
            self.in_flight_bytes += bytes;
        }
        self.next = last + 1;
    }

    /// Records that the follower has acknowledged all entries up to `index`.
    pub fn on_ack(&mut self, index: u64, now_ns: u64) {
        if index > self.matched {
            self.matched = index;
            self.last_progress_ns = now_ns;
        }
        self.next = self.next.max(self.matched + 1);
        while self.in_flight.front().is_some_and(|sent| sent.0 <= index) {
            self.in_flight_bytes -= self.in_flight.pop_front().map_or(0, |sent| sent.1);
        }
    }

    /// Switches to `state` and forgets the appends and the WAL read in flight.
    pub fn reset_state(&mut self, state: ProgressState) {
        self.state = state;
        self.paused = false;
        self.fetch_started_ns = None;
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        self.open_append = (usize::MAX, 0);
    }
}
