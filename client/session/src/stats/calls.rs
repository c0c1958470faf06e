//! Counts of calls by kind and by outcome, and their latency.

use crate::call::{Command, Completion};
use crate::error::Error;
use ringkv_wire::msg::query::QueryKind;
use ringkv_wire::status::Outcome;
use std::fmt;
use std::time::Duration;

/// The kind of a call. Methods such as `increment`, `update` and `lock` consist of calls of these kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CallKind {
    /// A read of one key.
    Get,
    /// A read of several keys, or of one key with its source.
    GetMany,
    /// A write of one key.
    Put,
    /// A write of several keys.
    PutMany,
    /// A delete of one key.
    Delete,
    /// An atomic command.
    Atomic,
    /// One page of a scan from one shard.
    Scan,
    /// One poll of a watch at one shard.
    Watch,
    /// One wait of up to 2 s in a lock's queue, or for a turn on the keys of a conflict.
    LockWait,
    /// One request that takes, renews or releases a part of a snapshot.
    Snapshot,
    /// A read of an eventual keyspace, or the inspection of one replica.
    EventualRead,
    /// A write to an eventual keyspace.
    EventualWrite,
    /// An explicit request for a newer cluster map.
    RefreshMap,
    /// A request for a store's status report.
    Status,
}

/// The number of kinds.
pub(crate) const KINDS: usize = CallKind::Status as usize + 1;

/// The names of the kinds, in the order of their declaration.
const KIND_NAMES: [&str; KINDS] = [
    "get",
    "get_many",
    "put",
    "put_many",
    "delete",
    "atomic",
    "scan",
    "watch",
    "lock_wait",
    "snapshot",
    "eventual_read",
    "eventual_write",
    "refresh_map",
    "status",
];

impl CallKind {
    /// Returns the kind of `command`, or `None` if the session answers it without a request.
    #[inline]
    pub fn of(command: &Command) -> Option<CallKind> {
        Some(match command {
            Command::Get { .. } => CallKind::Get,
            Command::GetMany { .. } => CallKind::GetMany,
            Command::Put { .. } => CallKind::Put,
            Command::PutMany { .. } => CallKind::PutMany,
            Command::Delete { .. } => CallKind::Delete,
            Command::Atomic { .. } | Command::Transaction(_) => CallKind::Atomic,
            Command::Query(query) if query.kind == QueryKind::Validate => CallKind::GetMany,
            Command::Query(query) if query.kind == QueryKind::Watch => CallKind::Watch,
            Command::Query(query) if matches!(query.kind, QueryKind::Lock | QueryKind::Turn) => CallKind::LockWait,
            Command::Query(query) if query.kind == QueryKind::Pin => CallKind::Snapshot,
            Command::StoreQuery(call) if call.query.kind == QueryKind::Pin => CallKind::Snapshot,
            Command::Query(_) | Command::StoreQuery(_) => CallKind::Scan,
            Command::Eventual(call) if call.update().is_some() => CallKind::EventualWrite,
            Command::Eventual(call) if matches!(call.op, crate::EventualOp::Scan(_)) => CallKind::Scan,
            Command::Eventual(_) => CallKind::EventualRead,
            Command::RefreshMap { .. } => CallKind::RefreshMap,
            Command::Status { .. } => CallKind::Status,
            Command::Map | Command::Sleep | Command::Stats => return None,
        })
    }

    /// Returns the name in snake case, such as `get_many`.
    pub fn name(self) -> &'static str {
        KIND_NAMES[self as usize]
    }

    /// Returns whether a call of this kind can change data.
    pub fn is_write(self) -> bool {
        matches!(self, Self::Put | Self::PutMany | Self::Delete | Self::Atomic | Self::EventualWrite)
    }

    /// Returns the error that stands for a call of this kind which has ended with `completion`. Among the errors of
    /// several keys, one with an unknown outcome takes precedence.
    pub fn error_of(self, completion: &Completion) -> Option<Error> {
        let error = match completion {
            Completion::Eventual(Ok(reply)) if self.is_write() && reply.copies < reply.quorum => {
                return Some(Error::Underreplicated { copies: reply.copies, wanted: reply.quorum });
            }
            Completion::GetMany(results) => results.first_error(),
            Completion::WriteMany(results) => {
                let errors = results.iter().filter_map(|result| result.as_ref().err());
                errors.min_by_key(|error| error.outcome() != Outcome::Unknown)
            }
            Completion::Get(result) => result.as_ref().err(),
            Completion::Write(result) => result.as_ref().err(),
            Completion::Atomic(result) => result.as_ref().err(),
            Completion::Eventual(result) => result.as_ref().err(),
            Completion::Query(result) => result.as_ref().err(),
            Completion::Map(result) => result.as_ref().err(),
            Completion::Stats(result) => result.as_ref().err(),
            Completion::Status(result) => result.as_ref().err(),
        };
        error.cloned()
    }
}

/// The number of calls of each [`CallKind`].
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct CallCounts([u64; KINDS]);

impl CallCounts {
    /// Returns the number of calls of one kind.
    pub fn of(&self, kind: CallKind) -> u64 {
        self.0[kind as usize]
    }

    /// Returns the number of calls of all kinds.
    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Iterates over the [name](CallKind::name) and the count of every kind.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        KIND_NAMES.into_iter().zip(self.0)
    }
}

impl fmt::Debug for CallCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// The number of failed calls by [`Error::outcome`]. A multi-key call counts once, and as unknown if any key is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ErrorCounts {
    /// Writes that took effect despite the error, such as an eventual write on fewer than W nodes.
    pub applied: u64,
    /// Failed reads, and writes without an effect. That includes commands whose condition did not hold.
    pub not_applied: u64,
    /// Writes that may or may not have taken effect.
    pub unknown: u64,
}

/// The number of buckets of a [`LatencyHistogram`].
const BUCKETS: usize = 27;

/// A histogram of call durations. The upper bounds of its buckets double from 1 µs to 34 s, and the last bucket holds
/// all longer calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LatencyHistogram {
    counts: [u64; BUCKETS],
    sum_us: u64,
}

impl LatencyHistogram {
    fn merge(&mut self, other: &LatencyHistogram) {
        self.counts.iter_mut().zip(other.counts).for_each(|(sum, count)| *sum += count);
        self.sum_us = self.sum_us.saturating_add(other.sum_us);
    }

    #[inline]
    fn record(&mut self, elapsed_us: u64) {
        let bucket = elapsed_us.saturating_sub(1).bit_width() as usize;
        self.counts[bucket.min(BUCKETS - 1)] += 1;
        self.sum_us = self.sum_us.saturating_add(elapsed_us);
    }

    /// Returns the number of calls.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of their durations.
    pub fn sum(&self) -> Duration {
        Duration::from_micros(self.sum_us)
    }

    /// Iterates over each bucket's inclusive upper bound and its own count. The last bound is [`Duration::MAX`].
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        (0..BUCKETS - 1).map(|bucket| Duration::from_micros(1 << bucket)).chain([Duration::MAX]).zip(self.counts)
    }

    /// Returns the upper bound of the bucket that holds the quantile `fraction` (0 to 1), or `None` without calls.
    /// Up to 34 s, the bound is less than twice the true quantile.
    pub fn quantile(&self, fraction: f64) -> Option<Duration> {
        let rank = ((self.count() as f64 * fraction.clamp(0.0, 1.0)).ceil() as u64).max(1);
        let mut seen = 0;
        self.buckets().find_map(|(bound, count)| {
            seen += count;
            (seen >= rank).then_some(bound)
        })
    }
}

/// The calls that have ended. Pending calls are in [`QueueDepths::calls`](crate::QueueDepths::calls).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CallStats {
    /// Calls that have returned a result or an error, by kind.
    pub completed: CallCounts,
    /// The part of `completed` that has returned an error, by outcome.
    pub errors: ErrorCounts,
    /// Calls whose future was dropped before they completed.
    pub cancelled: u64,
    /// The duration of completed gets and eventual reads, including queueing, retries and timeouts.
    pub read_latency: LatencyHistogram,
    /// The same for puts, deletes, atomic commands and eventual writes.
    pub write_latency: LatencyHistogram,
}

impl CallStats {
    pub(crate) fn merge(&mut self, other: &CallStats) {
        self.completed.0.iter_mut().zip(other.completed.0).for_each(|(sum, count)| *sum += count);
        self.errors.applied += other.errors.applied;
        self.errors.not_applied += other.errors.not_applied;
        self.errors.unknown += other.errors.unknown;
        self.cancelled += other.cancelled;
        self.read_latency.merge(&other.read_latency);
        self.write_latency.merge(&other.write_latency);
    }

    /// Like [`Self::record`] for a get that has succeeded.
    #[inline]
    pub(crate) fn record_get(&mut self, kind: CallKind, elapsed_ns: u64) {
        self.completed.0[kind as usize] += 1;
        self.read_latency.record(elapsed_ns / 1_000);
    }

    pub(crate) fn record(&mut self, kind: CallKind, error: Option<&Error>, elapsed_ns: u64) {
        self.completed.0[kind as usize] += 1;
        match error.map(Error::outcome) {
            None => {}
            Some(Outcome::Applied) => self.errors.applied += 1,
            Some(Outcome::NotApplied) => self.errors.not_applied += 1,
            Some(Outcome::Unknown) => self.errors.unknown += 1,
        }
        if kind.is_write() {
            self.write_latency.record(elapsed_ns / 1_000);
        } else if matches!(kind, CallKind::Get | CallKind::GetMany | CallKind::EventualRead) {
            self.read_latency.record(elapsed_ns / 1_000);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::eventual::EventualReply;
    use crate::{Context, StoreId, WriteAck};

    #[test]
    fn quantile_is_the_inclusive_bound_of_its_bucket() {
        let mut histogram = LatencyHistogram::default();
        assert_eq!(histogram.quantile(0.5), None);
        [0, 128, 129, u64::MAX].into_iter().for_each(|elapsed_us| histogram.record(elapsed_us));
        let bounds = [Duration::from_micros(1), Duration::from_micros(128), Duration::from_micros(256), Duration::MAX];
        assert_eq!([f64::NAN, 0.5, 0.75, 7.0].map(|fraction| histogram.quantile(fraction)), bounds.map(Some));
    }

    #[test]
    fn failed_call_counts_once_under_its_most_uncertain_outcome() {
        let mut stats = CallStats::default();
        let mut record = |kind: CallKind, completion| stats.record(kind, kind.error_of(&completion).as_ref(), 0);
        let unknown = Error::Closed { outcome: Outcome::Unknown };
        let results = vec![Ok(WriteAck { version: 1 }), Err(Error::KeySize { bytes: 0 }), Err(unknown)];
        record(CallKind::PutMany, Completion::WriteMany(results));
        let store = StoreId::new(1, 0);
        let context = Context::none();
        let reply = EventualReply {
            store,
            attempts: 1,
            copies: 1,
            quorum: 2,
            object: None,
            context,
            dot: None,
            page: None,
            now_ms: 0,
        };
        record(CallKind::EventualWrite, Completion::Eventual(Ok(Box::new(reply))));
        assert_eq!(stats.errors, ErrorCounts { applied: 1, not_applied: 0, unknown: 1 });
        assert_eq!((stats.completed.total(), stats.write_latency.count()), (2, 2));
    }
}
