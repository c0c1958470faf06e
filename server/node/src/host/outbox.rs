//! The send queue of one connection.

use bytes::{Buf, Bytes, BytesMut};
use std::collections::VecDeque;

/// Writes shorter than this are coalesced by copying. Others are queued without a copy.
const COPY_BYTES_MAX: usize = 8 << 10;

/// A byte queue that coalesces small writes into chunks for vectored I/O.
///
/// A chunk's bytes do not move while a clone of the chunk exists.
#[derive(Default)]
pub struct Outbox {
    queue: VecDeque<Bytes>,
    /// The coalesced small writes that follow the chunks in `queue`.
    tail: BytesMut,
    bytes: usize,
}

impl Outbox {
    /// Appends `bytes`.
    pub fn push(&mut self, bytes: Bytes) {
        self.bytes += bytes.len();
        if bytes.len() < COPY_BYTES_MAX {
            self.tail.extend_from_slice(&bytes);
        } else {
            self.seal();
            self.queue.push_back(bytes);
        }
    }

    /// Returns the number of queued bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Returns all queued bytes as chunks, in order.
    pub fn chunks(&mut self) -> impl Iterator<Item = &Bytes> {
        self.seal();
        self.queue.iter()
    }

    /// Removes `n` sent bytes from the front.
    ///
    /// # Panics
    /// Panics if `n` exceeds the bytes that [`Outbox::chunks`] has exposed.
    pub fn advance(&mut self, mut n: usize) {
        assert!(n <= self.bytes, "sent {n} bytes, but only {} were queued", self.bytes);
        self.bytes -= n;
        while n > 0 {
            let Some(first) = self.queue.front_mut() else { break };
            let step = n.min(first.len());
            first.advance(step);
            n -= step;
            if first.is_empty() {
                self.queue.pop_front();
            }
        }
        assert_eq!(n, 0, "sent bytes that were not sealed into chunks");
    }

    fn seal(&mut self) {
        if !self.tail.is_empty() {
            let tail = self.tail.split().freeze();
            self.queue.push_back(tail);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_writes_are_coalesced_in_order() {
        let (mut outbox, mut expected, mut sent) = (Outbox::default(), Vec::new(), Vec::new());
        for i in 0..200usize {
            let chunk = vec![i as u8; if i % 50 == 49 { COPY_BYTES_MAX + i } else { i }];
            expected.extend_from_slice(&chunk);
            outbox.push(Bytes::from(chunk));
        }
        assert_eq!(outbox.bytes(), expected.len());
        assert_eq!(outbox.chunks().count(), 8, "expected 4 large chunks and 4 coalesced ones");
        while !outbox.is_empty() {
            let all: Vec<u8> = outbox.chunks().flatten().copied().collect();
            let n = all.len().min(7001);
            sent.extend_from_slice(&all[..n]);
            outbox.advance(n);
        }
        assert_eq!(sent, expected);
    }
}
