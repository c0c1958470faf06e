//! Time-based maintenance policy for one tree. It reads no clock: the tree's owner passes the time.
//!
//! Flushes and compactions normally follow from the bytes written. A few small tombstones can free gigabytes, and
//! values expire without any write, so a tree also needs maintenance when little or nothing is written.

/// Time without a write after which a tree is idle, ms.
pub const IDLE_MS: u64 = 20_000;
/// Time without a flush after which the write load counts as light, ms.
const LIGHT_LOAD_MS: u64 = 30_000;
/// Longest time for which a write stays in the memtable of a tree that is never idle, ms.
const UNFLUSHED_MS_MAX: u64 = 120_000;
/// A tree with fewer bytes in memtables and tables has too little space to return, and gets no timed flush.
const TREE_BYTES_MIN: u64 = 64 << 10;

/// The write load of a tree. The lower it is, the more work compaction spends per byte that it frees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Load {
    /// The tree was flushed or opened within the last 30 s, and is not idle.
    #[default]
    Heavy,
    /// The tree receives writes, but was not flushed for 30 s.
    Light,
    /// The tree has received no write for 20 s, and needs no flush.
    Idle,
}

impl Load {
    /// Returns the share of its input that a compaction must free if that is its only purpose, in percent.
    pub fn dead_percent_min(self) -> u64 {
        match self {
            Load::Heavy => 50,
            Load::Light => 25,
            Load::Idle => 6,
        }
    }
}

/// The progress of a tree's writes and flushes at one time.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// Log index or sequence number of the last write.
    pub written: u64,
    /// All writes up to this index are in tables.
    pub flushed: u64,
    /// Size of the memtables and tables, in bytes.
    pub tree_bytes: u64,
}

/// Tracks when a tree was last written and flushed.
///
/// ```
/// use ringkv_storage::compaction::activity::{Activity, Load, Progress};
///
/// let mut activity = Activity::new(0);
/// let progress = Progress { written: 7, flushed: 0, tree_bytes: 1 << 30 };
/// activity.observe(1_000, progress);
/// activity.observe(21_000, progress);
/// assert!(activity.is_flush_due());
/// activity.observe(21_500, Progress { flushed: 7, ..progress });
/// assert_eq!((activity.is_flush_due(), activity.load()), (false, Load::Idle));
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct Activity {
    now_ms: u64,
    written: u64,
    flushed: u64,
    is_large: bool,
    last_write_ms: u64,
    last_flush_ms: u64,
    /// The last time at which the tree was flushed or had nothing to flush.
    clean_ms: u64,
}

impl Activity {
    /// Creates the state of a tree that is opened at `now_ms`, on any monotonic clock.
    pub fn new(now_ms: u64) -> Activity {
        Activity { now_ms, last_write_ms: now_ms, last_flush_ms: now_ms, clean_ms: now_ms, ..Activity::default() }
    }

    /// Records the tree's progress at `now_ms`. The owner calls this at least once per second.
    pub fn observe(&mut self, now_ms: u64, progress: Progress) {
        if progress.written != self.written {
            self.last_write_ms = now_ms;
        }
        if progress.flushed != self.flushed {
            self.last_flush_ms = now_ms;
            self.clean_ms = now_ms;
        }
        if progress.written <= progress.flushed {
            self.clean_ms = now_ms;
        }
        self.now_ms = now_ms;
        self.written = progress.written;
        self.flushed = progress.flushed;
        self.is_large = progress.tree_bytes >= TREE_BYTES_MIN;
    }

    /// Whether the owner should flush the tree, because it is idle or its oldest unflushed write is 2 minutes old.
    pub fn is_flush_due(&self) -> bool {
        let is_old = self.has_passed(self.last_write_ms, IDLE_MS) || self.has_passed(self.clean_ms, UNFLUSHED_MS_MAX);
        self.written > self.flushed && self.is_large && is_old
    }

    /// Returns the load. It is heavy while a flush is due, because a compaction before that flush would be repeated.
    pub fn load(&self) -> Load {
        match () {
            () if self.is_flush_due() => Load::Heavy,
            () if self.has_passed(self.last_write_ms, IDLE_MS) => Load::Idle,
            () if self.has_passed(self.last_flush_ms, LIGHT_LOAD_MS) => Load::Light,
            () => Load::Heavy,
        }
    }

    fn has_passed(&self, since_ms: u64, duration_ms: u64) -> bool {
        self.now_ms.saturating_sub(since_ms) >= duration_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which a tree of `tree_bytes` is flushed in 10 minutes, if it is written at `is_written`.
    fn flush_times(tree_bytes: u64, is_written: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut activity = Activity::new(0);
        let mut progress = Progress { written: 0, flushed: 0, tree_bytes };
        let flushes = |second: &u64| {
            progress.written += u64::from(is_written(*second));
            activity.observe(second * 1_000, progress);
            progress.flushed = if activity.is_flush_due() { progress.written } else { progress.flushed };
            activity.is_flush_due()
        };
        (0..600).filter(flushes).collect()
    }

    #[test]
    fn idle_tree_is_flushed_once() {
        assert_eq!(flush_times(1 << 20, |second| (300..305).contains(&second)), [324]);
        assert_eq!(flush_times(1 << 20, |_| false), [0; 0]);
        assert_eq!(flush_times(1 << 10, |second| second == 5), [0; 0], "a tiny tree has no space to return");
    }

    #[test]
    fn trickle_of_writes_does_not_prevent_flushes() {
        assert_eq!(flush_times(1 << 20, |_| true), [120, 241, 362, 483]);
    }
}
