//! Raft event counters, for monitoring and for checking which code paths a test reached.

/// Event counts since the replica was created. No counter ever decreases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftCounters {
    /// Elections won. A fast rise means that leaders are failing, or that the network is too slow for the timeouts.
    pub elections_won: u64,
    /// Elections that timed out, because of a split vote or too few reachable voters.
    pub elections_timed_out: u64,
    /// Pre-vote requests that this replica rejected (dissertation §9.6). Typically the sender lost contact with a live
    /// leader, or its log was out of date.
    pub pre_votes_rejected: u64,
    /// Elections started in response to a leadership transfer (dissertation §3.10).
    pub leader_transfers_received: u64,
    /// Truncations of the log that removed conflicting, uncommitted entries of an earlier leader.
    pub log_conflicts_truncated: u64,
    /// Times this replica stepped down as leader because a quorum stopped replying.
    pub quorums_lost: u64,
    /// Read requests confirmed by the leader lease.
    pub reads_by_lease: u64,
    /// Read requests confirmed by a ReadIndex heartbeat round.
    pub reads_by_read_index: u64,
    /// Read requests that fell back to ReadIndex because the lease had expired.
    pub leases_expired: u64,
}

impl RaftCounters {
    /// Returns every counter as a (field name, value) pair.
    pub fn named(&self) -> [(&'static str, u64); 9] {
        let RaftCounters {
            elections_won,
            elections_timed_out,
            pre_votes_rejected,
            leader_transfers_received,
            log_conflicts_truncated,
            quorums_lost,
            reads_by_lease,
            reads_by_read_index,
            leases_expired,
        } = *self;
        [
            ("elections_won", elections_won),
            ("elections_timed_out", elections_timed_out),
            ("pre_votes_rejected", pre_votes_rejected),
            ("leader_transfers_received", leader_transfers_received),
            ("log_conflicts_truncated", log_conflicts_truncated),
            ("quorums_lost", quorums_lost),
            ("reads_by_lease", reads_by_lease),
            ("reads_by_read_index", reads_by_read_index),
            ("leases_expired", leases_expired),
        ]
    }
}
