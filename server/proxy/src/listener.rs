//! The accept loop, graceful shutdown, and the state that all client connections share.

pub mod seats;

use self::seats::{LOGINS_RESERVED, Seats};
use crate::budget::MemoryBudget;
use crate::budget::slices::Slices;
use crate::cluster::session::Session;
use crate::cluster::{Cluster, Pipeline};
use crate::limits::{Limits, READ_BYTES};
use crate::local::auth::Auth;
use crate::local::info::Identity;
use crate::metrics::Metrics;
use crate::outbox::Outbox;
use crate::resp::Version;
use crate::resp::requests::Command;
use crate::ring::Router;
use crate::tls::Acceptor;
use crate::workers::Worker;
use rustix::net::SendFlags;
use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Delay after a failed accept. The usual cause is a lack of file descriptors, so an immediate retry would fail too.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The system that stores the keys.
pub enum Backend {
    /// Independent Redis servers on a consistent-hash ring.
    Ring(Rc<Router>),
    /// A ringkv cluster.
    Cluster(Rc<Cluster>),
}

/// Passes the commands that were read together from one client to the backend.
pub enum Dispatcher<'a> {
    /// Forwards each command as soon as it is dispatched.
    Ring(&'a Router, Version),
    /// Collects the commands until [`Dispatcher::send`].
    Cluster(Pipeline),
}

impl Backend {
    /// Returns whether the client that owns `outbox` may dispatch commands now.
    ///
    /// Cluster mode runs one pipeline per client at a time, which keeps the commands on each key in order.
    pub fn is_ready(&self, outbox: &Outbox) -> bool {
        match self {
            Backend::Ring(_) => true,
            Backend::Cluster(_) => outbox.pending() == 0,
        }
    }

    /// Returns the identity of a new connection.
    pub fn new_auth(&self) -> Auth {
        let Backend::Cluster(cluster) = self else { return Auth::new(None) };
        Auth::new(cluster.users.as_ref().map(|users| users.allows_anonymous))
    }

    /// Creates a dispatcher for one group of commands of the client `auth`, whose replies are encoded in `version`.
    pub fn dispatcher(&self, version: Version, auth: &Auth) -> Dispatcher<'_> {
        match self {
            Backend::Ring(router) => Dispatcher::Ring(router, version),
            Backend::Cluster(own) => Dispatcher::Cluster(auth.backend.as_ref().unwrap_or(own).pipeline(version)),
        }
    }
}

impl Dispatcher<'_> {
    /// Dispatches a command that the proxy does not handle locally. Its reply goes to `outbox`.
    pub fn dispatch(&mut self, command: &Command<'_>, session: &mut Session, outbox: &Rc<Outbox>) {
        match self {
            Dispatcher::Ring(router, version) => router.dispatch(command, *version, outbox),
            Dispatcher::Cluster(pipeline) => pipeline.push(command, session, outbox),
        }
    }

    /// Ends the group of commands. In cluster mode, this starts the pipeline.
    pub fn send(self, outbox: &Rc<Outbox>) {
        if let Dispatcher::Cluster(pipeline) = self {
            pipeline.send(outbox);
        }
    }
}

/// The state of the whole process, which makes the workers act as one proxy.
pub struct Global {
    limits: Limits,
    metrics: Metrics,
    budget: Arc<MemoryBudget>,
    identity: Arc<Identity>,
    /// Secures the connections of clients, if the listener uses TLS.
    pub(crate) tls: Option<Acceptor>,
    /// Replaces the plain connection limit if clients must log in.
    pub(crate) seats: Option<Arc<Seats>>,
}

impl Global {
    /// Creates the state, with a memory budget of `limits.total_bytes`.
    pub fn new(limits: Limits, metrics: Metrics, tls: Option<Acceptor>, requires_login: bool) -> Arc<Global> {
        Arc::new(Global {
            limits,
            metrics,
            budget: MemoryBudget::new(limits.total_bytes),
            identity: Arc::default(),
            tls,
            seats: requires_login.then(|| Seats::new(limits.max_connections)),
        })
    }

    /// Adds `change` to the number of connected clients.
    pub(crate) fn count_clients(&self, change: i64) {
        self.metrics.buffered_bytes.set(self.budget.used_bytes() as i64);
        self.metrics.clients.inc_by(change);
    }

    fn clients(&self) -> usize {
        self.metrics.clients.get() as usize
    }
}

/// State shared by the client connections of one worker.
pub struct Shared {
    /// The system that stores the keys.
    pub backend: Backend,
    /// The configured limits.
    pub limits: Limits,
    /// Counters for Prometheus and `INFO`.
    pub metrics: Rc<Metrics>,
    /// Memory budget for the buffers of all clients.
    pub budget: Arc<MemoryBudget>,
    /// The [time slice](crate::limits::SLICE) of each tenant.
    pub slices: Slices,
    /// Read buffer for the worker's client sockets, so that an idle connection needs none of its own.
    pub scratch: RefCell<Vec<u8>>,
    /// The facts of the process that `INFO` reports.
    pub identity: Arc<Identity>,
}

impl Shared {
    /// Creates the state of a worker that uses `backend`.
    pub fn new(backend: Backend, global: Arc<Global>) -> Rc<Shared> {
        let metrics = Rc::new(global.metrics.clone());
        let budget = global.budget.clone();
        let limits = global.limits;
        let identity = global.identity.clone();
        let scratch = RefCell::new(vec![0; READ_BYTES]);
        Rc::new(Shared { backend, limits, metrics, budget, slices: Slices::default(), scratch, identity })
    }
}

/// Accepts clients until `stop` completes, and gives each to the worker with the fewest. Then shuts down gracefully.
///
/// Shutdown closes the listener and waits up to [`Limits::drain_timeout`] for clients to receive their replies.
pub async fn serve(listener: TcpListener, global: &Global, workers: &[Worker], stop: impl Future<Output = ()>) {
    global.identity.port.get_or_init(|| listener.local_addr().map_or(0, |address| address.port()));
    let drain = watch::Sender::new(false);
    let mut stop = std::pin::pin!(stop);
    for id in 1.. {
        let (stream, from) = tokio::select! {
            () = &mut stop => break,
            accepted = accept(&listener, global) => accepted,
        };
        tracing::debug!(client = id, %from, "client connected");
        global.metrics.connections.inc();
        if let Some(worker) = workers.iter().min_by_key(|worker| worker.clients()) {
            worker.assign(stream, from, id, drain.subscribe());
        }
    }
    drop(listener);
    tracing::info!(clients = global.clients(), "shutting down; draining client connections");
    drain.send_replace(true);
    if tokio::time::timeout(global.limits.drain_timeout, drain.closed()).await.is_err() {
        let clients = global.clients();
        (0..clients).for_each(|_| global.metrics.record_disconnect("shutdown"));
        tracing::warn!(
            "disconnected {clients} clients that had not received their replies when the time for the shutdown ended; \
             raise --drain-timeout-s to wait longer"
        );
    }
}

/// Returns the next client that the connection limit admits, with a socket that any worker's runtime can take.
async fn accept(listener: &TcpListener, global: &Global) -> (std::net::TcpStream, SocketAddr) {
    loop {
        // A displaced connection keeps its descriptor until its worker runs.
        while global.clients() >= global.limits.max_connections.saturating_add(2 * LOGINS_RESERVED) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        match listener.accept().await {
            Ok((stream, from)) if global.seats.is_none() && global.clients() >= global.limits.max_connections => {
                reject(&stream, from, global)
            }
            Ok((stream, from)) => match stream.into_std() {
                Ok(stream) => return (stream, from),
                Err(error) => tracing::debug!(%error, "cannot pass a client to a worker"),
            },
            Err(error) => {
                tracing::warn!("cannot accept connections: {error}; raise `ulimit -n`, or lower --max-connections");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

fn reject(stream: &TcpStream, from: SocketAddr, global: &Global) {
    global.metrics.rejected.inc();
    tracing::warn!(
        "rejected a client at {}: {} clients are connected; raise --max-connections",
        from.ip(),
        global.limits.max_connections
    );
    // The runtime has not yet seen the new socket become writable, so `try_write` would send nothing.
    if let Err(error) = rustix::net::send(stream, b"-ERR max number of clients reached\r\n", SendFlags::NOSIGNAL) {
        tracing::debug!(%error, "cannot send the connection limit error to a rejected client");
    }
}
