//! Connections that host/glommio opens, and those it refuses.

use crate::host::glommio::conn::{Conn, LINGER_TIMEOUT};
use crate::host::glommio::socket::{self, SharedFd};
use crate::host::glommio::{Inner, with_timeout};
use crate::host::listener::HELLO_TIMEOUT;
use crate::host::socket::rejection;
use ringkv_shard::host::NetEvent;
use ringkv_storage::disk::uring::driver::Uring;
use ringkv_wire::hello::{HandshakeStatus, Hello};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

/// Opens a connection, says hello, tells the store of the answer, and then lets it live as any other.
pub(super) async fn dial(host: Rc<Inner>, conn: Rc<Conn>, to: SocketAddr, hello: Hello) {
    let opened = tokio::select! {
        biased;
        () = conn.cancelled() => None,
        opened = with_timeout(HELLO_TIMEOUT, open(&host.reactor.uring, to, hello)) => opened.and_then(Result::ok),
    };
    match opened {
        Some((socket, hello)) => {
            host.push_event(NetEvent::Opened { conn: conn.id, hello, inbound: false });
            conn.start(socket);
        }
        None => conn.kill(),
    }
}

async fn open(uring: &Uring, to: SocketAddr, hello: Hello) -> io::Result<(SharedFd, Hello)> {
    let socket = socket::connect(uring, to).await?;
    socket::write_hello(uring, &socket, hello).await?;
    let reply = socket::read_hello(uring, &socket).await?;
    Ok((socket, reply))
}

/// Answers a hello with a refusal, for what it is worth.
pub(super) async fn reject(host: Rc<Inner>, socket: SharedFd, hello: Hello, status: HandshakeStatus) {
    let sending = socket::write_hello(&host.reactor.uring, &socket, rejection(hello, status));
    let said = matches!(with_timeout(HELLO_TIMEOUT, sending).await, Some(Ok(())));
    tracing::debug!(?status, said, "a connection refused");
    // Whoever does not close in time is reset.
    let _ = with_timeout(LINGER_TIMEOUT, socket::linger(&host.reactor.uring, &socket)).await;
}
