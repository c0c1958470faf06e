//! A tokio accept loop that reads each connection's hello with a timeout and limits pending handshakes.
//!
//! The common port and the epoll host use it. It must run on a `LocalSet`.

use ringkv_wire::hello::{HELLO_BYTES, HandshakeStatus, Hello};
use ringkv_wire::limits::HELLO_TIMEOUT_MS;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;

/// The pause after a failed accept, such as `EMFILE`. The listener stays readable, so an immediate retry would spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// How long a new connection may take to send its hello.
pub const HELLO_TIMEOUT: Duration = Duration::from_millis(HELLO_TIMEOUT_MS);

/// Connections that have not sent their hello, oldest first.
#[derive(Default)]
struct PendingHandshakes {
    next_id: u64,
    tasks: BTreeMap<u64, AbortHandle>,
}

impl PendingHandshakes {
    fn close_oldest(&mut self) -> bool {
        self.tasks.pop_first().map(|(_, task)| task.abort()).is_some()
    }
}

/// Accepts connections forever, and passes each to `on_hello` after reading exactly its hello.
///
/// At `handshakes_max` pending handshakes, the oldest one is closed: legitimate peers send their hello at once.
pub async fn accept_loop(listener: TcpListener, handshakes_max: usize, on_hello: impl Fn(TcpStream, Hello) + 'static) {
    let pending = Rc::new(RefCell::new(PendingHandshakes::default()));
    let on_hello = Rc::new(on_hello);
    let mut failures = 0u64;
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            // The remote end disconnected before the accept.
            Err(e) if e.kind() == io::ErrorKind::ConnectionAborted => continue,
            Err(e) => {
                // Log only when the count is a power of two, so that a connection flood does not flood the log.
                failures += 1;
                if failures.is_power_of_two() {
                    tracing::warn!(error = %e, failures, "cannot accept connections");
                }
                pending.borrow_mut().close_oldest();
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let mut list = pending.borrow_mut();
        while list.tasks.len() >= handshakes_max.max(1) {
            list.close_oldest();
        }
        let id = list.next_id;
        list.next_id += 1;
        let (pending, on_hello) = (pending.clone(), on_hello.clone());
        let task = tokio::task::spawn_local(async move {
            let hello = await_hello(stream).await;
            pending.borrow_mut().tasks.remove(&id);
            match hello {
                Ok((stream, hello)) => on_hello(stream, hello),
                Err(e) => tracing::debug!(error = %e, "handshake failed"),
            }
        });
        list.tasks.insert(id, task.abort_handle());
    }
}

async fn await_hello(mut stream: TcpStream) -> io::Result<(TcpStream, Hello)> {
    let hello = tokio::time::timeout(HELLO_TIMEOUT, read_hello(&mut stream)).await??;
    if hello.status != HandshakeStatus::None {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "expected an initial hello, got a reply"));
    }
    Ok((stream, hello))
}

/// Reads exactly one hello. Later bytes stay in the socket.
///
/// # Errors
/// Fails on an I/O error or EOF, and with `InvalidData` if the bytes are not a valid hello.
pub async fn read_hello(stream: &mut TcpStream) -> io::Result<Hello> {
    let mut bytes = [0; HELLO_BYTES];
    stream.read_exact(&mut bytes).await?;
    Hello::decode(&bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}
