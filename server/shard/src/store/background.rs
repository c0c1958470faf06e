//! HEADER NEEDED.

mod compact;
mod cpu_throttle;
mod flush;
mod flush_schedule;
mod scrub;
mod write_throttle;

use self::cpu_throttle::CpuThrottle;
use self::scrub::Scrub;
use self::write_throttle::WriteThrottle;
use ringkv_wire::ids::Now;

/// The store-wide state of background work and of the throttle.
#[derive(Default)]
pub(super) struct Background {
    scrub: Scrub,
    /// The end of the WAL when the last flush of any shard started, bytes.
    flush_position: u64,
    write_throttle: WriteThrottle,
    cpu_throttle: CpuThrottle,
}

impl Background {
    /// Returns the time at which the next delayed reply or sleeping job is due, boot ns.
    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.write_throttle.next_deadline_ns().min(self.cpu_throttle.next_deadline_ns())
    }

    pub(super) fn has_delayed_replies(&self) -> bool {
        self.write_throttle.next_deadline_ns() != u64::MAX
    }

    /// Records that the store wrote to the WAL, so that the CPU throttle does not consider it idle.
    pub(super) fn on_wal_append(&mut self, now: Now) {
        self.cpu_throttle.mark_active(now);
    }
}

/// The flush and compaction state of one shard.
#[derive(Default)]
pub(super) struct Maintenance {
    /// A flush runs or waits.
    flushing: bool,
    /// No flush before this, boot ns: the last one failed.
    flush_from_ns: u64,
    /// When it was last flushed, or opened, boot ns.
    last_flush_ns: u64,
    /// A merge runs.
    compacting: bool,
    /// It is being merged wholly, one merge after the other.
    compacting_fully: bool,
    /// No merge before this, boot ns: the last one failed.
    compact_from_ns: u64,
}

impl Maintenance {
    /// Creates the state of a shard that was opened at `now`.
    pub(super) fn new(now: Now) -> Maintenance {
        Maintenance { last_flush_ns: now.boot_ns, ..Maintenance::default() }
    }

    pub(super) fn is_compacting(&self) -> bool {
        self.compacting
    }

    /// Returns whether a flush or a compaction is in flight.
    pub(super) fn is_busy(&self) -> bool {
        self.flushing || self.compacting
    }
}
