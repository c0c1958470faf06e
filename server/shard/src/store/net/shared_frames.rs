//! Output that is sent with a vectored write, so that framing does not copy a large message.

use crate::host::{ConnId, SharedHost};
use bytes::Bytes;
use ringkv_wire::frame::{self, Kind};

/// An output buffer up to this capacity is kept for the next iteration, and the host copies its bytes.
const KEPT_BYTES_MAX: usize = 1 << 10;

/// The large values that an output buffer leaves out, each with the offset at which it belongs.
#[derive(Default)]
pub(crate) struct Insertions {
    values: Vec<(usize, Bytes)>,
    /// The total length of the values.
    pub(crate) bytes: usize,
}

impl Insertions {
    pub(crate) fn push(&mut self, offset: usize, value: Bytes) {
        self.bytes += value.len();
        self.values.push((offset, value));
    }

    /// Returns the parts of `buffer` from the offset `from` on, with the values between them.
    fn merge(self, buffer: Bytes, mut from: usize) -> Vec<Bytes> {
        let mut parts = Vec::with_capacity(2 * self.values.len() + 1);
        for (offset, value) in self.values {
            parts.extend([buffer.slice(std::mem::replace(&mut from, offset)..offset), value]);
        }
        parts.push(buffer.slice(from..));
        parts
    }

    /// Returns a copy of `buffer` from the offset `from` on, with the values in their places.
    pub(crate) fn copy(self, buffer: &[u8], mut from: usize) -> Vec<u8> {
        let mut copy = Vec::with_capacity(buffer.len() - from + self.bytes);
        for (offset, value) in self.values {
            copy.extend_from_slice(&buffer[std::mem::replace(&mut from, offset)..offset]);
            copy.extend_from_slice(&value);
        }
        copy.extend_from_slice(&buffer[from..]);
        copy
    }
}

/// The finished frames that precede a connection's output buffer. There are none unless a message was large.
#[derive(Default)]
pub(super) struct SharedFrames {
    parts: Vec<Bytes>,
    bytes: usize,
}

impl SharedFrames {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Like [`frame::finish`] for a message that includes `insertions`, but empties `out`, and copies nothing large.
    pub(super) fn finish(&mut self, (kind, id): (Kind, u64), start: usize, out: &mut Vec<u8>, insertions: Insertions) {
        // A small buffer is kept, or the reply of each further shard would have to grow a new one in several steps.
        let is_kept = out.capacity() <= KEPT_BYTES_MAX;
        let buffer = if is_kept { Bytes::copy_from_slice(out) } else { Bytes::from(std::mem::take(out)) };
        out.clear();
        let known = self.parts.len();
        let earlier_frames = buffer.slice(..start);
        let mut body = insertions.merge(buffer, start + frame::FRAME_HEADER_BYTES);
        // The earlier frames and the frame header are two more parts.
        self.parts.reserve(body.len() + 2);
        self.parts.push(earlier_frames);
        frame::encode_shared(kind, id, &mut body, &mut self.parts);
        self.bytes += self.parts[known..].iter().map(Bytes::len).sum::<usize>();
    }

    /// Passes these frames and then `out` to the host, and leaves both empty.
    pub(super) fn send(&mut self, host: &SharedHost, conn: ConnId, out: &mut Vec<u8>) {
        if self.bytes > 0 {
            host.send_parts(conn, std::mem::take(self).parts);
        }
        if out.is_empty() {
            return;
        }
        if out.capacity() > KEPT_BYTES_MAX {
            return host.send(conn, Bytes::from(std::mem::take(out)));
        }
        host.send_copy(conn, out);
        out.clear();
    }
}
