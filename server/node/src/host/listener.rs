//! A tokio accept loop that reads each connection's hello with a timeout and limits pending handshakes.
//!
//! It serves the node's only port, and must run on a `LocalSet`. It recognizes an HTTP request by its first bytes.

use crate::host::{LINGER_PERMITS, LINGER_TIMEOUT};
use ringkv_net::{DialError, read_hello};
use ringkv_wire::codec::WireError;
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::ClusterId;
use ringkv_wire::limits::HELLO_TIMEOUT_MS;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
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

/// The starts of the HTTP requests that the listener recognizes. None of them can begin a hello.
const HTTP_STARTS: [&[u8; 4]; 10] =
    [b"GET ", b"HEAD", b"POST", b"PUT ", b"DELE", b"OPTI", b"PATC", b"TRAC", b"CONN", b"PRI "];

/// Connections that have not sent their hello, and HTTP connections, oldest first.
#[derive(Default)]
struct PendingHandshakes {
    next_id: u64,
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
/// At `handshakes_max` pending handshakes, the oldest one is closed: legitimate peers send their hello at once. An HTTP
/// connection goes to `serve_http`, and counts as pending until that returns. Slow HTTP clients are therefore closed
/// before they can keep a newer connection out.
pub async fn accept_loop(
    listener: TcpListener,
    handshakes_max: usize,
    on_hello: impl Fn(TcpStream, Hello) + 'static,
    serve_http: impl AsyncFn(TcpStream) + 'static,
) {
    let pending = Rc::new(RefCell::new(PendingHandshakes::default()));
    let (on_hello, serve_http) = (Rc::new(on_hello), Rc::new(serve_http));
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            // The remote end disconnected before the accept.
            Err(e) if e.kind() == io::ErrorKind::ConnectionAborted => continue,
            Err(e) => {
                tracing::warn!("cannot accept connections: {e}; raise `ulimit -n`, or close unused clients");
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
        let (pending, on_hello, serve_http) = (pending.clone(), on_hello.clone(), serve_http.clone());
        let task = tokio::task::spawn_local(async move {
            match await_hello(stream, from.ip()).await {
                Ok((stream, Some(hello))) => on_hello(stream, hello),
                // The box keeps the task of every other connection small.
                Ok((stream, None)) => Box::pin(serve_http(stream)).await,
                Err(e) => tracing::debug!(error = %e, "handshake failed"),
            }
            pending.borrow_mut().tasks.remove(&id);
        });
        list.tasks.insert(id, (task.abort_handle(), Instant::now()));
    }
}

/// Reads the hello of a connection from `from`. Returns no hello, and reads nothing, if an HTTP request arrives.
///
/// A connection that ends in silence, as a TCP health check does, gets no warning.
async fn await_hello(mut stream: TcpStream, from: IpAddr) -> io::Result<(TcpStream, Option<Hello>)> {
    let read = async {
        // A request of another protocol may be shorter than a hello, and would only time out.
        let mut start = [0; 4];
        let count = stream.peek(&mut start).await?;
        if count > 0 && HTTP_STARTS.iter().any(|http| http.starts_with(&start[..count])) {
            return Ok(None);
        }
        if let Some(what) = foreign_protocol(&start[..count]) {
            tracing::warn!("closed a connection from {from}, which sent {what}");
            return Err(DialError::Io("the connection uses another protocol".to_owned()));
        }
        read_hello(&mut stream).await.map(Some)
    };
    match tokio::time::timeout(HELLO_TIMEOUT, read).await? {
        Ok(hello) if hello.as_ref().is_none_or(|hello| hello.status == HandshakeStatus::None) => Ok((stream, hello)),
        Ok(_) => Err(io::Error::other("expected an initial hello, got a reply")),
        Err(DialError::Protocol(error @ WireError::UnsupportedVersion { .. })) => {
            tracing::warn!("rejected a connection from {from}: {error}");
            reject(stream, HandshakeStatus::UnsupportedVersion, ClusterId::default()).await?;
            Err(io::Error::other(error))
        }
        Err(DialError::Protocol(error)) => {
            tracing::warn!("closed a connection from {from}, which sent an invalid hello; check its ringkv release");
            Err(io::Error::other(error))
        }
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Describes the protocol of a connection by its first bytes, with a remedy. Returns `None` if they may begin a hello.
fn foreign_protocol(start: &[u8]) -> Option<&'static str> {
    Some(match start {
        _ if Hello::client(Default::default(), Default::default()).encode().starts_with(start) => return None,
        [0x16, 0x03, ..] => "a TLS handshake; this port has no encryption, so connect without TLS",
        [b'*', b'0'..=b'9', ..] | b"PING" => "a Redis command; point Redis clients at kvproxy",
        _ => "data of another protocol; check the port that it is configured to use",
    })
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
