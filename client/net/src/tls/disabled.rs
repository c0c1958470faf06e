//! Takes the place of the TLS module without the cargo feature `tls`, so that its callers need no conditional code.

use crate::{Credential, DialError, Stream};
use bytes::Bytes;
use std::collections::VecDeque;
use std::io;
use tokio::net::TcpStream;

/// The TLS state of a connection. No connection has one.
#[derive(Debug)]
pub enum Session {}

impl Session {
    /// Cannot be called.
    pub fn encrypt(&mut self, _: &mut VecDeque<Bytes>) -> io::Result<(usize, Bytes)> {
        match *self {}
    }

    /// Cannot be called.
    pub fn decrypt(&mut self, _: &[u8]) -> io::Result<Bytes> {
        match *self {}
    }
}

/// Always fails, so that a token is never sent in plaintext.
pub(crate) async fn connect_as_client(_: TcpStream, _: &Credential) -> Result<Stream, DialError> {
    Err(DialError::Tls("a credential needs TLS; enable the cargo feature `tls`".into()))
}
