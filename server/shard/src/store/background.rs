//! The background jobs that work on a tree's tables: compaction, scrubbing, cache warm-up and measuring keyspaces.
//!
//! The jobs serve Raft and eventual shards alike, and never step a replica. If a job finds corruption, the event loop
//! passes that on to the replica.

mod compact;
mod manual_compaction;
mod purge;
mod recheck;
mod reclaim;
mod rewrite;
mod scrub;
mod sizes;
mod warm;

pub(super) use self::sizes::{Measured, ReplicaSizes};

use self::manual_compaction::ManualCompaction;
use self::purge::DroppedKeyspaces;
use self::reclaim::WalActivity;
use self::scrub::Scrub;
use self::sizes::SizeSchedule;
use crate::host::HostExt;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::BackgroundHandler;

/// The store-wide state of background work.
#[derive(Default)]
pub(super) struct Background {
    scrub: Scrub,
    manual: ManualCompaction,
    wal_activity: WalActivity,
    pub(super) dropped: DroppedKeyspaces,
    pub(super) sizes: SizeSchedule,
    /// Whether a task is warming the cache.
    is_warming: bool,
    /// The bytes of inherited tables that may be rewritten before the next deep compaction.
    rewrite_turn_bytes: u64,
}

impl Background {
    /// Returns whether a compaction that an operator requested is running.
    pub(super) fn is_compacting_manually(&self) -> bool {
        self.manual.is_running()
    }
}

impl BackgroundHandler<'_> {
    /// Spawns `job` under the CPU throttle.
    fn spawn_job(&self, job: impl Future<Output = TaskResult> + 'static) {
        self.env.host.spawn(self.throttle.cpu.throttled(self.env, job));
    }
}
