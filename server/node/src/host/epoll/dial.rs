//! Outbound connections for the epoll host.

use crate::host::epoll::EpollHost;
use crate::host::epoll::conn::{self, Conn};
use ringkv_wire::address::Address;
use ringkv_wire::hello::Hello;
use std::rc::Rc;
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
