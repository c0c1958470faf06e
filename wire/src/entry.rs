//! Raft log entries and the client operations inside them (PROTOCOL.md §4).
//!
//! An entry has the same encoding on the network and in the WAL. The leader concatenates the bodies of client writes
//! into an entry body, without re-encoding them.

use crate::codec::{Put, Reader, WireError, check_zeros, ensure, variant};
use crate::command::{Command, Weight};
use crate::ids::{ClientId, Generation, KeyspaceId, ShardId};
use crate::limits;
use crate::status::Status;
use bytes::Bytes;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, TryFromBytes, Unaligned};

/// The type of an entry's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, TryFromBytes)]
#[repr(u8)]
pub enum EntryKind {
    /// The no-op entry that a new leader appends first (Raft §8).
    Empty = 1,
    /// The writes of one or more client requests; see [`EntryOperations`].
    Operations = 2,
    /// A membership change; see [`Configuration`](crate::msg::config::Configuration).
    Configuration = 3,
    /// An entry without a body that only advances log time.
    AdvanceTime = 4,
    /// The next [`ClusterMap`](crate::ring::topology::ClusterMap). Only the meta group has such entries.
    Map = 5,
    /// Sets the keyspaces whose changes are recorded; see [`WatchedKeyspaces`](crate::msg::watch::WatchedKeyspaces).
    Watch = 6,
    /// The changes of an eventual replica; see [`Changes`](crate::eventual::log::Changes). Raft logs have none.
    Objects = 7,
    /// An entry without a body that seals the shard for a split. No later entry changes the shard's state.
    Split = 8,
    /// Makes each replica hash a range of its keys. The body is the first key after its big-endian keyspace, or empty.
    Verify = 9,
    /// Reports the end of TTLs to watchers; see [`DueTimers`](crate::msg::watch::DueTimers).
    Expire = 10,
    /// Makes each replica pin its state for a read snapshot. The body is a [`PinId`](crate::msg::pin::PinId).
    Cut = 11,
    /// Steps of two-phase commit; see [`Record`](crate::transaction::log::Record).
    Transactions = 12,
    /// Deletes obsolete rows of a change log, or changes their expiry; see [`Sweep`](crate::msg::watch::Sweep).
    Sweep = 13,
}

/// The 48-byte header that precedes an entry's body.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct EntryHeader {
    shard: U32,
    generation: U32,
    term: U64,
    index: U64,
    log_time_ms: U64,
    kind: u8,
    zero: [u8; 3],
    body_bytes: U32,
    body_crc: U32,
    header_crc: U32,
}
const _: () = assert!(size_of::<EntryHeader>() == ENTRY_HEADER_BYTES);

/// Size of an entry header, in bytes.
pub const ENTRY_HEADER_BYTES: usize = 48;

/// One entry of a shard's Raft log. Cloning is cheap, because clones share the body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The shard whose log contains the entry.
    pub shard: ShardId,
    /// The shard's generation when the entry was proposed.
    pub generation: Generation,
    /// Term of the leader that created the entry.
    pub term: u64,
    /// Position in the log, starting at 1.
    pub index: u64,
    /// Log time stamped by the leader, in ms (PROTOCOL.md §8).
    pub log_time_ms: u64,
    /// The type of the body.
    pub kind: EntryKind,
    /// The encoded body. For client writes, these are the bytes that the client sent.
    pub body: Bytes,
    /// CRC-32C of the body. It is stored so that encoding need not compute it again.
    pub body_crc: u32,
}

impl Entry {
    /// Returns the size of the header plus the body, in bytes.
    pub fn encoded_bytes(&self) -> usize {
        ENTRY_HEADER_BYTES + self.body.len()
    }

    /// Returns the encoded header. The full encoding is this header followed by the body.
    pub fn header(&self) -> [u8; ENTRY_HEADER_BYTES] {
        let mut header = EntryHeader {
            shard: U32::new(self.shard.0),
            generation: U32::new(self.generation.0),
            term: U64::new(self.term),
            index: U64::new(self.index),
            log_time_ms: U64::new(self.log_time_ms),
            kind: self.kind as u8,
            zero: [0; 3],
            body_bytes: U32::new(self.body.len() as u32),
            body_crc: U32::new(self.body_crc),
            header_crc: U32::new(0),
        };
        header.header_crc = U32::new(crate::checksum(&header.as_bytes()[..44]));
        zerocopy::transmute!(header)
    }

    /// Appends the header and the body to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put(&self.header());
        out.put(&self.body);
    }

    /// Decodes one entry. The header checksum is verified before the body length is used.
    ///
    /// # Errors
    /// Fails on truncated input, a checksum mismatch, an oversized body, an unknown kind, or a nonzero reserved byte.
    pub fn decode(r: &mut Reader) -> Result<Entry, WireError> {
        let header: EntryHeader = r.layout()?;
        check_crc("entry header", header.header_crc.get(), crate::checksum(&header.as_bytes()[..44]))?;
        // A reserved field must be zero, so that a future use of the field is never silently ignored.
        ensure(header.zero == [0; 3], "entry header", 1)?;
        let body_bytes = header.body_bytes.get() as usize;
        check_limit("entry body bytes", body_bytes, limits::ENTRY_BODY_BYTES_MAX)?;
        let body = r.take(body_bytes)?;
        check_crc("entry body", header.body_crc.get(), crate::checksum(&body))?;
        Ok(Entry {
            shard: ShardId(header.shard.get()),
            generation: Generation(header.generation.get()),
            term: header.term.get(),
            index: header.index.get(),
            log_time_ms: header.log_time_ms.get(),
            kind: variant(header.kind, "entry kind")?,
            body,
            body_crc: header.body_crc.get(),
        })
    }
}

pub(crate) fn check_crc(what: &'static str, expected: u32, got: u32) -> Result<(), WireError> {
    if expected == got { Ok(()) } else { Err(WireError::ChecksumMismatch { what, expected, got }) }
}

/// The type of a write operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, TryFromBytes)]
#[repr(u8)]
pub enum OpKind {
    /// Sets the key's value.
    Put = 1,
    /// Removes the key.
    Delete = 2,
    /// Evaluates the encoded [`Command`] in the value. The key is the command's first key.
    Command = 3,
    /// Has no effect, and the result `Locked`. The leader puts it in the place of an operation that a transaction's
    /// lock blocks, so that the other operations of the request go on.
    Locked = 4,
    /// Like `Locked`, with the result `OverLimit`, for an operation that adds data to a full keyspace.
    OverLimit = 5,
}

impl OpKind {
    /// Returns the result of an operation that only stands in for a refused one.
    #[inline]
    pub fn refusal(self) -> Option<Status> {
        match self {
            OpKind::Put | OpKind::Delete | OpKind::Command => None,
            OpKind::Locked => Some(Status::Locked),
            OpKind::OverLimit => Some(Status::OverLimit),
        }
    }

    fn value_bytes_max(self) -> usize {
        if self == OpKind::Command { limits::COMMAND_BYTES_MAX } else { limits::VALUE_BYTES_MAX }
    }
}

/// One write operation in an entry's body.
///
/// `B` is the type of the key and the value: `Bytes`, or `&[u8]` in [`EntryOperations`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation<B = Bytes> {
    /// Sequence number, starting at 1. Each client numbers its operations separately for each shard.
    pub seq: u64,
    /// Log time, in ms, from which the operation is rejected and its recorded outcome is dropped.
    pub expiry_ms: u64,
    /// The keyspace of the key.
    pub keyspace: KeyspaceId,
    /// The type of the operation.
    pub kind: OpKind,
    /// The key, 1 to 65,535 bytes.
    pub key: B,
    /// The value of a put, at most 16 MiB, or an encoded command. Empty for a delete.
    pub value: B,
}

impl<B: AsRef<[u8]>> Operation<B> {
    /// Returns the operation's share of an entry's limits.
    #[inline]
    pub fn weight(&self) -> Weight {
        if self.kind == OpKind::Command { Weight::of_encoded(self.value.as_ref()) } else { Weight::PLAIN }
    }

    /// Returns a checksum of all fields but the sequence number. The session table uses it to tell a retry from another
    /// operation with the same number (PROTOCOL.md §8).
    pub fn checksum(&self) -> u64 {
        let mut fields = [0; 13];
        fields[..8].copy_from_slice(&self.expiry_ms.to_le_bytes());
        fields[8..12].copy_from_slice(&self.keyspace.0.to_le_bytes());
        fields[12] = self.kind as u8;
        chained_hash(&fields, self.key.as_ref(), self.value.as_ref())
    }
}

/// Hashes three parts with XXH3-64. The hash of each part is the seed of the next.
fn chained_hash(first: &[u8; 13], second: &[u8], third: &[u8]) -> u64 {
    xxh3_64_with_seed(third, xxh3_64_with_seed(second, xxh3_64_with_seed(first, 0)))
}

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct OperationsHeader {
    client: [u8; 16],
    first_open_seq: U64,
    count: U32,
    zero: U32,
}
const _: () = assert!(size_of::<OperationsHeader>() == 32);

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct OperationHeader {
    seq: U64,
    expiry_ms: U64,
    keyspace: U32,
    kind: u8,
    flags: u8,
    key_bytes: U16,
    value_bytes: U32,
    zero: U32,
}
const _: () = assert!(size_of::<OperationHeader>() == 32);

/// Size of the header that precedes each operation's key and value, in bytes.
pub const OPERATION_HEADER_BYTES: usize = 32;

/// One request: a batch of writes from one client to one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operations {
    /// The client that issued the operations.
    pub client: ClientId,
    /// The lowest sequence number that the client has not completed in this shard.
    pub first_open_seq: u64,
    /// 1 to 1,024 operations with strictly increasing sequence numbers. They are applied in order.
    pub ops: Vec<Operation>,
}

impl Operations {
    /// Appends the encoded body to `out`.
    ///
    /// # Panics
    /// If the number of operations, a key length or a value length is out of range. The caller must validate these
    /// first.
    pub fn encode(&self, out: &mut Vec<u8>) {
        Operations::encode_from_iter(self.client, self.first_open_seq, self.ops.iter(), out);
    }

    /// Like [`Operations::encode`], but takes the operations from an iterator.
    pub fn encode_from_iter<'o>(
        client: ClientId,
        first_open_seq: u64,
        ops: impl ExactSizeIterator<Item = &'o Operation>,
        out: &mut Vec<u8>,
    ) {
        assert!((1..=limits::OPERATIONS_MAX).contains(&ops.len()), "operation count out of range: {}", ops.len());
        out.put_layout(&OperationsHeader {
            client: client.0,
            first_open_seq: U64::new(first_open_seq),
            count: U32::new(ops.len() as u32),
            zero: U32::new(0),
        });
        for op in ops {
            assert!((1..=limits::KEY_BYTES_MAX).contains(&op.key.len()), "key length out of range: {}", op.key.len());
            assert!(op.value.len() <= op.kind.value_bytes_max(), "value too long: {} bytes", op.value.len());
            out.put_layout(&OperationHeader {
                seq: U64::new(op.seq),
                expiry_ms: U64::new(op.expiry_ms),
                keyspace: U32::new(op.keyspace.0),
                kind: op.kind as u8,
                flags: 0,
                key_bytes: U16::new(op.key.len() as u16),
                value_bytes: U32::new(op.value.len() as u32),
                zero: U32::new(0),
            });
            out.put(&op.key);
            out.put(&op.value);
        }
    }

    /// Like [`Operations::decode_all`], but fails unless `body` is exactly one request.
    pub fn decode(body: Bytes) -> Result<Operations, WireError> {
        let requests = <[Operations; 1]>::try_from(Operations::decode_all(&body)?);
        requests.map(|[only]| only).map_err(|all| WireError::invalid("requests", all.len() as u64))
    }

    /// Like [`EntryOperations::decode`], but the keys and values are reference-counted slices of `body`.
    pub fn decode_all(body: &Bytes) -> Result<Vec<Operations>, WireError> {
        let EntryOperations { requests, ops } = EntryOperations::decode(body)?;
        let mut ops = ops.into_iter().map(|Operation { seq, expiry_ms, keyspace, kind, key, value }| {
            let key = body.slice_ref(key);
            let value = body.slice_ref(value);
            Operation { seq, expiry_ms, keyspace, kind, key, value }
        });
        let request = |EntryRequest { client, first_open_seq, positions }| Operations {
            client,
            first_open_seq,
            ops: ops.by_ref().take(positions.len()).collect(),
        };
        Ok(requests.into_iter().map(request).collect())
    }

    /// Returns the number of operations that an encoded request announces, without validating it; at most 1,024.
    pub fn announced_count(mut body: &[u8]) -> usize {
        let count = layout::<OperationsHeader>(&mut body).map_or(0, |header| header.count.get() as usize);
        count.min(limits::OPERATIONS_MAX)
    }
}

/// One client's request within an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryRequest {
    /// The client that issued the operations.
    pub client: ClientId,
    /// The lowest sequence number that the client has not completed in this shard.
    pub first_open_seq: u64,
    /// The positions of the request's operations in the entry. The range is never empty.
    pub positions: Range<usize>,
}

/// The decoded body of an [`EntryKind::Operations`] entry, which is a concatenation of encoded [`Operations`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryOperations<'b> {
    /// At least one request. A client may have several.
    pub requests: Vec<EntryRequest>,
    /// The 1 to 1,024 operations of all requests. They are applied in order.
    pub ops: Vec<Operation<&'b [u8]>>,
}

impl<'b> EntryOperations<'b> {
    /// Decodes and validates a whole body. The keys and values are borrowed, because reference counting would cost more
    /// than the rest of the decoding.
    ///
    /// # Errors
    /// Fails on an out-of-range count or length, an unknown operation kind, keyspace 0, a nonzero reserved field, or
    /// truncated bytes. A request's sequence numbers must be nonzero, increasing, and at least its `first_open_seq`.
    pub fn decode(mut body: &'b [u8]) -> Result<EntryOperations<'b>, WireError> {
        let mut entry = EntryOperations { requests: Vec::with_capacity(4), ops: Vec::with_capacity(4) };
        while entry.requests.is_empty() || !body.is_empty() {
            entry.read_request(&mut body)?;
        }
        Ok(entry)
    }

    fn read_request(&mut self, body: &mut &'b [u8]) -> Result<(), WireError> {
        let header: &OperationsHeader = layout(body)?;
        check_zeros(header.zero.as_bytes())?;
        let start = self.ops.len();
        let count = header.count.get() as usize;
        check_limit("operations", start.saturating_add(count), limits::OPERATIONS_MAX)?;
        ensure(count > 0, "operations", 0)?;
        let first_open_seq = header.first_open_seq.get();
        let mut min_seq = first_open_seq;
        self.ops.reserve(count.min(body.len() / OPERATION_HEADER_BYTES + 1));
        for _ in 0..count {
            let op = read_operation(body)?;
            ensure(op.seq >= min_seq && op.seq != 0, "sequence", op.seq)?;
            min_seq = op.seq.saturating_add(1);
            self.ops.push(op);
        }
        let client = ClientId(header.client);
        let positions = start..start + count;
        self.requests.push(EntryRequest { client, first_open_seq, positions });
        Ok(())
    }

    /// Decodes the commands among the operations, in order. `body` must be the buffer that the operations borrow.
    ///
    /// # Errors
    /// Fails if a command is invalid, or if the operations together exceed the [limits](Weight) of an entry.
    pub fn commands(&self, body: &Bytes) -> Result<Vec<Command>, WireError> {
        let mut commands = Vec::new();
        let mut weight = Weight::default();
        for op in &self.ops {
            let fits = weight.add_and_check(op.weight());
            ensure(fits, "keys and value reads", weight.keys as u64)?;
            if op.kind == OpKind::Command {
                commands.push(Command::decode(&body.slice_ref(op.key), body.slice_ref(op.value))?);
            }
        }
        Ok(commands)
    }
}

pub(crate) fn take<'b>(bytes: &mut &'b [u8], wanted: usize) -> Result<&'b [u8], WireError> {
    let left = bytes.len();
    bytes.split_off(..wanted).ok_or(WireError::Truncated { wanted, left })
}

fn layout<'b, T: FromBytes + KnownLayout + Immutable + Unaligned>(bytes: &mut &'b [u8]) -> Result<&'b T, WireError> {
    let wanted = size_of::<T>();
    T::ref_from_bytes(take(bytes, wanted)?).map_err(|_| WireError::Truncated { wanted, left: 0 })
}

fn read_operation<'b>(bytes: &mut &'b [u8]) -> Result<Operation<&'b [u8]>, WireError> {
    let header: &OperationHeader = layout(bytes)?;
    let kind: OpKind = variant(header.kind, "operation kind")?;
    ensure(header.flags == 0, "operation flags", header.flags.into())?;
    check_zeros(header.zero.as_bytes())?;
    let key_bytes = usize::from(header.key_bytes.get());
    let value_bytes = header.value_bytes.get() as usize;
    ensure(header.keyspace.get() != 0, "keyspace", 0)?;
    check_limit("value bytes", value_bytes, kind.value_bytes_max())?;
    ensure(key_bytes > 0, "key bytes", 0)?;
    ensure(
        matches!(kind, OpKind::Put | OpKind::Command) || value_bytes == 0,
        "value bytes of a delete",
        value_bytes as u64,
    )?;
    Ok(Operation {
        seq: header.seq.get(),
        expiry_ms: header.expiry_ms.get(),
        keyspace: KeyspaceId(header.keyspace.get()),
        kind,
        key: take(bytes, key_bytes)?,
        value: take(bytes, value_bytes)?,
    })
}

pub(crate) fn check_limit(what: &'static str, got: usize, limit: usize) -> Result<(), WireError> {
    if got <= limit { Ok(()) } else { Err(WireError::LimitExceeded { what, got: got as u64, limit: limit as u64 }) }
}
