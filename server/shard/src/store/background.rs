//! Background jobs (flush, compaction and scrubbing), and the throttle that balances them against client requests.
//!
//! The jobs share a core with the event loop. The throttle has three inputs: compaction pressure, memtable fill, and
//! the flush lag behind the WAL. It has two outputs:
//!
//! - `write_throttle` delays write replies, so that clients write no faster than the jobs can process the data.
//! - `cpu_throttle` limits each job's CPU share, so that requests stay fast while there is little background debt.
//!
//! The policy is in [`ringkv_storage::throttle`], and this module enforces it. See `docs/design/flow-control.md`.

mod compact;
mod cpu_throttle;
mod flush;
mod flush_schedule;
mod manual_compaction;
mod purge;
mod reclaim;
mod scrub;
mod write_throttle;

use self::cpu_throttle::CpuThrottle;
use self::manual_compaction::{ManualCompaction, ManualStep};
use self::purge::DroppedKeyspaces;
use self::reclaim::WalActivity;
use self::scrub::Scrub;
use self::write_throttle::WriteThrottle;
use crate::host::Host;
use crate::store::Store;
use ringkv_storage::compaction::activity::Activity;
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_storage::tree::CompactionKind;
use ringkv_wire::ids::Now;

/// Time for which the disk counts as full after a table did not fit, ns. Flushes and transfers are retried sooner.
const NO_SPACE_NS: u64 = 12_000_000_000;

/// The store-wide state of background work and of the throttle.
#[derive(Default)]
pub(super) struct Background {
    scrub: Scrub,
    manual: ManualCompaction,
    wal_activity: WalActivity,
    pub(super) dropped: DroppedKeyspaces,
    /// The end of the WAL when the last flush of any shard started, bytes.
    flush_position: u64,
    /// The time until which the disk counts as full, because a table could not be written, boot ns.
    no_space_until_ns: u64,
    write_throttle: WriteThrottle,
    cpu_throttle: CpuThrottle,
}

impl Background {
    /// Returns the time at which the next delayed reply or sleeping job is due, boot ns.
    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.write_throttle.next_deadline_ns().min(self.cpu_throttle.next_deadline_ns())
    }

    /// Returns whether a compaction that an operator requested is running.
    pub(super) fn is_compacting_manually(&self) -> bool {
        self.manual.is_running()
    }

    pub(super) fn has_delayed_replies(&self) -> bool {
        self.write_throttle.next_deadline_ns() != u64::MAX
    }

    /// Records that a table could not be written.
    pub(super) fn on_write_error(&mut self, now: Now, error: &StorageError) {
        if matches!(error, StorageError::Disk(DiskError::NoSpace { .. })) {
            self.no_space_until_ns = now.boot_ns + NO_SPACE_NS;
        }
    }

    /// Records that the store wrote to the WAL, so that the CPU throttle does not consider it idle.
    pub(super) fn on_wal_append(&mut self, now: Now) {
        self.cpu_throttle.mark_active(now);
    }
}

impl<H: Host> Store<H> {
    /// Returns whether the disk is full. The WAL is preallocated, so tables often run out of space first.
    pub(super) fn lacks_space(&self) -> bool {
        self.wal.is_disk_full() || self.timing.iteration_start().boot_ns < self.background.no_space_until_ns
    }
}

/// The flush and compaction state of one shard.
#[derive(Default)]
pub(super) struct Maintenance {
    /// A flush is running or is waiting for a WAL sync.
    flushing: bool,
    /// Earliest time to retry after a failed flush, boot ns.
    flush_from_ns: u64,
    /// The times of the last write and the last flush, on the boot clock.
    activity: Activity,
    /// The shard's part of a compaction that an operator requested, until it is finished.
    manual: Option<ManualStep>,
    /// The slot of the running compaction, if there is one.
    compacting: Option<CompactionKind>,
    /// A full compaction is in progress. It consists of several steps, each a separate task.
    compacting_fully: bool,
    /// Earliest time to retry after a failed compaction, boot ns.
    compact_from_ns: u64,
    /// The round in which the last purge of dropped keyspaces started, or 0 if that purge failed.
    purged_round: u64,
}

impl Maintenance {
    /// Creates the state of a shard that was opened at `now`.
    pub(super) fn new(now: Now) -> Maintenance {
        Maintenance { activity: Activity::new(now.boot_ns / 1_000_000), ..Maintenance::default() }
    }

    pub(super) fn is_compacting(&self) -> bool {
        self.compacting.is_some()
    }

    /// Returns whether a flush or a compaction is in flight.
    pub(super) fn is_busy(&self) -> bool {
        self.flushing || self.is_compacting()
    }
}
