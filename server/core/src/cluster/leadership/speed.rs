//! Decides whether a store is slow or stalled.
//!
//! No fixed limit fits all disks and networks, and a new leader helps only if it is faster. A store therefore compares
//! itself with the median of its peers, and a cluster that is slow everywhere keeps its leaders. Each store reports the
//! recent *maximum* of its write times, but judges itself by the *present* one, so that noise demotes no store.
//!
//! - A store is *stalled* while one write or read takes far too long. Clients are waiting, so this counts at once.
//! - A store is *slow* if the delay that its disk, CPU and network add to a write stays too high. Requests still
//!   succeed, so this counts only after [`SLOW_NS`], or after [`SUSPECT_NS`] if the delay is far too high. A far too
//!   slow network counts after [`DISTANT_NS`].

use super::peer::REPORTED_NS_MAX;
use super::{Local, MS, SAMPLE_NS_MAX, SLOW_SYNC_NS};
use ringkv_wire::msg::heartbeat::StoreState;
use ringkv_wire::store_status::Cause;

/// A store is slow or stalled above this multiple of its peers' value, plus one of the margins below.
const FACTOR: u64 = 4;
/// The multiple rises by 1 for each [`SLOW_MARGIN_NS`] of the peers' value, up to this limit.
const FACTOR_MAX: u64 = 5 * FACTOR;
const SLOW_MARGIN_NS: u64 = 50 * MS;
/// Heartbeats that wait this long show a saturated link or CPU, behind which larger requests wait for seconds.
const VERY_SLOW_MARGIN_NS: u64 = 150 * MS;
/// The margin of a WAL write with entries. The peers write the same entries, so their values are recent.
const STALL_MARGIN_NS: u64 = 500 * MS;
/// The margin of a WAL write without entries. The peers first need the time to probe their own disks.
const IDLE_STALL_MARGIN_NS: u64 = 3 * STALL_MARGIN_NS;
/// A request may read many blocks, and reads queue behind each other.
const READ_MARGIN_NS: u64 = 2_500 * MS;
/// The longest time without a WAL write. A disk that hangs is then reported within 10 s.
const DISK_PROBE_NS: u64 = 5_000 * MS;
/// The time for which a WAL write counts after its end. It is below half of the time between two probes, so that an
/// idle store does not become slow through single writes.
const RECENT_SYNC_NS: u64 = DISK_PROBE_NS / 9 * 4;
/// A read or write of this age is reported, whatever the peers' disks do.
const DISK_STALL_NS: u64 = 2_500 * MS;
/// The time that a WAL write may take per byte. It corresponds to 20 MB/s.
const DISK_NS_PER_BYTE: u64 = 50;
/// A store counts as slow once it has been above the limit for this much longer than below it.
pub(super) const SLOW_NS: u64 = 10_000 * MS;
/// A store is a suspect from this time on. It exceeds the time for which one slow write counts, and the time until the
/// peers report a delay that all stores share.
const SUSPECT_NS: u64 = 3_000 * MS;
/// A very slow network counts from this time on. No single write distorts its measurement, so the time only exceeds the
/// trip on which the peers report a delay that all stores share.
const DISTANT_NS: u64 = 1_600 * MS;
/// A slow store leads as well as others once its delay has been like theirs for this long.
const RECOVERED_NS: u64 = 1_000 * MS;
/// For this long, a slow store is held to half of the limit until its demotion ends. Without its leaders, it measures
/// less of the same fault.
const STRICT_NS: u64 = 600_000 * MS;
/// A write waits for its leader's event loop when it arrives, when it is durable, and when a follower replies.
const ITERATIONS_PER_WRITE: u64 = 3;
/// A disk operation waits for the event loop before it starts, between its two steps, and after its end.
const ITERATIONS_PER_IO: u64 = 3;

/// The delays of a store at one tick.
pub(super) struct Sample {
    /// The recent maximum of the WAL writes. An unfinished write counts with its age.
    pub reported_sync_ns: u64,
    /// The duration of the last WAL write if that is recent, or 0.
    synced_ns: u64,
    /// The part of the age of the oldest unfinished WAL write that neither the bytes nor the loop lag explain.
    writing_ns: u64,
    is_writing_entries: bool,
    /// The part of the wait of a read that the loop lag does not explain.
    reading_ns: u64,
    cpu_ns: u64,
    network_ns: u64,
}

impl Sample {
    /// Returns the delay with which the peers compare their own.
    pub fn reported_delay_ns(&self) -> u64 {
        self.reported_machine_ns() + self.network_ns
    }

    /// Returns the part of that delay that the disk and the CPU cause.
    pub fn reported_machine_ns(&self) -> u64 {
        self.reported_sync_ns.max(self.reading_ns) + self.cpu_ns
    }

    fn disk_ns(&self) -> u64 {
        self.synced_ns.max(self.writing_ns).max(self.reading_ns)
    }

    /// Returns the largest cause of the delay. The `known` one stays unless it has become negligible.
    fn main_cause(&self, known: Option<Cause>) -> Cause {
        // A lack of CPU time also lengthens the other two measurements, so it counts twice.
        let cpu = (2 * self.cpu_ns, Cause::SlowCpu);
        let disk = (self.disk_ns(), Cause::SlowDisk);
        let network = (self.network_ns, Cause::SlowNetwork);
        let (largest_ns, largest) = cpu.max(disk).max(network);
        let lasts = |(ns, cause): &(u64, Cause)| Some(*cause) == known && *ns >= largest_ns / 16;
        [cpu, disk, network].into_iter().find(lasts).map_or(largest, |(_, cause)| cause)
    }
}

/// The recent speed of a store. All times are boot times.
#[derive(Debug, Default)]
pub(super) struct Speed {
    /// The duration of the last WAL write.
    last_sync_ns: u64,
    /// The first tick after the end of that write.
    pub synced_at_ns: u64,
    /// The decaying maximum of those durations.
    peak_sync_ns: u64,
    /// The moving average of the loop lag.
    lag_ns: u64,
    /// The time above the limit less the time below it, from 0 to [`SLOW_NS`].
    slow_ns: u64,
    /// The time since the store became slow, or 0.
    slow_for_ns: u64,
    /// The time for which the delay has been far below the limit.
    fast_ns: u64,
    /// Whether the delay was above the limit at the last tick.
    pub is_delayed: bool,
    /// The cause for which the store became slow, while it is.
    pub slowness: Option<Cause>,
    /// Whether the store reports its disk as stalled.
    pub is_disk_stalled: bool,
}

impl Speed {
    /// Takes the measurements of one tick. `network_ns` is the delay of the store's network.
    pub fn measure(&mut self, now_ns: u64, local: &Local, network_ns: u64) -> Sample {
        if let Some(synced_ns) = local.synced_ns {
            self.last_sync_ns = synced_ns.min(SAMPLE_NS_MAX);
            self.synced_at_ns = now_ns;
        }
        self.peak_sync_ns = (self.peak_sync_ns / 16 * 15).max(self.last_sync_ns);
        self.lag_ns = (7 * self.lag_ns + local.lag_ns.min(SAMPLE_NS_MAX)) / 8;
        let is_sync_recent = now_ns < self.synced_at_ns + RECENT_SYNC_NS;
        // A late event loop starts each step of a write or read late, and sees its end late. The disk is not at fault.
        let late_ns = local.lag_ns.saturating_mul(ITERATIONS_PER_IO);
        Sample {
            reported_sync_ns: self.peak_sync_ns.max(local.waiting_ns),
            synced_ns: if is_sync_recent { self.last_sync_ns } else { 0 },
            writing_ns: local.waiting_ns.saturating_sub(late_ns).saturating_sub(local.waiting_bytes * DISK_NS_PER_BYTE),
            is_writing_entries: local.waiting_bytes > 0,
            reading_ns: local.reading_ns.saturating_sub(late_ns),
            cpu_ns: ITERATIONS_PER_WRITE * self.lag_ns,
            network_ns,
        }
    }

    /// Returns whether the store has stalled in comparison with its `peers`, and updates [`Speed::is_disk_stalled`].
    ///
    /// The two differ if all disks hang. No other leader would then help, but the operator must still be told.
    pub fn judge_stall(&mut self, now_ns: u64, sample: &Sample, peers: &[&StoreState]) -> bool {
        let peers_sync_ns = median(peers.iter().map(|peer| peer.sync_ns));
        let write_margin_ns = if sample.is_writing_entries { STALL_MARGIN_NS } else { IDLE_STALL_MARGIN_NS };
        let is_write_stalled = exceeds(sample.writing_ns, peers_sync_ns, write_margin_ns);
        let is_read_stalled = exceeds(sample.reading_ns, peers_sync_ns, READ_MARGIN_NS);
        let is_stalled = is_write_stalled || is_read_stalled;

        // A disk that was slow before gets the time that an idle one needs for its next probe.
        let is_unusual = sample.writing_ns >= 2 * FACTOR * self.peak_sync_ns;
        let is_overdue = now_ns >= self.synced_at_ns + DISK_PROBE_NS + DISK_STALL_NS;
        let write_hangs = sample.writing_ns > DISK_STALL_NS && (is_unusual || is_overdue);
        let read_hangs = sample.reading_ns > DISK_STALL_NS;
        self.is_disk_stalled = is_stalled || write_hangs || read_hangs;
        is_stalled
    }

    /// Returns whether the store is slow in comparison with its `peers`. `elapsed_ns` is the time since the last tick,
    /// and `peers_machine_ns` the median of their delays without the network.
    ///
    /// The rule has hysteresis. A counter rises while the delay is above the limit, and falls while it is below. The
    /// store becomes slow when the counter is full, and stays so until it is empty. A single good or bad tick thus
    /// moves no leader.
    pub fn judge_slowness(
        &mut self,
        elapsed_ns: u64,
        sample: &Sample,
        peers: &[&StoreState],
        peers_machine_ns: Option<u64>,
        is_demoted: bool,
    ) -> bool {
        let delay_ns = sample.disk_ns() + sample.cpu_ns + sample.network_ns;
        debug_assert!(delay_ns <= sample.reported_delay_ns(), "a store must not be slow among peers that equal it");
        let peers_delay_ns = median(peers.iter().map(|peer| peer.delay_ns));
        // One long pause of the process must not fill the counter.
        let elapsed_ns = elapsed_ns.min(SUSPECT_NS / 2);
        let is_held_to_half = self.slowness.is_some() || (is_demoted && self.slow_for_ns > 0);
        self.slow_for_ns = if is_held_to_half { self.slow_for_ns + elapsed_ns } else { 0 };
        let weight = if (1..STRICT_NS).contains(&self.slow_for_ns) { 2 } else { 1 };
        // Slow disks of the peers must not hide a slow network. Behind one, some heartbeats are seconds old, so a
        // single peer with a fast link is proof enough.
        let peers_network_ns = peers.iter().map(|peer| peer.delay_ns.saturating_sub(peer.sync_ns)).min();
        let is_distant = is_very_slow(sample.network_ns.saturating_sub(sample.cpu_ns), peers_network_ns);
        // Nor must the distance between the nodes hide a slow disk or CPU.
        let is_machine_slow = exceeds(weight * (delay_ns - sample.network_ns), peers_machine_ns, SLOW_MARGIN_NS);
        let is_severe = is_distant || is_very_slow(delay_ns, peers_delay_ns);
        self.is_delayed = is_severe || is_machine_slow || exceeds(weight * delay_ns, peers_delay_ns, SLOW_MARGIN_NS);
        let patience_ns = if is_distant { DISTANT_NS } else { SUSPECT_NS };
        if is_severe && self.slow_ns >= patience_ns {
            self.slow_ns = SLOW_NS;
        } else if self.is_delayed {
            self.slow_ns = (self.slow_ns + elapsed_ns).min(SLOW_NS);
        } else {
            self.slow_ns = self.slow_ns.saturating_sub(elapsed_ns);
        }
        if self.slow_ns == SLOW_NS {
            self.slowness = Some(sample.main_cause(self.slowness));
        } else if self.slow_ns == 0 {
            self.slowness = None;
        }
        // The counter empties slowly. Meanwhile, a leader that has become slow must be able to yield to this store.
        let is_fast = !self.is_delayed && !exceeds(FACTOR * delay_ns, peers_delay_ns, SLOW_MARGIN_NS);
        self.fast_ns = if is_fast { self.fast_ns + elapsed_ns } else { 0 };
        self.slowness.is_some() && self.fast_ns < RECOVERED_NS
    }

    /// Returns whether the store has been delayed for too long to take further work. It may not be slow yet.
    pub fn is_suspect(&self) -> bool {
        self.slow_ns >= SUSPECT_NS
    }
}

/// Returns the time without a WAL write after which a store in the state `own` should measure its disk.
pub(super) fn disk_probe_interval_ns<'a>(own: &StoreState, peers: impl Iterator<Item = &'a StoreState> + Clone) -> u64 {
    // A peer must not hand its leaders to this store on the evidence of an old measurement.
    let has_much_slower_peer = peers.clone().any(|peer| peer.sync_ns > FACTOR * own.sync_ns + SLOW_SYNC_NS);
    // Only further writes tell a slow disk from a single slow write.
    let may_be_slow = exceeds(own.sync_ns, median(peers.map(|peer| peer.sync_ns)), SLOW_MARGIN_NS);
    if has_much_slower_peer || may_be_slow { STALL_MARGIN_NS } else { DISK_PROBE_NS }
}

/// Returns the median, or the larger of the two middle values.
pub(super) fn median(values: impl Iterator<Item = u64>) -> Option<u64> {
    let mut values = Vec::from_iter(values);
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

/// Returns whether `own_ns` is so far above `others_ns` that calls would miss their deadlines.
pub(super) fn is_very_slow(own_ns: u64, others_ns: Option<u64>) -> bool {
    exceeds(own_ns, others_ns, VERY_SLOW_MARGIN_NS)
}

/// Returns whether `own_ns` is above half of the limit for a slow store.
pub(super) fn is_nearly_slow(own_ns: u64, others_ns: u64) -> bool {
    exceeds(2 * own_ns, Some(others_ns.min(REPORTED_NS_MAX)), SLOW_MARGIN_NS)
}

/// Returns whether `own_ns` is far above the median of the peers. Without peers it never is.
fn exceeds(own_ns: u64, median_ns: Option<u64>, margin_ns: u64) -> bool {
    let Some(median_ns) = median_ns else { return false };
    debug_assert!(median_ns <= REPORTED_NS_MAX, "the delays of a peer must be capped when they arrive");
    // The slower the peers, the more their delays vary, and the longer a change of leader stops all reads.
    let factor = (FACTOR + median_ns / SLOW_MARGIN_NS).min(FACTOR_MAX);
    own_ns > factor * median_ns + margin_ns
}
