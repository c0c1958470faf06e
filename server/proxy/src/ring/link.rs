//! The multiplexed connection to one Redis server, shared by all clients that use one protocol version.
//!
//! A link has one current connection, which it opens on demand. If a client cannot take the replies that it has
//! requested, the connection is *retired*: it delivers its remaining replies at that client's pace, and all new
//! commands go to a new connection.

mod connection;

use super::guard::Guard;
use super::servers::Server;
use crate::outbox::{Outbox, ReplySlot};
use crate::resp::Version;
use connection::Connection;
use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use tokio::sync::Notify;
use tokio::task::spawn_local;

/// The connections to one server for one protocol version.
pub struct Link {
    server: Rc<Server>,
    version: Version,
    /// The open connections, oldest first. All but the last are retired, and each of those serves a waiting client.
    connections: RefCell<Vec<Rc<Connection>>>,
    /// Notified when a connection fails, to trigger a health probe.
    failed: Rc<Notify>,
}

impl Link {
    /// Creates an unconnected link to `server` for `version`. Each connection failure notifies `failed`.
    pub fn new(server: Rc<Server>, version: Version, failed: Rc<Notify>) -> Link {
        Link { server, version, connections: RefCell::default(), failed }
    }

    /// Queues the encoded `command` in its `guard`. Its reply goes to `slot` in `outbox`. Needs a `LocalSet`.
    ///
    /// The queue is bounded by the flow control of the outboxes, to which its commands are charged.
    pub fn send(&self, command: &[u8], guard: Option<Box<Guard>>, outbox: &Rc<Outbox>, slot: ReplySlot) {
        let mut connections = self.connections.borrow_mut();
        if let Some(current) = connections.last().filter(|last| last.accepts_commands()) {
            return current.send(command, guard, outbox, slot);
        }
        let connection = Rc::new(Connection::default());
        connection.send(command, guard, outbox, slot);
        spawn_local(connection.clone().run(self.server.clone(), self.version, self.failed.clone()));
        connections.retain(|old| !old.is_finished());
        connections.push(connection);
    }

    /// Closes the connections, and fails their pending commands with `reason`.
    ///
    /// An idle connection is closed too, because the server may have lost it by the time that it recovers.
    pub fn abort(&self, reason: &str) {
        self.connections.take().iter().for_each(|connection| connection.abort(reason));
    }

    /// Closes the connections that were lost silently. Call it after each successful probe.
    pub fn check_stalled(&self) {
        self.connections.borrow().iter().for_each(|connection| connection.check_stalled());
    }
}

/// Maps `WouldBlock` and `Interrupted` to a transfer of 0 bytes.
pub(crate) fn zero_if_would_block(result: io::Result<usize>) -> io::Result<usize> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Ok(0),
        result => result,
    }
}
