//! What waits in a session: each is bounded.

use crate::session::Session;

/// What waits in a session, between two turns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueDepths {
    /// Calls that are not done.
    pub calls: usize,
    /// Bytes of their keys and values: at most `held_bytes_max`.
    pub bytes: usize,
    /// Keys of them that have no result yet.
    pub waiting_keys: usize,
    /// Keys in queues: those that wait and are not on their way, and those of ended calls until the next sweep.
    pub queued_keys: usize,
    /// Connections: at most `connections` per store, and a few to seeds.
    pub conns: usize,
    /// Requests on their way over the busiest connection: at most `window_requests` for keys, and those for map and status.
    pub requests: usize,
    /// Their bytes: at most `window_bytes`, and one request.
    pub request_bytes: usize,
}

impl Session {
    /// What waits. It costs a look at each call and connection.
    pub fn queue_depths(&self) -> QueueDepths {
        let (calls, waiting_keys) = self.pending_counts();
        let max_over_conns = |of: fn(&crate::conns::Conn) -> usize| self.connections().map(of).max().unwrap_or(0);
        QueueDepths {
            calls,
            bytes: self.pending_bytes(),
            waiting_keys,
            queued_keys: self.queued_keys(),
            conns: self.connections().count(),
            requests: max_over_conns(|conn| conn.requests),
            request_bytes: max_over_conns(|conn| conn.bytes),
        }
    }
}
