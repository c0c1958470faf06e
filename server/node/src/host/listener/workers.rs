//! The threads that run the TLS handshakes of a node with many stores. Every client and peer connects to each store, so
//! the handshakes after a restart grow with the stores.

use super::await_hello;
use super::pacer::Pacer;
use crate::error::NodeError;
use crate::tls::Tls;
use ringkv_net::Stream;
use ringkv_shard::host::Transport;
use ringkv_wire::hello::Hello;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

const STORES_PER_THREAD: u16 = 4;
const THREADS_MAX: u16 = 8;

/// One thread per 4 stores, and at most 8. A node with fewer than 8 stores has none, and uses its main thread.
#[derive(Default)]
pub struct Workers {
    threads: OnceLock<Vec<Worker>>,
    next: AtomicUsize,
}

/// A thread with its own runtime. It ends when this value is dropped.
pub(crate) struct Worker {
    pub runtime: Handle,
    pacer: Arc<Pacer>,
    _stop: oneshot::Sender<()>,
}

impl Workers {
    /// Starts the threads of a node with `stores` stores.
    pub(crate) fn start(&self, stores: u16) -> Result<(), NodeError> {
        let count = (stores / STORES_PER_THREAD).min(THREADS_MAX);
        if count > 1 {
            let threads: io::Result<_> = (0..count).map(Worker::start).collect();
            let threads = threads.map_err(|source| NodeError::Start { what: "a handshake thread", source })?;
            self.threads.get_or_init(|| threads);
        }
        Ok(())
    }

    /// Returns each thread in turn, or `None` if there are none.
    pub(crate) fn pick(&self) -> Option<&Worker> {
        self.threads.get().map(|threads| &threads[self.next.fetch_add(1, Relaxed) % threads.len()])
    }
}

impl Worker {
    fn start(number: u16) -> io::Result<Worker> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build()?;
        let pacer = Arc::new(Pacer::default());
        let (_stop, stopped) = oneshot::channel();
        let worker = Worker { runtime: runtime.handle().clone(), pacer: pacer.clone(), _stop };
        runtime.spawn(async move { pacer.run().await });
        std::thread::Builder::new().name(format!("handshake-{number}")).spawn(move || runtime.block_on(stopped))?;
        Ok(worker)
    }

    /// Runs [`await_hello`] on this thread. Cancelling the call closes the connection.
    pub(super) async fn await_hello(
        &self,
        socket: TcpStream,
        from: IpAddr,
        tls: Option<Tls>,
    ) -> io::Result<(Stream, Transport, Option<Hello>)> {
        let socket = socket.into_std()?;
        let pacer = self.pacer.clone();
        let mut task = JoinSet::new();
        let handshake = async move { await_hello(TcpStream::from_std(socket)?, from, tls.as_ref(), &pacer).await };
        task.spawn_on(handshake, &self.runtime);
        task.join_next().await.ok_or(io::ErrorKind::Interrupted)??
    }
}
