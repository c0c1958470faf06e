//! Reading X.509 certificates.

use crate::Error;
use base64::Engine;
use ringkv_net::tls::{Pin, pin};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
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

/// Returns the certificate of the CA that has issued the first certificate of `chain`, if the chain has it.
///
/// A self-signed certificate is preferred to a cross-certificate of the same CA.
pub fn issuer_of<'c>(chain: &'c [CertificateDer<'static>]) -> Option<&'c CertificateDer<'static>> {
    let (leaf, others) = chain.split_first()?;
    let name = Summary::of(leaf).ok()?.issuer;
    let named = others.iter().filter_map(|der| Some((der, Summary::of(der).ok().filter(|ca| ca.subject == name)?)));
    named.max_by_key(|(_, ca)| ca.issuer == name).map(|(der, _)| der)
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
