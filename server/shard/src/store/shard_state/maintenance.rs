//! The progress of the flushes and compactions of one tree.

use crate::store::shard_state::{ShardState, TreeState};
use ringkv_storage::compaction::activity::{Activity, Load, Progress};
use ringkv_storage::tree::{CompactionKind, FullCompaction};
use ringkv_wire::ids::Now;

/// The flush and compaction state of one shard.
#[derive(Default)]
pub(crate) struct Maintenance {
    /// A task is hashing a range of the tree.
    pub(crate) is_hashing: bool,
    /// A flush is running or is waiting for a WAL sync.
    pub(crate) flushing: bool,
    /// The attempts to read the tree again, while it counts as corrupt.
    pub(crate) recheck: Option<Recheck>,
    /// Earliest time to retry after a failed flush, boot ns.
    pub(crate) flush_from_ns: u64,
    /// The times of the last write and the last flush, on the boot clock.
    pub(crate) activity: Activity,
    /// The shard's part of a compaction that an operator requested, until it is finished.
    pub(crate) manual: Option<ManualStep>,
    /// The slot of the running compaction, if there is one.
    pub(crate) compacting: Option<CompactionKind>,
    /// A full compaction is in progress. It consists of several steps, each a separate task.
    pub(crate) compacting_fully: bool,
    /// Earliest time to retry after a failed compaction, boot ns.
    pub(crate) compact_from_ns: u64,
    /// The round in which the last purge of dropped keyspaces started, or 0 if that purge failed.
    pub(crate) purged_round: u64,
    pub(crate) removals: Removals,
}

/// The work that the removed values of an eventual tree or of a change log call for.
#[derive(Default)]
pub(crate) struct Removals {
    /// The largest size of the objects since the last flush began.
    pub(crate) peak_bytes: u64,
    pub(crate) wants_flush: bool,
    /// The tree looks for dead data even under a heavy load.
    pub(crate) wants_compaction: bool,
}

/// The schedule on which a corrupt tree is read again, boot ns.
#[derive(Clone, Copy)]
pub(crate) struct Recheck {
    pub(crate) since_ns: u64,
    /// `u64::MAX` while a task is reading.
    pub(crate) next_ns: u64,
    /// Whether the last task began with a corrupt table.
    pub(crate) had_corrupt_table: bool,
}

impl Maintenance {
    /// Creates the state of a shard that was opened at `now`.
    pub(crate) fn new(now: Now) -> Maintenance {
        Maintenance { activity: Activity::new(now.boot_ns / 1_000_000), ..Maintenance::default() }
    }

    pub(crate) fn is_compacting(&self) -> bool {
        self.compacting.is_some()
    }

    /// Returns whether a flush or a compaction is in flight.
    pub(crate) fn is_busy(&self) -> bool {
        self.flushing || self.is_compacting()
    }
}

/// The next step for one replica.
#[derive(Clone, Copy)]
pub(crate) enum ManualStep {
    /// Wait until log time has reached `time_ms`, or until the boot time `until_ns`. Values expire only by log time.
    AdvanceTime {
        time_ms: u64,
        until_ns: u64,
    },
    /// Flush the log up to `index`. From the boot time `until_ns` on, the applied part of that log is enough.
    Flush {
        index: u64,
        until_ns: u64,
    },
    Compact(FullCompaction),
}

impl ManualStep {
    /// Whether a replica that has applied its log up to `applied` should be flushed now.
    pub(crate) fn wants_flush(self, applied: u64) -> bool {
        matches!(self, ManualStep::Flush { index, .. } if index <= applied)
    }
}

impl TreeState {
    /// Records the progress of a tree's writes and flushes, and tells the tree its load.
    pub(crate) fn observe_activity(&mut self, now: Now) {
        let ShardState { tree, replica, maintenance, .. } = self;
        let tree_bytes = tree.levels().table_bytes() + tree.memtables().bytes() as u64;
        let progress = Progress { written: replica.applied(), flushed: tree.levels().flushed_index(), tree_bytes };
        maintenance.activity.observe(now.boot_ns / 1_000_000, progress);
        tree.levels().set_load(match maintenance.activity.load() {
            Load::Heavy if maintenance.removals.wants_compaction => Load::Light,
            load => load,
        });
    }
}
