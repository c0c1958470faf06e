//! Transactions: conditions and steps on any keys of one pool (PROTOCOL.md §6.17).
//!
//! This module has the client's request. `log` has the records of a shard's log, `peer` the messages between shard
//! leaders, and `validation` the query that confirms the reads of a read-only transaction.

pub mod log;
pub mod peer;
pub mod turn;
pub mod validation;

use crate::access::Right;
use crate::codec::{Put, Reader, WireError, ensure};
use crate::command::{Command, Invalid};
use crate::entry::{OpKind, Operation, check_limit};
use crate::ids::{ClientId, KeyspaceId, Position};
use crate::limits;
use crate::msg::client::WriteResult;
use crate::range::KeyRange;
use crate::ring::hash::{Routing, key_hash, position};
use crate::status::Status;
use bytes::Bytes;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// An upper bound on the bytes that a command or a range takes in any encoding, besides its own content.
const FRAMING_BYTES: usize = 32;

/// Commands that take effect together or not at all, if all ranges are unchanged.
///
/// All conditions see the state before the transaction. The steps run in order, and each sees the earlier ones.
/// Conditions and steps are each numbered across the commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// The commands, each with its keyspace. Their keys need not share a routing key.
    pub commands: Vec<(KeyspaceId, Command)>,
    /// The ranges that the transaction has read.
    pub ranges: Vec<RangeCondition>,
}

/// The requirement that a range has exactly the given rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeCondition {
    /// The keyspace of the range.
    pub keyspace: KeyspaceId,
    /// The range.
    pub range: KeyRange,
    /// The rows that all shards together must have in it.
    pub rows: RowDigest,
}

/// A hash of a set of keys with their versions. The digests of disjoint sets add up to that of their union, so a digest
/// does not depend on how the shards divide the rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowDigest {
    /// The number of rows.
    pub count: u32,
    sum: u64,
}

impl RowDigest {
    /// Adds one row.
    pub fn add(&mut self, key: &[u8], version: u64) {
        self.merge(RowDigest { count: 1, sum: xxh3_64_with_seed(&version.to_le_bytes(), xxh3_64_with_seed(key, 0)) });
    }

    /// Adds the rows of `other`.
    pub fn merge(&mut self, other: RowDigest) {
        self.count = self.count.saturating_add(other.count);
        self.sum = self.sum.wrapping_add(other.sum);
    }

    fn encode(self, out: &mut Vec<u8>) {
        out.put_u32(self.count);
        out.put_u64(self.sum);
    }

    fn decode(r: &mut Reader) -> Result<RowDigest, WireError> {
        Ok(RowDigest { count: r.u32()?, sum: r.u64()? })
    }
}

impl RangeCondition {
    /// Returns the ring position of all keys in the range, if they share a routing key.
    pub fn position(&self, routing: Routing) -> Option<Position> {
        routing.fixed_part(&self.range).map(|part| position(key_hash(self.keyspace, part)))
    }

    /// Returns an upper bound on the encoded size.
    pub fn bytes(&self) -> usize {
        FRAMING_BYTES + self.range.start.len() + self.range.end.as_ref().map_or(0, Bytes::len)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.keyspace.0);
        self.range.encode(out);
        self.rows.encode(out);
    }

    fn decode(r: &mut Reader) -> Result<RangeCondition, WireError> {
        Ok(RangeCondition { keyspace: decode_keyspace(r)?, range: KeyRange::decode(r)?, rows: RowDigest::decode(r)? })
    }
}

impl Transaction {
    /// Iterates over the keys of all conditions and steps. A key may appear several times.
    pub fn keys(&self) -> impl Iterator<Item = (KeyspaceId, &Bytes)> {
        self.commands.iter().flat_map(|(keyspace, command)| command.keys().map(|key| (*keyspace, key)))
    }

    /// Iterates over the keyspaces that the steps may make larger.
    pub fn growing_keyspaces(&self) -> impl Iterator<Item = KeyspaceId> {
        self.commands.iter().filter(|(_, command)| command.grows_keyspace()).map(|(keyspace, _)| *keyspace)
    }

    /// Returns the number of steps.
    pub fn step_count(&self) -> usize {
        self.commands.iter().map(|(_, command)| command.steps.len()).sum()
    }

    /// Returns the number of steps that [read a value](crate::command::Action::reads_value).
    pub fn value_reads(&self) -> usize {
        self.commands.iter().map(|(_, command)| command.value_reads()).sum()
    }

    /// Returns an upper bound on the encoded size.
    pub fn bytes(&self) -> usize {
        let commands = self.commands.iter().map(|(_, command)| FRAMING_BYTES + command.encoded_bytes_max());
        commands.chain(self.ranges.iter().map(RangeCondition::bytes)).sum()
    }

    /// Returns each keyspace with the right that the transaction needs on it.
    pub fn rights(&self) -> BTreeMap<KeyspaceId, Right> {
        let mut rights: BTreeMap<_, _> = self.ranges.iter().map(|range| (range.keyspace, Right::Read)).collect();
        for (keyspace, command) in &self.commands {
            let right = rights.entry(*keyspace).or_insert(Right::Read);
            if command.may_write() {
                *right = Right::Write;
            }
        }
        rights
    }

    /// Returns the keyspace of the first key, or of the first range if there is no key.
    pub fn home_keyspace(&self) -> KeyspaceId {
        let first = self.commands.first().map(|(keyspace, _)| *keyspace);
        first.or(self.ranges.first().map(|range| range.keyspace)).unwrap_or_default()
    }

    /// Returns the position of the shard that coordinates the transaction. `routing` is that of the home keyspace.
    pub fn home(&self, routing: Routing) -> Position {
        match (self.keys().next(), self.ranges.first()) {
            (Some((keyspace, key)), _) => routing.position(keyspace, key),
            // Any shard can coordinate a range that all shards hold, so the hash only spreads the load.
            (None, Some(it)) => it.position(routing).unwrap_or_else(|| routing.position(it.keyspace, &it.range.start)),
            (None, None) => Position(0),
        }
    }

    /// Checks the limits on keys, values, TTLs, ranges and the transaction as a whole.
    pub fn validate(&self) -> Result<(), Invalid> {
        self.commands.iter().try_for_each(|(_, command)| command.validate_within(usize::MAX))?;
        let rows: usize = self.ranges.iter().map(|range| range.rows.count as usize).sum();
        let problem = if self.commands.is_empty() && self.ranges.is_empty() {
            "it has no condition and no step"
        } else if self.keys().count() > limits::TRANSACTION_ITEMS_MAX {
            "it has more than 20,000 conditions and steps; split it"
        } else if self.value_reads() > limits::VALUE_READS_MAX {
            "it has more than 256 steps that get, append or change a TTL; split it"
        } else if self.ranges.len() > limits::TRANSACTION_RANGES_MAX || rows > limits::TRANSACTION_ROWS_MAX {
            "it scans more than 256 ranges or 10,000 rows; scan less, or read a snapshot"
        } else if self.ranges.iter().any(|it| it.range.is_inverted()) {
            "a range ends before its start"
        } else if self.bytes() > limits::COMMAND_BYTES_MAX {
            "its keys and values exceed 16.5 MiB; split it"
        } else {
            return Ok(());
        };
        Err(Invalid::Size(problem))
    }

    /// Appends a [valid](Transaction::validate) transaction to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode_list(&self.commands, out, |(keyspace, command), out| encode_command(*keyspace, command, out));
        encode_list(&self.ranges, out, RangeCondition::encode);
    }

    /// Decodes and validates a transaction.
    ///
    /// # Errors
    /// Fails on malformed or truncated input, or a violated limit.
    pub fn decode(r: &mut Reader) -> Result<Transaction, WireError> {
        let mut items_left = limits::TRANSACTION_ITEMS_MAX;
        let commands = decode_list(r, limits::TRANSACTION_ITEMS_MAX, |r| decode_command(r, &mut items_left))?;
        let ranges = decode_list(r, limits::TRANSACTION_RANGES_MAX, RangeCondition::decode)?;
        let transaction = Transaction { commands, ranges };
        match transaction.validate() {
            Ok(()) => Ok(transaction),
            Err(_) => Err(WireError::invalid("transaction", transaction.bytes() as u64)),
        }
    }
}

/// The retry token of a transaction. The session table of the coordinating shard admits each token once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token {
    /// The client. It must not use this ID for plain writes.
    pub client: ClientId,
    /// The lowest sequence number that the client has not completed in the coordinating shard.
    pub first_open_seq: u64,
    /// The sequence number, at least 1 and at least `first_open_seq`.
    pub seq: u64,
    /// Log time, in ms, from which the transaction is rejected and its recorded outcome is dropped.
    pub expiry_ms: u64,
    /// The hash of the encoded transaction, which tells a retry from another transaction with the same number.
    pub digest: [u8; 8],
}

impl Token {
    /// Returns the operation that stands for the transaction in the session table.
    pub fn operation(&self) -> Operation<&[u8]> {
        let keyspace = KeyspaceId(0);
        let kind = OpKind::Command;
        Operation { seq: self.seq, expiry_ms: self.expiry_ms, keyspace, kind, key: &[], value: &self.digest }
    }

    /// Appends all fields but the digest. In a request, the encoded transaction follows them.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put(&self.client.0);
        [self.first_open_seq, self.seq, self.expiry_ms].into_iter().for_each(|field| out.put_u64(field));
    }

    fn decode(r: &mut Reader) -> Result<Token, WireError> {
        let client = ClientId(r.layout()?);
        let first_open_seq = r.u64()?;
        let seq = r.u64()?;
        let expiry_ms = r.u64()?;
        ensure(seq != 0 && seq >= first_open_seq, "sequence", seq)?;
        Ok(Token { client, first_open_seq, seq, expiry_ms, digest: [0; 8] })
    }
}

/// Decodes the payload of a `Transaction` query, and computes the token's digest.
///
/// # Errors
/// Fails on an invalid token or transaction, or trailing bytes.
pub fn decode_request(payload: Bytes) -> Result<(Token, Transaction), WireError> {
    let mut r = Reader::new(payload.clone());
    let token = Token::decode(&mut r)?;
    let digest = xxh3_64_with_seed(&payload[payload.len() - r.remaining()..], 0).to_le_bytes();
    let transaction = Transaction::decode(&mut r)?;
    r.finish().map(|()| (Token { digest, ..token }, transaction))
}

/// Appends the outcome of a transaction, which is the payload of its reply. The status is `Ok`, `Aborted` or
/// `ResultEvicted`. The version is 0 unless the coordinating shard has made all writes.
pub fn encode_outcome(outcome: &WriteResult, out: &mut Vec<u8>) {
    out.put_u8(outcome.status as u8);
    out.put_u64(outcome.version);
    encode_bytes(&outcome.output, out);
}

/// Reverses [`encode_outcome`].
///
/// # Errors
/// Fails on truncated input or another status.
pub fn decode_outcome(r: &mut Reader) -> Result<WriteResult, WireError> {
    let code = r.u8()?;
    let Some(status @ (Status::Ok | Status::Aborted | Status::ResultEvicted)) = Status::from_u8(code) else {
        return Err(WireError::invalid("outcome of a transaction", code));
    };
    Ok(WriteResult { status, version: r.u64()?, output: decode_bytes(r)? })
}

/// Appends the number of `items` as a `u32`, and then each item.
pub fn encode_list<T>(items: &[T], out: &mut Vec<u8>, encode: impl Fn(&T, &mut Vec<u8>)) {
    out.put_u32(items.len() as u32);
    items.iter().for_each(|item| encode(item, out));
}

/// Reverses [`encode_list`]. The list grows only as its items are decoded.
///
/// # Errors
/// Fails if there are more than `items_max` items, or with the error of `decode`.
pub fn decode_list<T>(
    r: &mut Reader,
    items_max: usize,
    decode: impl FnMut(&mut Reader) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    let count = r.count("list items", 1)?;
    check_limit("list items", count, items_max)?;
    r.items(count, decode)
}

/// Appends the length of `bytes` as a `u32`, and then the bytes.
pub fn encode_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    out.put_u32(bytes.len() as u32);
    out.put(bytes);
}

/// Reverses [`encode_bytes`].
///
/// # Errors
/// Fails on truncated input.
pub fn decode_bytes(r: &mut Reader) -> Result<Bytes, WireError> {
    let bytes = r.u32()? as usize;
    r.take(bytes)
}

fn decode_flag(r: &mut Reader) -> Result<bool, WireError> {
    r.variant("flag")
}

fn decode_keyspace(r: &mut Reader) -> Result<KeyspaceId, WireError> {
    match KeyspaceId(r.u32()?) {
        id if id.0 > 0 && id < KeyspaceId::CHANGE_LOGS => Ok(id),
        id => Err(WireError::invalid("keyspace", id.0)),
    }
}

fn encode_command(keyspace: KeyspaceId, command: &Command, out: &mut Vec<u8>) {
    let (key, value) = command.encode();
    out.put_u32(keyspace.0);
    encode_bytes(&key, out);
    encode_bytes(&value, out);
}

/// Decodes a command, and subtracts its conditions and steps from `items_left`.
fn decode_command(r: &mut Reader, items_left: &mut usize) -> Result<(KeyspaceId, Command), WireError> {
    let keyspace = decode_keyspace(r)?;
    let key = decode_bytes(r)?;
    let command = Command::decode_within(&key, decode_bytes(r)?, *items_left)?;
    *items_left -= command.keys().count();
    Ok((keyspace, command))
}
