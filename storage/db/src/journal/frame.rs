//! Journal frame encoding. A frame holds one append and is recovered atomically (`storage/FORMAT.md` §6.2).

use super::Op;
use ringkv_storage::key::NEVER_MS;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Maximum size of one append, as measured by [`batch_bytes`].
pub(crate) const BATCH_BYTES_MAX: u64 = 1 << 30;
/// Alignment of a frame within its segment, in bytes.
pub(super) const FRAME_ALIGN: usize = 8;

const PUT: u8 = 1;
const PUT_EXPIRING: u8 = 2;
const DELETE: u8 = 3;

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawFrameHeader {
    crc: U32,
    body_crc: U32,
    body_bytes: U32,
    ops: U32,
    first_seq: U64,
    synced: U64,
}
pub(super) const FRAME_HEADER_BYTES: usize = size_of::<RawFrameHeader>();
const _: () = assert!(FRAME_HEADER_BYTES == 32 && FRAME_HEADER_BYTES.is_multiple_of(FRAME_ALIGN));

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawOpHeader {
    kind: u8,
    zero: u8,
    key_bytes: U16,
    keyspace: U32,
    value_bytes: U32,
}
const OP_HEADER_BYTES: usize = size_of::<RawOpHeader>();
const _: () = assert!(OP_HEADER_BYTES == 12 && KEY_BYTES_MAX == u16::MAX as usize);
const EXPIRY_BYTES: usize = 8;

/// A decoded frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameHeader {
    pub body_crc: u32,
    pub body_bytes: u32,
    pub ops: u32,
    /// Sequence number of the first operation, at least 1. In an empty frame, the number of the next operation.
    pub first_seq: u64,
    /// Sync watermark: all records up to this sequence number were durable when the frame was written.
    pub synced: u64,
}

/// Returns the size of the frame for `ops`, including its header and padding.
pub(crate) fn batch_bytes(ops: &[Op<'_>]) -> u64 {
    (FRAME_HEADER_BYTES + ops.iter().map(op_bytes).sum::<usize>()).next_multiple_of(FRAME_ALIGN) as u64
}

fn op_bytes(op: &Op<'_>) -> usize {
    let expiry = if expires(op) { EXPIRY_BYTES } else { 0 };
    OP_HEADER_BYTES + expiry + op.key.len() + op.value.map_or(0, <[u8]>::len)
}

fn expires(op: &Op<'_>) -> bool {
    op.value.is_some() && op.expiry_ms != NEVER_MS
}

/// Returns the seed of a frame header's CRC. It makes a frame invalid at another offset or in a recycled file.
fn crc_seed(salt: u32, offset: usize) -> u32 {
    salt.wrapping_add((offset / FRAME_ALIGN) as u32)
}

/// Encodes a frame into `slot`, which must be [`batch_bytes`] long and start at `offset` of its segment.
pub(super) fn encode(slot: &mut [u8], offset: usize, salt: u32, first_seq: u64, synced: u64, ops: &[Op<'_>]) {
    assert!(synced < first_seq, "the sync watermark must precede the frame's first record");
    let total = slot.len();
    let (header, body) = slot.split_at_mut(FRAME_HEADER_BYTES);
    let mut rest = &mut *body;
    for op in ops {
        rest = encode_op(rest, op);
    }
    let padding = rest.len();
    assert!(padding < FRAME_ALIGN, "the slot is larger than the frame");
    rest.fill(0);
    let body_bytes = total - FRAME_HEADER_BYTES - padding;
    let mut raw = RawFrameHeader {
        crc: U32::ZERO,
        body_crc: U32::new(crc32c::crc32c_append(salt, &body[..body_bytes])),
        body_bytes: U32::new(body_bytes as u32),
        ops: U32::new(ops.len() as u32),
        first_seq: U64::new(first_seq),
        synced: U64::new(synced),
    };
    raw.crc = U32::new(raw.checksum(salt, offset));
    header.copy_from_slice(raw.as_bytes());
}

/// Encodes `op` at the start of `slot` and returns the rest of the slot.
fn encode_op<'s>(slot: &'s mut [u8], op: &Op<'_>) -> &'s mut [u8] {
    let value = op.value.unwrap_or_default();
    assert!(op.key.len() <= KEY_BYTES_MAX, "key exceeds the size limit");
    assert!(value.len() <= VALUE_BYTES_MAX, "value exceeds the size limit");
    let kind = match op.value {
        Some(_) if op.expiry_ms != NEVER_MS => PUT_EXPIRING,
        Some(_) => PUT,
        None => DELETE,
    };
    let raw = RawOpHeader {
        kind,
        zero: 0,
        key_bytes: U16::new(op.key.len() as u16),
        keyspace: U32::new(op.keyspace.0),
        value_bytes: U32::new(value.len() as u32),
    };
    let mut rest = put_bytes(slot, raw.as_bytes());
    if kind == PUT_EXPIRING {
        rest = put_bytes(rest, &op.expiry_ms.to_le_bytes());
    }
    put_bytes(put_bytes(rest, op.key), value)
}

fn put_bytes<'s>(slot: &'s mut [u8], bytes: &[u8]) -> &'s mut [u8] {
    let (here, rest) = slot.split_at_mut(bytes.len());
    here.copy_from_slice(bytes);
    rest
}

impl RawFrameHeader {
    fn checksum(&self, salt: u32, offset: usize) -> u32 {
        crc32c::crc32c_append(crc_seed(salt, offset), &self.as_bytes()[4..])
    }
}

impl FrameHeader {
    /// Decodes the frame header at `offset`. Returns `None` unless it is valid and the frame fits in `segment`.
    pub fn read(segment: &[u8], offset: usize, salt: u32) -> Option<FrameHeader> {
        let (raw, rest) = RawFrameHeader::ref_from_prefix(segment.get(offset..)?).ok()?;
        // These cheap checks reject zeros and most other non-frame bytes before the CRC is computed.
        if raw.first_seq.get() == 0 || raw.body_bytes.get() as usize > rest.len() {
            return None;
        }
        (raw.crc.get() == raw.checksum(salt, offset)).then(|| FrameHeader {
            body_crc: raw.body_crc.get(),
            body_bytes: raw.body_bytes.get(),
            ops: raw.ops.get(),
            first_seq: raw.first_seq.get(),
            synced: raw.synced.get(),
        })
    }

    /// Returns the frame's body if its checksum matches.
    pub fn body<'s>(&self, segment: &'s [u8], offset: usize, salt: u32) -> Option<&'s [u8]> {
        let body = segment.get(offset + FRAME_HEADER_BYTES..)?.get(..self.body_bytes as usize)?;
        (crc32c::crc32c_append(salt, body) == self.body_crc).then_some(body)
    }

    /// Returns the end offset, including padding, of the frame that starts at `offset`.
    pub fn end(&self, offset: usize) -> usize {
        offset + (FRAME_HEADER_BYTES + self.body_bytes as usize).next_multiple_of(FRAME_ALIGN)
    }

    /// Returns the sequence number after the frame's last operation, or `None` on overflow.
    pub fn next_seq(&self) -> Option<u64> {
        self.first_seq.checked_add(u64::from(self.ops))
    }
}

/// Decodes the first operation of `body` and advances past it. Returns `None` if the bytes are malformed.
pub(super) fn decode_op<'b>(body: &mut &'b [u8]) -> Option<Op<'b>> {
    let (raw, mut rest) = RawOpHeader::ref_from_prefix(body).ok()?;
    let expiry_ms = match raw.kind {
        PUT_EXPIRING => u64::from_le_bytes(rest.split_off(..EXPIRY_BYTES)?.try_into().ok()?),
        PUT | DELETE => NEVER_MS,
        _ => return None,
    };
    let key = rest.split_off(..usize::from(raw.key_bytes.get()))?;
    let value = rest.split_off(..raw.value_bytes.get() as usize)?;
    if raw.kind == DELETE && !value.is_empty() {
        return None;
    }
    *body = rest;
    let value = (raw.kind != DELETE).then_some(value);
    Some(Op { keyspace: KeyspaceId(raw.keyspace.get()), key, value, expiry_ms })
}
