//! One node of a test cluster: its reserved port, its settings and, while it runs, its threads.

use crate::Error;
use kvnode::boot::embedded::{self, EmbeddedNode};
use kvnode::config::{Config, TlsSettings};
use kvnode::error::NodeError;
use ringkv_wire::ids::NodeId;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::net::TcpSocket;

/// How many UDP ports, which gossip uses, a node tries until it finds one whose TCP port is free too.
const PORT_ATTEMPTS: usize = 64;

/// A way to end a node: [`EmbeddedNode::shutdown`] or [`EmbeddedNode::abort`].
pub(crate) type Ending = fn(EmbeddedNode) -> Result<(), NodeError>;

pub(crate) struct Node {
    pub id: NodeId,
    pub config: Config,
    running: Mutex<Option<EmbeddedNode>>,
    _reservation: TcpSocket,
}

impl Node {
    /// Prepares a stopped node, whose data directory is inside `parent`.
    pub fn new(id: NodeId, parent: &Path, is_secured: bool) -> Result<Node, Error> {
        let (address, reservation) = reserve_port().map_err(Error::io("reserve a port on 127.0.0.1"))?;
        let config = embedded::config(parent.join(id.to_string()), address).map_err(|e| failed(id, e.into()))?;
        let config = Config { tls: is_secured.then(TlsSettings::default), ..config };
        Ok(Node { id, config, running: Mutex::default(), _reservation: reservation })
    }

    /// Starts the node, after a shutdown if it runs. Returns before it serves.
    pub fn restart(&self) -> Result<(), Error> {
        let mut running = self.running();
        running.take().map_or(Ok(()), EmbeddedNode::shutdown).map_err(|e| failed(self.id, e))?;
        *running = Some(EmbeddedNode::start(self.config.clone()).map_err(|e| failed(self.id, e))?);
        Ok(())
    }

    /// Ends the node, and waits for its threads.
    pub fn end(&self, ending: Ending) -> Result<(), Error> {
        // The lock stays held, so that a concurrent restart waits for the old threads.
        let mut running = self.running();
        ending(running.take().ok_or(Error::AlreadyStopped(self.id))?).map_err(|e| failed(self.id, e))
    }

    pub fn is_running(&self) -> bool {
        self.running().as_ref().is_some_and(|node| !node.has_exited())
    }

    /// If the node has ended by itself, marks it as stopped and returns its error.
    pub fn reap(&self) -> Result<(), Error> {
        let exited = self.running().take_if(|node| node.has_exited());
        exited.map_or(Ok(()), EmbeddedNode::abort).map_err(|e| failed(self.id, e))
    }

    fn running(&self) -> MutexGuard<'_, Option<EmbeddedNode>> {
        // Poisoning is harmless: a panic under this lock leaves the node either running or stopped.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn failed(node: NodeId, error: NodeError) -> Error {
    Error::NodeFailed { node, reason: error.to_string() }
}

/// Returns a free loopback address, and a socket that keeps its TCP port from everyone but the node.
///
/// The socket is bound but does not listen. Linux therefore gives the port to no program that asks for a free one, and
/// refuses connections while the node is stopped. The node can bind the port, because both sockets set `SO_REUSEADDR`.
fn reserve_port() -> io::Result<(SocketAddr, TcpSocket)> {
    let mut attempts = 1;
    loop {
        let probe = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = probe.local_addr()?;
        // Closing the probe may not free its port: a program that another thread starts holds a copy until its `exec`.
        rustix::net::connect_unspec(&probe)?;
        let socket = TcpSocket::new_v4()?;
        // With `SO_REUSEADDR`, this could share the port with another reservation.
        match socket.bind(address) {
            Err(e) if e.kind() == io::ErrorKind::AddrInUse && attempts < PORT_ATTEMPTS => attempts += 1,
            bound => return bound.and_then(|()| socket.set_reuseaddr(true)).map(|()| (address, socket)),
        }
    }
}
