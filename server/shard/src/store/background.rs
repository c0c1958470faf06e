//! What runs beside the loop: flush, merge, care of the log, balance of leadership.

pub(super) mod cpu_throttle;
pub(super) mod flush_schedule;
pub(super) mod scrub;
pub(super) mod write_throttle;

use super::background::flush_schedule::FlushSchedule;
use super::{Store, TaskResult, WAL_MAINTENANCE_IDLE_NS, WAL_MAINTENANCE_NS};
use crate::host::Host;
use crate::store::consensus::replica::{Replica, session_records};
use bytes::Bytes;
use ringkv_core::raft::{Input, Role};
use ringkv_storage::error::StorageError;
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::{Now, ShardId};
use std::cmp::Reverse;

/// Flushes of one store that may run at once.
const FLUSHES_MAX: usize = 2;
/// A leadership is not handed on again before this, ns.
const TRANSFER_COOLDOWN_NS: u64 = 10_000_000_000;
/// One that comes back so soon was not taken, ns: it is offered half as often then.
const TRANSFER_FAILED_WINDOW_NS: u64 = 5_000_000_000;
/// A failed flush is tried again after this, ns.
const FLUSH_RETRY_NS: u64 = 1_000_000_000;
/// A failed merge is tried again after this, ns.
const COMPACTION_RETRY_NS: u64 = 60_000_000_000;
/// A tree that was not flushed for so long is merged wholly, ns: space that nobody needs.
const FULL_COMPACTION_IDLE_NS: u64 = 30_000_000_000;
/// Ticks of one shard are at least this far apart, ns.
const TIME_ADVANCE_INTERVAL_NS: u64 = 100_000_000;

impl<H: Host> Store<H> {
    pub(super) fn maintain_wal(&mut self, now: Now) {
        if self.maintaining_wal || now.boot_ns < self.next_maintain_ns {
            return;
        }
        if !self.wal.needs_maintenance() {
            return self.after_wal_maintenance(now, WAL_MAINTENANCE_NS, false);
        }
        (self.maintaining_wal, self.next_maintain_ns) = (true, u64::MAX);
        let maintenance = self.wal.maintain();
        let mailbox = self.mailbox.clone();
        self.host.spawn(async move {
            let result = maintenance.await;
            mailbox.post(TaskResult::WalMaintained { result });
        });
    }

    pub(super) fn on_wal_maintained(&mut self, now: Now, result: Result<(), StorageError>) {
        self.maintaining_wal = false;
        // By a record of the log's own: a quiet store would seem sound until its next commit.
        if let Err(error @ StorageError::Poisoned { .. }) = result {
            return self.fail(now, error);
        }
        if let Err(error) = &result {
            tracing::warn!(store = %self.config.id, %error, "the log's next segment cannot be prepared");
        }
        let pause_ns = if result.is_ok() { WAL_MAINTENANCE_NS } else { 20 * WAL_MAINTENANCE_NS };
        self.after_wal_maintenance(now, pause_ns, self.wal.needs_maintenance());
    }

    /// The log grew, or holds less that is needed: it may want care.
    pub(super) fn on_wal_changed(&mut self) {
        if !self.maintaining_wal {
            self.next_maintain_ns = self.next_maintain_ns.min(self.maintain_from_ns);
        }
    }

    /// What follows from the log's state after it was looked after; again not before `pause_ns`, and then if it wants `more`.
    fn after_wal_maintenance(&mut self, now: Now, pause_ns: u64, more: bool) {
        self.maintain_from_ns = now.boot_ns + pause_ns;
        let wait = if more { pause_ns } else { WAL_MAINTENANCE_IDLE_NS };
        self.next_maintain_ns = now.boot_ns + wait;
        self.update_disk_full();
        self.retain_wal_for_followers(now);
        self.flush_for_wal(now);
        self.start_compaction(now);
        for slot in 0..self.replicas.len() {
            let first = self.wal.first_index(self.replicas[slot].shard);
            let (compacted, _) = self.replicas[slot].raft.compacted();
            if first > compacted + 1 {
                self.step(slot, now, Input::LogCompacted { index: first - 1 });
            }
        }
    }

    /// Asked anew in each turn: what is taken in after the news would have to fit into what is left.
    pub(super) fn update_disk_full(&mut self) {
        let full = self.wal.is_full();
        self.counters.disk_full += u64::from(full && !self.disk_full);
        self.counters.disk_full_cleared += u64::from(!full && self.disk_full);
        self.disk_full = full;
    }

    /// Flushes the largest memtable when all of them together are over their budget.
    pub(super) fn flush_for_memory(&mut self, now: Now) {
        if self.engine.memtable_bytes() <= self.config.limits.memtable_bytes || !self.has_flush_slot() {
            return;
        }
        let eligible = (0..self.replicas.len()).filter(|&slot| self.is_flushable(now, slot));
        let largest = eligible.max_by_key(|&slot| self.replicas[slot].tree.memtable_bytes());
        if let Some(slot) = largest {
            self.flush(slot);
        }
    }

    /// Flushes what keeps old log segments from being reused; before it comes to that, the tree whose turn it is.
    fn flush_for_wal(&mut self, now: Now) {
        let retention = self.config.limits.wal_retention_bytes;
        let overdue = self.wal.unflushed_beyond(retention);
        let any_overdue = !overdue.is_empty();
        for (shard, index) in overdue {
            self.boost_background();
            if !self.flush_up_to(now, shard, index) {
                self.rewrite_unapplied_entries(shard, index);
            }
        }
        let Some(schedule) = FlushSchedule::new(retention, self.config.limits.segment_bytes, self.replicas.len())
        else {
            return;
        };
        let (end, mut pins) = (self.wal.position(), self.wal.oldest_unflushed());
        // No haste, and no flush of another tree, helps one that waits for a majority or for tables.
        pins.retain(|pin| {
            self.slot(pin.shard)
                .is_some_and(|slot| self.replicas[slot].flushing || self.flush_would_release(now, slot, pin.index))
        });
        let ages: Vec<u64> = pins.iter().map(|pin| end.saturating_sub(pin.position)).collect();
        self.cpu_throttle.flush_lag = schedule.flush_lag(&ages);
        let is_idle = !any_overdue && self.replicas.iter().all(|replica| !replica.flushing);
        if !is_idle || !schedule.is_due(&ages, end.saturating_sub(self.flush_position)) {
            return;
        }
        for (pin, age) in pins.iter().zip(ages) {
            if age < schedule.min_age_bytes || self.flush_up_to(now, pin.shard, pin.index) {
                return;
            }
        }
    }

    /// What is not applied is not flushed either, for as long as a majority is missing: the log takes it along, else it would keep all that
    /// other shards write meanwhile.
    fn rewrite_unapplied_entries(&self, shard: ShardId, index: u64) {
        let Some(replica) = self.slot(shard).map(|slot| &self.replicas[slot]) else { return };
        let (last, raft) = (replica.raft.last_index(), &replica.raft);
        let unapplied = replica.applied + 1..=last;
        if let Some(term) =
            raft.term_at(last).filter(|_| unapplied.contains(&index) && raft.entry(*unapplied.start()).is_some())
        {
            self.wal.rewrite_entries(shard, (last, term), || {
                unapplied.filter_map(|index| raft.entry(index).cloned()).collect()
            });
        }
    }

    /// Flushes a tree that holds an entry, if it may be; whether it does.
    fn flush_up_to(&mut self, now: Now, shard: ShardId, index: u64) -> bool {
        let Some(slot) = self.slot(shard) else { return false };
        let allowed = self.flush_would_release(now, slot, index) && self.has_flush_slot();
        if allowed {
            self.flush(slot);
        }
        allowed
    }

    /// Whether a tree can be flushed now, so that the log needs this entry no more.
    fn flush_would_release(&self, now: Now, slot: usize, index: u64) -> bool {
        let replica = &self.replicas[slot];
        // Of a tree that awaits tables the log keeps what is flushed: to do it again would give nothing back.
        let holds = replica.applied >= index && replica.tree.flushed().is_none_or(|at| at.index < index);
        holds && self.is_flushable(now, slot)
    }

    pub(super) fn has_flush_slot(&self) -> bool {
        self.replicas.iter().filter(|r| r.flushing).count() < FLUSHES_MAX
    }

    pub(super) fn is_flushable(&self, now: Now, slot: usize) -> bool {
        let replica = &self.replicas[slot];
        let has_unflushed = replica.tree.flushed().is_none_or(|at| at.index < replica.applied);
        // One that only redoes what its new tables lack may need the room.
        let replaced = replica.repair.apply_paused && (replica.repair.state_lost || replica.repair.is_corrupt());
        !replica.flushing && !replica.installing && !replaced && has_unflushed && now.boot_ns >= replica.flush_from_ns
    }

    /// Freezes the memtable now and writes it once the log holds durably what is in it: a tree ahead of its log would look
    /// like an installed snapshot.
    pub(super) fn flush(&mut self, slot: usize) {
        let is_sole_replica = !self.has_peers(slot);
        self.flush_position = self.wal.position();
        let replica = &mut self.replicas[slot];
        replica.flushing = true;
        let (shard, at) = (replica.shard, replica.flush_point());
        let records = session_records(&replica.sessions, is_sole_replica);
        let index = at.index;
        let flush = replica.tree.flush(at, records);
        let mailbox = self.mailbox.clone();
        self.after_wal_sync(self.throttled(async move {
            let result = flush.await;
            mailbox.post(TaskResult::Flushed { shard, index, result });
        }));
    }

    pub(super) fn on_flushed(&mut self, now: Now, shard: ShardId, index: u64, result: Result<(), StorageError>) {
        let Some(slot) = self.slot(shard) else { return };
        self.replicas[slot].flushing = false;
        match result {
            Ok(()) => {
                self.counters.flushes += 1;
                self.replicas[slot].last_flush_ns = now.boot_ns;
                tracing::debug!(store = %self.config.id, %shard, index, "flushed");
                self.update_flushed_index(slot);
                self.start_compaction(now);
            }
            Err(error) => {
                self.replicas[slot].flush_from_ns = now.boot_ns + FLUSH_RETRY_NS;
                tracing::warn!(store = %self.config.id, %shard, %error, "flush failed; tried again");
            }
        }
    }

    fn start_compaction(&mut self, now: Now) {
        if self.replicas.iter().any(|r| r.compacting) || self.disk_full {
            return;
        }
        // A damaged tree is replaced, not merged; alone it merges what it can read.
        let intact =
            |r: &Replica<_>| !r.repair.apply_paused && (!r.repair.is_corrupt() || r.raft.config().1.voters.len() < 2);
        // Tables that a snapshot on its way here has, too, are not fetched, and must stay.
        let fetches = |r: &Replica<_>| r.installing || self.snapshots.incoming.contains_key(&r.shard);
        let allowed = |r: &Replica<_>| !fetches(r) && intact(r) && now.boot_ns >= r.compact_from_ns;
        let idle = |r: &Replica<_>| now.boot_ns.saturating_sub(r.last_flush_ns) > FULL_COMPACTION_IDLE_NS;
        // Whose reads have the most runs to look at: the first of many that write would always be the first else.
        let candidates = self.replicas.iter().enumerate().filter(|(_, r)| allowed(r) && r.tree.needs_compaction());
        let urgent = candidates.max_by_key(|(slot, r)| (r.tree.run_count(), Reverse(*slot))).map(|(slot, _)| slot);
        let needs_full =
            |r: &Replica<_>| idle(r) && allowed(r) && (r.compacting_fully || r.tree.needs_full_compaction());
        let Some(slot) = urgent.or_else(|| self.replicas.iter().position(needs_full)) else { return };
        let replica = &mut self.replicas[slot];
        (replica.compacting, replica.compacting_fully) = (true, urgent.is_none());
        let (shard, tree, mailbox) = (replica.shard, replica.tree.clone(), self.mailbox.clone());
        self.host.spawn(self.throttled(async move {
            // One merge at a time: another tree may need the next more.
            let compacted =
                if urgent.is_some() { tree.compact().await.map(|()| true) } else { tree.compact_fully_step().await };
            mailbox.post(TaskResult::Compacted { shard, compacted });
        }));
    }

    /// `merged`: whether anything was.
    pub(super) fn on_compacted(&mut self, now: Now, shard: ShardId, compacted: Result<bool, StorageError>) {
        let Some(slot) = self.slot(shard) else { return };
        self.replicas[slot].compacting = false;
        match compacted {
            Ok(any) => {
                self.counters.compactions += u64::from(any);
                self.replicas[slot].compacting_fully &= any;
            }
            Err(error) => {
                self.replicas[slot].compacting_fully = false;
                self.replicas[slot].compact_from_ns = now.boot_ns + COMPACTION_RETRY_NS;
                tracing::error!(store = %self.config.id, %shard, %error, "merge failed");
                self.check_corruption(now, slot);
            }
        }
        self.start_compaction(now);
    }

    /// A session table that fills asks for ticks: log time moves on, and what has expired goes.
    pub(super) fn propose_time_advances(&mut self, now: Now) {
        for slot in 0..self.replicas.len() {
            let replica = &mut self.replicas[slot];
            let due = now.boot_ns >= replica.last_time_advance_ns + TIME_ADVANCE_INTERVAL_NS;
            if due && !self.disk_full && replica.raft.role() == Role::Leader && replica.sessions.needs_time_advance() {
                replica.last_time_advance_ns = now.boot_ns;
                let body_crc = ringkv_wire::checksum(&[]);
                let token = self.new_token();
                self.step(
                    slot,
                    now,
                    Input::Propose { kind: EntryKind::AdvanceTime, body: Bytes::new(), body_crc, token },
                );
            }
        }
    }

    /// Hands a leadership to the shard's preferred store, when that one is there and has all entries.
    pub(super) fn balance_leaders(&mut self, now: Now) {
        let me = self.config.id;
        for slot in 0..self.replicas.len() {
            let replica = &self.replicas[slot];
            let preferred = replica.preferred_leader;
            let cooled_down = now.boot_ns.saturating_sub(replica.last_transfer_ns)
                > TRANSFER_COOLDOWN_NS << replica.failed_transfers.min(6);
            let corrupt = self.snapshots.corrupt_peers.contains_key(&(replica.shard, preferred));
            if preferred == me
                || replica.raft.role() != Role::Leader
                || !cooled_down
                || corrupt
                || !self.links.is_up(preferred)
            {
                continue;
            }
            let status = replica.raft.status();
            if status.peers.iter().any(|p| p.store == preferred && p.matched == status.last_index) {
                let replica = &mut self.replicas[slot];
                let led_ns = replica.raft.leader_since_ns().unwrap_or_default();
                let came_back =
                    (1..TRANSFER_FAILED_WINDOW_NS).contains(&led_ns.saturating_sub(replica.last_transfer_ns));
                let has_failed = replica.last_transfer_ns > 0 && came_back;
                replica.failed_transfers = if has_failed { replica.failed_transfers + 1 } else { 0 };
                replica.last_transfer_ns = now.boot_ns;
                self.step(slot, now, Input::TransferLeader { to: Some(preferred) });
                return;
            }
        }
    }
}
