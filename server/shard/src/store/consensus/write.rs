//! Writes: checked, answered from the session table, or proposed.

use crate::host::Host;
use crate::store::Store;
use crate::store::consensus::replica::ReplyTo;
use bytes::Bytes;
use ringkv_core::raft::{Input, Role};
use ringkv_core::sessions::ProposeDecision;
use ringkv_storage::tree::LookupKey;
use ringkv_wire::entry::{EntryKind, Operations};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::{Generation, Now, ShardId};
use ringkv_wire::msg::client::{WriteRequest, WriteResult, encode_write_reply};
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
        let (replica, map) = (&self.replicas[slot], &self.config.map);
        let keys = ops.ops.iter().map(|op| LookupKey::new(op.keyspace, op.key));
        if let Some(status) = keys.filter_map(|key| replica.check_ownership(map, key)).next() {
            return self.reject_with(reply_to, self.status_header(Some(slot), status));
        }
        // What became of an earlier attempt is told whether there is room or not.
        if let Err(results) = self.check_sessions(now, slot, &ops) {
            results.iter().for_each(|result| self.count_unexecuted(result));
            return self.send_write_reply(slot, reply_to, &results);
        }
        if self.disk_full {
            return self.reject_with(reply_to, self.status_header(Some(slot), Status::DiskFull));
        }
        if self.is_overloaded(slot) {
            return self.reject_with(reply_to, self.status_header(Some(slot), Status::Busy));
        }
        self.propose(now, slot, reply_to, &request.body, ops.ops.len());
    }

    /// The slot of a shard that this replica leads, or why the request is refused.
    pub(crate) fn leader_slot(&self, shard: ShardId, generation: Generation) -> Result<usize, (Option<usize>, Status)> {
        if self.failed.is_some() {
            return Err((None, Status::StoreFailed));
        }
        if !self.admitted {
            return Err((None, Status::Starting));
        }
        let Some(slot) = self.slot(shard) else { return Err((None, Status::Moved)) };
        let replica = &self.replicas[slot];
        if replica.generation != generation {
            return Err((Some(slot), Status::Moved));
        }
        if replica.raft.role() != Role::Leader {
            return Err((Some(slot), Status::NotLeader));
        }
        if let Some(status) = self.unavailable_status(slot) {
            return Err((Some(slot), status));
        }
        Ok(slot)
    }

    /// Flushes do not keep up, or what is proposed may not fit the session table.
    fn is_overloaded(&self, slot: usize) -> bool {
        let replica = &self.replicas[slot];
        self.is_memory_full()
            || self.is_wal_backlogged()
            || replica.sessions.bytes() + replica.pending_write_ops * OUTCOME_BYTES > self.config.limits.session_bytes
    }

    /// The memtables are far beyond their budget: nothing more is taken in until flushes catch up.
    pub(crate) fn is_memory_full(&self) -> bool {
        self.engine.memtable_bytes() > self.config.limits.memtable_bytes_max()
    }

    /// The log does not keep up, or waits for a segment: what comes in now would gather before it. It must stay less than the
    /// half segment that a disk which turns out to be full still has for it.
    pub(crate) fn is_wal_backlogged(&self) -> bool {
        (self.wal.queued_bytes() + self.unsubmitted_bytes) as u64 > self.config.limits.segment_bytes / 4
    }

    /// `Err` holds the answers when nothing is left to be proposed. The whole body is one entry: it is proposed when one of
    /// its operations is new, and apply then answers each for itself.
    fn check_sessions(&self, now: Now, slot: usize, ops: &Operations<&[u8]>) -> Result<(), Vec<WriteResult>> {
        let replica = &self.replicas[slot];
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
    pub(crate) fn count_unexecuted(&mut self, result: &WriteResult) {
        match result.status {
            Status::Ok => self.counters.duplicates += 1,
            Status::ExpiryWindow => self.counters.expired += 1,
            Status::StaleSequence => self.counters.stale_sequence += 1,
            Status::Busy => self.counters.busy += 1,
            _ => {}
        }
    }

    fn propose(&mut self, now: Now, slot: usize, reply_to: ReplyTo, body: &[u8], ops: usize) {
        let token = self.new_token();
        // A copy of its own: the log's window and the memtable keep it long after the receive buffer should be gone.
        let body = Bytes::copy_from_slice(body);
        let body_crc = ringkv_wire::checksum(&body);
        self.unsubmitted_bytes += body.len();
        self.replicas[slot].pending_writes.insert(token, (reply_to, ops));
        self.replicas[slot].pending_write_ops += ops;
        self.step(slot, now, Input::Propose { kind: EntryKind::Operations, body, body_crc, token });
    }

    pub(crate) fn new_token(&mut self) -> u64 {
        self.next_token += 1;
        self.next_token
    }

    pub(crate) fn send_write_reply(&mut self, slot: usize, reply_to: ReplyTo, results: &[WriteResult]) {
        self.counters.writes += results.len() as u64;
        let mut header = self.status_header(Some(slot), Status::Ok);
        header.store_us = reply_to.elapsed_us(self.host.now());
        if let Some(out) = self.conns.reply_buffer(reply_to.conn) {
            frame::encode_with(Kind::WriteReply, reply_to.id, out, |body| encode_write_reply(&header, results, body));
        }
    }
}
