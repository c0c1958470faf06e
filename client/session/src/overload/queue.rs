//! The limit on the pending calls of one queue.
//!
//! By Little's law, a new call waits for the pending bytes divided by the rate at which they are served. That rate is
//! measured from the start of a *standing queue*: calls are slow, and some outlast a whole period of measurement
//! (Nichols and Jacobson, "Controlling Queue Delay", 2012). A timeout after its last refusal, the queue admits
//! everything again.
//!
//! The first limit is loose, so that a burst may use most of its timeout. Refusals that go on show that the load is no
//! burst, and the limit then keeps the wait short.

use super::{End, SLOW_DIVISOR};

/// The share of its timeout for which a call may be expected to wait during a burst.
const BURST_SHARE: f64 = 0.8;
/// The same under lasting overload.
const OVERLOAD_SHARE: f64 = 0.25;
/// The cap on that share, ns. A longer queue only costs the stores memory, and lets their followers fall behind.
const OVERLOAD_NS_MAX: f64 = 1e9;
/// The wait that is added to that share, up to as much again, ns. A shorter queue starves the stores of batches, and
/// does not bridge the pauses of a CPU quota.
const BATCHING_NS: f64 = 150e6;
/// A call that takes this share of its timeout under lasting overload is *late*. Stalls, such as those for a flush,
/// then add so much to the wait that the queue must be shorter.
const LATE_SHARE: f64 = 0.75;
/// The part of the wait that each period with a late call cuts, and the most that all such periods cut.
const CUT_STEP: f64 = 0.1;
const CUT_MAX: f64 = 0.6;
/// The base latency rises by itself up to this share of the timeout. Calls then count as slow before any is refused.
const RISEN_BASE_SHARE: f64 = 0.3;
/// The longest time for which an empty queue refuses calls to a crowded store, ns.
const PAUSE_NS_MAX: f64 = 2e9;

/// A call that has ended.
pub(super) struct Sample {
    pub start_ns: u64,
    pub bytes: usize,
    pub end: End,
    pub is_crowded: bool,
}

/// The calls that have ended since `start_ns`.
///
/// Each counts in proportion to its latency. Many quick ones, such as cache hits, would otherwise hide the slow ones
/// that make up the queue.
#[derive(Debug, Default)]
struct Period {
    start_ns: u64,
    /// The pending bytes from before `start_ns`.
    older_bytes: usize,
    /// The sums of bytes times latency, and of bytes times its square, over the calls that were served.
    byte_ns: f64,
    byte_ns_squared: f64,
    has_timeouts: bool,
    has_late_calls: bool,
    /// Whether a call has ended while others were pending.
    has_overlap: bool,
}

impl Period {
    fn latency_ns(&self) -> f64 {
        if self.byte_ns > 0.0 { self.byte_ns_squared / self.byte_ns } else { 0.0 }
    }

    /// Returns the bytes that would have waited as long in total, each for [`Period::latency_ns`].
    fn served_bytes(&self) -> f64 {
        if self.byte_ns > 0.0 { self.byte_ns / self.latency_ns() } else { 0.0 }
    }
}

/// Points in time are in boot ns.
#[derive(Debug, Default)]
pub(super) struct Queue {
    pub pending_calls: usize,
    pending_bytes: usize,
    /// The timeout of the latest call that could be refused.
    timeout_ns: u64,
    /// The latency without queueing. Refusing calls cannot shorten it.
    base_ns: f64,
    /// The latency in the last period.
    latency_ns: f64,
    /// The rate of service, while the queue stands.
    bytes_per_ns: Option<f64>,
    /// The part by which late calls have shortened the wait under lasting overload.
    cut: f64,
    period: Period,
    /// The time since which calls have been pending and none has been served, or since which the queue is empty.
    unserved_from_ns: u64,
    /// The calls from before this time may have waited for a failover, so their latency shows no load.
    sound_from_ns: u64,
    /// The first and the last of the latest refusals, each of which came within a timeout of the one before.
    refusals_ns: Option<(u64, u64)>,
    /// The timeout of the last refused call.
    refused_timeout_ns: u64,
}

impl Queue {
    pub fn new(now_ns: u64, timeout_ns: u64, base_ns: u64, sound_from_ns: u64) -> Queue {
        let period = Period { start_ns: now_ns, ..Period::default() };
        Queue { timeout_ns, base_ns: base_ns as f64, period, sound_from_ns, ..Queue::default() }
    }

    fn is_empty(&self) -> bool {
        self.pending_bytes == 0
    }

    /// Returns whether the queue has refused a call whose timeout has yet to pass.
    pub fn is_refusing(&self, now_ns: u64) -> bool {
        self.refusals_ns.is_some_and(|(_, last_ns)| now_ns.saturating_sub(last_ns) <= self.refused_timeout_ns)
    }

    /// Returns whether a new call may join the queue.
    pub fn admit(&mut self, now_ns: u64, timeout_ns: u64, is_crowded: bool, may_refuse: bool) -> bool {
        self.timeout_ns = timeout_ns;
        self.refusals_ns = self.refusals_ns.filter(|_| self.is_refusing(now_ns));
        if self.is_empty() && !is_crowded && self.refusals_ns.is_none() {
            self.bytes_per_ns = None;
            self.begin_period(now_ns);
        }
        // Each client of a crowd has too few calls to measure the rate before the stores hold seconds of work.
        let is_stuck = is_crowded && !self.is_empty() && now_ns > self.unserved_from_ns.saturating_add(timeout_ns / 2);
        let has_room = match self.is_empty() {
            _ if !may_refuse => true,
            true => !is_crowded || now_ns.saturating_sub(self.unserved_from_ns) as f64 >= self.pause_ns(),
            false => !is_stuck && self.limit_bytes().is_none_or(|limit| (self.pending_bytes as f64) < limit),
        };
        if !has_room {
            self.refused_timeout_ns = timeout_ns;
            self.refusals_ns = Some((self.refusals_ns.map_or(now_ns, |(first_ns, _)| first_ns), now_ns));
        }
        has_room
    }

    /// Returns the time for which a call may wait.
    fn wait_ns(&self) -> f64 {
        let burst_ns = self.timeout_ns as f64 * BURST_SHARE;
        let share_ns = (self.timeout_ns as f64 * OVERLOAD_SHARE).min(OVERLOAD_NS_MAX);
        let wanted_ns = (share_ns + share_ns.min(BATCHING_NS)).max(2.0 * self.base_ns);
        let overload_ns = (wanted_ns * (1.0 - self.cut)).max(1.25 * self.base_ns).min(burst_ns);
        let has_lasted = self.refusals_ns.is_some_and(|(_, last_ns)| self.has_lasted_at(last_ns));
        if has_lasted { overload_ns } else { burst_ns }
    }

    /// Returns the pause between the calls of a client in a crowd. At twice the allowed wait, it is as long as a call.
    fn pause_ns(&self) -> f64 {
        (self.latency_ns * (self.latency_ns / self.wait_ns() - 1.0)).min(PAUSE_NS_MAX)
    }

    fn limit_bytes(&self) -> Option<f64> {
        // A limit that has become too low doubles with each round trip, and need not wait for the end of the period.
        Some((self.bytes_per_ns? * self.wait_ns()).max(self.period.served_bytes()))
    }

    /// Returns whether the present refusals had gone on for half a timeout at `at_ns`.
    fn has_lasted_at(&self, at_ns: u64) -> bool {
        self.refusals_ns.is_some_and(|(first_ns, _)| at_ns.saturating_sub(first_ns) >= self.timeout_ns / 2)
    }

    /// Forgets the rate, which a failure distorts, unless the overload has begun before.
    pub fn on_failure(&mut self, now_ns: u64) {
        if !(self.is_refusing(now_ns) && self.has_lasted_at(now_ns)) {
            self.sound_from_ns = now_ns;
            self.bytes_per_ns = None;
            self.begin_period(now_ns);
        }
    }

    pub fn add(&mut self, start_ns: u64, bytes: usize) {
        if self.is_empty() {
            self.unserved_from_ns = start_ns;
        }
        self.pending_calls += 1;
        self.pending_bytes += bytes;
        if start_ns < self.period.start_ns {
            self.period.older_bytes += bytes;
        }
    }

    /// Removes a call. Returns whether a period has ended with so long a queue that some calls may be hopeless.
    pub fn remove(&mut self, now_ns: u64, Sample { start_ns, bytes, end, is_crowded }: Sample) -> bool {
        // A failover or a pause of the client may stall the calls without any failed attempt. A stall beside refusals
        // is more likely a compaction of an overloaded store.
        let has_stalled = now_ns.saturating_sub(self.unserved_from_ns) > self.timeout_ns / 2;
        if end == End::Served && has_stalled && !is_crowded && !self.is_refusing(now_ns) {
            self.on_failure(now_ns);
        }
        self.pending_calls -= 1;
        self.pending_bytes -= bytes;
        if end == End::Served || self.is_empty() {
            self.unserved_from_ns = now_ns;
        }
        if start_ns < self.period.start_ns {
            self.period.older_bytes = self.period.older_bytes.saturating_sub(bytes);
        }
        let latency_ns = now_ns.saturating_sub(start_ns) as f64;
        match end {
            _ if start_ns < self.sound_from_ns => return false,
            End::Served => {
                self.period.byte_ns += bytes as f64 * latency_ns;
                self.period.byte_ns_squared += bytes as f64 * latency_ns * latency_ns;
            }
            End::TimedOut => self.period.has_timeouts = true,
            End::Other => return false,
        }
        self.period.has_late_calls |= latency_ns > self.timeout_ns as f64 * LATE_SHARE && self.has_lasted_at(start_ns);
        self.period.has_overlap |= !self.is_empty();
        if now_ns.saturating_sub(self.period.start_ns) <= self.timeout_ns / SLOW_DIVISOR {
            return false;
        }
        self.end_period(now_ns, is_crowded);
        self.is_long()
    }

    fn end_period(&mut self, now_ns: u64, is_crowded: bool) {
        let length_ns = (now_ns - self.period.start_ns) as f64;
        let timeout_ns = self.timeout_ns as f64;
        let slow_ns = timeout_ns / SLOW_DIVISOR as f64;
        let has_refused = self.is_refusing(self.period.start_ns);
        self.latency_ns = if self.period.has_timeouts { timeout_ns } else { self.period.latency_ns() };

        let is_slow = self.period.has_timeouts || self.latency_ns > slow_ns + 2.0 * self.base_ns;
        // The first replies after a failover come before the calls flow at their full rate.
        let has_settled = self.sound_from_ns == 0 || now_ns >= self.sound_from_ns.saturating_add(self.timeout_ns / 2);
        let is_standing = is_slow && has_settled && (self.period.older_bytes > 0 || is_crowded);
        let measured = self.period.served_bytes() / length_ns;
        let weight = (2.0 * length_ns / timeout_ns).min(0.5);
        self.bytes_per_ns = match self.bytes_per_ns {
            Some(rate) if is_standing => Some(rate + weight * (measured - rate)),
            Some(rate) if has_refused => Some(measured.max(rate + weight * (measured - rate))),
            _ => is_standing.then_some(measured),
        };

        let cut_change = if self.period.has_late_calls { CUT_STEP } else { -CUT_STEP * length_ns / timeout_ns };
        self.cut = (self.cut + cut_change).clamp(0.0, CUT_MAX);

        // The network or the disks may have become slower for good. The latency of a lone call proves that. Otherwise
        // the base follows far more slowly than an overloaded queue grows.
        let is_lone = !self.period.has_overlap && !self.period.has_timeouts && !is_crowded;
        let rise_ns = if has_refused || self.base_ns >= timeout_ns * RISEN_BASE_SHARE { 0.0 } else { length_ns / 8.0 };
        self.base_ns = if is_lone { self.latency_ns } else { self.latency_ns.min(self.base_ns + rise_ns) };
        self.begin_period(now_ns);
    }

    fn begin_period(&mut self, now_ns: u64) {
        self.period = Period { start_ns: now_ns, older_bytes: self.pending_bytes, ..Period::default() };
    }

    /// Returns whether the pending calls need over half a timeout.
    fn is_long(&self) -> bool {
        self.bytes_per_ns.is_some_and(|rate| self.pending_bytes as f64 > rate * self.timeout_ns as f64 / 2.0)
    }

    /// Returns whether a call with `left_ns` of its timeout would not get past `sent_bytes`, if it were sent before the
    /// next check.
    pub fn is_hopeless(&self, left_ns: u64, sent_bytes: usize) -> bool {
        let spare_ns = left_ns.saturating_sub(self.timeout_ns / SLOW_DIVISOR) as f64;
        self.is_long() && self.bytes_per_ns.is_some_and(|rate| spare_ns * rate <= sent_bytes as f64)
    }
}
