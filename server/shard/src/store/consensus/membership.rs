//! Runs the group reconciler for the shards that this store leads, and stops the replicas that it deletes.
//!
//! See `docs/design/cluster.md` for the steps of a membership change.

use crate::store::handlers::MembershipHandler;
use crate::store::handlers::event::Event;
use crate::store::shard_state::Slot;
use ringkv_core::raft::{Input, ReconcileStep, Target};
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::Now;
use ringkv_wire::ring::topology::{ReplicaInfo, ShardState};
use ringkv_wire::status::Status;

impl MembershipHandler<'_> {
    /// Takes the next step in each group that this store leads. Returns whether a shard of this store is not settled.
    pub(crate) fn reconcile_groups(&mut self, now: Now) -> bool {
        let map = self.env.map.clone();
        let mut is_changing = false;
        self.wal.set_split_steps(now, self.shards.split_steps_left(&map));
        for slot in self.shards.slots() {
            // These steps run on every replica, because a group that lacks its first state cannot elect a leader.
            self.advance_split(now, slot);
            self.install_first_snapshot(now, slot);
            self.restart_survivor(now, slot);
            let state = &self.shards[slot];
            // A deleted pool's ID may return, so the listed shard is this group only if it lists this replica.
            let is_listed = |replica: &ReplicaInfo| replica.member() == state.replica.raft.id();
            let Some(info) = map.shard(state.shard).filter(|info| info.replicas.iter().any(is_listed)) else {
                continue;
            };
            let is_settled = info.state == ShardState::Settled;
            is_changing |= !is_settled;
            if !state.replica.is_leader() || state.replica.has_handed_over() {
                continue;
            }
            let wanted: Vec<_> = info.wanted().map(ReplicaInfo::member).collect();
            let Ok(target) = Target::new(info.revision, &wanted) else { continue };
            match state.replica.raft.reconcile(&target, now) {
                ReconcileStep::Propose(config) => {
                    let mut body = Vec::new();
                    config.encode(&mut body);
                    let is_appended = self.raft().propose_internal(now, slot, EntryKind::Configuration, body.into());
                    self.counters.configurations_proposed += u64::from(is_appended);
                }
                // A new leader would fail the snapshot that holds the shard.
                ReconcileStep::TransferLeader(_) if self.consensus.holds.id_of(info.id).is_some() => {}
                ReconcileStep::TransferLeader(to) => {
                    // The voter with the longest log may have a fault.
                    let is_wanted = |member| wanted.contains(&member);
                    let best = state.replica.group.successor(&self.health.monitor, &state.replica.raft, is_wanted);
                    let to = Some(best.map_or(to, |best| best.member));
                    self.raft().step(slot, now, Input::TransferLeader { to })
                }
                ReconcileStep::Settled if !info.is_serving() => self.propose_seal(now, slot),
                ReconcileStep::Settled if info.state == ShardState::Forming && self.awaits_followers(now, slot) => {}
                ReconcileStep::Settled if !is_settled => {
                    self.events.push(Event::GroupSettled { shard: info.id, revision: info.revision });
                }
                // A newer map arrives by itself, because stores compare their epochs.
                ReconcileStep::Settled | ReconcileStep::Wait | ReconcileStep::FetchMap => {}
            }
        }
        is_changing
    }

    /// Stops a replica that the map no longer lists. Returns `true` once the replica has no work left, so that the
    /// caller may delete it. The caller repeats the call until then.
    pub(crate) fn retire_replica(&mut self, now: Now, slot: Slot) -> bool {
        let state = &self.shards[slot];
        // Raft must learn the outcome of a snapshot installation.
        if state.replica.is_busy() {
            return false;
        }
        self.snapshots.forget(state.key());
        if !state.replica.is_stopped() {
            self.raft().step(slot, now, Input::Stop);
        }
        // The effects of the stop answer the pending requests, and a running job still writes to the tree.
        if self.shards.is_dirty(slot) || self.shards[slot].maintenance.is_busy() {
            return false;
        }
        // Only a replica whose applying is behind can still have requests.
        while let Some((&token, _)) = self.shards[slot].replica.proposals.pending.first_key_value() {
            self.writes().fail_write(slot, token, Status::Unknown);
        }
        while let Some((reply_to, _)) = self.shards[slot].replica.proposals.preflight.pop() {
            self.replies().reject(reply_to, Status::Moved);
        }
        for read in self.shards[slot].replica.reads.take_confirmed() {
            self.replies().reject(read.reply_to, Status::Moved);
        }
        true
    }
}
