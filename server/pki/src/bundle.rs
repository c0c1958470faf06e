//! A certificate, its key and the trusted CAs as PEM files. The file names are those of a Kubernetes TLS secret.

use crate::Error;
use crate::certificate::{Summary, expiry_of, is_valid, parse_all};
use ringkv_net::tls::{self, Identity, NODE_NAME, Pin};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const CA_FILE: &str = "ca.crt";
const CHAIN_FILE: &str = "tls.crt";
const KEY_FILE: &str = "tls.key";
/// Maximum size of a file. The certificates of two files must fit into the 64 KiB that rustls allows a handshake.
const FILE_BYTES_MAX: u64 = 32 << 10;

/// A server's certificate chain and private key, as PEM text.
#[derive(Clone, PartialEq, Eq)]
pub struct ServerFiles {
    pub(crate) chain: String,
    pub(crate) key: String,
}

/// A node's certificate chain and private key, and the CAs that it trusts, as PEM text.
#[derive(Clone, PartialEq, Eq)]
pub struct Bundle {
    pub(crate) authorities: String,
    pub(crate) server: ServerFiles,
}

/// A [`Bundle`] that has been parsed and checked.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The means to accept and open connections as a node.
    pub identity: Identity,
    /// The expiry of the node's certificate, or of an intermediate certificate on which it depends.
    pub node_expiry_s: u64,
    /// The earliest expiry of a trusted CA.
    pub ca_expiry_s: u64,
}

impl ServerFiles {
    /// Reads `tls.crt` and `tls.key` in `dir`.
    ///
    /// # Errors
    /// Fails if a file cannot be read or exceeds 32 KiB.
    pub fn read(dir: &Path) -> Result<ServerFiles, Error> {
        Ok(ServerFiles { chain: read(dir, CHAIN_FILE)?, key: read(dir, KEY_FILE)? })
    }

    /// Parses the chain and the key.
    ///
    /// # Errors
    /// Fails if either is malformed, or if they do not belong together.
    pub fn load(&self) -> Result<CertifiedKey, Error> {
        let chain = parse_all(&self.chain, CHAIN_FILE)?;
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes());
        let key = key.map_err(|_| Error(format!("{KEY_FILE} must hold an unencrypted private key in PEM form")))?;
        CertifiedKey::from_der(chain, key, tls::provider()).map_err(|e| {
            Error(format!("{KEY_FILE} is not a usable key for the first certificate in {CHAIN_FILE}: {e}"))
        })
    }
}

impl Bundle {
    /// Reads `ca.crt`, `tls.crt` and `tls.key` in `dir`.
    ///
    /// # Errors
    /// Fails if a file cannot be read or exceeds 32 KiB.
    pub fn read(dir: &Path) -> Result<Bundle, Error> {
        Ok(Bundle { authorities: read(dir, CA_FILE)?, server: ServerFiles::read(dir)? })
    }

    /// Writes the three files with mode 0600, and creates `dir` with mode 0700 if it is missing.
    ///
    /// # Errors
    /// Fails if the folder or a file cannot be written.
    pub fn write(&self, dir: &Path) -> Result<(), Error> {
        let failed = |e| Error(format!("cannot write the certificates to {}: {e}", dir.display()));
        ringkv_files::create_dir_all(dir).map_err(failed)?;
        let files = [(CA_FILE, &self.authorities), (CHAIN_FILE, &self.server.chain), (KEY_FILE, &self.server.key)];
        files.into_iter().try_for_each(|(name, text)| ringkv_files::replace(&dir.join(name), text).map_err(failed))
    }

    /// Returns this certificate and its key with the CAs of `other`.
    pub fn with_authorities_of(&self, other: &Bundle) -> Bundle {
        Bundle { authorities: other.authorities.clone(), server: self.server.clone() }
    }

    /// Returns whether a certificate of the chain is not valid yet, or no longer, at the time `now_s`.
    pub fn is_outside_validity(&self, now_s: u64) -> bool {
        parse_all(&self.server.chain, CHAIN_FILE).unwrap_or_default().iter().any(|der| {
            x509_parser::parse_x509_certificate(der).is_ok_and(|(_, it)| {
                !(it.validity.not_before.timestamp()..=it.validity.not_after.timestamp()).contains(&(now_s as i64))
            })
        })
    }

    /// Parses the bundle, and checks that other nodes with the same CAs would accept it at the time `now_s`.
    ///
    /// # Errors
    /// Fails if a file is malformed, or if the certificate is expired, of another CA or not that of a node.
    pub fn load(&self, now_s: u64) -> Result<Loaded, Error> {
        let mut key = self.server.load()?;
        let authorities = parse_all(&self.authorities, CA_FILE)?;
        // The other side has only pins, so the chain must bring the CAs along.
        let missing: Vec<_> = authorities.iter().filter(|ca| !key.cert.contains(ca)).cloned().collect();
        key.cert.extend(missing);
        let pins: Arc<[_]> = authorities.iter().map(|ca| tls::pin(ca)).collect();
        tls::verify_node(&key.cert, &pins, UnixTime::since_unix_epoch(Duration::from_secs(now_s))).map_err(|e| {
            Error(format!(
                "{CHAIN_FILE} is not a node's certificate ({e}); it must be valid now, lead to a CA in \
                 {CA_FILE} with any intermediate certificates, allow server authentication, and have the DNS name \
                 {NODE_NAME} without a wildcard"
            ))
        })?;
        let node_expiry_s = expiry_of(&key.cert, &pins, now_s);
        let ca_expiry_s = earliest_expiry_s(&authorities)?;
        let identity = Identity { key: Arc::new(key), pins, membership: None };
        Ok(Loaded { identity, node_expiry_s, ca_expiry_s })
    }
}

impl Loaded {
    /// Returns the subject of the certificate that ends at `node_expiry_s`.
    pub fn expiring(&self) -> String {
        let mut chain = self.identity.key.cert.iter().filter_map(|der| Summary::of(der).ok());
        chain.find(|it| it.expiry_s == self.node_expiry_s).map(|it| it.subject).unwrap_or_default()
    }

    /// Returns the CAs by which a credential may accept the node's certificate.
    pub fn anchors(&self, now_s: u64) -> Vec<Pin> {
        let Identity { key, pins, .. } = &self.identity;
        let nearest_root = crate::authority_of(&key.cert).map(|der| tls::pin(der));
        pins.iter().copied().chain(nearest_root).filter(|&pin| is_valid(&key.cert, &[pin], now_s)).collect()
    }

    /// Returns whether each credential that accepts this certificate also accepts that of `next`.
    pub fn shares_anchors_with(&self, next: &Loaded, now_s: u64) -> bool {
        self.anchors(now_s).into_iter().all(|pin| is_valid(&next.identity.key.cert, &[pin], now_s))
    }

    /// Returns whether changing to `next` would lock out every client and node that trusts only this bundle's CAs.
    pub fn is_locked_out_by(&self, next: &Loaded, now_s: u64) -> bool {
        let old = &self.identity;
        let new = &next.identity;
        !new.pins.iter().any(|pin| old.pins.contains(pin)) && !is_valid(&new.key.cert, &old.pins, now_s)
    }
}

/// Returns the earliest expiry of the CAs, of which each may have several certificates.
fn earliest_expiry_s(authorities: &[CertificateDer<'_>]) -> Result<u64, Error> {
    let mut expiries = std::collections::BTreeMap::new();
    for der in authorities {
        let expiry_s = expiries.entry(tls::pin(der)).or_insert(0);
        *expiry_s = Summary::of(der)?.expiry_s.max(*expiry_s);
    }
    Ok(expiries.into_values().min().unwrap_or(u64::MAX))
}

fn read(dir: &Path, name: &str) -> Result<String, Error> {
    let path = dir.join(name);
    let mut text = String::new();
    match File::open(&path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text)) {
        Ok(bytes) if bytes as u64 <= FILE_BYTES_MAX => Ok(text),
        Ok(_) => Err(Error(format!("{} exceeds 32 KiB; keep only this cluster's certificates in it", path.display()))),
        Err(e) => Err(Error(format!("cannot read {}: {e}", path.display()))),
    }
}
