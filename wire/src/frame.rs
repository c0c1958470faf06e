//! Frames, and messages as sequences of chunks (PROTOCOL.md §3).

use crate::codec::{Put, WireError};
use crate::entry::{check_crc, check_limit, check_zeros};
use crate::limits;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Bytes of a frame's header.
pub const FRAME_HEADER_BYTES: usize = 32;
const MAGIC: u32 = u32::from_le_bytes(*b"RKVF");
const FLAG_MORE: u8 = 1;
const FLAG_CONTINUED: u8 = 2;
/// Messages in pieces that one connection may have open at once.
const PARTIAL_MESSAGES_MAX: usize = 64;

/// What a message is (PROTOCOL.md §6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A client's operations for one shard.
    Write = 1,
    /// Their outcomes.
    WriteReply = 2,
    /// Keys to read from shards of one store.
    Read = 3,
    /// Their values.
    ReadReply = 4,
    /// Asks for the cluster map.
    Map = 5,
    /// The map.
    MapReply = 6,
    /// Asks how the store is.
    Status = 7,
    /// JSON text.
    StatusReply = 8,
    /// A message refused as a whole.
    Refused = 9,
    /// Raft messages between stores.
    Peer = 16,
    /// Snapshot messages between stores.
    Snapshot = 17,
}

impl Kind {
    fn from_u8(v: u8) -> Result<Kind, WireError> {
        Ok(match v {
            1 => Kind::Write,
            2 => Kind::WriteReply,
            3 => Kind::Read,
            4 => Kind::ReadReply,
            5 => Kind::Map,
            6 => Kind::MapReply,
            7 => Kind::Status,
            8 => Kind::StatusReply,
            9 => Kind::Refused,
            16 => Kind::Peer,
            17 => Kind::Snapshot,
            got => return Err(WireError::InvalidValue { what: "message kind", got: u64::from(got) }),
        })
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

/// A whole message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// What it is.
    pub kind: Kind,
    /// Chosen by the asking side, echoed in the answer.
    pub id: u64,
    /// Its bytes, joined.
    pub body: Bytes,
}

/// The longest body that one frame holds.
const FRAME_BODY_BYTES_MAX: usize = limits::FRAME_BYTES_MAX - FRAME_HEADER_BYTES;

/// Appends `body` to `out` as one frame, or as chunks when it is longer than a frame.
///
/// # Panics
/// When `body` is longer than `MESSAGE_BYTES_MAX`: the caller's own messages are bounded.
pub fn encode(kind: Kind, id: u64, body: &[u8], out: &mut Vec<u8>) {
    assert!(body.len() <= limits::MESSAGE_BYTES_MAX, "a message of {} bytes", body.len());
    let mut sent = 0;
    loop {
        let chunk = &body[sent..body.len().min(sent + FRAME_BODY_BYTES_MAX)];
        let last = sent + chunk.len() == body.len();
        let flags = if last { 0 } else { FLAG_MORE } | if sent == 0 { 0 } else { FLAG_CONTINUED };
        out.put_layout(&build_header(kind, id, flags, chunk, body.len()));
        out.put(chunk);
        sent += chunk.len();
        if last {
            return;
        }
    }
}

/// Appends what `write` appends as one message: [`encode`] without the copy, for a body that is written only once.
pub fn encode_with<T>(kind: Kind, id: u64, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    let start = begin(out);
    let value = write(out);
    finish(kind, id, start, out);
    value
}

/// Begins a message whose body is then appended to `out`, until [`finish`]. Gives where it begins.
pub fn begin(out: &mut Vec<u8>) -> usize {
    let start = out.len();
    out.put(&[0; FRAME_HEADER_BYTES]);
    start
}

/// Ends the message that began at `start`: all behind that is its body.
pub fn finish(kind: Kind, id: u64, start: usize, out: &mut Vec<u8>) {
    let body = &out[start + FRAME_HEADER_BYTES..];
    if body.len() > FRAME_BODY_BYTES_MAX {
        let body = out.split_off(start + FRAME_HEADER_BYTES);
        out.truncate(start);
        return encode(kind, id, &body, out);
    }
    let header = build_header(kind, id, 0, body, body.len());
    out[start..start + FRAME_HEADER_BYTES].copy_from_slice(header.as_bytes());
}

fn build_header(kind: Kind, id: u64, flags: u8, chunk: &[u8], message_bytes: usize) -> FrameHeader {
    let mut layout = FrameHeader {
        magic: U32::new(MAGIC),
        version: limits::VERSION as u8,
        kind: kind as u8,
        flags,
        zero: 0,
        body_bytes: U32::new(chunk.len() as u32),
        message_bytes: U32::new(message_bytes as u32),
        id: U64::new(id),
        body_crc: U32::new(crc32c::crc32c(chunk)),
        header_crc: U32::new(0),
    };
    layout.header_crc = U32::new(crc32c::crc32c(&layout.as_bytes()[..28]));
    layout
}

struct PartialMessage {
    kind: Kind,
    total_bytes: usize,
    bytes: BytesMut,
}

/// Turns a stream of bytes into messages. One per connection and direction.
///
/// Memory: at most one frame of unread bytes, and at most `budget` bytes of messages in pieces; the budget is charged
/// with a message's whole length when its first chunk arrives, memory is taken as the bytes arrive.
pub struct Decoder {
    /// The beginning of a frame whose rest has not come, or what was fed before `fresh`.
    buffered: BytesMut,
    /// What came last: frames that are whole in it share its memory.
    latest: Bytes,
    partial: BTreeMap<u64, PartialMessage>,
    reserved: usize,
    budget: usize,
}

impl Decoder {
    /// A decoder that holds at most `budget` bytes of incomplete messages.
    pub fn new(budget: usize) -> Decoder {
        Decoder { buffered: BytesMut::new(), latest: Bytes::new(), partial: BTreeMap::new(), reserved: 0, budget }
    }

    /// Whether the beginning of a long message came, and its end did not.
    pub fn has_partial_message(&self) -> bool {
        !self.partial.is_empty()
    }

    /// What the incomplete messages will take when they are whole, bytes.
    pub fn reserved_bytes(&self) -> usize {
        self.reserved
    }

    /// Takes a copy of what came; then call [`Decoder::next`] until it is `None`.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.feed_shared(Bytes::copy_from_slice(bytes));
    }

    /// Takes what came; then call [`Decoder::next`] until it is `None`. Messages share its memory.
    pub fn feed_shared(&mut self, bytes: Bytes) {
        let before = std::mem::replace(&mut self.latest, bytes);
        self.buffered.extend_from_slice(&before);
    }

    /// The next whole message. An error is final: the connection is to be closed.
    #[expect(clippy::should_implement_trait, reason = "not an iterator: it ends and goes on")]
    pub fn next(&mut self) -> Result<Option<Message>, WireError> {
        loop {
            let Some(head) = self.peek_contiguous(FRAME_HEADER_BYTES) else { return Ok(None) };
            let header = decode_header(head)?;
            let frame_bytes = FRAME_HEADER_BYTES + header.body_bytes.get() as usize;
            if self.peek_contiguous(frame_bytes).is_none() {
                return Ok(None);
            }
            let mut frame = if self.buffered.is_empty() {
                self.latest.split_to(frame_bytes)
            } else {
                self.buffered.split_to(frame_bytes).freeze()
            };
            let body = frame.split_off(FRAME_HEADER_BYTES);
            check_crc("frame body", header.body_crc.get(), crc32c::crc32c(&body))?;
            if let Some(message) = self.on_chunk(&header, body)? {
                return Ok(Some(message));
            }
        }
    }

    /// The first `wanted` bytes in one piece, once there are so many. What is too little is kept by itself: the memory it came
    /// in may be large.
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

    fn on_chunk(&mut self, header: &FrameHeader, body: Bytes) -> Result<Option<Message>, WireError> {
        let kind = Kind::from_u8(header.kind)?;
        let (id, total_bytes) = (header.id.get(), header.message_bytes.get() as usize);
        let bad_flags = || WireError::InvalidValue { what: "chunk flags", got: u64::from(header.flags) };
        let bad_length = WireError::InvalidValue { what: "message bytes", got: total_bytes as u64 };
        match header.flags {
            0 if body.len() == total_bytes => Ok(Some(Message { kind, id, body })),
            0 => Err(bad_length),
            FLAG_MORE => {
                if self.partial.contains_key(&id) || body.len() >= total_bytes || body.is_empty() {
                    return Err(bad_flags());
                }
                check_limit("messages in pieces", self.partial.len() + 1, PARTIAL_MESSAGES_MAX)?;
                check_limit("bytes of messages in pieces", self.reserved + total_bytes, self.budget)?;
                self.reserved += total_bytes;
                self.partial.insert(id, PartialMessage { kind, total_bytes, bytes: BytesMut::from(&body[..]) });
                Ok(None)
            }
            FLAG_CONTINUED | 3 => {
                let partial = self.partial.get_mut(&id).ok_or_else(bad_flags)?;
                if partial.kind != kind || partial.total_bytes != total_bytes || body.is_empty() {
                    return Err(bad_flags());
                }
                check_limit("message bytes", partial.bytes.len() + body.len(), total_bytes)?;
                partial.bytes.extend_from_slice(&body);
                let last = header.flags == FLAG_CONTINUED;
                if last != (partial.bytes.len() == total_bytes) {
                    return Err(bad_length);
                }
                if !last {
                    return Ok(None);
                }
                self.reserved -= total_bytes;
                let bytes = self.partial.remove(&id).ok_or_else(bad_flags)?.bytes.freeze();
                Ok(Some(Message { kind, id, body: bytes }))
            }
            _ => Err(bad_flags()),
        }
    }
}

/// A frame's header, from as many bytes.
fn decode_header(bytes: &[u8]) -> Result<FrameHeader, WireError> {
    let short = |_| WireError::Truncated { wanted: FRAME_HEADER_BYTES, left: bytes.len() };
    let header = FrameHeader::read_from_bytes(bytes).map_err(short)?;
    if header.magic.get() != MAGIC {
        return Err(WireError::BadMagic { got: header.magic.get() });
    }
    check_crc("frame header", header.header_crc.get(), crc32c::crc32c(&bytes[..28]))?;
    if u16::from(header.version) != limits::VERSION {
        return Err(WireError::UnsupportedVersion { got: u16::from(header.version) });
    }
    check_zeros(&[header.zero])?;
    check_limit("frame body bytes", header.body_bytes.get() as usize, FRAME_BODY_BYTES_MAX)?;
    check_limit("message bytes", header.message_bytes.get() as usize, limits::MESSAGE_BYTES_MAX)?;
    Ok(header)
}
