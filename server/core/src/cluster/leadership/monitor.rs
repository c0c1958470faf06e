//! Measures a store and its links, and compares the store with its peers.

use super::{MS, Priority};
use crate::commit_time::CommitTime;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::heartbeat::{StoreHeartbeat, StoreState, UNABLE_SHARDS_MAX};
use ringkv_wire::store_status::Cause;
use std::collections::{BTreeMap, BTreeSet};

/// A link that delivers nothing for this many ticks has stalled. A paused store counts no ticks, so it blames no peer.
const SILENT_TICKS: u32 = 12;
/// The ticks between two probes of the append and bulk links.
const PROBE_TICKS: u32 = 4;
/// The ticks after which a stalled link is opened anew. TCP does not close a connection that is still acknowledged.
const RECONNECT_TICKS: u32 = 64;
/// The cap on one measurement, so that a pause does not lengthen the timeouts for long.
const SAMPLE_NS_MAX: u64 = 3_000 * MS;
/// A store is slow or stalled above this multiple of its peers' value, plus one of the margins below.
const FACTOR: u64 = 4;
const SLOW_MARGIN_NS: u64 = 50 * MS;
const STALL_MARGIN_NS: u64 = 500 * MS;
/// A request may read many blocks, and reads queue behind each other.
const READ_MARGIN_NS: u64 = 2_500 * MS;
/// The longest time without a WAL write. A disk that hangs is then reported within 10 s.
const DISK_PROBE_NS: u64 = 5_000 * MS;
/// A read or write of this age is reported, whatever the peers' disks do.
const DISK_STALL_NS: u64 = 2_500 * MS;
/// With slower WAL writes, a change of leader stops a shard for about a second or more.
pub(super) const SLOW_SYNC_NS: u64 = 200 * MS;
/// The time that a WAL write may take per byte. It corresponds to 20 MB/s.
const DISK_NS_PER_BYTE: u64 = 50;
/// A store counts as slow once it has been above the limit for this much longer than below it.
const SLOW_NS: u64 = 10_000 * MS;
/// The first and the longest demotion. A repetition within the longest doubles it.
const DEMOTION_NS: (u64, u64) = (10_000 * MS, 600_000 * MS);
/// A write waits for its leader's event loop when it arrives, when it is durable, and when a follower replies.
const ITERATIONS_PER_WRITE: u64 = 3;

/// What a store knows about itself at one tick.
#[derive(Clone, Copy, Debug, Default)]
pub struct Local {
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
}

/// What to do with the append and bulk links to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Send an empty probe. It does not arrive if earlier data is stuck.
    Empty,
    /// Send a padded probe, which proves that the link works again.
    Padded,
    /// Open the links anew.
    Reconnect,
}

#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The last heartbeat, and the time of its arrival.
    last: Option<(StoreHeartbeat, u64)>,
    pub round_trip_ns: u64,
    /// The ticks since the control, the append and the bulk link from the peer delivered anything.
    silent_ticks: [u32; 3],
    /// Whether each of them has yet to deliver a heartbeat or a padded probe after a stall.
    is_unproven: [bool; 3],
    /// The ticks for which the peer has reported a stalled link.
    stalled_ticks: u32,
}

impl Peer {
    /// Returns the last state of the peer, however old it is.
    pub fn last_state(&self) -> Option<&StoreState> {
        self.last.as_ref().map(|(heartbeat, _)| &heartbeat.state)
    }

    /// Returns the state of the peer if its heartbeats arrive.
    pub fn state(&self) -> Option<&StoreState> {
        self.last_state().filter(|_| self.silent_ticks[0] < SILENT_TICKS)
    }

    /// Returns whether any link has stalled, in either direction.
    pub fn is_stalled(&self) -> bool {
        self.is_unproven.contains(&true) || self.stalled_ticks > 0
    }
}

fn index_of(link: Link) -> usize {
    [Link::Control, Link::Append, Link::Bulk].iter().position(|it| *it == link).unwrap_or(0)
}

/// One store's view of itself and of the stores that share a shard with it. All times are boot times.
///
/// ```
/// use ringkv_core::leadership::{Local, Monitor, Priority};
/// use ringkv_wire::ids::StoreId;
///
/// let peer = StoreId::new(2, 0);
/// let mut monitor = Monitor::new(0);
/// monitor.tick(1, &[peer].into(), Local::default());
/// monitor.on_heartbeat(2, peer, Default::default());
/// monitor.tick(3, &[peer].into(), Local { waiting_ns: 2_000_000_000, ..Local::default() });
/// assert_eq!(monitor.state().priority, Priority::Unable);
/// ```
#[derive(Debug, Default)]
pub struct Monitor {
    pub(super) peers: BTreeMap<StoreId, Peer>,
    state: StoreState,
    started_ns: u64,
    ticked_ns: u64,
    ticks: u32,
    /// The duration of the last WAL write, and the time of its end.
    last_sync: (u64, u64),
    /// The decaying maximum of those durations.
    peak_sync_ns: u64,
    /// The moving average of the loop lag.
    lag_ns: u64,
    /// The time above the limit less the time below it, from 0 to [`SLOW_NS`].
    slow_ns: u64,
    slowness: Option<Cause>,
    is_disk_stalled: bool,
    /// The length and the end of the last demotion.
    demotion: (u64, u64),
    /// The time since which the disk has kept the replicas behind their leaders.
    impaired_since_ns: Option<u64>,
}

impl Monitor {
    /// Creates the monitor of a store that has no peers yet.
    pub fn new(now_ns: u64) -> Monitor {
        Monitor { started_ns: now_ns, ticked_ns: now_ns, ..Monitor::default() }
    }

    /// Returns the time of the next tick, on average in 120 ms. It coincides with Raft's heartbeats, so both share a
    /// packet. The interval is random, because a fixed one could always miss the pauses of a throttled process.
    pub fn next_tick_ns(now_ns: u64, random: u64) -> u64 {
        (now_ns / crate::raft::HEARTBEAT_NS + 3 + random % 3) * crate::raft::HEARTBEAT_NS
    }

    /// Records a heartbeat. One from a store that is no peer is ignored.
    pub fn on_heartbeat(&mut self, now_ns: u64, from: StoreId, mut heartbeat: StoreHeartbeat) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        // Clock drift can put an echo a little into the future. Any other one is from before a restart.
        if (self.started_ns + 1..now_ns + SAMPLE_NS_MAX).contains(&heartbeat.echo_ns) {
            let sample_ns = now_ns.saturating_sub(heartbeat.echo_ns).min(SAMPLE_NS_MAX);
            peer.round_trip_ns = (3 * peer.round_trip_ns + sample_ns) / 4;
        }
        let StoreState { sync_ns, delay_ns, .. } = &mut heartbeat.state;
        [sync_ns, delay_ns].into_iter().for_each(|ns| *ns = (*ns).min(u64::MAX >> 8));
        peer.last = Some((heartbeat, now_ns));
        self.on_link_data(from, Link::Control, true);
    }

    /// Records that `link` has delivered bytes. `is_proof` tells whether they complete a padded probe.
    pub fn on_link_data(&mut self, from: StoreId, link: Link, is_proof: bool) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.silent_ticks[index_of(link)] = 0;
            peer.is_unproven[index_of(link)] &= !is_proof;
        }
    }

    /// Judges the links and the store's speed. The caller then examines its groups, and sends the heartbeats.
    pub fn tick(&mut self, now_ns: u64, peers: &BTreeSet<StoreId>, local: Local) {
        self.peers.retain(|store, _| peers.contains(store));
        for &store in peers {
            let peer = self.peers.entry(store).or_default();
            peer.silent_ticks = peer.silent_ticks.map(|ticks| ticks.saturating_add(1));
            if peer.silent_ticks.iter().any(|&ticks| ticks >= SILENT_TICKS) {
                peer.is_unproven = [true; 3];
            }
            let is_reported = peer.state().and(peer.last.as_ref()).is_some_and(|(last, _)| last.is_link_stalled);
            peer.stalled_ticks = if is_reported { peer.stalled_ticks.saturating_add(1) } else { 0 };
        }
        let priority = self.judge_speed(now_ns, &local);
        if priority != Priority::Fit {
            let (length_ns, end_ns) = self.demotion;
            let length_ns = match now_ns.checked_sub(end_ns) {
                None => length_ns,
                Some(since_ns) if since_ns < DEMOTION_NS.1 => (2 * length_ns).clamp(DEMOTION_NS.0, DEMOTION_NS.1),
                Some(_) => DEMOTION_NS.0,
            };
            self.demotion = (length_ns, now_ns + length_ns);
        }
        self.state.priority = priority.max(local.priority);
        self.state.is_low_on_space = local.is_low_on_space;
        self.state.is_demoted = now_ns < self.demotion.1;
        let mut heard = self.peers.values().filter_map(|peer| peer.state().and(peer.last.as_ref()));
        let is_behind = heard.any(|(last, _)| last.is_behind && last.state.priority < Priority::LowSpace);
        // No replica is behind once all have left, but none must return to a disk that still hangs.
        let is_impaired = (is_behind && self.state.priority >= Priority::LowSpace)
            || (self.is_disk_stalled && self.impaired_since_ns.is_some());
        self.impaired_since_ns = is_impaired.then(|| self.impaired_since_ns.unwrap_or(now_ns));
        self.ticked_ns = now_ns;
        self.ticks = self.ticks.wrapping_add(1);
    }

    /// Compares the store's present delays with the recent maximums of its peers, so that noise demotes no store.
    fn judge_speed(&mut self, now_ns: u64, local: &Local) -> Priority {
        self.last_sync = local.synced_ns.map_or(self.last_sync, |ns| (ns.min(SAMPLE_NS_MAX), now_ns));
        self.peak_sync_ns = (self.peak_sync_ns / 16 * 15).max(self.last_sync.0);
        self.lag_ns = (7 * self.lag_ns + local.lag_ns.min(SAMPLE_NS_MAX)) / 8;
        let heard = || self.peers.values().filter(|peer| peer.state().is_some());
        // A peer with a stalled link may send no echoes, so its round trip is the last choice.
        let network_ns = heard().map(|peer| (peer.is_stalled(), peer.round_trip_ns)).min().map_or(0, |it| it.1);
        let cpu_ns = ITERATIONS_PER_WRITE * self.lag_ns;
        self.state.sync_ns = self.peak_sync_ns.max(local.waiting_ns);
        let reading_ns = local.reading_ns.saturating_sub(local.lag_ns);
        self.state.delay_ns = self.state.sync_ns.max(reading_ns) + cpu_ns + network_ns;
        let limit_ns = |value: fn(&StoreState) -> u64, margin_ns: u64| {
            let mut values: Vec<u64> = heard().filter_map(Peer::state).map(value).collect();
            values.sort_unstable();
            // The slower the peers, the more their delays vary, and the longer a change of leader stops all reads.
            let factor = |median: u64| FACTOR + (median / SLOW_MARGIN_NS).min(4 * FACTOR);
            values.get(values.len() / 2).map_or(u64::MAX, |&median| factor(median) * median + margin_ns)
        };

        let waiting_ns = local.waiting_ns.saturating_sub(local.lag_ns + local.waiting_bytes * DISK_NS_PER_BYTE);
        // The peers write the same entries. Without any, they first need the time to probe their own disks.
        let margin_ns = if local.waiting_bytes > 0 { STALL_MARGIN_NS } else { 3 * STALL_MARGIN_NS };
        let is_stalled = waiting_ns > limit_ns(|state| state.sync_ns, margin_ns)
            || reading_ns > limit_ns(|state| state.sync_ns, READ_MARGIN_NS);
        // A disk that was slow before gets the time that an idle one needs for its next probe.
        let is_usual =
            waiting_ns < 2 * FACTOR * self.peak_sync_ns && now_ns < self.last_sync.1 + DISK_PROBE_NS + DISK_STALL_NS;
        self.is_disk_stalled = is_stalled || reading_ns > DISK_STALL_NS || (waiting_ns > DISK_STALL_NS && !is_usual);

        // An idle store measures rarely, and must not become slow through one write.
        let synced_ns = if now_ns < self.last_sync.1 + DISK_PROBE_NS / 9 * 4 { self.last_sync.0 } else { 0 };
        let disk_ns = synced_ns.max(waiting_ns).max(reading_ns);
        let elapsed_ns = now_ns.saturating_sub(self.ticked_ns).min(SAMPLE_NS_MAX);
        self.slow_ns = match disk_ns + cpu_ns + network_ns > limit_ns(|state| state.delay_ns, SLOW_MARGIN_NS) {
            true => (self.slow_ns + elapsed_ns).min(SLOW_NS),
            false => self.slow_ns.saturating_sub(elapsed_ns),
        };
        // A lack of CPU time also lengthens the other two measurements.
        let worst = (2 * cpu_ns, Cause::SlowCpu).max((disk_ns, Cause::SlowDisk)).max((network_ns, Cause::SlowNetwork));
        self.slowness = self.slowness.or((self.slow_ns == SLOW_NS).then_some(worst.1)).filter(|_| self.slow_ns > 0);
        if is_stalled { Priority::Unable } else { self.slowness.map_or(Priority::Fit, |_| Priority::Slow) }
    }

    /// Returns the heartbeat and the probe for each peer. `unable` are the shards that the store cannot lead, and
    /// `behind` the stores on which a follower of this one is not current.
    pub fn heartbeats(
        &mut self,
        wall_ms: u64,
        mut unable: Vec<ShardId>,
        behind: &BTreeSet<StoreId>,
    ) -> impl Iterator<Item = (StoreId, StoreHeartbeat, Option<Probe>)> {
        unable.truncate(if self.state.priority == Priority::Unable { 0 } else { UNABLE_SHARDS_MAX });
        self.state.unable = unable;
        self.state.retains_log = !behind.is_empty();
        let ticked_ns = self.ticked_ns;
        let ticks = self.ticks;
        let state = &self.state;
        let commit_ns = Some(self.measured_commit_ns());
        self.peers.iter().map(move |(&store, peer)| {
            let held =
                |(last, at_ns): &(StoreHeartbeat, u64)| last.sent_ns.wrapping_add(ticked_ns.saturating_sub(*at_ns));
            let heartbeat = StoreHeartbeat {
                sent_ns: ticked_ns,
                wall_ms,
                position: 0,
                echo_ns: peer.last.as_ref().filter(|_| peer.silent_ticks[0] == 1).map_or(0, held),
                is_link_stalled: peer.is_unproven.contains(&true),
                is_behind: behind.contains(&store),
                state: state.clone(),
                commit_ns,
            };
            let probe = match peer.stalled_ticks {
                0 => ticks.is_multiple_of(PROBE_TICKS).then_some(Probe::Empty),
                ticks if ticks.is_multiple_of(RECONNECT_TICKS) => Some(Probe::Reconnect),
                ticks => (ticks % PROBE_TICKS == 1).then_some(Probe::Padded),
            };
            (store, heartbeat, probe)
        })
    }

    /// Returns the state of this store as of the last tick.
    pub fn state(&self) -> &StoreState {
        &self.state
    }

    /// Returns the commit time among the slowest of this store and its peers that are fit to lead. A single faulty
    /// store thus lengthens no timeout for long.
    ///
    /// The measurements of those peers count too, because work here may wait for a slow link between two of them.
    pub fn commit_time(&self) -> CommitTime {
        let reported = self.fit_peers().filter_map(|peer| peer.last.as_ref()?.0.commit_ns);
        CommitTime::from_ns(reported.fold(self.measured_commit_ns(), u64::max))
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
        // A peer must not hand its leaders to this store on the evidence of an old measurement.
        let is_much_slower = |state: &StoreState| state.sync_ns > FACTOR * self.state.sync_ns + SLOW_SYNC_NS;
        let is_compared = self.peers.values().filter_map(Peer::state).any(is_much_slower);
        self.ticked_ns
            > self.last_sync.1.max(self.started_ns) + if is_compared { STALL_MARGIN_NS } else { DISK_PROBE_NS }
    }

    /// Returns whether a full or hung disk has kept the replicas behind for `after_ms`, and for at least 10 s.
    pub fn needs_replacement(&self, after_ms: u64) -> bool {
        let elapsed_ns = self.impaired_since_ns.map_or(0, |since_ns| self.ticked_ns.saturating_sub(since_ns));
        elapsed_ns > after_ms.saturating_mul(MS).max(SLOW_NS)
    }

    /// Returns the problems of the store's speed and of its links. A peer that sends nothing at all is none of them.
    pub fn problems(&self) -> impl Iterator<Item = (Cause, Option<StoreId>)> {
        let is_heard = |peer: &Peer| peer.state().is_some() || peer.silent_ticks[index_of(Link::Bulk)] < SILENT_TICKS;
        let stalled = self.peers.iter().filter(move |(_, peer)| peer.is_stalled() && is_heard(peer));
        let is_intended = |cause: &Cause| *cause == Cause::SlowNetwork && self.state.priority == Priority::Evicted;
        let own = self
            .slowness
            .filter(|it| !is_intended(it))
            .into_iter()
            .chain(self.is_disk_stalled.then_some(Cause::DiskStalled));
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
        peer.and_then(|peer| peer.last.as_ref()).is_some_and(|(last, _)| !last.is_behind)
    }
}
