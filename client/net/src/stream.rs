//! The [`Stream`]: a TCP connection with or without TLS.

use crate::tls::Session;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
#[cfg(feature = "tls")]
use {
    rustls::pki_types::CertificateDer,
    std::sync::{Arc, atomic::AtomicBool},
    tokio::io::AsyncBufReadExt,
    tokio_rustls::TlsStream,
};

/// A TCP connection with or without TLS. TLS buffers its output, so a writer must flush; see [`Stream::send`].
#[derive(Debug)]
pub struct Stream(Inner);

#[derive(Debug)]
enum Inner {
    Plain(TcpStream),
    #[cfg(feature = "tls")]
    Tls(Box<TlsStream<TcpStream>>, Option<Arc<AtomicBool>>),
}

impl From<TcpStream> for Stream {
    fn from(socket: TcpStream) -> Stream {
        Stream(Inner::Plain(socket))
    }
}

impl Stream {
    #[cfg(feature = "tls")]
    pub(crate) fn tls(stream: TlsStream<TcpStream>, is_revoked: Option<Arc<AtomicBool>>) -> Stream {
        Stream(Inner::Tls(Box::new(stream), is_revoked))
    }

    /// Returns the socket, for its addresses and options.
    pub fn socket(&self) -> &TcpStream {
        match &self.0 {
            Inner::Plain(socket) => socket,
            #[cfg(feature = "tls")]
            Inner::Tls(stream, _) => stream.get_ref().0,
        }
    }

    /// Returns the certificates that the other side has sent, its own first. The list is empty without TLS.
    #[cfg(feature = "tls")]
    pub fn peer_certificates(&self) -> &[CertificateDer<'static>] {
        match &self.0 {
            Inner::Plain(_) => &[],
            Inner::Tls(stream, _) => stream.get_ref().1.peer_certificates().unwrap_or_default(),
        }
    }

    /// Returns the name of the group of the key exchange, such as `X25519`, or `None` without TLS.
    #[cfg(feature = "tls")]
    pub fn key_exchange(&self) -> Option<&'static str> {
        let Inner::Tls(stream, _) = &self.0 else { return None };
        stream.get_ref().1.negotiated_key_exchange_group()?.name().as_str()
    }

    /// Waits for input, and copies its start to `buffer` without consuming it. Returns 0 at the end of the stream.
    ///
    /// # Errors
    /// Fails if the connection breaks.
    pub async fn peek(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Inner::Plain(socket) => socket.peek(buffer).await,
            #[cfg(feature = "tls")]
            Inner::Tls(stream, _) => io::Read::read(&mut stream.fill_buf().await?, buffer),
        }
    }

    /// Writes all of `bytes`, and flushes them.
    ///
    /// # Errors
    /// Fails if the connection breaks.
    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes).await?;
        self.flush().await
    }

    /// Returns the socket and its TLS state, for a caller that does its own I/O. The stream must be flushed.
    pub fn into_parts(self) -> (TcpStream, Option<Box<Session>>) {
        match self.0 {
            Inner::Plain(socket) => (socket, None),
            #[cfg(feature = "tls")]
            Inner::Tls(stream, is_revoked) => {
                let (socket, connection) = match *stream {
                    TlsStream::Client(stream) => {
                        let (socket, connection) = stream.into_inner();
                        (socket, connection.into())
                    }
                    TlsStream::Server(stream) => {
                        let (socket, connection) = stream.into_inner();
                        (socket, connection.into())
                    }
                };
                (socket, Some(Box::new(Session::new(connection, is_revoked))))
            }
        }
    }
}

/// Calls a method of the socket or of the TLS stream.
macro_rules! forward {
    ($stream:expr, $method:ident($($argument:expr),*)) => {
        match &mut $stream.get_mut().0 {
            Inner::Plain(socket) => Pin::new(socket).$method($($argument),*),
            #[cfg(feature = "tls")]
            Inner::Tls(stream, _) => Pin::new(stream).$method($($argument),*),
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match forward!(self, poll_read(cx, buffer)) {
            // The protocols above frame their messages, so an end without `close_notify` truncates nothing unnoticed.
            Poll::Ready(Err(e)) if e.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            other => other,
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        forward!(self, poll_write(cx, bytes))
    }

    fn poll_write_vectored(self: Pin<&mut Self>, cx: &mut Context<'_>, parts: &[IoSlice]) -> Poll<io::Result<usize>> {
        forward!(self, poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward!(self, poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward!(self, poll_shutdown(cx))
    }
}
