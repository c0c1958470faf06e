//! The accept loop, graceful shutdown, and the state that all client connections share.

use crate::budget::MemoryBudget;
use crate::cluster::session::Session;
use crate::cluster::{Cluster, Pipeline};
use crate::conn::{self, CloseReason};
use crate::limits::{Limits, READ_BYTES};
use crate::local::REDIS_VERSION;
use crate::metrics::Metrics;
use crate::outbox::Outbox;
use crate::resp::Version;
use crate::resp::requests::Command;
use crate::ring::Router;
use std::cell::RefCell;
use std::fmt::Write;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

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

    /// Creates a dispatcher for one group of commands, whose replies are encoded in `version`.
    pub fn dispatcher(&self, version: Version) -> Dispatcher<'_> {
        match self {
            Backend::Ring(router) => Dispatcher::Ring(router, version),
            Backend::Cluster(cluster) => Dispatcher::Cluster(cluster.pipeline(version)),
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

/// State shared by all client connections.
pub struct Shared {
    /// The system that stores the keys.
    pub backend: Backend,
    /// The configured limits.
    pub limits: Limits,
    /// Counters for Prometheus and `INFO`.
    pub metrics: Rc<Metrics>,
    /// Memory budget for the buffers of all clients.
    pub budget: Rc<MemoryBudget>,
    /// Read buffer for all client sockets, so that an idle connection needs none of its own.
    pub scratch: RefCell<Vec<u8>>,
    started: Instant,
}

impl Shared {
    /// Creates the shared state, with a memory budget of `limits.total_bytes`.
    pub fn new(backend: Backend, limits: Limits, metrics: Rc<Metrics>) -> Rc<Shared> {
        let (budget, scratch) = (MemoryBudget::new(limits.total_bytes), RefCell::new(vec![0; READ_BYTES]));
        Rc::new(Shared { backend, limits, metrics, budget, scratch, started: Instant::now() })
    }

    /// Returns all sections of the `INFO` reply.
    pub fn info(&self) -> String {
        let mode = match &self.backend {
            Backend::Ring(_) => "ring",
            Backend::Cluster(_) => "cluster",
        };
        let (version, uptime_s, process) =
            (env!("CARGO_PKG_VERSION"), self.started.elapsed().as_secs(), std::process::id());
        let metrics = &self.metrics;
        let lines = [
            format!("# Server\nredis_version:{REDIS_VERSION}\nredis_mode:standalone\nkvproxy_version:{version}"),
            format!("mode:{mode}\nuptime_in_seconds:{uptime_s}\nprocess_id:{process}"),
            format!(
                "# Clients\nconnected_clients:{}\nmaxclients:{}",
                metrics.clients.get(),
                self.limits.max_connections
            ),
            format!("# Memory\nbuffered_bytes:{}", self.budget.used_bytes()),
            "# Persistence\nloading:0".into(),
            format!("# Stats\ntotal_connections_received:{}", metrics.connections.get()),
            format!("rejected_connections:{}", metrics.rejected.get()),
            format!("total_commands_processed:{}", metrics.commands.get()),
            format!("log_lines_dropped:{}", ringkv_process::log::dropped_lines()),
            "# Replication\nrole:master\nconnected_slaves:0\n# Cluster\ncluster_enabled:0\n# Keyspace\n".into(),
        ];
        let mut text = lines.join("\n").replace('\n', "\r\n");
        if let Backend::Ring(router) = &self.backend {
            text.push_str("# Servers\r\n");
            for (name, up) in router.server_states() {
                // Writing to a `String` cannot fail.
                let _ = write!(text, "{name}={}\r\n", if up { "up" } else { "down" });
            }
        }
        text
    }
}

/// Accepts and serves clients until `stop` completes, then shuts down gracefully.
///
/// Shutdown closes the listener and waits up to [`Limits::drain_timeout`] for clients to receive their replies. This
/// function must run inside a `LocalSet`.
pub async fn serve(listener: TcpListener, shared: Rc<Shared>, stop: impl Future<Output = ()>) {
    let (drain, draining) = watch::channel(false);
    let mut clients = JoinSet::new();
    let mut stop = std::pin::pin!(stop);
    let mut next = 1;
    loop {
        tokio::select! {
            () = &mut stop => break,
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) if clients.len() >= shared.limits.max_connections => reject(&stream, from, &shared),
                Ok((stream, from)) => {
                    tracing::debug!(client = next, %from, "client connected");
                    shared.metrics.connections.inc();
                    clients.spawn_local(serve_client(stream, from, next, shared.clone(), draining.clone()));
                    next += 1;
                }
                Err(error) => {
                    tracing::warn!("cannot accept connections: {error}; raise `ulimit -n`, or lower --max-connections");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            },
            Some(_) = clients.join_next(), if !clients.is_empty() => {}
        }
        shared.metrics.clients.set(clients.len() as i64);
        shared.metrics.buffered_bytes.set(shared.budget.used_bytes() as i64);
    }
    drop(listener);
    tracing::info!(clients = clients.len(), "shutting down; draining client connections");
    drain.send_replace(true);
    let all = async { while clients.join_next().await.is_some() {} };
    if tokio::time::timeout(shared.limits.drain_timeout, all).await.is_err() {
        (0..clients.len()).for_each(|_| shared.metrics.record_disconnect("shutdown"));
        tracing::warn!(
            "disconnected {} clients that had not received their replies when the time for the shutdown ended; \
             raise --drain-timeout-s to wait longer",
            clients.len()
        );
    }
}

async fn serve_client(stream: TcpStream, from: SocketAddr, id: u64, shared: Rc<Shared>, drain: watch::Receiver<bool>) {
    let reason = conn::serve(stream, id, shared.clone(), drain).await;
    match reason {
        CloseReason::Done | CloseReason::Socket(_) => tracing::debug!("client {id} at {from} left: {reason}"),
        CloseReason::Idle => tracing::info!("disconnected a client at {}: {reason}", from.ip()),
        _ => tracing::warn!("disconnected a client at {}: {reason}", from.ip()),
    }
    reason.label().into_iter().for_each(|label| shared.metrics.record_disconnect(label));
}

fn reject(stream: &TcpStream, from: SocketAddr, shared: &Shared) {
    shared.metrics.rejected.inc();
    tracing::warn!(
        "rejected a client at {}: {} clients are connected; raise --max-connections",
        from.ip(),
        shared.limits.max_connections
    );
    if let Err(error) = conn::reject(stream) {
        tracing::debug!(%error, "cannot send the connection limit error to a rejected client");
    }
}
