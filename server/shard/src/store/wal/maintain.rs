//! WAL maintenance: prepares the next segment and recycles old ones, in periodic rounds.
//!
//! After some rounds, the event loop *surveys* all replicas for the work that depends on the state of the WAL: flushes
//! that release old segments, compactions, and Raft log compaction.

use crate::store::env::Env;
use crate::store::env::mailbox::TaskResult;
use crate::store::wal::WalState;
use ringkv_storage::error::StorageError;
use ringkv_storage::throttle::scheduler::Activity;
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

impl WalState {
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

    /// Ends a round. The next follows after `pause_ns` if there is `more` to do, otherwise after the idle interval.
    fn end_round(&mut self, now: Now, pause_ns: u64, more: bool) {
        // A large batch may need many more segments, and asks for a round only when it has ended.
        let more = more || self.unsynced_bytes() > 0;
        self.last_survey = (now.boot_ns, self.storage.position());
        self.maintain_from_ns = now.boot_ns + pause_ns;
        self.next_maintain_ns = now.boot_ns + if more { pause_ns } else { WAL_MAINTENANCE_IDLE_NS };
    }

    /// Starts a round if one is due. A task is spawned only if the WAL has segments to prepare or recycle. Returns
    /// whether the caller must survey the replicas now. With `wants_survey`, every round ends with a survey.
    pub(crate) fn maintain(&mut self, env: &Env, now: Now, wants_survey: bool) -> bool {
        if self.maintaining || now.boot_ns < self.next_maintain_ns {
            return false;
        }
        if self.storage.needs_maintenance() && now.boot_ns >= self.space.split.wal_paused_until_ns {
            self.maintaining = true;
            self.next_maintain_ns = u64::MAX;
            let maintenance = self.storage.maintain();
            env.spawn(async move {
                Activity::WalMaintenance.enter();
                TaskResult::WalMaintained { result: maintenance.await }
            });
            return false;
        }
        let (surveyed_ns, position) = self.last_survey;
        let growth_bytes = self.storage.position().saturating_sub(position);
        let is_slow = growth_bytes < env.config.limits.segment_bytes / SURVEY_GROWTH_DIVISOR;
        if is_slow && now.boot_ns < surveyed_ns + SURVEY_NS && !wants_survey {
            self.maintain_from_ns = now.boot_ns + WAL_MAINTENANCE_NS;
            self.next_maintain_ns = surveyed_ns + SURVEY_NS;
            return false;
        }
        self.end_round(now, WAL_MAINTENANCE_NS, false);
        true
    }

    /// Handles the result of the task. The caller then surveys the replicas.
    ///
    /// # Errors
    /// A write of the WAL's own records has poisoned it. The store must fail now, or an idle store would appear healthy
    /// until its next append.
    pub(crate) fn on_maintained(
        &mut self,
        env: &Env,
        now: Now,
        result: Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        assert!(self.maintaining, "WAL maintenance finished without being started");
        self.maintaining = false;
        let pause_ns = match result {
            Ok(()) => WAL_MAINTENANCE_NS,
            Err(error @ StorageError::Poisoned { .. }) => return Err(error),
            Err(error) => {
                tracing::warn!(
                    "store {} cannot prepare its next WAL segment, and will try again: {error}; if this lasts, check \
                     the disk",
                    env.config.id
                );
                WAL_MAINTENANCE_RETRY_NS
            }
        };
        self.end_round(now, pause_ns, self.storage.needs_maintenance());
        Ok(())
    }
}
