//! Gauges for the session's queues, all of which are bounded.

/// A snapshot of a session's queue depths between two polls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueDepths {
    /// Pending calls.
    pub calls: usize,
    /// Bytes held by pending calls. `pending_bytes_max` limits them.
    pub bytes: usize,
    /// Keys of pending calls that have no result yet.
    pub waiting_keys: usize,
    /// Keys waiting to be sent. Includes the keys of cancelled and expired calls until the next purge.
    pub queued_keys: usize,
    /// Connections: at most `connections` per store and driver, plus up to 3 to seeds.
    pub conns: usize,
    /// Requests in flight on the busiest connection: see `window_requests`. Map and status requests come on top.
    pub requests: usize,
    /// Request bytes in flight on the busiest connection: see `window_bytes`.
    pub request_bytes: usize,
}
