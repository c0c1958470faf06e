//! Supplies the facts from which [`ringkv_core::admission`] decides whether a write may enter.

use crate::store::consensus::apply::Batch;
use crate::store::consensus::requests::write::Passed;
use crate::store::handlers::WriteHandler;
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use ringkv_core::admission::{self, Obstacle, WriteKind};
use ringkv_wire::ids::Now;
use ringkv_wire::protocol::Feature;
use ringkv_wire::transaction::Transaction;
use ringkv_wire::transaction::log::Part;

/// A write that asks to enter the log of a leader.
pub(in crate::store::consensus) struct Candidate<'a> {
    pub slot: Slot,
    /// The request of the client. A part has none.
    pub client: Option<&'a ReplyTo>,
    pub bytes: usize,
    pub content: Content<'a>,
}

/// The content of each [`WriteKind`].
#[derive(Clone, Copy)]
pub(in crate::store::consensus) enum Content<'a> {
    Plain { batch: &'a Batch<'a>, has_commands: bool, reads_values: bool, is_over_limit: bool, passed: Passed },
    Transaction(&'a Transaction),
    Part(&'a Part),
}

impl Content<'_> {
    fn kind(self) -> WriteKind {
        match self {
            Content::Plain { .. } => WriteKind::Plain,
            Content::Transaction(_) => WriteKind::Transaction,
            Content::Part(_) => WriteKind::Part,
        }
    }

    fn adds_data(self) -> bool {
        match self {
            Content::Plain { batch, .. } => batch.adds_data(),
            Content::Transaction(transaction) => transaction.commands.iter().any(|(_, command)| command.adds_data()),
            Content::Part(part) => part.adds_data(),
        }
    }

    fn has_commands(self) -> bool {
        match self {
            Content::Plain { has_commands, .. } => has_commands,
            Content::Transaction(_) | Content::Part(_) => true,
        }
    }

    /// A step that reads a value is a few bytes long, but may copy 64 KiB into the reply or into the memtables of all
    /// replicas.
    fn may_copy_values(self) -> bool {
        match self {
            Content::Plain { reads_values, .. } => reads_values,
            Content::Transaction(_) | Content::Part(_) => true,
        }
    }
}

impl WriteHandler<'_> {
    /// Decides whether `write` may enter. A tenant whose write meets an overload gets a turn for its retry.
    #[inline]
    pub(in crate::store::consensus) fn admit(&mut self, now: Now, write: &Candidate<'_>) -> Result<(), Obstacle> {
        let decision = admission::admit(write.content.kind(), |obstacle| self.meets(now, write, obstacle));
        if let Err(overload @ (Obstacle::StoreOverload | Obstacle::ShardOverload)) = decision
            && let Some(client) = write.client
        {
            let shard = (overload == Obstacle::ShardOverload).then_some(self.shards[write.slot].shard);
            self.wal.turns.on_overload(now.boot_ns, client.tenant, shard);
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
                Content::Part(_) => false,
            },
            Obstacle::DiskFull => {
                let is_low = self.wal.is_low_on_space() || replica().group.view.lacks_space;
                // Deletes go on while the WAL has room, because they free space.
                is_low && (content.adds_data() || !self.wal.has_room(&self.env.config.limits, bytes, false))
            }
            Obstacle::OldProtocol => !self.env.map.has_feature(Feature::Transactions),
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
                let Content::Part(part) = content else { return false };
                !self.consensus.transactions.has_room_for(part, self.env.buffer_bytes() / 4)
            }
            Obstacle::ReplyBacklog => {
                let is_backlogged = |it: &ReplyTo| self.net.conns.is_backlogged(&self.env.host, it.conn);
                content.may_copy_values() && client.is_some_and(is_backlogged)
            }
            Obstacle::Turn => {
                client.is_some_and(|it| self.wal.turns.must_yield(now.boot_ns, (it.tenant, shard()), bytes))
            }
            Obstacle::StoreOverload => {
                self.has_too_many_proposals()
                    || !self.env.admit_write(bytes)
                    || self.wal.is_backlogged(&self.env.config.limits)
            }
            Obstacle::ShardOverload => replica().apply_queue.is_full(),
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

    /// Returns whether too many bytes wait for a quorum. Only leaders count: a leader without a quorum steps down, so
    /// its entries do not block the other shards for long.
    fn has_too_many_proposals(&mut self) -> bool {
        if self.consensus.proposed_bytes > self.env.buffer_bytes() {
            let leaders = self.shards.iter().filter(|state| state.replica.is_leader());
            self.consensus.proposed_bytes = leaders.map(|state| state.replica.uncommitted_bytes()).sum();
        }
        self.consensus.proposed_bytes > self.env.buffer_bytes()
    }
}
