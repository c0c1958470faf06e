//! Supplies the facts from which [`ringkv_core::admission`] decides whether a write may enter.

use crate::store::consensus::apply::Batch;
use crate::store::consensus::requests::write::Passed;
use crate::store::handlers::WriteHandler;
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use ringkv_core::admission::{self, Obstacle, ReserveClaim, WriteKind};
use ringkv_wire::ids::Now;
use ringkv_wire::transaction::Transaction;
use ringkv_wire::transaction::log::{AttemptId, Part};

/// A WAL segment is this many times as large as a reserve for lock writes.
const SEGMENT_TO_RESERVE_RATIO: u64 = 128;

/// A write that asks to enter the log of a leader.
pub(in crate::store::consensus) struct Candidate<'a> {
    pub slot: Slot,
    /// The request of the client. A part has one only in the store of its coordinator.
    pub client: Option<&'a ReplyTo>,
    pub bytes: usize,
    pub content: Content<'a>,
}

/// The content of each [`WriteKind`].
#[derive(Clone, Copy)]
pub(in crate::store::consensus) enum Content<'a> {
    Plain { batch: &'a Batch<'a>, has_commands: bool, reads_values: bool, is_over_limit: bool, passed: Passed },
    Transaction(&'a Transaction),
    Part(AttemptId, &'a Part),
}

impl Content<'_> {
    fn kind(self) -> WriteKind {
        match self {
            Content::Plain { .. } => WriteKind::Plain,
            Content::Transaction(_) => WriteKind::Transaction,
            Content::Part(..) => WriteKind::Part,
        }
    }

    fn adds_data(self) -> bool {
        match self {
            Content::Plain { batch, .. } => batch.adds_data(),
            Content::Transaction(transaction) => transaction.commands.iter().any(|(_, command)| command.adds_data()),
            Content::Part(_, part) => part.adds_data(),
        }
    }

    fn has_commands(self) -> bool {
        match self {
            Content::Plain { has_commands, .. } => has_commands,
            Content::Transaction(_) | Content::Part(..) => true,
        }
    }

    /// A step that reads a value is a few bytes long, but may copy 64 KiB into the reply or into the memtables of all
    /// replicas.
    fn may_copy_values(self) -> bool {
        match self {
            Content::Plain { reads_values, .. } => reads_values,
            Content::Transaction(transaction) => transaction.value_reads() > 0,
            Content::Part(_, part) => part.weight().value_reads > 0,
        }
    }
}

impl WriteHandler<'_> {
    /// Decides whether `write` may enter. A tenant whose write meets an overload gets priority for its retry.
    #[inline]
    pub(in crate::store::consensus) fn admit(&mut self, now: Now, write: &Candidate<'_>) -> Result<(), Obstacle> {
        let decision = admission::admit(write.content.kind(), |obstacle| self.meets(now, write, obstacle));
        if let Err(overload @ (Obstacle::StoreOverload | Obstacle::ShardOverload)) = decision
            && let Some(client) = write.client
        {
            let shard = (overload == Obstacle::ShardOverload).then_some(self.shards[write.slot].shard);
            self.wal.write_priority.on_overload(now.boot_ns, client.tenant, shard);
        }
        decision
    }

    #[inline]
    fn meets(&mut self, now: Now, write: &Candidate<'_>, obstacle: Obstacle) -> bool {
        let Candidate { slot, client, bytes, content } = *write;
        let shard = || self.shards[slot].shard;
        let replica = || &self.shards[slot].replica;
        match obstacle {
            Obstacle::SizeLimit => match content {
                Content::Plain { is_over_limit, .. } => is_over_limit,
                Content::Transaction(it) => it.growing_keyspaces().any(|keyspace| self.env.map.is_full(keyspace)),
                Content::Part(..) => false,
            },
            Obstacle::DiskFull => {
                let is_low = self.wal.is_low_on_space() || replica().group.view.lacks_space;
                // Deletes go on while the WAL has room, because they free space.
                is_low && (content.adds_data() || !self.wal.has_room(&self.env.config.limits, bytes, false))
            }
            Obstacle::StaleLogTime => {
                // Only commands and change records depend on log time.
                let needs_time = content.has_commands() || !replica().change_logs().is_empty();
                needs_time && !replica().raft.is_log_time_current(now)
            }
            Obstacle::SessionMemory => {
                client.is_some_and(|it| !replica().sessions.has_room(it.tenant, &replica().proposals.session_bytes))
            }
            Obstacle::CopyMemory => {
                let has_room = |tenant| self.consensus.pending_copy_bytes.admits(tenant, self.env.buffer_bytes() + 1);
                content.may_copy_values() && client.is_some_and(|it| !has_room(it.tenant))
            }
            Obstacle::PartMemory => {
                let Content::Part(id, part) = content else { return false };
                !self.consensus.transactions.has_room_for(id, part, self.env.buffer_bytes() / 4)
            }
            Obstacle::ReplyBacklog => {
                let is_backlogged = |it: &ReplyTo| self.net.conns.is_backlogged(&self.env.host, it.conn);
                content.may_copy_values() && client.is_some_and(is_backlogged)
            }
            // A write that has waited was counted when it arrived.
            Obstacle::TenantPriority
                if matches!(content, Content::Plain { passed: Passed::Preflight | Passed::Locks, .. }) =>
            {
                false
            }
            Obstacle::TenantPriority => {
                let must_yield = client
                    .is_some_and(|it| self.wal.write_priority.must_yield(now.boot_ns, (it.tenant, shard()), bytes));
                match self.reserve_claim(write) {
                    None => must_yield,
                    claim => self.consensus.priority_reserve.stops(must_yield, claim),
                }
            }
            Obstacle::StoreOverload => {
                let is_full = self.has_too_many_proposals(content)
                    || !self.env.admit_write(bytes)
                    || self.wal.is_backlogged(&self.env.config.limits);
                let claim = self.reserve_claim(write);
                self.consensus.overload_reserve.stops(is_full, claim)
            }
            Obstacle::ShardOverload => self.is_shard_overloaded(write),
            Obstacle::Preflight => {
                let Content::Plain { batch, passed, .. } = content else { return false };
                passed == Passed::Nothing && self.needs_preflight(slot, batch)
            }
            Obstacle::Hold => self.consensus.holds.id_of(shard()).is_some(),
            Obstacle::Drain => {
                // A drain of an earlier term ends when the replica takes over the locks.
                let leader = self.consensus.transactions.leader(shard()).filter(|_| replica().knows_locks());
                leader.is_some_and(|leader| leader.participant.is_draining())
            }
        }
    }

    /// Returns `None` unless `write` is a lock write.
    #[inline]
    fn reserve_claim(&self, write: &Candidate<'_>) -> Option<ReserveClaim> {
        let Content::Plain { batch, .. } = write.content else { return None };
        let tenant = write.client.filter(|_| batch.is_lock_write())?.tenant;
        let reserve_bytes = (self.env.config.limits.segment_bytes / SEGMENT_TO_RESERVE_RATIO) as usize;
        Some(ReserveClaim { tenant, bytes: write.bytes, reserve_bytes })
    }

    fn is_shard_overloaded(&mut self, write: &Candidate<'_>) -> bool {
        let claim = self.reserve_claim(write);
        let replica = &mut self.shards[write.slot].replica;
        let is_queue_full = replica.apply_queue.is_full();
        let is_full = is_queue_full || !replica.raft.has_room_for(write.bytes);
        let is_stopped = replica.proposals.reserve.stops(is_full, claim);
        // Raft itself applies its limit to all writes but those of locks.
        if claim.is_some() { is_stopped } else { is_queue_full }
    }

    /// Returns whether too many bytes wait for a quorum. Only leaders count: a leader without a quorum steps down, so
    /// its entries do not block the other shards for long.
    fn has_too_many_proposals(&mut self, content: Content<'_>) -> bool {
        if self.consensus.proposed_bytes > self.env.buffer_bytes() {
            let leaders = self.shards.iter().filter(|state| state.replica.is_leader());
            self.consensus.proposed_bytes = leaders.map(|state| state.replica.uncommitted_bytes()).sum();
        }
        let excess_bytes = self.consensus.proposed_bytes.saturating_sub(self.env.buffer_bytes());
        match content {
            // The parts of one transaction must not refuse each other.
            Content::Part(id, _) if excess_bytes > 0 => {
                excess_bytes > self.consensus.transactions.charges_of(id).map(|(_, bytes)| bytes).sum()
            }
            _ => excess_bytes > 0,
        }
    }
}
