//! Applies committed entries to the tree, in index order.
//!
//! The session table filters each operation, so that a retried write takes effect once (Raft dissertation §6.3). The
//! outcome depends only on the log, so all replicas compute the same results.

use crate::host::Host;
use crate::store::Store;
use crate::store::shard_state::ShardState;
use crate::store::slot::Slot;
use bytes::Bytes;
use ringkv_core::effects::Committed;
use ringkv_core::sessions::ApplyDecision;
use ringkv_storage::tree::LookupKey;
use ringkv_wire::entry::{Entry, EntryKind, OpKind, Operations};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::status::Status;

impl<H: Host> Store<H> {
    /// Applies a committed entry. While a repair has paused applying, the entry is left for the replay.
    pub(super) fn apply(&mut self, slot: Slot, committed: Committed) {
        let Committed { entry, token } = committed;
        let replica = &mut self.shards[slot].replica;
        assert_eq!(entry.index, replica.last_delivered + 1, "Raft must deliver entries in order and without gaps");
        replica.last_delivered = entry.index;
        if !replica.repair.apply_paused {
            self.apply_entry(slot, &entry, token);
        }
    }

    /// Applies the next entry. A nonzero `token` identifies a local proposal whose client is waiting for the reply.
    pub(super) fn apply_entry(&mut self, slot: Slot, entry: &Entry, token: u64) {
        let ShardState { tree, replica, .. } = &mut self.shards[slot];
        assert_eq!(entry.index, replica.applied + 1, "entries must be applied in order and without gaps");
        assert!(entry.log_time_ms >= replica.log_time_ms, "log time must not decrease");
        replica.applied = entry.index;
        replica.applied_term = entry.term;
        replica.log_time_ms = entry.log_time_ms;
        replica.sessions.set_log_time(entry.log_time_ms);
        tree.set_log_time(entry.log_time_ms);
        let replayed = entry.index <= replica.max_applied;
        replica.max_applied = replica.max_applied.max(entry.index);
        let results = match entry.kind {
            EntryKind::Operations => self.apply_operations(slot, entry),
            EntryKind::Configuration => {
                // Copy the body, because it may share the buffer of a whole frame or WAL batch.
                replica.applied_config = (entry.index, Bytes::copy_from_slice(&entry.body));
                Vec::new()
            }
            EntryKind::Map => {
                self.apply_map(slot, entry);
                Vec::new()
            }
            EntryKind::Empty | EntryKind::AdvanceTime => Vec::new(),
        };
        if let Some(observer) = self.observer.as_ref().filter(|_| !replayed) {
            observer.on_apply(entry, &results);
        }
        if token == 0 {
            return;
        }
        if let Some(reply_to) = self.shards[slot].replica.take_write(token) {
            // Every replica computes the same results, so only the replying one counts them.
            for result in results.iter().filter(|r| (r.status, r.version) != (Status::Ok, entry.index)) {
                self.count_unexecuted(result);
            }
            self.send_or_delay_reply(slot, reply_to, results, entry.body.len());
        }
    }

    /// Executes the entry's operations that the session table accepts, and returns one result per operation.
    fn apply_operations(&mut self, slot: Slot, entry: &Entry) -> Vec<WriteResult> {
        let state = &mut self.shards[slot];
        // This should not fail: the leader decoded the body before proposing it, and every copy is checksummed.
        let Ok(body) = Operations::decode_borrowed(&entry.body) else {
            tracing::error!(
                "store {} skips the committed entry {} of shard {}, which it cannot decode; please report this bug",
                self.config.id,
                entry.index,
                entry.shard
            );
            return Vec::new();
        };
        if entry.generation != state.generation {
            return body.ops.iter().map(|_| WriteResult { status: Status::Moved, version: 0 }).collect();
        }
        state.replica.sessions.begin_entry(body.client, body.first_open_seq, entry.log_time_ms);
        let mut results = Vec::with_capacity(body.ops.len());
        // The iterator is lazy: `write_batch` drives it, which also fills `results`.
        let to_execute = body.ops.iter().filter(|op| {
            let decision = state.replica.sessions.apply_one(body.client, op, entry.log_time_ms, entry.index);
            results.push(match decision {
                ApplyDecision::Execute => WriteResult { status: Status::Ok, version: entry.index },
                ApplyDecision::Duplicate(result) => result,
                ApplyDecision::Reject(status) => WriteResult { status, version: 0 },
            });
            decision == ApplyDecision::Execute
        });
        let writes = to_execute.map(|op| match op.kind {
            OpKind::Put => (LookupKey::new(op.keyspace, op.key), Some(op.value)),
            OpKind::Delete => (LookupKey::new(op.keyspace, op.key), None),
        });
        state.tree.write_batch(entry.index, &entry.body, writes);
        results
    }
}
