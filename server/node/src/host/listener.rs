//! A tokio accept loop that reads each connection's hello with a timeout and limits pending handshakes.
//!
//! It serves the node's only port, and must run on a `LocalSet`. It recognizes an HTTP request by its first bytes.
//! On a secured node it also runs the TLS handshake, which counts toward the same limit.

mod pacer;
#[cfg(test)]
mod tests;
mod workers;

pub use workers::Workers;

use crate::host::{LINGER_PERMITS, LINGER_TIMEOUT};
use crate::tls::Tls;
use futures_util::FutureExt;
use pacer::Pacer;
use ringkv_core::share::{Slots, network_of};
use ringkv_net::tls::{Offer, REQUIRED_ALERT};
use ringkv_net::{DialError, Stream, read_hello};
use ringkv_shard::host::Transport;
use ringkv_storage::util::lock;
use ringkv_wire::codec::WireError;
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::ClusterId;
use ringkv_wire::limits::HELLO_TIMEOUT_MS;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, yield_now};
use tokio::time::{Instant, timeout_at};

/// The pause after a failed accept, such as `EMFILE`. The listener stays readable, so an immediate retry would spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// The least time that a connection has for its hello before a newer connection may displace it.
const HELLO_GRACE: Duration = Duration::from_millis(5);
/// The same on a secured node, where the handshake takes a round trip, and a burst of handshakes waits for the CPU.
const TLS_HELLO_GRACE: Duration = Duration::from_millis(100);
/// The first byte of a TLS handshake.
const TLS_START: u8 = 0x16;
/// How long a new connection may take to send its hello.
pub const HELLO_TIMEOUT: Duration = Duration::from_millis(HELLO_TIMEOUT_MS);
/// The same once its TLS `ClientHello` has arrived. The two sides then wait for their CPUs, and a timeout would discard
/// their work and cause a retry.
pub const TLS_TIMEOUT: Duration = Duration::from_secs(10);

/// The starts of the HTTP requests that the listener recognizes. None of them can begin a hello.
const HTTP_STARTS: [&[u8; 4]; 10] =
    [b"GET ", b"HEAD", b"POST", b"PUT ", b"DELE", b"OPTI", b"PATC", b"TRAC", b"CONN", b"PRI "];

/// Connections that have not sent their hello, and HTTP connections, by their source. Each has the task that reads its
/// hello, and the time of the accept.
type PendingHandshakes = Slots<IpAddr, (AbortHandle, Instant)>;

/// Closes the oldest pending connection of the source that has the most, unless its hello arrives within `grace`.
/// Returns false if there is none.
async fn displace_oldest(pending: &RefCell<PendingHandshakes>, grace: Duration) -> bool {
    let oldest = pending.borrow().next_to_go().map(|(id, &(_, accepted))| (id, accepted));
    let Some((id, accepted)) = oldest else { return false };
    if accepted.elapsed() < grace {
        tokio::time::sleep_until(accepted + grace).await;
    }
    // Let the task read a hello that has arrived. In a burst of accepts, it has not run yet.
    yield_now().await;
    let silent = pending.borrow_mut().remove(id);
    if let Some((task, _)) = silent {
        task.abort();
        // The socket closes only when the runtime drops the task.
        yield_now().await;
    }
    true
}

/// The time for which a failed accept keeps the leaders away from this node.
const ACCEPT_FAILURE_TIME: Duration = Duration::from_secs(5);
/// The time of the last failed accept. The limit on descriptors applies to the whole process, and so does this.
static ACCEPT_FAILED: Mutex<Option<Instant>> = Mutex::new(None);

/// Returns whether the process has recently lacked a file descriptor for a new connection.
pub fn has_accept_failed() -> bool {
    lock(&ACCEPT_FAILED).is_some_and(|at| at.elapsed() < ACCEPT_FAILURE_TIME)
}

/// Accepts connections forever, and passes each to `on_hello` after reading exactly its hello.
///
/// At `handshakes_max` pending handshakes, the oldest one is closed: legitimate peers send their hello at once. An HTTP
/// connection goes to `serve_http`, and counts as pending until that returns. Slow HTTP clients are therefore closed
/// before they can keep a newer connection out. With `tls`, only HTTP connections can be without TLS.
pub async fn accept_loop(
    listener: TcpListener,
    handshakes_max: impl Fn() -> usize,
    tls: Option<Tls>,
    on_hello: impl Fn(Stream, Transport, Hello) + 'static,
    serve_http: impl AsyncFn(Stream, Transport) + 'static,
) {
    let grace = if tls.is_some() { TLS_HELLO_GRACE } else { HELLO_GRACE };
    let pacer = Rc::new(Pacer::default());
    let starter = pacer.clone();
    tokio::task::spawn_local(async move { starter.run().await });
    let pending = Rc::new(RefCell::new(PendingHandshakes::default()));
    let on_hello = Rc::new(on_hello);
    let serve_http = Rc::new(serve_http);
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            // The remote end disconnected before the accept.
            Err(e) if e.kind() == io::ErrorKind::ConnectionAborted => continue,
            Err(e) => {
                tracing::warn!("cannot accept connections: {e}; raise `ulimit -n`, or close unused clients");
                if !displace_oldest(&pending, grace).await {
                    *lock(&ACCEPT_FAILED) = Some(Instant::now());
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
                continue;
            }
        };
        if pending.borrow().count() >= handshakes_max() {
            displace_oldest(&pending, grace).await;
        }
        let mut list = pending.borrow_mut();
        let pending = pending.clone();
        let on_hello = on_hello.clone();
        let serve_http = serve_http.clone();
        let tls = tls.clone();
        let pacer = pacer.clone();
        let serve = move |id| async move {
            let opened = match tls.as_ref().and_then(|tls| tls.workers().pick()) {
                Some(worker) => worker.await_hello(stream, from.ip(), tls.clone()).await,
                None => await_hello(stream, from.ip(), tls.as_ref(), &pacer).await,
            };
            match opened {
                Ok((stream, transport, Some(hello))) => on_hello(stream, transport, hello),
                // The box keeps the task of every other connection small.
                Ok((stream, transport, None)) => Box::pin(serve_http(stream, transport)).await,
                Err(e) => tracing::debug!(error = %e, "handshake failed"),
            }
            pending.borrow_mut().remove(id);
        };
        list.insert(network_of(from.ip()), |id| (tokio::task::spawn_local(serve(id)).abort_handle(), Instant::now()));
    }
}

/// The number of connections that [`accept_only_http`] serves at once.
const PROBES_MAX: usize = 64;

/// Passes each plaintext HTTP connection to `serve`, and closes all others. Any answer to those would tell a peer that
/// the node is unsecured.
pub async fn accept_only_http(listener: TcpListener, serve: impl AsyncFn(Stream) + Copy + 'static) -> ! {
    let mut tasks = VecDeque::new();
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        tasks.push_back(tokio::task::spawn_local(async move {
            let mut start = [0; 4];
            if socket.peek(&mut start).await.is_ok_and(|count| is_http(&start[..count])) {
                serve(socket.into()).await;
            }
        }));
        tasks.drain(..tasks.len().saturating_sub(PROBES_MAX)).for_each(|oldest| oldest.abort());
    }
}

fn is_http(start: &[u8]) -> bool {
    !start.is_empty() && HTTP_STARTS.iter().any(|http| http.starts_with(start))
}

/// Reads the hello of a connection from `from`. Returns no hello, and reads nothing, if an HTTP request arrives.
///
/// A connection that ends in silence, as a TCP health check does, gets no warning.
async fn await_hello(
    socket: TcpStream,
    from: IpAddr,
    tls: Option<&Tls>,
    pacer: &Pacer,
) -> io::Result<(Stream, Transport, Option<Hello>)> {
    let mut deadline = Instant::now() + HELLO_TIMEOUT;
    let (mut stream, transport) = match tls {
        Some(tls) => Box::pin(accept_tls(socket, from, tls, pacer, &mut deadline)).await?,
        None => (socket.into(), Transport::Unsecured),
    };
    let read = async {
        // A request of another protocol may be shorter than a hello, and would only time out.
        let mut start = [0; 4];
        let count = stream.peek(&mut start).await?;
        if is_http(&start[..count]) {
            return Ok(None);
        }
        if let Some(tls) = tls.filter(|_| transport == Transport::Unsecured) {
            return Err(refuse_plaintext(&mut stream, from, tls).await);
        }
        if let Some(what) = foreign_protocol(&start[..count]) {
            tracing::warn!("closed a connection from {from}, which sent {what}");
            if start[0] == TLS_START {
                // A reply that is not TLS tells the client more than a reset does.
                let reply = rejection(HandshakeStatus::UnsupportedVersion, ClusterId::default());
                let _ = send_last(&mut stream, &reply.encode()).await;
            }
            return Err(DialError::Io("the connection uses another protocol".to_owned()));
        }
        read_hello(&mut stream).await.map(Some)
    };
    match timeout_at(deadline, read).await? {
        Ok(hello) if hello.as_ref().is_none_or(|hello| hello.status == HandshakeStatus::None) => {
            Ok((stream, transport, hello))
        }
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

/// Runs the TLS handshake if the connection begins with one, and extends `deadline` for it. Otherwise returns the
/// connection with its input unread.
async fn accept_tls(
    socket: TcpStream,
    from: IpAddr,
    tls: &Tls,
    pacer: &Pacer,
    deadline: &mut Instant,
) -> io::Result<(Stream, Transport)> {
    let mut start = [0];
    match timeout_at(*deadline, socket.peek(&mut start)).await?? {
        0 => return Err(io::ErrorKind::UnexpectedEof.into()),
        _ if start != [TLS_START] => return Ok((socket.into(), Transport::Unsecured)),
        _ => socket.set_nodelay(true)?,
    }
    let report = |e: &io::Error| {
        tls.failures().handshakes.fetch_add(1, Relaxed);
        // A client that gives up is no news, but a TLS error means that one side is misconfigured.
        if e.kind() == io::ErrorKind::InvalidData {
            tracing::warn!(
                "the TLS handshake with {from} failed: {e}; check that it uses TLS 1.3 and this cluster's CA"
            );
        }
    };
    let offer = timeout_at(*deadline, Offer::read(socket)).await?.inspect_err(report)?;
    *deadline = Instant::now() + TLS_TIMEOUT;
    timeout_at(*deadline, pacer.admit(offer.claims_node())).await?;
    // A client that has given up meanwhile must not cost a signature.
    if offer.socket().ready(Interest::READABLE).now_or_never().transpose()?.is_some_and(|it| it.is_read_closed()) {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let identity = tls.identity().borrow().clone();
    timeout_at(*deadline, identity.accept(offer)).await?.inspect_err(report)
}

/// Tells a connection in plaintext that the node requires TLS.
async fn refuse_plaintext(stream: &mut Stream, from: IpAddr, tls: &Tls) -> DialError {
    tls.failures().handshakes.fetch_add(1, Relaxed);
    tracing::warn!("closed a connection from {from}, which does not use TLS; give it a credential or a join token");
    let _ = send_last(stream, &REQUIRED_ALERT).await;
    DialError::Io("the connection does not use TLS".to_owned())
}

/// Describes the protocol of a connection by its first bytes, with a remedy. Returns `None` if they may begin a hello.
fn foreign_protocol(start: &[u8]) -> Option<&'static str> {
    Some(match start {
        _ if Hello::client(Default::default(), Default::default()).encode().starts_with(start) => return None,
        [TLS_START, 0x03, ..] => "a TLS handshake; this port has no encryption, so connect without TLS",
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
pub async fn reject(mut stream: Stream, status: HandshakeStatus, cluster: ClusterId) -> io::Result<()> {
    send_last(&mut stream, &rejection(status, cluster).encode()).await
}

async fn send_last(stream: &mut Stream, bytes: &[u8]) -> io::Result<()> {
    let exchange = async {
        stream.send(bytes).await?;
        let Ok(_permit) = LINGER_PERMITS.try_acquire() else { return Ok(()) };
        stream.shutdown().await?;
        tokio::io::copy(stream, &mut tokio::io::sink()).await.map(drop)
    };
    tokio::time::timeout(LINGER_TIMEOUT, exchange).await?
}
