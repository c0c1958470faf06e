//! Framing: length-prefixed, checksummed frames over a byte stream (PROTOCOL.md §3).
//!
//! A message that does not fit in one frame is split into chunks with the same message ID. [`Decoder`] reassembles
//! them.

use crate::codec::{Put, WireError, check_zeros, ensure, variant};
use crate::entry::{check_crc, check_limit};
use crate::limits;
use bytes::{Buf, Bytes, BytesMut};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, TryFromBytes, Unaligned};

/// Size of a frame header, in bytes.
pub const FRAME_HEADER_BYTES: usize = 32;
const MAGIC: u32 = u32::from_le_bytes(*b"RKVF");
/// The version of the header's layout. It does not rise with the protocol version, which the hellos have settled.
pub const LAYOUT: u8 = 7;
const FLAG_MORE: u8 = 1;
const FLAG_CONTINUED: u8 = 2;
/// Maximum number of partially received messages per connection.
const PARTIAL_MESSAGES_MAX: usize = 64;
/// The decoder gives up its buffer after a message above this size, so that an idle connection holds little memory.
const IDLE_BUFFER_BYTES_MAX: usize = 4 << 10;

/// The first chunk of a message allocates up to this much, so that the buffer of a value of 1 MiB never moves.
const PREALLOCATED_BYTES_MAX: usize = 2 << 20;
/// The most bytes that a partial message allocates for each byte that has arrived.
const PREALLOCATION_FACTOR: usize = 256;

/// The type of a message (PROTOCOL.md §6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, TryFromBytes)]
#[repr(u8)]
pub enum Kind {
    /// A batch of write operations for one shard.
    Write = 1,
    /// The results of a write.
    WriteReply = 2,
    /// A batch of keys to read, from any shards of one store.
    Read = 3,
    /// The results of some or all parts of a read.
    ReadReply = 4,
    /// A request for the cluster map.
    Map = 5,
    /// The cluster map.
    MapReply = 6,
    /// A request for the store's status.
    Status = 7,
    /// The store's status, as JSON.
    StatusReply = 8,
    /// The rejection of a whole request. The body is only a status header.
    Refused = 9,
    /// A command that changes or inspects the cluster, as JSON.
    Admin = 10,
    /// The outcome of a command, as JSON.
    AdminReply = 11,
    /// An empty message that tells a client or a peer that the store is busy with large values.
    Progress = 12,
    /// A scan page or a watch poll for one shard.
    Query = 13,
    /// The result of a query.
    QueryReply = 14,
    /// Raft messages between stores.
    Peer = 16,
    /// Snapshot messages between stores.
    Snapshot = 17,
    /// A cluster map, a report or a forwarded command, between stores.
    Meta = 18,
    /// Reads or writes for one shard of an eventual keyspace.
    Eventual = 19,
    /// Their results.
    EventualReply = 20,
    /// A message between the replicas of an eventual shard.
    Replication = 21,
    /// A store heartbeat on a control link, or a probe of another link.
    Heartbeat = 22,
    /// The first message in each direction of a link between stores.
    Greeting = 23,
    /// Messages of two-phase commit between shard leaders.
    Transaction = 24,
    /// An empty message whose ID is a reading of the client's boot clock, in ns. It gets no reply.
    Clock = 25,
    /// An empty message whose ID is the number of calls that the client has refused for overload. It gets no reply.
    Refusals = 26,
}

impl Kind {
    /// Returns whether messages of this kind travel over the links between stores.
    pub fn is_between_stores(self) -> bool {
        use Kind::{Greeting, Heartbeat, Meta, Peer, Progress, Replication, Snapshot, Transaction};
        matches!(self, Peer | Snapshot | Progress | Meta | Replication | Heartbeat | Greeting | Transaction)
    }

    /// Returns the kind with the number `code`.
    ///
    /// # Errors
    /// Fails if this build does not know the number.
    pub fn from_u8(code: u8) -> Result<Kind, WireError> {
        variant(code, "message kind")
    }
}

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct FrameHeader {
    magic: U32,
    version: u8,
    kind: u8,
    flags: u8,
    zero: u8,
    body_bytes: U32,
    message_bytes: U32,
    id: U64,
    body_crc: U32,
    header_crc: U32,
}
const _: () = assert!(size_of::<FrameHeader>() == FRAME_HEADER_BYTES);

/// A complete, reassembled message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The message type.
    pub kind: Kind,
    /// The message ID, chosen by the requester and echoed in the reply.
    pub id: u64,
    /// The body, without frame headers.
    pub body: Bytes,
}

/// Maximum body size of one frame.
pub const FRAME_BODY_BYTES_MAX: usize = limits::FRAME_BYTES_MAX - FRAME_HEADER_BYTES;

/// Appends a message to `out`: as one frame if `body` fits, and otherwise as several chunks.
///
/// # Panics
/// If `body` is longer than [`limits::MESSAGE_BYTES_MAX`].
pub fn encode(kind: Kind, id: u64, body: &[u8], out: &mut Vec<u8>) {
    assert!(body.len() <= limits::MESSAGE_BYTES_MAX, "message too long: {} bytes", body.len());
    let mut sent = 0;
    loop {
        let chunk = &body[sent..body.len().min(sent + FRAME_BODY_BYTES_MAX)];
        let last = sent + chunk.len() == body.len();
        out.put_layout(&build_header(kind, id, chunk_flags(sent == 0, last), &[chunk], body.len()));
        out.put(chunk);
        sent += chunk.len();
        if last {
            return;
        }
    }
}

/// Like [`encode`] for the concatenation of `body`, but without a copy: appends frame headers and slices of the body to
/// `parts`, for a vectored write.
///
/// # Panics
/// If the body is longer than [`limits::MESSAGE_BYTES_MAX`].
pub fn encode_shared(kind: Kind, id: u64, mut body: &mut [Bytes], parts: &mut Vec<Bytes>) {
    let message_bytes = body.iter().map(Bytes::len).sum::<usize>();
    assert!(message_bytes <= limits::MESSAGE_BYTES_MAX, "message too long: {message_bytes} bytes");
    let chunks = message_bytes.div_ceil(FRAME_BODY_BYTES_MAX).max(1);
    for chunk in 0..chunks {
        let start = parts.len();
        let mut room = FRAME_BODY_BYTES_MAX;
        while room > 0 && !body.is_empty() {
            let part = body[0].split_to(body[0].len().min(room));
            room -= part.len();
            parts.extend(Some(part).filter(|part| !part.is_empty()));
            if body[0].is_empty() {
                body = &mut body[1..];
            }
        }
        let flags = chunk_flags(chunk == 0, chunk + 1 == chunks);
        let header = build_header(kind, id, flags, &parts[start..], message_bytes);
        parts.insert(start, Bytes::copy_from_slice(header.as_bytes()));
    }
}

/// Like [`encode`], but `write` appends the body directly to `out`, which saves a copy. Returns the result of `write`.
pub fn encode_with<T>(kind: Kind, id: u64, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    let start = begin(out);
    let value = write(out);
    finish(kind, id, start, out);
    value
}

/// Starts a message in place by reserving its header, and returns the header's offset in `out`. The caller appends the
/// body and then calls [`finish`].
pub fn begin(out: &mut Vec<u8>) -> usize {
    let start = out.len();
    out.put(&[0; FRAME_HEADER_BYTES]);
    start
}

/// Completes the message that [`begin`] started at offset `start`. All bytes after the header form the body. A body
/// that does not fit in one frame is split into chunks in place.
///
/// # Panics
/// If the body is longer than [`limits::MESSAGE_BYTES_MAX`].
pub fn finish(kind: Kind, id: u64, start: usize, out: &mut Vec<u8>) {
    let body = &out[start + FRAME_HEADER_BYTES..];
    if body.len() > FRAME_BODY_BYTES_MAX {
        return split_into_chunks(kind, id, start, out);
    }
    let header = build_header(kind, id, 0, &[body], body.len());
    out[start..start + FRAME_HEADER_BYTES].copy_from_slice(header.as_bytes());
}

/// Moves the chunks of the body apart, last one first, and writes a header before each.
#[cold]
fn split_into_chunks(kind: Kind, id: u64, start: usize, out: &mut Vec<u8>) {
    let body_bytes = out.len() - start - FRAME_HEADER_BYTES;
    assert!(body_bytes <= limits::MESSAGE_BYTES_MAX, "message too long: {body_bytes} bytes");
    let chunks = body_bytes.div_ceil(FRAME_BODY_BYTES_MAX);
    out.reserve_exact((chunks - 1) * FRAME_HEADER_BYTES);
    out.resize(out.len() + (chunks - 1) * FRAME_HEADER_BYTES, 0);
    for chunk in (0..chunks).rev() {
        let offset = chunk * FRAME_BODY_BYTES_MAX;
        let from = start + FRAME_HEADER_BYTES + offset;
        let bytes = FRAME_BODY_BYTES_MAX.min(body_bytes - offset);
        let to = from + chunk * FRAME_HEADER_BYTES;
        out.copy_within(from..from + bytes, to);
        let flags = chunk_flags(chunk == 0, chunk + 1 == chunks);
        let header = build_header(kind, id, flags, &[&out[to..to + bytes]], body_bytes);
        out[to - FRAME_HEADER_BYTES..to].copy_from_slice(header.as_bytes());
    }
}

fn chunk_flags(is_first: bool, is_last: bool) -> u8 {
    (if is_first { 0 } else { FLAG_CONTINUED }) | if is_last { 0 } else { FLAG_MORE }
}

/// Returns the header of a frame whose body is the concatenation of `chunk`.
#[inline]
fn build_header(
    kind: Kind,
    id: u64,
    flags: u8,
    chunk: &[impl Deref<Target = [u8]>],
    message_bytes: usize,
) -> FrameHeader {
    let mut layout = FrameHeader {
        magic: U32::new(MAGIC),
        version: LAYOUT,
        kind: kind as u8,
        flags,
        zero: 0,
        body_bytes: U32::new(chunk.iter().map(|part| part.len() as u32).sum()),
        message_bytes: U32::new(message_bytes as u32),
        id: U64::new(id),
        body_crc: U32::new(chunk.iter().fold(0, |crc, part| crate::checksum_append(crc, part))),
        header_crc: U32::new(0),
    };
    layout.header_crc = U32::new(crate::checksum(&layout.as_bytes()[..28]));
    layout
}

struct PartialMessage {
    kind: Kind,
    total_bytes: usize,
    bytes: Vec<u8>,
}

impl PartialMessage {
    /// Appends a chunk. The capacity doubles, but never exceeds the length of the message.
    fn append(&mut self, chunk: &[u8]) {
        let len = self.bytes.len();
        let wanted = self.bytes.len() + chunk.len();
        if wanted > self.bytes.capacity() {
            let ahead = PREALLOCATED_BYTES_MAX.min(PREALLOCATION_FACTOR * wanted);
            self.bytes.reserve_exact((2 * wanted).max(ahead).min(self.total_bytes) - len);
        }
        self.bytes.extend_from_slice(chunk);
    }
}

/// A chunk whose header has arrived. Its body goes directly into the buffer of its message.
struct OpenChunk {
    id: u64,
    /// The range of the body in that buffer.
    range: std::ops::Range<usize>,
    crc: u32,
}

/// Incremental decoder that turns the received bytes of one connection into messages.
///
/// Once drained with [`Decoder::next`], it holds at most one incomplete frame and `budget` bytes of partial messages.
/// The first chunk of a message charges the full message length to the budget, but memory is allocated only as bytes
/// arrive.
#[derive(Default)]
pub struct Decoder {
    /// Copied input that precedes `latest`: the start of an incomplete frame, or earlier input that was not consumed.
    buffered: BytesMut,
    /// The most recent input. Frames that lie entirely within it are returned without copying.
    latest: Bytes,
    partial: BTreeMap<u64, PartialMessage>,
    open_chunk: Option<OpenChunk>,
    reserved: usize,
    budget: usize,
    /// While an accepted frame is incomplete, the length of its message. A chunk counts in `reserved` instead.
    awaited_frame: Option<usize>,
    /// IDs of the refused messages whose last chunk has not arrived.
    refused: BTreeSet<u64>,
    /// The rest of a refused frame, which the decoder discards as it arrives.
    skip_bytes: usize,
}

impl Decoder {
    /// Creates a decoder that accepts partial messages with a total length of at most `budget` bytes.
    pub fn new(budget: usize) -> Decoder {
        Decoder { budget, ..Decoder::default() }
    }

    /// Returns whether a chunked message has started but is not complete.
    pub fn has_partial_message(&self) -> bool {
        !self.partial.is_empty() || !self.refused.is_empty()
    }

    /// Returns the total announced length of the messages that have started to arrive, in bytes.
    pub fn reserved_bytes(&self) -> usize {
        self.reserved + self.awaited_frame.unwrap_or(0)
    }

    /// Returns the length of the input that [`Decoder::next`] has not consumed.
    pub fn undecoded_bytes(&self) -> usize {
        self.buffered.len() + self.latest.len()
    }

    /// Adds a copy of received bytes. Afterward, call [`Decoder::next`] until it returns `None`.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.feed_shared(Bytes::copy_from_slice(bytes));
    }

    /// Like [`Decoder::feed`], but without the copy: decoded messages may share the memory of `bytes`.
    pub fn feed_shared(&mut self, bytes: Bytes) {
        let before = std::mem::replace(&mut self.latest, bytes);
        if !before.is_empty() {
            self.buffered.extend_from_slice(&before);
        }
    }

    /// Returns the next complete message, or `None` if more input is needed.
    ///
    /// # Errors
    /// Fails if a frame is corrupt, violates the protocol or exceeds the budget. The caller must then close the
    /// connection.
    #[expect(clippy::should_implement_trait, reason = "not an iterator: more messages can follow `None`")]
    pub fn next(&mut self) -> Result<Option<Message>, WireError> {
        self.next_within(usize::MAX, |_, _| {})
    }

    /// Like [`Decoder::next`], but refuses a new message that is longer than `room_bytes` and has not arrived
    /// completely. The decoder discards such a message as it arrives, and calls `on_refused` with the kind and the ID
    /// when the last frame starts. The connection stays usable.
    ///
    /// # Errors
    /// See [`Decoder::next`].
    pub fn next_within(
        &mut self,
        room_bytes: usize,
        mut on_refused: impl FnMut(Kind, u64),
    ) -> Result<Option<Message>, WireError> {
        if self.latest.is_empty() && self.buffered.is_empty() {
            return Ok(None);
        }
        loop {
            if self.open_chunk.is_some() {
                match self.continue_chunk()? {
                    Some(message) => return Ok(Some(message)),
                    None if self.open_chunk.is_some() => return Ok(None),
                    None => {}
                }
            }
            if self.skip_bytes > 0 {
                self.skip();
            }
            let Some(head) = self.peek_contiguous(FRAME_HEADER_BYTES) else { return Ok(None) };
            let header = decode_header(head)?;
            let frame_bytes = FRAME_HEADER_BYTES + header.body_bytes.get() as usize;
            let is_whole = header.flags == 0 && self.buffered.len() + self.latest.len() >= frame_bytes;
            if !is_whole && self.awaited_frame.is_none() && !self.accept(&header, room_bytes, &mut on_refused)? {
                self.skip_bytes = frame_bytes;
                continue;
            }
            if header.flags != 0 {
                self.begin_chunk(&header)?;
                continue;
            }
            if self.peek_contiguous(frame_bytes).is_none() {
                self.buffered.reserve(frame_bytes - self.buffered.len());
                return Ok(None);
            }
            self.awaited_frame = None;
            let mut body = self.take_frame(&header, frame_bytes);
            body.advance(FRAME_HEADER_BYTES);
            check_crc("frame body", header.body_crc.get(), crate::checksum(&body))?;
            let kind = Kind::from_u8(header.kind)?;
            ensure(header.body_bytes == header.message_bytes, "message bytes", header.message_bytes.get().into())?;
            return Ok(Some(Message { kind, id: header.id.get(), body }));
        }
    }

    /// Returns whether the frame of `header` is buffered rather than discarded.
    fn accept(
        &mut self,
        header: &FrameHeader,
        room_bytes: usize,
        on_refused: &mut impl FnMut(Kind, u64),
    ) -> Result<bool, WireError> {
        let id = header.id.get();
        let is_first = header.flags & FLAG_CONTINUED == 0;
        let new_bytes = if is_first { header.message_bytes.max(header.body_bytes).get() as usize } else { 0 };
        if new_bytes <= room_bytes && !self.refused.contains(&id) {
            self.awaited_frame = Some(new_bytes);
            return Ok(true);
        }
        if header.flags & FLAG_MORE == 0 {
            self.refused.remove(&id);
            on_refused(Kind::from_u8(header.kind)?, id);
        } else {
            self.refused.insert(id);
            check_limit("partial messages", self.refused.len(), PARTIAL_MESSAGES_MAX)?;
        }
        Ok(false)
    }

    /// Discards the input that belongs to a refused frame.
    fn skip(&mut self) {
        self.skip_bytes -= self.buffered.split_to(self.skip_bytes.min(self.buffered.len())).len();
        self.skip_bytes -= self.latest.split_to(self.skip_bytes.min(self.latest.len())).len();
    }

    /// Removes the next frame, which must be contiguous.
    #[inline]
    fn take_frame(&mut self, header: &FrameHeader, frame_bytes: usize) -> Bytes {
        if self.buffered.is_empty() {
            return self.latest.split_to(frame_bytes);
        }
        let frame = self.buffered.split_to(frame_bytes).freeze();
        if self.buffered.is_empty() && header.message_bytes.get() as usize > IDLE_BUFFER_BYTES_MAX {
            self.buffered = BytesMut::new();
        }
        frame
    }

    /// Returns the next `wanted` bytes as one slice, or `None` if fewer have arrived. An incomplete remainder is
    /// copied, so that it does not keep a large receive buffer alive.
    #[inline]
    fn peek_contiguous(&mut self, wanted: usize) -> Option<&[u8]> {
        if self.buffered.is_empty() && self.latest.len() >= wanted {
            return self.latest.get(..wanted);
        }
        let missing = wanted.saturating_sub(self.buffered.len()).min(self.latest.len());
        self.buffered.extend_from_slice(&self.latest.split_to(missing));
        if self.latest.is_empty() {
            self.latest = Bytes::new();
        }
        self.buffered.get(..wanted)
    }

    /// Validates the header of a chunk against its message, and removes the header from the input.
    fn begin_chunk(&mut self, header: &FrameHeader) -> Result<(), WireError> {
        let kind = Kind::from_u8(header.kind)?;
        let id = header.id.get();
        let body_bytes = header.body_bytes.get() as usize;
        let total_bytes = header.message_bytes.get() as usize;
        let bad_flags = WireError::invalid("chunk flags", header.flags);
        if header.flags > FLAG_MORE | FLAG_CONTINUED || body_bytes == 0 {
            return Err(bad_flags);
        }
        if header.flags == FLAG_MORE {
            if self.partial.contains_key(&id) || body_bytes >= total_bytes {
                return Err(bad_flags);
            }
            check_limit("partial messages", self.partial.len() + 1, PARTIAL_MESSAGES_MAX)?;
            check_limit("partial message bytes", self.reserved + total_bytes, self.budget)?;
            self.reserved += total_bytes;
            self.partial.insert(id, PartialMessage { kind, total_bytes, bytes: Vec::new() });
        }
        let partial = self.partial.get(&id).filter(|it| (it.kind, it.total_bytes) == (kind, total_bytes));
        let start = partial.ok_or(bad_flags)?.bytes.len();
        check_limit("message bytes", start + body_bytes, total_bytes)?;
        let is_last = header.flags == FLAG_CONTINUED;
        ensure(is_last == (start + body_bytes == total_bytes), "message bytes", total_bytes as u64)?;
        self.open_chunk = Some(OpenChunk { id, range: start..start + body_bytes, crc: header.body_crc.get() });
        self.awaited_frame = None;
        self.skip_bytes = FRAME_HEADER_BYTES;
        self.skip();
        Ok(())
    }

    /// Moves input into the open chunk, and closes the chunk once it is complete. Returns a message that this ends.
    fn continue_chunk(&mut self) -> Result<Option<Message>, WireError> {
        let Some(chunk) = self.open_chunk.take() else { return Ok(None) };
        let Some(partial) = self.partial.get_mut(&chunk.id) else { return Ok(None) };
        partial.append(&self.buffered.split_to(self.buffered.len().min(chunk.range.end - partial.bytes.len())));
        partial.append(&self.latest.split_to(self.latest.len().min(chunk.range.end - partial.bytes.len())));
        if self.latest.is_empty() {
            self.latest = Bytes::new();
        }
        let Some(body) = partial.bytes.get(chunk.range.clone()) else {
            self.open_chunk = Some(chunk);
            return Ok(None);
        };
        check_crc("frame body", chunk.crc, crate::checksum(body))?;
        if chunk.range.end < partial.total_bytes {
            return Ok(None);
        }
        self.reserved -= partial.total_bytes;
        Ok(self.partial.remove(&chunk.id).map(|it| Message { kind: it.kind, id: chunk.id, body: it.bytes.into() }))
    }
}

/// Decodes and validates a frame header. `bytes` must be exactly [`FRAME_HEADER_BYTES`] long.
fn decode_header(bytes: &[u8]) -> Result<FrameHeader, WireError> {
    let short = |_| WireError::Truncated { wanted: FRAME_HEADER_BYTES, left: bytes.len() };
    let header = FrameHeader::read_from_bytes(bytes).map_err(short)?;
    if header.magic.get() != MAGIC {
        return Err(WireError::BadMagic { got: header.magic.get() });
    }
    check_crc("frame header", header.header_crc.get(), crate::checksum(&bytes[..28]))?;
    if header.version != LAYOUT {
        return Err(WireError::UnsupportedVersion { got: u16::from(header.version) });
    }
    check_zeros(&[header.zero])?;
    check_limit("frame body bytes", header.body_bytes.get() as usize, FRAME_BODY_BYTES_MAX)?;
    check_limit("message bytes", header.message_bytes.get() as usize, limits::MESSAGE_BYTES_MAX)?;
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_message_is_sent_without_a_copy_and_received_with_one() {
        let head = Bytes::from_static(b"head");
        let tail = (0..1 << 20).map(|n| (n % 251) as u8).collect::<Bytes>();
        let body = [&head[..], &tail].concat();
        let mut parts = Vec::new();
        let mut stream = Vec::new();
        encode_shared(Kind::Peer, 7, &mut [head, tail.clone()], &mut parts);
        encode(Kind::Peer, 7, &body, &mut stream);
        assert!(parts.concat() == stream);
        let shared = parts.iter().filter(|part| tail.as_ptr_range().contains(&part.as_ptr()));
        assert_eq!(shared.map(Bytes::len).sum::<usize>(), tail.len());

        let mut decoder = Decoder::new(2 << 20);
        let mut first_buffer = None;
        let mut received = None;
        for input in stream.chunks(32 << 10) {
            decoder.feed(input);
            received = decoder.next().unwrap();
            assert!(decoder.buffered.len() < FRAME_HEADER_BYTES, "the body must bypass the frame buffer");
            first_buffer = first_buffer.or(decoder.partial.get(&7).map(|partial| partial.bytes.as_ptr()));
        }
        let received = received.unwrap().body;
        assert!(received == body && Some(received.as_ptr()) == first_buffer);
    }
}
