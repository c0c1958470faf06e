//! TLS 1.3 for connections to nodes: the verification of a node's certificate, and the configurations of both sides.
//!
//! A node sends its certificate together with those of its certificate authorities (CAs). The other side holds only
//! [`Pin`]s, and takes the pinned certificates from that chain as its trust anchors. `docs/design/security.md` explains
//! the design.

mod membership;
mod session;

pub use crate::credential::Pin;
pub use crate::dialer::REQUIRED_ALERT;
pub use membership::{Binding, Membership, Verdict};
pub use session::Session;

use crate::{Credential, Stream};
use ringkv_wire::access::{TokenHash, Transport};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, ring as backend, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, ServerConfig};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fmt, io};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake, TlsAcceptor, TlsConnector, TlsStream};

/// The DNS name that makes a certificate of the cluster's CA the certificate of a node. It is never resolved.
pub const NODE_NAME: &str = "node.ringkv.internal";
/// The application protocol (ALPN, RFC 7301) by which two nodes agree to exchange the proofs of [`Membership`].
const NODE_PROTOCOL: &[u8] = b"ringkv-member";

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

fn sha_256(bytes: &[u8]) -> Pin {
    let mut hash = Pin::default();
    hash.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    hash
}

/// Returns the pin of a CA's certificate in DER form: the hash of its key, which stays the same in a renewal.
pub fn pin(certificate: &[u8]) -> Pin {
    let der = CertificateDer::from(certificate);
    webpki::anchor_from_trusted_cert(&der)
        .map_or_else(|_| sha_256(certificate), |it| sha_256(&it.subject_public_key_info))
}

/// Returns whether one of `pins` stands for `certificate`, in the current form or in that of release 0.1.
pub fn is_pinned(certificate: &[u8], pins: &[Pin]) -> bool {
    pins.contains(&pin(certificate)) || pins.contains(&sha_256(certificate))
}

/// Checks that the first certificate of `chain` is a valid server certificate for [`NODE_NAME`] at the time `now`, and
/// that it descends from a certificate of the chain that has one of `pins`. Returns the [`pin`] of that CA.
///
/// # Errors
/// The reason why the certificate is not that of a node.
pub fn verify_node(chain: &[CertificateDer<'_>], pins: &[Pin], now: UnixTime) -> Result<Pin, Error> {
    let (leaf, issuers) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    let parsed = ParsedCertificate::try_from(leaf)?;
    let algorithms = PROVIDER.signature_verification_algorithms.all;
    let mut error = Error::InvalidCertificate(CertificateError::UnknownIssuer);
    // A hostile chain could repeat a pinned certificate, and so multiply the work.
    for authority in issuers.iter().filter(|issuer| is_pinned(issuer, pins)).take(2 * pins.len()) {
        let mut anchors = RootCertStore::empty();
        anchors.add_parsable_certificates([authority.clone()]);
        match verify_server_cert_signed_by_trust_anchor(&parsed, &anchors, issuers, now, algorithms) {
            // A wildcard does not count, because its holder was not meant to be a node.
            Ok(()) if has_node_name(leaf) => return Ok(pin(authority)),
            Ok(()) => return Err(CertificateError::NotValidForName.into()),
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {}
            Err(other) => error = other,
        }
    }
    Err(error)
}

fn has_node_name(leaf: &CertificateDer<'_>) -> bool {
    webpki::EndEntityCert::try_from(leaf)
        .is_ok_and(|it| it.valid_dns_names().any(|name| name.eq_ignore_ascii_case(NODE_NAME)))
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
fn verify_peer(chain: &[CertificateDer<'_>], pins: &[Pin], now: UnixTime) -> Result<Pin, Error> {
    verify_node(chain, pins, now).or_else(|error| {
        verify_node(chain, pins, UnixTime::since_unix_epoch(Duration::from_secs(steady_time().ok_or(error)?)))
    })
}

/// The certificate with which a node proves itself, and the CAs whose nodes it trusts. Cloning is cheap.
#[derive(Clone)]
pub struct Identity {
    /// The private key, and a chain that includes the certificates of the CAs.
    pub key: Arc<CertifiedKey>,
    /// The pins of the trusted CAs.
    pub pins: Arc<[Pin]>,
    /// The node's key and the members that it knows. Without them, the holder has only its certificate.
    pub membership: Option<Arc<dyn Membership>>,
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
    /// Runs the server's side of the handshake. Returns the stream, and what the other side has proved.
    ///
    /// # Errors
    /// Fails if the handshake does. A client without a node's certificate or key is no error.
    pub async fn accept(&self, offer: Offer) -> io::Result<(Stream, Transport)> {
        let membership = self.membership.as_deref().filter(|_| offer.claims_node());
        let mut config = server_config(self.key.clone(), true)?;
        config.alpn_protocols.extend(membership.map(|_| NODE_PROTOCOL.to_vec()));
        let mut stream = offer.0.into_stream(config.into()).await?.into();
        let authority = self.authority_of(&stream).ok();
        let verdict = match membership {
            Some(membership) => membership::answer(&mut stream, membership, authority.is_some()).await?,
            None => Verdict::Stranger,
        };
        let (transport, is_revoked) = match verdict {
            Verdict::Member(node, is_revoked) => (Transport::Node(node), Some(is_revoked)),
            Verdict::Removed => (Transport::Removed, None),
            Verdict::Stranger | Verdict::Undecided => {
                (authority.map_or(Transport::Anonymous, |pin| Transport::Certified(TokenHash(pin))), None)
            }
        };
        Ok((Stream::tls(stream, is_revoked), transport))
    }

    /// Runs the client's side of the handshake, and presents the certificate and the node's key.
    ///
    /// # Errors
    /// Fails if the handshake does, or if the other side is no member. A holder that knows no members yet accepts a
    /// node's certificate instead. The kind is [`io::ErrorKind::Unsupported`] if the other side offers no proof.
    pub async fn connect(&self, socket: TcpStream) -> io::Result<Stream> {
        let protocols = Vec::from_iter(self.membership.as_ref().map(|_| NODE_PROTOCOL.to_vec()));
        // A member that has missed a rotation has a certificate of an earlier CA, so only its key can decide.
        let mut stream = connect(socket, Verifier(None), Some(self.key.clone()), protocols).await?;
        let certified = self.authority_of(&stream).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e));
        let verdict = match self.membership.as_deref() {
            Some(_) if stream.get_ref().1.alpn_protocol().is_none() => {
                return certified.and(Err(io::ErrorKind::Unsupported.into()));
            }
            Some(membership) => membership::ask(&mut stream, membership, certified.is_ok()).await?,
            None => Verdict::Undecided,
        };
        let refusal = Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure);
        match verdict {
            Verdict::Member(_, is_revoked) => Ok(Stream::tls(stream, Some(is_revoked))),
            Verdict::Undecided => certified.map(|_| Stream::tls(stream, None)),
            Verdict::Stranger | Verdict::Removed => certified.and(Err(io::Error::other(refusal))),
        }
    }

    /// Returns the CA by which the other side of `stream` has a node's certificate.
    fn authority_of(&self, stream: &TlsStream<TcpStream>) -> Result<Pin, Error> {
        verify_peer(stream.get_ref().1.peer_certificates().unwrap_or_default(), &self.pins, UnixTime::now())
    }
}

/// Runs the client's side of the handshake with a node that `credential` pins. The token is not sent.
///
/// # Errors
/// Fails if the handshake does, or if the other side is not a node of the credential's cluster.
pub async fn connect_as_client(socket: TcpStream, credential: &Credential) -> io::Result<Stream> {
    Ok(Stream::tls(connect(socket, Verifier(Some(credential.pins().to_vec())), None, Vec::new()).await?, None))
}

/// Runs the server's side of a handshake that asks for no client certificate.
///
/// # Errors
/// Fails if the handshake does.
pub async fn accept_anonymous(socket: TcpStream, key: Arc<CertifiedKey>) -> io::Result<Stream> {
    Ok(Stream::tls(TlsAcceptor::from(Arc::new(server_config(key, false)?)).accept(socket).await?.into(), None))
}

async fn connect(
    socket: TcpStream,
    verifier: Verifier,
    key: Option<Arc<CertifiedKey>>,
    protocols: Vec<Vec<u8>>,
) -> io::Result<TlsStream<TcpStream>> {
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone()).with_protocol_versions(&[&TLS13]);
    let builder = builder.map_err(io::Error::other)?.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match key {
        Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    config.alpn_protocols = protocols;
    let name = ServerName::try_from(NODE_NAME).map_err(io::Error::other)?;
    Ok(TlsConnector::from(Arc::new(config)).connect(name, socket).await?.into())
}

fn server_config(key: Arc<CertifiedKey>, asks_for_certificate: bool) -> io::Result<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(PROVIDER.clone()).with_protocol_versions(&[&TLS13]);
    let builder = match builder.map_err(io::Error::other)? {
        builder if asks_for_certificate => builder.with_client_cert_verifier(Arc::new(AnyCertificate)),
        builder => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    // A resumed session would skip the verification, and so outlive its CA.
    config.send_tls13_tickets = 0;
    Ok(config)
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

/// Accepts a server if [`verify_node`] does. Without pins, the caller judges the certificate after the handshake.
#[derive(Debug)]
struct Verifier(Option<Vec<Pin>>);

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
        self.0.as_ref().map(|pins| verify_peer(&chain, pins, now)).transpose().map(|_| ServerCertVerified::assertion())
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
