//! What a core does, whatever its host: seat its stores, take what other threads send, end when the stores have ended.

use crate::host::mailbox::Mailbox;
use ringkv_shard::host::Host;
use ringkv_wire::hello::{Hello, Role};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

/// What one client's connection may give the store per turn: what is given at once is answered at once.
pub const READ_QUOTA_BYTES: usize = 16 << 10;

/// What a core's thread is told at its start.
#[derive(Debug)]
pub struct CoreConfig {
    /// Its number in this node, from 0.
    pub number: usize,
    /// The CPU to pin the thread to.
    pub cpu: Option<usize>,
    /// How long to look for work before sleeping.
    pub spin: Duration,
    /// The root of every store's disk.
    pub data_dir: PathBuf,
    /// The stores that live here: number and listening socket, non-blocking.
    pub stores: Vec<(u16, TcpListener)>,
    /// Where other threads reach it.
    pub mailbox: Mailbox<CoreMessage>,
    /// Bounds of its connections.
    pub limits: ConnLimits,
    /// Memory that a host on io_uring may have locked for this core, bytes.
    pub memlock_bytes: usize,
}

/// Bounds of one store's connections.
#[derive(Clone, Copy, Debug)]
pub struct ConnLimits {
    /// Connections that have not said hello; above it the oldest of them is closed.
    pub handshakes_max: usize,
    /// Connections of clients; above it a newcomer is told that the store is busy.
    pub clients_max: usize,
    /// Bytes queued for one connection; above it the connection is closed.
    pub backlog_bytes_max: usize,
    /// Bytes queued for one client above which nothing more is read from it.
    pub backlog_bytes_pause: usize,
    /// Bytes received and not yet taken by the store above which nothing more is read from anyone.
    pub received_bytes_pause: usize,
}

/// Connections of one store with other stores, at most: two links each way with every peer, and some that are on their way out.
const PEER_CONNS_MAX: usize = 8192;

impl ConnLimits {
    /// Whether one more connection may say hello in this role, beside so many of clients among all.
    pub fn admits(&self, role: Role, clients: usize, total: usize) -> bool {
        match role {
            Role::Store => total - clients < PEER_CONNS_MAX,
            Role::Client | Role::Admin => clients < self.clients_max,
        }
    }
}

impl Default for ConnLimits {
    fn default() -> ConnLimits {
        ConnLimits {
            handshakes_max: 256,
            clients_max: 8192,
            backlog_bytes_max: 64 << 20,
            backlog_bytes_pause: 4 << 20,
            received_bytes_pause: 16 << 20,
        }
    }
}

/// What other threads tell a core.
#[derive(Debug)]
pub enum CoreMessage {
    /// A connection that said hello on the node's common port. The socket is non-blocking; nothing behind the hello was read.
    Adopt {
        /// The store it goes to.
        store: u16,
        /// The connection.
        socket: TcpStream,
        /// What the other side said.
        hello: Hello,
    },
    /// End all stores in good order.
    Shutdown,
    /// From the core itself: a store has ended.
    StoreExited(StoreExit),
}

/// How a store ended.
#[derive(Clone, Debug)]
pub struct StoreExit {
    /// The store's number.
    pub store: u16,
    /// Why, in words, when it was not asked to.
    pub result: Result<(), String>,
}

/// Reports the stores of a core whose thread dies of a panic. Kept on that thread, outside its executor.
pub struct PanicGuard {
    stores: Vec<u16>,
    exit_tx: tokio::sync::mpsc::UnboundedSender<StoreExit>,
}

impl PanicGuard {
    /// For the stores of `core`.
    pub fn new(core: &CoreConfig, exit_tx: tokio::sync::mpsc::UnboundedSender<StoreExit>) -> PanicGuard {
        PanicGuard { stores: core.stores.iter().map(|(store, _)| *store).collect(), exit_tx }
    }

    /// Reports that all stores of the core have ended, and why.
    pub fn report_exit(&self, reason: &str) {
        for store in &self.stores {
            // Nobody listens any more when the node itself is ending.
            let _ = self.exit_tx.send(StoreExit { store: *store, result: Err(reason.to_owned()) });
        }
    }
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.report_exit("the core's thread panicked");
        }
    }
}

/// A store that was given its host: its life as a future, and how to ask it to end.
pub struct RunningStore {
    /// Runs the store.
    pub run: Pin<Box<dyn Future<Output = Result<(), String>>>>,
    /// Asks it to end. May be called at any time, more than once.
    pub stop: Box<dyn Fn()>,
}

/// What lives on a host: the store, or a test's stand-in.
pub trait StoreFactory: Clone + Send + 'static {
    /// Gives store number `store` its host. Called on the core's thread.
    fn build<H: Host>(&self, host: H, store: u16) -> RunningStore;
}

/// What a real host adds to [`Host`].
pub trait OsHost: Host {
    /// Takes over a connection whose hello was read elsewhere.
    fn adopt(&self, socket: TcpStream, hello: Hello);
    /// Stops listening, lets what is queued leave for a bounded time, closes all connections.
    fn shutdown(&self) -> impl Future<Output = ()> + 'static;
}

/// The life of a core: runs until all its stores have ended, and reports each.
pub async fn run<H: OsHost, T: StoreFactory>(
    hosts: Vec<(u16, H)>,
    factory: T,
    mailbox: Mailbox<CoreMessage>,
    exit_tx: tokio::sync::mpsc::UnboundedSender<StoreExit>,
) {
    let mut running = Vec::new();
    for (store, host) in hosts {
        let started = factory.build(host.clone(), store);
        let (mailbox, task_host) = (mailbox.clone(), Rc::new(host.clone()));
        host.spawn(async move {
            let result = started.run.await;
            task_host.shutdown().await;
            mailbox.post(CoreMessage::StoreExited(StoreExit { store, result }));
        });
        running.push((store, host, started.stop));
    }
    while !running.is_empty() {
        match mailbox.next().await {
            // A store that is gone takes no connection: dropping the socket closes it.
            CoreMessage::Adopt { store, socket, hello } => {
                if let Some((_, host, _)) = running.iter().find(|(s, _, _)| *s == store) {
                    host.adopt(socket, hello);
                }
            }
            CoreMessage::Shutdown => running.iter().for_each(|(_, _, stop)| stop()),
            CoreMessage::StoreExited(exit) => {
                running.retain(|(s, _, _)| *s != exit.store);
                // Nobody listens any more when the node itself is ending.
                let _ = exit_tx.send(exit);
            }
        }
    }
}
