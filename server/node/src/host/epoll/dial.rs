//! Outbound connections and handshake rejection for the epoll host.

use crate::host::LINGER_PERMITS;
use crate::host::epoll::Inner;
use crate::host::epoll::conn::{self, Conn};
use crate::host::listener::HELLO_TIMEOUT;
use crate::host::socket::rejection;
use ringkv_shard::host::NetEvent;
use ringkv_wire::address::Address;
use ringkv_wire::hello::{HandshakeStatus, Hello};
use std::rc::Rc;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// Waits for the dialer, then runs the connection. A failure emits only `Closed`.
pub(super) async fn dial(host: Rc<Inner>, conn: Rc<Conn>, to: Address, hello: Hello) {
    let opened = tokio::select! {
        biased;
        () = conn.cancelled() => None,
        opened = host.dialer.dial(to, hello) => opened,
    };
    match opened.and_then(|(socket, hello)| Some((TcpStream::from_std(socket).ok()?, hello))) {
        Some((stream, hello)) => {
            host.push_event(NetEvent::Opened { conn: conn.id, hello, inbound: false });
            conn::run(host, conn, stream).await;
        }
        None => host.on_conn_closed(&conn),
    }
}

/// Replies to `hello` with the rejection `status`, on a best-effort basis, and closes the connection.
pub(super) async fn reject(mut stream: TcpStream, hello: Hello, status: HandshakeStatus) {
    let sent = tokio::time::timeout(HELLO_TIMEOUT, stream.write_all(&rejection(hello, status).encode())).await;
    tracing::debug!(?status, sent = sent.is_ok(), "rejected a connection");
    if let Ok(_permit) = LINGER_PERMITS.try_acquire() {
        conn::linger(&mut stream).await;
    }
}
