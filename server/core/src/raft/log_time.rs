//! Log time: a monotonic per-shard clock that the leader stamps on every entry (`wire/PROTOCOL.md` §8).
//!
//! The leader stamps `max(previous, C)`, where `C` is the latest time that the wall clocks of a quorum have reached.
//! Until a quorum has reported its clocks in this term, and whenever `C` lags, log time advances at half the rate of
//! the leader's boot clock. The clocks of a minority can therefore neither push log time forward nor stop it.
//!
//! Log time that is over 10 s ahead of `C` runs at the full rate. It stays ahead, but TTLs keep their lengths.
//!
//! The leader ages each peer's sample by its own boot clock, which is wrong across a *gap*: a pause or a jump. After a
//! gap, it forgets all samples, and takes new ones only from rounds that it has sent since.

use super::quorum;
use ringkv_wire::ids::{MemberId, Now};
use ringkv_wire::msg::config::Configuration;
use std::cell::Cell;
use std::collections::BTreeMap;

const NS_PER_MS: u64 = 1_000_000;
/// The lead over the wall clocks beyond which log time no longer waits for them.
pub const LOG_TIME_AHEAD_MS: u64 = 10_000;
/// The longest time between two rounds that is no gap, ms. A faulty machine may let both of its clocks jump, and must
/// not take log time along.
const BRIDGED_MS_MAX: u64 = crate::clock::STEP_MS_MAX;
/// The most that the leader's wall clock may gain on its boot clock without a gap, ms.
const MISSED_MS_MAX: u64 = 150;

/// The leader's state for computing log time.
#[derive(Debug, Default)]
pub(super) struct LogTime {
    /// Log time at `base_boot_ns`.
    base_ms: u64,
    /// Boot time from which the half-rate advance is measured.
    base_boot_ns: u64,
    /// Whether `base_ms` was over [`LOG_TIME_AHEAD_MS`] ahead of the wall clocks.
    is_ahead: bool,
    /// Each peer's wall clock from its latest sample in this term, with the local boot time of arrival.
    peer_clocks: BTreeMap<MemberId, Now>,
    /// The leader's own clocks at the latest round or reply.
    observed: Option<Now>,
    /// The first round after the latest gap.
    first_round: u64,
    /// (boot time in ns, log time) of the last computation, valid for [`CACHE_TTL_NS`]. A boot time of 0 means empty.
    cached: Cell<(u64, u64)>,
}

/// How long a computed log time is reused. Every entry and every reply needs one, and equal values are allowed, so
/// caching saves most median computations.
const CACHE_TTL_NS: u64 = 500_000;

impl LogTime {
    /// Resets the state for a new term. `log_time_ms` is the log time of the last entry.
    pub fn start_term(&mut self, log_time_ms: u64, now: Now) {
        let is_ahead = log_time_ms.saturating_sub(now.wall_ms) > LOG_TIME_AHEAD_MS;
        *self = LogTime { base_ms: log_time_ms, base_boot_ns: now.boot_ns, is_ahead, ..LogTime::default() };
    }

    /// Looks for a gap. The leader calls this before each round and each sample, with the number of its latest round.
    pub fn observe(&mut self, latest_round: u64, now: Now) {
        if self.has_gap(now) {
            self.peer_clocks.clear();
            self.first_round = latest_round + 1;
        }
        self.observed = Some(now);
    }

    fn has_gap(&self, now: Now) -> bool {
        self.observed.is_some_and(|observed| {
            let elapsed_ms = now.boot_ns.saturating_sub(observed.boot_ns) / NS_PER_MS;
            // The allowance covers the drift of the boot clock.
            let wall_ms_max = observed.wall_ms.saturating_add(elapsed_ms + elapsed_ms / 8 + MISSED_MS_MAX);
            elapsed_ms > BRIDGED_MS_MAX || now.wall_ms > wall_ms_max
        })
    }

    /// Records the wall clock from a reply to `round` of this term, which has taken `round_trip_ns`.
    ///
    /// The time in transit would make log time lag on a slow network. Within the round trip, the sample is therefore
    /// moved as close as possible to the leader's own clock.
    pub fn record_peer_clock(&mut self, from: MemberId, round: u64, wall_ms: u64, round_trip_ns: u64, now: Now) {
        if round >= self.first_round {
            let wall_ms = now.wall_ms.clamp(wall_ms, wall_ms.saturating_add(round_trip_ns / NS_PER_MS));
            self.peer_clocks.insert(from, Now { boot_ns: now.boot_ns, wall_ms });
            self.cached.set((0, 0));
        }
    }

    /// Returns whether `peer` has reported its clock in this term.
    pub fn has_clock_of(&self, peer: MemberId) -> bool {
        self.peer_clocks.contains_key(&peer)
    }

    /// Forgets the clocks of peers that are not among `members`.
    pub fn retain_peers(&mut self, members: &[MemberId]) {
        self.peer_clocks.retain(|peer, _| members.contains(peer));
    }

    /// Returns the log time that the leader `me` would stamp at `now`.
    pub fn at(&self, me: MemberId, config: &Configuration, now: Now) -> u64 {
        self.cached_or_compute(me, config, now).1
    }

    /// Returns whether a quorum has reported its clocks. Until then, log time may be far behind the wall clocks.
    pub fn is_current(&self, me: MemberId, config: &Configuration, now: Now) -> bool {
        self.median(me, config, now).is_some()
    }

    fn cached_or_compute(&self, me: MemberId, config: &Configuration, now: Now) -> (u64, u64) {
        let (at_ns, _) = self.cached.get();
        if at_ns == 0 || !(at_ns..at_ns.saturating_add(CACHE_TTL_NS)).contains(&now.boot_ns) {
            let slow_ms = now.boot_ns.saturating_sub(self.base_boot_ns) / self.boot_ns_per_ms();
            // A sole voter stamps nothing while it is idle, and has no other clock to trust.
            let has_peers = !quorum::has_majority(config, |member| member == me);
            let slow = self.base_ms.saturating_add(if has_peers { slow_ms.min(BRIDGED_MS_MAX) } else { slow_ms });
            let at = self.median(me, config, now).map_or(slow, |median| median.max(slow));
            self.cached.set((now.boot_ns, at));
        }
        self.cached.get()
    }

    /// Like [`LogTime::at`], but also makes the result the lower bound of all later values.
    pub fn stamp(&mut self, me: MemberId, config: &Configuration, now: Now) -> u64 {
        let (at_ns, at) = self.cached_or_compute(me, config, now);
        let elapsed_ms = at_ns.saturating_sub(self.base_boot_ns) / self.boot_ns_per_ms();
        if at > self.base_ms.saturating_add(elapsed_ms) {
            // The wall clocks pulled log time forward. Restart the half-rate advance from this point.
            self.base_boot_ns = at_ns;
        } else {
            // Consume whole milliseconds only, so that frequent stamps do not lose the remainder.
            self.base_boot_ns += elapsed_ms * self.boot_ns_per_ms();
        }
        // The first test is cheap, and keeps the median off the usual path.
        let is_behind = |wall_ms: u64| at.saturating_sub(wall_ms) > LOG_TIME_AHEAD_MS;
        self.is_ahead = is_behind(now.wall_ms) && self.median(me, config, now).is_none_or(is_behind);
        self.base_ms = at;
        at
    }

    fn boot_ns_per_ms(&self) -> u64 {
        if self.is_ahead { NS_PER_MS } else { 2 * NS_PER_MS }
    }

    /// Returns the lower median of the voters' wall clocks, each extrapolated to `now`, or `None` without a quorum.
    /// An unknown clock counts as the lowest, or a minority could be the larger part of the known ones.
    fn median(&self, me: MemberId, config: &Configuration, now: Now) -> Option<u64> {
        let has_gap = self.has_gap(now);
        let clock = |member: MemberId| {
            if member == me {
                return Some(now.wall_ms);
            }
            let sample = self.peer_clocks.get(&member).filter(|_| !has_gap)?;
            Some(sample.wall_ms.saturating_add(now.boot_ns.saturating_sub(sample.boot_ns) / NS_PER_MS))
        };
        let has_quorum = quorum::has_majority(config, |member| clock(member).is_some());
        has_quorum.then(|| quorum::quorum_value(config, |member| clock(member).unwrap_or(0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::StoreId;

    const ME: MemberId = MemberId::initial(StoreId::new(1, 0));

    fn now(boot_ms: u64, wall_ms: u64) -> Now {
        Now { boot_ns: boot_ms * NS_PER_MS, wall_ms }
    }

    fn three_voters() -> Configuration {
        Configuration::from_voters(&[ME, MemberId::initial(StoreId::new(2, 0)), MemberId::initial(StoreId::new(3, 0))])
    }

    #[test]
    fn advances_at_half_rate_until_a_quorum_replies() {
        let mut time = LogTime::default();
        time.start_term(1_000, now(0, 900_000));
        assert_eq!(time.stamp(ME, &three_voters(), now(100, 900_100)), 1_050);
        time.record_peer_clock(MemberId::initial(StoreId::new(2, 0)), 1, 900_050, 0, now(100, 900_100));
        assert_eq!(
            time.stamp(ME, &three_voters(), now(200, 900_200)),
            900_150,
            "expected the lower of the two clocks, plus the elapsed time"
        );
    }

    #[test]
    fn fast_clocks_of_a_minority_do_not_advance_log_time_while_other_voters_are_silent() {
        let voters = [1, 2, 3, 4, 5].map(|node| MemberId::initial(StoreId::new(node, 0)));
        let mut time = LogTime::default();
        time.start_term(5_000, now(0, 5_000));
        voters[1..3].iter().for_each(|&voter| time.record_peer_clock(voter, 1, 9_000_000, 0, now(0, 5_000)));
        assert_eq!(time.stamp(ME, &Configuration::from_voters(&voters), now(10, 5_010)), 5_010);
    }

    #[test]
    fn one_fast_clock_does_not_advance_log_time() {
        let mut time = LogTime::default();
        time.start_term(5_000, now(0, 5_000));
        time.record_peer_clock(MemberId::initial(StoreId::new(2, 0)), 1, 5_000, 0, now(0, 5_000));
        time.record_peer_clock(MemberId::initial(StoreId::new(3, 0)), 1, 9_000_000, 0, now(0, 5_000));
        assert_eq!(time.stamp(ME, &three_voters(), now(10, 5_010)), 5_010);
        time.record_peer_clock(MemberId::initial(StoreId::new(2, 0)), 1, u64::MAX, 0, now(10, 5_010));
        time.record_peer_clock(MemberId::initial(StoreId::new(3, 0)), 1, 5_010, 0, now(10, 5_010));
        assert_eq!(time.stamp(ME, &three_voters(), now(20, 5_020)), 5_020);
    }

    #[test]
    fn one_slow_clock_does_not_stall_log_time() {
        let mut time = LogTime::default();
        time.start_term(5_000, now(0, 5_000));
        time.record_peer_clock(MemberId::initial(StoreId::new(2, 0)), 1, 5_000, 0, now(0, 5_000));
        time.record_peer_clock(MemberId::initial(StoreId::new(3, 0)), 1, 0, 0, now(0, 5_000));
        assert_eq!(time.stamp(ME, &three_voters(), now(400, 5_400)), 5_400);
    }

    #[test]
    fn advances_at_half_rate_while_wall_clocks_lag() {
        let mut time = LogTime::default();
        time.start_term(9_000, now(0, 1_000));
        for other in [2, 3] {
            time.record_peer_clock(MemberId::initial(StoreId::new(other, 0)), 1, 1_000, 0, now(0, 1_000));
        }
        let mut last = 9_000;
        for ms in 1..=2_000 {
            let stamp = time.stamp(ME, &three_voters(), now(ms, 1_000 + ms));
            assert!(stamp >= last);
            last = stamp;
        }
        assert_eq!(last, 10_000, "frequent stamps must not slow log time");
        assert_eq!(time.stamp(ME, &three_voters(), now(2_001, 0)), 10_000);
    }

    #[test]
    fn queries_between_stamps_do_not_slow_log_time() {
        let mut time = LogTime::default();
        time.start_term(9_000, now(1, 1_000));
        let mut last = 9_000;
        for step in 1..=20_000 {
            let now = Now { boot_ns: NS_PER_MS + step * 100_000, wall_ms: 1_000 };
            let queried = time.at(ME, &three_voters(), now);
            if step % 7 == 0 {
                let stamp = time.stamp(ME, &three_voters(), now);
                assert!(stamp == queried && stamp >= last);
                last = stamp;
            }
        }
        assert!((9_999..=10_000).contains(&last), "expected an advance of 1 s in 2 s, got log time {last}");
    }

    #[test]
    fn stays_monotonic_when_the_wall_clock_jumps_back() {
        let single = Configuration::from_voters(&[ME]);
        let mut time = LogTime::default();
        time.start_term(0, now(0, 7_000));
        assert_eq!(time.stamp(ME, &single, now(0, 7_000)), 7_000);
        assert_eq!(time.stamp(ME, &single, now(100, 3_000)), 7_050);
        assert_eq!(time.stamp(ME, &single, now(200, 7_200)), 7_200);
    }

    #[test]
    fn late_reply_is_corrected_as_far_as_the_leader_agrees() {
        for (leader_ms, expected_ms) in [(5_400, 5_400), (99_000, 5_800)] {
            let mut time = LogTime::default();
            time.record_peer_clock(MemberId::initial(StoreId::new(2, 0)), 1, 5_000, 800 * NS_PER_MS, now(1, leader_ms));
            assert_eq!(time.stamp(ME, &three_voters(), now(1, leader_ms)), expected_ms);
        }
    }
}
