//! A non-blocking TCP connection to a store, with or without TLS.
//!
//! The driver reads and writes every socket directly, because a task and a channel per connection would cost more than
//! the I/O they hand over. Only the lookup, the connect and the handshake run in a separate task.

use crate::driver::call_queue::{ConnectResult, SocketWaker};
use crate::fork::ProcessLocal;
use bytes::{Buf, Bytes, BytesMut};
use ringkv_net::tls::Session;
use ringkv_net::{Dialer, Stream};
use ringkv_wire::address::Address;
use ringkv_wire::hello::Hello;
use socket2::SockRef;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

/// Size of a read buffer, chosen to stay below malloc's `mmap` threshold.
const READ_BYTES: usize = 64 << 10;
/// The size while all reads are short. A client may have thousands of such connections.
const SMALL_READ_BYTES: usize = 8 << 10;
/// More space is reserved when less than the buffer's size divided by this is free.
const READ_ROOM_DIVISOR: usize = 8;
/// The most buffers in one vectored write.
const WRITE_PARTS_MAX: usize = 32;
/// The connection is closed when its unsent bytes exceed this limit, which is 4 times the session's byte window.
/// Timed-out requests leave the window but stay in the backlog, so they could otherwise delay new requests forever.
const BACKLOG_MAX_BYTES: usize = 64 << 20;
/// `TCP_USER_TIMEOUT`: the kernel closes the connection if sent bytes stay unacknowledged for this long. The stores use
/// the same value. On other systems, only attempt timeouts detect a dead store.
#[cfg(target_os = "linux")]
const USER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// A connection that is open or still connecting. Dropping it closes the connection.
pub(crate) struct Socket {
    connecting: JoinHandle<()>,
    stream: Option<TcpStream>,
    tls: Option<Box<Session>>,
    /// TLS records that the kernel has not accepted yet. They precede `unsent`, which is plaintext.
    records: Bytes,
    /// Tells the driver that this socket is ready.
    waker: Waker,
    read: BytesMut,
    /// The size of the next read buffer.
    read_bytes: usize,
    /// Buffers that the kernel has not accepted yet. `unsent_bytes` is their total length.
    unsent: VecDeque<Bytes>,
    unsent_bytes: usize,
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.connecting.abort();
        // A forked child keeps the descriptor open, so closing it would not end the connection.
        let _ = self.stream.as_ref().map(|stream| SockRef::from(stream).shutdown(Shutdown::Both));
    }
}

impl Socket {
    /// Spawns a task that connects, performs the handshake and reports to `notifier`. The session enforces the timeout.
    pub fn connect(dialer: Dialer, to: Address, hello: Hello, notifier: Arc<SocketWaker>) -> Socket {
        let waker = Waker::from(notifier.clone());
        let connect = async move { notifier.connected(open(&dialer, &to, hello).await) };
        let connecting = tokio::spawn(ProcessLocal::new(Box::pin(connect)));
        Socket::new(connecting, waker)
    }

    fn new(connecting: JoinHandle<()>, waker: Waker) -> Socket {
        let (records, read, unsent) = Default::default();
        let read_bytes = SMALL_READ_BYTES;
        Socket { connecting, stream: None, tls: None, records, waker, read, read_bytes, unsent, unsent_bytes: 0 }
    }

    /// Attaches the connected stream. The caller must then poll [`Socket::receive`] to register for wake-ups.
    pub fn opened(&mut self, stream: Stream) {
        let (stream, tls) = stream.into_parts();
        self.stream = Some(stream);
        self.tls = tls;
    }

    /// Appends `parts` to the backlog, and writes at once if the backlog was empty. [`Socket::flush`] writes the rest.
    ///
    /// Returns false if the backlog exceeds [`BACKLOG_MAX_BYTES`].
    pub fn send(&mut self, parts: impl IntoIterator<Item = Bytes>) -> bool {
        let was_empty = self.unsent.is_empty() && self.records.is_empty();
        for part in parts {
            self.unsent_bytes += part.len();
            self.unsent.push_back(part);
        }
        if was_empty {
            self.flush();
        }
        self.unsent_bytes <= BACKLOG_MAX_BYTES
    }

    /// Writes as much of the backlog as the kernel accepts, and registers a wake-up for when it accepts more.
    ///
    /// Write errors are ignored here, because [`Socket::receive`] reports the same broken connection.
    pub fn flush(&mut self) {
        let Some(stream) = &self.stream else { return };
        loop {
            if let Some(tls) = self.tls.as_mut().filter(|_| self.records.is_empty() && !self.unsent.is_empty()) {
                let Ok((plain_bytes, records)) = tls.encrypt(&mut self.unsent) else { return };
                self.unsent_bytes = self.unsent_bytes - plain_bytes + records.len();
                self.records = records;
            }
            let result = match self.unsent.len() {
                _ if !self.records.is_empty() => stream.try_write(&self.records),
                _ if self.tls.is_some() => return,
                0 => return,
                1 => stream.try_write(&self.unsent[0]),
                _ => {
                    let parts = self.unsent.iter().take(WRITE_PARTS_MAX).map(|part| IoSlice::new(part));
                    // Unlike `writev`, `sendmsg` can be told not to raise `SIGPIPE`.
                    let flags = cfg_select! { target_os = "linux" => libc::MSG_NOSIGNAL, _ => 0, };
                    let send = || SockRef::from(stream).send_vectored_with_flags(&Vec::from_iter(parts), flags);
                    stream.try_io(Interest::WRITABLE, send)
                }
            };
            match result {
                Ok(mut written) => {
                    self.unsent_bytes -= written;
                    if self.tls.is_some() {
                        self.records.advance(written);
                        continue;
                    }
                    while let Some(part) = self.unsent.pop_front_if(|part| part.len() <= written) {
                        written -= part.len();
                    }
                    self.unsent.front_mut().into_iter().for_each(|part| part.advance(written));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let writable = stream.poll_write_ready(&mut Context::from_waker(&self.waker));
                    if !matches!(writable, Poll::Ready(Ok(()))) {
                        return;
                    }
                }
                Err(_) => return,
            }
        }
    }

    /// Makes the driver poll this socket again.
    pub fn reschedule(&self) {
        self.waker.wake_by_ref();
    }

    /// Returns received bytes, or `Pending` after registering a wake-up. An error gives the reason that the connection
    /// ended. With TLS, the bytes are empty if no whole record has arrived.
    pub fn receive(&mut self) -> Poll<io::Result<Bytes>> {
        let Some(stream) = &mut self.stream else { return Poll::Pending };
        // Records that arrived together with the store's hello are no longer in the socket.
        if let Some(tls) = self.tls.as_mut().filter(|_| self.read.capacity() == 0) {
            self.read.reserve(self.read_bytes);
            return Poll::Ready(tls.decrypt(&[]));
        }
        let room_min = self.read_bytes / READ_ROOM_DIVISOR;
        // The start of the buffer is still in the CPU caches, and a reply that is not split there needs no copy.
        if !self.read.try_reclaim(self.read_bytes) && self.read.capacity() - self.read.len() < room_min {
            self.read.reserve(self.read_bytes);
        }
        let reading = pin!(stream.read_buf(&mut self.read));
        if ready!(reading.poll(&mut Context::from_waker(&self.waker)))? == 0 {
            return Poll::Ready(Err(io::Error::other("closed by the store")));
        }
        if self.read.len() >= room_min {
            self.read_bytes = READ_BYTES;
        }
        Poll::Ready(match &mut self.tls {
            Some(tls) => tls.decrypt(&self.read).inspect(|_| self.read.clear()),
            None => Ok(self.read.split().freeze()),
        })
    }
}

async fn open(dialer: &Dialer, to: &Address, hello: Hello) -> ConnectResult {
    let (stream, reply) = dialer.dial(to, hello).await?;
    #[cfg(target_os = "linux")]
    if let Err(error) = SockRef::from(stream.socket()).set_tcp_user_timeout(Some(USER_TIMEOUT)) {
        tracing::debug!(%to, %error, "cannot set TCP_USER_TIMEOUT; only attempt timeouts will detect a dead store");
    }
    Ok((reply, stream))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::call_queue;
    use ringkv_session::ConnKey;
    use std::time::Duration;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    /// Returns both ends of a connection, and the queue that receives the socket's wake-ups.
    async fn connected() -> (Socket, TcpStream, (call_queue::CallSender, call_queue::CallReceiver)) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind to a free port");
        let stream = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connected");
        let (other, _) = listener.accept().await.expect("accepted");
        let (calls, receiver) = call_queue::tests::channel();
        let waker = Waker::from(receiver.socket_waker(ConnKey(7)));
        let mut socket = Socket::new(tokio::spawn(async {}), waker);
        socket.opened(stream.into());
        (socket, other, (calls, receiver))
    }

    async fn woken_sockets(receiver: &call_queue::CallReceiver) -> Vec<ConnKey> {
        let mut events = call_queue::Events::default();
        tokio::time::timeout(Duration::from_secs(10), receiver.recv(&mut events)).await.expect("socket wake-up");
        events.sockets
    }

    #[tokio::test]
    async fn send_backlog_is_bounded() {
        let (mut socket, _peer, _queue) = connected().await;
        let mib = Bytes::from(vec![7; 1 << 20]);
        let sent = (0..1000).take_while(|_| socket.send([mib.clone()])).count();
        assert!((64..100).contains(&sent), "{sent} MiB");
    }

    #[tokio::test]
    async fn backlog_is_sent_when_the_socket_becomes_writable() {
        let (mut socket, mut store, (_calls, receiver)) = connected().await;
        let sent: Vec<u8> = (0..32 << 20).map(|at: u32| (at / 999) as u8).collect();
        for part in sent.chunks(1 << 20) {
            assert!(socket.send([Bytes::copy_from_slice(part)]));
        }
        let reader = tokio::spawn(async move {
            let mut got = vec![0; 32 << 20];
            store.read_exact(&mut got).await.expect("read all bytes");
            got
        });
        while !socket.unsent.is_empty() {
            assert_eq!(woken_sockets(&receiver).await, [ConnKey(7)]);
            socket.flush();
        }
        assert_eq!(socket.unsent_bytes, 0);
        assert!(reader.await.expect("read") == sent, "bytes must arrive exactly once and in order");
    }

    #[tokio::test]
    async fn driver_is_woken_for_data_and_eof() {
        let (mut socket, mut store, (_calls, receiver)) = connected().await;
        assert!(socket.receive().is_pending());
        store.write_all(b"some").await.expect("written");
        assert_eq!(woken_sockets(&receiver).await, [ConnKey(7)]);
        assert!(matches!(socket.receive(), Poll::Ready(Ok(bytes)) if bytes == "some"));
        assert!(socket.receive().is_pending());
        drop(store);
        assert_eq!(woken_sockets(&receiver).await, [ConnKey(7)]);
        assert!(matches!(socket.receive(), Poll::Ready(Err(error)) if error.to_string() == "closed by the store"));
    }
}
