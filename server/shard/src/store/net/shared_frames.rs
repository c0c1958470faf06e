//! Output that is sent with a vectored write, so that framing does not copy a large message.

use crate::host::{ConnId, Host};
use bytes::Bytes;
use ringkv_wire::frame::{self, Kind};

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

    /// Like [`frame::finish`] for a message that continues with `tail`, but takes over all of `out` without a copy.
    pub(super) fn finish(&mut self, (kind, id): (Kind, u64), start: usize, out: &mut Vec<u8>, tail: Bytes) {
        let (buffer, known) = (Bytes::from(std::mem::take(out)), self.parts.len());
        self.parts.push(buffer.slice(..start));
        frame::encode_shared(kind, id, (buffer.slice(start + frame::FRAME_HEADER_BYTES..), tail), &mut self.parts);
        self.bytes += self.parts[known..].iter().map(Bytes::len).sum::<usize>();
    }

    /// Passes these frames and then `out` to the host, and leaves both empty.
    pub(super) fn send<H: Host>(&mut self, host: &H, conn: ConnId, out: &mut Vec<u8>) {
        if self.bytes > 0 {
            host.send_parts(conn, std::mem::take(self).parts);
        }
        if !out.is_empty() {
            host.send(conn, Bytes::from(std::mem::take(out)));
        }
    }
}
