//! Committed entries go into the tree, exactly once.

use crate::host::Host;
use crate::store::Store;
use crate::store::slot::Slot;
use ringkv_core::effects::Committed;
use ringkv_core::sessions::ApplyDecision;
use ringkv_storage::tree::LookupKey;
use ringkv_wire::entry::{Entry, EntryKind, OpKind, Operations};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::status::Status;

impl<H: Host> Store<H> {
    /// Takes a committed entry: applies it, or leaves it to the redo while the tree is being repaired.
    pub(super) fn apply(&mut self, slot: Slot, committed: Committed) {
        let Committed { entry, token } = committed;
        let replica = &mut self.shards[slot].replica;
        assert_eq!(entry.index, replica.last_delivered + 1, "entries are handed out in order");
        replica.last_delivered = entry.index;
        if !replica.repair.apply_paused {
            self.apply_entry(slot, &entry, token);
        }
    }

    pub(super) fn apply_entry(&mut self, slot: Slot, entry: &Entry, token: u64) {
        let state = &mut self.shards[slot];
        assert_eq!(entry.index, state.replica.applied + 1, "entries are applied in order");
        assert!(entry.log_time_ms >= state.replica.log_time_ms, "log time goes back");
        state.replica.applied = entry.index;
        state.replica.applied_term = entry.term;
        state.replica.log_time_ms = entry.log_time_ms;
        state.replica.sessions.set_log_time(entry.log_time_ms);
        state.tree.set_log_time(entry.log_time_ms);
        let replayed = entry.index <= state.replica.max_applied;
        state.replica.max_applied = state.replica.max_applied.max(entry.index);
        let results = match entry.kind {
            EntryKind::Operations => self.apply_operations(slot, entry),
            EntryKind::Empty | EntryKind::Configuration | EntryKind::AdvanceTime => Vec::new(),
        };
        if let Some(observer) = self.observer.as_ref().filter(|_| !replayed) {
            observer.on_apply(entry, &results);
        }
        if token == 0 {
            return;
        }
        if let Some(reply_to) = self.shards[slot].replica.take_write(token) {
            // Counted where it is answered: every replica comes to the same verdict.
            for result in results.iter().filter(|r| (r.status, r.version) != (Status::Ok, entry.index)) {
                self.count_unexecuted(result);
            }
            self.send_or_delay_reply(slot, reply_to, results, entry.body.len());
        }
    }

    fn apply_operations(&mut self, slot: Slot, entry: &Entry) -> Vec<WriteResult> {
        let state = &mut self.shards[slot];
        // The leader decoded this body before it proposed it, and every copy proved its checksum since.
        let Ok(body) = Operations::decode_borrowed(&entry.body) else {
            tracing::error!(shard = %entry.shard, index = entry.index, "a committed body cannot be read; skipped by all");
            return Vec::new();
        };
        if entry.generation != state.generation {
            return body.ops.iter().map(|_| WriteResult { status: Status::Moved, version: 0 }).collect();
        }
        state.replica.sessions.begin_entry(body.client, body.first_open_seq, entry.log_time_ms);
        let mut results = Vec::with_capacity(body.ops.len());
        let to_execute = body.ops.iter().filter(|op| {
            let decision =
                state.replica.sessions.apply_one(body.client, op.seq, op.expiry_ms, entry.log_time_ms, entry.index);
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
