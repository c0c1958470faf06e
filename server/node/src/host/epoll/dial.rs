//! Outbound connections and handshake rejection for the epoll host.

use crate::host::LINGER_PERMITS;
use crate::host::epoll::EpollHost;
use crate::host::epoll::conn::{self, Conn};
use crate::host::handover::rejection_bytes;
use crate::host::listener::HELLO_TIMEOUT;
use crate::host::socket::rejection;
use ringkv_net::tls::Session;
use ringkv_wire::address::Address;
use ringkv_wire::hello::{HandshakeStatus, Hello};
use std::rc::Rc;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// Waits for the dialer, then runs the connection. A failure emits only `Closed`.
pub(super) async fn dial(host: Rc<EpollHost>, conn: Rc<Conn>, to: Address, hello: Hello) {
    let opened = tokio::select! {
        biased;
        () = conn.cancelled() => None,
        opened = host.dialer.dial(to, hello) => opened,
    };
    match opened.and_then(|(it, hello)| Some((TcpStream::from_std(it.socket).ok()?, it.tls, it.transport, hello))) {
        Some((stream, tls, transport, hello)) => {
            host.table.on_dialed(conn.id, transport, hello);
            conn::run(host, conn, stream, tls).await;
        }
        None => host.on_conn_closed(&conn),
    }
}

/// Replies to `hello` with the rejection `status`, on a best-effort basis, and closes the connection.
pub(super) async fn reject(mut stream: TcpStream, tls: Option<Box<Session>>, hello: Hello, status: HandshakeStatus) {
    let reply = rejection_bytes(tls, rejection(hello, status));
    let sent = tokio::time::timeout(HELLO_TIMEOUT, stream.write_all(&reply)).await;
    tracing::debug!(?status, sent = sent.is_ok(), "rejected a connection");
    if let Ok(_permit) = LINGER_PERMITS.try_acquire() {
        conn::linger(&mut stream).await;
    }
}
