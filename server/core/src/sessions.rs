//! Exactly once: what became of each client's operations (PROTOCOL.md §8).
//!
//! Per client the table keeps the floor, outcomes by sequence, and the highest expiry it accepted. An outcome goes when the
//! floor or its expiry passes it; the record goes only when log time has passed that highest expiry; nothing is dropped by
//! count. Every rule looks only at entries and their log times, so the same entries give the same table on every replica.
//! What is logically gone is swept out of memory a little later, in buckets, and never seen before that.

mod codec;
mod record;

use record::{Outcome, Record};
use ringkv_wire::ids::ClientId;
use ringkv_wire::limits::EXPIRY_WINDOW_MS;
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::status::Status;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// What a leader may do with an operation before proposing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposeDecision {
    /// Propose it: apply decides.
    Propose,
    /// It was applied: this is the answer it had.
    Duplicate(WriteResult),
    /// Not to be proposed: `ExpiryWindow`, `BelowFloor`, or `Busy` (the table is over its byte budget).
    Reject(Status),
}

/// What apply does with an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyDecision {
    /// Run it. Its outcome (`Ok`, version = the entry's index) is recorded already.
    Execute,
    /// It ran before: do not run it, answer this.
    Duplicate(WriteResult),
    /// Do not run it: `ExpiryWindow` or `BelowFloor`.
    Reject(Status),
}

/// Log time of one bucket of the sweep, ms.
const EXPIRY_BUCKET_MS: u64 = 4_096;

/// The table of one shard.
#[derive(Clone, Debug)]
pub struct Sessions {
    budget_bytes: usize,
    bytes: usize,
    /// The highest log time seen, ms.
    log_time_ms: u64,
    clients: BTreeMap<ClientId, Record>,
    /// Clients to look at once log time has passed the bucket (expiry / [`SWEEP_MS`]). A client may stand in it in vain.
    expiry_buckets: BTreeMap<u64, BTreeSet<ClientId>>,
}

impl Sessions {
    /// An empty table. Beyond `budget_bytes` new operations are refused before they are proposed.
    pub fn new(budget_bytes: usize) -> Sessions {
        Sessions { budget_bytes, bytes: 0, log_time_ms: 0, clients: BTreeMap::new(), expiry_buckets: BTreeMap::new() }
    }

    /// The leader's question before it proposes. `log_time_ms`: what it would stamp now. Applies the rules of
    /// [`Sessions::apply_one`] to the table as it is; entries on their way may change what apply says.
    pub fn check(
        &self,
        client: ClientId,
        first_open_seq: u64,
        seq: u64,
        expiry_ms: u64,
        log_time_ms: u64,
    ) -> ProposeDecision {
        let now = log_time_ms.max(self.log_time_ms);
        match decide(self.clients.get(&client), first_open_seq, seq, expiry_ms, now) {
            ApplyDecision::Duplicate(result) => ProposeDecision::Duplicate(result),
            ApplyDecision::Reject(status) => ProposeDecision::Reject(status),
            ApplyDecision::Execute if self.bytes >= self.budget_bytes => ProposeDecision::Reject(Status::Busy),
            ApplyDecision::Execute => ProposeDecision::Propose,
        }
    }

    /// An entry of this client begins: its floor holds for all its operations. `log_time_ms`: the entry's.
    pub fn begin_entry(&mut self, client: ClientId, first_open_seq: u64, log_time_ms: u64) {
        self.set_log_time(log_time_ms);
        let now = self.log_time_ms;
        // A record whose highest expiry has passed is gone, swept or not.
        if self.clients.get(&client).is_some_and(|record| record.highest_expiry_ms <= now) {
            self.remove(client);
        }
        let record = self.clients.entry(client).or_insert_with(|| {
            self.bytes += record::RECORD_BYTES;
            // Nothing was accepted yet: if nothing is, the next sweep takes it.
            self.expiry_buckets.entry(now / EXPIRY_BUCKET_MS).or_default().insert(client);
            Record::default()
        });
        self.bytes -= record.advance_first_open_seq(first_open_seq);
    }

    /// One operation of the entry, after [`Sessions::begin`] for this client. `index`: the entry's.
    pub fn apply_one(
        &mut self,
        client: ClientId,
        seq: u64,
        expiry_ms: u64,
        log_time_ms: u64,
        index: u64,
    ) -> ApplyDecision {
        let now = self.log_time_ms.max(log_time_ms);
        let entry = self.clients.entry(client);
        let existing = if let Entry::Occupied(record) = &entry { Some(record.get()) } else { None };
        let decision = decide(existing, existing.map_or(0, |record| record.first_open_seq), seq, expiry_ms, now);
        if decision != ApplyDecision::Execute {
            return decision;
        }
        let result = WriteResult { status: Status::Ok, version: index };
        let record = entry.or_insert_with(|| {
            self.bytes += record::RECORD_BYTES;
            Record::default()
        });
        self.bytes += record.insert(Outcome { seq, expiry_ms, result });
        let bucket = expiry_ms / EXPIRY_BUCKET_MS;
        if record.last_bucket != bucket {
            record.last_bucket = bucket;
            self.expiry_buckets.entry(bucket).or_default().insert(client);
        }
        ApplyDecision::Execute
    }

    /// Log time moved on (any entry, also ticks): forgets what it has passed.
    pub fn set_log_time(&mut self, log_time_ms: u64) {
        if log_time_ms <= self.log_time_ms {
            return;
        }
        self.log_time_ms = log_time_ms;
        while let Some(bucket) =
            self.expiry_buckets.first_entry().filter(|first| *first.key() < log_time_ms / EXPIRY_BUCKET_MS)
        {
            for client in bucket.remove() {
                self.expire_client(client);
            }
        }
    }

    fn expire_client(&mut self, client: ClientId) {
        let Some(record) = self.clients.get_mut(&client) else { return };
        if record.highest_expiry_ms <= self.log_time_ms {
            return self.remove(client);
        }
        self.bytes -= record.drop_expired(self.log_time_ms);
    }

    fn remove(&mut self, client: ClientId) {
        if let Some(record) = self.clients.remove(&client) {
            self.bytes -= record.bytes();
        }
    }

    /// Memory it takes, roughly.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// At half its budget the table asks for ticks, so that log time passes what can go.
    pub fn needs_time_advance(&self) -> bool {
        self.bytes > self.budget_bytes / 2
    }

    /// Records that log time has not passed.
    fn live_records(&self) -> impl Iterator<Item = (&ClientId, &Record)> {
        self.clients.iter().filter(|(_, record)| record.highest_expiry_ms > self.log_time_ms)
    }
}

/// The rules, in order: below the floor; known; outside the window; new.
fn decide(record: Option<&Record>, first_open_seq: u64, seq: u64, expiry_ms: u64, now_ms: u64) -> ApplyDecision {
    let record = record.filter(|record| record.highest_expiry_ms > now_ms);
    if seq < record.map_or(first_open_seq, |record| record.first_open_seq.max(first_open_seq)) {
        return ApplyDecision::Reject(Status::StaleSequence);
    }
    let existing = record.and_then(|record| record.get(seq)).filter(|outcome| outcome.expiry_ms > now_ms);
    if let Some(outcome) = existing {
        return ApplyDecision::Duplicate(outcome.result);
    }
    // Expiry in (L, L + window].
    if expiry_ms <= now_ms || expiry_ms - now_ms > EXPIRY_WINDOW_MS {
        return ApplyDecision::Reject(Status::ExpiryWindow);
    }
    ApplyDecision::Execute
}
