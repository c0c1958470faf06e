//! The policy of group commit: how long a store holds writes, so that they share Raft entries and a WAL sync.
//!
//! The *window* is the minimum time between two releases of held writes. It is proportional to the rate of keys that
//! arrive while several writes are unanswered, so it is 0 for a lone writer. Callers that wait for a longer window send
//! less, which shortens the window again. The policy uses only counts and time, so it is the same on every host.

/// Maximum window, ns.
const WINDOW_MAX_NS: u64 = 2_000_000;
/// A shorter window counts as 0, because it would save less than its timer costs, ns.
const WINDOW_MIN_NS: u64 = 250_000;
/// Size of the held writes at which the window closes early, bytes. Such a batch has amortized its fixed costs.
const FULL_BYTES: usize = 64 << 10;
/// Keys count as load only if they arrive while at least this number of earlier writes is unanswered.
const CONCURRENT_WRITES_MIN: usize = 4;
/// The period over which the load is measured, ns.
const PERIOD_NS: u64 = 10_000_000;
/// The window that each write of a period adds, ns. 20,000 writes/s give the maximum.
const WRITE_NS: u64 = 10_000;
/// The same for each key read, because readers compete with commits for the CPU. 100,000 reads/s give the maximum.
const READ_NS: u64 = 2_000;

/// The client load of one iteration.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    /// Write operations of earlier iterations that are still unanswered.
    pub(crate) open_writes: usize,
    /// Write operations that have arrived.
    pub(crate) writes: usize,
    /// Keys that were read.
    pub(crate) reads: u64,
    /// Whether a WAL batch is in flight.
    pub(crate) is_syncing: bool,
}

/// The group commit window of one store.
#[derive(Debug, Default)]
pub(crate) struct CommitWindow {
    window_ns: u64,
    /// The number of the current period, and the window that its load asks for so far, ns.
    period: u64,
    wanted_ns: u64,
    /// The time of the last release, boot ns.
    released_ns: u64,
    /// Whether earlier writes are unanswered while a WAL batch is in flight. A lone writer has none.
    is_syncing: bool,
}

impl CommitWindow {
    /// Records the load of the iteration that began at `now_ns`.
    pub(crate) fn observe(&mut self, now_ns: u64, load: Load) {
        self.is_syncing = load.is_syncing && load.open_writes > 0;
        let period = now_ns / PERIOD_NS;
        if period > self.period {
            // The average keeps a closed loop from oscillating. Each idle period halves the window.
            let average_ns = (self.window_ns + self.wanted_ns) / 2;
            self.window_ns = average_ns.min(WINDOW_MAX_NS) >> (period - self.period - 1).min(63);
            self.period = period;
            self.wanted_ns = 0;
        }
        if load.open_writes >= CONCURRENT_WRITES_MIN {
            self.wanted_ns += load.writes as u64 * WRITE_NS + load.reads * READ_NS;
        }
    }

    /// Returns the time from which writes of `held_bytes` may be released, boot ns.
    pub(crate) fn closes_ns(&self, held_bytes: usize) -> u64 {
        // The WAL would hold the writes until the end of its sync anyway. Here, they also share entries and messages.
        let window_ns = if self.is_syncing && self.window_ns >= WRITE_NS { WINDOW_MAX_NS } else { self.window_ns };
        if held_bytes >= FULL_BYTES || window_ns < WINDOW_MIN_NS { 0 } else { self.released_ns + window_ns }
    }

    /// Starts the next window.
    pub(crate) fn on_release(&mut self, now_ns: u64) {
        self.released_ns = now_ns;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the policy after 200 ms with `load` in every ms.
    fn under(open_writes: usize, writes: usize, reads: u64) -> CommitWindow {
        let mut window = CommitWindow::default();
        (0..=200).for_each(|ms| window.observe(ms * 1_000_000, Load { open_writes, writes, reads, is_syncing: false }));
        window
    }

    #[test]
    fn window_grows_with_concurrent_load_only() {
        let window_us = |open, writes, reads| under(open, writes, reads).closes_ns(100).div_ceil(1_000);
        assert_eq!([window_us(0, 1_000, 0), window_us(1, 10, 1_000), window_us(50, 2, 0)], [0, 0, 0]);
        assert_eq!([window_us(50, 10, 0), window_us(50, 5, 95), window_us(50, 500, 0)], [1_000, 2_000, 2_000]);
    }

    #[test]
    fn only_concurrent_writes_wait_for_a_running_sync() {
        for (open_writes, wait_ns) in [(0, 0), (5, WINDOW_MAX_NS)] {
            let mut window = under(open_writes, 2, 0);
            assert_eq!(window.closes_ns(100), 0);
            window.observe(200_000_001, Load { open_writes, writes: 1, reads: 0, is_syncing: true });
            assert_eq!(window.closes_ns(100), wait_ns);
        }
    }

    #[test]
    fn window_closes_when_full_and_vanishes_when_idle() {
        let mut window = under(50, 500, 0);
        window.on_release(200_000_000);
        assert_eq!([window.closes_ns(FULL_BYTES - 1), window.closes_ns(FULL_BYTES)], [202_000_000, 0]);
        window.observe(250_000_000, Load { open_writes: 0, writes: 1, reads: 0, is_syncing: true });
        assert_eq!(window.closes_ns(1), 0);
    }
}
