//! Session counters and latency statistics.

pub(crate) mod calls;
pub(crate) mod queue_depths;

use calls::CallStats;
use queue_depths::QueueDepths;

/// Latency by stage, summed over all keys in successful replies. Divide a sum by `keys` to get the mean.
///
/// Each key of a request is charged the request's full time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LatencyBreakdown {
    /// The number of keys in successful replies.
    pub keys: u64,
    /// Nanoseconds from the submission of the call until the request was sent. Includes any earlier attempts.
    pub queued_ns: u64,
    /// Nanoseconds from sending the request until its reply arrived.
    pub round_trip_ns: u64,
    /// The part of `round_trip_ns` spent in the store, as reported by the store.
    pub store_ns: u64,
}

impl LatencyBreakdown {
    /// Returns the increase since the earlier snapshot `before`.
    pub fn since(self, before: LatencyBreakdown) -> LatencyBreakdown {
        LatencyBreakdown {
            keys: self.keys.saturating_sub(before.keys),
            queued_ns: self.queued_ns.saturating_sub(before.queued_ns),
            round_trip_ns: self.round_trip_ns.saturating_sub(before.round_trip_ns),
            store_ns: self.store_ns.saturating_sub(before.store_ns),
        }
    }
}

/// A snapshot of a client's statistics. All but `queues` count from the creation of the client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionStats {
    /// Calls by kind, errors by outcome, and latency histograms.
    pub calls: CallStats,
    /// The current depths of the queues.
    pub queues: QueueDepths,
    /// Connections to a store that were established after a lost connection or a failed attempt.
    pub reconnects: u64,
    /// Replies from a store that was not the shard's leader. A few are normal after each leader change.
    pub redirects: u64,
    /// Keys sent again, for any reason. A high rate indicates an overloaded cluster or frequent elections.
    pub retries: u64,
    /// Read and write requests that timed out or lost their connection.
    pub lost: u64,
    /// Replies ignored because their request had already been given up. A high rate indicates that the attempt timeout
    /// is too short for the network.
    pub late_replies: u64,
    /// Keys whose write failed with an unknown outcome.
    pub unknown: u64,
    /// Cluster map requests sent after the first map was received.
    pub map_refetches: u64,
    /// Extra connections started because a store's connection was saturated.
    pub extra_connects: u64,
    /// Changes of the client ID, because a copy of the client, such as a cloned virtual machine, had used it.
    pub new_identities: u64,
    /// Latency by stage.
    pub stages: LatencyBreakdown,
}

impl SessionStats {
    /// Adds the statistics of another session of the same client.
    #[doc(hidden)]
    pub fn merge(&mut self, other: &SessionStats) {
        self.calls.merge(&other.calls);
        self.queues.calls += other.queues.calls;
        self.queues.bytes += other.queues.bytes;
        self.queues.waiting_keys += other.queues.waiting_keys;
        self.queues.queued_keys += other.queues.queued_keys;
        self.queues.conns += other.queues.conns;
        self.queues.requests = self.queues.requests.max(other.queues.requests);
        self.queues.request_bytes = self.queues.request_bytes.max(other.queues.request_bytes);
        self.reconnects += other.reconnects;
        self.redirects += other.redirects;
        self.retries += other.retries;
        self.lost += other.lost;
        self.late_replies += other.late_replies;
        self.unknown += other.unknown;
        self.map_refetches += other.map_refetches;
        self.extra_connects += other.extra_connects;
        self.new_identities += other.new_identities;
        self.stages.keys += other.stages.keys;
        self.stages.queued_ns += other.stages.queued_ns;
        self.stages.round_trip_ns += other.stages.round_trip_ns;
        self.stages.store_ns += other.stages.store_ns;
    }

    /// Returns the counters of redirects, retries and similar events, each with its metric name.
    pub fn named(&self) -> [(&'static str, u64); 8] {
        let SessionStats {
            redirects,
            retries,
            lost,
            late_replies,
            unknown,
            map_refetches,
            extra_connects,
            new_identities,
            ..
        } = *self;
        [
            ("client_redirects", redirects),
            ("client_retries", retries),
            ("client_lost", lost),
            ("client_late_replies", late_replies),
            ("client_unknown", unknown),
            ("client_map_refetches", map_refetches),
            ("client_extra_connects", extra_connects),
            ("client_new_identities", new_identities),
        ]
    }
}
