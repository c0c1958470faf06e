//! A connection that carries frames, and a node's means to open and accept one.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use ringkv_net::tls::{Identity, Offer};
use ringkv_net::{Dialer, Stream, read_hello};
use ringkv_pki::{Bundle, Member, now_s};
use ringkv_wire::access::Transport;
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::Hello;
use ringkv_wire::limits::{HELLO_TIMEOUT_MS, MESSAGE_BYTES_MAX};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::watch;

pub const HELLO_TIMEOUT: Duration = Duration::from_millis(HELLO_TIMEOUT_MS);
/// The time that a node allows for a TLS handshake.
const TLS_TIMEOUT: Duration = Duration::from_secs(10);

/// The certificate and the key of one secured node.
pub struct Tls {
    identity: Identity,
    pub member: Arc<Member>,
}

impl Tls {
    /// Reads the certificates in `dir`, and draws a new key.
    pub fn load(dir: &Path) -> anyhow::Result<Tls> {
        let member = Arc::new(Member::new(true)?);
        let loaded = Bundle::read(dir)?.load(now_s())?;
        Ok(Tls { identity: Identity { membership: Some(member.clone()), ..loaded.identity }, member })
    }
}

/// Returns the dialer of a node.
pub fn dialer(tls: Option<&Tls>) -> Dialer {
    let plain = Dialer::new(HELLO_TIMEOUT);
    match tls {
        Some(tls) => plain.with_identity(watch::channel(tls.identity.clone()).1).with_handshake_timeout(TLS_TIMEOUT),
        None => plain,
    }
}

pub struct Connection {
    stream: Stream,
    decoder: Decoder,
    /// The bytes that the next [`Connection::flush`] sends.
    pub out: Vec<u8>,
}

/// An inbound connection whose hello awaits its reply.
pub struct Accepted {
    pub connection: Connection,
    pub transport: Transport,
    pub hello: Hello,
}

impl Connection {
    pub fn new(stream: Stream) -> Connection {
        Connection { stream, decoder: Decoder::new(MESSAGE_BYTES_MAX), out: Vec::new() }
    }

    pub async fn accept(socket: TcpStream, tls: Option<&Tls>) -> anyhow::Result<Accepted> {
        socket.set_nodelay(true)?;
        let (mut stream, transport) = match tls {
            Some(tls) => tls.identity.accept(Offer::read(socket).await?).await?,
            None => (Stream::from(socket), Transport::Unsecured),
        };
        let hello = read_hello(&mut stream).await?;
        Ok(Accepted { connection: Connection::new(stream), transport, hello })
    }

    /// Buffers the message whose body `write` appends.
    pub fn push(&mut self, kind: Kind, id: u64, write: impl FnOnce(&mut Vec<u8>)) {
        frame::encode_with(kind, id, &mut self.out, write);
    }

    pub async fn flush(&mut self) -> anyhow::Result<()> {
        if !self.out.is_empty() {
            self.stream.send(&std::mem::take(&mut self.out)).await?;
        }
        Ok(())
    }

    /// Returns the next message, and flushes before it waits for one. It is cancel-safe if nothing is buffered.
    pub async fn next(&mut self) -> anyhow::Result<Message> {
        loop {
            if let Some(message) = self.decoder.next()? {
                return Ok(message);
            }
            self.flush().await?;
            // Thousands of connections wait here, so only one within a message gets a large buffer.
            let is_within_message = self.decoder.has_partial_message() || self.decoder.undecoded_bytes() > 0;
            let mut chunk = Vec::<u8>::with_capacity(if is_within_message { 256 << 10 } else { 1 << 10 });
            let bytes = self.stream.read_buf(&mut chunk).await?;
            ensure!(bytes > 0, "the connection has closed");
            self.decoder.feed_shared(chunk.into());
        }
    }
}
