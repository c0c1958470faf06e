//! Outbound connections of a core. Another thread resolves, connects and shakes hands, and the core gets the socket.

use crate::host::LINGER_PERMITS;
use crate::host::core_thread::{CoreMessage, Mailbox};
use crate::host::handover::{Handover, rejection_bytes};
use crate::host::socket::linger;
use ringkv_net::Dialer;
use ringkv_net::tls::Session;
use ringkv_shard::host::Transport;
use ringkv_wire::address::Address;
use ringkv_wire::hello::{HandshakeStatus, Hello};
use std::io::Write;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// A connection and the remote side's hello, or `None` if the dial failed.
type Outcome = Option<(Handover, Hello)>;

/// One core's access to the node's dialer. A store has at most one dial per link, which bounds the pending dials.
#[derive(Clone, Debug)]
pub struct CoreDialer {
    dialer: Dialer,
    runtime: Handle,
    mailbox: Mailbox,
}

/// The outcome of a dial on its way to the core.
///
/// It travels through the mailbox, because only the mailbox's waker interrupts a core that is parked in io_uring.
#[derive(Debug)]
pub struct Dialed {
    outcome: Outcome,
    waiter: oneshot::Sender<Outcome>,
}

impl Dialed {
    /// Wakes the task that started the dial. The core calls this on its own thread.
    pub fn deliver(self) {
        // If the connection was closed in the meantime, the socket is dropped.
        let _ = self.waiter.send(self.outcome);
    }
}

impl CoreDialer {
    /// Creates a dialer that runs on `runtime` and reports to the core with `mailbox`.
    pub fn new(dialer: Dialer, runtime: Handle, mailbox: Mailbox) -> CoreDialer {
        CoreDialer { dialer, runtime, mailbox }
    }

    /// Connects to `to` and exchanges hellos. The dialer logs the cause of a failure.
    pub(super) async fn dial(&self, to: Address, hello: Hello) -> Outcome {
        let (mut waiter, outcome) = oneshot::channel();
        let dialer = self.dialer.clone();
        let mailbox = self.mailbox.clone();
        self.runtime.spawn(async move {
            let dialed = tokio::select! {
                dialed = dialer.dial(&to, hello) => dialed.ok(),
                // A dial that the store has abandoned must not cost either side a signature.
                () = waiter.closed() => return,
            };
            let outcome = dialed.and_then(|(stream, reply)| {
                // The dialer completes a TLS handshake only with a node.
                let transport = if stream.peer_certificates().is_empty() {
                    Transport::Unsecured
                } else {
                    Transport::Node(reply.from.node)
                };
                Some((Handover::new(stream, transport).ok()?, reply))
            });
            mailbox.post(CoreMessage::Dialed(Dialed { outcome, waiter }));
        });
        outcome.await.ok().flatten()
    }

    /// Rejects an inbound connection for which the store has no room. The dialer's thread does the lingering close.
    pub(super) fn reject_as_busy(&self, mut socket: std::net::TcpStream, tls: Option<Box<Session>>, hello: Hello) {
        let status = HandshakeStatus::Busy;
        let reply = rejection_bytes(tls, Hello { status, from: hello.target, target: hello.from, ..hello });
        // A hello always fits the empty send buffer.
        let sent = socket.write_all(&reply).is_ok();
        tracing::debug!(?status, sent, "rejected a connection");
        let Ok(permit) = LINGER_PERMITS.try_acquire() else { return };
        self.runtime.spawn(async move {
            if let Ok(mut stream) = tokio::net::TcpStream::from_std(socket) {
                linger(&mut stream).await;
            }
            drop(permit);
        });
    }
}
