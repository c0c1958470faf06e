//! The [`Dialer`], which resolves an address and races its results, as in Happy Eyeballs (RFC 8305 §5).

mod search;

use crate::resolver::Resolver;
#[cfg(feature = "tls")]
use crate::tls::Identity;
use crate::{Credential, Stream, tls, unique_id};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ringkv_wire::access::Token;
use ringkv_wire::address::Address;
use ringkv_wire::codec::WireError;
use ringkv_wire::hello::{HELLO_BYTES, HandshakeStatus, Hello};
#[cfg(feature = "tls")]
use rustls::CertificateError;
use search::{Destination, Routes};
use std::collections::BTreeMap;
use std::mem::discriminant;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;
#[cfg(feature = "tls")]
use tokio::sync::watch;

/// The TLS alert `protocol_version`, with which a secured node answers a hello in plaintext (RFC 8446 §6).
pub const REQUIRED_ALERT: [u8; 7] = [0x15, 0x03, 0x03, 0x00, 0x02, 0x02, 0x46];
/// How long an attempt runs before the dialer also tries the name's next result (RFC 8305 §5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of addresses whose last error is kept.
const ERRORS_MAX: usize = 4096;

/// A connection and the reply to its hello.
type Dialed = Result<(Stream, Hello), DialError>;

/// The reason why a connection could not be opened. A later attempt may succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DialError {
    /// The host name has no address. Holds the resolver's message.
    #[error("cannot resolve the name: {0}; check its spelling and its DNS record")]
    Lookup(String),
    /// The remote side sent an invalid hello, or uses another protocol version.
    #[error(transparent)]
    Protocol(#[from] WireError),
    /// The two sides disagree about TLS, or the certificate is not accepted. Holds the cause and a remedy.
    #[error("{0}")]
    Tls(String),
    /// The remote side has a node's certificate, but offers no proof of membership.
    #[error("the other side has no node key; check the address, or upgrade that node from release 0.1")]
    NoNodeKey,
    /// The connection was refused, was closed or timed out. Holds the operating system's message.
    #[error("{0}; is kvnode running?")]
    Io(String),
}

impl From<io::Error> for DialError {
    #[cfg(not(feature = "tls"))]
    fn from(error: io::Error) -> DialError {
        DialError::Io(error.to_string())
    }

    #[cfg(feature = "tls")]
    fn from(error: io::Error) -> DialError {
        let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) else {
            return DialError::Io(error.to_string());
        };
        DialError::Tls(match cause {
            rustls::Error::InvalidMessage(_) => {
                "the other side does not speak TLS; check the address, and use no credential for an unsecured cluster"
                    .to_owned()
            }
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
                "the node's certificate is not from a trusted CA; use a credential, join token or ca.crt of the node's \
                 cluster (a new cluster has its own, and a node that has not joined yet accepts none), or \
                 run `kvctl tls repin` on a credential that is older than the last rotations"
                    .to_owned()
            }
            rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure) => {
                "the node at that address is not a member of this cluster; if this lasts, check the address".to_owned()
            }
            cause => format!("the TLS handshake failed: {cause}; check the certificates and both clocks"),
        })
    }
}

/// The means by which a dialer proves itself and recognizes a node.
#[derive(Clone)]
enum Security {
    None,
    Credential(Credential),
    #[cfg(feature = "tls")]
    Node(watch::Receiver<Identity>),
}

/// Opens connections to nodes. Clones share one resolver, which runs at most 16 lookups at a time.
///
/// ```no_run
/// # async fn example(hello: ringkv_wire::hello::Hello) -> Result<(), Box<dyn std::error::Error>> {
/// let dialer = ringkv_net::Dialer::new(std::time::Duration::from_secs(2));
/// let (stream, reply) = dialer.dial(&"db1:7400".parse()?, hello).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Dialer {
    resolver: Resolver,
    connect_timeout: Duration,
    timeout: Duration,
    security: Security,
    /// The error of each address whose last dial failed.
    errors: Arc<Mutex<BTreeMap<Address, DialError>>>,
    routes: Arc<Mutex<Routes>>,
    /// The node of [`Dialer::toward`].
    destination: Option<Arc<Destination>>,
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

impl Dialer {
    /// Creates a dialer. `timeout` limits the connect and the handshake of each IP address, but not the lookup.
    pub fn new(timeout: Duration) -> Dialer {
        let resolver = Resolver::system();
        let (errors, routes, destination) = Default::default();
        Dialer { resolver, connect_timeout: timeout, timeout, security: Security::None, errors, routes, destination }
    }

    /// Gives an attempt `timeout` in all once its TCP connect has succeeded, because the other side is then only slow.
    pub fn with_handshake_timeout(self, timeout: Duration) -> Dialer {
        Dialer { timeout, ..self }
    }

    /// Makes the dialer use TLS and send the token of `credential`. With `None`, it connects in plaintext.
    pub fn with_credential(self, credential: Option<Credential>) -> Dialer {
        Dialer { security: credential.map_or(Security::None, Security::Credential), ..self }
    }

    /// Makes the dialer connect as a node, by mutual TLS with the value that `identity` has at each dial.
    #[cfg(feature = "tls")]
    pub fn with_identity(self, identity: watch::Receiver<Identity>) -> Dialer {
        Dialer { security: Security::Node(identity), ..self }
    }

    /// Resolves `to`, connects with `TCP_NODELAY`, and sends `hello`. Returns the connection and the reply.
    ///
    /// If the name has several IP addresses, the first one that accepts the hello wins. The reply is a rejection only
    /// if none accepts it. The call is cancel-safe, and needs a tokio runtime with I/O and timers.
    ///
    /// # Errors
    /// Fails if the name does not resolve, or if none of its IP addresses replies with a valid hello.
    pub async fn dial(&self, to: &Address, hello: Hello) -> Result<(Stream, Hello), DialError> {
        let result = match &self.destination {
            Some(node) => self.search(node, to, hello).await,
            None => self.connect(to, hello).await,
        };
        self.record(to, result.as_ref().err());
        result
    }

    async fn connect(&self, to: &Address, hello: Hello) -> Dialed {
        let candidates = self.resolver.resolve(to).await.map_err(DialError::Lookup)?;
        let (stream, reply) = self.race(candidates, hello).await?;
        self.routes().record(to, &reply);
        Ok((stream, reply))
    }

    async fn race(&self, mut candidates: Vec<SocketAddr>, hello: Hello) -> Result<(Stream, Hello), DialError> {
        // A caller may give up before the last candidate starts. In random order, its retries still reach them all.
        candidates.sort_by_cached_key(|_| unique_id());
        let mut attempts = FuturesUnordered::new();
        let mut outcome = Err(DialError::Lookup("the name has no IP address".into()));
        loop {
            attempts.extend(candidates.pop().map(|to| tokio::time::timeout(self.timeout, self.handshake(to, hello))));
            let Ok(finished) = tokio::time::timeout(ATTEMPT_DELAY, attempts.next()).await else { continue };
            let Some(finished) = finished else { return outcome };
            match finished.unwrap_or_else(|_| Err(timed_out())) {
                Ok((stream, reply)) if reply.status == HandshakeStatus::Accepted => return Ok((stream, reply)),
                // A reply from another candidate tells the caller more than an I/O error does.
                Err(DialError::Io(_)) if !matches!(outcome, Err(DialError::Lookup(_) | DialError::Io(_))) => {}
                other => outcome = other,
            }
        }
    }

    async fn handshake(&self, to: SocketAddr, mut hello: Hello) -> Result<(Stream, Hello), DialError> {
        let socket =
            tokio::time::timeout(self.connect_timeout, TcpStream::connect(to)).await.map_err(|_| timed_out())??;
        socket.set_nodelay(true)?;
        let mut stream = match &self.security {
            Security::None => socket.into(),
            Security::Credential(credential) => {
                let credential = credential.reloaded();
                hello.token = Some(Token::from_bytes(credential.token()));
                tls::connect_as_client(socket, &credential).await?
            }
            #[cfg(feature = "tls")]
            Security::Node(identity) => {
                let identity = identity.borrow().clone();
                identity.connect(socket).await.map_err(|error| match error.kind() {
                    io::ErrorKind::Unsupported => DialError::NoNodeKey,
                    _ => DialError::from(error),
                })?
            }
        };
        stream.send(&hello.encode()).await?;
        let reply = read_hello(&mut stream).await?;
        Ok((stream, reply))
    }

    /// Stores the outcome of a dial. Callers retry in a loop, so only a new kind of error is logged.
    fn record(&self, to: &Address, error: Option<&DialError>) {
        let mut errors = self.errors();
        let Some(error) = error else {
            errors.remove(to);
            return;
        };
        if errors.len() >= ERRORS_MAX {
            errors.pop_first();
        }
        let previous = errors.insert(to.clone(), error.clone());
        drop(errors);
        match error {
            _ if previous.is_some_and(|previous| discriminant(&previous) == discriminant(error)) => {}
            // Nodes restart in normal operation.
            DialError::Io(_) => tracing::info!("cannot connect to {to}: {error}"),
            _ => tracing::warn!("cannot connect to {to}: {error}"),
        }
    }

    fn errors(&self) -> MutexGuard<'_, BTreeMap<Address, DialError>> {
        // Poisoning is harmless: a panic under this lock cannot leave a partial update.
        self.errors.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn timed_out() -> DialError {
    DialError::Io("the connection timed out".into())
}

/// Reads exactly one hello. Later bytes stay in the stream.
///
/// # Errors
/// [`DialError::Io`] on an I/O error or EOF, and [`DialError::Protocol`] if the bytes are not a valid hello.
pub async fn read_hello(stream: &mut (impl AsyncRead + Unpin)) -> Result<Hello, DialError> {
    let mut bytes = [0; HELLO_BYTES];
    let mut filled = 0;
    loop {
        let ended = |reason| DialError::Io(format!("the connection ended during the handshake ({reason})"));
        match stream.read(&mut bytes[filled..]).await {
            Ok(0) => return Err(ended("closed by the other side".to_owned())),
            Ok(read) => filled += read,
            Err(e) => return Err(ended(e.to_string())),
        }
        match Hello::decode(&bytes) {
            _ if bytes.starts_with(&REQUIRED_ALERT[..2]) => {
                return Err(DialError::Tls(
                    "the node accepts only TLS; end the URL with `?credential_file=FILE`, or give kvctl \
                     --credential-file. Another node needs --tls instead, and `kvctl cluster init` needs --data-dir \
                     or --tls-dir"
                        .to_owned(),
                ));
            }
            decoded if filled == HELLO_BYTES => return Ok(decoded?),
            // A server of another protocol may send a short error message, and then nothing more.
            Err(error @ WireError::BadMagic { .. }) if filled >= size_of::<u32>() => return Err(error.into()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::limits::VERSION;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    fn hello() -> Hello {
        Hello::client(Default::default(), Default::default())
    }

    fn name() -> Address {
        "db1:7400".parse().unwrap()
    }

    /// Starts a server that answers every hello with `reply`.
    async fn server(reply: Hello) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = read_hello(&mut stream).await;
                let _ = stream.write_all(&reply.encode()).await;
            }
        });
        address
    }

    /// Returns a dialer without a timeout, for which every name has the addresses in `results`.
    fn dialer(results: &Arc<Mutex<Vec<SocketAddr>>>) -> Dialer {
        let results = results.clone();
        Dialer { resolver: Resolver::new(move |_| Ok(results.lock().unwrap().clone())), ..Dialer::new(Duration::MAX) }
    }

    #[tokio::test]
    async fn accepting_result_wins_over_refusing_silent_and_rejecting_ones() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let refusing = SocketAddr::from(([127, 0, 0, 2], silent.local_addr().unwrap().port()));
        let rejecting = server(Hello { status: HandshakeStatus::WrongStore, ..hello() }).await;
        let accepting = server(Hello { status: HandshakeStatus::Accepted, ..hello() }).await;
        let results = Arc::new(Mutex::new(vec![silent.local_addr().unwrap(), refusing, rejecting, accepting]));
        let dialer = dialer(&results);
        for _ in 0..8 {
            assert_eq!(dialer.dial(&name(), hello()).await.unwrap().0.socket().peer_addr().unwrap(), accepting);
        }
        *results.lock().unwrap() = vec![refusing, rejecting];
        for _ in 0..8 {
            assert_eq!(dialer.dial(&name(), hello()).await.unwrap().1.status, HandshakeStatus::WrongStore);
        }
    }

    #[tokio::test]
    async fn error_follows_the_name() {
        let results = Arc::default();
        let dialer = dialer(&results);
        assert!(matches!(dialer.dial(&name(), hello()).await, Err(DialError::Lookup(_))));
        let newer = server(Hello { versions: (VERSION + 1, VERSION + 1), ..hello() }).await;
        *results.lock().unwrap() = vec![newer];
        let message = dialer.dial(&name(), hello()).await.unwrap_err().to_string();
        assert!(message.contains(&format!("protocol version {}", VERSION + 1)), "{message}");
        let accepting = server(Hello { status: HandshakeStatus::Accepted, ..hello() }).await;
        *results.lock().unwrap() = vec![accepting];
        assert!(dialer.dial(&name(), hello()).await.is_ok());
        assert!(dialer.errors().is_empty());
    }
}
