//! How long a store's thread has run without polling its sockets.
//!
//! A *stretch* is the time between two polls. A request that arrives during a stretch waits for its end. Stretches are
//! measured in the thread's CPU time, so other processes do not lengthen them. Totals count from the thread's start.

use super::LatencyCounts;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The stretches of a store's thread. Stores that share a thread report the same figures.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stalls {
    /// The number of stretches of over 0.5 ms.
    pub over_500us: u64,
    /// The sum of the part of each stretch beyond 1 ms. A request that arrived in that time has waited over 1 ms.
    pub late_ns: u64,
    /// The stretches of over 0.5 ms, by the work that took most of each. The names may change between releases.
    pub causes: BTreeMap<String, CauseStalls>,
    /// The inclusive upper bounds of the histogram's buckets. One more bucket holds the longer stretches.
    pub bounds_us: Vec<u64>,
    /// All stretches.
    pub histogram: LatencyCounts,
    /// The further time beyond 1 ms for which stretches have lasted because the thread was not running.
    pub off_cpu_ns: u64,
    /// The figures of the last 1 to 2 minutes.
    pub recent: RecentStalls,
    /// Whether the node is unoptimized or has debug assertions, so that its stretches say nothing about a release.
    pub is_debug_build: bool,
}

/// The stretches of over 0.5 ms that have one cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CauseStalls {
    /// Their number.
    pub over_500us: u64,
    /// Their part of [`Stalls::late_ns`].
    pub late_ns: u64,
    /// The longest one.
    pub longest_ns: u64,
}

/// The stretches of a recent period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentStalls {
    /// The length of the period, which ends now.
    pub period_ms: u64,
    /// The period's part of [`Stalls::late_ns`].
    pub late_ns: u64,
    /// The period's part of [`Stalls::off_cpu_ns`].
    pub off_cpu_ns: u64,
    /// The longest stretch, or 0 if none took over 0.5 ms.
    pub longest_ns: u64,
    /// The cause of that stretch, or an empty text.
    pub longest_cause: String,
}
