//! The measured time of a commit, which the timeouts of all protocols above Raft follow.
//!
//! A timeout that gives up work must exceed the time that the work needs, or a slow cluster never finishes any. Each
//! such timeout is therefore a [`Timeout`]: a number of commits, and a minimum that absorbs the noise of a fast
//! cluster.

/// The cap on a measurement, ns. A disk that hangs must not make a timeout endless.
const COMMIT_NS_MAX: u64 = 5_000_000_000;

/// One round trip between stores plus one WAL write, as the store heartbeats have measured them.
///
/// ```
/// use ringkv_core::commit_time::{CommitTime, Timeout};
///
/// const WAIT: Timeout = Timeout { min_ms: 250, commits: 4 };
/// assert_eq!(WAIT.ns(CommitTime::from_ns(1_000_000)), 250_000_000);
/// assert_eq!(WAIT.ns(CommitTime::from_ns(200_000_000)), 800_000_000);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommitTime(u64);

impl CommitTime {
    /// Wraps a measurement. It counts as at most 5 s.
    pub fn from_ns(ns: u64) -> CommitTime {
        CommitTime(ns.min(COMMIT_NS_MAX))
    }

    /// Wraps the measurement of a majority, or 0 from 5 s on. A majority that needs a hung disk commits nothing, so
    /// waiting for it would only delay other work.
    pub fn unless_hung(ns: u64) -> CommitTime {
        CommitTime(if ns < COMMIT_NS_MAX { ns } else { 0 })
    }

    /// Returns the number of commits that fit into `period_ns`.
    pub fn count_within(self, period_ns: u64) -> u64 {
        period_ns / self.0.max(1)
    }
}

/// A time limit that grows with the [`CommitTime`].
#[derive(Clone, Copy, Debug)]
pub struct Timeout {
    /// The limit on a fast cluster.
    pub min_ms: u64,
    /// The limit on a slow cluster, in commit times.
    pub commits: u64,
}

impl Timeout {
    /// Returns the limit in ns.
    #[inline]
    pub fn ns(self, commit_time: CommitTime) -> u64 {
        (self.min_ms * 1_000_000).max(self.commits * commit_time.0)
    }
}
