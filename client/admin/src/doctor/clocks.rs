//! The check of clock skew, a pure function of clock readings.
//!
//! A node reads its clock at an unknown moment of a round trip, so a reading gives only an interval for its offset
//! (Cristian, "Probabilistic clock synchronization", 1989). The check reports only the skew that the intervals prove. A
//! slow network can therefore hide a small skew, but cannot cause a finding.

use std::collections::BTreeMap;

use super::finding::{Check, Findings, Severity};
use crate::NodeId;

pub const SYNCHRONIZE: &str = "Synchronize the clocks with NTP, for example with chrony or `timedatectl set-ntp true`.";

/// The skews above which a clock gets a warning, and an error.
const SKEW_WARNING_MS: u64 = 500;
const SKEW_ERROR_MS: u64 = 10_000;
/// The skew of this machine's clock above which it gets a warning. A client needs only a roughly correct clock.
const CLIENT_SKEW_MS_MAX: u64 = 30_000;

/// The bounds on how far a clock is ahead of this machine's.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Offset {
    low_ms: i64,
    high_ms: i64,
}

impl Offset {
    /// Returns the offset of a clock that showed `remote_ms` between two readings of this machine's clock. The result
    /// is `None` if this machine's clock has stepped back meanwhile.
    pub fn new(sent_ms: u64, remote_ms: u64, received_ms: u64) -> Option<Offset> {
        let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        let ahead_of = |local_ms| signed(remote_ms) - signed(local_ms);
        (sent_ms <= received_ms).then(|| Offset { low_ms: ahead_of(received_ms), high_ms: ahead_of(sent_ms) })
    }

    /// Returns the uncertainty, which is the round trip.
    pub fn width_ms(&self) -> u64 {
        self.high_ms.abs_diff(self.low_ms)
    }

    /// Returns the least distance from `other` in ms, and its direction, or `None` if the clocks may be equal.
    fn skew_from(self, other: Offset) -> Option<(u64, &'static str)> {
        let ahead = (self.low_ms > other.high_ms).then(|| (self.low_ms.abs_diff(other.high_ms), "ahead of"));
        ahead.or((self.high_ms < other.low_ms).then(|| (other.low_ms.abs_diff(self.high_ms), "behind")))
    }
}

/// Compares the clock of each node, and that of this machine, with the median of the nodes' clocks.
pub fn check(offsets: &BTreeMap<NodeId, Offset>, findings: &mut Findings) {
    if offsets.is_empty() {
        return;
    }
    let middle = |bound: fn(&Offset) -> i64| {
        let mut bounds: Vec<i64> = offsets.values().map(bound).collect();
        bounds.sort_unstable();
        [bounds[(bounds.len() - 1) / 2], bounds[bounds.len() / 2]]
    };
    let lows = middle(|offset| offset.low_ms);
    let highs = middle(|offset| offset.high_ms);
    // An even number of nodes has two medians. This machine's clock breaks the tie.
    let at = usize::from(lows[1].unsigned_abs() < lows[0].unsigned_abs());
    let median = Offset { low_ms: lows[at], high_ms: highs[at] };

    let describe = |(ms, direction): (u64, &str)| {
        format!("at least {}.{} s {direction} the nodes' median", ms / 1_000, ms % 1_000 / 100)
    };
    let mut out = findings.of(Check::Clock);
    for (node, offset) in offsets {
        if let Some(skew) = offset.skew_from(median).filter(|&(ms, _)| ms > SKEW_WARNING_MS) {
            let problem =
                "The nodes' clocks differ, so TTLs are inexact and an earlier last-writer-wins write can win.";
            let severity = if skew.0 > SKEW_ERROR_MS { Severity::Error } else { Severity::Warning };
            out.add(severity, problem, SYNCHRONIZE).on(node, describe(skew));
        }
    }
    if let Some(skew) = Offset::default().skew_from(median).filter(|&(ms, _)| ms > CLIENT_SKEW_MS_MAX) {
        let problem = "This machine's clock differs from the cluster's, so one of them shows the wrong time.";
        out.add(Severity::Warning, problem, SYNCHRONIZE).on("this machine", describe(skew));
    }
}
