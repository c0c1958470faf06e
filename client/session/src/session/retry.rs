//! Retry policy: the decision for each status, exponential backoff with jitter, and a session-wide retry budget.

use ringkv_wire::status::Status;

/// The number of failed connects after which a node is dialed less often.
const QUICK_CONNECTS: u32 = 24;

/// The next step for a key whose reply did not contain its result.
///
/// The order of the variants matters: if the keys of one shard get different decisions, the greatest one applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RetryDecision {
    /// Fail the key, because a retry cannot succeed.
    GiveUp,
    /// Retry under a new client ID. Allowed only if every earlier attempt was definitely rejected.
    NewIdentity,
    /// Retry with a new expiry time. Allowed only if every earlier attempt was definitely rejected.
    NewExpiry,
    /// Retry at the same store after a backoff.
    Backoff,
    /// Refresh the cluster map and retry at the next replica, because the store's map differs from the session's.
    RefreshMap,
    /// Retry at the leader named in the reply, or else at the next replica.
    Redirect,
}

/// Maps the status in a reply of a Raft replica to a retry decision.
pub(crate) fn retry_decision(status: Status) -> RetryDecision {
    match status {
        Status::WrongMode | Status::BadQuorum | Status::BadContext | Status::ObjectFull | Status::Overflow => {
            RetryDecision::GiveUp
        }
        Status::Forbidden | Status::PinLost | Status::OverLimit | Status::RetryUnsafe => RetryDecision::GiveUp,
        // Only an eventual shard sends these; see `failover`.
        Status::Underreplicated => RetryDecision::GiveUp,
        Status::NoQuorum | Status::ContextAhead => RetryDecision::Backoff,
        Status::Locked | Status::ParticipantDown => RetryDecision::Backoff,
        Status::NotLeader | Status::StoreFailed | Status::Starting => RetryDecision::Redirect,
        // A store rejects a whole request for one unknown keyspace, and its map may be outdated. Only the session's own
        // map therefore decides which keys fail.
        Status::Moved | Status::UnknownKeyspace => RetryDecision::RefreshMap,
        Status::Busy | Status::DiskFull | Status::Unknown | Status::Unreadable | Status::Expired => {
            RetryDecision::Backoff
        }
        Status::ExpiryWindow => RetryDecision::NewExpiry,
        // The session never sends a number below its own first open one, so a copy of it has raised that bound.
        Status::IdentityConflict | Status::StaleSequence => RetryDecision::NewIdentity,
        Status::Ok | Status::Aborted | Status::ResultEvicted | Status::Malformed | Status::TooLarge => {
            RetryDecision::GiveUp
        }
    }
}

/// Decides about a write whose `expiry_ms` is outside the window of a leader at `log_time_ms`.
pub(crate) fn on_expiry_refused(expiry_ms: u64, log_time_ms: u64, maybe_applied: &mut bool) -> RetryDecision {
    // No attempt with the expiry 0 is ever applied.
    *maybe_applied &= expiry_ms > 0;
    // A write that may have been applied must keep its token. If the token has expired, the outcome stays unknown.
    // Otherwise the token is ahead of a new leader's log time, which soon catches up.
    match *maybe_applied {
        false => RetryDecision::NewExpiry,
        true if expiry_ms <= log_time_ms => RetryDecision::GiveUp,
        true => RetryDecision::Backoff,
    }
}

/// The next step for an operation that a replica of an eventual shard has refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failover {
    /// Fail the operation, because every owner would refuse it.
    GiveUp,
    /// Retry at the owners in turn until the deadline, because this owner does not serve at the moment.
    NextOwner,
    /// Retry once at each other owner that is reachable, because it may have other data or reach other nodes.
    EachOwnerOnce,
}

/// Maps the status in a reply of an eventual replica to the next step.
pub(crate) fn failover(status: Status) -> Failover {
    match status {
        Status::NoQuorum | Status::ContextAhead | Status::Unreadable => Failover::EachOwnerOnce,
        // The session has verified the checksum, so the context conflicts with the state of this one replica.
        Status::BadContext => Failover::EachOwnerOnce,
        // The store's map may be outdated, so only the session's own map decides that a keyspace is gone.
        Status::UnknownKeyspace | Status::Expired => Failover::NextOwner,
        _ if status.is_retryable() => Failover::NextOwner,
        _ => Failover::GiveUp,
    }
}

/// Returns the delay after `failures` consecutive failures. The ceiling doubles from 4 ms to 128 ms, and the delay is a
/// random 50% to 100% of the ceiling.
pub(crate) fn backoff_ns(failures: u32, random: u64) -> u64 {
    let max_ns = (4_000_000u64 << failures.saturating_sub(1).min(5)).min(128_000_000);
    max_ns / 2 + random % (max_ns / 2)
}

/// Returns the delay before the next connect after `failures` consecutive failures.
///
/// The first delays are those of [`backoff_ns`], so that the session soon finds a node that restarts. After about 2 s,
/// the delay grows to between 0.5 s and 1 s.
pub(crate) fn connect_backoff_ns(failures: u32, random: u64) -> u64 {
    backoff_ns(failures, random) << failures.saturating_sub(QUICK_CONNECTS).min(3)
}

/// A token bucket that limits the retry rate. It holds the tokens of 1 second.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    per_s: u64,
    /// Encodes the token count as a time: the bucket holds the tokens that have accrued since then, up to 1 second's
    /// worth. A time in the future means that retries have reserved all tokens until then.
    empty_at_ns: u64,
}

impl RetryBudget {
    pub fn new(per_s: u32) -> RetryBudget {
        RetryBudget { per_s: u64::from(per_s.max(1)), empty_at_ns: 0 }
    }

    /// Reserves one retry. Returns the earliest time (ns) at which it may be sent.
    pub fn take(&mut self, now_ns: u64) -> u64 {
        let interval_ns = 1_000_000_000 / self.per_s;
        self.empty_at_ns = self.empty_at_ns.max(now_ns.saturating_sub(1_000_000_000)) + interval_ns;
        self.empty_at_ns.max(now_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_and_is_bounded() {
        for failures in 0..40 {
            for random in [0, 1, u64::MAX] {
                let wait = backoff_ns(failures, random);
                assert!((2_000_000..128_000_000).contains(&wait), "{failures}: {wait}");
            }
        }
        assert!(backoff_ns(5, 0) >= 32_000_000);
    }

    #[test]
    fn budget_allows_a_one_second_burst() {
        let mut budget = RetryBudget::new(10);
        let now = 5_000_000_000;
        for _ in 0..10 {
            assert_eq!(budget.take(now), now);
        }
        assert_eq!(budget.take(now), now + 100_000_000);
        assert_eq!(budget.take(now + 1_000_000_000), now + 1_000_000_000);
    }

    #[test]
    fn retryable_statuses_never_give_up() {
        for status in (0..=u8::MAX).filter_map(Status::from_u8) {
            if status.is_retryable() {
                assert_ne!(retry_decision(status), RetryDecision::GiveUp, "{status:?}");
            }
        }
    }
}
