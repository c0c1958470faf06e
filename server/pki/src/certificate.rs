//! Reading X.509 certificates.

use crate::Error;
use base64::Engine;
use ringkv_net::tls::{Pin, is_pinned, pin, verify_node};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use std::time::Duration;
use x509_parser::certificate::X509Certificate;

/// The facts about a certificate that an operator needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The distinguished name of the subject, such as `CN=ringkv CA 1f2e3d4c`.
    pub subject: String,
    /// The distinguished name of the issuer.
    pub issuer: String,
    /// The end of the validity.
    pub expiry_s: u64,
}

impl Summary {
    /// Reads a certificate in DER form.
    ///
    /// # Errors
    /// Fails if the certificate is malformed.
    pub fn of(der: &[u8]) -> Result<Summary, Error> {
        let parsed: Result<(_, X509Certificate<'_>), _> = x509_parser::parse_x509_certificate(der);
        let (_, certificate) = parsed.map_err(|e| Error(format!("a certificate is malformed: {e}")))?;
        Ok(Summary {
            subject: certificate.subject().to_string(),
            issuer: certificate.issuer().to_string(),
            expiry_s: u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0),
        })
    }
}

/// Returns the certificate of the nearest root CA from which the first certificate of `chain` descends. If the chain
/// has no such root, that is the last intermediate CA.
pub fn authority_of<'c>(chain: &'c [CertificateDer<'static>]) -> Option<&'c CertificateDer<'static>> {
    let mut issuer = Summary::of(chain.first()?).ok()?.issuer;
    let others = &chain[1..];
    let mut found = None;
    for _ in others {
        let named =
            others.iter().filter_map(|der| Some((der, Summary::of(der).ok().filter(|it| it.subject == issuer)?)));
        // A cross-certificate has the subject of a root. A renewed root may be listed beside its earlier certificate.
        let Some((der, ca)) = named.max_by_key(|(_, ca)| (ca.issuer == issuer, ca.expiry_s)) else { break };
        found = Some(der);
        issuer = ca.issuer;
        if issuer == ca.subject {
            break;
        }
    }
    found
}

/// Returns the last second at which a verifier with `pins` accepts the node that sends `chain`, which is valid at
/// `now_s`. A certificate that the verifier does not need has no effect on it.
pub fn expiry_of(chain: &[CertificateDer<'static>], pins: &[Pin], now_s: u64) -> u64 {
    let ends =
        chain.iter().filter_map(|der| Summary::of(der).ok()).map(|it| it.expiry_s).filter(|&end_s| end_s >= now_s);
    ends.filter(|end_s| !is_valid(chain, pins, end_s + 1)).min().unwrap_or(now_s)
}

/// Returns the pins for a new credential, given the `chain` of a node and the `known` pins of a credential in use.
///
/// These are the pin of the node's CA, and those of the known CAs that the node trusts besides it, as it does while an
/// operator changes the CA. The predecessors of the node's CA are left out.
pub fn pins_for_credential(chain: &[CertificateDer<'static>], known: &[Pin], now_s: u64) -> Vec<Pin> {
    let others = chain.iter().skip(1).filter(|der| is_pinned(der, known)).map(|der| pin(der));
    authority_of(chain)
        .map(|der| pin(der))
        .into_iter()
        .chain(others.filter(|&it| !is_valid(chain, &[it], now_s)))
        .collect()
}

/// Returns whether `pins` have the CA of the node that sends `chain`, and each other CA to which the node may change. A
/// predecessor of the node's CA neither counts nor is needed.
pub fn pins_all_authorities(chain: &[CertificateDer<'static>], pins: &[Pin], now_s: u64) -> bool {
    let Some(Ok(own)) = chain.first().map(|der| Summary::of(der)) else { return false };
    let issuers = chain[1..].iter().filter(|der| Summary::of(der).is_ok_and(|it| it.subject == own.issuer));
    let unexpired = chain[1..].iter().filter(|der| Summary::of(der).is_ok_and(|it| it.expiry_s >= now_s));
    let mut unpinned = unexpired.filter(|der| !is_pinned(der, pins));
    issuers.chain(authority_of(chain)).any(|der| is_pinned(der, pins))
        && unpinned.all(|der| is_valid(chain, &[pin(der)], now_s))
}

/// Returns whether a verifier with `pins` accepts the node that sends `chain` at `time_s`.
pub fn is_valid(chain: &[CertificateDer<'static>], pins: &[Pin], time_s: u64) -> bool {
    verify_node(chain, pins, UnixTime::since_unix_epoch(Duration::from_secs(time_s))).is_ok()
}

/// Returns the pins of the certificates in the text `pem`. `source` names the text in an error.
///
/// # Errors
/// Fails if the text is malformed or has no certificate.
pub fn pins_of(pem: &str, source: &str) -> Result<Vec<Pin>, Error> {
    Ok(parse_all(pem, source)?.iter().map(|der| pin(der)).collect())
}

/// Returns the PEM text of a certificate in DER form (RFC 7468).
pub fn to_pem(der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| base64::prelude::BASE64_STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

/// Returns the certificates in `pem`, of which there is at least one.
pub(crate) fn parse_all(pem: &str, source: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    // The parser's own error may quote the text, and a file that was mixed up may hold a key.
    let parsed: Option<Vec<_>> = CertificateDer::pem_slice_iter(pem.as_bytes()).map(Result::ok).collect();
    parsed.filter(|all| !all.is_empty()).ok_or_else(|| Error(format!("{source} must hold certificates in PEM form")))
}
