//! Follows the progress of one Raft replica, and decides when a leader yields.

use super::monitor::{Peer, SLOW_SYNC_NS};
use super::{MS, Monitor, Priority};
use crate::raft::{Delays, Input, ProgressState, Raft, Role, quorum};
use ringkv_wire::ids::{MemberId, StoreId};
use ringkv_wire::msg::heartbeat::StoreState;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The least and the most time without progress after which a commit, an apply or a follower has stalled.
const STALL_NS: (u64, u64) = (3_000 * MS, 6_000 * MS);
/// The time that replication may take per byte. It corresponds to 5 MB/s.
const NETWORK_NS_PER_BYTE: u64 = 200;
/// A follower is current if it has all that was committed this long ago, plus the group's delays.
const CURRENT_NS: u64 = 500 * MS;
/// The time by which a replica campaigns later than a better one, plus the group's delays.
const CAMPAIGN_DELAY_NS: u64 = 1_000 * MS;
/// The time for which a leader with stalled links waits for its peers to report the same. If all have stalled, no
/// successor could commit its first entry, and so none could serve reads.
const LINK_PATIENCE_NS: u64 = 800 * MS;
/// The longest wait before the first attempt to yield.
const PATIENCE_NS_MAX: u64 = 15_000 * MS;
/// The time between two attempts to yield. Each attempt pauses the shard's writes, so it doubles up to 4 times.
const RETRY_NS: u64 = 1_000 * MS;

/// The state of a replica at the last tick.
#[derive(Clone, Debug, Default)]
pub struct GroupView {
    /// The replica's priority.
    pub priority: Priority,
    /// The delays from which Raft computes its timeouts.
    pub delays: Delays,
    /// A voter is low on space, and the responsive ones with space are no majority.
    pub lacks_space: bool,
    /// The stores of the voters and learners that are low on space.
    pub low_on_space: Vec<StoreId>,
    /// The replica leads, and its entries do not commit.
    pub is_commit_stalled: bool,
    /// The replica does not apply its committed entries.
    pub is_apply_stalled: bool,
    /// The voters that are not current, each with whether it replies and has been behind for seconds.
    pub behind: Vec<(StoreId, bool)>,
}

/// An index, and the time since which it has not been passed.
#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    index: u64,
    since_ns: Option<u64>,
}

impl Mark {
    /// Returns the time for which `index` has stood still below `goal`.
    fn standstill_ns(&mut self, now_ns: u64, index: u64, goal: u64) -> u64 {
        let since_ns = self.since_ns.filter(|_| index == self.index).unwrap_or(now_ns);
        *self = Mark { index, since_ns: (index < goal).then_some(since_ns) };
        self.since_ns.map_or(0, |since_ns| now_ns.saturating_sub(since_ns))
    }
}

/// A leader's record of one voter.
#[derive(Debug)]
struct Follower {
    /// A commit index that the follower has yet to reach, and the time at which it was the leader's.
    goal: (u64, u64),
    /// The follower has all that was committed at this time.
    current_ns: u64,
    matched: u64,
    is_current: bool,
}

/// The progress of one Raft replica. All times are boot times.
#[derive(Debug, Default)]
pub struct Group {
    /// The result of the last [`Group::tick`].
    pub view: GroupView,
    commit: Mark,
    apply: Mark,
    followers: BTreeMap<MemberId, Follower>,
    /// The last time at which the links to a majority worked.
    linked_ns: u64,
    /// The last time at which the replica had no reason to yield.
    fit_ns: u64,
    attempts: u32,
    next_attempt_ns: u64,
}

impl Group {
    /// Updates [`Group::view`]. `is_impaired` tells whether the replica's tree is corrupt or is being replaced.
    pub fn tick(&mut self, now_ns: u64, monitor: &Monitor, raft: &Raft, applied: u64, is_impaired: bool) {
        let me = raft.id();
        let config = &raft.config().1;
        let peer = |member: MemberId| monitor.peers.get(&member.store).filter(|_| member != me);
        let state = |member: MemberId| if member == me { Some(monitor.state()) } else { peer(member)?.state() };
        let voters = || config.voters.iter().chain(&config.outgoing).copied();
        // The least value that a majority stays within, or 0 if no majority responds.
        let of_majority = |value: &dyn Fn(MemberId, &StoreState) -> u64| {
            let inverted = quorum::quorum_value(config, |member| state(member).map_or(0, |it| !value(member, it)));
            if inverted == 0 { 0 } else { !inverted }
        };
        let round_trip_ns = of_majority(&|member, _| peer(member).map_or(0, |peer| peer.round_trip_ns));
        let sync_ns = of_majority(&|_, state| state.sync_ns);
        let allowance_ns = (3 * (round_trip_ns + sync_ns)).min(STALL_NS.1);
        let stall_ns =
            (STALL_NS.0 + allowance_ns + raft.uncommitted_bytes() as u64 * NETWORK_NS_PER_BYTE).min(STALL_NS.1);

        let view = &mut self.view;
        let proposed = if raft.role() == Role::Leader { raft.last_index() } else { 0 };
        view.is_commit_stalled = self.commit.standstill_ns(now_ns, raft.commit(), proposed) > stall_ns;
        view.is_apply_stalled = self.apply.standstill_ns(now_ns, applied, raft.commit()) > stall_ns && !is_impaired;
        let is_low = |member: &MemberId| state(*member).is_some_and(|it| it.is_low_on_space);
        view.low_on_space = voters().chain(config.learners.iter().copied()).filter(is_low).map(|it| it.store).collect();
        view.lacks_space = voters().any(|member| is_low(&member))
            && !quorum::has_majority(config, |member| state(member).is_some_and(|it| !it.is_low_on_space));
        let is_linked = quorum::has_majority(config, |member| !peer(member).is_some_and(Peer::is_stalled));
        self.linked_ns = if is_linked { now_ns } else { self.linked_ns };
        let is_unable = is_impaired || view.is_apply_stalled || !is_linked;
        view.priority = if is_unable { Priority::Unable } else { monitor.state().priority };
        let mut others = voters().filter_map(peer).filter_map(Peer::last_state);
        let has_better = others.any(|it| it.priority_of(raft.shard()) < view.priority);
        let campaign_ns = if has_better { CAMPAIGN_DELAY_NS + allowance_ns } else { 0 };
        view.delays = Delays { round_trip_ns, sync_ns, campaign_ns };
        self.track_followers(now_ns, raft, CURRENT_NS + allowance_ns, stall_ns);
    }

    fn track_followers(&mut self, now_ns: u64, raft: &Raft, current_ns: u64, stall_ns: u64) {
        let mut voters = raft.status().peers;
        voters.retain(|peer| quorum::is_voter(&raft.config().1, peer.member));
        self.followers.retain(|member, _| voters.iter().any(|peer| peer.member == *member));
        self.view.behind.clear();
        for peer in voters {
            let goal = (raft.commit(), now_ns);
            let new = Follower { goal, current_ns: now_ns, matched: 0, is_current: false };
            let follower = self.followers.entry(peer.member).or_insert(new);
            if let Some((_, at_ns)) = [goal, follower.goal].into_iter().find(|(index, _)| peer.matched >= *index) {
                follower.current_ns = at_ns;
                follower.goal = goal;
            }
            let lag_ns = now_ns.saturating_sub(follower.current_ns);
            let replies = now_ns < peer.last_contact_ns + current_ns;
            follower.is_current = replies && lag_ns < current_ns && peer.state == ProgressState::Replicate;
            follower.matched = peer.matched;
            let is_stalled = replies && lag_ns > stall_ns && peer.state != ProgressState::Snapshot;
            self.view.behind.extend((!follower.is_current).then_some((peer.member.store, is_stalled)));
        }
    }

    /// Returns the state of the store of `member`, if its links work.
    fn reachable(monitor: &Monitor, member: MemberId) -> Option<&StoreState> {
        monitor.peers.get(&member.store).filter(|peer| !peer.is_stalled())?.state()
    }

    /// Returns the current voter that would lead best, among those for which `is_allowed` holds.
    pub fn successor(
        &self,
        monitor: &Monitor,
        raft: &Raft,
        is_allowed: impl Fn(MemberId) -> bool,
    ) -> Option<(Priority, MemberId)> {
        let current = self.followers.iter().filter(|(member, it)| it.is_current && is_allowed(**member));
        let ranked = current.filter_map(|(&member, follower)| {
            let state = Group::reachable(monitor, member)?;
            // The last term spreads the shards of one leader over equal successors.
            let spread =
                ringkv_wire::checksum(&raft.shard().0.to_le_bytes()).wrapping_mul(member.store.node.0 << 1 | 1);
            Some((state.priority_of(raft.shard()), state.is_demoted, Reverse(follower.matched), spread, member))
        });
        ranked.min().map(|(priority, .., member)| (priority, member))
    }

    /// Returns whether leadership may return to `member` for balance: it would lead no worse, it is not demoted, and
    /// the election would be short.
    pub fn may_return_to(&self, monitor: &Monitor, raft: &Raft, member: MemberId) -> bool {
        let worst = self.view.priority.min(Priority::LowSpace);
        let is_quick = |it: &&StoreState| it.sync_ns.max(self.view.delays.sync_ns) < SLOW_SYNC_NS;
        let state = Group::reachable(monitor, member).filter(is_quick);
        state.is_some_and(|it| !it.is_demoted && it.priority_of(raft.shard()) <= worst)
    }

    /// Returns the input with which a leader should yield now, if another voter would do better.
    ///
    /// Only an unable leader yields to a voter for which `is_staying` is false. If no transfer succeeds, it steps down,
    /// provided that the better voters can elect a leader without it.
    pub fn yield_step(
        &mut self,
        now_ns: u64,
        monitor: &Monitor,
        raft: &Raft,
        is_staying: impl Fn(MemberId) -> bool,
    ) -> Option<Input> {
        let own = self.view.priority;
        // On slow disks, a problem must last longer than the election would.
        let patience_ns = (10 * self.view.delays.sync_ns.saturating_sub(SLOW_SYNC_NS)).min(PATIENCE_NS_MAX);
        if raft.role() != Role::Leader || own == Priority::Fit {
            self.attempts = 0;
            self.fit_ns = now_ns;
            self.next_attempt_ns = now_ns + patience_ns;
            return None;
        }
        // The wait ends sooner if the disks recover.
        if self.attempts == 0 {
            self.next_attempt_ns = self.next_attempt_ns.min(self.fit_ns + patience_ns);
        }
        if now_ns < self.next_attempt_ns || (1..LINK_PATIENCE_NS).contains(&now_ns.saturating_sub(self.linked_ns)) {
            return None;
        }
        let is_better = |member: MemberId| {
            monitor.peers.get(&member.store).and_then(Peer::state).is_some_and(|it| it.priority_of(raft.shard()) < own)
        };
        let may_step_down = own == Priority::Unable && quorum::has_majority(&raft.config().1, is_better);
        let successor = self.successor(monitor, raft, |member| own == Priority::Unable || is_staying(member));
        let input = match successor.filter(|(priority, _)| *priority < own) {
            Some((_, to)) if self.attempts == 0 || !may_step_down => Input::TransferLeader { to: Some(to) },
            _ => may_step_down.then_some(Input::StepDown)?,
        };
        self.next_attempt_ns = now_ns + (RETRY_NS << self.attempts.min(4)) + self.view.delays.campaign_ns / 2;
        self.attempts += 1;
        Some(input)
    }
}
