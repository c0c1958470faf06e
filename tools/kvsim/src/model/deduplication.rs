//! The model's session table (`wire/PROTOCOL.md` §8). It frees nothing, and only ignores what has expired.

use ringkv_wire::entry::Operation;
use ringkv_wire::limits::{EXPIRY_WINDOW_MS, RECORDED_OUTPUT_BYTES_MAX};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::status::Status;
use std::collections::BTreeMap;

/// The operations that one client has executed in one shard.
#[derive(Clone, Default)]
pub(super) struct ClientHistory {
    first_open_seq: u64,
    /// The log time from which the shard has forgotten the client.
    forgotten_ms: u64,
    /// Each operation by sequence number, with the result that a retry gets.
    executed: BTreeMap<u64, (Operation, WriteResult)>,
}

impl ClientHistory {
    /// Starts an entry of this client, which has the log time `now_ms`.
    pub(super) fn begin_entry(&mut self, first_open_seq: u64, now_ms: u64) {
        let known = if now_ms < self.forgotten_ms { self.first_open_seq } else { 0 };
        self.first_open_seq = known.max(first_open_seq);
    }

    /// Returns the result of an operation that must not be executed, or `None` for a new one.
    pub(super) fn answer(&self, op: &Operation, now_ms: u64) -> Option<WriteResult> {
        let reject = |status| Some(WriteResult::new(status, 0));
        match self.executed.get(&op.seq).filter(|(first, _)| now_ms < first.expiry_ms) {
            _ if op.seq < self.first_open_seq => reject(Status::StaleSequence),
            Some((first, result)) if first == op => Some(result.clone()),
            Some(_) => reject(Status::IdentityConflict),
            None if (now_ms + 1..=now_ms + EXPIRY_WINDOW_MS).contains(&op.expiry_ms) => None,
            None => reject(Status::ExpiryWindow),
        }
    }

    /// Records the result of an executed operation.
    pub(super) fn record(&mut self, op: Operation, result: &WriteResult) {
        let is_kept = result.output.len() <= RECORDED_OUTPUT_BYTES_MAX;
        let for_retry = if is_kept { result.clone() } else { WriteResult::new(Status::ResultEvicted, result.version) };
        self.forgotten_ms = self.forgotten_ms.max(op.expiry_ms);
        self.executed.insert(op.seq, (op, for_retry));
    }
}
