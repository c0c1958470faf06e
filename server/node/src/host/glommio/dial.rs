//! Outbound connections for the glommio host.

use crate::host::glommio::GlommioHost;
use crate::host::glommio::conn::Conn;
use crate::host::glommio::socket;
use ringkv_wire::address::Address;
use ringkv_wire::hello::Hello;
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
