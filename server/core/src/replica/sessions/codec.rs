//! Serialization of the session table and of the state of transactions (`storage/FORMAT.md` §5).
//!
//! The encoded table is written to the LSM tree with every flush, so it is part of every snapshot. The encoding is
//! canonical: it omits expired data that is still in memory, so logically equal tables have equal bytes.

use super::record::{Outcome, Record};
use super::{EXPIRY_BUCKET_MS, Seal, Sessions};
use crate::change_log::ChangeLogs;
use crate::transaction::TransactionState;
use bytes::Bytes;
use ringkv_wire::codec::{Put, Reader, WireError};
use ringkv_wire::ids::{ClientId, ShardId};
use ringkv_wire::status::Status;

const VERSION: u32 = 3;
/// A table adds this to its version if a seal follows the version.
const SEALED: u32 = 1;
/// A table adds this to its version if the state of transactions follows the seal.
const HAS_TRANSACTIONS: u32 = 2;
/// Encoded size of a client without outcomes: ID, first open sequence, highest expiry, outcome count.
const CLIENT_BYTES: usize = 16 + 8 + 8 + 4;
/// Minimum encoded size of an outcome: sequence, expiry, version, status, checksum, output length.
const OUTCOME_BYTES_MIN: usize = 8 + 8 + 8 + 1 + 8 + 2;

/// The replicated state of a shard apart from its keys. It has one encoding, because all of it must match the flushed
/// index exactly.
#[derive(Debug)]
pub struct StoredState {
    /// The session table.
    pub sessions: Sessions,
    /// The prepared parts and the commit records.
    pub transactions: TransactionState,
}

impl StoredState {
    /// Creates the state of a new shard, whose session table has a memory budget of `budget_bytes`.
    pub fn new(budget_bytes: usize) -> StoredState {
        StoredState { sessions: Sessions::new(budget_bytes), transactions: TransactionState::default() }
    }

    /// Serializes the state. See [`Sessions::encode_with`].
    pub fn encode(&self) -> Vec<u8> {
        self.sessions.encode_with(&self.transactions)
    }

    /// Deserializes the state, and gives its session table a memory budget of `budget_bytes`.
    ///
    /// # Errors
    /// Returns a [`WireError`] for any input that [`StoredState::encode`] cannot produce: an unknown version, unsorted
    /// or expired items, truncated input, or trailing bytes.
    pub fn decode(bytes: &[u8], budget_bytes: usize) -> Result<StoredState, WireError> {
        let mut r = Reader::new(Bytes::copy_from_slice(bytes));
        let version = r.u32()?;
        let Some(flags) = version.checked_sub(VERSION).filter(|&flags| flags <= SEALED + HAS_TRANSACTIONS) else {
            return Err(WireError::invalid("session table version", version));
        };
        let mut table = Sessions::new(budget_bytes);
        table.encoded_bytes_max.set(bytes.len());
        if flags & SEALED != 0 {
            table.seal = Some(Seal { shard: ShardId(r.u32()?), index: r.u64()?, term: r.u64()? });
        }
        let has_transactions = flags & HAS_TRANSACTIONS != 0;
        let transactions =
            if has_transactions { TransactionState::decode(&mut r)? } else { TransactionState::default() };
        table.log_time_ms = r.u64()?;
        for _ in 0..r.count("session table client count", CLIENT_BYTES)? {
            let (client, record) = decode_record(&mut r, table.log_time_ms)?;
            if table.clients.last_key_value().is_some_and(|(last, _)| *last >= client) {
                return Err(WireError::InvalidValue {
                    what: "session table client order",
                    got: table.clients.len() as u64,
                });
            }
            table.insert_decoded(client, record);
        }
        table.change_logs = ChangeLogs::decode(&mut r)?;
        r.finish()?;
        Ok(StoredState { sessions: table, transactions })
    }
}

impl Sessions {
    /// Serializes the table and `transactions` as a [`StoredState`]. Logically equal states produce equal bytes.
    pub fn encode_with(&self, transactions: &TransactionState) -> Vec<u8> {
        debug_assert_eq!(
            self.bytes,
            self.clients.values().map(Record::bytes).sum::<usize>(),
            "the size must match the records"
        );
        let mut out = Vec::with_capacity(self.clients.len() * CLIENT_BYTES + 16);
        let has_transactions = !transactions.is_empty();
        out.put_u32(VERSION + u32::from(self.seal.is_some()) * SEALED + u32::from(has_transactions) * HAS_TRANSACTIONS);
        if let Some(Seal { shard, index, term }) = self.seal {
            out.put_u32(shard.0);
            out.put_u64(index);
            out.put_u64(term);
        }
        if has_transactions {
            transactions.encode(&mut out);
        }
        out.put_u64(self.log_time_ms);
        out.put_u32(self.live_records().count() as u32);
        for (client, record) in self.live_records() {
            let outcomes = || record.outcomes().filter(|outcome| outcome.expiry_ms > self.log_time_ms);
            out.put(&client.0);
            out.put_u64(record.first_open_seq);
            out.put_u64(record.highest_expiry_ms);
            out.put_u32(outcomes().count() as u32);
            outcomes().for_each(|outcome| outcome.encode(&mut out));
        }
        self.change_logs.encode(&mut out);
        self.encoded_bytes_max.set(self.encoded_bytes_max().max(out.len()));
        out
    }

    /// Returns the size of the largest encoding that the table has had, in bytes. The caller may still store that much.
    pub fn encoded_bytes_max(&self) -> usize {
        self.encoded_bytes_max.get()
    }

    /// Adds a decoded record, and lists it in every bucket in which some part of it expires.
    fn insert_decoded(&mut self, client: ClientId, mut record: Record) {
        let mut buckets: Vec<u64> = record.outcomes().map(|outcome| outcome.expiry_ms / EXPIRY_BUCKET_MS).collect();
        buckets.push(record.highest_expiry_ms / EXPIRY_BUCKET_MS);
        for bucket in buckets {
            self.expiry_buckets.entry(bucket).or_default().insert(client);
        }
        record.last_bucket = record.highest_expiry_ms / EXPIRY_BUCKET_MS;
        self.bytes += record.bytes();
        self.clients.insert(client, record);
    }
}

impl Outcome {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.seq);
        out.put_u64(self.expiry_ms);
        out.put_u64(self.version);
        out.put_u8(self.status as u8);
        out.put_u64(self.checksum);
        out.put_u16(self.output.len() as u16);
        out.put(&self.output);
    }

    fn decode(r: &mut Reader) -> Result<Outcome, WireError> {
        let seq = r.u64()?;
        let expiry_ms = r.u64()?;
        let version = r.u64()?;
        let status = r.u8()?;
        let known = Status::from_u8(status);
        let status = known.ok_or(WireError::invalid("session outcome status", status))?;
        let checksum = r.u64()?;
        let output_bytes = r.u16()?;
        Ok(Outcome { seq, expiry_ms, checksum, status, version, output: r.take(output_bytes.into())?[..].into() })
    }
}

fn decode_record(r: &mut Reader, log_time_ms: u64) -> Result<(ClientId, Record), WireError> {
    let mut client = ClientId::default();
    client.0.copy_from_slice(&r.take(16)?);
    let first_open_seq = r.u64()?;
    let highest = r.u64()?;
    let mut record = Record::new(first_open_seq, highest);
    if highest <= log_time_ms {
        return Err(WireError::InvalidValue { what: "highest expiry of a session", got: highest });
    }
    let mut next = record.first_open_seq;
    for _ in 0..r.count("session outcome count", OUTCOME_BYTES_MIN)? {
        let outcome @ Outcome { seq, expiry_ms, .. } = Outcome::decode(r)?;
        if seq < next {
            return Err(WireError::InvalidValue { what: "session outcome order", got: seq });
        }
        if expiry_ms <= log_time_ms || expiry_ms > highest {
            return Err(WireError::InvalidValue { what: "session outcome expiry", got: expiry_ms });
        }
        record.insert(outcome);
        next = seq.saturating_add(1);
    }
    Ok((client, record))
}
