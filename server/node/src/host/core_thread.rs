//! The backend-independent part of a core thread: it starts the stores, serves the mailbox and reports store exits.

use crate::host::NodeHost;
use crate::host::dial::{CoreDialer, Dialed};
use crate::host::handover::Handover;
use ringkv_shard::host::HostExt;
use ringkv_shard::metrics::StoreMetrics;
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_wire::hello::{Hello, Role};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI32, AtomicU64};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};

/// Bytes that one client connection may deliver to its store per event-loop iteration.
///
/// The store replies to all delivered requests at once, so this bounds the burst of replies. The quota is checked
/// between chunks, so the last chunk may exceed it.
pub const READ_QUOTA_BYTES: usize = 16 << 10;

/// The settings of one core thread.
#[derive(Debug)]
pub struct CoreConfig {
    /// The core's index within the node, from 0.
    pub number: usize,
    /// The CPU to pin the thread to, if any.
    pub cpu: Option<usize>,
    /// How long the core busy-polls before it sleeps.
    pub spin: Duration,
    /// The data directory, which is the root of every store's disk.
    pub data_dir: PathBuf,
    /// The numbers of this core's stores.
    pub stores: Vec<u16>,
    /// Opens the stores' outbound connections.
    pub dialer: CoreDialer,
    /// The mailbox through which other threads reach the core.
    pub mailbox: Mailbox,
    /// The receiver of `mailbox`.
    pub messages: mpsc::Receiver<CoreMessage>,
    /// The connection limits of each store.
    pub limits: ConnLimits,
}

/// The connection limits of one store.
#[derive(Clone, Copy, Debug)]
pub struct ConnLimits {
    /// Maximum number of the whole node's connections without a hello, including HTTP. At the limit, the oldest closes.
    pub handshakes_max: usize,
    /// Maximum number of client connections. A further one displaces one of a tenant that has more, or is rejected as
    /// `Busy`. The admin connections of administrators count too, but may exceed the limit by [`ADMIN_CONNS_RESERVED`].
    pub clients_max: usize,
    /// A connection is closed when its unsent bytes exceed this.
    pub backlog_bytes_max: usize,
    /// Reading from a client pauses while its unsent bytes exceed this.
    pub backlog_bytes_pause: usize,
    /// Reading pauses while the received bytes that the store has not yet taken reach this.
    pub received_bytes_pause: usize,
}

/// The most connections between two stores: 3 links in each direction.
pub const PEER_SOCKETS: u64 = 6;
/// The further peer connections of a store: those that are closing, and those of stores that its map does not list yet.
const SPARE_PEER_CONNS: usize = 8192;
/// Connections per store that clients cannot take, so that `kvctl` and other nodes get in. Each carries one request.
pub const ADMIN_CONNS_RESERVED: usize = 8;

impl ConnLimits {
    /// Lowers the limit on received bytes to 25% of `buffer_bytes`, the store's bound on requests in progress.
    pub fn within(self, buffer_bytes: usize) -> ConnLimits {
        ConnLimits { received_bytes_pause: self.received_bytes_pause.min(buffer_bytes / 4), ..self }
    }

    /// Returns the node's limit on pending handshakes. All `cluster_stores` dial a new meta leader at once, and would
    /// displace each other on a node with few stores. The further descriptors fit the share of the peers.
    pub fn handshakes_for(&self, cluster_stores: usize) -> usize {
        self.handshakes_max.max(cluster_stores.min(self.clients_max / 4))
    }

    /// Returns whether a new connection with `role` is allowed, given `total` open ones of which `clients` are clients.
    /// Each of the `cluster_stores` may connect, as all do to the meta leader.
    pub fn admits(&self, role: Role, clients: usize, total: usize, cluster_stores: usize) -> bool {
        match role {
            Role::Store => total - clients < SPARE_PEER_CONNS + cluster_stores * PEER_SOCKETS as usize,
            Role::Client => clients < self.clients_max,
            Role::Admin => clients < self.clients_max.saturating_add(ADMIN_CONNS_RESERVED),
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

/// The sender of the channel to a core thread.
#[derive(Clone, Debug)]
pub struct Mailbox {
    sender: mpsc::Sender<CoreMessage>,
    progress: Arc<Progress>,
}

/// The state of a core that other threads can read without its help.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The kernel's ID of the core thread, or 0 before the core runs.
    pub thread_id: AtomicI32,
    /// The number of messages that the core has taken.
    pub messages: AtomicU64,
}

impl Mailbox {
    /// Creates a channel that never refuses a message, so that a flood of one kind cannot keep a shutdown out.
    ///
    /// Each kind has its own bound: one dial per link, one question per store, and the supervisor's limit on handovers.
    pub fn channel() -> (Mailbox, mpsc::Receiver<CoreMessage>) {
        // The sender of an unbounded channel cannot tell the length of the queue.
        let (sender, receiver) = mpsc::channel(Semaphore::MAX_PERMITS);
        (Mailbox { sender, progress: Arc::default() }, receiver)
    }

    /// Sends `message` from any thread, or drops it if the core has ended.
    pub fn post(&self, message: CoreMessage) {
        let _core_has_ended = self.sender.try_send(message);
    }

    /// Returns the progress of the core, or `None` if the core has ended.
    pub(crate) fn progress(&self) -> Option<&Progress> {
        (!self.sender.is_closed()).then_some(&self.progress)
    }

    /// Returns the number of messages that the core has not taken yet.
    pub fn queued(&self) -> usize {
        self.sender.max_capacity() - self.sender.capacity()
    }
}

/// A message to a core thread.
#[derive(Debug)]
pub enum CoreMessage {
    /// Hands over a connection from the node's listener. Exactly its hello has been read.
    Adopt {
        /// The store that receives the connection.
        store: u16,
        /// The socket and its TLS state.
        connection: Handover,
        /// The hello that the remote end sent.
        hello: Hello,
    },
    /// Asks for the measurements of a store.
    Measure {
        /// The store's number.
        store: u16,
        /// Receives `None` if the store is not open.
        reply: tokio::sync::oneshot::Sender<Option<Box<StoreMetrics>>>,
    },
    /// Reports the outcome of a dial that a store of the core started.
    Dialed(Dialed),
    /// Has no effect, but shows the watchdog that the core takes messages.
    Probe,
    /// Shuts down all stores of the core gracefully.
    Shutdown,
    /// Ends the core at once. Its stores send and write nothing more, and report no exit.
    Abort,
    /// Reports that a store has exited. The core posts this to itself.
    StoreExited(StoreExit),
}

/// The outcome of a store that has exited.
#[derive(Clone, Debug)]
pub struct StoreExit {
    /// The store's number.
    pub store: u16,
    /// `Ok` after a requested shutdown, otherwise the error text.
    pub result: Result<(), String>,
}

/// Reports all stores of a core as failed if its thread panics. It must live on that thread, outside the executor.
pub struct PanicGuard {
    stores: Vec<u16>,
    exit_tx: mpsc::UnboundedSender<StoreExit>,
}

impl PanicGuard {
    /// Creates a guard for the stores of `core`.
    pub fn new(core: &CoreConfig, exit_tx: mpsc::UnboundedSender<StoreExit>) -> PanicGuard {
        PanicGuard { stores: core.stores.clone(), exit_tx }
    }

    /// Reports that all stores of the core have failed with `reason`.
    pub fn report_exit(&self, reason: &str) {
        for store in &self.stores {
            // The receiver is gone if the node is already shutting down.
            let _ = self.exit_tx.send(StoreExit { store: *store, result: Err(reason.to_owned()) });
        }
    }
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.report_exit("the core thread panicked");
        }
    }
}

/// A store that is bound to its host: the future that runs it, and functions that stop and measure it.
pub struct RunningStore {
    /// Runs the store until it exits.
    pub run: Pin<Box<dyn Future<Output = Result<(), String>>>>,
    /// Requests a graceful shutdown. May be called at any time and more than once.
    pub stop: Box<dyn Fn()>,
    /// Returns the store's measurements, or `None` if it is not open.
    pub measure: Box<dyn Fn() -> Option<StoreMetrics>>,
}

/// Creates the stores that run on a host. Tests implement it to substitute simple stores.
pub trait StoreFactory: Clone + Send + 'static {
    /// Creates store number `store` on `host`. Called on the core thread.
    fn build(&self, host: NodeHost, store: u16) -> RunningStore;
}

/// The main task of a core. Runs one store per host until all have exited, and reports each exit to `exit_tx`.
pub async fn run<T: StoreFactory>(
    hosts: Vec<(u16, NodeHost)>,
    factory: T,
    mailbox: Mailbox,
    mut messages: mpsc::Receiver<CoreMessage>,
    exit_tx: mpsc::UnboundedSender<StoreExit>,
) {
    mailbox.progress.thread_id.store(rustix::thread::gettid().as_raw_pid(), Relaxed);
    let mut running = Vec::new();
    let mut measures = BTreeMap::new();
    for (store, host) in hosts {
        let started = factory.build(host.clone(), store);
        let mailbox = mailbox.clone();
        let task_host = host.clone();
        host.spawn(async move {
            let result = started.run.await;
            task_host.shutdown().await;
            mailbox.post(CoreMessage::StoreExited(StoreExit { store, result }));
        });
        measures.insert(store, started.measure);
        running.push((store, host, started.stop));
    }
    while !running.is_empty()
        && let Some(message) = messages.recv().await
    {
        mailbox.progress.messages.fetch_add(1, Relaxed);
        match message {
            // If the store has exited, the socket is dropped, which closes the connection.
            CoreMessage::Adopt { store, connection, hello } => {
                if let Some((_, host, _)) = running.iter().find(|(s, _, _)| *s == store) {
                    host.adopt(connection, hello);
                }
            }
            // The receiver is gone if the node is shutting down.
            CoreMessage::Measure { store, reply } => {
                let metrics = measures.get(&store).and_then(|measure| Activity::Status.run(measure));
                // The stores of a core share their stretches, and the node must count them once.
                let is_first = measures.keys().next() == Some(&store);
                let metrics = metrics.map(|all| StoreMetrics { stalls: all.stalls.filter(|_| is_first), ..all });
                let _ = reply.send(metrics.map(Box::new));
            }
            CoreMessage::Dialed(dialed) => dialed.deliver(),
            CoreMessage::Probe => {}
            CoreMessage::Shutdown => running.iter().for_each(|(_, _, stop)| stop()),
            CoreMessage::Abort => return,
            CoreMessage::StoreExited(exit) => {
                running.retain(|(s, _, _)| *s != exit.store);
                // The receiver is gone if the node is already shutting down.
                let _ = exit_tx.send(exit);
            }
        }
    }
}
