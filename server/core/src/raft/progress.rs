//! How a leader feeds one follower (Raft §5.3; etcd-io/raft tracker).

use super::ProgressState;
use std::collections::VecDeque;

/// Entries of one append, encoded bytes, unless a single one is larger.
pub(super) const APPEND_BYTES_MAX: usize = 128 << 10;
/// Appends on their way to one follower.
const IN_FLIGHT_MESSAGES_MAX: usize = 64;
/// Bytes on their way to one follower.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// With this many appends on their way a new one waits until it is worth it, or an answer comes.
const BATCH_FROM_IN_FLIGHT: usize = 4;
/// Entries that are worth an append even then.
const BATCH_ENTRIES_MIN: u64 = 256;

/// A follower, as its leader sees it in this term.
#[derive(Debug)]
pub(super) struct Progress {
    pub state: ProgressState,
    /// Its log is durable and equal to the leader's up to here.
    pub matched: u64,
    /// The next index to send.
    pub next: u64,
    /// In `Probe`: an append is on its way; the next heartbeat answer lets another one go.
    pub paused: bool,
    /// (last index, bytes) of the appends on their way.
    in_flight: VecDeque<(u64, usize)>,
    in_flight_bytes: usize,
    /// The greatest round it answered.
    pub acked_round: u64,
    /// When it last answered, boot ns.
    pub last_contact_ns: u64,
    /// When `matched` last rose or it was last asked again, boot ns.
    pub last_progress_ns: u64,
    /// When entries were last asked of the log for it and have not come, boot ns.
    pub fetch_started_ns: Option<u64>,
    /// In `Snapshot`: when to look again, boot ns.
    pub snapshot_retry_ns: u64,
    /// Where in the present effects its newest append stands, and the bytes of its entries: more may join it.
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
            acked_round: 0,
            last_contact_ns: now_ns,
            last_progress_ns: now_ns,
            fetch_started_ns: None,
            snapshot_retry_ns: 0,
            open_append: (usize::MAX, 0),
        }
    }

    /// Whether another append may be on its way.
    pub fn has_capacity(&self) -> bool {
        self.in_flight.len() < IN_FLIGHT_MESSAGES_MAX && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX
    }

    /// Whether `unsent` entries should rather wait for company.
    pub fn should_batch(&self, unsent: u64) -> bool {
        self.in_flight.len() >= BATCH_FROM_IN_FLIGHT && unsent < BATCH_ENTRIES_MIN
    }

    /// An append up to `last` is on its way.
    pub fn on_sent(&mut self, last: u64, bytes: usize) {
        self.in_flight.push_back((last, bytes));
        self.in_flight_bytes += bytes;
        self.next = last + 1;
    }

    /// The newest append on its way grew.
    pub fn extend_last_sent(&mut self, last: u64, bytes: usize) {
        if let Some(newest) = self.in_flight.back_mut() {
            *newest = (last, newest.1 + bytes);
            self.in_flight_bytes += bytes;
        }
        self.next = last + 1;
    }

    /// It has everything up to `index`.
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

    /// Changes how it is fed; what was on its way no longer counts.
    pub fn reset_state(&mut self, state: ProgressState) {
        self.state = state;
        self.paused = false;
        self.fetch_started_ns = None;
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        self.open_append = (usize::MAX, 0);
    }
}
