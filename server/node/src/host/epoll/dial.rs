//! Connections that host/plain opens, and those it refuses.

use crate::host::epoll::Inner;
use crate::host::epoll::conn::{self, Conn};
use crate::host::listener::{HELLO_TIMEOUT, read_hello};
use crate::host::socket::rejection;
use ringkv_shard::host::NetEvent;
use ringkv_wire::hello::{HandshakeStatus, Hello};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// Opens a connection, says hello, tells the store of the answer, and then lives as any other.
pub(super) async fn dial(host: Rc<Inner>, conn: Rc<Conn>, to: SocketAddr, hello: Hello) {
    let opened = tokio::select! {
        biased;
        () = conn.cancelled() => None,
        opened = tokio::time::timeout(HELLO_TIMEOUT, open(to, hello)) => opened.ok().and_then(Result::ok),
    };
    match opened {
        Some((stream, hello)) => {
            host.push_event(NetEvent::Opened { conn: conn.id, hello, inbound: false });
            conn::run(host, conn, stream).await;
        }
        None => host.on_conn_closed(&conn),
    }
}

async fn open(to: SocketAddr, hello: Hello) -> io::Result<(TcpStream, Hello)> {
    let mut stream = TcpStream::connect(to).await?;
    stream.write_all(&hello.encode()).await?;
    let reply = read_hello(&mut stream).await?;
    Ok((stream, reply))
}

/// Answers a hello with a refusal, for what it is worth.
pub(super) async fn reject(mut stream: TcpStream, hello: Hello, status: HandshakeStatus) {
    let said = tokio::time::timeout(HELLO_TIMEOUT, stream.write_all(&rejection(hello, status).encode())).await;
    tracing::debug!(?status, said = said.is_ok(), "a connection refused");
    conn::linger(&mut stream).await;
}
