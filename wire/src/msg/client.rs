//! Write and read requests from clients, and their replies (PROTOCOL.md §6.1, §6.2).

use crate::codec::{Put, Reader, WireError, check_zeros, ensure};
use crate::entry::{Operations, check_limit};
use crate::ids::{Generation, KeyspaceId, NodeId, ShardId, StoreId};
use crate::limits;
use crate::status::Status;
use crate::value::{Value, ttl_to_ms};
use bytes::Bytes;
use std::time::Duration;

pub use super::read_level::{ReadBasis, ReadLevel};

/// The fields at the start of every request to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestHeader {
    /// The target shard.
    pub shard: ShardId,
    /// The shard's generation in the client's cluster map.
    pub generation: Generation,
    /// Epoch of the client's cluster map.
    pub epoch: u64,
    /// Time remaining until the client's deadline, in ms.
    pub deadline_ms: u32,
    /// Attempt number, starting at 0.
    pub attempt: u16,
}

impl RequestHeader {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.shard.0);
        out.put_u32(self.generation.0);
        out.put_u64(self.epoch);
        out.put_u32(self.deadline_ms);
        out.put_u16(self.attempt);
    }
    pub(crate) fn decode(r: &mut Reader) -> Result<RequestHeader, WireError> {
        Ok(RequestHeader {
            shard: ShardId(r.u32()?),
            generation: Generation(r.u32()?),
            epoch: r.u64()?,
            deadline_ms: r.u32()?,
            attempt: r.u16()?,
        })
    }
}

/// One *part* of a write message: the operations for one shard. A message has one part for each shard that it writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteRequest {
    /// The target shard and the deadline.
    pub header: RequestHeader,
    /// The encoded operations, not yet validated. [`Operations::decode`] validates them.
    pub body: Bytes,
}

impl WriteRequest {
    /// Appends one part to `out`. A write message is a concatenation of parts, each for a different shard.
    pub fn encode(header: &RequestHeader, ops: &Operations, out: &mut Vec<u8>) {
        WriteRequest::encode_with(header, out, |out| ops.encode(out));
    }
    /// Appends one part, whose encoded operations `body` appends.
    pub fn encode_with(header: &RequestHeader, out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) {
        header.encode(out);
        out.put(&[0; 10]);
        let start = out.len();
        body(out);
        let body_bytes = (out.len() - start) as u32;
        out[start - 8..start - 4].copy_from_slice(&body_bytes.to_le_bytes());
    }
    /// Decodes the 1 to 1,024 parts of a write message. Their bodies are checked only for their length.
    pub fn decode_all(body: Bytes) -> Result<Vec<WriteRequest>, WireError> {
        let mut r = Reader::new(body);
        let mut parts = Vec::with_capacity(1);
        while parts.is_empty() || r.remaining() > 0 {
            check_limit("parts", parts.len() + 1, limits::OPERATIONS_MAX)?;
            let header = RequestHeader::decode(&mut r)?;
            r.expect_zeros(2)?;
            let body_bytes = r.u32()? as usize;
            r.expect_zeros(4)?;
            check_limit("entry body bytes", body_bytes, limits::ENTRY_BODY_BYTES_MAX)?;
            parts.push(WriteRequest { header, body: r.take(body_bytes)? });
        }
        Ok(parts)
    }
}

/// One *part* of a read message: the keys to read from one shard. A message has one part for each shard that it reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRequest {
    /// The target shard and the deadline.
    pub header: RequestHeader,
    /// The required consistency.
    pub level: ReadLevel,
    /// The highest index of the shard that the client has seen. Only a bounded read carries it; otherwise it is 0.
    pub min_index: u64,
    /// The results and values that the store may leave out.
    pub flags: ReadFlags,
    /// 1 to 1,024 keys.
    pub keys: ReadKeys,
}

/// The work that a read part spares the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadFlags {
    /// Whether a key that needs the disk gets [`ReadResult::Uncached`], so that the other keys do not wait for it.
    pub is_cached_only: bool,
    /// Whether each key that exists gets an empty value, with its true version and TTL.
    pub omits_values: bool,
}

impl ReadFlags {
    fn to_wire(self) -> u8 {
        u8::from(self.is_cached_only) | u8::from(self.omits_values) << 1
    }

    fn from_wire(bits: u8) -> Result<ReadFlags, WireError> {
        ensure(bits < 4, "read flags", bits.into())?;
        Ok(ReadFlags { is_cached_only: bits & 1 != 0, omits_values: bits & 2 != 0 })
    }
}

/// The encoded keys of a read part. They are validated once and then borrowed from the message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadKeys {
    bytes: Bytes,
    count: usize,
}

/// Size of the header before each key: keyspace `u32`, key length `u16`.
const KEY_HEADER_BYTES: usize = 6;

/// Splits the first key off `bytes`. Returns its keyspace, the key, and the remaining bytes.
fn split_key(bytes: &[u8]) -> Result<(KeyspaceId, &[u8], &[u8]), WireError> {
    let short = |wanted| WireError::Truncated { wanted, left: bytes.len() };
    let (header, rest) = bytes.split_first_chunk::<KEY_HEADER_BYTES>().ok_or_else(|| short(KEY_HEADER_BYTES))?;
    let [a, b, c, d, low, high] = *header;
    let len = usize::from(u16::from_le_bytes([low, high]));
    ensure(len > 0, "key bytes", 0)?;
    let (key, rest) = rest.split_at_checked(len).ok_or_else(|| short(KEY_HEADER_BYTES + len))?;
    Ok((KeyspaceId(u32::from_le_bytes([a, b, c, d])), key, rest))
}

impl ReadKeys {
    /// Encodes `keys` into a new buffer.
    ///
    /// # Panics
    /// If a key is empty or longer than [`limits::KEY_BYTES_MAX`].
    pub fn new<'k>(keys: impl ExactSizeIterator<Item = (KeyspaceId, &'k [u8])>) -> ReadKeys {
        let mut bytes = Vec::new();
        let count = keys.len();
        keys.for_each(|key| put_key(key, &mut bytes));
        ReadKeys { bytes: bytes.into(), count }
    }

    /// Validates `count` keys and splits them off the front of `bytes`.
    fn decode(bytes: &mut Bytes, count: usize) -> Result<ReadKeys, WireError> {
        ensure(count > 0, "keys", 0)?;
        let mut left = &bytes[..];
        for _ in 0..count {
            left = split_key(left)?.2;
        }
        let taken = bytes.len() - left.len();
        Ok(ReadKeys { bytes: bytes.split_to(taken), count })
    }

    /// Returns the number of keys.
    #[expect(clippy::len_without_is_empty, reason = "a read part always has at least one key")]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns each key with its keyspace, in request order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (KeyspaceId, &[u8])> {
        let mut left = &self.bytes[..];
        (0..self.count).map(move |_| match split_key(left) {
            Ok((keyspace, key, rest)) => {
                left = rest;
                (keyspace, key)
            }
            Err(_) => unreachable!("keys are validated on construction"),
        })
    }
}

#[inline]
fn put_key((keyspace, key): (KeyspaceId, &[u8]), out: &mut Vec<u8>) {
    assert!((1..=limits::KEY_BYTES_MAX).contains(&key.len()), "key length out of range: {}", key.len());
    out.put_u32(keyspace.0);
    out.put_u16(key.len() as u16);
    out.put(key);
}

impl ReadRequest {
    /// Appends this part to `out`. A read message is a concatenation of parts, each for a different shard.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut part = ReadPartWriter::begin(out);
        self.keys.iter().for_each(|(keyspace, key)| part.add(keyspace, key));
        part.end(&self.header, self.level, self.min_index, self.flags);
    }
    /// Like [`ReadRequest::encode`] with a `min_index` of 0, but takes the keys from an iterator.
    pub fn encode_from_iter<'k>(
        header: &RequestHeader,
        level: ReadLevel,
        keys: impl ExactSizeIterator<Item = (KeyspaceId, &'k [u8])>,
        out: &mut Vec<u8>,
    ) {
        let mut part = ReadPartWriter::begin(out);
        keys.for_each(|(keyspace, key)| part.add(keyspace, key));
        part.end(header, level, 0, ReadFlags::default());
    }
    /// Decodes all parts of a read message. It must have at least one part, and at most 1,024 keys in total.
    pub fn decode_all(mut body: Bytes) -> Result<Vec<ReadRequest>, WireError> {
        let mut parts = Vec::with_capacity(1);
        let mut keys = 0;
        loop {
            let mut r = Reader::new(body);
            let header = RequestHeader::decode(&mut r)?;
            let code = r.u8()?;
            let flags = ReadFlags::from_wire(r.u8()?)?;
            let count = r.u32()? as usize;
            let (level, min_index) = ReadLevel::decode(code, &mut r)?;
            keys += count;
            check_limit("keys", keys, limits::OPERATIONS_MAX)?;
            body = r.into_remaining();
            let keys = ReadKeys::decode(&mut body, count)?;
            parts.push(ReadRequest { header, level, min_index, flags, keys });
            if body.is_empty() {
                return Ok(parts);
            }
        }
    }
}

/// Size of the header before the keys of a part.
const PART_HEADER_BYTES: usize = 32;

/// Encodes a read part one key at a time. The header is filled in at the end, when the key count is known.
#[derive(Debug)]
pub struct ReadPartWriter<'o> {
    out: &'o mut Vec<u8>,
    start: usize,
    keys: usize,
}

impl<'o> ReadPartWriter<'o> {
    /// Starts a part by reserving space for its header in `out`.
    pub fn begin(out: &'o mut Vec<u8>) -> ReadPartWriter<'o> {
        let start = out.len();
        out.put(&[0; PART_HEADER_BYTES]);
        ReadPartWriter { out, start, keys: 0 }
    }
    /// Appends a key.
    ///
    /// # Panics
    /// If the key is empty or longer than [`limits::KEY_BYTES_MAX`].
    #[inline]
    pub fn add(&mut self, keyspace: KeyspaceId, key: &[u8]) {
        put_key((keyspace, key), self.out);
        self.keys += 1;
    }
    /// Returns the current size of the part, in bytes, including its header.
    pub fn bytes(&self) -> usize {
        self.out.len() - self.start
    }
    /// Fills in the header. A part without keys is removed from the buffer.
    ///
    /// # Panics
    /// If the part has more than [`limits::OPERATIONS_MAX`] keys.
    pub fn end(self, header: &RequestHeader, level: ReadLevel, min_index: u64, flags: ReadFlags) {
        let ReadPartWriter { out, start, keys } = self;
        assert!(keys <= limits::OPERATIONS_MAX, "too many keys in a read part: {keys}");
        if keys == 0 {
            return out.truncate(start);
        }
        // Encode the header at the end of the buffer, then move it into the reserved space.
        let end = out.len();
        header.encode(out);
        out.put_u8(level.to_wire().0);
        out.put_u8(flags.to_wire());
        out.put_u32(keys as u32);
        level.encode_bound(min_index, out);
        out.copy_within(end..end + PART_HEADER_BYTES, start);
        out.drain(end..end + PART_HEADER_BYTES);
        // The header of a bounded read is longer than the reserved space.
        let extra_bytes = out.len() - end;
        out[start + PART_HEADER_BYTES..].rotate_right(extra_bytes);
    }
}

/// The header at the start of every reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusHeader {
    /// The requested shard.
    pub shard: ShardId,
    /// The shard's generation on the replying store.
    pub generation: Generation,
    /// Status of the request as a whole. Result items follow only if it is `Ok`.
    pub status: Status,
    /// The evidence for the freshness of a read.
    pub basis: ReadBasis,
    /// The shard's leader, if the store knows it.
    pub leader: Option<StoreId>,
    /// Epoch of the store's cluster map.
    pub epoch: u64,
    /// The log time that the leader would stamp now, in ms; 0 if unknown. It is not sent with a [`ReadBasis::Proof`].
    pub log_time_ms: u64,
    /// The applied index that the reply reflects.
    pub index: u64,
    /// Time that the request spent in the store, in µs: from the event-loop iteration that received it to the start of
    /// the reply. 0 in rejections.
    pub store_us: u32,
}

/// Size of a status header, in bytes.
pub const STATUS_HEADER_BYTES: usize = 48;

impl StatusHeader {
    /// Returns a header with `status`, no leader hint, and all other fields zero.
    pub fn new(status: Status) -> StatusHeader {
        StatusHeader {
            shard: ShardId::default(),
            generation: Generation::default(),
            status,
            basis: ReadBasis::None,
            leader: None,
            epoch: 0,
            log_time_ms: 0,
            index: 0,
            store_us: 0,
        }
    }
    /// Appends the header to `out`. `items` is the number of results that follow.
    pub fn encode(&self, items: u32, out: &mut Vec<u8>) {
        let hint = self.leader.unwrap_or(StoreId { node: NodeId(0), store: 0xffff });
        let (basis, time) = self.basis.to_wire(self.log_time_ms);
        out.put_u32(self.shard.0);
        out.put_u32(self.generation.0);
        out.put_u8(self.status as u8);
        out.put_u8(basis);
        out.put_u16(hint.store);
        out.put_u32(hint.node.0);
        out.put_u64(self.epoch);
        out.put_u64(time);
        out.put_u64(self.index);
        out.put_u32(items);
        out.put_u32(self.store_us);
    }
    /// Decodes the header and the number of results that follow. An unrecognized status becomes [`Status::Unknown`].
    pub fn decode(r: &mut Reader) -> Result<(StatusHeader, usize), WireError> {
        let shard = ShardId(r.u32()?);
        let generation = Generation(r.u32()?);
        let status = Status::from_u8(r.u8()?).unwrap_or(Status::Unknown);
        let basis = r.u8()?;
        let store = r.u16()?;
        let node = NodeId(r.u32()?);
        let leader = (store != 0xffff).then_some(StoreId { node, store });
        let epoch = r.u64()?;
        let time = r.u64()?;
        let index = r.u64()?;
        let (basis, log_time_ms) = ReadBasis::from_wire(basis, time)?;
        let items = r.u32()? as usize;
        let store_us = r.u32()?;
        Ok((StatusHeader { shard, generation, status, basis, leader, epoch, log_time_ms, index, store_us }, items))
    }
}

/// The result of one write operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteResult {
    /// The operation's status.
    pub status: Status,
    /// The operation's [version](crate::version); 0 if it was rejected.
    pub version: u64,
    /// A command's encoded step results, or its encoded [`Abort`](crate::command::Abort). Otherwise empty.
    pub output: Bytes,
}

impl WriteResult {
    /// Creates a result without output.
    #[inline]
    pub const fn new(status: Status, version: u64) -> WriteResult {
        WriteResult { status, version, output: Bytes::new() }
    }
}

/// Appends the response to one part of a write. A write reply is a concatenation of such responses.
pub fn encode_write_reply(header: &StatusHeader, results: &[WriteResult], out: &mut Vec<u8>) {
    header.encode(results.len() as u32, out);
    for result in results {
        put_item(result.status as u8, result.version, &result.output, out);
    }
}

/// Decodes a write reply, which covers one or more parts of the request. A rejected part has no results. Also decodes
/// the rejection of a whole write.
pub fn decode_write_reply(body: Bytes) -> Result<Vec<(StatusHeader, Vec<WriteResult>)>, WireError> {
    let mut r = Reader::new(body);
    let mut parts = Vec::new();
    while parts.is_empty() || r.remaining() > 0 {
        check_limit("parts", parts.len() + 1, limits::OPERATIONS_MAX)?;
        parts.push(decode_write_response(&mut r)?);
    }
    Ok(parts)
}

fn decode_write_response(r: &mut Reader) -> Result<(StatusHeader, Vec<WriteResult>), WireError> {
    let (header, items) = StatusHeader::decode(r)?;
    check_limit("items", items, limits::OPERATIONS_MAX)?;
    let mut results = Vec::with_capacity(items.min(r.remaining() / 16));
    for _ in 0..items {
        let status = Status::from_u8(r.u8()?).unwrap_or(Status::Unknown);
        r.expect_zeros(3)?;
        let output_bytes = r.u32()? as usize;
        let version = r.u64()?;
        let output = if output_bytes == 0 { Bytes::new() } else { r.take(output_bytes)? };
        results.push(WriteResult { status, version, output });
    }
    Ok((header, results))
}

/// The result of reading one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadResult {
    /// The key exists. The value shares the memory of the reply.
    Found(Value),
    /// The key does not exist.
    Absent,
    /// The client must request this key again: the reply would exceed the message size limit, or the block is corrupt
    /// on this replica and another replica can serve it.
    Retry,
    /// The block that contains the key could not be read or failed its checksum.
    Unreadable,
    /// A transaction has locked the key. The client requests it again after a delay.
    Locked,
    /// The key needs the disk, which the request has excluded. The client requests it again, apart from other keys.
    Uncached,
}

/// Returns the version, the value and the TTL of the result at offset `at` in `reply`, or `None` if that result has no
/// value. `at` must come from [`ReadResults::offsets`].
#[inline]
pub fn value_at(reply: &[u8], at: usize) -> Option<(u64, &[u8], Option<Duration>)> {
    let bytes = reply.get(at..)?;
    let Ok((ReadStatus::Found, version, data_bytes)) = decode_result_header(bytes) else { return None };
    let data = bytes.get(RESULT_HEADER_BYTES..RESULT_HEADER_BYTES + data_bytes)?;
    if bytes[0] != FOUND_WITH_TTL {
        return Some((version, data, None));
    }
    let (value, ttl_ms) = data.split_last_chunk::<TTL_BYTES>()?;
    Some((version, value, Some(Duration::from_millis(u64::from_le_bytes(*ttl_ms)))))
}

/// The code of a result whose value is followed by its TTL in ms.
const FOUND_WITH_TTL: u8 = 4;
/// Size of the TTL in such a result, in bytes.
pub const TTL_BYTES: usize = 8;

/// The variant of a [`ReadResult`], without its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are documented on `ReadResult`")]
pub enum ReadStatus {
    Found,
    Absent,
    Retry,
    Unreadable,
    Locked,
    Uncached,
}

/// Appends one result of a read reply to `out`.
pub fn put_read_result(result: &ReadResult, out: &mut Vec<u8>) {
    match result {
        ReadResult::Found(Value { value, version, ttl }) => put_found(*version, value, *ttl, out),
        ReadResult::Absent => put_item(1, 0, &[], out),
        ReadResult::Retry => put_item(2, 0, &[], out),
        ReadResult::Unreadable => put_item(3, 0, &[], out),
        ReadResult::Locked => put_item(5, 0, &[], out),
        ReadResult::Uncached => put_item(6, 0, &[], out),
    }
}

/// Appends a [`ReadResult::Found`] result with a borrowed value to `out`.
#[inline]
pub fn put_found(version: u64, value: &[u8], ttl: Option<Duration>, out: &mut Vec<u8>) {
    let Some(ttl) = ttl else { return put_item(0, version, value, out) };
    out.put_u32(FOUND_WITH_TTL.into());
    out.put_u32((value.len() + TTL_BYTES) as u32);
    out.put_u64(version);
    out.put(value);
    out.put_u64(ttl_to_ms(ttl));
}

/// Like [`put_found`], but leaves out the value of `value_bytes`. Returns the offset in `out` at which it belongs.
pub fn put_found_without_value(version: u64, value_bytes: usize, ttl: Option<Duration>, out: &mut Vec<u8>) -> usize {
    let start = out.len();
    put_found(version, &[], ttl, out);
    let length = value_bytes + ttl.map_or(0, |_| TTL_BYTES);
    out[start + 4..start + 8].copy_from_slice(&(length as u32).to_le_bytes());
    start + 16
}

fn put_item(status: u8, version: u64, value: &[u8], out: &mut Vec<u8>) {
    let mut head = [0; 16];
    head[0] = status;
    head[4..8].copy_from_slice(&(value.len() as u32).to_le_bytes());
    head[8..].copy_from_slice(&version.to_le_bytes());
    out.reserve(head.len() + value.len());
    out.put(&head);
    out.put(value);
}

/// The encoded results of one read part. They are validated once and then extracted from the reply on demand.
#[derive(Clone, Debug)]
pub struct ReadResults {
    reply: Bytes,
    /// Offset of the first result in `reply`.
    start: usize,
    count: usize,
    retry_count: usize,
}

/// Size of the header of each read result, in bytes.
pub const RESULT_HEADER_BYTES: usize = 16;

/// Decodes the status, version and value length of the first result in `bytes`.
#[inline]
fn decode_result_header(bytes: &[u8]) -> Result<(ReadStatus, u64, usize), WireError> {
    let short = |wanted| WireError::Truncated { wanted, left: bytes.len() };
    let head = bytes.first_chunk::<RESULT_HEADER_BYTES>().ok_or_else(|| short(RESULT_HEADER_BYTES))?;
    let [status, a, b, c, d, e, f, g, version @ ..] = *head;
    check_zeros(&[a, b, c])?;
    let value_bytes = u32::from_le_bytes([d, e, f, g]) as usize;
    let version = u64::from_le_bytes(version);
    let status = match status {
        0 | FOUND_WITH_TTL if bytes.len() - RESULT_HEADER_BYTES < value_bytes => {
            return Err(short(RESULT_HEADER_BYTES + value_bytes));
        }
        1..=3 | 5 | 6 if (value_bytes, version) != (0, 0) => {
            return Err(WireError::invalid("value length of a not-found result", value_bytes as u64));
        }
        0 => ReadStatus::Found,
        FOUND_WITH_TTL if value_bytes >= TTL_BYTES => ReadStatus::Found,
        1 => ReadStatus::Absent,
        2 => ReadStatus::Retry,
        3 => ReadStatus::Unreadable,
        5 => ReadStatus::Locked,
        6 => ReadStatus::Uncached,
        got => return Err(WireError::invalid("read status", got)),
    };
    Ok((status, version, value_bytes))
}

impl ReadResults {
    /// Validates `count` results at offset `start`. Also returns the offset at which they end.
    fn decode(reply: &Bytes, start: usize, count: usize) -> Result<(ReadResults, usize), WireError> {
        let mut at = start;
        let mut retry_count = 0;
        for _ in 0..count {
            let (status, _, value_bytes) = decode_result_header(&reply[at..])?;
            retry_count += usize::from(matches!(status, ReadStatus::Retry | ReadStatus::Uncached));
            at += RESULT_HEADER_BYTES + value_bytes;
        }
        Ok((ReadResults { reply: reply.clone(), start, count, retry_count }, at))
    }

    /// Returns the number of results, which is 0 for a rejected part.
    #[expect(clippy::len_without_is_empty, reason = "no caller needs `is_empty`")]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns the number of [`ReadResult::Retry`] and [`ReadResult::Uncached`] results.
    pub fn retry_count(&self) -> usize {
        self.retry_count
    }

    /// Returns the whole reply that contains the results.
    pub fn reply(&self) -> &Bytes {
        &self.reply
    }

    /// Returns the status of each result and its offset in the reply, in request order.
    #[inline]
    pub fn offsets(&self) -> impl ExactSizeIterator<Item = (ReadStatus, usize)> {
        let mut next = self.start;
        (0..self.count).map(move |_| match decode_result_header(&self.reply[next..]) {
            Ok((status, _, value_bytes)) => {
                let at = next;
                next = at + RESULT_HEADER_BYTES + value_bytes;
                (status, at)
            }
            Err(_) => unreachable!("results are validated on construction"),
        })
    }

    /// Returns the results in request order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = ReadResult> {
        self.offsets().map(|(status, at)| match (status, value_at(&self.reply, at)) {
            (_, Some((version, value, ttl))) => {
                ReadResult::Found(Value { value: self.reply.slice_ref(value), version, ttl })
            }
            (ReadStatus::Retry, _) => ReadResult::Retry,
            (ReadStatus::Unreadable, _) => ReadResult::Unreadable,
            (ReadStatus::Locked, _) => ReadResult::Locked,
            (ReadStatus::Uncached, _) => ReadResult::Uncached,
            (ReadStatus::Absent | ReadStatus::Found, _) => ReadResult::Absent,
        })
    }
}

/// Decodes a read reply, which covers one or more parts of the request. A rejected part has no results. Also decodes
/// the rejection of a whole read.
pub fn decode_read_reply(reply: Bytes) -> Result<Vec<(StatusHeader, ReadResults)>, WireError> {
    let mut parts = Vec::with_capacity(1);
    let mut all = 0;
    let mut r = Reader::new(reply.clone());
    loop {
        let (header, items) = StatusHeader::decode(&mut r)?;
        // A part without results counts as 1, so that the limit also bounds the number of parts.
        all += items.max(1);
        check_limit("items", all, limits::OPERATIONS_MAX)?;
        let from = reply.len() - r.remaining();
        let (results, end) = ReadResults::decode(&reply, from, items)?;
        parts.push((header, results));
        r.skip(end - from)?;
        if r.remaining() == 0 {
            return Ok(parts);
        }
    }
}

/// The part of a store's status that a status request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusRequest {
    /// The whole report, which needs the grant `monitor`.
    Report,
    /// The store's steady clock, in ms since the Unix epoch. Every client may read it.
    Clock,
    /// The [`Usage`](crate::store_status::Usage) of the keyspaces that the client's token may see.
    Usage,
    /// The [short report](crate::store_status::StoreStatus::into_json), which needs the grant `monitor`.
    Short,
    /// The short report, with the fields that all stores of a node share: `gossip`, `host` and `node_memory`.
    ShortWithNode,
    /// The short report, with `load` and `hot_keys`.
    Traffic,
}

impl StatusRequest {
    /// Returns the request with this `body`. An unknown body asks for the whole report.
    pub fn decode(body: &[u8]) -> StatusRequest {
        match body {
            [1] => StatusRequest::Clock,
            [2] => StatusRequest::Usage,
            [3] => StatusRequest::Short,
            [4] => StatusRequest::ShortWithNode,
            [5] => StatusRequest::Traffic,
            _ => StatusRequest::Report,
        }
    }

    /// Returns whether the reply has `gossip`, `host` and `node_memory`.
    pub fn has_node_fields(self) -> bool {
        matches!(self, StatusRequest::Report | StatusRequest::ShortWithNode)
    }

    /// Returns the body of the request.
    pub fn body(self) -> &'static [u8] {
        match self {
            StatusRequest::Report => &[],
            StatusRequest::Clock => &[1],
            StatusRequest::Usage => &[2],
            StatusRequest::Short => &[3],
            StatusRequest::ShortWithNode => &[4],
            StatusRequest::Traffic => &[5],
        }
    }
}
