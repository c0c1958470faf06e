//! TLS 1.3 for connections to nodes: the verification of a node's certificate, and the configurations of both sides.
//!
//! A node sends its certificate together with those of its certificate authorities (CAs). The other side holds only
//! [`Pin`]s, and takes the pinned certificates from that chain as its trust anchors. `docs/design/tls.md` explains the
//! design.

mod session;

pub use crate::credential::Pin;
pub use crate::dialer::REQUIRED_ALERT;
pub use session::Session;

use crate::{Credential, Stream};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, ring as backend, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, ServerConfig};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fmt, io};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake, TlsAcceptor, TlsConnector};

/// The DNS name that makes a certificate of the cluster's CA the certificate of a node. It is never resolved.
pub const NODE_NAME: &str = "node.ringkv.internal";
/// The application protocol (ALPN, RFC 7301) that a node offers when it dials. No server selects it.
const NODE_PROTOCOL: &[u8] = b"ringkv-node";

#[expect(deprecated, reason = "ring has no post-quantum key exchange, but builds with only a C compiler")]
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    use backend::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256};
    // AES-128 comes first, because it is the fastest suite on server CPUs.
    let cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    // P-384 takes several times as long, and a rustls server chooses it whenever both sides have it, in any order.
    let kx_groups = vec![backend::kx_group::X25519, backend::kx_group::SECP256R1];
    Arc::new(CryptoProvider { cipher_suites, kx_groups, ..backend::default_provider() })
});

/// Returns the cryptography of all ringkv connections. It is independent of the process's default provider.
pub fn provider() -> &'static Arc<CryptoProvider> {
    &PROVIDER
}

/// Returns the pin of a certificate in DER form.
pub fn pin(certificate: &[u8]) -> Pin {
    let mut pin = Pin::default();
    pin.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, certificate).as_ref());
    pin
}

/// Checks that the first certificate of `chain` is a valid server certificate for [`NODE_NAME`] at the time `now`, and
/// that it descends from a certificate of the chain that has one of `pins`.
///
/// # Errors
/// The reason why the certificate is not that of a node.
pub fn verify_node(chain: &[CertificateDer<'_>], pins: &[Pin], now: UnixTime) -> Result<(), Error> {
    let (leaf, issuers) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    let mut anchors = RootCertStore::empty();
    anchors.add_parsable_certificates(issuers.iter().filter(|issuer| pins.contains(&pin(issuer))).cloned());
    let leaf = ParsedCertificate::try_from(leaf)?;
    let algorithms = PROVIDER.signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&leaf, &anchors, issuers, now, algorithms)?;
    verify_server_name(&leaf, &node_name()?)
}

/// The steady clock of a node in seconds since the Unix epoch, or 0 in other programs.
static STEADY_S: AtomicU64 = AtomicU64::new(0);

/// Makes this process also accept the certificates that are valid at `unix_s`. A node passes its steady clock, because
/// it cannot know whether a jump has made its system clock wrong or right.
pub fn set_steady_time(unix_s: u64) {
    STEADY_S.store(unix_s, Relaxed);
}

/// Returns the last argument of [`set_steady_time`].
pub fn steady_time() -> Option<u64> {
    Some(STEADY_S.load(Relaxed)).filter(|unix_s| *unix_s > 0)
}

/// Like [`verify_node`], at `now` or at the steady time.
fn verify_peer(chain: &[CertificateDer<'_>], pins: &[Pin], now: UnixTime) -> Result<(), Error> {
    verify_node(chain, pins, now).or_else(|error| {
        verify_node(chain, pins, UnixTime::since_unix_epoch(Duration::from_secs(steady_time().ok_or(error)?)))
    })
}

fn node_name() -> Result<ServerName<'static>, Error> {
    ServerName::try_from(NODE_NAME).map_err(|e| Error::General(e.to_string()))
}

/// The certificate with which a node proves itself, and the CAs whose nodes it trusts. Cloning is cheap.
#[derive(Clone)]
pub struct Identity {
    /// The private key, and a chain that includes the certificates of the CAs.
    pub key: Arc<CertifiedKey>,
    /// The pins of the trusted CAs.
    pub pins: Arc<[Pin]>,
    /// The owner sets this flag when it stops trusting one of `pins`. That ends the [`Session`]s with other nodes.
    pub is_retired: Arc<AtomicBool>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").finish_non_exhaustive()
    }
}

/// An accepted connection whose TLS `ClientHello` has arrived. It has cost no public-key operation yet.
pub struct Offer(StartHandshake<TcpStream>);

impl Offer {
    /// Reads the `ClientHello` from `socket`.
    ///
    /// # Errors
    /// Fails if the connection ends, or sends anything else.
    pub async fn read(socket: TcpStream) -> io::Result<Offer> {
        LazyConfigAcceptor::new(Default::default(), socket).await.map(Offer)
    }

    /// Returns whether the other side claims to be a node. Only the handshake can prove that.
    pub fn claims_node(&self) -> bool {
        self.0.client_hello().alpn().into_iter().flatten().any(|protocol| protocol == NODE_PROTOCOL)
    }

    /// Returns the socket, for its state.
    pub fn socket(&self) -> &TcpStream {
        &self.0.io
    }
}

impl Identity {
    /// Runs the server's side of the handshake. Returns the stream, and whether the other side is a node.
    ///
    /// # Errors
    /// Fails if the handshake does. A client without a node's certificate is no error.
    pub async fn accept(&self, offer: Offer) -> io::Result<(Stream, bool)> {
        let stream = offer.0.into_stream(server_config(self.key.clone(), true)?).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let is_node = verify_peer(chain, &self.pins, UnixTime::now()).is_ok();
        Ok((Stream::tls(stream.into(), is_node.then(|| self.is_retired.clone())), is_node))
    }

    /// Runs the client's side of the handshake, and presents the certificate.
    ///
    /// # Errors
    /// Fails if the handshake does, or if the other side is not a node of a trusted CA.
    pub async fn connect(&self, socket: TcpStream) -> io::Result<Stream> {
        let stream = connect(socket, &self.pins, Some(self.key.clone())).await?;
        Ok(Stream::tls(stream, Some(self.is_retired.clone())))
    }
}

/// Runs the client's side of the handshake with a node that `credential` pins. The token is not sent.
///
/// # Errors
/// Fails if the handshake does, or if the other side is not a node of the credential's cluster.
pub async fn connect_as_client(socket: TcpStream, credential: &Credential) -> io::Result<Stream> {
    Ok(Stream::tls(connect(socket, credential.pins(), None).await?, None))
}

/// Runs the server's side of a handshake that asks for no client certificate.
///
/// # Errors
/// Fails if the handshake does.
pub async fn accept_anonymous(socket: TcpStream, key: Arc<CertifiedKey>) -> io::Result<Stream> {
    Ok(Stream::tls(TlsAcceptor::from(server_config(key, false)?).accept(socket).await?.into(), None))
}

async fn connect(
    socket: TcpStream,
    pins: &[Pin],
    key: Option<Arc<CertifiedKey>>,
) -> io::Result<tokio_rustls::TlsStream<TcpStream>> {
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone()).with_protocol_versions(&[&TLS13]);
    let verifier = Arc::new(Verifier(pins.to_vec()));
    let builder = builder.map_err(io::Error::other)?.dangerous().with_custom_certificate_verifier(verifier);
    let protocols = Vec::from_iter(key.as_ref().map(|_| NODE_PROTOCOL.to_vec()));
    let mut config = match key {
        Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        None => builder.with_no_client_auth(),
    };
    (config.resumption, config.alpn_protocols) = (Resumption::disabled(), protocols);
    let name = node_name().map_err(io::Error::other)?;
    Ok(TlsConnector::from(Arc::new(config)).connect(name, socket).await?.into())
}

fn server_config(key: Arc<CertifiedKey>, asks_for_certificate: bool) -> io::Result<Arc<ServerConfig>> {
    let builder = ServerConfig::builder_with_provider(PROVIDER.clone()).with_protocol_versions(&[&TLS13]);
    let builder = match builder.map_err(io::Error::other)? {
        builder if asks_for_certificate => builder.with_client_cert_verifier(Arc::new(AnyCertificate)),
        builder => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    // A resumed session would skip the verification, and so outlive its CA.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Implements the checks of handshake signatures, which both of rustls's verifier traits have.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 is not supported".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, &PROVIDER.signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

/// Accepts a server if [`verify_node`] does.
#[derive(Debug)]
struct Verifier(Vec<Pin>);

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain: Vec<_> = std::iter::once(leaf).chain(issuers).cloned().collect();
        verify_peer(&chain, &self.0, now).map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// Requires only that a client with a certificate holds its key. [`Identity::accept`] judges the certificate.
#[derive(Debug)]
struct AnyCertificate;

impl ClientCertVerifier for AnyCertificate {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}
