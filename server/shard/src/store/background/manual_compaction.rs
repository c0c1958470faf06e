//! The compaction that an operator requests with `kvctl compact`.
//!
//! The store advances each replica's log time, flushes it, compacts it fully, and then shrinks the WAL. Regular
//! compactions keep their priority. The state is not durable: after a restart, the operator's next poll starts the work
//! again.

use crate::store::handlers::BackgroundHandler;
use crate::store::handlers::event::Event;
use crate::store::shard_state::{ManualStep, ReplicaKey, ShardState};
use ringkv_core::commit_time::Timeout;
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_storage::tree::FullCompaction;
use ringkv_wire::ids::Now;
use ringkv_wire::msg::admin::{AdminReply, CompactionReport};
use ringkv_wire::ring::topology;
use std::collections::VecDeque;

/// Number of request IDs that a store remembers.
const REQUESTS_MAX: usize = 64;
/// Longest wait for a replica to apply its log, and for the WAL to shrink, ns. Both may need a quorum.
const WAIT_NS: u64 = 5_000_000_000;
/// The further time for which a flush is retried if it finds no space, ns.
const SPACE_WAIT_NS: u64 = 15_000_000_000;
/// Longest wait for the entry that advances log time. A follower gets it only if its leader is compacting too.
const TIME_WAIT: Timeout = Timeout { min_ms: 1_000, commits: 4 };
/// Log time counts as current if it is at most this far behind the request, ms. The leader's request may be earlier.
const TIME_SLACK_MS: u64 = 100;

/// The store-wide state. Concurrent requests share it, and a new request starts the work again for all replicas.
#[derive(Default)]
pub(super) struct ManualCompaction {
    /// The recent request IDs, each with the store's size at its arrival in bytes.
    requests: VecDeque<(u64, u64)>,
    phase: Phase,
    replicas: usize,
    skipped: Vec<String>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Done,
    Trees,
    /// The WAL shrinks, at most until this boot time in ns.
    Wal {
        until_ns: u64,
    },
}

impl ManualCompaction {
    pub(super) fn is_running(&self) -> bool {
        self.phase != Phase::Done
    }
}

impl BackgroundHandler<'_> {
    /// Starts the work unless the request `id` is known, and returns the progress.
    pub(crate) fn on_compact_request(&mut self, id: u64) -> AdminReply {
        if let Some(error) = &self.env.failed {
            return AdminReply::Refused(format!("the store has failed ({error}); restart its node"));
        }
        let bytes = self.shards.table_bytes() + self.wal.storage.stats().bytes;
        let known = self.background.manual.requests.iter().find(|request| request.0 == id).map(|request| request.1);
        if known.is_none() {
            self.start_manual_compaction(id, bytes);
        }
        let manual = &self.background.manual;
        AdminReply::Compaction(CompactionReport {
            done: !manual.is_running(),
            replicas: manual.replicas,
            replicas_left: self.shards.trees().filter(|state| state.maintenance.manual.is_some()).count(),
            bytes_before: known.unwrap_or(bytes),
            bytes,
            skipped: manual.skipped.clone(),
        })
    }

    fn start_manual_compaction(&mut self, id: u64, bytes: u64) {
        let replicas = self.shards.trees().count();
        let manual = &mut self.background.manual;
        manual.requests.truncate(REQUESTS_MAX - 1);
        manual.requests.push_front((id, bytes));
        manual.phase = Phase::Trees;
        manual.replicas = replicas;
        manual.skipped = Vec::new();
        let now = self.env.timing.iteration_start();
        let time_ms = now.wall_ms.saturating_sub(TIME_SLACK_MS);
        let until_ns = now.boot_ns + TIME_WAIT.ns(self.env.commit_time);
        self.events.push(Event::CompactionRequested);
        for ShardState { maintenance, .. } in self.shards.trees_mut() {
            maintenance.manual = Some(ManualStep::AdvanceTime { time_ms, until_ns });
            maintenance.compact_from_ns = 0;
        }
        self.wal.request_maintenance();
    }

    /// Moves flushed replicas on to their compaction, skips those that cannot be compacted, and ends the work.
    pub(crate) fn advance_manual_compaction(&mut self, now: Now) {
        match self.background.manual.phase {
            Phase::Done => return,
            Phase::Trees => {
                self.awaiting_manual_compaction().into_iter().for_each(|key| self.advance_manual_step(now, key));
                if self.shards.trees().all(|state| state.maintenance.manual.is_none()) {
                    self.background.manual.phase = Phase::Wal { until_ns: now.boot_ns + WAIT_NS };
                    self.background.wal_activity.assume_idle();
                }
            }
            Phase::Wal { until_ns } => {
                let wal = &self.wal.storage;
                let is_pinned = !wal.unflushed_beyond(self.env.config.limits.wal_retention_bytes).is_empty();
                let is_settled = !wal.needs_maintenance() && !is_pinned && !self.env.engine.has_obsolete_files();
                if is_settled || now.boot_ns >= until_ns {
                    self.background.manual.phase = Phase::Done;
                }
            }
        }
        self.wal.request_maintenance();
    }

    fn awaiting_manual_compaction(&self) -> Vec<ReplicaKey> {
        self.shards.trees().filter(|state| state.maintenance.manual.is_some()).map(ShardState::key).collect()
    }

    fn advance_manual_step(&mut self, now: Now, key: ReplicaKey) {
        if self.env.map.shard(key.shard).is_some_and(|shard| shard.state == topology::ShardState::Settled) {
            self.snapshots.forget_ended(key);
        }
        if let Some(obstacle) = self.compaction_obstacle(now, key) {
            return self.skip_manual_compaction(key, obstacle);
        }
        let Some(ShardState { tree, replica, maintenance, .. }) = self.shards.tree_mut(key) else { return };
        let Some(step) = maintenance.manual else { return };
        if let ManualStep::AdvanceTime { time_ms, until_ns } = step
            && (replica.applied_log_time_ms() >= time_ms || now.boot_ns >= until_ns)
        {
            // A follower may hold acknowledged deletes that it has not applied yet.
            let index = replica.applied() + replica.unapplied_entries();
            maintenance.manual = Some(ManualStep::Flush { index, until_ns: now.boot_ns + WAIT_NS });
        }
        if let ManualStep::Flush { index, until_ns } = step {
            let index = if now.boot_ns >= until_ns { index.min(replica.applied()) } else { index };
            maintenance.manual = Some(match tree.levels().flushed_index() >= index {
                true => ManualStep::Compact(FullCompaction::new(tree)),
                false => ManualStep::Flush { index, until_ns },
            });
        }
    }

    fn compaction_obstacle(&self, now: Now, key: ReplicaKey) -> Option<&'static str> {
        let state @ ShardState { tree, .. } = self.shards.tree(key.shard)?;
        if tree.levels().corruption().is_some() {
            Some("a table is corrupt; see `kvctl status`")
        } else if tree.levels().has_exempt_tables() || !self.may_compact(now, state) {
            Some("the replica is being copied or rebuilt; try again after `kvctl moves --wait`")
        } else {
            None
        }
    }

    /// Picks a tree for the next step of its full compaction, and finishes the trees that need none. No compaction may
    /// be running.
    pub(super) fn pick_manual_compaction(&mut self, now: Now) -> Option<ReplicaKey> {
        self.awaiting_manual_compaction().into_iter().find(|&key| {
            self.advance_manual_step(now, key);
            if self.is_trimmed_instead(key) {
                return false;
            }
            let Some(ShardState { tree, maintenance, .. }) = self.shards.tree_mut(key) else { return false };
            let Some(ManualStep::Compact(steps)) = &mut maintenance.manual else { return false };
            let continues = steps.should_continue(tree);
            maintenance.manual = maintenance.manual.filter(|_| continues);
            continues
        })
    }

    /// Returns whether the next step of the replica's full compaction does not fit on the disk. The replica is then
    /// finished once no trim is left.
    fn is_trimmed_instead(&mut self, key: ReplicaKey) -> bool {
        let Some(state) = self.shards.tree(key.shard) else { return false };
        let is_compacting = matches!(state.maintenance.manual, Some(ManualStep::Compact(_)));
        if !is_compacting || state.tree.compactor().full_step_bytes() <= self.wal.compaction_bytes() {
            return false;
        }
        if state.tree.trimmer().can_trim(&self.trim_budget(state)) {
            return true;
        }
        if let Some(bytes) = state.tree.trimmer().trim_needed_bytes() {
            let mib = bytes.div_ceil(1 << 20);
            let cause = format!("rewriting a table needs {mib} MiB of free disk space; free that, or delete more keys");
            self.skip_manual_compaction(key, &cause);
        } else if let Some(state) = self.shards.tree_mut(key) {
            state.maintenance.manual = None;
        }
        true
    }

    /// Gives up the requested compaction of a replica whose flush has failed, unless the next flush may succeed.
    pub(crate) fn on_manual_flush_failed(&mut self, now: Now, key: ReplicaKey, error: &StorageError) {
        let has_time = match self.shards.tree(key.shard).and_then(|state| state.maintenance.manual) {
            Some(ManualStep::Flush { until_ns, .. }) => now.boot_ns < until_ns + SPACE_WAIT_NS,
            _ => true,
        };
        // A lack of space makes the store delete its ballast, and the compactions of other replicas free more.
        if !(has_time && matches!(error, StorageError::Disk(DiskError::NoSpace { .. }))) {
            self.skip_manual_compaction(key, &format!("the flush failed: {error}"));
        }
    }

    /// Gives up the requested compaction of a replica, if it has one, and records the `cause` for the operator.
    pub(crate) fn skip_manual_compaction(&mut self, key: ReplicaKey, cause: &str) {
        if self.shards.tree_mut(key).is_some_and(|state| state.maintenance.manual.take().is_some()) {
            self.background.manual.skipped.push(format!("shard {}: {cause}", key.shard));
        }
    }
}
