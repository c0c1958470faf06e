//! The records of two-phase commit in a shard's log (PROTOCOL.md §4.2). A `Transactions` entry holds several of them.

use super::{RangeCondition, Token, decode_command, decode_list, decode_outcome};
use super::{encode_command, encode_list, encode_outcome};
use crate::codec::{Put, Reader, WireError, ensure};
use crate::command::{Command, Weight};
use crate::entry::check_limit;
use crate::ids::{ClusterId, KeyspaceId, Position, ShardId};
use crate::limits;
use crate::msg::client::WriteResult;
use crate::ring::hash::Routing;
use bytes::Bytes;
use std::fmt;

/// Identifies one attempt to commit a transaction. Only the named leader can decide the attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttemptId {
    /// A number that the leader's store does not use twice in one term.
    pub number: u64,
    /// The coordinating shard.
    pub shard: ShardId,
    /// The Raft term of its leader.
    pub term: u64,
    /// The [short ID](AttemptId::short_cluster_id) of the cluster. A recovery changes it.
    pub cluster: u64,
}

impl AttemptId {
    /// Returns the first 8 bytes of `cluster`.
    pub fn short_cluster_id(cluster: ClusterId) -> u64 {
        u128::from_le_bytes(cluster.0) as u64
    }

    /// Appends the ID to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.number);
        out.put_u32(self.shard.0);
        out.put_u64(self.term);
        out.put_u64(self.cluster);
    }

    /// Decodes an ID.
    ///
    /// # Errors
    /// Fails on truncated input.
    pub fn decode(r: &mut Reader) -> Result<AttemptId, WireError> {
        Ok(AttemptId { number: r.u64()?, shard: ShardId(r.u32()?), term: r.u64()?, cluster: r.u64()? })
    }
}

impl fmt::Display for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.shard, self.term, self.number)
    }
}

/// The share of a transaction that one shard evaluates and locks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// The ring position of the coordinator. Its owner knows the outcome, also after a split.
    pub home: Position,
    /// At most one command per keyspace.
    pub commands: Vec<PartCommand>,
    /// The ranges that may have rows in the shard.
    pub ranges: Vec<RangeCondition>,
}

/// The conditions and steps of a [`Part`] in one keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartCommand {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The keyspace's routing. A replica needs it in a split, when its map may lack the keyspace.
    pub routing: Routing,
    /// The conditions and steps, in the order of the transaction.
    pub command: Command,
}

impl Part {
    /// Iterates over the commands, each with its keyspace.
    pub fn commands(&self) -> impl Iterator<Item = (KeyspaceId, &Command)> {
        self.commands.iter().map(|it| (it.keyspace, &it.command))
    }

    /// Iterates over the keyspaces of the commands and ranges. A keyspace may appear several times.
    pub fn keyspaces(&self) -> impl Iterator<Item = KeyspaceId> {
        self.commands.iter().map(|it| it.keyspace).chain(self.ranges.iter().map(|it| it.keyspace))
    }

    /// Returns whether any step may change a key.
    pub fn may_write(&self) -> bool {
        self.commands.iter().any(|it| it.command.may_write())
    }

    /// Returns whether any step may store a value.
    pub fn adds_data(&self) -> bool {
        self.commands.iter().any(|it| it.command.adds_data())
    }

    /// Returns the number of keys and ranges, and of steps that copy a value.
    pub fn weight(&self) -> Weight {
        let keys = self.commands.iter().map(|it| it.command.keys().count()).sum::<usize>() + self.ranges.len();
        Weight { keys, value_reads: self.commands.iter().map(|it| it.command.value_reads()).sum() }
    }

    /// Returns an upper bound on the encoded size.
    pub fn bytes(&self) -> usize {
        let commands = self.commands.iter().map(|it| super::FRAMING_BYTES + it.command.encoded_bytes_max());
        super::FRAMING_BYTES + commands.chain(self.ranges.iter().map(RangeCondition::bytes)).sum::<usize>()
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.home.0);
        encode_list(&self.commands, out, |it, out| {
            out.put(&it.routing.to_wire());
            encode_command(it.keyspace, &it.command, out);
        });
        encode_list(&self.ranges, out, RangeCondition::encode);
    }

    pub(super) fn decode(r: &mut Reader) -> Result<Part, WireError> {
        let home = Position(r.u32()?);
        let mut items_left = limits::TRANSACTION_ITEMS_MAX;
        let commands = decode_list(r, limits::TRANSACTION_ITEMS_MAX, |r| {
            let routing = Routing::from_wire(r.layout()?)?;
            decode_command(r, &mut items_left).map(|(keyspace, command)| PartCommand { keyspace, routing, command })
        })?;
        ensure(commands.is_sorted_by(|a, b| a.keyspace < b.keyspace), "order of keyspaces", commands.len() as u64)?;
        let ranges = decode_list(r, limits::TRANSACTION_RANGES_MAX, RangeCondition::decode)?;
        let part = Part { home, commands, ranges };
        check_limit("value reads", part.weight().value_reads, limits::VALUE_READS_MAX)?;
        check_limit("part bytes", part.bytes(), limits::COMMAND_BYTES_MAX + super::FRAMING_BYTES)?;
        Ok(part)
    }
}

/// A shard that a committed attempt writes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Writer {
    /// The shard that has prepared the part. It may have split since.
    pub shard: ShardId,
    /// The index of the entry that has prepared the part.
    pub index: u64,
}

impl Writer {
    /// Appends a list of writers to `out`.
    pub fn encode_all(writers: &[Writer], out: &mut Vec<u8>) {
        encode_list(writers, out, |writer, out| {
            out.put_u32(writer.shard.0);
            out.put_u64(writer.index);
        });
    }

    /// Reverses [`Writer::encode_all`].
    ///
    /// # Errors
    /// Fails on truncated input, or more writers than a transaction has steps.
    pub fn decode_all(r: &mut Reader) -> Result<Vec<Writer>, WireError> {
        decode_list(r, limits::TRANSACTION_ITEMS_MAX, |r| Ok(Writer { shard: ShardId(r.u32()?), index: r.u64()? }))
    }
}

/// The outcome of an attempt, as its coordinator proposes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The ring position of the coordinator.
    pub home: Position,
    /// The client's token. The attempt aborts unless the session table admits it.
    pub token: Token,
    /// The result for a retry, with the version 0. Any status but `Aborted` commits.
    pub outcome: WriteResult,
    /// The shards whose parts may write. It is empty if the outcome is `Aborted`.
    pub writers: Vec<Writer>,
}

/// One step of two-phase commit in one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The attempt.
    pub id: AttemptId,
    /// The step.
    pub kind: RecordKind,
}

/// The step that a [`Record`] takes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordKind {
    /// Evaluates the part, and stores its locks and its writes. The writes stay invisible.
    Prepare(Part),
    /// Changes nothing. The log time of its entry shows whether a key that a part has read may have expired.
    CheckExpiry {
        /// The earliest expiry among the keys and rows that the part has read, in ms of log time.
        expiry_ms: u64,
    },
    /// Records the outcome in the coordinating shard, and ends that shard's own part. This is the commit point.
    Decide(Box<Decision>),
    /// Ends the shard's part, if it has one.
    Resolve {
        /// The part's writes are applied if the entry at this index has prepared it. 0 always discards them.
        commit_index: u64,
    },
    /// Drops the commit record, after all writers have resolved their parts.
    Forget,
}

/// The space that an entry may take beyond its own bytes. A follower without that space refuses the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Growth {
    /// The entry prepares nothing.
    None = 0,
    /// Its parts only read and delete.
    Locks = 1,
    /// A part may store a value.
    Data = 2,
}

impl Growth {
    /// Reads the growth from the first byte of an entry's body.
    pub fn of_entry(body: &[u8]) -> Growth {
        match body.first() {
            Some(0) => Growth::None,
            Some(1) => Growth::Locks,
            _ => Growth::Data,
        }
    }

    fn of_records(records: &[Record]) -> Growth {
        let of_part = |part: &Part| if part.adds_data() { Growth::Data } else { Growth::Locks };
        records.iter().filter_map(Record::part).map(of_part).max().unwrap_or(Growth::None)
    }
}

impl Record {
    /// Returns the part of a `Prepare` record.
    pub fn part(&self) -> Option<&Part> {
        if let RecordKind::Prepare(part) = &self.kind { Some(part) } else { None }
    }

    /// Returns the body of an entry with 1 to 1,024 `records`.
    pub fn encode_entry(records: &[Record]) -> Bytes {
        let mut out = vec![Growth::of_records(records) as u8];
        encode_list(records, &mut out, Record::encode);
        // The log keeps the buffer, and does not count its spare capacity.
        out.into_boxed_slice().into()
    }

    /// Decodes the body of a `Transactions` entry.
    ///
    /// # Errors
    /// Fails on malformed, truncated or trailing bytes, or a violated limit.
    pub fn decode_entry(body: Bytes) -> Result<Vec<Record>, WireError> {
        let mut r = Reader::new(body);
        let growth = r.u8()?;
        let records = decode_list(&mut r, limits::OPERATIONS_MAX, Record::decode)?;
        ensure(
            !records.is_empty() && growth == Growth::of_records(&records) as u8,
            "growth of an entry",
            growth.into(),
        )?;
        let value_reads = records.iter().filter_map(Record::part).map(|part| part.weight().value_reads).sum();
        check_limit("value reads", value_reads, limits::VALUE_READS_MAX)?;
        r.finish().map(|()| records)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        self.id.encode(out);
        match &self.kind {
            RecordKind::Prepare(part) => {
                out.put_u8(1);
                part.encode(out);
            }
            RecordKind::CheckExpiry { expiry_ms } => {
                out.put_u8(2);
                out.put_u64(*expiry_ms);
            }
            RecordKind::Decide(decision) => {
                out.put_u8(3);
                out.put_u32(decision.home.0);
                decision.token.encode(out);
                out.put(&decision.token.digest);
                encode_outcome(&decision.outcome, out);
                Writer::encode_all(&decision.writers, out);
            }
            RecordKind::Resolve { commit_index } => {
                out.put_u8(4);
                out.put_u64(*commit_index);
            }
            RecordKind::Forget => out.put_u8(5),
        }
    }

    fn decode(r: &mut Reader) -> Result<Record, WireError> {
        let id = AttemptId::decode(r)?;
        let kind = match r.u8()? {
            1 => RecordKind::Prepare(Part::decode(r)?),
            2 => RecordKind::CheckExpiry { expiry_ms: r.u64()? },
            3 => {
                let home = Position(r.u32()?);
                let token = Token::decode(r)?;
                let token = Token { digest: r.layout()?, ..token };
                let outcome = decode_outcome(r)?;
                RecordKind::Decide(Box::new(Decision { home, token, outcome, writers: Writer::decode_all(r)? }))
            }
            4 => RecordKind::Resolve { commit_index: r.u64()? },
            5 => RecordKind::Forget,
            got => return Err(WireError::invalid("transaction record", got)),
        };
        Ok(Record { id, kind })
    }
}
