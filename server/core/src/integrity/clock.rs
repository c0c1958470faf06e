//! The steady clock: a store's wall clock without its large steps. See `docs/design/accidents.md`.
//!
//! Log time, write timestamps and the expiry of tokens use this clock, so a jump of the system clock expires nothing.
//!
//! An expired key cannot be brought back, so a store does not trust a jump. The boot clock never jumps, and any
//! difference in the progress of the two clocks is a *step*. A large step is subtracted from all later readings, until
//! it is undone or the operator accepts it. The steady clock keeps the rate of the system clock, so it does not drift.
//!
//! A process cannot see a step from before its start. It learns of one from the majority of its peers, from the
//! meta leader's [`ClusterTime`], or from the [`Jump`] and the [`Mark`] that its predecessor has saved.

mod cluster_time;
mod mark;

pub use self::cluster_time::ClusterTime;
pub use self::mark::{Mark, Source};

use ringkv_wire::ids::{NodeId, Now};
use ringkv_wire::msg::meta::ClockReading;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The largest step of the system clock that is taken, and the largest distance between two clocks that agree.
pub const STEP_MS_MAX: u64 = 2_000;
const NS_PER_MS: u64 = 1_000_000;
/// A peer's reading counts for this long, and only if its round trip was shorter.
const READING_NS: u64 = 1_500 * NS_PER_MS;
/// The time for which an accepted step outranks the peers. The operator confirms their steps meanwhile.
const ACCEPTED_NS: u64 = 30_000 * NS_PER_MS;

/// The smallest jump that outlasts a restart. A shorter one is too easy to confuse with downtime.
const JUMP_MS_MIN: u64 = 600_000;
/// The precision of the reading in a [`Jump`]. Each new value costs a save.
const JUMP_READING_MS: u64 = 60_000;

/// A forward jump of the system clock that a store is ignoring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jump {
    step_ms: u64,
    /// A recent reading of the system clock, rounded down to a minute.
    system_ms: u64,
}

/// A reading of the steady clock of another node.
#[derive(Debug)]
struct Reading {
    /// How far that clock was ahead of this one.
    lead_ms: i64,
    /// The time that the clock showed, Unix ms.
    wall_ms: u64,
    /// The boot time of the reading.
    at_ns: u64,
}

/// The system clock, less the steps that it has made against the boot clock.
///
/// ```
/// use ringkv_core::clock::SteadyClock;
/// use ringkv_wire::ids::Now;
///
/// let mut clock = SteadyClock::default();
/// clock.read(Now { boot_ns: 0, wall_ms: 5_000 });
/// assert_eq!(clock.read(Now { boot_ns: 1_000_000, wall_ms: 65_001 }).wall_ms, 5_001);
/// assert_eq!(clock.step_ms(), 60_000);
/// ```
#[derive(Debug, Default)]
pub struct SteadyClock {
    /// The last reading of the boot clock and the system clock.
    last: Option<Now>,
    step_ms: i64,
    /// Whether `step_ms` may be mere downtime. See [`SteadyClock::continue_from`].
    is_provisional: bool,
    peers: BTreeMap<NodeId, Reading>,
    /// The boot time before which the peers are ignored.
    accepted_until_ns: u64,
    /// The boot time of the last reading before other nodes corrected this clock.
    corrected_ns: u64,
    /// The time of the other nodes, with the boot time of its last update.
    peer_time: Option<Now>,
}

fn difference(a: u64, b: u64) -> i64 {
    a.wrapping_sub(b).cast_signed()
}

fn is_large(step_ms: i64) -> bool {
    step_ms.unsigned_abs() > STEP_MS_MAX
}

impl SteadyClock {
    /// Takes a reading of the machine's clocks, and returns it with the steady time. The first one is taken as it is.
    #[inline]
    pub fn read(&mut self, system: Now) -> Now {
        let last = self.last.replace(system).unwrap_or(system);
        let elapsed_ms = system.boot_ns.saturating_sub(last.boot_ns) / NS_PER_MS;
        let new_ms = difference(system.wall_ms, last.wall_ms.wrapping_add(elapsed_ms));
        let total_ms = self.step_ms.saturating_add(new_ms);
        // The allowance covers the drift of the boot clock during a pause.
        let has_jumped = new_ms.unsigned_abs() > STEP_MS_MAX + elapsed_ms / 8;
        if !is_large(total_ms) {
            // The step is small, or has undone the earlier ones.
            self.step_ms = 0;
        } else if has_jumped {
            self.step_ms = total_ms;
        }
        Now { wall_ms: system.wall_ms.saturating_add_signed(self.step_ms.saturating_neg()), ..system }
    }

    /// Returns how far the system clock is ahead of this clock. It is 0, or beyond [`STEP_MS_MAX`].
    pub fn step_ms(&self) -> i64 {
        self.step_ms
    }

    /// Returns the jump that the store should save for [`SteadyClock::resume`].
    pub fn jump(&self) -> Option<Jump> {
        let step_ms = u64::try_from(self.step_ms).ok().filter(|ms| *ms >= JUMP_MS_MIN && !self.is_provisional)?;
        Some(Jump { step_ms, system_ms: self.last?.wall_ms / JUMP_READING_MS * JUMP_READING_MS })
    }

    /// Goes on ignoring the `jump` of an earlier process, if the system clock has continued from there.
    ///
    /// This protects shards with one replica, and a restart of all nodes, where no peer has the right time.
    pub fn resume(&mut self, jump: Jump) {
        // A clock that was corrected is about one jump away from the saved reading, so the limit is halfway.
        let has_continued = self.last.is_some_and(|last| last.wall_ms.abs_diff(jump.system_ms) < jump.step_ms / 2);
        if has_continued && !self.knows_step() {
            self.step_ms = jump.step_ms.cast_signed();
        }
    }

    /// Returns whether this process has seen or accepted a step, which is then newer than any saved one.
    fn knows_step(&self) -> bool {
        self.step_ms != 0 || self.accepted_until_ns != 0
    }

    /// Returns how far a remote clock that showed `wall_ms` is ahead of `now`, if both times are reliable.
    fn lead_ms(&self, now: Now, wall_ms: u64, echo_ns: u64) -> Option<i64> {
        // A reading that has waited in a socket looks like a clock that is behind.
        let is_prompt = echo_ns > 0 && now.boot_ns.abs_diff(echo_ns) < READING_NS;
        // The caller uses one `now` for many messages. One from before a correction would repeat that correction.
        let is_current = now.boot_ns > self.corrected_ns;
        let transit_ms = now.boot_ns.saturating_sub(echo_ns) / 2 / NS_PER_MS;
        (is_prompt && is_current).then(|| difference(wall_ms.saturating_add(transit_ms), now.wall_ms))
    }

    /// Records the steady time of another node. `echo_ns` is the local boot time at which the round trip began, or 0.
    pub fn on_peer_time(&mut self, now: Now, node: NodeId, wall_ms: u64, echo_ns: u64) {
        if let Some(lead_ms) = self.lead_ms(now, wall_ms, echo_ns) {
            self.peers.insert(node, Reading { lead_ms, wall_ms, at_ns: now.boot_ns });
        }
    }

    /// Returns a time that other nodes have reached in Unix ms, or `None` if this process has never heard from one.
    ///
    /// It does not depend on the own system clock. While no peer answers, the boot clock advances it.
    pub fn peer_time_ms(&self) -> Option<u64> {
        self.peer_time.map(|time| time.wall_ms)
    }

    fn update_peer_time(&mut self, now_ns: u64) {
        let mut times_ms = Vec::from_iter(self.peers.values().map(|reading| reading.wall_ms));
        times_ms.sort_unstable();
        let median_ms = times_ms.get(times_ms.len() / 2).copied();
        let extrapolated_ms = self.peer_time.map(|last| {
            let elapsed_ms = (now_ns / NS_PER_MS).saturating_sub(last.boot_ns / NS_PER_MS);
            // A faulty machine may let both of its clocks jump.
            last.wall_ms.saturating_add(elapsed_ms.min(STEP_MS_MAX))
        });
        self.peer_time = median_ms.or(extrapolated_ms).map(|wall_ms| Now { boot_ns: now_ns, wall_ms });
    }

    /// Takes the time of a majority that agrees, if that differs from this clock. `nodes` includes the own node.
    ///
    /// A node that restarts during a jump begins with the wrong time, while the others still ignore the jump. With this
    /// rule, all nodes can restart in turn.
    pub fn follow_majority(&mut self, now_ns: u64, nodes: usize) {
        self.peers.retain(|_, reading| now_ns < reading.at_ns + READING_NS && reading.at_ns >= self.accepted_until_ns);
        self.update_peer_time(now_ns);
        let mut leads_ms = Vec::from_iter(self.peers.values().map(|it| it.lead_ms).filter(|&ms| is_large(ms)));
        leads_ms.sort_unstable();
        // A node that has just ceased to be a peer may still have a reading.
        let majority = nodes.max(self.peers.len() + 1) / 2 + 1;
        let agrees = |group: &&[i64]| group[0].abs_diff(group[majority - 1]) <= STEP_MS_MAX;
        let Some(group) = leads_ms.windows(majority).find(agrees) else { return };
        debug_assert!(group.len() >= 2, "a single peer must not set the clock");
        self.advance(group[(majority - 1) / 2]);
    }

    /// Takes the time of most nodes from the meta leader. `reading` has the local boot time at which it was asked for.
    pub fn follow_cluster(&mut self, now: Now, reading: ClockReading) {
        // Two peers that agree with this clock could set it back, and it would alternate.
        let is_confirmed = self.peers.values().filter(|peer| !is_large(peer.lead_ms)).count() >= 2;
        if is_confirmed || now.boot_ns < self.accepted_until_ns {
            return;
        }
        if let Some(lead_ms) = self.lead_ms(now, reading.wall_ms, reading.boot_ns).filter(|&ms| is_large(ms)) {
            self.advance(lead_ms);
        }
    }

    fn advance(&mut self, lead_ms: i64) {
        let step_ms = self.step_ms.saturating_sub(lead_ms);
        self.step_ms = if is_large(step_ms) { step_ms } else { 0 };
        // The readings are relative to the time before this correction.
        self.peers.clear();
        self.corrected_ns = self.last.map_or(0, |last| last.boot_ns);
    }

    /// Takes the system clock's time, if that is about `step_ms` ahead. Returns whether both clocks now agree.
    pub fn accept(&mut self, step_ms: i64) -> bool {
        // The command names its step, so that a late copy of it cannot confirm another one.
        if self.step_ms.abs_diff(step_ms) <= STEP_MS_MAX {
            self.step_ms = 0;
            self.accepted_until_ns = self.last.map_or(0, |last| last.boot_ns) + ACCEPTED_NS;
        }
        self.step_ms == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1 << 40;

    /// Returns the error of the steady clock at `ms`, when the system clock has `error_ms`.
    fn read(clock: &mut SteadyClock, ms: u64, error_ms: i64) -> i64 {
        let system = Now { boot_ns: ms * NS_PER_MS, wall_ms: (START_MS + ms).saturating_add_signed(error_ms) };
        difference(clock.read(system).wall_ms, START_MS + ms)
    }

    #[test]
    fn small_steps_are_taken_and_large_ones_wait_for_their_confirmation() {
        let mut clock = SteadyClock::default();
        let errors = [0, 900, 1 << 35, -(1 << 35), 0, 60_000].map(|error_ms| read(&mut clock, 1, error_ms));
        assert_eq!(errors, [0, 900, 900, 900, 0, 0]);
        assert!(!clock.accept(1 << 35) && clock.accept(60_000));
        assert_eq!(read(&mut clock, 2, 60_000), 60_000);
    }

    #[test]
    fn pause_between_the_readings_of_the_two_clocks_leaves_no_step() {
        let mut clock = SteadyClock::default();
        assert_eq!([(0, 0), (1, 2_100), (2_102, 0)].map(|(ms, error_ms)| read(&mut clock, ms, error_ms)), [0; 3]);
    }

    #[test]
    fn time_of_the_cluster_is_taken_once_unless_it_is_late_or_two_peers_confirm_the_clock() {
        for (confirming, echo_ms, error_ms) in [(0, 5_000, 0), (1, 5_000, 0), (2, 5_000, 60_000), (0, 1, 60_000)] {
            let mut clock = SteadyClock::default();
            let now = clock.read(Now { boot_ns: 5_000 * NS_PER_MS, wall_ms: START_MS + 65_000 });
            for node in 0..confirming {
                clock.on_peer_time(now, NodeId(node), now.wall_ms, now.boot_ns);
            }
            let reading = ClockReading { boot_ns: echo_ms * NS_PER_MS, wall_ms: START_MS + 5_000 };
            clock.follow_cluster(now, reading);
            clock.follow_cluster(now, reading);
            assert_eq!(read(&mut clock, 5_001, 60_000), error_ms, "{confirming} peers, echo of {echo_ms} ms");
        }
    }

    #[test]
    fn only_recent_readings_of_an_agreeing_majority_correct_a_wrong_start() {
        for (peers, echo_ms, error_ms) in
            [(&[0, 0][..], 5_000, 0), (&[0], 5_000, 60_000), (&[0, 9_000], 5_000, 60_000), (&[0, 0], 1, 60_000)]
        {
            let mut clock = SteadyClock::default();
            let now = clock.read(Now { boot_ns: 5_000 * NS_PER_MS, wall_ms: START_MS + 65_000 });
            for (node, ms) in (1..).zip(peers) {
                clock.on_peer_time(now, NodeId(node), START_MS + 5_000 + ms, echo_ms * NS_PER_MS);
            }
            clock.follow_majority(now.boot_ns, 3);
            assert_eq!(read(&mut clock, 5_001, 60_000), error_ms, "{peers:?}");
        }
    }
}
