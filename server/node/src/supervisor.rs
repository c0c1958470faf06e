//! The main thread of a running node: it accepts and opens connections, handles signals and coordinates shutdown.
//!
//! The supervisor reads the hello of each connection to the node's port and hands the socket to a store's core. Its
//! runtime also runs the stores' dials, unless the node has [handshake threads](crate::host::listener::Workers).
//! SIGTERM or SIGINT starts a graceful shutdown. A second signal, or a timeout of 10 s, ends the wait for the stores. A
//! node also shuts down if it is excluded from its cluster, or if its data directory is taken away.

use crate::boot::plan::CorePlan;
use crate::cluster::{Port, SharedMap, refuse_second_cluster};
use crate::data_dir::DataDir;
use crate::error::NodeError;
use crate::gossip::GossipHandle;
use crate::host::core_thread::{ConnLimits, CoreMessage, Mailbox, StoreExit};
use crate::host::handover::{Handover, granted_role, rejection_bytes};
use crate::host::listener;
use crate::monitor::Monitor;
use crate::systemd::{EXTEND_INTERVAL, Systemd};
use crate::tls::Tls;
use ringkv_core::access::authenticate;
use ringkv_core::share::Tenant;
use ringkv_net::Stream;
use ringkv_process::signals::ShutdownSignals;
use ringkv_shard::host::Transport;
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello, Role};
use ringkv_wire::ids::StoreId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpListener;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::sync::mpsc::{Receiver, UnboundedReceiver};
use tokio::task::LocalSet;

/// How long the stores may take to shut down. Durability does not depend on a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between two checks whether the start is complete.
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of connections that wait for one core. A stalled core would otherwise use up all file descriptors.
const HANDOVERS_MAX: usize = 2048;

/// The source of a node's stop requests.
pub enum Owner {
    /// The node is the whole process, and signals stop it.
    Process(ShutdownSignals),
    /// The node runs inside another program. A message requests a shutdown, and closing the channel aborts the node.
    Embedder(Receiver<()>),
}

/// A request to stop the node.
pub(crate) struct Stop {
    pub reason: &'static str,
    /// Whether the stores get the time to transfer their leaderships and to finish their work.
    is_graceful: bool,
}

impl Owner {
    pub(crate) fn systemd(&self) -> Systemd {
        Systemd { is_enabled: matches!(self, Owner::Process(_)) }
    }

    pub(crate) fn announce_shutdown(&self, reason: &str) {
        tracing::info!("shutting down: {reason}");
        self.systemd().stopping();
    }

    /// Waits for the next request. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Stop {
        match self {
            Owner::Process(signals) => Stop { reason: signals.next().await, is_graceful: true },
            Owner::Embedder(requests) => {
                Stop { reason: "a request of the embedding program", is_graceful: requests.recv().await.is_some() }
            }
        }
    }
}

/// Supervises a node whose cores have been started.
pub struct Supervisor {
    /// The data directory, which stays locked until the supervisor returns.
    pub dir: DataDir,
    /// The non-blocking listener of the node's port.
    pub listener: TcpListener,
    /// The assignment of stores to cores.
    pub cores: Vec<CorePlan>,
    /// The mailbox of each core, in the order of `cores`.
    pub mailboxes: Vec<Mailbox>,
    /// The connection limits.
    pub limits: ConnLimits,
    /// The source of the requests to shut down.
    pub owner: Owner,
    /// The node's newest map, which tells when the node has been excluded.
    pub map: SharedMap,
    /// The node's view of the other nodes.
    pub gossip: GossipHandle,
    /// Answers the HTTP requests.
    pub monitor: Monitor,
    /// The certificates of a secured node.
    pub tls: Option<Tls>,
}

/// Hands accepted connections to stores.
struct Dispatcher {
    /// The mailbox of each store's core, indexed by store number.
    stores: Vec<Mailbox>,
    /// The stores that have not exited. The core of an exited store may no longer read its mailbox.
    running: RefCell<BTreeSet<u16>>,
    /// The stores that are still opening their files.
    opening: RefCell<BTreeSet<u16>>,
    /// Knows the stores that have failed, and are trying to open again.
    gossip: GossipHandle,
    map: SharedMap,
    next: Cell<usize>,
    /// The length of a core's mailbox from which clients are rejected.
    client_handovers_max: usize,
}

impl Dispatcher {
    /// Returns whether `store` serves or is about to. An added store waits for the meta group, which may take any time.
    fn is_working(&self, store: u16) -> bool {
        let id = StoreId { node: self.map.membership().node, store };
        !self.gossip.has_store_failed(store) && self.map.get().address(id).is_some()
    }

    /// Selects the store for a connection, round-robin for `ANY_STORE`. Returns `None` if no store is running.
    ///
    /// A hello for an unknown or exited store goes to another store, which replies with the proper rejection.
    fn pick(&self, hello: &Hello) -> Option<u16> {
        let running = self.running.borrow();
        if hello.target.store != ANY_STORE {
            return running.get(&hello.target.store).or(running.first()).copied();
        }
        let next = self.next.get();
        self.next.set(next.wrapping_add(1));
        let working = || running.iter().filter(|&&store| self.is_working(store));
        working().nth(next % working().count().max(1)).or(running.first()).copied()
    }

    fn dispatch(&self, stream: Stream, transport: Transport, hello: Hello) {
        let Some(store) = self.pick(&hello) else { return };
        let mailbox = &self.stores[usize::from(store)];
        if hello.role == Role::Admin && self.opening.borrow().contains(&store) {
            // Recovery may take long. A new node that took the silence for a missing seed might found a second cluster.
            return self.reject(stream, HandshakeStatus::Starting);
        }
        let sender = authenticate(&self.map.get(), transport, &hello, crate::sys::clock::now().wall_ms);
        let tenant = sender.map_or(Tenant::UNKNOWN, |sender| Tenant::of(&sender));
        // Clients get only a part of the queue, so that they cannot keep peers and administration out.
        let is_client = granted_role(hello.role, tenant) == Role::Client;
        let queued_max = if is_client { self.client_handovers_max } else { HANDOVERS_MAX };
        if mailbox.queued() >= queued_max {
            tracing::warn!(
                "rejected a connection, because store {store} does not take new ones fast enough; if this lasts, \
                 check the disk and the CPU load"
            );
            return self.reject(stream, HandshakeStatus::Busy);
        }
        match Handover::new(stream, transport).map(|handover| Handover { tenant, ..handover }) {
            Ok(connection) => mailbox.post(CoreMessage::Adopt { store, connection, hello }),
            Err(e) => {
                tracing::warn!("closed a new connection that cannot be handed to its store: {e}; check the free memory")
            }
        }
    }

    fn reject(&self, stream: Stream, status: HandshakeStatus) {
        // A hello always fits the empty send buffer, so the write does not block.
        let (socket, tls) = stream.into_parts();
        let reply = rejection_bytes(tls, listener::rejection(status, self.map.membership().cluster));
        let _ = socket.into_std().and_then(|mut socket| socket.write_all(&reply));
    }
}

/// Keeps systemd waiting until every store has opened, failed or exited.
async fn report_start(dispatcher: Rc<Dispatcher>, systemd: Systemd) {
    systemd.recovering();
    let mut next_extension = Instant::now() + EXTEND_INTERVAL;
    let is_awaited = |store: &u16| dispatcher.running.borrow().contains(store) && dispatcher.is_working(*store);
    while dispatcher.opening.borrow().iter().any(is_awaited) {
        if Instant::now() >= next_extension {
            systemd.recovering();
            next_extension = Instant::now() + EXTEND_INTERVAL;
        }
        tokio::time::sleep(START_POLL_INTERVAL).await;
    }
    // Without any store the node exits, and systemd must count the start as failed.
    if !dispatcher.running.borrow().is_empty() {
        systemd.running();
    }
}

impl Supervisor {
    /// Blocks until the node has shut down or all stores have exited.
    ///
    /// `opened` and `ended` receive one message per store when it opens and when it exits.
    ///
    /// # Errors
    /// [`NodeError::NoStores`] if all stores exit without a shutdown request. [`NodeError::Excluded`] if the node was
    /// removed, is a clone or has lost its directory. [`NodeError::Start`] if the listener cannot be set up.
    pub fn run(
        self,
        runtime: &Runtime,
        opened: UnboundedReceiver<u16>,
        ended: UnboundedReceiver<StoreExit>,
    ) -> Result<(), NodeError> {
        LocalSet::new().block_on(runtime, self.serve(opened, ended))
    }

    fn port(&self) -> Port<'_> {
        let tls = self.tls.as_ref();
        Port { listener: &self.listener, limits: self.limits, map: Some(&self.map), monitor: &self.monitor, tls }
    }

    fn dispatcher(&self) -> Dispatcher {
        let count = self.cores.iter().map(|c| c.stores.len()).sum();
        let core_of = |store: u16| self.cores.iter().position(|c| c.stores.contains(&store)).unwrap_or(0);
        let stores = (0..count).map(|store| self.mailboxes[core_of(store as u16)].clone()).collect();
        let running: RefCell<BTreeSet<u16>> = RefCell::new((0..count as u16).collect());
        let opening = running.clone();
        let client_handovers_max = self.limits.clients_max.min(HANDOVERS_MAX / 2);
        Dispatcher {
            stores,
            running,
            opening,
            gossip: self.gossip.clone(),
            map: self.map.clone(),
            next: Cell::new(0),
            client_handovers_max,
        }
    }

    async fn serve(
        mut self,
        mut opened: UnboundedReceiver<u16>,
        mut ended: UnboundedReceiver<StoreExit>,
    ) -> Result<(), NodeError> {
        let dispatcher = Rc::new(self.dispatcher());
        self.monitor.attach(self.map.clone(), self.gossip.clone(), dispatcher.stores.clone());
        let acceptor = dispatcher.clone();
        // A node that was given seeds has founded its cluster only on request.
        let lone_dir = (!self.dir.identity().seeded).then(|| self.dir.path().to_owned());
        // The listener also runs during a shutdown, because a leadership transfer may need a new link.
        self.port().accept(move |stream, transport, hello| {
            lone_dir.iter().for_each(|dir| refuse_second_cluster(dir, &acceptor.map, &hello));
            acceptor.dispatch(stream, transport, hello);
        })?;

        tokio::task::spawn_local(report_start(dispatcher.clone(), self.owner.systemd()));
        let watch = self.dir.watch();
        let map = self.map.clone();
        tokio::task::spawn_local(async move { map.exclude(watch.displaced().await) });

        let mut last_error = String::new();
        let mut stopping = false;
        let mut deadline = std::pin::pin!(tokio::time::sleep(Duration::MAX));
        while !dispatcher.running.borrow().is_empty() {
            tokio::select! {
                Stop { reason, is_graceful } = self.next_stop(stopping) => {
                    if !is_graceful {
                        return self.outcome(true, last_error);
                    }
                    if stopping {
                        tracing::warn!(
                            "{reason} during shutdown; exiting immediately, which loses no acknowledged write"
                        );
                        break;
                    }
                    self.owner.announce_shutdown(reason);
                    stopping = true;
                    self.monitor.report_shutdown();
                    self.mailboxes.iter().for_each(|mailbox| mailbox.post(CoreMessage::Shutdown));
                    deadline.as_mut().reset(tokio::time::Instant::now() + SHUTDOWN_TIMEOUT);
                }
                Some(store) = opened.recv() => {
                    let mut opening = dispatcher.opening.borrow_mut();
                    if opening.remove(&store) && opening.is_empty() {
                        self.on_all_stores_open();
                    }
                }
                exit = ended.recv() => {
                    // The channel closes when all core threads are gone, even if they sent no report.
                    let Some(exit) = exit else { break };
                    dispatcher.running.borrow_mut().remove(&exit.store);
                    self.monitor.report_exit(exit.store);
                    if let Err(e) = exit.result {
                        tracing::error!(
                            "store {} exited with an error: {e}; remove the cause, then restart the node",
                            exit.store
                        );
                        last_error = e;
                    }
                }
                () = &mut deadline => {
                    let running = dispatcher.running.borrow().len();
                    tracing::warn!(
                        "{running} stores did not shut down within {} s, so the node exits without them; check the \
                         disk",
                        SHUTDOWN_TIMEOUT.as_secs()
                    );
                    break;
                }
            }
        }
        self.outcome(stopping, last_error)
    }

    /// Waits for the owner's next request or, unless the node is `stopping` already, for its exclusion. Cancel-safe.
    async fn next_stop(&mut self, stopping: bool) -> Stop {
        let reason = "the node must stop; the last line of this log gives the reason";
        tokio::select! {
            stop = self.owner.next() => stop,
            () = self.map.excluded(), if !stopping => Stop { reason, is_graceful: true },
        }
    }

    /// Returns the result of a node whose stores have exited. `stopping` tells whether a shutdown was requested.
    fn outcome(&self, stopping: bool, last_error: String) -> Result<(), NodeError> {
        if let Some(exclusion) = self.map.exclusion() {
            return Err(exclusion.into());
        }
        if stopping {
            tracing::info!("shutdown complete");
            return Ok(());
        }
        Err(NodeError::NoStores(if last_error.is_empty() { "a core thread died".into() } else { last_error }))
    }

    fn on_all_stores_open(&mut self) {
        match self.dir.mark_initialized() {
            Ok(()) => tracing::info!("all stores are open"),
            // Not fatal: the next start treats a missing WAL as a first boot, just as this start did.
            Err(e) => tracing::error!("cannot record that all stores are open: {e}; check the disk"),
        }
    }
}
