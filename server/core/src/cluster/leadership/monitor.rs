//! Measures a store and its links, and compares the store with its peers.

use super::peer::{Peer, Probe};
use super::speed::{SLOW_NS, Speed, disk_probe_interval_ns, is_very_slow, median};
use super::{GroupView, MS, Priority};
use crate::commit_time::CommitTime;
use crate::conditions::Subject;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{NodeId, ShardId, StoreId};
use ringkv_wire::msg::heartbeat::{StoreHeartbeat, StoreState, UNABLE_SHARDS_MAX};
use ringkv_wire::store_status::Cause;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The length of a first demotion.
const DEMOTION_NS_MIN: u64 = 10_000 * MS;
/// The longest demotion. A store that stays fit for this long after a demotion starts again from the shortest.
const DEMOTION_NS_MAX: u64 = 600_000 * MS;
/// A longer round trip indicates queueing, because no real distance takes this long.
const BACKLOG_NS: u64 = 1_000 * MS;

/// The longest time for which announced work suspends the verdicts. A steady stream of it must not hide a fault.
const SUSPENSION_NS_MAX: u64 = 8_000 * MS;

/// What a store knows about itself at one tick.
#[derive(Clone, Copy, Debug, Default)]
pub struct Local {
    /// The store's node.
    pub node: NodeId,
    /// The duration of the last WAL write, if one has ended since the previous tick.
    pub synced_ns: Option<u64>,
    /// The age of the oldest unfinished WAL write, or 0.
    pub waiting_ns: u64,
    /// The size of the unfinished WAL writes.
    pub waiting_bytes: u64,
    /// The time for which a read of a client has waited for the disk, or 0.
    pub reading_ns: u64,
    /// The longest delay of an event-loop iteration since the previous tick.
    pub lag_ns: u64,
    /// The priority that follows from the store's state, apart from its speed.
    pub priority: Priority,
    /// Whether the store has no space for writes that add data.
    pub is_low_on_space: bool,
    /// Whether the store has no space for a new replica.
    pub lacks_spare_space: bool,
}

/// What a store sends to one peer at a tick.
#[derive(Debug)]
pub struct Outgoing {
    /// The receiver.
    pub peer: StoreId,
    /// The heartbeat for the control link. The caller fills in its position.
    pub heartbeat: StoreHeartbeat,
    /// The probe for the other links, if one is due.
    pub probe: Option<Probe>,
}

/// The time after a slow or stalled period in which no leader returns to the store, and fit owners coordinate for it.
///
/// A store often recovers only because its leaders have left, and would be slow again with them. Each repetition
/// therefore doubles the time, so that the leaders move back and forth ever more rarely.
#[derive(Debug, Default)]
struct Demotion {
    length_ns: u64,
    end_ns: u64,
    /// The end of the time that signs of a fault have added. Those do not count as repetitions.
    held_until_ns: u64,
}

impl Demotion {
    /// Records that the store is slow or stalled now.
    fn renew(&mut self, now_ns: u64) {
        if now_ns >= self.end_ns {
            let is_repetition = now_ns - self.end_ns < DEMOTION_NS_MAX;
            let length_ns = if is_repetition { 2 * self.length_ns } else { DEMOTION_NS_MIN };
            self.length_ns = length_ns.clamp(DEMOTION_NS_MIN, DEMOTION_NS_MAX);
        }
        self.end_ns = now_ns + self.length_ns;
    }
}

/// How well a store would coordinate eventual requests or transfer a snapshot. The default is the least value, and the
/// best.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fitness {
    /// The store's priority as a leader.
    pub priority: Priority,
    is_demoted: bool,
}

impl Fitness {
    /// Returns whether the store has a fault now, and not only a demotion for an earlier one.
    pub fn has_fault(&self) -> bool {
        self.priority != Priority::Fit
    }
}

fn fitness(state: &StoreState) -> Fitness {
    // The operator evicts only leaders.
    let priority = if state.priority == Priority::Evicted { Priority::Fit } else { state.priority };
    Fitness { priority, is_demoted: state.is_demoted }
}

/// One store's view of itself and of the stores that share a shard with it. All times are boot times.
///
/// ```
/// use ringkv_core::leadership::{Local, Monitor, Priority};
/// use ringkv_wire::ids::StoreId;
///
/// let peer = StoreId::new(2, 0);
/// let mut monitor = Monitor::new(0);
/// monitor.tick(1, &[peer].into(), Local::default(), |_| false);
/// monitor.on_heartbeat(2, peer, Default::default());
/// monitor.tick(3, &[peer].into(), Local { waiting_ns: 2_000_000_000, ..Local::default() }, |_| false);
/// assert_eq!(monitor.state().priority, Priority::Unable);
/// ```
#[derive(Debug, Default)]
pub struct Monitor {
    pub(super) peers: BTreeMap<StoreId, Peer>,
    state: StoreState,
    /// The part of the state's delay that the disk and the CPU cause.
    machine_ns: u64,
    started_ns: u64,
    ticked_ns: u64,
    ticks: u32,
    speed: Speed,
    demotion: Demotion,
    /// Whether the links to most peers have stalled.
    pub(super) is_unlinked: bool,
    /// Whether the store has been low on space, and has had none to spare since.
    awaits_space: bool,
    /// The time since which the disk has kept the replicas behind their leaders.
    impaired_since_ns: Option<u64>,
    /// The time in which delays and silence are no evidence.
    suspension_ns: Range<u64>,
}

impl Monitor {
    /// Creates the monitor of a store that has no peers yet.
    pub fn new(now_ns: u64) -> Monitor {
        Monitor { started_ns: now_ns, ticked_ns: now_ns, ..Monitor::default() }
    }

    /// Starts the store as demoted. That lasts for as long as the store then shows signs of a fault.
    pub fn demote(&mut self, now_ns: u64) {
        self.demotion.held_until_ns = now_ns + DEMOTION_NS_MIN;
        self.state.is_demoted = true;
    }

    /// Returns the time of the next tick, on average in 120 ms. It coincides with Raft's heartbeats, so both share a
    /// packet. The interval is random, because a fixed one could always miss the pauses of a throttled process.
    pub fn next_tick_ns(now_ns: u64, random: u64) -> u64 {
        (now_ns / crate::raft::HEARTBEAT_NS + 3 + random % 3) * crate::raft::HEARTBEAT_NS
    }

    /// Keeps all verdicts as they are until `until_ns`, because this store or a peer has announced work that blocks its
    /// event loop.
    pub fn suspend(&mut self, now_ns: u64, until_ns: u64) {
        let from_ns = if now_ns < self.suspension_ns.end { self.suspension_ns.start } else { now_ns };
        self.suspension_ns = from_ns..until_ns;
    }

    fn is_suspended(&self, now_ns: u64) -> bool {
        self.suspension_ns.contains(&now_ns) && now_ns < self.suspension_ns.start + SUSPENSION_NS_MAX
    }

    /// Records a heartbeat. One from a store that is no peer is ignored.
    pub fn on_heartbeat(&mut self, now_ns: u64, from: StoreId, heartbeat: StoreHeartbeat) {
        let echo_ns = if self.is_suspended(now_ns) { 0 } else { heartbeat.echo_ns };
        let heartbeat = StoreHeartbeat { echo_ns, ..heartbeat };
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.on_heartbeat(now_ns, self.started_ns, heartbeat);
        }
    }

    /// Records that `link` has delivered bytes. `is_proof` tells whether they complete a padded probe.
    pub fn on_link_data(&mut self, from: StoreId, link: Link, is_proof: bool) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.on_link_data(link, is_proof);
        }
    }

    /// Judges the links and the store's speed. The caller then examines its groups, and sends the heartbeats.
    /// `is_dead` tells whether the cluster has given up a node, whose silence then says nothing about this store.
    pub fn tick(&mut self, now_ns: u64, peers: &BTreeSet<StoreId>, local: Local, is_dead: impl Fn(NodeId) -> bool) {
        if self.is_suspended(now_ns) && local.priority == Priority::Fit {
            self.ticked_ns = now_ns;
            self.ticks = self.ticks.wrapping_add(1);
            return;
        }
        self.peers.retain(|store, _| peers.contains(store));
        for &store in peers {
            self.peers.entry(store).or_default().tick(now_ns);
        }
        let by_speed = self.judge_speed(now_ns, &local);
        if by_speed != Priority::Fit || self.speed.slowness.is_some() {
            self.demotion.renew(now_ns);
        }
        // The stores of one node share their faults, so each node counts once.
        let count_nodes = |is_counted: &dyn Fn(&Peer) -> bool| {
            let counted = self.peers.iter().filter(|(store, peer)| !is_dead(store.node) && is_counted(peer));
            BTreeSet::from_iter(counted.map(|(store, _)| store.node)).len()
        };
        let live_nodes = count_nodes(&|_| true);
        self.is_unlinked = 2 * count_nodes(&Peer::is_stalled) > live_nodes;
        // A store without leaders has little load, so its fault may show only now and then.
        let has_relapsed = self.state.is_demoted && self.speed.is_delayed;
        // Elections would time out here if each majority needs a slow link.
        let own_ns = Some(self.state.delay_ns.saturating_sub(self.state.sync_ns));
        let is_far = |peer: &Peer| peer.is_stalled() || is_very_slow(peer.round_trip_ns, own_ns);
        // A full peer completes no majority, however near it is.
        let has_space = |peer: &Peer| !peer.state().is_some_and(|state| state.is_low_on_space);
        let is_remote = 2 * count_nodes(&|peer| has_space(peer) && is_far(peer)) > count_nodes(&has_space);
        // On a nearly full disk, the next compaction or snapshot would drive the leaders away again.
        self.awaits_space = local.priority == Priority::LowSpace || (self.awaits_space && local.lacks_spare_space);
        if is_remote || self.speed.is_suspect() || has_relapsed || self.awaits_space {
            self.demotion.held_until_ns = now_ns + DEMOTION_NS_MIN;
        }
        self.state.priority = by_speed.max(local.priority);
        self.state.is_low_on_space = local.is_low_on_space;
        self.state.is_demoted = now_ns < self.demotion.end_ns.max(self.demotion.held_until_ns);
        debug_assert!(by_speed == Priority::Fit || self.state.is_demoted, "no leader may return to a slow store");
        self.track_impairment(now_ns);
        self.ticked_ns = now_ns;
        self.ticks = self.ticks.wrapping_add(1);
    }

    /// Returns the delay for which this store's own network is to blame.
    ///
    /// That is the round trip to the nearest other node. A single slow link has no guilty end, but transactions cross
    /// it while both ends lead. The end that is demoted therefore takes the blame, or else the one with the higher ID.
    ///
    /// The heartbeats of a node with a saturated link are seconds old, and do not show its fault yet. This store then
    /// takes no blame for that link if a near peer has a link as slow, because the far end explains both.
    fn network_ns(&self, own: NodeId) -> u64 {
        let heard = || self.peers.iter().filter(|(store, peer)| store.node != own && peer.state().is_some());
        // A peer with a stalled link may send no echoes, so its round trip is the last choice.
        let nearest = heard().map(|(_, peer)| peer).min_by_key(|peer| (peer.is_stalled(), peer.round_trip_ns));
        let nearest_ns = nearest.map_or(0, |peer| peer.round_trip_ns);
        let is_far_end_guilty = |far: &Peer| !far.has_link_as_slow(far.round_trip_ns) && self.is_slow_to_others(far);
        let is_to_blame = |(store, peer): &(&StoreId, &Peer)| {
            let is_preferred = |state: &&StoreState| (state.is_demoted, store.node) < (self.state.is_demoted, own);
            let fit = peer.state().filter(|state| state.priority == Priority::Fit && !peer.is_stalled());
            let peer_ns = fit.filter(is_preferred).map(|state| state.delay_ns.saturating_sub(state.sync_ns));
            is_very_slow(peer.round_trip_ns, peer_ns.map(|ns| ns.max(nearest_ns))) && !is_far_end_guilty(peer)
        };
        // Behind a saturated link, echoes are so rare that the averages would follow the growing queue only slowly.
        let awaited_ns = heard().map(|(_, peer)| peer.round_trip_ns.max(peer.unechoed_ns())).min().unwrap_or(0);
        heard().filter(is_to_blame).map(|(_, peer)| peer.round_trip_ns).fold(nearest_ns.max(awaited_ns), u64::max)
    }

    /// Returns whether a near peer has a link that is about as slow as the one to `far`.
    fn is_slow_to_others(&self, far: &Peer) -> bool {
        let mut near = self.fit_peers().filter(|peer| is_very_slow(far.round_trip_ns, Some(peer.round_trip_ns)));
        near.any(|peer| peer.has_link_as_slow(far.round_trip_ns))
    }

    /// Updates the delays that the store reports, and returns the priority that follows from its speed alone.
    fn judge_speed(&mut self, now_ns: u64, local: &Local) -> Priority {
        let sample = self.speed.measure(now_ns, local, self.network_ns(local.node));
        self.state.sync_ns = sample.reported_sync_ns;
        self.state.delay_ns = sample.reported_delay_ns();
        self.machine_ns = sample.reported_machine_ns();

        let peers = Vec::from_iter(self.peers.values().filter_map(Peer::state));
        let elapsed_ns = now_ns.saturating_sub(self.ticked_ns);
        let is_stalled = self.speed.judge_stall(now_ns, &sample, &peers);
        let peers_machine_ns = median(self.peers.values().filter_map(|peer| peer.heartbeat()?.machine_ns));
        let is_slow = self.speed.judge_slowness(elapsed_ns, &sample, &peers, peers_machine_ns, self.state.is_demoted);
        if is_stalled {
            Priority::Unable
        } else if is_slow {
            Priority::Slow
        } else {
            Priority::Fit
        }
    }

    /// Tracks for how long a full or hung disk has left the store's shards with one current copy less.
    fn track_impairment(&mut self, now_ns: u64) {
        // A leader that cannot write may itself be the reason why its follower is behind.
        let can_write = |state: &StoreState| state.priority < Priority::LowSpace;
        let mut heartbeats = self.peers.values().filter_map(Peer::heartbeat);
        let is_behind = heartbeats.any(|heartbeat| heartbeat.is_behind && can_write(&heartbeat.state));
        let keeps_replicas_behind = is_behind && !can_write(&self.state);
        // No replica is behind once all have left, but none must return to a disk that still hangs.
        let still_hangs = self.speed.is_disk_stalled && self.impaired_since_ns.is_some();
        if keeps_replicas_behind || still_hangs {
            self.impaired_since_ns.get_or_insert(now_ns);
        } else {
            self.impaired_since_ns = None;
        }
    }

    /// Returns the heartbeat and the probe for each peer. `groups` are the states of the store's Raft replicas.
    pub fn heartbeats(&mut self, wall_ms: u64, groups: &[(ShardId, &GroupView)]) -> impl Iterator<Item = Outgoing> {
        let shards = |is_listed: &dyn Fn(&GroupView) -> bool| {
            let listed = groups.iter().filter(|(_, view)| is_listed(view));
            listed.map(|(shard, _)| *shard).take(UNABLE_SHARDS_MAX).collect()
        };
        // The priority of an unable store covers all of its shards.
        let is_able = self.state.priority != Priority::Unable;
        self.state.unable = shards(&|view| is_able && view.priority == Priority::Unable);
        self.state.remote = shards(&|view| view.is_remote);
        let behind = BTreeSet::from_iter(groups.iter().flat_map(|(_, view)| &view.behind).map(|voter| voter.store));
        self.state.retains_log = !behind.is_empty();
        let ticked_ns = self.ticked_ns;
        let ticks = self.ticks;
        let state = &self.state;
        let commit_ns = Some(self.measured_commit_ns());
        let machine_ns = Some(self.machine_ns);
        self.peers.iter().map(move |(&store, peer)| {
            let heartbeat = StoreHeartbeat {
                sent_ns: ticked_ns,
                wall_ms,
                position: 0,
                echo_ns: peer.echo_ns(ticked_ns),
                is_link_stalled: peer.is_inbound_stalled(),
                is_behind: behind.contains(&store),
                state: state.clone(),
                commit_ns,
                machine_ns,
            };
            // The peers get their padded probes at different ticks, so that those cause no burst.
            let offset = store.node.0.wrapping_add(store.store.into());
            Outgoing { peer: store, heartbeat, probe: peer.probe(ticks.wrapping_add(offset)) }
        })
    }

    /// Returns the state of this store as of the last tick.
    pub fn state(&self) -> &StoreState {
        &self.state
    }

    /// Returns whether the store has no reason to pass on its eventual requests.
    #[inline]
    pub fn is_fit(&self) -> bool {
        fitness(&self.state) == Fitness::default()
    }

    /// Returns whether the store is slow because of its network.
    pub(super) fn has_slow_network(&self) -> bool {
        self.speed.slowness == Some(Cause::SlowNetwork)
    }

    /// Returns whether another of the `owners` of a shard may coordinate better than this store, which is among them.
    ///
    /// The fittest owner that reaches a majority never says so, and a client therefore ends its search there.
    pub fn has_fitter_owner(&self, owners: impl Iterator<Item = StoreId>) -> bool {
        let others = Vec::from_iter(owners.filter_map(|store| self.peers.get(&store)));
        let mut linked = others.iter().filter(|peer| !peer.is_stalled());
        let lacks_majority = 2 * linked.clone().count() < others.len();
        let own = fitness(&self.state);
        let is_fitter = |peer: &Peer| peer.state().is_some_and(|state| fitness(state) < own);
        lacks_majority || linked.any(|peer| is_fitter(peer) && (own.has_fault() || !peer.is_new()))
    }

    /// Returns the peers whose messages are seconds old, if they take the blame for this or delay a near peer too.
    ///
    /// The queued heartbeats of such a store would prevent an election long after it has stepped down.
    pub fn backlogged_peers(&self) -> BTreeSet<StoreId> {
        let is_guilty =
            |state: &StoreState| is_very_slow(state.delay_ns.saturating_sub(state.sync_ns), Some(self.state.delay_ns));
        let late = self.peers.iter().filter(|(_, peer)| peer.round_trip_ns > BACKLOG_NS);
        let guilty = late.filter(|(_, peer)| peer.state().is_some_and(is_guilty) || self.is_slow_to_others(peer));
        guilty.map(|(&store, _)| store).collect()
    }

    /// Returns whether the heartbeats of `peer` arrive, and say that it has a fault now.
    pub fn reports_fault(&self, peer: StoreId) -> bool {
        self.peers.get(&peer).and_then(Peer::state).is_some_and(|state| fitness(state).has_fault())
    }

    /// Returns the fitness of the peers that call themselves unfit. A peer whose links have stalled counts as unable.
    pub fn unfit_peers(&self) -> BTreeMap<StoreId, Fitness> {
        let reported = self.peers.iter().filter_map(|(&store, peer)| Some((store, fitness(peer.state()?))));
        let unfit = reported.filter(|(_, fitness)| *fitness != Fitness::default());
        let stalled =
            self.stalled_peers().map(|store| (store, Fitness { priority: Priority::Unable, is_demoted: true }));
        unfit.chain(stalled).collect()
    }

    /// Returns whether the store has a fault now. A demotion alone does not count, because the transfer of a replica
    /// can cause one, and would then delay the next transfer for minutes.
    pub fn has_fault(&self) -> bool {
        self.is_unlinked || self.speed.is_disk_stalled || fitness(&self.state).has_fault()
    }

    /// Returns the commit time among the slowest of this store and its peers that are fit to lead. A single faulty
    /// store thus lengthens no timeout for long.
    ///
    /// The measurements of those peers count too, because work here may wait for a slow link between two of them.
    pub fn commit_time(&self) -> CommitTime {
        let reported = self.fit_peers().filter_map(|peer| peer.last_heartbeat()?.commit_ns);
        CommitTime::from_ns(reported.fold(self.measured_commit_ns(), u64::max))
    }

    /// Returns the commit time of the fastest majority of `stores`, which include this one. It is 0 if that majority
    /// needs a stalled link or a hung disk, because no wait would then help.
    pub fn majority_time(&self, stores: impl Iterator<Item = StoreId>) -> CommitTime {
        let delay_ns = |peer: &Peer| match peer.state() {
            Some(state) if !peer.is_stalled() => peer.round_trip_ns + state.sync_ns,
            _ => u64::MAX,
        };
        let delays_ns = stores.map(|store| self.peers.get(&store).map_or(0, delay_ns));
        CommitTime::unless_hung(median(delays_ns).unwrap_or(0))
    }

    fn measured_commit_ns(&self) -> u64 {
        let round_trip_ns = self.fit_peers().map(|peer| peer.round_trip_ns).max().unwrap_or(0);
        let own = Some(&self.state).filter(|state| state.priority == Priority::Fit);
        let states = self.fit_peers().filter_map(Peer::state).chain(own);
        round_trip_ns + states.map(|state| state.sync_ns).max().unwrap_or(0)
    }

    fn fit_peers(&self) -> impl Iterator<Item = &Peer> {
        let is_fit = |peer: &&Peer| peer.state().is_some_and(|state| state.priority == Priority::Fit);
        self.peers.values().filter(|peer| !peer.is_stalled()).filter(is_fit)
    }

    /// Returns whether the store should write to its WAL, only to measure its disk.
    pub fn is_disk_probe_due(&self) -> bool {
        let peers = self.peers.values().filter_map(Peer::state);
        let measured_ns = self.speed.synced_at_ns.max(self.started_ns);
        self.ticked_ns > measured_ns + disk_probe_interval_ns(&self.state, peers)
    }

    /// Returns whether a full or hung disk has kept the replicas behind for `after_ms`, and for at least 10 s.
    pub fn needs_replacement(&self, after_ms: u64) -> bool {
        self.has_lasted(self.impaired_since_ns, after_ms)
    }

    /// Returns the peers that have been stalled, slow or unable for `after_ms`, and for at least 10 s.
    pub fn lost_peers(&self, after_ms: u64) -> Vec<StoreId> {
        let lost = self.peers.iter().filter(|(_, peer)| self.has_lasted(peer.faulty_since_ns, after_ms));
        lost.map(|(&store, _)| store).collect()
    }

    fn has_lasted(&self, since_ns: Option<u64>, after_ms: u64) -> bool {
        let elapsed_ns = since_ns.map_or(0, |since_ns| self.ticked_ns.saturating_sub(since_ns));
        elapsed_ns > after_ms.saturating_mul(MS).max(SLOW_NS)
    }

    /// Returns the problems of the store's speed and of its links. A peer that sends nothing at all is none of them.
    pub fn problems(&self) -> impl Iterator<Item = Subject> {
        let stalled = self.peers.iter().filter(|(_, peer)| peer.is_stalled() && peer.is_alive());
        // A distant node is no problem once the operator has turned off its leaders.
        let is_intended = self.has_slow_network() && self.state.priority == Priority::Evicted;
        let slowness = self.speed.slowness.filter(|_| !is_intended);
        let own = slowness.into_iter().chain(self.speed.is_disk_stalled.then_some(Cause::DiskStalled));
        own.map(|cause| (cause, None)).chain(stalled.map(|(&store, _)| (Cause::LinkStalled, Some(store))))
    }

    /// Returns the peers with a stalled link in either direction, including those that send nothing at all.
    pub fn stalled_peers(&self) -> impl Iterator<Item = StoreId> {
        self.peers.iter().filter(|(_, peer)| peer.is_stalled()).map(|(&store, _)| store)
    }

    /// Returns whether a voter may lack entries that this store has flushed: a peer is silent, or a leader says so.
    pub fn should_retain_log(&self) -> bool {
        self.state.retains_log || self.peers.values().any(|peer| peer.state().is_none_or(|state| state.retains_log))
    }

    /// Returns whether `leader` reports that all of its followers on this store are current.
    pub fn is_current_with(&self, leader: StoreId) -> bool {
        let peer = self.peers.get(&leader).filter(|peer| !peer.is_stalled());
        peer.and_then(Peer::last_heartbeat).is_some_and(|heartbeat| !heartbeat.is_behind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Delivers `heartbeat` and the probes of `peer` just before the next tick.
    fn hear(monitor: &mut Monitor, peer: StoreId, heartbeat: StoreHeartbeat) {
        monitor.on_heartbeat(monitor.ticked_ns + 100 * MS, peer, heartbeat);
        monitor.on_link_data(peer, Link::Append, false);
        monitor.on_link_data(peer, Link::Bulk, false);
    }

    /// Returns the priority of node 2 after 2.5 s. The nodes 1 and 3 have the round trips, or send no echoes, and
    /// report the commit times.
    fn priority_beside(round_trips_ms: [Option<u64>; 2], commits_ms: [u64; 2]) -> Priority {
        let peers = [1, 3].map(|node| StoreId::new(node, 0));
        let mut monitor = Monitor::new(0);
        for tick in 100..125 {
            let now_ns = tick * 100 * MS;
            monitor.ticked_ns = now_ns - 100 * MS;
            for (at, peer) in peers.into_iter().enumerate() {
                let echo_ns = round_trips_ms[at].map_or(0, |ms| now_ns - ms * MS);
                let commit_ns = Some(commits_ms[at] * MS);
                hear(&mut monitor, peer, StoreHeartbeat { echo_ns, commit_ns, ..StoreHeartbeat::default() });
            }
            monitor.tick(now_ns, &peers.into(), Local { node: NodeId(2), ..Local::default() }, |_| false);
        }
        monitor.state().priority
    }

    #[test]
    fn store_takes_the_blame_for_a_slow_link_unless_the_far_end_is_slow_to_another_peer_too() {
        let round_trips_ms = [Some(2_000), Some(1)];
        assert_eq!(priority_beside(round_trips_ms, [1, 1]), Priority::Slow);
        assert_eq!(priority_beside(round_trips_ms, [2_000, 2_000]), Priority::Slow);
        assert_eq!(priority_beside(round_trips_ms, [1, 2_000]), Priority::Fit);
    }

    #[test]
    fn store_is_slow_if_it_waits_for_the_echoes_of_all_peers() {
        assert_eq!(priority_beside([None, Some(1)], [1, 1]), Priority::Fit);
        assert_eq!(priority_beside([None, None], [1, 1]), Priority::Slow);
    }

    /// Ticks for `seconds` with a loop lag of `lag_ms`, beside a peer whose delay is 40 ms.
    fn run(monitor: &mut Monitor, seconds: u64, lag_ms: u64) {
        let peer = StoreId::new(2, 0);
        let state = StoreState { delay_ns: 40 * MS, ..StoreState::default() };
        for _ in 0..10 * seconds {
            let now_ns = monitor.ticked_ns + 100 * MS;
            hear(monitor, peer, StoreHeartbeat { state: state.clone(), echo_ns: now_ns, ..StoreHeartbeat::default() });
            monitor.tick(now_ns, &[peer].into(), Local { lag_ns: lag_ms * MS, ..Local::default() }, |_| false);
        }
    }

    #[test]
    fn store_stays_slow_for_minutes_if_its_lag_only_falls_with_its_load() {
        let mut monitor = Monitor::new(0);
        run(&mut monitor, 60, 45);
        assert!(monitor.is_fit());
        run(&mut monitor, 15, 85);
        assert_eq!(monitor.state().priority, Priority::Slow);
        run(&mut monitor, 500, 45);
        assert_eq!(monitor.state().priority, Priority::Slow);
        run(&mut monitor, 150, 45);
        assert!(monitor.is_fit());
    }

    #[test]
    fn late_event_loop_is_no_stall_of_the_disk() {
        let is_stalled = |lag_ms: u64| {
            let mut monitor = Monitor::new(0);
            let peer = StoreId::new(2, 0);
            run(&mut monitor, 1, 1);
            let local = Local { waiting_ns: 1_200 * MS, waiting_bytes: 100, lag_ns: lag_ms * MS, ..Local::default() };
            monitor.tick(1_100 * MS, &[peer].into(), local, |_| false);
            monitor.speed.is_disk_stalled
        };
        assert_eq!([is_stalled(1), is_stalled(400)], [true, false]);
    }

    #[test]
    fn leaders_return_to_a_disk_that_was_full_only_once_it_keeps_space_to_spare() {
        let mut monitor = Monitor::new(0);
        let mut is_fit_at = |seconds: u64, priority, lacks_spare_space| {
            let local = Local { priority, lacks_spare_space, ..Local::default() };
            monitor.tick(seconds * 1_000 * MS, &BTreeSet::new(), local, |_| false);
            monitor.is_fit()
        };
        assert!(is_fit_at(1, Priority::Fit, true));
        assert!(!is_fit_at(2, Priority::LowSpace, true));
        assert!(!is_fit_at(20, Priority::Fit, true));
        assert!(!is_fit_at(21, Priority::Fit, false));
        assert!(is_fit_at(30, Priority::Fit, false));
    }

    #[test]
    fn slow_store_is_fit_soon_after_its_fault() {
        let mut monitor = Monitor::new(0);
        run(&mut monitor, 5, 400);
        assert_eq!(monitor.state().priority, Priority::Slow);
        run(&mut monitor, 5, 10);
        assert_eq!((monitor.state().priority, monitor.state().is_demoted), (Priority::Fit, true));
        run(&mut monitor, 20, 10);
        assert!(monitor.is_fit());
    }

    #[test]
    fn demoted_store_passes_no_calls_to_a_new_peer() {
        let owners = || [StoreId::new(2, 0)].into_iter();
        let mut monitor = Monitor::new(0);
        monitor.demotion.renew(0);
        run(&mut monitor, 2, 0);
        assert!(!monitor.is_fit() && !monitor.has_fitter_owner(owners()));
        run(&mut monitor, 4, 0);
        assert!(monitor.has_fitter_owner(owners()));
    }

    #[test]
    fn silence_of_dead_nodes_is_no_fault_of_this_store() {
        let peers = [2, 3].map(|node| StoreId::new(node, 0)).into();
        for is_dead in [false, true] {
            let mut monitor = Monitor::new(0);
            (1..20).for_each(|tick| monitor.tick(tick * 120 * MS, &peers, Local::default(), |_| is_dead));
            assert_eq!(monitor.has_fault(), !is_dead);
        }
    }

    #[test]
    fn two_silent_stores_of_one_node_are_no_fault_of_this_store() {
        let heard = StoreId::new(3, 0);
        let peers = [StoreId::new(2, 0), StoreId::new(2, 1), heard].into();
        let mut monitor = Monitor::new(0);
        for tick in 1..20 {
            for link in [Link::Control, Link::Append, Link::Bulk] {
                monitor.on_link_data(heard, link, true);
            }
            monitor.tick(tick * 120 * MS, &peers, Local::default(), |_| false);
        }
        assert_eq!((monitor.stalled_peers().count(), monitor.has_fault()), (2, false));
    }
}
