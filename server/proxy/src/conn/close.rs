//! The reasons for which a client connection closes, with their log texts and metric labels.

use crate::resp::ProtocolError;
use std::io;

/// The reason that a connection was closed.
#[derive(Debug, thiserror::Error)]
pub enum CloseReason {
    /// The client closed its side or sent `QUIT`, or the proxy is shutting down. All replies were written.
    #[error("it has received all of its replies")]
    Done,
    /// The client violated the protocol.
    #[error("it violated the Redis protocol ({0}); check that it is a Redis client and does not use TLS")]
    Protocol(ProtocolError),
    /// The client sent an HTTP request.
    #[error("it sent an HTTP request, which may be an attack by a web page; metrics are served only on --metrics")]
    Http,
    /// The client sent much input before it had authenticated, and would hold memory that others need.
    #[error("it sent many commands or a large command without authentication; let it send AUTH first")]
    Unauthenticated,
    /// The cluster no longer accepts the client's token.
    #[error("its token was revoked or has expired; give it a new one from `kvctl token create`")]
    Revoked,
    /// The proxy was at its connection limit, and the client's token or address had the most connections.
    #[error("it had not logged in, or its token had the most connections, at the limit; raise --max-connections")]
    Displaced,
    /// The client neither sent a complete command nor read a reply within the idle timeout.
    #[error("it was idle, without sending a complete command or reading a reply, for --idle-timeout-s or 300 s")]
    Idle,
    /// The client does not read, and its replies and further commands have both reached their limit.
    #[error(
        "it keeps sending commands and does not read their replies; \
         let it read while it writes, shorten its pipelines, or raise --output-buffer-mib"
    )]
    NotReading,
    /// The client held memory without any transfer while the shared budget was short.
    #[error(
        "it stopped reading its replies or sending its command while buffer memory was short; \
         raise --total-buffer-mib"
    )]
    Memory,
    /// Cluster mode: the client closed its connection while a command was waiting for the cluster.
    #[error(
        "it did not wait for a slow reply; a command that it sends again may be applied twice, \
         so give it a longer timeout than --timeout-ms"
    )]
    GaveUp,
    /// The TLS handshake failed or timed out.
    #[error("its TLS handshake failed ({0}); let it use TLS 1.3 and trust the CA of --tls-dir")]
    Handshake(io::Error),
    /// A socket operation failed.
    #[error("its connection failed: {0}")]
    Socket(#[from] io::Error),
}

impl CloseReason {
    /// Returns whether a reply may be on its way that the client should still receive.
    pub(super) fn has_last_reply(&self) -> bool {
        matches!(self, Self::Done | Self::Protocol(_) | Self::Http | Self::Unauthenticated | Self::Revoked)
    }

    /// Returns the `reason` label of the disconnect metric, or `None` for a normal close.
    pub fn label(&self) -> Option<&'static str> {
        Some(match self {
            CloseReason::Done => return None,
            CloseReason::Protocol(_) | CloseReason::Http | CloseReason::Handshake(_) | CloseReason::Unauthenticated => {
                "protocol"
            }
            CloseReason::Revoked => "revoked",
            CloseReason::Displaced => "displaced",
            CloseReason::Idle => "idle",
            CloseReason::NotReading => "not_reading",
            CloseReason::Memory => "memory",
            CloseReason::GaveUp => "gave_up",
            CloseReason::Socket(_) => "socket",
        })
    }
}
