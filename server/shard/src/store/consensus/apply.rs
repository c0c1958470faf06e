//! Applies committed entries to the tree, in index order.
//!
//! The session table filters each operation, so that a retried write takes effect once (Raft dissertation §6.3). The
//! outcome depends only on the log, so all replicas compute the same results. An entry applies whole, within one
//! iteration. A replica that cannot read the keys of a command, or cannot decode an entry, does not apply it.
//!
//! - `queue` holds the entries that wait for a disk read or the next slice, and `load` fetches the keys of commands.
//! - `operations` executes the operations of one entry.
//! - `transactions` executes the records of two-phase commit.
//! - `expiry` reports the end of TTLs to the change logs, and `sweep` frees their space.
//! - `replay` applies entries again after a repair.
//! - `preflight` keeps a sole replica from committing a command that it could never apply.

pub(super) mod change_logs;
mod expiry;
mod load;
mod operations;
mod preflight;
mod queue;
mod replay;
pub(super) mod session_table;
mod sweep;
mod transactions;

pub(super) use expiry::Expiries;
pub(crate) use expiry::TimersRead;
pub(super) use load::CONCURRENT_GETS_MAX;
pub(crate) use load::LoadResult;
pub(crate) use preflight::PreflightResult;
pub(super) use preflight::{Preflight, unreadable_keys};
pub(super) use queue::ApplyQueue;
pub(crate) use queue::Applying;
pub use session_table::interrupt_change_logs;
pub(super) use sweep::Sweeps;
pub(crate) use sweep::{NextPage, SweptPage};

use self::session_table::corruption_error;
use crate::metrics::Operation;
use crate::store::consensus::requests::write::AcceptedWrite;
use crate::store::handlers::ApplyHandler;
use crate::store::handlers::event::Event;
use crate::store::meter::Access;
use crate::store::shard_state::pins::Pin;
use crate::store::shard_state::{INTERNAL_KEYSPACE, ShardState, Slot};
use crate::store::slice;
use crate::store::throttle::DelayedReply;
use bytes::Bytes;
use ringkv_core::admission::is_lock_command;
use ringkv_core::effects::Committed;
use ringkv_core::sessions::Seal;
use ringkv_wire::codec::WireError;
use ringkv_wire::command::Command;
use ringkv_wire::entry::{Entry, EntryKind, EntryOperations, OpKind};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::msg::pin::PinId;
use ringkv_wire::msg::watch::WatchedKeyspaces;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use ringkv_wire::version;
use std::sync::Arc;

/// The key of the map in the meta shard's internal keyspace. Until the first entry, the founders' map is the state.
pub(crate) const MAP_KEY: &[u8] = b"map";

/// A key that an operation of a [`Batch`] reads or writes.
pub(super) struct KeyAccess<'b> {
    /// The position of the operation.
    pub(super) at: usize,
    pub(super) keyspace: KeyspaceId,
    pub(super) key: &'b [u8],
    /// Whether the operation may write the key.
    pub(super) writes: bool,
    /// The operation's command, if it is one.
    pub(super) command: Option<&'b Command>,
}

/// The decoded body of an entry of client writes.
pub(super) struct Batch<'e> {
    pub(super) operations: EntryOperations<'e>,
    /// One item per operation that is a command.
    commands: Vec<Command>,
}

impl Batch<'_> {
    pub(super) fn decode(body: &Bytes) -> Result<Batch<'_>, WireError> {
        let operations = EntryOperations::decode(body)?;
        Ok(Batch { commands: operations.commands(body)?, operations })
    }

    /// Returns whether the operations only acquire, renew or release locks.
    pub(super) fn is_lock_write(&self) -> bool {
        self.commands.len() == self.operations.ops.len() && self.commands.iter().all(is_lock_command)
    }

    /// Returns whether any operation may store a value.
    pub(super) fn adds_data(&self) -> bool {
        self.operations.ops.iter().any(|op| op.kind == OpKind::Put) || self.commands.iter().any(Command::adds_data)
    }

    /// Iterates over the positions of the operations that may make their keyspace larger.
    pub(super) fn growing(&self) -> impl Iterator<Item = usize> {
        let mut commands = self.commands.iter();
        self.operations.ops.iter().enumerate().filter_map(move |(at, op)| {
            let command = if op.kind == OpKind::Command { commands.next() } else { None };
            command.map_or(op.kind == OpKind::Put, Command::grows_keyspace).then_some(at)
        })
    }

    /// Iterates over the keys that the operations read or write.
    pub(super) fn locks(&self) -> impl Iterator<Item = KeyAccess<'_>> {
        let mut commands = self.commands.iter();
        self.operations.ops.iter().enumerate().flat_map(move |(at, op)| {
            let command = if op.kind == OpKind::Command { commands.next() } else { None };
            let plain = matches!(op.kind, OpKind::Put | OpKind::Delete).then_some((op.key, true));
            let keys = command.into_iter().flat_map(Command::accesses).map(|(key, writes)| (&key[..], writes));
            plain.into_iter().chain(keys).map(move |(key, writes)| KeyAccess {
                at,
                keyspace: op.keyspace,
                key,
                writes,
                command,
            })
        })
    }

    /// Iterates over the commands, each with its keyspace.
    pub(super) fn commands(&self) -> impl Iterator<Item = (KeyspaceId, &Command)> {
        let ops = self.operations.ops.iter().filter(|op| op.kind == OpKind::Command);
        self.commands.iter().zip(ops).map(|(command, op)| (op.keyspace, command))
    }
}

/// The reason that an entry was not applied.
enum Blocked {
    NeedsIo,
    /// This build cannot decode the entry. Skipping it would make the replica diverge from one that can.
    Undecodable(WireError),
}

impl ApplyHandler<'_> {
    /// Applies or queues a committed entry. While a repair has paused applying, the entry is left for the replay.
    pub(super) fn apply(&mut self, slot: Slot, committed: Committed) {
        let Committed { entry, token } = committed;
        let replica = &mut self.shards[slot].replica;
        assert_eq!(entry.index, replica.last_delivered + 1, "Raft must deliver entries in order and without gaps");
        replica.last_delivered = entry.index;
        if replica.repair.apply_paused {
            return self.writes().fail_write(slot, token, Status::Unknown);
        }
        self.apply_within_slice(slot, entry, token);
    }

    /// Applies the next entry, unless it is blocked. A blocked entry changes nothing.
    ///
    /// A nonzero `token` identifies a local proposal whose clients are waiting for their replies.
    fn try_apply(&mut self, slot: Slot, entry: &Entry, token: u64) -> Result<(), Blocked> {
        if self.shards[slot].replica.seal().is_some() {
            self.skip_after_seal(slot, entry, token);
            return Ok(());
        }
        match entry.kind {
            EntryKind::Split => {
                self.advance_applied(slot, entry);
                self.apply_seal(slot, entry);
            }
            EntryKind::Operations => return self.try_apply_batch(slot, entry, token),
            EntryKind::Transactions => return self.try_apply_records(slot, entry),
            EntryKind::Map => {
                let map = ClusterMap::decode_stored(entry.body.clone()).map_err(Blocked::Undecodable)?;
                self.advance_applied(slot, entry);
                self.apply_map(slot, entry, Arc::new(map));
            }
            EntryKind::Watch => {
                let watched = WatchedKeyspaces::decode_entry(entry.body.clone()).map_err(Blocked::Undecodable)?;
                self.advance_applied(slot, entry);
                self.raft().apply_watch_settings(slot, entry, &watched);
            }
            EntryKind::Sweep => self.try_apply_sweep(slot, entry)?,
            EntryKind::Expire => self.try_apply_timers(slot, entry)?,
            EntryKind::Configuration => {
                self.advance_applied(slot, entry);
                // Copy the body, because it may share the buffer of a whole frame or WAL batch.
                self.shards[slot].replica.applied_config = (entry.index, Bytes::copy_from_slice(&entry.body));
            }
            EntryKind::Cut => {
                let id = PinId::decode(entry.body.clone()).map_err(Blocked::Undecodable)?;
                self.advance_applied(slot, entry);
                self.apply_cut(slot, entry, id);
            }
            EntryKind::Verify => {
                self.advance_applied(slot, entry);
                self.hash_range(slot, entry);
            }
            EntryKind::Empty | EntryKind::AdvanceTime | EntryKind::Objects => self.advance_applied(slot, entry),
        }
        self.report_applied(slot, entry, &[]);
        Ok(())
    }

    /// Passes over an entry after the seal. Log time stays too, so that all children begin with the same keys.
    #[cold]
    fn skip_after_seal(&mut self, slot: Slot, entry: &Entry, token: u64) {
        let replica = &mut self.shards[slot].replica;
        replica.applied = entry.index;
        replica.applied_term = entry.term;
        self.report_applied(slot, entry, &[]);
        self.writes().fail_write(slot, token, Status::Moved);
    }

    fn try_apply_batch(&mut self, slot: Slot, entry: &Entry, token: u64) -> Result<(), Blocked> {
        // Everything that can block comes before the first change, so that the entry can be tried again.
        let batch = Batch::decode(&entry.body).map_err(Blocked::Undecodable)?;
        let inputs = self.gather_inputs(slot, &batch).ok_or(Blocked::NeedsIo)?;
        let cost = slice::ENTRY_COST + batch.operations.ops.len() * slice::OPERATION_COST + entry.body.len();
        self.consensus.applying.budget.spend(cost);
        self.advance_applied(slot, entry);
        let (mut results, written_bytes) = self.apply_operations(slot, entry, &batch, inputs);
        self.report_applied(slot, entry, &results);
        let replies = self.writes().take_writes(slot, token);
        if replies.is_empty() {
            return Ok(());
        }
        for (position, (op, result)) in batch.operations.ops.iter().zip(&mut results).enumerate() {
            // Each replica purges a dropped keyspace in its own time, so the command may have seen a part of the data.
            if op.kind == OpKind::Command && self.env.map.is_dropped(op.keyspace) {
                *result = WriteResult::new(Status::UnknownKeyspace, 0);
            }
            // Every replica computes the same results, so only the replying one counts them.
            if result.version != version::new(entry.index, position) {
                self.writes().count_unexecuted(result);
            }
        }
        self.count_writes(slot, &batch);
        let bytes = written_bytes.max(entry.body.len());
        for (write, request) in replies.iter().zip(&batch.operations.requests) {
            self.shards[slot].replica.sessions.charge(request.client, write.reply_to.tenant);
            let own = &results[request.positions.clone()];
            self.send_or_delay_reply(slot, write, own, bytes * own.len() / results.len());
        }
        Ok(())
    }

    /// Measures the keys of a batch. A command counts as one write to its first key.
    fn count_writes(&mut self, slot: Slot, batch: &Batch<'_>) {
        let ShardState { shard, meter, .. } = &mut self.shards[slot];
        let ops = &batch.operations.ops;
        self.meter.count_keys(Operation::Write, ops.len() - batch.commands.len());
        self.meter.count_keys(Operation::Command, batch.commands.len());
        let keys = ops.iter().map(|op| (op.keyspace, op.key));
        self.meter.count_accesses((*shard, meter), Access::Write, ops.len(), keys);
    }

    /// Moves the applied index and the log time to `entry`.
    fn advance_applied(&mut self, slot: Slot, entry: &Entry) {
        let ShardState { tree, replica, .. } = &mut self.shards[slot];
        assert_eq!(entry.index, replica.applied + 1, "entries must be applied in order and without gaps");
        assert!(entry.log_time_ms >= replica.log_time_ms, "log time must not decrease");
        replica.applied = entry.index;
        replica.applied_term = entry.term;
        replica.log_time_ms = entry.log_time_ms;
        replica.sessions.set_log_time(entry.log_time_ms);
        tree.visibility().set_log_time(entry.log_time_ms);
    }

    /// Reports an entry to the observer, unless a repair has applied it for the second time.
    fn report_applied(&mut self, slot: Slot, entry: &Entry, results: &[WriteResult]) {
        let replica = &mut self.shards[slot].replica;
        if entry.index > replica.max_applied {
            replica.max_applied = entry.index;
            self.env.observer.iter().for_each(|observer| observer.on_apply(entry, results));
        }
    }

    /// Stops the store at a committed entry that it cannot decode.
    fn on_undecodable(&mut self, slot: Slot, index: u64, error: WireError) {
        let expected = format!("a Raft log entry at index {index} that this ringkv release can decode");
        let error = corruption_error(self.shards[slot].shard, &expected, error.to_string());
        self.events.push(Event::Failed(error));
    }

    /// Replies to an applied write of `bytes` bytes, or queues the reply until it is due.
    fn send_or_delay_reply(&mut self, slot: Slot, write: &AcceptedWrite, results: &[WriteResult], bytes: usize) {
        let reply_to = write.reply_to;
        let now_ns = self.env.timing.iteration_start().boot_ns;
        let Some(due_ns) = self.throttle.write.charge(now_ns, bytes).filter(|_| !write.is_lock_write) else {
            return self.replies().send_write_reply(Some(slot), reply_to, results);
        };
        self.counters.writes_throttled += 1;
        let reply = DelayedReply { due_ns, shard: self.shards[slot].shard, reply_to, results: results.to_vec() };
        self.throttle.write.delay(reply);
    }

    /// Pins the replica's state, if the store has room. The snapshot of a replayed entry has most likely ended.
    fn apply_cut(&mut self, slot: Slot, entry: &Entry, id: PinId) {
        let state = &self.shards[slot];
        let tenant = self.consensus.holds.tenant_of(state.shard, id);
        if entry.index > state.replica.recovered_commit
            && !state.replica.is_rebuilding()
            && self.pins.find(state.shard, id).is_none()
            && self.pins.make_room(self.env, (state.shard, tenant), true, self.counters).is_ok()
        {
            let now = self.env.timing.iteration_start();
            let pin = Pin::new(now, state, (id, tenant), entry.log_time_ms, Some(entry.term));
            self.pins.insert(self.env, pin, self.counters);
        }
    }

    fn apply_seal(&mut self, slot: Slot, entry: &Entry) {
        let ShardState { shard, replica, .. } = &mut self.shards[slot];
        replica.sessions.seal = Some(Seal { shard: *shard, index: entry.index, term: entry.term });
        self.counters.shards_sealed += 1;
        self.events.push(Event::Sealed);
    }

    fn apply_map(&mut self, slot: Slot, entry: &Entry, map: Arc<ClusterMap>) {
        let version = version::new(entry.index, 0);
        self.shards[slot].tree.put(version, INTERNAL_KEYSPACE, MAP_KEY, Bytes::copy_from_slice(&entry.body));
        self.events.push(Event::MapApplied(map));
    }
}
