//! The send queue of one connection, and its TLS state. Both hosts therefore share one path for TLS.

use bytes::{Buf, Bytes, BytesMut};
use ringkv_net::tls::Session;
use std::collections::VecDeque;
use std::io;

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
    /// TLS records that are not sent yet. They precede `queue`, which is plaintext.
    records: Bytes,
    tls: Option<Box<Session>>,
    bytes: usize,
}

impl Outbox {
    /// Sets the connection's TLS state. The caller must do that before it sends or receives anything.
    pub fn set_tls(&mut self, tls: Option<Box<Session>>) {
        self.tls = tls;
    }

    /// Returns the plaintext that the `received` bytes complete, which may be empty.
    ///
    /// A call without bytes returns what the main thread has decrypted beyond the hello.
    ///
    /// # Errors
    /// Fails if the TLS session does. The caller must close the connection.
    pub fn decrypt(&mut self, received: Bytes) -> io::Result<Bytes> {
        match &mut self.tls {
            Some(tls) => tls.decrypt(&received),
            None => Ok(received),
        }
    }

    /// Appends `bytes`.
    pub fn push(&mut self, bytes: Bytes) {
        if bytes.len() < COPY_BYTES_MAX {
            return self.push_copy(&bytes);
        }
        self.bytes += bytes.len();
        self.seal();
        self.queue.push_back(bytes);
    }

    /// Appends a copy of `bytes`.
    pub fn push_copy(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len();
        self.tail.extend_from_slice(bytes);
    }

    /// Returns the number of queued bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Returns the next bytes to send as chunks, in order. With TLS, they are one encrypted batch.
    ///
    /// There is no chunk if the TLS session has failed. A send of 0 bytes then closes the connection.
    pub fn chunks(&mut self) -> impl Iterator<Item = &Bytes> {
        self.seal();
        if let Some(tls) = self.tls.as_mut().filter(|_| self.records.is_empty())
            && let Ok((plain_bytes, records)) = tls.encrypt(&mut self.queue)
        {
            self.bytes = self.bytes - plain_bytes + records.len();
            self.records = records;
        }
        let plain_chunks = if self.tls.is_some() { 0 } else { self.queue.len() };
        Some(&self.records).filter(|records| !records.is_empty()).into_iter().chain(self.queue.range(..plain_chunks))
    }

    /// Removes `n` sent bytes from the front.
    ///
    /// # Panics
    /// Panics if `n` exceeds the bytes that [`Outbox::chunks`] has exposed.
    pub fn advance(&mut self, mut n: usize) {
        assert!(n <= self.bytes, "sent {n} bytes, but only {} were queued", self.bytes);
        self.bytes -= n;
        if self.tls.is_some() {
            return self.records.advance(n);
        }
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
        let mut outbox = Outbox::default();
        let mut expected = Vec::new();
        let mut sent = Vec::new();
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
