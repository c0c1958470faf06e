//! Writes: checked, answered from the session table, or proposed.

use crate::host::Host;
use crate::store::Store;
use crate::store::net::ReplyTo;
use crate::store::slot::Slot;
use bytes::Bytes;
use ringkv_core::raft::Input;
use ringkv_core::sessions::ProposeDecision;
use ringkv_storage::tree::LookupKey;
use ringkv_wire::entry::{EntryKind, Operations};
use ringkv_wire::ids::Now;
use ringkv_wire::msg::client::{WriteRequest, WriteResult};
use ringkv_wire::status::Status;

/// What an operation in flight may add to the session table, bytes.
const OUTCOME_BYTES: usize = 64;

impl<H: Host> Store<H> {
    pub(crate) fn on_write_request(&mut self, now: Now, reply_to: ReplyTo, body: Bytes) {
        let Ok(request) = WriteRequest::decode(body) else { return self.reject(reply_to, Status::Malformed) };
        let header = request.header;
        let slot = match self.leader_slot(header.shard, header.generation) {
            Ok(slot) => slot,
            Err((slot, status)) => return self.reject_with(reply_to, self.status_header(slot, status)),
        };
        let Ok(ops) = Operations::decode_borrowed(&request.body) else {
            return self.reject(reply_to, Status::Malformed);
        };
        if header.deadline_ms == 0 {
            return self.reject_with(reply_to, self.status_header(Some(slot), Status::Expired));
        }
        let (state, map) = (&self.shards[slot], &self.config.map);
        let keys = ops.ops.iter().map(|op| LookupKey::new(op.keyspace, op.key));
        if let Some(status) = keys.filter_map(|key| state.check_ownership(map, key)).next() {
            return self.reject_with(reply_to, self.status_header(Some(slot), status));
        }
        // What became of an earlier attempt is told whether there is room or not.
        if let Err(results) = self.check_sessions(now, slot, &ops) {
            results.iter().for_each(|result| self.count_unexecuted(result));
            return self.send_write_reply(slot, reply_to, &results);
        }
        if self.wal.is_disk_full() {
            return self.reject_with(reply_to, self.status_header(Some(slot), Status::DiskFull));
        }
        if self.is_overloaded(slot) {
            return self.reject_with(reply_to, self.status_header(Some(slot), Status::Busy));
        }
        self.propose(now, slot, reply_to, &request.body, ops.ops.len());
    }

    /// Flushes do not keep up, or what is proposed may not fit the session table.
    fn is_overloaded(&self, slot: Slot) -> bool {
        let replica = &self.shards[slot].replica;
        self.is_memory_full()
            || self.wal.is_backlogged(&self.config.limits)
            || replica.sessions.bytes() + replica.pending_write_ops * OUTCOME_BYTES > self.config.limits.session_bytes
    }

    /// `Err` holds the answers when nothing is left to be proposed. The whole body is one entry: it is proposed when one of
    /// its operations is new, and apply then answers each for itself.
    fn check_sessions(&self, now: Now, slot: Slot, ops: &Operations<&[u8]>) -> Result<(), Vec<WriteResult>> {
        let replica = &self.shards[slot].replica;
        let log_time_ms = replica.raft.log_time_now(now);
        let mut results = Vec::new();
        for op in &ops.ops {
            results.push(
                match replica.sessions.check(ops.client, ops.first_open_seq, op.seq, op.expiry_ms, log_time_ms) {
                    ProposeDecision::Propose => return Ok(()),
                    ProposeDecision::Duplicate(result) => result,
                    ProposeDecision::Reject(status) => WriteResult { status, version: 0 },
                },
            );
        }
        Err(results)
    }

    /// Counts an answer that needed nothing to be run.
    pub(super) fn count_unexecuted(&mut self, result: &WriteResult) {
        match result.status {
            Status::Ok => self.counters.duplicates += 1,
            Status::ExpiryWindow => self.counters.expired += 1,
            Status::StaleSequence => self.counters.stale_sequence += 1,
            Status::Busy => self.counters.busy += 1,
            _ => {}
        }
    }

    fn propose(&mut self, now: Now, slot: Slot, reply_to: ReplyTo, body: &[u8], ops: usize) {
        let token = self.consensus.new_token();
        // A copy of its own: the log's window and the memtable keep it long after the receive buffer should be gone.
        let body = Bytes::copy_from_slice(body);
        let body_crc = ringkv_wire::checksum(&body);
        self.wal.add_unsubmitted(body.len());
        self.shards[slot].replica.pending_writes.insert(token, (reply_to, ops));
        self.shards[slot].replica.pending_write_ops += ops;
        self.step(slot, now, Input::Propose { kind: EntryKind::Operations, body, body_crc, token });
    }
}
