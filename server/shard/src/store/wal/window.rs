//! The policy of group commit: how long a store holds writes, so that they share Raft entries and a WAL sync.
//!
//! The *window* is the minimum time between two releases of held writes. It is open only while several writes have
//! recently been unanswered, so a lone writer on an idle store never waits. It follows the resource that is short:
//!
//! - **The core.** The window grows with the share of time for which the core is busy.
//! - **A slow disk.** Writes wait for the running sync, as they would in the WAL.
//! - **A disk with a quota of IOPS.** Such a disk is fast until it stalls. The store then syncs less often.

const MS: u64 = 1_000_000;
/// The longest window for each cause, ns. A write may wait on its leader and on a follower, and its goal is 10 ms.
const CORE_WINDOW_NS: u64 = 2 * MS;
const QUOTA_WINDOW_NS: u64 = 4 * MS;
const SYNC_WINDOW_NS: u64 = 8 * MS;
/// The share of busy time from which the core needs its whole window. Reads begin to queue there.
const BUSY_SHARE: f64 = 0.4;
/// A shorter window counts as 0, because it would save less than its timer costs, ns.
const WINDOW_MIN_NS: u64 = MS / 4;
/// Size of the held writes at which the window closes early, bytes. Such a batch has amortized its fixed costs.
const FULL_BYTES: usize = 64 << 10;
/// Up to this number of concurrent writes, none is held.
const FEW_WRITES: usize = 4;
/// The number of further writes from which a whole window applies. Fewer callers would wait beside an idle core.
const MANY_WRITES: usize = 32;
/// The same if reads outnumber writes, because the readers then use the time that a window saves.
const MANY_WRITES_BESIDE_READS: usize = 8;
/// The shortest period over which the load is measured, ns.
const PERIOD_NS: u64 = 10 * MS;

/// The duration above which a sync has stalled, ns.
const STALL_NS: u64 = 4 * MS;
/// The most that one stall counts, ns. A quota causes many, unlike a commit of the file system's journal.
const STALL_NS_MAX: u64 = 20 * MS;
/// The period over which stalls are measured, ns.
const STALL_PERIOD_NS: u64 = 600 * MS;
/// A disk has a quota if at most this share of its syncs stall, and they take at least this share of the time.
const STALL_PERCENT: u64 = 15;
/// The share of such a disk's rate of syncs that the store then uses. The rest is for reads, flushes and compactions.
const QUOTA_PERCENT: u64 = 40;
/// The least and the most time after which the store tries again whether the quota is in its way, ns. The time grows
/// only if the stalls return, because another program's burst of I/O looks like a quota at first.
const QUOTA_NS_MIN: u64 = 2_000 * MS;
const QUOTA_NS_MAX: u64 = 60_000 * MS;

/// The client load of one iteration.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    /// Write operations of earlier iterations that are still unanswered.
    pub(crate) open_writes: usize,
    /// Write operations that have arrived.
    pub(crate) writes: usize,
    /// The keys that the store has read since its start.
    pub(crate) keys_read: u64,
    /// Whether a WAL batch is in flight.
    pub(crate) is_syncing: bool,
}

/// The WAL syncs of one period. Times are in boot ns.
#[derive(Debug, Default)]
struct Syncs {
    start_ns: u64,
    last_end_ns: u64,
    count: u64,
    stalls: u64,
    stalled_ns: u64,
}

/// The group commit window of one store. Points in time are in boot ns.
#[derive(Debug, Default)]
pub(crate) struct CommitWindow {
    /// The window that the core needs.
    core_window_ns: u64,
    /// The window while a sync runs.
    sync_window_ns: u64,
    /// The window that the disk's quota needs, and for how long and until when it applies.
    quota_window_ns: u64,
    quota_ns: u64,
    quota_until_ns: u64,
    /// The start of the current period, and the core's CPU time then, if the store had concurrent writes.
    period_ns: u64,
    period_cpu_ns: Option<u64>,
    /// The store's keys read at the start of the period, plus the writes since.
    reads_to_exceed: u64,
    /// The most unanswered writes that a new write has found in this period.
    open_writes: usize,
    /// The time at which a write has last found more than a few others, and whether that was recent.
    concurrent_ns: Option<u64>,
    is_concurrent: bool,
    /// Whether earlier writes are unanswered while a WAL batch is in flight. A lone writer has none.
    is_syncing: bool,
    syncs: Syncs,
    released_ns: u64,
}

impl CommitWindow {
    /// Records the load of the iteration that began at `now_ns`. `cpu_ns` reads the CPU time of the core.
    pub(crate) fn observe(&mut self, now_ns: u64, load: Load, cpu_ns: impl FnOnce() -> u64) {
        self.is_syncing = load.is_syncing && load.open_writes > 0;
        if load.writes > 0 && load.open_writes >= FEW_WRITES {
            self.open_writes = self.open_writes.max(load.open_writes);
            self.concurrent_ns = Some(now_ns);
        }
        self.reads_to_exceed += load.writes as u64;
        let length_ns = now_ns - self.period_ns;
        if length_ns < PERIOD_NS {
            return;
        }
        self.is_concurrent = self.concurrent_ns.is_some_and(|at_ns| now_ns < at_ns + STALL_PERIOD_NS);
        // Reading the CPU time costs a system call, which a lone writer is spared.
        let end_cpu_ns = self.is_concurrent.then(cpu_ns);
        let busy_ns = end_cpu_ns.zip(self.period_cpu_ns).map_or(0, |(end_ns, start_ns)| end_ns - start_ns);
        let core_load = (busy_ns as f64 / length_ns as f64 / BUSY_SHARE).min(1.0);
        let further_writes = (self.open_writes + 1).saturating_sub(FEW_WRITES);
        let share_of = |many_writes: usize| (further_writes as f64 / many_writes as f64).min(1.0);
        let concurrency = share_of(MANY_WRITES);
        let is_mostly_reads = load.keys_read > self.reads_to_exceed;
        let core_weight = if is_mostly_reads { share_of(MANY_WRITES_BESIDE_READS) } else { concurrency };
        // The average keeps a closed loop from oscillating. The longer the period, the less the past counts.
        let average = |past_ns: u64, wanted_ns: f64| {
            let idle_periods = (length_ns / PERIOD_NS - 1).min(63);
            ((past_ns >> idle_periods) + wanted_ns as u64) / 2
        };
        self.core_window_ns = average(self.core_window_ns, CORE_WINDOW_NS as f64 * core_load * core_weight);
        self.sync_window_ns = average(self.sync_window_ns, SYNC_WINDOW_NS as f64 * concurrency);
        self.period_ns = now_ns;
        self.period_cpu_ns = end_cpu_ns;
        self.open_writes = 0;
        self.reads_to_exceed = load.keys_read;
    }

    /// Records a WAL sync of `bytes` that has ended at `now_ns`. The event loop has recently been late by `lag_ns`.
    pub(crate) fn on_synced(&mut self, now_ns: u64, submitted_ns: u64, bytes: usize, lag_ns: u64) {
        let syncs = &mut self.syncs;
        // A stall counts once, although several batches wait for its end.
        let waited_ns = now_ns.saturating_sub(submitted_ns.max(syncs.last_end_ns));
        syncs.last_end_ns = now_ns;
        syncs.count += 1;
        // Fewer syncs help neither a store that lacks CPU time, nor a disk that lacks bandwidth.
        if waited_ns > STALL_NS + 2 * lag_ns && bytes < FULL_BYTES / 4 {
            syncs.stalls += 1;
            syncs.stalled_ns += waited_ns.min(STALL_NS_MAX);
        }
        let length_ns = now_ns - syncs.start_ns;
        if length_ns < STALL_PERIOD_NS {
            return;
        }
        let stalls_are_few = 100 * syncs.stalls <= STALL_PERCENT * syncs.count;
        let stalls_are_long = 100 * syncs.stalled_ns >= STALL_PERCENT * length_ns;
        // Stalls that go on have another cause, so the window grows no further.
        if now_ns >= self.quota_until_ns {
            let has_quota = stalls_are_few && stalls_are_long;
            let wanted_ns = length_ns / syncs.count * 100 / QUOTA_PERCENT;
            self.quota_window_ns = if has_quota { wanted_ns.min(QUOTA_WINDOW_NS) } else { 0 };
            let longer_ns = (8 * self.quota_ns).clamp(QUOTA_NS_MIN, QUOTA_NS_MAX);
            self.quota_ns = if has_quota { longer_ns } else { self.quota_ns / 2 };
            self.quota_until_ns = if has_quota { now_ns + self.quota_ns } else { 0 };
        }
        self.syncs = Syncs { start_ns: now_ns, last_end_ns: now_ns, ..Syncs::default() };
    }

    /// Returns the time from which writes of `held_bytes` may be released, boot ns.
    pub(crate) fn closes_ns(&self, held_bytes: usize) -> u64 {
        // The WAL would hold the writes until the end of its sync anyway. Here, they also share entries and messages.
        let sync_window_ns = if self.is_syncing { self.sync_window_ns } else { 0 };
        let window_ns = self.core_window_ns.max(self.quota_window_ns).max(sync_window_ns);
        let is_open = self.is_concurrent && held_bytes < FULL_BYTES && window_ns >= WINDOW_MIN_NS;
        if is_open { self.released_ns + window_ns } else { 0 }
    }

    /// Starts the next window.
    pub(crate) fn on_release(&mut self, now_ns: u64) {
        self.released_ns = now_ns;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the policy after 200 ms in which each new write finds `open_writes` others.
    fn under(open_writes: usize, busy_percent: u64) -> CommitWindow {
        beside_reads(open_writes, busy_percent, 0)
    }

    fn beside_reads(open_writes: usize, busy_percent: u64, reads_per_write: u64) -> CommitWindow {
        let mut window = CommitWindow::default();
        for now_ns in (0..=200).map(|ms| ms * MS) {
            let keys_read = now_ns / MS * reads_per_write;
            window.observe(now_ns, Load { open_writes, writes: 1, keys_read, is_syncing: false }, || {
                now_ns * busy_percent / 100
            });
        }
        window
    }

    #[test]
    fn window_grows_with_concurrent_writes_on_a_busy_core() {
        let window_us = |open_writes, busy_percent| under(open_writes, busy_percent).closes_ns(100).div_ceil(1_000);
        assert_eq!([window_us(3, 100), window_us(500, 1)], [0, 0]);
        assert_eq!([window_us(19, 100), window_us(500, 20), window_us(500, 100)], [1_000, 1_000, 2_000]);
    }

    #[test]
    fn fewer_writes_open_the_window_if_most_calls_are_reads() {
        let window_us = |reads| beside_reads(11, 100, reads).closes_ns(100).div_ceil(1_000);
        assert_eq!([window_us(1), window_us(10)], [500, 2_000]);
    }

    #[test]
    fn only_concurrent_writes_wait_for_a_running_sync() {
        for (open_writes, wait_us) in [(3, 0), (500, SYNC_WINDOW_NS / 1_000)] {
            let mut window = under(open_writes, 0);
            window.observe(200 * MS, Load { open_writes, writes: 1, keys_read: 0, is_syncing: true }, || 0);
            assert_eq!(window.closes_ns(100).div_ceil(1_000), wait_us);
        }
    }

    #[test]
    fn window_closes_when_full_and_vanishes_when_idle() {
        let mut window = under(500, 100);
        assert!(window.closes_ns(FULL_BYTES - 1) > 0 && window.closes_ns(FULL_BYTES) == 0);
        window.observe(250 * MS, Load { open_writes: 0, writes: 1, keys_read: 0, is_syncing: true }, || 200 * MS);
        assert_eq!(window.closes_ns(1), 0);
    }

    #[test]
    fn only_repeated_stalls_of_a_fast_disk_lower_the_rate_of_syncs() {
        let window_ms = |lag_ms: u64, sync_ms: fn(u64) -> u64| {
            let mut window = under(FEW_WRITES, 0);
            (0..1_000).fold(0, |start_ns, sync| {
                let end_ns = start_ns + sync_ms(sync) * MS;
                window.on_synced(end_ns, start_ns, 100, lag_ms * MS);
                end_ns
            });
            window.closes_ns(100) / MS
        };
        let with_quota = |sync| if sync % 75 == 0 { 25 } else { 1 };
        let with_one_stall = |sync| if sync == 9 { 200 } else { 1 };
        assert_eq!([window_ms(0, with_quota), window_ms(20, with_quota)], [3, 0]);
        assert_eq!([window_ms(0, |_| 1), window_ms(0, |_| 25), window_ms(0, with_one_stall)], [0; 3]);
    }

    #[test]
    fn a_quota_keeps_the_window_open_and_a_burst_of_stalls_does_not() {
        // Returns the share of 5 minutes with an open window. Until `until_s`, the disk stalls unless it is open.
        let open_percent = |until_s: u64| {
            let mut window = under(FEW_WRITES, 0);
            let mut open_ms = 0;
            for now_ms in 25..300_000 {
                let is_open = window.closes_ns(100) > 0;
                open_ms += u64::from(is_open);
                let stalls = !is_open && now_ms < until_s * 1_000;
                let sync_ms = match now_ms % 100 {
                    0 if stalls => 25,
                    76.. if stalls => continue,
                    _ => 1,
                };
                window.on_synced(now_ms * MS, (now_ms - sync_ms) * MS, 100, 0);
            }
            open_ms / 3_000
        };
        assert_eq!([open_percent(1), open_percent(300)], [0, 98]);
    }
}
