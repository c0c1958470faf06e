//! A leader's periodic duties: yielding, leader balancing, leadership transfer at shutdown, and advancing log time.
//!
//! The cluster map lists each shard's preferred leader first. Returning leadership to that store keeps the load evenly
//! spread after a restart or an election.

use crate::store::consensus::requests::lookup::{OnExpired, PendingRead};
use crate::store::handlers::{HealthHandler, RaftHandler};
use crate::store::shard_state::Slot;
use bytes::Bytes;
use ringkv_core::raft::LOG_TIME_AHEAD_MS;
use ringkv_core::raft::{Delays, Input};
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::{MemberId, Now, ShardId, StoreId};
use ringkv_wire::ring::topology::{ReplicaInfo, ShardInfo, ShardState};

/// One round of balancing transfers one leadership per this many replicas. Each transfer briefly delays requests.
const REPLICAS_PER_TRANSFER: usize = 16;
/// Minimum interval between two balancing transfers of one shard, ns. Each failed transfer doubles it, up to 6 times.
const TRANSFER_COOLDOWN_NS: u64 = 10_000_000_000;
/// The pause after all voters have failed to reach a learner, ns. The meta leader needs it to find that learner stuck.
const ROTATION_INTERVAL_NS: u64 = 18_000_000_000;
/// A leader keeps a move although its link to the learner fails for this long, ns. The learner may only be restarting,
/// and the next leader would send all tables again.
const ROTATION_DELAY_NS: u64 = 5_000_000_000;
/// A transfer counts as failed if the leadership returns within this time, ns.
const TRANSFER_FAILED_WINDOW_NS: u64 = 5_000_000_000;
/// Minimum interval between two `AdvanceTime` proposals of one shard, ns.
const TIME_ADVANCE_INTERVAL_NS: u64 = 100_000_000;
/// The log time that a change of leader may lose, while log time is far ahead of the clocks.
const UNRECORDED_MS_MAX: u64 = 2_000;

impl HealthHandler<'_> {
    /// Updates the priority and the timeouts of each replica, and lets a leader yield to a better voter.
    pub(crate) fn follow_priorities(&mut self, now: Now) {
        // A first entry that does not fit would block the votes behind it in the WAL.
        let may_campaign = self.wal.has_room(&self.env.config.limits, 0, true);
        for slot in self.shards.slots() {
            let monitor = &self.health.monitor;
            let info = self.env.map.shard(self.shards[slot].shard);
            let replica = &mut self.shards[slot].replica;
            let is_impaired = replica.repair.is_corrupt() || replica.is_rebuilding();
            replica.group.tick(now.boot_ns, monitor, &replica.raft, replica.applied, is_impaired);
            let delays = replica.group.view.delays;
            let campaign_ns = if may_campaign || !replica.has_peers() { delays.campaign_ns } else { u64::MAX };
            replica.raft.set_delays(Delays { campaign_ns, ..delays });
            let is_staying = |member| info.is_some_and(|info| info.wanted().any(|it| it.member() == member));
            if let Some(input) = replica.group.yield_step(now.boot_ns, monitor, &replica.raft, is_staying) {
                self.counters.leaders_yielded += 1;
                self.raft().step(slot, now, input);
            }
            self.shards.arm_timer(slot);
        }
    }

    /// Returns the replica that should take over from the leader in `slot`, if it is connected and healthy.
    ///
    /// That is the preferred leader of a settled shard. A moving shard keeps its leader, which is the source of the new
    /// replica. But if the link to that replica fails while its store seems sound, the voters lead in turn.
    fn next_leader(&mut self, now: Now, slot: Slot) -> Option<MemberId> {
        let replica = &self.shards[slot].replica;
        let info = self.env.map.shard(self.shards[slot].shard).filter(|_| replica.is_leader())?;
        let may_lead = |member: &MemberId| {
            self.net.links.is_up(member.store)
                && replica.group.may_return_to(&self.health.monitor, &replica.raft, *member)
        };
        if info.state == ShardState::Settled {
            let preferred = info.replicas.first().map(ReplicaInfo::member).filter(may_lead);
            // A new meta leader would have to find out anew which moves are stuck.
            let is_moving = |shard: &ShardInfo| shard.state == ShardState::Moving;
            return preferred.filter(|_| info.id != ShardId::META || !self.env.map.shards.iter().any(is_moving));
        }
        let config = replica.config();
        // A learner that cannot save its map sends no heartbeats. Only the meta leader hears of its fault.
        let is_reported = |store| self.cluster.active_controller().is_some_and(|it| it.is_faulty(store));
        let is_unfit = |store| self.health.monitor.reports_fault(store) || is_reported(store);
        let is_sound = |store: StoreId| !self.env.is_down(store.node) && !is_unfit(store);
        let is_cut_off = |it: &MemberId| !self.net.links.health(it.store).is_usable() && is_sound(it.store);
        // Without a new replica, a leaving leader may need each voter that stays for the next majority.
        let is_removed = config.learners.is_empty() && info.wanted().all(|it| it.member() != replica.raft.id());
        let awaited = if is_removed { &config.voters } else { &config.learners };
        let is_blocked = awaited.iter().filter(|&&it| it != replica.raft.id()).any(is_cut_off);
        let others = config.voters.iter().copied().filter(may_lead);
        let next = others.min_by_key(|&voter| (voter < replica.raft.id(), voter));
        let is_copying = !is_blocked && !config.learners.is_empty();
        let rotation_ns = &mut self.shards[slot].replica.leader_timers.next_rotation_ns;
        if is_copying {
            *rotation_ns = (now.boot_ns + ROTATION_DELAY_NS).max(*rotation_ns);
        }
        next.filter(|_| is_blocked && now.boot_ns >= *rotation_ns)
    }

    /// Transfers some leaderships to their [next leaders](Self::next_leader), if those are up to date.
    pub(crate) fn balance_leaders(&mut self, now: Now) {
        let mut transfers_left = self.shards.len().div_ceil(REPLICAS_PER_TRANSFER);
        for slot in self.shards.slots() {
            let state = &self.shards[slot];
            let cooled_down = now.boot_ns.saturating_sub(state.replica.leader_timers.last_transfer_ns)
                > TRANSFER_COOLDOWN_NS << state.replica.leader_timers.failed_transfers.min(6);
            // A new leader would fail the snapshot, after all shards have paused for it.
            let is_held = self.consensus.holds.id_of(state.shard).is_some();
            let Some(preferred) = self.next_leader(now, slot).filter(|_| cooled_down && !is_held) else { continue };
            let status = self.shards[slot].replica.raft.status();
            if status.peers.iter().any(|p| p.member == preferred && p.matched == status.last_index) {
                let replica = &mut self.shards[slot].replica;
                let led_ns = replica.raft.leader_since_ns().unwrap_or_default();
                let came_back = (1..TRANSFER_FAILED_WINDOW_NS)
                    .contains(&led_ns.saturating_sub(replica.leader_timers.last_transfer_ns));
                let has_failed = replica.leader_timers.last_transfer_ns > 0 && came_back;
                replica.leader_timers.failed_transfers =
                    if has_failed { replica.leader_timers.failed_transfers + 1 } else { 0 };
                replica.leader_timers.last_transfer_ns = now.boot_ns;
                if !replica.config().learners.is_empty() {
                    replica.leader_timers.next_rotation_ns = now.boot_ns + ROTATION_INTERVAL_NS;
                }
                self.raft().step(slot, now, Input::TransferLeader { to: Some(preferred) });
                transfers_left -= 1;
                if transfers_left == 0 {
                    return;
                }
            }
        }
    }

    /// Starts a leadership transfer for every shard that this store leads.
    pub(crate) fn transfer_all_leaderships(&mut self, now: Now) {
        for slot in self.shards.slots() {
            let replica = &self.shards[slot].replica;
            if replica.is_leader() {
                let best =
                    replica.group.successor(&self.health.monitor, &replica.raft, |it| self.net.links.is_up(it.store));
                self.raft().step(slot, now, Input::TransferLeader { to: best.map(|best| best.member) });
            }
        }
    }
}

impl RaftHandler<'_> {
    /// Proposes an `AdvanceTime` entry if this replica leads and has space for it.
    pub(crate) fn advance_log_time(&mut self, now: Now, slot: Slot) {
        if self.shards[slot].replica.is_leader() {
            self.propose_internal(now, slot, EntryKind::AdvanceTime, Bytes::new());
        }
    }

    /// Proposes an `AdvanceTime` entry for each shard whose session table is filling up, or whose tables hold newly
    /// expired values and are flushed. Both expire by log time, which advances only with new entries.
    pub(crate) fn propose_time_advances(&mut self, now: Now) {
        for slot in self.shards.slots() {
            let state = &mut self.shards[slot];
            let replica = &mut state.replica;
            let tree = &state.tree;
            // An entry before the flush would restart the wait for that flush.
            let has_expired = || {
                tree.levels().flushed_index() == replica.raft.last_index()
                    && tree.estimator().has_values_expiring_by(replica.log_time_now(now))
            };
            let due = now.boot_ns >= replica.leader_timers.last_time_advance_ns + TIME_ADVANCE_INTERVAL_NS;
            // A successor continues from the last entry, because its wall clock tells nothing about this log time.
            let ahead_ms = replica.log_time_now(now).saturating_sub(now.wall_ms);
            let is_unrecorded = ahead_ms > LOG_TIME_AHEAD_MS
                && replica.log_time_now(now).saturating_sub(replica.raft.status().log_time_ms) > UNRECORDED_MS_MAX;
            let has_expired = due && replica.is_leader() && has_expired();
            if is_unrecorded && !std::mem::replace(&mut replica.leader_timers.has_reported_lead, true) {
                tracing::warn!(
                    "the time of shard {} is {} s ahead of store {}, because a clock is or was wrong; TTLs keep their \
                     lengths, so only check the clocks",
                    state.shard,
                    ahead_ms / 1_000,
                    self.env.config.id
                );
            }
            if due && replica.is_leader() && (is_unrecorded || replica.sessions.needs_time_advance() || has_expired) {
                replica.leader_timers.last_time_advance_ns = now.boot_ns;
                self.propose_internal(now, slot, EntryKind::AdvanceTime, Bytes::new());
            }
        }
    }

    /// Serves a confirmed read again, once log time has reached `expiry_ms` in an applied entry.
    ///
    /// The read has found a key whose TTL has run out by the leader's clock. Only applied log time may expire the key:
    /// the next leader's clock may be lower, and the key would then return.
    pub(super) fn await_expiry(&mut self, slot: Slot, mut read: PendingRead, expiry_ms: u64) {
        self.counters.reads_awaiting_expiry += 1;
        let now = self.env.timing.iteration_start();
        let replica = &self.shards[slot].replica;
        let last = replica.raft.entry(replica.raft.last_index());
        let is_in_log = replica.is_leader() && last.map_or(replica.log_time_ms, |entry| entry.log_time_ms) >= expiry_ms;
        read.waited_from_ms = replica.log_time_now(now);
        let will_advance = is_in_log || self.propose_internal(now, slot, EntryKind::AdvanceTime, Bytes::new());
        read.on_expired = if will_advance { OnExpired::Serve } else { OnExpired::Retry };
        let replica = &mut self.shards[slot].replica;
        let index = if will_advance { replica.raft.last_index() } else { 0 };
        replica.reads.awaiting_apply.push((index, vec![read]));
        self.shards.mark_dirty(slot);
    }
}
