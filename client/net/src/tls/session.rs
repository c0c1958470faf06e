//! The record layer of an established TLS connection, without I/O.

use bytes::{Buf, Bytes};
use std::collections::VecDeque;
use std::io::{self, BufRead, IoSlice, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The most plaintext that one call encrypts. It bounds the pause of an event loop, and the second copy of a backlog.
const BATCH_BYTES_MAX: usize = 128 << 10;
/// The most chunks that one call encrypts.
const BATCH_CHUNKS_MAX: usize = 64;

/// The keys and buffers of an established TLS connection. It can move to another thread together with its socket.
#[derive(Debug)]
pub struct Session {
    connection: rustls::Connection,
    /// See [`super::Verdict::Member`].
    is_revoked: Option<Arc<AtomicBool>>,
}

impl Session {
    pub(crate) fn new(mut connection: rustls::Connection, is_revoked: Option<Arc<AtomicBool>>) -> Session {
        connection.set_buffer_limit(None);
        Session { connection, is_revoked }
    }

    /// Removes up to 128 KiB from the front of `queue`, and returns their number and the records that hold them.
    ///
    /// The records span chunks, so a batch of small messages pays for one authentication tag.
    ///
    /// # Errors
    /// Fails if the session has failed or the other node is no longer a member. The caller must close the connection.
    pub fn encrypt(&mut self, queue: &mut VecDeque<Bytes>) -> io::Result<(usize, Bytes)> {
        let mut slices = [IoSlice::new(&[]); BATCH_CHUNKS_MAX];
        let mut count = 0;
        let mut bytes = 0;
        for (slice, chunk) in slices.iter_mut().zip(&*queue) {
            *slice = IoSlice::new(&chunk[..chunk.len().min(BATCH_BYTES_MAX - bytes)]);
            count += 1;
            bytes += slice.len();
        }
        let records = self.encrypt_all(&slices[..count])?;
        let mut left = bytes;
        while let Some(sent) = queue.pop_front_if(|chunk| chunk.len() <= left) {
            left -= sent.len();
        }
        queue.front_mut().into_iter().for_each(|chunk| chunk.advance(left));
        Ok((bytes, records.into()))
    }

    /// Returns the records that hold the concatenation of `parts`.
    ///
    /// # Errors
    /// Those of [`Session::encrypt`].
    pub fn encrypt_all(&mut self, parts: &[IoSlice<'_>]) -> io::Result<Vec<u8>> {
        self.check_trust()?;
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        if self.connection.writer().write_vectored(parts)? != bytes {
            return Err(io::Error::other("the TLS session takes no more data"));
        }
        // A record of 16 KiB has 22 bytes of overhead.
        let mut records = Vec::with_capacity(bytes + bytes / 512 + 32);
        while self.connection.wants_write() {
            self.connection.write_tls(&mut records)?;
        }
        Ok(records)
    }

    /// Returns the plaintext of all records that `input` completes. The result is empty if it completes none.
    ///
    /// The first call also returns the plaintext that arrived before the session was taken from its stream.
    ///
    /// # Errors
    /// Fails if a record is forged or the other node is no longer a member. The caller must close the connection.
    pub fn decrypt(&mut self, mut input: &[u8]) -> io::Result<Bytes> {
        self.check_trust()?;
        let mut plaintext = Vec::with_capacity(input.len());
        loop {
            self.connection.process_new_packets().map_err(io::Error::other)?;
            let mut reader = self.connection.reader();
            while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
                let bytes = chunk.len();
                plaintext.extend_from_slice(chunk);
                reader.consume(bytes);
            }
            // After the other side's `close_notify`, rustls reads nothing more.
            if input.is_empty() || self.connection.read_tls(&mut input)? == 0 {
                return Ok(plaintext.into());
            }
        }
    }

    /// Returns the record that tells the other side that no more data follows (RFC 8446 §6.1).
    pub fn close(&mut self) -> Vec<u8> {
        self.connection.send_close_notify();
        self.encrypt_all(&[]).unwrap_or_default()
    }

    fn check_trust(&self) -> io::Result<()> {
        match &self.is_revoked {
            Some(flag) if flag.load(Ordering::Relaxed) => Err(io::Error::other("the other node is no longer a member")),
            _ => Ok(()),
        }
    }
}
