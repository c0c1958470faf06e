//! Follows the progress of one Raft replica, and decides when a leader yields.
//!
//! - A leader transfers to the best current voter, if that is better than itself.
//! - A faulty leader that cannot transfer steps down if the others can elect a better one.
//!   Otherwise it stays, and serves reads. An unable leader stays for only 2 s beside a better voter.
//! - A replica that knows a better voter campaigns later. It always votes, and wins if only it has the newest log.
//!
//! A stalled commit is reported, but lowers no priority. If the leader is the cause, another rule finds it. If the
//! followers are, a successor could not commit its first entry, and reads would stop too.

use super::peer::Peer;
use super::speed::{is_nearly_slow, is_very_slow};
use super::{MS, Monitor, Priority, SLOW_SYNC_NS};
use crate::raft::{Delays, Input, ProgressState, Raft, Role, quorum};
use ringkv_wire::ids::{MemberId, StoreId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::heartbeat::StoreState;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The least time without progress after which a commit, an apply or a follower has stalled.
const STALL_NS_MIN: u64 = 3_000 * MS;
/// The group's delays and its uncommitted bytes lengthen that time up to this limit, so an outage always shows soon.
const STALL_NS_MAX: u64 = 6_000 * MS;
/// The time that replication may take per byte. It corresponds to 5 MB/s.
const NETWORK_NS_PER_BYTE: u64 = 200;
/// A follower is current if it has all that was committed this long ago, plus the group's delays.
const CURRENT_NS: u64 = 500 * MS;
/// The time by which a replica campaigns later than a better one, plus the group's delays.
const CAMPAIGN_DELAY_NS: u64 = 1_000 * MS;
/// The time for which a leader with stalled links waits for its peers to report the same. If all have stalled, no
/// successor could commit its first entry, and so none could serve reads.
const LINK_PATIENCE_NS: u64 = 800 * MS;
/// The wait before the first attempt to yield, as a multiple of the WAL write time above [`SLOW_SYNC_NS`].
const PATIENCE_FACTOR: u64 = 10;
/// The longest wait before the first attempt to yield.
const PATIENCE_NS_MAX: u64 = 15_000 * MS;
/// The longest time for which leadership does not return to a voter that has caught up.
const PROBATION_NS_MAX: u64 = 60_000 * MS;
/// A transfer outlasts this round trip even with the shortest election timeout.
const TRANSFER_ROUND_TRIP_NS: u64 = 120 * MS;
/// The time between two attempts to yield. Each attempt pauses the shard's writes, so the time doubles.
const RETRY_NS: u64 = 1_000 * MS;
const RETRY_DOUBLINGS_MAX: u32 = 4;

/// The state of a replica at the last tick.
#[derive(Clone, Debug, Default)]
pub struct GroupView {
    /// The replica's priority.
    pub priority: Priority,
    /// The replica's majority needs a very slow link or a faulty disk, and another voter is near.
    pub is_remote: bool,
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
    /// The voters that are not current.
    pub behind: Vec<Behind>,
}

/// A voter that is not current with its leader.
#[derive(Clone, Copy, Debug)]
pub struct Behind {
    /// The voter's store.
    pub store: StoreId,
    /// Whether the voter replies, but has been behind for seconds.
    pub is_stalled: bool,
}

/// A voter that could take over from its leader.
#[derive(Clone, Copy, Debug)]
pub struct Successor {
    /// The voter.
    pub member: MemberId,
    /// Its priority for the shard.
    pub priority: Priority,
}

/// The order of successors. The fields are compared from the top, and the least rank is the best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    priority: Priority,
    is_remote: bool,
    is_demoted: bool,
    /// The voter with the longest log takes over soonest.
    matched: Reverse<u64>,
    /// A hash that spreads the shards of one leader over equal successors.
    spread: u32,
    member: MemberId,
}

/// The members of a group, as the store's monitor sees them.
struct Members<'a> {
    me: MemberId,
    config: &'a Configuration,
    monitor: &'a Monitor,
    followers: &'a BTreeMap<MemberId, Follower>,
}

impl Members<'_> {
    fn voters(&self) -> impl Iterator<Item = MemberId> {
        self.config.voters.iter().chain(&self.config.outgoing).copied()
    }

    fn peer(&self, member: MemberId) -> Option<&Peer> {
        self.monitor.peers.get(&member.store).filter(|_| member != self.me)
    }

    /// Returns the state of the member's store, if that responds.
    fn state(&self, member: MemberId) -> Option<&StoreState> {
        if member == self.me { Some(self.monitor.state()) } else { self.peer(member)?.state() }
    }

    fn is_stalled(&self, member: MemberId) -> bool {
        // A voter is no peer yet if the store lacks the newest map, which a faulty link may cause.
        self.peer(member).map_or(self.monitor.is_unlinked && member != self.me, Peer::is_stalled)
    }

    /// Returns whether the links to a majority work.
    fn is_linked(&self) -> bool {
        quorum::has_majority(self.config, |member| !self.is_stalled(member))
    }

    fn is_low_on_space(&self, member: MemberId) -> bool {
        self.state(member).is_some_and(|state| state.is_low_on_space)
    }

    /// Returns whether this replica leads, and `member` is not current.
    fn is_behind(&self, member: MemberId) -> bool {
        self.followers.get(&member).is_some_and(|follower| !follower.is_current)
    }

    /// Returns the least delay that a majority stays within, or 0 if no majority responds.
    fn majority_ns(&self, delay_ns: impl Fn(MemberId, &StoreState) -> u64) -> u64 {
        // The heartbeats of a stalled or full peer may be quick, but a commit waits for the others if they suffice.
        let is_linked = self.is_linked();
        // A full peer counts even while it is current. Otherwise, each new leader would seem better than the last one.
        let is_full = |member| member != self.me && self.is_low_on_space(member);
        let has_space = quorum::has_majority(self.config, |member| !self.is_stalled(member) && !is_full(member));
        let is_passed_over = |member| (is_linked && self.is_stalled(member)) || (has_space && is_full(member));
        let state = |member| self.state(member).filter(|_| !is_passed_over(member));
        // `quorum_value` finds the highest value that a majority reaches. The complement reverses the order, and makes
        // 0 the longest delay.
        let complement = |member| state(member).map_or(0, |state| !delay_ns(member, state));
        match quorum::quorum_value(self.config, complement) {
            0 => 0,
            value => !value,
        }
    }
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

/// The leader's commit index at one time.
#[derive(Clone, Copy, Debug, Default)]
struct Goal {
    index: u64,
    at_ns: u64,
}

/// A leader's record of one voter.
///
/// Under load, a healthy follower always lacks the newest entries, so its lag is measured in time. The leader notes its
/// commit index as a goal, and sets the next goal when the follower has reached that one.
#[derive(Debug, Default)]
struct Follower {
    goal: Goal,
    /// The follower has all that was committed at this time.
    current_ns: u64,
    matched: u64,
    is_current: bool,
    /// The time since which the follower has stalled.
    stalled_since_ns: Option<u64>,
    /// A follower that has long stalled has little capacity to spare, so it does not lead for as long again.
    probation_end_ns: u64,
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
    /// The first term in which the replica has led while it was [remote](GroupView::is_remote). In a later term, it
    /// yields only to a voter that is not remote, because any other would pass the leadership back.
    remote_term: Option<u64>,
    /// The last time at which the replica had no reason to yield.
    fit_ns: u64,
    /// The attempts to yield since then.
    attempts: u32,
    next_attempt_ns: u64,
}

impl Group {
    /// Updates [`Group::view`]. `is_impaired` tells whether the replica's tree is corrupt or is being replaced.
    pub fn tick(&mut self, now_ns: u64, monitor: &Monitor, raft: &Raft, applied: u64, is_impaired: bool) {
        let (_, config) = raft.config();
        let members = Members { me: raft.id(), config, monitor, followers: &self.followers };

        // A commit waits only for the fastest majority, so one slow voter lengthens no limit.
        let round_trip_ns = members.majority_ns(|member, _| members.peer(member).map_or(0, |peer| peer.round_trip_ns));
        let sync_ns = members.majority_ns(|_, state| state.sync_ns);
        let allowance_ns = (3 * (round_trip_ns + sync_ns)).min(STALL_NS_MAX);
        let sending_ns = raft.uncommitted_bytes() as u64 * NETWORK_NS_PER_BYTE;
        let stall_ns = (STALL_NS_MIN + allowance_ns + sending_ns).min(STALL_NS_MAX);

        let view = &mut self.view;
        let is_leader = raft.role() == Role::Leader;
        let proposed = if is_leader { raft.last_index() } else { 0 };
        let commit_standstill_ns = self.commit.standstill_ns(now_ns, raft.commit(), proposed);
        let apply_standstill_ns = self.apply.standstill_ns(now_ns, applied, raft.commit());
        view.is_commit_stalled = commit_standstill_ns > stall_ns;
        debug_assert!(is_leader || !view.is_commit_stalled, "only a leader may report a stalled commit");
        // An impaired replica is not expected to apply.
        view.is_apply_stalled = apply_standstill_ns > stall_ns && !is_impaired;

        let is_low = |member| members.is_low_on_space(member);
        // The space of a voter that is behind does not help, because the commits then need a full voter.
        let has_space = |member| members.state(member).is_some() && !is_low(member) && !members.is_behind(member);
        let all = members.voters().chain(config.learners.iter().copied());
        view.low_on_space = all.filter(|&member| is_low(member)).map(|member| member.store).collect();
        // A majority that is only unreachable must not look like a lack of space.
        view.lacks_space = members.voters().any(is_low) && !quorum::has_majority(config, has_space);

        let is_linked = members.is_linked();
        if is_linked {
            self.linked_ns = now_ns;
        }
        let is_unable = is_impaired || view.is_apply_stalled || !is_linked;
        // The other end of a slow link may have the blame for it, although only this leader's majority needs it.
        // Likewise, stalled links may leave only a majority with a faulty disk.
        let faulty_sync_ns = members.majority_ns(|member, state| match state.priority {
            _ if member == members.me => 0,
            Priority::Fit => 0,
            // A write that needs a full disk is refused, which is worse than any delay.
            _ if state.is_low_on_space => u64::MAX / 2,
            _ => state.sync_ns,
        });
        let has_stalled_voter = members.voters().any(|member| members.is_stalled(member));
        let majority_ns = round_trip_ns + if has_stalled_voter { faulty_sync_ns } else { 0 };
        let is_nearer = |peer: &Peer| {
            let commit_ns = peer.heartbeat().and_then(|heartbeat| heartbeat.commit_ns);
            let is_fit = peer.state().is_some_and(|state| state.priority == Priority::Fit);
            is_very_slow(
                if is_fit { majority_ns } else { round_trip_ns },
                commit_ns.map(|ns| ns.max(peer.round_trip_ns)),
            )
        };
        view.is_remote = members.voters().filter_map(|member| members.peer(member)).any(is_nearer);
        if !is_very_slow(majority_ns, Some(0)) {
            self.remote_term = None;
        } else if is_leader && view.is_remote {
            self.remote_term.get_or_insert(raft.term());
        }
        let by_links = if self.remote_term == Some(raft.term()) { Priority::Slow } else { Priority::Fit };
        view.priority = if is_unable { Priority::Unable } else { monitor.state().priority.max(by_links) };

        // A better voter should win the next election. An old heartbeat counts too, because the fault may be here.
        let heartbeats = members.voters().filter_map(|member| members.peer(member)?.last_heartbeat());
        let priorities = heartbeats.map(|heartbeat| heartbeat.state.priority_of(raft.shard()));
        // Each better priority has its turn, because the best voter may lack the log to win.
        let better = BTreeSet::from_iter(priorities.filter(|&priority| priority < view.priority));
        let campaign_ns = better.len() as u64 * (CAMPAIGN_DELAY_NS + allowance_ns);
        debug_assert!(view.priority != Priority::Fit || campaign_ns == 0, "a fit replica must not delay a failover");
        view.delays = Delays { round_trip_ns, sync_ns, campaign_ns };
        self.track_followers(now_ns, raft, CURRENT_NS + allowance_ns, stall_ns);
    }

    /// Finds the voters that are behind by `lag_ns_max` or more, and those of them that have stalled.
    fn track_followers(&mut self, now_ns: u64, raft: &Raft, lag_ns_max: u64, stall_ns: u64) {
        let (_, config) = raft.config();
        let mut voters = raft.status().peers;
        voters.retain(|peer| quorum::is_voter(config, peer.member));
        self.followers.retain(|member, _| voters.iter().any(|peer| peer.member == *member));
        self.view.behind.clear();
        let newest = Goal { index: raft.commit(), at_ns: now_ns };
        for peer in voters {
            let new = Follower { goal: newest, current_ns: now_ns, ..Follower::default() };
            let follower = self.followers.entry(peer.member).or_insert(new);
            if let Some(reached) = [newest, follower.goal].into_iter().find(|goal| peer.matched >= goal.index) {
                follower.current_ns = reached.at_ns;
                follower.goal = newest;
            }
            let lag_ns = now_ns.saturating_sub(follower.current_ns);
            // In an idle shard, even a dead follower has all entries.
            let replies = now_ns < peer.last_contact_ns + lag_ns_max;
            follower.is_current = replies && lag_ns < lag_ns_max && peer.state == ProgressState::Replicate;
            follower.matched = peer.matched;
            // A voter that is down or receives a snapshot is behind for a known reason.
            let is_stalled = replies && lag_ns > stall_ns && peer.state != ProgressState::Snapshot;
            follower.stalled_since_ns = is_stalled.then(|| follower.stalled_since_ns.unwrap_or(now_ns));
            if let Some(since_ns) = follower.stalled_since_ns {
                let end_ns = now_ns + (now_ns - since_ns).min(PROBATION_NS_MAX);
                follower.probation_end_ns = follower.probation_end_ns.max(end_ns);
            }
            if !follower.is_current {
                self.view.behind.push(Behind { store: peer.member.store, is_stalled });
            }
        }
    }

    /// Returns the state of the store of `member`, if its links work.
    fn reachable(monitor: &Monitor, member: MemberId) -> Option<&StoreState> {
        monitor.peers.get(&member.store).filter(|peer| !peer.is_stalled())?.state()
    }

    /// Returns whether the link to `member` is so much slower than those to a majority that a transfer would time out.
    fn is_distant(&self, monitor: &Monitor, member: MemberId) -> bool {
        let limit_ns = TRANSFER_ROUND_TRIP_NS.max(2 * self.view.delays.round_trip_ns);
        monitor.peers.get(&member.store).is_some_and(|peer| peer.round_trip_ns > limit_ns)
    }

    /// Returns the current voter that would lead best, among those for which `is_allowed` holds.
    pub fn successor(
        &self,
        monitor: &Monitor,
        raft: &Raft,
        is_allowed: impl Fn(MemberId) -> bool,
    ) -> Option<Successor> {
        let shard_hash = ringkv_wire::checksum(&raft.shard().0.to_le_bytes());
        let current = self.followers.iter().filter(|(member, it)| it.is_current && is_allowed(**member));
        let ranked = current.filter_map(|(&member, follower)| {
            let state = Group::reachable(monitor, member)?;
            Some(Rank {
                priority: state.priority_of(raft.shard()),
                is_remote: state.is_remote(raft.shard()),
                is_demoted: state.is_demoted || self.is_distant(monitor, member),
                matched: Reverse(follower.matched),
                spread: shard_hash.wrapping_mul(member.store.node.0 << 1 | 1),
                member,
            })
        });
        ranked.min().map(|best| Successor { member: best.member, priority: best.priority })
    }

    /// Returns whether leadership may return to `member` for balance: it would lead no worse, it is not demoted, and
    /// the election would be short.
    pub fn may_return_to(&self, monitor: &Monitor, raft: &Raft, member: MemberId) -> bool {
        let Some(state) = Group::reachable(monitor, member) else { return false };
        // An unable voter never qualifies, even if this replica is unable too.
        let leads_no_worse = state.priority_of(raft.shard()) <= self.view.priority.min(Priority::LowSpace);
        let is_election_short = state.sync_ns.max(self.view.delays.sync_ns) < SLOW_SYNC_NS;
        // A link or a disk that is nearly slow without leaders would be slow with them.
        let is_fit = !state.is_demoted && !is_nearly_slow(state.delay_ns, monitor.state().delay_ns);
        let is_on_probation = self.followers.get(&member).is_some_and(|it| it.current_ns < it.probation_end_ns);
        let is_near = !self.is_distant(monitor, member) && !state.is_remote(raft.shard());
        leads_no_worse && is_fit && !is_on_probation && is_election_short && is_near
    }

    /// Returns the input with which a leader should yield now, if another voter would do better.
    ///
    /// Only an unable leader yields to a voter for which `is_staying` is false. If no transfer succeeds, a faulty
    /// leader steps down, provided that the others can elect a better one without it.
    pub fn yield_step(
        &mut self,
        now_ns: u64,
        monitor: &Monitor,
        raft: &Raft,
        is_staying: impl Fn(MemberId) -> bool,
    ) -> Option<Input> {
        // A heartbeat without `machine_ns` does not tell whether its sender is remote.
        let is_near = |member: MemberId| {
            let heartbeat = monitor.peers.get(&member.store).and_then(Peer::heartbeat);
            is_staying(member)
                && heartbeat.is_some_and(|it| it.machine_ns.is_some() && !it.state.is_remote(raft.shard()))
        };
        if self.view.is_remote && self.successor(monitor, raft, is_near).is_some_and(|it| it.priority == Priority::Fit)
        {
            self.remote_term = None;
        }
        let own = self.view.priority;
        // On slow disks, a problem must last longer than the election would. A full disk does not pass by itself.
        // The majority that this store reaches may include its own disk, which the election would not need.
        let others = raft.config().1.voters.iter().filter_map(|voter| monitor.peers.get(&voter.store)?.state());
        let sync_ns = others.map(|state| state.sync_ns).fold(self.view.delays.sync_ns, u64::min);
        let excess_ns = sync_ns.saturating_sub(SLOW_SYNC_NS);
        let is_full = own == Priority::LowSpace || monitor.state().is_low_on_space;
        let patience_ns = if is_full { 0 } else { (PATIENCE_FACTOR * excess_ns).min(PATIENCE_NS_MAX) };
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
        let unlinked_ns = now_ns.saturating_sub(self.linked_ns);
        let awaits_link_reports = (1..LINK_PATIENCE_NS).contains(&unlinked_ns);
        if now_ns < self.next_attempt_ns || awaits_link_reports {
            return None;
        }
        let input = self.choose_yield(now_ns, monitor, raft, is_staying)?;
        let retry_ns = RETRY_NS << self.attempts.min(RETRY_DOUBLINGS_MAX);
        self.next_attempt_ns = now_ns + retry_ns + self.view.delays.campaign_ns / 2;
        self.attempts += 1;
        Some(input)
    }

    /// Chooses between a transfer, stepping down, and staying.
    ///
    /// A transfer is quicker than an election, so it comes first. But it needs work from the leader, which may be what
    /// has failed. Stepping down needs none, and helps only if the others can elect a better leader.
    fn choose_yield(
        &self,
        now_ns: u64,
        monitor: &Monitor,
        raft: &Raft,
        is_staying: impl Fn(MemberId) -> bool,
    ) -> Option<Input> {
        let own = self.view.priority;
        debug_assert!(raft.role() == Role::Leader && own != Priority::Fit, "only a leader with a problem may yield");
        let is_unable = own == Priority::Unable;
        let state = |member: MemberId| monitor.peers.get(&member.store).and_then(Peer::state);
        let is_better = |&member: &MemberId| state(member).is_some_and(|it| it.priority_of(raft.shard()) < own);
        // A replica that cannot lead still votes, and a better leader can then repair it.
        let can_follow = |member| state(member).is_some_and(|it| it.priority < own);
        let (_, config) = raft.config();
        // A voter is better only if it reaches a majority. If it does not reach this store, that majority is another.
        // That majority may also include a voter that this store cannot hear, so an unable leader waits only briefly.
        let is_overdue = now_ns > self.fit_ns + 2 * RETRY_NS;
        let has_followers = |&member: &MemberId| {
            is_overdue || Group::reachable(monitor, member).is_none() || quorum::has_majority(config, can_follow)
        };
        let has_alternative = config.voters.iter().any(|voter| is_better(voter) && has_followers(voter));
        // A store stays slow for seconds after its fault has ended. Its delay shows the recovery sooner.
        let is_less_slow = |member| {
            let slow = state(member).filter(|it| it.priority_of(raft.shard()) == Priority::Slow);
            slow.is_some_and(|it| 2 * it.delay_ns < monitor.state().delay_ns)
        };
        // A leader that still serves must not step down for a single voter, which may lack the log to win.
        let has_better_majority = quorum::has_majority(config, |member| is_better(&member) || is_less_slow(member));
        let may_step_down = if is_unable { has_alternative } else { own != Priority::Evicted && has_better_majority };
        // On a slow network, a transfer needs more trips than the silence of a leader that has stepped down.
        let is_transfer_quick = self.attempts == 0 && !monitor.has_slow_network();
        let prefers_transfer = is_transfer_quick || !may_step_down;
        // This store may have the blame for the slow link to a voter whose other links are slow too.
        let is_no_gain = |member| monitor.has_slow_network() && self.is_distant(monitor, member);
        match self.successor(monitor, raft, |member| is_unable || (is_staying(member) && !is_no_gain(member))) {
            // Between equal voters, leadership would move back and forth.
            Some(best) if best.priority < own && prefers_transfer => {
                Some(Input::TransferLeader { to: Some(best.member) })
            }
            _ => may_step_down.then_some(Input::StepDown),
        }
    }
}
