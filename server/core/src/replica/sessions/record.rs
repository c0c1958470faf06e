//! The session table's record of one client.

use crate::share::{Shares, Tenant};
use bytes::Bytes;
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::status::Status;
use std::collections::VecDeque;

/// Approximate memory usage of a record without outcomes, including its map entries.
pub(super) const RECORD_BYTES: usize = 160;
/// Approximate memory usage of one outcome without its output.
const OUTCOME_BYTES: usize = size_of::<Outcome>() + 8;

/// The recorded result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    pub seq: u64,
    pub expiry_ms: u64,
    /// The operation's [checksum](ringkv_wire::entry::Operation::checksum).
    pub checksum: u64,
    pub status: Status,
    pub version: u64,
    pub output: Box<[u8]>,
}

impl Outcome {
    /// Creates the outcome of an operation that succeeded without output.
    pub fn new(seq: u64, expiry_ms: u64, checksum: u64, version: u64) -> Outcome {
        Outcome { seq, expiry_ms, checksum, status: Status::Ok, version, output: Box::default() }
    }

    pub fn result(&self) -> WriteResult {
        WriteResult { status: self.status, version: self.version, output: Bytes::copy_from_slice(&self.output) }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    /// The lowest sequence number that the client may still retry.
    pub first_open_seq: u64,
    /// The highest expiry of any accepted operation.
    pub highest_expiry_ms: u64,
    /// Sorted by sequence number.
    outcomes: VecDeque<Outcome>,
    /// Total size of the outcomes' outputs.
    output_bytes: usize,
    /// The expiry bucket to which the client was last added.
    pub last_bucket: u64,
    /// The client's tenant and the bytes that are charged to it, if this replica has applied a request as the leader.
    pub charged: Option<(Tenant, usize)>,
}

impl Record {
    pub fn new(first_open_seq: u64, highest_expiry_ms: u64) -> Record {
        Record { first_open_seq, highest_expiry_ms, ..Record::default() }
    }

    pub fn bytes(&self) -> usize {
        RECORD_BYTES + self.outcomes.len() * OUTCOME_BYTES + self.output_bytes
    }

    /// Replaces the record's earlier charge in `shares` by its present size.
    pub fn charge(&mut self, tenant: Tenant, shares: &mut Shares) {
        shares.add(tenant, self.bytes());
        self.charged.replace((tenant, self.bytes())).into_iter().for_each(|(owner, bytes)| shares.remove(owner, bytes));
    }

    #[inline]
    fn position(&self, seq: u64) -> usize {
        // Fast path: sequence numbers almost always arrive in increasing order.
        if self.outcomes.back().is_none_or(|last| last.seq < seq) {
            return self.outcomes.len();
        }
        self.outcomes.partition_point(|outcome| outcome.seq < seq)
    }

    pub fn get(&self, seq: u64) -> Option<&Outcome> {
        self.outcomes.get(self.position(seq)).filter(|outcome| outcome.seq == seq)
    }

    pub fn outcomes(&self) -> impl Iterator<Item = &Outcome> {
        self.outcomes.iter()
    }

    /// Records an outcome, replacing any with the same sequence number.
    pub fn insert(&mut self, outcome: Outcome) {
        self.highest_expiry_ms = self.highest_expiry_ms.max(outcome.expiry_ms);
        self.output_bytes += outcome.output.len();
        let position = self.position(outcome.seq);
        match self.outcomes.get_mut(position) {
            None => self.outcomes.push_back(outcome),
            Some(old) if old.seq == outcome.seq => self.output_bytes -= std::mem::replace(old, outcome).output.len(),
            Some(_) => self.outcomes.insert(position, outcome),
        }
    }

    /// Raises the first open sequence and drops the outcomes below it. Returns the bytes freed.
    pub fn advance_first_open_seq(&mut self, first_open_seq: u64) -> usize {
        self.first_open_seq = self.first_open_seq.max(first_open_seq);
        let before = self.bytes();
        let removed = self.outcomes.iter().take_while(|outcome| outcome.seq < self.first_open_seq).count();
        self.output_bytes -= self.outcomes.drain(..removed).map(|outcome| outcome.output.len()).sum::<usize>();
        before - self.bytes()
    }

    /// Drops the outcomes that have expired at `log_time_ms`. Returns the bytes freed.
    pub fn drop_expired(&mut self, log_time_ms: u64) -> usize {
        let before = self.bytes();
        self.outcomes.retain(|outcome| outcome.expiry_ms > log_time_ms);
        self.output_bytes = self.outcomes.iter().map(|outcome| outcome.output.len()).sum();
        before - self.bytes()
    }
}
