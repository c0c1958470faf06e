//! Executes the operations of one entry: plain writes and commands, in order.

use super::Batch;
use super::load::Inputs;
use crate::store::consensus::apply::change_logs::record_changes;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::ApplyHandler;
use crate::store::shard_state::{ShardState, Slot};
use bytes::Bytes;
use ringkv_core::command::{Stored, evaluate};
use ringkv_core::lock_queue::LockQueues;
use ringkv_core::sessions::{ApplyDecision, Sessions};
use ringkv_storage::tree::{LookupKey, Write};
use ringkv_wire::command::{Check, Command, Condition, encode_results};
use ringkv_wire::entry::{Entry, EntryRequest, OpKind, Operation};
use ringkv_wire::ids::{ClientId, KeyspaceId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::status::Status;
use ringkv_wire::value::NEVER_MS;
use ringkv_wire::version;

impl ApplyHandler<'_> {
    /// Executes the operations that the session table accepts. `inputs` has the state of all keys that the commands
    /// read. Returns one result per operation, and the bytes of values that an entry with commands has written.
    pub(super) fn apply_operations(
        &mut self,
        slot: Slot,
        entry: &Entry,
        batch: &Batch<'_>,
        inputs: Inputs,
    ) -> (Vec<WriteResult>, usize) {
        let ShardState { shard, tree, replica, generation, .. } = &mut self.shards[slot];
        let requests = &batch.operations.requests[..];
        let ops = &batch.operations.ops;
        if entry.generation != *generation {
            return (vec![WriteResult::new(Status::Moved, 0); ops.len()], 0);
        }
        let locks = &replica.transactions;
        debug_assert!(
            batch.locks().all(|it| match it.writes {
                true => !locks.blocks_write(it.keyspace, it.key),
                false => !locks.blocks_read(it.keyspace, it.key),
            }),
            "a write must not conflict with a prepared part"
        );
        let logs = &replica.sessions.change_logs;
        let is_watched = !logs.is_empty() && ops.iter().any(|op| logs.get(op.keyspace).is_some());
        let queues = self.consensus.lock_queues.get(&(*shard, *generation));
        let is_awaited = queues.is_some_and(|queues| ops.iter().any(|op| queues.contains(op.keyspace, op.key)));
        let mut admission = Admission {
            sessions: &mut replica.sessions,
            requests,
            client: requests[0].client,
            entry,
            results: Vec::with_capacity(ops.len()),
        };
        if batch.commands.is_empty() && !is_watched && !is_awaited {
            // The iterator is lazy: `write_batch` drives it, which also fills the results.
            let writes = ops.iter().filter_map(|op| {
                let version = admission.admit(op)?;
                let key = LookupKey::new(op.keyspace, op.key);
                let value = (op.kind == OpKind::Put).then_some(op.value);
                if value.is_none() {
                    replica.removals.record(key.hash, entry.index);
                }
                Some(Write { key, value, version, expiry_ms: NEVER_MS })
            });
            tree.write_batch(entry.index, &entry.body, writes);
            return (admission.results, 0);
        }
        let mut state = EntryState::new(inputs, ops.len());
        let mut commands = batch.commands.iter();
        for op in ops {
            let command = if op.kind == OpKind::Command { commands.next() } else { None };
            let Some(version) = admission.admit(op) else { continue };
            let Some(command) = command else {
                let put =
                    (op.kind == OpKind::Put).then(|| Stored::new(version, NEVER_MS, entry.body.slice_ref(op.value)));
                state.write(op.keyspace, entry.body.slice_ref(op.key), version, put);
                continue;
            };
            let result = state.execute(op.keyspace, command, version, entry.log_time_ms);
            self.counters.commands += 1;
            self.counters.commands_aborted += u64::from(result.status == Status::Aborted);
            admission.set_result(op, result);
        }
        (admission.results, self.write_to_tree(slot, entry, &state, Some(batch)))
    }

    /// Carries out the writes of an entry, whose client operations are `batch`. Returns the bytes of their values.
    pub(super) fn write_to_tree(
        &mut self,
        slot: Slot,
        entry: &Entry,
        state: &EntryState,
        batch: Option<&Batch<'_>>,
    ) -> usize {
        let ShardState { shard, tree, replica, generation, .. } = &mut self.shards[slot];
        let writes = state.writes.iter().map(OwnedWrite::borrowed);
        let mut written_bytes = 0;
        let counted = writes.clone().inspect(|write| {
            written_bytes += write.value.map_or(0, <[u8]>::len);
            if write.value.is_none() || write.expiry_ms != NEVER_MS {
                replica.removals.record(write.key.hash, entry.index);
            }
        });
        tree.write_batch(entry.index, &entry.body, counted);
        let logs = &mut replica.sessions.change_logs;
        if !logs.is_empty() && state.writes.iter().any(|write| logs.get(write.keyspace).is_some()) {
            replica.expiries.set_timers(tree, logs, &mut replica.sweeps.schedule, writes.clone());
            record_changes(tree, logs, entry, writes);
            if replica.sweeps.schedule.has_obsolete_batch() {
                self.env.mailbox.post(TaskResult::TimersReplaced(*shard));
            }
        }
        if let Some(queues) = self.consensus.lock_queues.get_mut(&(*shard, *generation)) {
            state.update_lock_queues(queues, batch, entry.log_time_ms, self.env.timing.iteration_start().boot_ns);
        }
        written_bytes
    }
}

/// Passes the operations of an entry through the session table, and collects their results.
struct Admission<'a> {
    sessions: &'a mut Sessions,
    /// The requests that have not begun yet.
    requests: &'a [EntryRequest],
    /// The client of the current request.
    client: ClientId,
    entry: &'a Entry,
    results: Vec<WriteResult>,
}

impl Admission<'_> {
    /// Adds the result of the entry's next operation. Returns its version if the caller must execute it.
    #[inline]
    fn admit(&mut self, op: &Operation<&[u8]>) -> Option<u64> {
        let position = self.results.len();
        if let [next, later @ ..] = self.requests
            && next.positions.start == position
        {
            self.client = next.client;
            self.requests = later;
            self.sessions.begin_entry(next.client, next.first_open_seq, self.entry.log_time_ms);
        }
        if let Some(status) = op.kind.refusal() {
            self.results.push(WriteResult::new(status, 0));
            return None;
        }
        let version = version::new(self.entry.index, position);
        let (result, executed) = match self.sessions.apply_one(self.client, op, self.entry.log_time_ms, version) {
            ApplyDecision::Execute => (WriteResult::new(Status::Ok, version), Some(version)),
            ApplyDecision::Duplicate(result) => (result, None),
            ApplyDecision::Reject(status) => (WriteResult::new(status, 0), None),
        };
        self.results.push(result);
        executed
    }

    /// Replaces the result of the command that was admitted last.
    fn set_result(&mut self, op: &Operation<&[u8]>, result: WriteResult) {
        // `admit` has already recorded a success without output.
        if !result.output.is_empty() {
            self.sessions.set_result(self.client, op.seq, &result);
            self.results.pop();
            self.results.push(result);
        }
    }
}

/// The writes of an entry so far, and the keys that its commands read with those writes applied.
pub(super) struct EntryState {
    inputs: Inputs,
    writes: Vec<OwnedWrite>,
}

struct OwnedWrite {
    keyspace: KeyspaceId,
    key: Bytes,
    version: u64,
    /// `None` deletes the key.
    stored: Option<Stored>,
}

impl OwnedWrite {
    fn borrowed(&self) -> Write<'_> {
        Write {
            key: LookupKey::new(self.keyspace, &self.key),
            value: self.stored.as_ref().and_then(|stored| stored.value.as_deref()),
            version: self.version,
            expiry_ms: self.stored.as_ref().map_or(NEVER_MS, |stored| stored.expiry_ms),
        }
    }
}

impl EntryState {
    pub(super) fn new(inputs: Inputs, writes: usize) -> EntryState {
        EntryState { inputs, writes: Vec::with_capacity(writes) }
    }

    pub(super) fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<&Stored> {
        self.inputs.get(keyspace, key)
    }

    pub(super) fn has_written(&self, keyspace: KeyspaceId, key: &[u8]) -> bool {
        self.writes.iter().any(|write| write.keyspace == keyspace && write.key == key)
    }

    fn execute(&mut self, keyspace: KeyspaceId, command: &Command, version: u64, log_time_ms: u64) -> WriteResult {
        match evaluate(command, |key| self.inputs.get(keyspace, key), version, log_time_ms) {
            Ok(evaluation) => {
                evaluation.writes.into_iter().for_each(|(key, stored)| self.write(keyspace, key, version, stored));
                WriteResult { status: Status::Ok, version, output: encode_results(&evaluation.results) }
            }
            Err(abort) => WriteResult { status: Status::Aborted, version, output: abort.encode() },
        }
    }

    /// Tells `queues` the state of each key that the entry has read or written, and the waiters that have left.
    fn update_lock_queues<R>(
        &self,
        queues: &mut LockQueues<R>,
        batch: Option<&Batch<'_>>,
        log_time_ms: u64,
        now_ns: u64,
    ) {
        let writes = self.writes.iter().map(|write| (write.keyspace, &write.key, &write.stored));
        for (keyspace, key, stored) in self.inputs.iter().chain(writes) {
            let left_ms = stored.as_ref().map_or(0, |stored| stored.expiry_ms.saturating_sub(log_time_ms));
            queues.set_held(keyspace, key, now_ns.saturating_add(left_ms.saturating_mul(1_000_000)));
            stored.iter().flat_map(|stored| &stored.value).for_each(|owner| queues.leave(keyspace, key, owner));
        }
        // A waiter gives up by sending the release, whose condition names it.
        for (keyspace, command) in batch.into_iter().flat_map(Batch::commands) {
            if let [Condition { key, check: Check::Value(owner) }] = &command.conditions[..] {
                queues.leave(keyspace, key, owner);
            }
        }
    }

    pub(super) fn write(&mut self, keyspace: KeyspaceId, key: Bytes, version: u64, stored: Option<Stored>) {
        self.inputs.update(keyspace, &key, stored.as_ref());
        self.writes.push(OwnedWrite { keyspace, key, version, stored });
    }
}
