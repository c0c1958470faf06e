//! Gives a split the first claim on the last disk space.
//!
//! A splitting shard serves nothing until its parent is flushed and its children are linked. The ballast is large
//! enough for that, provided that other flushes, compactions and the WAL do not take its space first. Those may be the
//! only way to free more, so they do not wait long for a split that makes no progress.

use crate::store::env::Env;
use crate::store::env::mailbox::TaskResult;
use crate::store::wal::{WalState, ballast_paths};
use ringkv_storage::disk::{Disk, remove_if_exists};
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_wire::ids::Now;

/// The time for which other flushes and compactions wait for the next step of a split, ns.
const PRIORITY_NS: u64 = 15_000_000_000;
/// The time for which the WAL prepares no segment after a split has deleted a ballast file, ns.
const WAL_PAUSE_NS: u64 = 3_000_000_000;
/// The delay before a failed step is repeated during that pause, and at other times, ns.
const QUICK_RETRY_NS: u64 = 100_000_000;
const RETRY_NS: u64 = 1_000_000_000;

/// The claim of the store's splits. Times are in boot ns.
#[derive(Default)]
pub(super) struct SplitClaim {
    steps_left: usize,
    pub(super) until_ns: u64,
    pub(super) wal_paused_until_ns: u64,
}

impl WalState {
    /// Records how many seals, flushes and links remain until the children on this store have their tables.
    pub(crate) fn set_split_steps(&mut self, now: Now, steps_left: usize) {
        let claim = &mut self.space.split;
        if steps_left == 0 {
            *claim = SplitClaim::default();
        } else if steps_left != claim.steps_left {
            claim.steps_left = steps_left;
            claim.until_ns = now.boot_ns + PRIORITY_NS;
        }
    }

    /// Returns whether only the parent of a split may write tables.
    pub(crate) fn is_space_claimed(&self, env: &Env) -> bool {
        env.timing.iteration_start().boot_ns < self.space.split.until_ns && self.lacks_space(env)
    }

    /// Handles a failed step of a split, which writes about `needed_bytes`. Returns the time of its next attempt.
    pub(crate) fn on_split_error(&mut self, env: &Env, now: Now, error: &StorageError, needed_bytes: u64) -> u64 {
        if matches!(error, StorageError::Disk(DiskError::NoSpace { .. })) {
            self.delete_ballast_for_split(env, now, needed_bytes);
        }
        now.boot_ns + if now.boot_ns < self.space.split.wal_paused_until_ns { QUICK_RETRY_NS } else { RETRY_NS }
    }

    fn delete_ballast_for_split(&mut self, env: &Env, now: Now, needed_bytes: u64) {
        let space = &mut self.space;
        if space.change_ballast_ns == u64::MAX {
            return;
        }
        let disk = env.host.disk();
        let [first, last] = ballast_paths(&env.config);
        // The step may have begun before the first file was gone. A drop needs the last one if it cannot help here.
        let missing_bytes = needed_bytes.saturating_sub(disk.free_bytes().unwrap_or(0));
        let needs_last = now.boot_ns >= space.change_ballast_ns && missing_bytes <= env.config.limits.segment_bytes / 8;
        let path = match space.ballast_bytes {
            Some(0) if needs_last => last,
            Some(0) => return,
            _ => first,
        };
        space.change_ballast_ns = u64::MAX;
        if space.split.wal_paused_until_ns == 0 {
            space.split.wal_paused_until_ns = now.boot_ns + WAL_PAUSE_NS;
        }
        env.spawn(async move {
            let is_gone = remove_if_exists(&disk, &path).await.is_ok();
            TaskResult::BallastChanged { bytes: is_gone.then_some(0) }
        });
    }
}
