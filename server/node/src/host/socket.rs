//! Socket helpers shared by both hosts.

use crate::host::LINGER_TIMEOUT;
use std::os::fd::AsFd;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Sets `TCP_NODELAY`, keepalive and `TCP_USER_TIMEOUT`. An option that the kernel rejects is logged and skipped.
pub fn set_options(socket: &impl AsFd) {
    let socket = socket2::SockRef::from(socket);
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(10))
        .with_interval(Duration::from_secs(5))
        .with_retries(3);
    let set = [
        socket.set_tcp_nodelay(true),
        // Detect a dead peer: keepalive covers an idle connection, and the user timeout covers unacknowledged bytes.
        socket.set_tcp_keepalive(&keepalive),
        socket.set_tcp_user_timeout(Some(Duration::from_secs(5))),
    ];
    if let Some(e) = set.into_iter().find_map(Result::err) {
        tracing::debug!(error = %e, "cannot set a socket option");
    }
}

/// Returns the IP address of the socket's remote side, or `None` if the connection has ended.
pub fn remote_ip(socket: &impl AsFd) -> Option<std::net::IpAddr> {
    Some(socket2::SockRef::from(socket).peer_addr().ok()?.as_socket()?.ip())
}

/// Logs that the store has no room for `socket`, which is rejected unless it `has_displaced` another connection.
pub fn log_connection_limit(socket: &impl AsFd, has_displaced: bool) {
    let from = remote_ip(socket).map_or_else(|| "an unknown address".to_owned(), |ip| ip.to_string());
    let action = if has_displaced { "closed a connection of the token that has the most, for" } else { "rejected" };
    tracing::warn!("{action} {from}: a store has too many connections; close unused clients, and see `kvctl status`");
}

/// Logs that a connection is closed because of its unsent bytes. `remote_ip` is `None` for an outbound connection.
pub fn log_backlog_limit(remote_ip: Option<std::net::IpAddr>) {
    let to = remote_ip.map_or_else(|| "another node".to_owned(), |ip| ip.to_string());
    tracing::warn!("closed a connection to {to}, which does not read fast enough; check its load and the network");
}

/// Lingering close: shuts down the write half, then discards input until EOF or `LINGER_TIMEOUT`.
pub async fn linger(stream: &mut TcpStream) {
    let drain = async {
        if stream.shutdown().await.is_ok() {
            let mut rest = [0; 4096];
            while stream.read(&mut rest).await.is_ok_and(|n| n > 0) {}
        }
    };
    // After a timeout the socket is dropped, which may reset the connection.
    let _ = tokio::time::timeout(LINGER_TIMEOUT, drain).await;
}
