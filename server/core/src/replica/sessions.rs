//! The client session table, which deduplicates retried writes (Raft dissertation §6.3; `wire/PROTOCOL.md` §8).
//!
//! For each client, the table stores the first open sequence number, the outcomes by sequence number, and the highest
//! accepted expiry. An outcome is dropped when the first open sequence passes it or when it expires. The client's
//! record is dropped only when log time reaches its highest expiry. Nothing is evicted by count or size.
//!
//! Each outcome keeps a checksum of its operation. A forked process or a cloned virtual machine reuses the client's ID
//! and sequence numbers for other operations, and the table must not take those for retries.
//!
//! The table depends only on the applied entries and their log times, so it is identical on every replica. Expired data
//! becomes invisible immediately; its memory is freed slightly later, one time bucket at a time.
//!
//! Only a leader knows the tenant of a client. It uses that to decide what it proposes, and never encodes it.

mod codec;
mod record;

pub use codec::StoredState;

use crate::change_log::ChangeLogs;
use crate::share::{Shares, Tenant};
use record::{Outcome, Record};
use ringkv_wire::entry::Operation;
use ringkv_wire::ids::{ClientId, ShardId};
use ringkv_wire::limits::{EXPIRY_WINDOW_MS, RECORDED_OUTPUT_BYTES_MAX};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::status::Status;
use std::cell::Cell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// The leader's decision about an operation before proposing it. Returned by [`Sessions::check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposeDecision {
    /// Propose the operation. The final decision is made when the entry is applied.
    Propose,
    /// The operation was already applied. Reply with this recorded result.
    Duplicate(WriteResult),
    /// Reject the operation with a status of [`ApplyDecision::Reject`].
    Reject(Status),
}

/// The decision about an operation in a committed entry. Returned by [`Sessions::apply_one`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyDecision {
    /// Execute the operation. Its outcome is recorded as `Ok`, unless [`Sessions::set_result`] replaces it.
    Execute,
    /// The operation was already applied. Skip it and reply with this recorded result.
    Duplicate(WriteResult),
    /// Skip the operation and reply with `ExpiryWindow`, `StaleSequence` or `IdentityConflict`.
    Reject(Status),
}

/// Width of one expiry bucket, in ms of log time.
const EXPIRY_BUCKET_MS: u64 = 4_096;

/// The session table of one shard.
#[derive(Clone, Debug, Default)]
pub struct Sessions {
    budget_bytes: usize,
    bytes: usize,
    /// The part of `bytes` whose tenants this replica has learned as the leader.
    charged: Shares,
    /// The highest log time seen, in ms.
    log_time_ms: u64,
    clients: BTreeMap<ClientId, Record>,
    /// Clients to check once log time has passed a bucket, keyed by expiry / [`EXPIRY_BUCKET_MS`]. A bucket may list a
    /// client that has nothing left to expire.
    expiry_buckets: BTreeMap<u64, BTreeSet<ClientId>>,
    /// The shard's change logs. They are stored with the table, because both must match the flushed index exactly.
    pub change_logs: ChangeLogs,
    /// The latest split in the shard's history. It is stored with the table for the same reason.
    pub seal: Option<Seal>,
    /// The largest size that an encoding has had since the table was decoded, including the decoded one.
    encoded_bytes_max: Cell<usize>,
}

/// The `Split` entry at which a shard's state ends. Its children inherit the seal, but it does not name them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seal {
    /// The shard that is sealed.
    pub shard: ShardId,
    /// The index of the entry.
    pub index: u64,
    /// The term of the entry.
    pub term: u64,
}

impl Sessions {
    /// Creates an empty table. `budget_bytes` is the limit for [`Sessions::has_room`].
    pub fn new(budget_bytes: usize) -> Sessions {
        Sessions { budget_bytes, ..Sessions::default() }
    }

    /// Decides whether the leader should propose an operation. `log_time_ms` is the log time that it would stamp now.
    ///
    /// This applies the rules of [`Sessions::apply_one`] to the current table without changing it. Entries in flight
    /// may still lead to a different decision at apply time.
    pub fn check(
        &self,
        client: ClientId,
        first_open_seq: u64,
        op: &Operation<impl AsRef<[u8]>>,
        log_time_ms: u64,
    ) -> ProposeDecision {
        let now = log_time_ms.max(self.log_time_ms);
        match decide(self.clients.get(&client), first_open_seq, op, now) {
            ApplyDecision::Duplicate(result) => ProposeDecision::Duplicate(result),
            ApplyDecision::Reject(status) => ProposeDecision::Reject(status),
            ApplyDecision::Execute => ProposeDecision::Propose,
        }
    }

    /// Returns whether the leader may propose new operations of `tenant`, by the rule of [`Shares::admits`]. `pending`
    /// has the bytes that the proposed entries will add.
    #[inline]
    pub fn has_room(&self, tenant: Tenant, pending: &Shares) -> bool {
        let total = self.bytes + pending.total();
        let all = || Shares::from_iter(self.charged.iter().chain(pending.iter()));
        total < self.budget_bytes || all().admits_within(total, tenant, self.budget_bytes)
    }

    /// Charges the whole record of `client` to `tenant`. The leader calls this after it has applied a request.
    #[inline]
    pub fn charge(&mut self, client: ClientId, tenant: Tenant) {
        // The cluster holds all that is not charged, so an unsecured cluster needs no lookup.
        if tenant != Tenant::CLUSTER
            && let Some(record) = self.clients.get_mut(&client)
        {
            record.charge(tenant, &mut self.charged);
        }
    }

    /// Starts applying an entry of `client`: advances log time to the entry's `log_time_ms`, and raises the client's
    /// first open sequence, which holds for all operations of the entry.
    pub fn begin_entry(&mut self, client: ClientId, first_open_seq: u64, log_time_ms: u64) {
        self.set_log_time(log_time_ms);
        let now = self.log_time_ms;
        // Treat an expired record as absent, even if its bucket has not been processed yet.
        if self.clients.get(&client).is_some_and(|record| record.highest_expiry_ms <= now) {
            self.remove(client);
        }
        let record = self.clients.entry(client).or_insert_with(|| {
            self.bytes += record::RECORD_BYTES;
            // List the record in the current bucket, so that it is freed even if no operation is accepted.
            self.expiry_buckets.entry(now / EXPIRY_BUCKET_MS).or_default().insert(client);
            Record::default()
        });
        self.bytes -= record.advance_first_open_seq(first_open_seq);
    }

    /// Decides whether to execute the operation with this `version`, and records its outcome if so.
    ///
    /// Call [`Sessions::begin_entry`] for the entry first. The memory budget does not apply here.
    pub fn apply_one(
        &mut self,
        client: ClientId,
        op: &Operation<impl AsRef<[u8]>>,
        log_time_ms: u64,
        version: u64,
    ) -> ApplyDecision {
        let now = self.log_time_ms.max(log_time_ms);
        let entry = self.clients.entry(client);
        let existing = if let Entry::Occupied(record) = &entry { Some(record.get()) } else { None };
        let decision = decide(existing, existing.map_or(0, |record| record.first_open_seq), op, now);
        if decision != ApplyDecision::Execute {
            return decision;
        }
        let record = entry.or_insert_with(|| {
            self.bytes += record::RECORD_BYTES;
            Record::default()
        });
        self.bytes -= record.bytes();
        record.insert(Outcome::new(op.seq, op.expiry_ms, op.checksum(), version));
        self.bytes += record.bytes();
        debug_assert!(
            matches!(decide(Some(record), 0, op, now), ApplyDecision::Duplicate(_)),
            "a retry of an executed operation must find its outcome"
        );
        let bucket = op.expiry_ms / EXPIRY_BUCKET_MS;
        // Consecutive operations usually share a bucket, so most of them skip the set insertion.
        if record.last_bucket != bucket {
            record.last_bucket = bucket;
            self.expiry_buckets.entry(bucket).or_default().insert(client);
        }
        ApplyDecision::Execute
    }

    /// Replaces the recorded result of a command that was just executed. An output above 1 KiB is not kept, so a retry
    /// gets `ResultEvicted`.
    pub fn set_result(&mut self, client: ClientId, seq: u64, result: &WriteResult) {
        let Some(record) = self.clients.get_mut(&client) else { return };
        let Some(&Outcome { expiry_ms, checksum, .. }) = record.get(seq) else { return };
        let mut outcome = Outcome::new(seq, expiry_ms, checksum, result.version);
        match result.output.len() {
            0..=RECORDED_OUTPUT_BYTES_MAX => {
                outcome.status = result.status;
                outcome.output = result.output[..].into();
            }
            _ => outcome.status = Status::ResultEvicted,
        }
        self.bytes -= record.bytes();
        record.insert(outcome);
        self.bytes += record.bytes();
    }

    /// Advances log time and frees expired data. Call it for every applied entry, including `AdvanceTime` entries. A
    /// time at or below the current one is ignored.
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
        if let Some((tenant, _)) = record.charged {
            record.charge(tenant, &mut self.charged);
        }
    }

    fn remove(&mut self, client: ClientId) {
        if let Some(record) = self.clients.remove(&client) {
            assert!(record.highest_expiry_ms <= self.log_time_ms, "a record must stay while its client may retry");
            self.bytes -= record.bytes();
            record.charged.into_iter().for_each(|(tenant, bytes)| self.charged.remove(tenant, bytes));
        }
    }

    /// Returns the approximate memory usage, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the table uses more than half of its budget. The leader should then propose `AdvanceTime`
    /// entries, so that log time advances and records expire.
    pub fn needs_time_advance(&self) -> bool {
        self.bytes > self.budget_bytes / 2
    }

    /// Returns the records that have not expired.
    fn live_records(&self) -> impl Iterator<Item = (&ClientId, &Record)> {
        self.clients.iter().filter(|(_, record)| record.highest_expiry_ms > self.log_time_ms)
    }
}

/// Classifies an operation. The checks run in this order: stale sequence, duplicate or conflict, expiry window.
fn decide(
    record: Option<&Record>,
    first_open_seq: u64,
    op: &Operation<impl AsRef<[u8]>>,
    now_ms: u64,
) -> ApplyDecision {
    let Operation { seq, expiry_ms, .. } = *op;
    let record = record.filter(|record| record.highest_expiry_ms > now_ms);
    if seq < record.map_or(first_open_seq, |record| record.first_open_seq.max(first_open_seq)) {
        return ApplyDecision::Reject(Status::StaleSequence);
    }
    let existing = record.and_then(|record| record.get(seq)).filter(|outcome| outcome.expiry_ms > now_ms);
    if let Some(outcome) = existing {
        return match outcome.checksum == op.checksum() {
            true => ApplyDecision::Duplicate(outcome.result()),
            false => ApplyDecision::Reject(Status::IdentityConflict),
        };
    }
    // The expiry must be in (log time, log time + window].
    if expiry_ms <= now_ms || expiry_ms - now_ms > EXPIRY_WINDOW_MS {
        return ApplyDecision::Reject(Status::ExpiryWindow);
    }
    ApplyDecision::Execute
}
