//! Starts the maintenance that no write triggers: flushes for idle databases and for scans, the removal of expired
//! values, and the shrinking of the journal. The policy is in [`ringkv_storage::compaction`].

use crate::background::{release_segments, unix_time_ms};
use crate::state::Core;
use ringkv_storage::compaction::activity::{Activity, Load, Progress};
use ringkv_storage::compaction::picker::dead_data::is_flush_due_for_scans;
use ringkv_storage::disk::Disk;
use ringkv_storage::tree::Tree;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Interval at which the tree learns the time and the load.
const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// Tracks the activity of the database for the scheduler.
pub(super) struct Reclaimer {
    activity: Activity,
    opened_at: Instant,
    next_tick_at: Instant,
    /// The flushed sequence number at which the journal last shrank.
    shrunk_at_seq: Option<u64>,
}

impl Reclaimer {
    /// Creates the state of a database that is opened at `now`.
    pub fn new(now: Instant) -> Reclaimer {
        Reclaimer { activity: Activity::new(0), opened_at: now, next_tick_at: now, shrunk_at_seq: None }
    }

    /// Returns the write load as of the last tick.
    pub fn load(&self) -> Load {
        self.activity.load()
    }

    /// Queues a flush if one is due, and passes the load to `tree`. Passes the time too if `advances_time` is set.
    pub fn tick<D: Disk>(&mut self, core: &Core, tree: &Tree<D>, advances_time: bool, now: Instant) {
        let (memtable_bytes, skip_cost) = {
            let active = &core.super_version.load().active;
            (active.bytes(), active.skip_cost.load(Ordering::Relaxed))
        };
        let is_tick = now >= self.next_tick_at;
        if is_tick {
            self.next_tick_at = now + TICK_INTERVAL;
            let progress = Progress {
                written: core.visible_seq.load(Ordering::Acquire),
                flushed: tree.levels().flushed_index(),
                tree_bytes: tree.levels().table_bytes() + memtable_bytes as u64,
            };
            self.activity.observe(now.duration_since(self.opened_at).as_millis() as u64, progress);
            tree.levels().set_load(self.load());
            let is_flushed = self.load() == Load::Idle && progress.written == progress.flushed;
            if is_flushed && self.shrunk_at_seq != Some(progress.flushed) && shrink_journal(core, progress.flushed) {
                self.shrunk_at_seq = Some(progress.flushed);
            }
            if advances_time {
                tree.compactor().set_expiry_time(unix_time_ms());
            }
        }
        if (is_tick && self.activity.is_flush_due()) || is_flush_due_for_scans(skip_cost, memtable_bytes) {
            try_flush(core);
        }
    }
}

/// Gives the journal the size of a new one. All writes up to `flushed_seq` must be in tables.
///
/// Returns `false` if the writer is in use, so that the caller should try again.
fn shrink_journal(core: &Core, flushed_seq: u64) -> bool {
    if !core.journal.can_shrink() {
        return true;
    }
    let remove_unused = || {
        release_segments(&core.journal, flushed_seq);
        core.journal.discard_unused();
    };
    // The writer must not take one of the large segments that are ready.
    remove_unused();
    let Some(started) = core.try_writer().map(|mut writer| writer.journal.start_segment()) else { return false };
    if let Err(error) = started {
        tracing::debug!(%error, "cannot start a journal segment; the idle database keeps its current one");
    }
    remove_unused();
    true
}

/// Queues the active memtable for flushing, unless that would block. The scheduler must never wait for the writer lock
/// or for memtable memory, because a writer may hold the lock while it waits for the scheduler.
fn try_flush(core: &Core) {
    let is_flushing = || !core.super_version.load().frozen.is_empty();
    if !is_flushing()
        && let Some(mut writer) = core.try_writer()
        && !is_flushing()
        && writer.memtable_writer.memtable().entries() > 0
        && let Err(error) = core.rotate_memtable(&mut writer, 0, 0)
    {
        tracing::debug!(%error, "cannot start a flush; will retry");
    }
}
