//! The meta leader's comparison of the clocks of all nodes.
//!
//! A store hears only the clocks of the stores that share a shard with it. With fewer than two of those, it cannot tell
//! that it has started with a wrong time. The log time of a new shard would follow that time, and a later correction
//! would expire its keys. But every store reports to the meta leader, which can therefore tell it the majority's time.

use super::{NS_PER_MS, STEP_MS_MAX};
use ringkv_wire::ids::{NodeId, Now, StoreId};
use ringkv_wire::msg::meta::ClockReading;
use std::collections::{BTreeMap, BTreeSet};

/// A node's clock counts for this many report intervals.
const READING_INTERVALS: u64 = 2;

/// A clock reading from a report.
#[derive(Clone, Copy, Debug)]
struct Reported {
    reading: ClockReading,
    /// The leader's boot time at its arrival.
    at_ns: u64,
}

impl Reported {
    fn age_ns(&self, now: Now) -> u64 {
        now.boot_ns.saturating_sub(self.at_ns)
    }

    fn wall_ms(&self, now: Now) -> u64 {
        self.reading.wall_ms.saturating_add(self.age_ns(now) / NS_PER_MS)
    }

    /// Returns whether the reported clock shows about the time `now`. A report that was long delayed does not.
    fn agrees(&self, now: Now) -> bool {
        self.wall_ms(now).abs_diff(now.wall_ms) <= STEP_MS_MAX
    }
}

/// Finds the stores whose clocks differ from a time on which the meta leader and most nodes agree.
#[derive(Debug, Default)]
pub struct ClusterTime {
    /// The latest reading of each node.
    nodes: BTreeMap<NodeId, Reported>,
    /// The stores that disagree with the leader. They wait here while a new leader collects its first reports.
    differing: BTreeMap<StoreId, Reported>,
}

impl ClusterTime {
    /// Records the clock in a report. `now` has the leader's steady time.
    pub fn on_report(&mut self, now: Now, from: StoreId, reading: ClockReading) {
        let reported = Reported { reading, at_ns: now.boot_ns };
        self.nodes.insert(from.node, reported);
        if reported.agrees(now) {
            self.differing.remove(&from);
        } else {
            self.differing.insert(from, reported);
        }
    }

    /// Returns whether a store may need a correction.
    pub fn has_differing(&self) -> bool {
        !self.differing.is_empty()
    }

    /// Returns the differing stores, each with the argument for its
    /// [`follow_cluster`](super::SteadyClock::follow_cluster), once most of the `members` agree with `now`.
    pub fn take_corrections(
        &mut self,
        now: Now,
        members: &BTreeSet<NodeId>,
        interval_ns: u64,
    ) -> Vec<(StoreId, ClockReading)> {
        let is_recent = |reported: &Reported| reported.age_ns(now) <= READING_INTERVALS * interval_ns;
        self.nodes.retain(|node, reported| members.contains(node) && is_recent(reported));
        let agreeing = self.nodes.values().filter(|reported| reported.agrees(now)).count();
        // The stores of a single node have the same system clock, so they cannot confirm it.
        let is_confirmed = agreeing > members.len() / 2 && agreeing >= 2;
        if !is_confirmed {
            return Vec::new();
        }
        // With its own time, a leader whose clock drifts would pull the other nodes along, one after the other.
        let mut times_ms = Vec::from_iter(self.nodes.values().map(|reported| reported.wall_ms(now)));
        times_ms.sort_unstable();
        let median_ms = times_ms[(times_ms.len() - 1) / 2];
        debug_assert!(median_ms.abs_diff(now.wall_ms) <= STEP_MS_MAX, "a majority includes the median");
        let correction = |(store, reported): (StoreId, Reported)| {
            // The wait at the leader is no part of the round trip.
            let boot_ns = reported.reading.boot_ns.saturating_add(reported.age_ns(now));
            (store, ClockReading { boot_ns, wall_ms: median_ms })
        };
        std::mem::take(&mut self.differing).into_iter().map(correction).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: u64 = 1_000 * NS_PER_MS;
    const RIGHT_MS: u64 = 1 << 40;
    const WRONG_MS: u64 = 1 << 41;

    /// Lets `node` of 5 report at `second`, and returns the corrections. Its clock has started at `start_ms`.
    fn report(time: &mut ClusterTime, second: u64, node: u32, start_ms: u64) -> Vec<(StoreId, ClockReading)> {
        let now = Now { boot_ns: second * SECOND_NS, wall_ms: RIGHT_MS + second * 1_000 };
        time.on_report(now, StoreId::new(node, 0), ClockReading { boot_ns: 7, wall_ms: start_ms + second * 1_000 });
        time.take_corrections(now, &(1..=5).map(NodeId).collect(), SECOND_NS)
    }

    #[test]
    fn store_is_corrected_once_and_as_soon_as_most_nodes_agree() {
        let mut time = ClusterTime::default();
        assert_eq!(report(&mut time, 0, 5, WRONG_MS), []);
        assert_eq!(report(&mut time, 0, 1, RIGHT_MS), []);
        assert_eq!(report(&mut time, 0, 2, RIGHT_MS), []);
        let correction = ClockReading { boot_ns: SECOND_NS + 7, wall_ms: RIGHT_MS + 1_000 };
        assert_eq!(report(&mut time, 1, 3, RIGHT_MS), [(StoreId::new(5, 0), correction)]);
        assert_eq!(report(&mut time, 1, 4, RIGHT_MS), []);
    }

    #[test]
    fn drifting_leader_sends_the_median_and_not_its_own_time() {
        let mut time = ClusterTime::default();
        for (node, lag_ms) in (1..).zip([0, 1_900, 1_900]) {
            report(&mut time, 0, node, RIGHT_MS - lag_ms);
        }
        let corrections = report(&mut time, 0, 4, RIGHT_MS - 2_100);
        assert_eq!(corrections[0].1.wall_ms, RIGHT_MS - 1_900);
    }

    #[test]
    fn old_readings_and_removed_nodes_confirm_nothing() {
        let mut time = ClusterTime::default();
        for node in 1..=4 {
            report(&mut time, 0, node, RIGHT_MS);
        }
        for removed in 6..=9 {
            report(&mut time, 3, removed, RIGHT_MS);
        }
        assert_eq!(report(&mut time, 3, 5, WRONG_MS), []);
    }

    #[test]
    fn leader_in_the_minority_corrects_no_store() {
        let mut time = ClusterTime::default();
        for (node, start_ms) in (1..).zip([RIGHT_MS, RIGHT_MS, WRONG_MS, WRONG_MS, WRONG_MS]) {
            assert_eq!(report(&mut time, 0, node, start_ms), []);
        }
    }
}
