//! The worker threads, which serve the clients that the listener has accepted.
//!
//! Each worker has a single-threaded runtime and its own backend, and keeps a client until it leaves. A command
//! therefore never crosses threads. The first worker runs on the listener's thread.

use crate::conn::{self, CloseReason};
use crate::limits::STACK_BYTES;
use crate::listener::seats::Seat;
use crate::listener::{Backend, Global, Shared};
use anyhow::Context;
use std::net::{SocketAddr, TcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{LocalSet, spawn_local};

/// The listener's handle to a worker. The worker ends when the handle is dropped.
pub struct Worker {
    /// The connection limit bounds this queue, because a queued client counts as connected.
    queue: mpsc::UnboundedSender<(TcpStream, Client)>,
    clients: Arc<AtomicUsize>,
    global: Arc<Global>,
}

/// An accepted client. It counts as connected until this value is dropped.
struct Client {
    id: u64,
    from: SocketAddr,
    seat: Option<Arc<Seat>>,
    /// Changes at the shutdown. The listener then waits until all receivers are dropped.
    drain: watch::Receiver<bool>,
    worker_clients: Arc<AtomicUsize>,
    global: Arc<Global>,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.worker_clients.fetch_sub(1, Relaxed);
        self.global.count_clients(-1);
    }
}

impl Worker {
    /// Starts a worker on the current thread, which must run a `LocalSet`.
    pub fn local(backend: Backend, global: Arc<Global>) -> Worker {
        let (queue, accepted) = mpsc::unbounded_channel();
        spawn_local(run(Shared::new(backend, global.clone()), accepted));
        Worker { queue, clients: Arc::default(), global }
    }

    /// Starts a worker on a new thread, and waits until `connect` has created its backend there.
    ///
    /// # Errors
    /// If the thread or its runtime cannot start, or `connect` fails.
    pub async fn spawn(
        connect: impl AsyncFnOnce() -> anyhow::Result<Backend> + Send + 'static,
        global: Arc<Global>,
    ) -> anyhow::Result<Worker> {
        const CANNOT_START: &str = "cannot start a worker thread; lower --threads";
        let (queue, accepted) = mpsc::unbounded_channel();
        let (ready, started) = oneshot::channel();
        let worker = Worker { queue, clients: Arc::default(), global: global.clone() };
        let thread = move || match new_runtime() {
            Err(error) => drop(ready.send(Err(error).context(CANNOT_START))),
            Ok(runtime) => LocalSet::new().block_on(&runtime, async {
                match connect().await {
                    Err(error) => drop(ready.send(Err(error))),
                    Ok(backend) => {
                        drop(ready.send(Ok(())));
                        run(Shared::new(backend, global), accepted).await;
                    }
                }
            }),
        };
        std::thread::Builder::new()
            .name("worker".into())
            .stack_size(STACK_BYTES)
            .spawn(thread)
            .context(CANNOT_START)?;
        started.await.context(CANNOT_START)?.map(|()| worker)
    }

    /// Returns the number of clients that the worker serves.
    pub fn clients(&self) -> usize {
        self.clients.load(Relaxed)
    }

    /// Passes the nonblocking `stream` of client `id` to the worker.
    pub fn assign(&self, stream: TcpStream, from: SocketAddr, id: u64, drain: watch::Receiver<bool>) {
        self.clients.fetch_add(1, Relaxed);
        self.global.count_clients(1);
        let seat = self.global.seats.as_ref().map(|seats| seats.take(from.ip()));
        let client =
            Client { id, from, seat, drain, worker_clients: self.clients.clone(), global: self.global.clone() };
        // The worker outlives its handle, so the send cannot fail.
        drop(self.queue.send((stream, client)));
    }
}

/// Creates the runtime of one thread.
///
/// # Errors
/// If the process lacks the file descriptors.
pub fn new_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().thread_stack_size(STACK_BYTES).build();
    runtime.context("cannot start the async runtime")
}

async fn run(shared: Rc<Shared>, mut accepted: mpsc::UnboundedReceiver<(TcpStream, Client)>) {
    while let Some((stream, client)) = accepted.recv().await {
        spawn_local(serve_client(stream, client, shared.clone()));
    }
}

async fn serve_client(stream: TcpStream, client: Client, shared: Rc<Shared>) {
    let id = client.id;
    let from = client.from;
    let opened = match (tokio::net::TcpStream::from_std(stream), &client.global.tls) {
        // The box keeps the task of a connection without TLS small.
        (Ok(socket), Some(tls)) => {
            let handshake = async { tls.accept(socket).await.map_err(CloseReason::Handshake) };
            Box::pin(conn::unless_displaced(client.seat.as_deref(), handshake)).await
        }
        (socket, _) => socket.map(Into::into).map_err(CloseReason::Socket),
    };
    let reason = match opened {
        Ok(stream) => conn::serve(stream, id, shared.clone(), client.drain.clone(), client.seat.as_deref()).await,
        Err(reason) => reason,
    };
    match reason {
        CloseReason::Done | CloseReason::Socket(_) => tracing::debug!("client {id} at {from} left: {reason}"),
        // A TCP health check closes its connection in silence.
        CloseReason::Handshake(ref error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return,
        CloseReason::GaveUp => tracing::warn!("a client at {} has left: {reason}", from.ip()),
        CloseReason::Idle => tracing::info!("disconnected a client at {}: {reason}", from.ip()),
        _ => tracing::warn!("disconnected a client at {}: {reason}", from.ip()),
    }
    reason.label().into_iter().for_each(|label| shared.metrics.record_disconnect(label));
}
