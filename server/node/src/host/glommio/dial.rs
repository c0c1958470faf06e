//! Outbound connections and handshake rejection for the glommio host.

use crate::host::glommio::conn::Conn;
use crate::host::glommio::socket::{self, SharedFd};
use crate::host::glommio::{GlommioHost, with_timeout};
use crate::host::handover::rejection_bytes;
use crate::host::listener::HELLO_TIMEOUT;
use crate::host::socket::rejection;
use crate::host::{LINGER_PERMITS, LINGER_TIMEOUT};
use ringkv_net::tls::Session;
use ringkv_wire::address::Address;
use ringkv_wire::hello::{HandshakeStatus, Hello};
use std::rc::Rc;

/// Waits for the dialer, then starts the connection. A failure emits only `Closed`.
pub(super) async fn dial(host: Rc<GlommioHost>, conn: Rc<Conn>, to: Address, hello: Hello) {
    let opened = tokio::select! {
        biased;
        () = conn.cancelled() => None,
        opened = host.dialer.dial(to, hello) => opened,
    };
    match opened.and_then(|(it, hello)| Some((socket::adopt(it.socket).ok()?, it.tls, it.transport, hello))) {
        Some((socket, tls, transport, hello)) => {
            host.table.on_dialed(conn.id, transport, hello);
            conn.start(socket, tls);
        }
        None => conn.kill(),
    }
}

/// Replies to `hello` with the rejection `status`, on a best-effort basis, and closes the connection.
pub(super) async fn reject(
    host: Rc<GlommioHost>,
    socket: SharedFd,
    tls: Option<Box<Session>>,
    hello: Hello,
    status: HandshakeStatus,
) {
    let uring = &host.reactor.uring;
    let sending = socket::write_all(uring, &socket, rejection_bytes(tls, rejection(hello, status)).into());
    let sent = matches!(with_timeout(uring, HELLO_TIMEOUT, sending).await, Some(Ok(())));
    tracing::debug!(?status, sent, "rejected a connection");
    let Ok(_permit) = LINGER_PERMITS.try_acquire() else { return };
    // After a timeout the socket is dropped, which may reset the connection.
    let _ = with_timeout(uring, LINGER_TIMEOUT, socket::linger(uring, &socket)).await;
}
