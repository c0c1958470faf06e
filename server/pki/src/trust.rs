//! The [`Trust`]: the secrets that all nodes of a cluster share, and their rotation.

use crate::Error;
use crate::bundle::{Bundle, ServerFiles};
use crate::certificate::{parse_all, pins_of};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair};
use rcgen::{ExtendedKeyUsagePurpose, KeyUsagePurpose};
use ringkv_net::tls::{NODE_NAME, Pin};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const DAY_S: u64 = 86_400;
/// The validity of a certificate that a node issues to itself.
pub const NODE_LIFETIME_S: u64 = 30 * DAY_S;
/// The validity of a CA.
const CA_LIFETIME_S: u64 = 3650 * DAY_S;
/// How long before its creation a certificate is valid, for the sake of clocks that are behind.
const BACKDATE_S: u64 = DAY_S;
/// The last second of the year 9999, after which X.509 has no dates.
const TIME_MAX_S: u64 = 253_402_300_799;
/// The number of rotations that an old credential outlasts. A verifier follows at most 6 intermediate certificates.
const FORMER_MAX: usize = 4;

/// The gossip keys of a cluster and, unless the operator supplies the certificates, its certificate authority (CA).
///
/// The cluster map holds the encoded value. A rotation has two steps: after [`Trust::rotate`] nodes use the new secrets
/// and still accept the old ones, and after [`Trust::retire`] they accept only the new ones.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    current: Generation,
    /// The secrets that an unfinished rotation replaces.
    previous: Option<Generation>,
    /// The earlier CAs, newest first. Clients that pin one of them still accept the nodes.
    former: Vec<Former>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Generation {
    gossip_key: [u8; 32],
    authority: Option<Authority>,
}

/// A self-signed certificate and its key, as PEM text.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Authority {
    certificate: String,
    key: String,
}

/// The certificate of an earlier CA, and the cross-certificate that it has issued to its successor, as PEM text.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Former {
    certificate: String,
    cross_certificate: String,
}

impl Trust {
    /// Creates the secrets of a new cluster whose operator supplies the certificates.
    pub fn without_authority() -> Trust {
        Trust { current: Generation::new(None), previous: None, former: Vec::new() }
    }

    /// Creates the secrets of a new cluster, with a CA that is valid for 10 years.
    ///
    /// # Errors
    /// Fails if the system provides no randomness.
    pub fn with_authority(now_s: u64) -> Result<Trust, Error> {
        let (authority, ..) = Authority::generate(now_s)?;
        Ok(Trust { current: Generation::new(Some(authority)), ..Trust::without_authority() })
    }

    /// Returns the bytes for the cluster map, which contain the secrets.
    pub fn encode(&self) -> Vec<u8> {
        // Strings and arrays always serialize.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Reads the result of [`Trust::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Trust, Error> {
        // The parser's own error may quote a secret.
        let malformed = |_| Error("the keys in the cluster map are unreadable; use the cluster's release".into());
        serde_json::from_slice(bytes).map_err(malformed)
    }

    /// Returns whether the cluster has a CA of its own.
    pub fn has_authority(&self) -> bool {
        self.current.authority.is_some()
    }

    /// Returns whether [`Trust::retire`] has yet to end a rotation.
    pub fn is_rotating(&self) -> bool {
        self.previous.is_some()
    }

    /// Returns the keys with which gossip is accepted. The first one is used for sending.
    pub fn gossip_keys(&self) -> Vec<[u8; 32]> {
        self.generations().map(|generation| generation.gossip_key).collect()
    }

    /// Returns the pin of the newest CA, if the cluster has a CA of its own.
    pub fn pin(&self) -> Option<Pin> {
        pins_of(&self.current.authority.as_ref()?.certificate, "the CA").ok()?.pop()
    }

    /// Returns whether a client with `pins` accepts the certificates of the newest CA. Without a CA, this is true.
    pub fn is_accepted_by(&self, pins: &[Pin]) -> bool {
        let former = self.former.iter().flat_map(|former| pins_of(&former.certificate, "the CA")).flatten();
        !self.has_authority() || former.chain(self.pin()).any(|pin| pins.contains(&pin))
    }

    /// Begins a rotation. The old CA signs the new one, so a side that knows only the old CA accepts new certificates.
    ///
    /// # Errors
    /// Fails during a rotation, or if the old CA is unusable.
    pub fn rotate(&self, now_s: u64) -> Result<Trust, Error> {
        if self.is_rotating() {
            return Err(Error("the last rotation has not finished".into()));
        }
        let (mut former, mut authority) = (self.former.clone(), None);
        if let Some(old) = &self.current.authority {
            let (new, mut params, key) = Authority::generate(now_s)?;
            params.use_authority_key_identifier_extension = true;
            let cross_certificate = params.signed_by(&key, &old.issuer()?)?.pem();
            former.insert(0, Former { certificate: old.certificate.clone(), cross_certificate });
            former.truncate(FORMER_MAX);
            authority = Some(new);
        }
        Ok(Trust { current: Generation::new(authority), previous: Some(self.current.clone()), former })
    }

    /// Ends a rotation. A node that lacks the result of [`Trust::rotate`] can no longer reach the others.
    pub fn retire(&self) -> Trust {
        Trust { previous: None, ..self.clone() }
    }

    /// Issues a node's certificate with a new key, valid for `lifetime_s` but at most as long as a new CA.
    ///
    /// `hosts` are further DNS names and IP addresses, which HTTP clients check. An invalid one is left out.
    ///
    /// # Errors
    /// Fails if the cluster has no CA of its own, or if that is unusable.
    pub fn issue(&self, hosts: &[String], now_s: u64, lifetime_s: u64) -> Result<Bundle, Error> {
        self.issue_for_clocks(hosts, [now_s; 2], lifetime_s)
    }

    /// Like [`Trust::issue`], for a node that does not know which of two times is right. The validity begins at the
    /// earlier one, and the lifetime counts from the later one.
    ///
    /// # Errors
    /// Those of [`Trust::issue`].
    pub fn issue_for_clocks(&self, hosts: &[String], [a_s, b_s]: [u64; 2], lifetime_s: u64) -> Result<Bundle, Error> {
        let missing = || Error("this cluster uses its operator's certificates; pass --tls-dir".into());
        let issuer = self.current.authority.as_ref().ok_or_else(missing)?.issuer()?;
        let mut params =
            params("ringkv node", a_s.min(b_s), a_s.abs_diff(b_s).saturating_add(lifetime_s.min(CA_LIFETIME_S)));
        for host in std::iter::once(NODE_NAME).chain(hosts.iter().map(String::as_str)) {
            params
                .subject_alt_names
                .extend(CertificateParams::new([host.to_owned()]).unwrap_or_default().subject_alt_names);
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = generate_key()?;
        let mut chain = params.signed_by(&key, &issuer)?.pem();
        // OpenSSL takes the first certificate with the issuer's name, so the cross-certificates precede the roots.
        chain.extend(self.former.iter().map(|former| former.cross_certificate.as_str()));
        chain.extend(self.former.iter().map(|former| former.certificate.as_str()));
        let trusted = self.generations().filter_map(|generation| generation.authority.as_ref());
        let authorities = trusted.map(|authority| authority.certificate.as_str()).collect();
        Ok(Bundle { authorities, server: ServerFiles { chain, key: key.serialize_pem() } })
    }

    fn generations(&self) -> impl Iterator<Item = &Generation> {
        std::iter::once(&self.current).chain(&self.previous)
    }
}

impl Generation {
    fn new(authority: Option<Authority>) -> Generation {
        Generation { gossip_key: rand::random(), authority }
    }
}

impl Authority {
    fn generate(now_s: u64) -> Result<(Authority, CertificateParams, KeyPair), Error> {
        // Verifiers find an issuer by its name, so each CA has its own.
        let mut params = params(&format!("ringkv CA {:08x}", rand::random::<u32>()), now_s, CA_LIFETIME_S);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let key = generate_key()?;
        Ok((Authority { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() }, params, key))
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, Error> {
        Ok(Issuer::from_ca_cert_der(&parse_all(&self.certificate, "the CA")?[0], KeyPair::from_pem(&self.key)?)?)
    }
}

/// Generates an ECDSA P-256 key. Handshakes take several times as long with the default of rcgen, P-384.
fn generate_key() -> Result<KeyPair, Error> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

fn params(common_name: &str, now_s: u64, lifetime_s: u64) -> CertificateParams {
    let at = |time_s: u64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(time_s.min(TIME_MAX_S));
    let mut params = CertificateParams::default();
    (params.not_before, params.not_after) =
        (at(now_s.saturating_sub(BACKDATE_S)), at(now_s.saturating_add(lifetime_s)));
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_net::tls::{Identity, verify_node};
    use rustls::pki_types::UnixTime;

    const NOW_S: u64 = 1_800_000_000;

    fn node(trust: &Trust) -> Identity {
        trust.issue(&[], NOW_S, NODE_LIFETIME_S).and_then(|bundle| bundle.load(NOW_S)).expect("issued").identity
    }

    fn accepts_at(pins: &[Pin], node: &Identity, time_s: u64) -> bool {
        verify_node(&node.key.cert, pins, UnixTime::since_unix_epoch(Duration::from_secs(time_s))).is_ok()
    }

    #[test]
    fn nodes_one_step_apart_accept_each_other_and_the_retired_ca_is_refused() {
        let before = Trust::with_authority(NOW_S).unwrap();
        let during = Trust::decode(&before.rotate(NOW_S).unwrap().encode()).unwrap();
        let nodes = [&before, &during, &during.retire(), &Trust::with_authority(NOW_S).unwrap()].map(node);
        let accepted = nodes.each_ref().map(|judge| nodes.each_ref().map(|node| accepts_at(&judge.pins, node, NOW_S)));
        let (yes, no) = (true, false);
        assert_eq!(accepted, [[yes, yes, yes, no], [yes, yes, yes, no], [no, yes, yes, no], [no, no, no, yes]]);
        assert!(during.gossip_keys()[1] == before.gossip_keys()[0] && during.retire().gossip_keys().len() == 1);
        assert!(during.rotate(NOW_S).is_err());
    }

    #[test]
    fn pin_outlasts_four_rotations() {
        let mut trust = Trust::with_authority(NOW_S).unwrap();
        let first = [trust.pin().unwrap()];
        for rotations in 1..=FORMER_MAX + 1 {
            trust = trust.rotate(NOW_S).unwrap().retire();
            let node = node(&trust);
            assert_eq!(accepts_at(&first, &node, NOW_S), rotations <= FORMER_MAX, "after {rotations}");
            assert_eq!(crate::issuer_of(&node.key.cert).map(|der| ringkv_net::tls::pin(der)), trust.pin());
        }
    }

    #[test]
    fn certificate_is_valid_only_for_its_lifetime() {
        let node = node(&Trust::with_authority(NOW_S).unwrap());
        let times = [NOW_S - 2 * DAY_S, NOW_S - DAY_S, NOW_S + NODE_LIFETIME_S, NOW_S + NODE_LIFETIME_S + 1];
        assert_eq!(times.map(|time_s| accepts_at(&node.pins, &node, time_s)), [false, true, true, false]);
    }

    #[test]
    fn unusable_bundles_are_refused_without_showing_the_key() {
        let trust = Trust::with_authority(NOW_S).unwrap();
        let [good, other] = [(); 2].map(|()| trust.issue(&[], NOW_S, DAY_S).unwrap());
        let (key, issuer) = (KeyPair::generate().unwrap(), trust.current.authority.unwrap().issuer().unwrap());
        let client = CertificateParams::new(["shop.example".to_owned()]).unwrap().signed_by(&key, &issuer).unwrap();
        for (chain, key, cause) in [
            (client.pem(), key.serialize_pem(), NODE_NAME),
            (good.server.chain.clone(), other.server.key, "not a usable key"),
            (good.server.key[..99].to_owned(), good.server.key.clone(), "must hold certificates"),
            (good.server.chain.clone(), good.server.key[..99].to_owned(), "must hold an unencrypted"),
        ] {
            let error = Bundle { server: ServerFiles { chain, key }, ..good.clone() }.load(NOW_S).unwrap_err().0;
            assert!(error.contains(cause) && !error.contains(&good.server.key[30..60]), "{error}");
        }
    }

    #[test]
    fn new_keys_are_p256_even_under_a_p384_authority() {
        let (_, params, _) = Authority::generate(NOW_S).unwrap();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
        let authority = Authority { certificate: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem() };
        let old = Trust { current: Generation::new(Some(authority)), ..Trust::without_authority() };
        let new = old.rotate(NOW_S).unwrap();
        assert!([&old, &new].iter().all(|trust| accepts_at(&[old.pin().unwrap()], &node(trust), NOW_S)));
        for pem in [old.issue(&[], NOW_S, DAY_S).unwrap().server.key, new.current.authority.unwrap().key] {
            assert_eq!(KeyPair::from_pem(&pem).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
        }
    }
}
