//! A tokio accept loop that reads each connection's hello with a timeout and limits pending handshakes.
//!
//! It serves the node's only port, and must run on a `LocalSet`.

use crate::host::{LINGER_PERMITS, LINGER_TIMEOUT};
use ringkv_net::{DialError, read_hello};
use ringkv_wire::codec::WireError;
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::ClusterId;
use ringkv_wire::limits::HELLO_TIMEOUT_MS;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, yield_now};
use tokio::time::Instant;

/// The pause after a failed accept, such as `EMFILE`. The listener stays readable, so an immediate retry would spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// The least time that a connection has for its hello before a newer connection may displace it.
const HELLO_GRACE: Duration = Duration::from_millis(5);
/// How long a new connection may take to send its hello.
pub const HELLO_TIMEOUT: Duration = Duration::from_millis(HELLO_TIMEOUT_MS);

/// Connections that have not sent their hello, oldest first.
#[derive(Default)]
struct PendingHandshakes {
    next_id: u64,
    /// The number of hellos so far that had an unsupported protocol version.
    unsupported: u64,
    /// The task that reads each hello, and the time of the accept.
    tasks: BTreeMap<u64, (AbortHandle, Instant)>,
}

/// Closes the oldest pending connection, unless its hello arrives within [`HELLO_GRACE`]. Returns false if there is
/// none.
async fn displace_oldest(pending: &RefCell<PendingHandshakes>) -> bool {
    let oldest = pending.borrow().tasks.first_key_value().map(|(&id, &(_, accepted))| (id, accepted));
    let Some((id, accepted)) = oldest else { return false };
    if accepted.elapsed() < HELLO_GRACE {
        tokio::time::sleep_until(accepted + HELLO_GRACE).await;
    }
    // Let the task read a hello that has arrived. In a burst of accepts, it has not run yet.
    yield_now().await;
    let silent = pending.borrow_mut().tasks.remove(&id);
    if let Some((task, _)) = silent {
        task.abort();
        // The socket closes only when the runtime drops the task.
        yield_now().await;
    }
    true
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
                if !displace_oldest(&pending).await {
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
                continue;
            }
        };
        if pending.borrow().tasks.len() >= handshakes_max {
            displace_oldest(&pending).await;
        }
        let mut list = pending.borrow_mut();
        let id = list.next_id;
        list.next_id += 1;
        let (pending, on_hello) = (pending.clone(), on_hello.clone());
        let task = tokio::task::spawn_local(async move {
            let hello = await_hello(stream, &pending).await;
            pending.borrow_mut().tasks.remove(&id);
            match hello {
                Ok((stream, hello)) => on_hello(stream, hello),
                Err(e) => tracing::debug!(error = %e, "handshake failed"),
            }
        });
        list.tasks.insert(id, (task.abort_handle(), Instant::now()));
    }
}

async fn await_hello(mut stream: TcpStream, pending: &RefCell<PendingHandshakes>) -> io::Result<(TcpStream, Hello)> {
    match tokio::time::timeout(HELLO_TIMEOUT, read_hello(&mut stream)).await? {
        Ok(hello) if hello.status == HandshakeStatus::None => Ok((stream, hello)),
        Ok(_) => Err(io::Error::other("expected an initial hello, got a reply")),
        Err(error @ DialError::Protocol(WireError::UnsupportedVersion { .. })) => {
            // Rate-limit this warning: a peer that reconnects in a loop would flood the log.
            let total = pending.borrow().unsupported + 1;
            pending.borrow_mut().unsupported = total;
            if total.is_power_of_two() {
                tracing::warn!(total, "rejected a connection from {}: {error}", stream.peer_addr()?);
            }
            reject(stream, HandshakeStatus::UnsupportedVersion, ClusterId::default()).await?;
            Err(io::Error::other(error))
        }
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Returns the hello with which the node itself, and not a store, rejects a handshake. `cluster` may be zero.
pub fn rejection(status: HandshakeStatus, cluster: ClusterId) -> Hello {
    Hello { role: Role::Store, status, cluster, ..Hello::client(Default::default(), Default::default()) }
}

/// Rejects a handshake with `status`, and then waits up to 1 s for the remote side to close the connection.
///
/// # Errors
/// Fails if the connection breaks or stays open.
pub async fn reject(mut stream: TcpStream, status: HandshakeStatus, cluster: ClusterId) -> io::Result<()> {
    let exchange = async {
        stream.write_all(&rejection(status, cluster).encode()).await?;
        let Ok(_permit) = LINGER_PERMITS.try_acquire() else { return Ok(()) };
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
    };
    tokio::time::timeout(LINGER_TIMEOUT, exchange).await?
}
