//! Raft event counters, for monitoring and for checking which code paths a test reached.

crate::counters! {
    /// Event counts since the replica was created. No counter ever decreases.
    RaftCounters:

    /// Elections won. A fast rise means that leaders are failing, or that the network is too slow for the timeouts.
    elections_won,
    /// Elections that timed out, because of a split vote or too few reachable voters.
    elections_timed_out,
    /// Pre-vote requests that this replica rejected (dissertation §9.6). Typically the sender lost contact with a live
    /// leader, or its log was out of date.
    pre_votes_rejected,
    /// Elections started in response to a leadership transfer (dissertation §3.10).
    leader_transfers_received,
    /// Truncations of the log that removed conflicting, uncommitted entries of an earlier leader.
    log_conflicts_truncated,
    /// Times this replica stepped down as leader because a quorum stopped replying.
    quorums_lost,
    /// Read requests confirmed by the leader lease.
    reads_by_lease,
    /// Read requests confirmed by a ReadIndex heartbeat round.
    reads_by_read_index,
    /// Read requests that arrived after the lease had expired.
    leases_expired,
}
