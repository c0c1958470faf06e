//! WAL maintenance: prepares the next segment and recycles old ones, in periodic rounds.
//!
//! Some rounds also *survey* all replicas for the work that depends on the state of the WAL: flushes that release old
//! segments, compactions, and Raft log compaction.

use crate::host::Host;
use crate::store::wal::WalState;
use crate::store::{Store, TaskResult};
use ringkv_storage::disk::Disk;
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::Now;

/// Interval between rounds while the WAL is active, ns.
const WAL_MAINTENANCE_NS: u64 = 10_000_000;
/// Interval between rounds while the WAL is idle, ns.
const WAL_MAINTENANCE_IDLE_NS: u64 = 500_000_000;
/// Pause after a maintenance round that failed, ns.
const WAL_MAINTENANCE_RETRY_NS: u64 = 20 * WAL_MAINTENANCE_NS;
/// Interval between surveys while the WAL grows slowly, ns.
const SURVEY_NS: u64 = 100_000_000;
/// A survey is due earlier once the WAL has grown by this fraction of a segment, because flushes follow its growth.
const SURVEY_GROWTH_DIVISOR: u64 = 32;

impl<D: Disk> WalState<D> {
    /// Returns the time of the next maintenance round, boot ns.
    pub(crate) fn next_maintenance_ns(&self) -> u64 {
        self.next_maintain_ns
    }

    /// Advances the next round to its earliest time. Call this when the WAL has grown or a flush has released entries.
    pub(crate) fn request_maintenance(&mut self) {
        if !self.maintaining {
            self.next_maintain_ns = self.next_maintain_ns.min(self.maintain_from_ns);
        }
    }

    /// Schedules the next round: after `pause_ns` if there is `more` to do, otherwise after the idle interval.
    fn schedule_maintenance(&mut self, now: Now, pause_ns: u64, more: bool) {
        self.maintain_from_ns = now.boot_ns + pause_ns;
        self.next_maintain_ns = now.boot_ns + if more { pause_ns } else { WAL_MAINTENANCE_IDLE_NS };
    }
}

impl<H: Host> Store<H> {
    /// Starts a round if one is due. A task is spawned only if the WAL has segments to prepare or recycle.
    pub(crate) fn maintain_wal(&mut self, now: Now) {
        if self.wal.maintaining || now.boot_ns < self.wal.next_maintain_ns {
            return;
        }
        if !self.wal.storage.needs_maintenance() {
            let (surveyed_ns, position) = self.wal.last_survey;
            let growth_bytes = self.wal.storage.position().saturating_sub(position);
            let is_slow = growth_bytes < self.config.limits.segment_bytes / SURVEY_GROWTH_DIVISOR;
            if is_slow && now.boot_ns < surveyed_ns + SURVEY_NS && !self.background.is_compacting_manually() {
                self.wal.maintain_from_ns = now.boot_ns + WAL_MAINTENANCE_NS;
                self.wal.next_maintain_ns = surveyed_ns + SURVEY_NS;
                return;
            }
            return self.after_wal_maintenance(now, WAL_MAINTENANCE_NS, false);
        }
        (self.wal.maintaining, self.wal.next_maintain_ns) = (true, u64::MAX);
        let maintenance = self.wal.storage.maintain();
        let mailbox = self.mailbox.clone();
        self.host.spawn(async move {
            let result = maintenance.await;
            mailbox.post(TaskResult::WalMaintained { result });
        });
    }

    pub(crate) fn on_wal_maintained(&mut self, now: Now, result: Result<(), StorageError>) {
        assert!(self.wal.maintaining, "WAL maintenance finished without being started");
        self.wal.maintaining = false;
        // A write of the WAL's own records can poison it. Fail now, or an idle store would appear healthy until its
        // next append.
        if let Err(error @ StorageError::Poisoned { .. }) = result {
            return self.fail(now, error);
        }
        if let Err(error) = &result {
            tracing::warn!(
                "store {} cannot prepare its next WAL segment, and will try again: {error}; if this lasts, check the \
                 disk",
                self.config.id
            );
        }
        let pause_ns = if result.is_ok() { WAL_MAINTENANCE_NS } else { WAL_MAINTENANCE_RETRY_NS };
        self.after_wal_maintenance(now, pause_ns, self.wal.storage.needs_maintenance());
    }

    /// Ends a round: schedules the next one, and starts the work that depends on the state of the WAL.
    fn after_wal_maintenance(&mut self, now: Now, pause_ns: u64, more: bool) {
        self.wal.schedule_maintenance(now, pause_ns, more);
        self.wal.last_survey = (now.boot_ns, self.wal.storage.position());
        self.counters.replicas_surveyed += (self.shards.len() + self.eventual.states.len()) as u64;
        self.wal.update_disk_full(&mut self.counters);
        self.retain_wal_for_followers();
        self.update_wal_idleness(now);
        self.advance_manual_compaction(now);
        self.flush_for_wal(now);
        self.flush_for_dead_data(now);
        self.start_compaction(now);
        self.compact_raft_logs(now);
    }
}
