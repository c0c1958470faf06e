//! The [`Trust`]: the secrets that all nodes of a cluster share, and their rotation.

use crate::Error;
use crate::bundle::{Bundle, ServerFiles};
use crate::certificate::{is_valid, parse_all, pins_of, to_pem};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair};
use rcgen::{ExtendedKeyUsagePurpose, KeyUsagePurpose};
use ringkv_net::tls::{NODE_NAME, Pin, pin};
use ringkv_wire::access::{self, Security, TokenHash};
use ringkv_wire::msg::admin::Command;
use rustls::pki_types::CertificateDer;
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
/// The most CAs of the operator that are remembered, and the most bytes of each kind of remembered certificates.
const KNOWN_MAX: usize = 128;
const REMEMBERED_BYTES_MAX: usize = 8 << 10;

/// The gossip key of a cluster and, unless the operator supplies the certificates, its certificate authority (CA).
///
/// The cluster map holds the encoded value. Nodes recognize each other by their own keys, so a rotation takes one
/// step, and a node that has missed it still catches up.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    current: Generation,
    /// The secrets that an unfinished rotation of release 0.1 replaces. A node that has missed it has no key yet, and
    /// only a certificate of this CA, which therefore counts until the next rotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    previous: Option<Generation>,
    /// The earlier CAs, newest first. Clients that pin one of them still accept the nodes.
    former: Vec<Former>,
    /// The operator's CAs that a node has had. Each gets a token only once, so that a revoked one stays revoked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    known: Vec<TokenHash>,
    /// The first revision of the trust state after a CA of `known` was added, or has returned to a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    known_revision: Option<u64>,
    /// The certificates of the operator's first CAs, as PEM text. Credentials of release 0.1 pin them as a whole, so
    /// the nodes go on sending them after a renewal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    first: Vec<String>,
    /// What the last evicted node has known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exposure: Option<Exposure>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Exposure {
    /// The first revision of the trust state after the eviction.
    revision: u64,
    /// The operator's certificates of a member at the time `at_s` of the eviction, as PEM text: the chain in use, and
    /// then one that was waiting in its files. They stand for those of the evicted node, which the cluster does not
    /// have.
    chain: String,
    at_s: u64,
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
    /// The first revision of the trust state that has the successor. Release 0.1 does not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replaced_revision: Option<u64>,
}

impl Trust {
    /// Creates the secrets of a new cluster whose operator supplies the certificates.
    pub fn without_authority() -> Trust {
        Trust {
            current: Generation::new(None),
            previous: None,
            former: Vec::new(),
            known: Vec::new(),
            known_revision: None,
            first: Vec::new(),
            exposure: None,
        }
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

    /// Returns the key with which gossip is encrypted.
    pub fn gossip_key(&self) -> [u8; 32] {
        self.current.gossip_key
    }

    /// Returns the pin of the newest CA, if the cluster has a CA of its own.
    pub fn pin(&self) -> Option<Pin> {
        pins_of(&self.current.authority.as_ref()?.certificate, "the CA").ok()?.pop()
    }

    /// Replaces the gossip key and the CA. The old CA signs the new one, so a client that knows only the old CA accepts
    /// new certificates. `revision` is that of the trust state that will hold the result.
    ///
    /// # Errors
    /// Fails if the old CA is unusable.
    pub fn rotate(&self, revision: u64, now_s: u64) -> Result<Trust, Error> {
        let mut former = self.former.clone();
        let mut authority = None;
        if let Some(old) = &self.current.authority {
            let (new, mut params, key) = Authority::generate(now_s)?;
            params.use_authority_key_identifier_extension = true;
            let certificate = old.certificate.clone();
            let cross_certificate = params.signed_by(&key, &old.issuer()?)?.pem();
            former.insert(0, Former { certificate, cross_certificate, replaced_revision: Some(revision) });
            former.truncate(FORMER_MAX);
            authority = Some(new);
        }
        Ok(Trust { current: Generation::new(authority), previous: None, former, ..self.clone() })
    }

    /// Makes this the trust of a new cluster, whose founder has `bundle`.
    pub fn found(&self, security: &mut Security, bundle: Option<&Bundle>) {
        let mut trust = self.clone();
        bundle.into_iter().flat_map(|bundle| trust.learn(bundle)).for_each(|authority| security.admit(authority));
        if trust.known.len() > 1 {
            // The first administrator may have prepared a credential that pins only one of the CAs.
            trust.known_revision = Some(1);
            security.trust.revision = 1;
        }
        security.trust.bytes = trust.encode();
    }

    /// Returns the command that a member with `bundle` must send, if `security` waits for a rotation or is incomplete.
    ///
    /// `files` are the operator's files of that member, which it may not use yet. `has_returned_ca` tells that `bundle`
    /// has a CA again that the member has lacked, so that the earlier records of the tokens must stop counting.
    ///
    /// # Errors
    /// Fails if the trust state is malformed, or its CA is unusable.
    pub fn next_command(
        security: &Security,
        bundle: &Bundle,
        files: Option<&ServerFiles>,
        has_returned_ca: bool,
        now_s: u64,
    ) -> Result<Option<Command>, Error> {
        let mut trust = Trust::decode(&security.trust.bytes)?;
        let revision = security.trust.revision;
        let known = trust.known.len();
        let authorities = trust.learn(bundle);
        let needs_repinning = has_returned_ca || trust.known.len() > known;
        if needs_repinning {
            trust.known_revision = Some(revision.wrapping_add(1));
        }
        if let Some(rotation) = security.rotation {
            let revision = revision.wrapping_add(1);
            trust = trust.rotate(revision, now_s)?;
            let mut chain = String::new();
            for text in std::iter::once(&bundle.server).chain(files).map(|it| it.chain.as_str()) {
                let is_new = !chain.contains(text) && parse_all(text, "the chain").is_ok();
                if is_new && !trust.has_authority() && chain.len() + text.len() < REMEMBERED_BYTES_MAX {
                    chain = chain + text + "\n";
                }
            }
            if rotation.eviction_epoch > 0 {
                trust.exposure = Some(Exposure { revision, chain, at_s: now_s });
            }
        }
        let outdated_before =
            trust.former.get(FORMER_MAX - 1).map_or(0, |oldest| oldest.replaced_revision.unwrap_or(1));
        let is_due =
            security.rotation.is_some() || needs_repinning || outdated_before != security.trust.outdated_before;
        let trust = access::Trust { revision, outdated_before, bytes: trust.encode() };
        Ok(is_due.then_some(Command::ReplaceTrust { trust, authorities }))
    }

    /// Remembers the operator's CAs in `bundle`, and returns the new ones whose certificates may admit nodes.
    fn learn(&mut self, bundle: &Bundle) -> Vec<TokenHash> {
        let mut new = Vec::new();
        let is_first = self.known.is_empty();
        let has_own = self.has_authority();
        for der in parse_all(&bundle.authorities, "the CA").into_iter().flatten().filter(|_| !has_own) {
            let hash = TokenHash(pin(&der));
            let pem = to_pem(&der);
            if is_first && self.first.concat().len() + pem.len() <= REMEMBERED_BYTES_MAX {
                self.first.push(pem);
            }
            if !self.known.contains(&hash) && self.known.len() < KNOWN_MAX {
                self.known.push(hash);
                new.extend((!self.is_exposed_authority(&der)).then_some(hash));
            }
        }
        new
    }

    /// Iterates over the operator's CAs that any node has reported.
    pub fn known_authorities(&self) -> impl Iterator<Item = Pin> {
        self.known.iter().map(|hash| hash.0)
    }

    /// Returns the revision from which a token's record shows that its credential pins the operator's CA `authority`.
    /// Returns `None` if no node has reported that CA.
    pub fn pinned_from(&self, authority: Pin) -> Option<u64> {
        self.known.contains(&TokenHash(authority)).then_some(self.known_revision.unwrap_or(0))
    }

    /// Returns whether a certificate of the last evicted node is valid under the operator's CA `authority`.
    fn is_exposed_authority(&self, authority: &CertificateDer<'static>) -> bool {
        self.exposure.as_ref().is_some_and(|Exposure { chain, at_s, .. }| {
            let chain = parse_all(chain, "the chain").map(|chain| [chain, vec![authority.clone()]].concat());
            chain.is_ok_and(|chain| (0..chain.len()).any(|leaf| is_valid(&chain[leaf..], &[pin(authority)], *at_s)))
        })
    }

    /// Returns whether the operator's `bundle` trusts a CA from which the last evicted node has a certificate.
    pub fn is_exposed(&self, bundle: &Bundle) -> bool {
        parse_all(&bundle.authorities, "the CA").iter().flatten().any(|der| self.is_exposed_authority(der))
    }

    /// Returns the revision of the trust state before which credentials have pinned a CA whose key an evicted node has.
    pub fn exposed_before(&self) -> u64 {
        self.exposure.as_ref().filter(|_| self.has_authority()).map_or(0, |exposure| exposure.revision)
    }

    /// Adds to the operator's `bundle` the first certificates of its CAs, where these have been renewed since.
    pub fn complete(&self, mut bundle: Bundle) -> Bundle {
        let current = parse_all(&bundle.authorities, "the CA").unwrap_or_default();
        for der in self.first.iter().flat_map(|pem| parse_all(pem, "the CA")).flatten() {
            if !current.contains(&der) && current.iter().any(|it| pin(it) == pin(&der)) {
                bundle.server.chain += &format!("\n{}", to_pem(&der));
            }
        }
        bundle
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
        let authority = self.current.authority.as_ref().ok_or_else(missing)?;
        let issuer = authority.issuer()?;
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
        let previous = self.previous.as_ref().and_then(|generation| generation.authority.as_ref());
        let authorities = std::iter::once(authority).chain(previous).map(|it| it.certificate.as_str()).collect();
        Ok(Bundle { authorities, server: ServerFiles { chain, key: key.serialize_pem() } })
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
    params.not_before = at(now_s.saturating_sub(BACKDATE_S));
    params.not_after = at(now_s.saturating_add(lifetime_s));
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
    fn pin_outlasts_four_rotations_and_the_last_one_announces_that() {
        let mut security = Security::default();
        let mut trust = Trust::with_authority(NOW_S).unwrap();
        trust.found(&mut security, None);
        let first = node(&trust);
        let bundle = trust.issue(&[], NOW_S, DAY_S).unwrap();
        for rotations in 1..=FORMER_MAX + 1 {
            assert_eq!(Trust::next_command(&security, &bundle, None, false, NOW_S), Ok(None));
            assert_eq!(security.trust.outdated_before > 0, rotations > FORMER_MAX);
            let due = Security { rotation: Some(access::Rotation { eviction_epoch: 0 }), ..security.clone() };
            let Ok(Some(Command::ReplaceTrust { trust: new, .. })) =
                Trust::next_command(&due, &bundle, None, false, NOW_S)
            else {
                panic!()
            };
            trust = Trust::decode(&new.bytes).unwrap();
            security.trust = access::Trust { revision: new.revision + 1, ..new };
            let node = node(&trust);
            assert_eq!(accepts_at(&first.pins, &node, NOW_S), rotations <= FORMER_MAX, "after {rotations}");
            assert!(!accepts_at(&node.pins, &first, NOW_S));
            assert_eq!(crate::pins_for_credential(&node.key.cert, &first.pins, NOW_S), [trust.pin().unwrap()]);
        }
    }

    #[test]
    fn node_that_has_missed_an_unfinished_rotation_of_release_0_1_is_accepted_until_the_next_one() {
        let old = Trust::with_authority(NOW_S).unwrap();
        let mut state = serde_json::to_value(old.rotate(1, NOW_S).unwrap()).unwrap();
        state["previous"] = serde_json::to_value(&old.current).unwrap();
        let rotating: Trust = serde_json::from_value(state).unwrap();
        assert!(accepts_at(&node(&rotating).pins, &node(&old), NOW_S));
        assert!(!accepts_at(&node(&rotating.rotate(2, NOW_S).unwrap()).pins, &node(&old), NOW_S));
    }

    #[test]
    fn ca_from_which_an_evicted_node_has_a_certificate_admits_no_node() {
        // The cross-certificate of the second CA is an intermediate certificate of the first.
        let root = Trust::with_authority(NOW_S).unwrap();
        let [old, issuing, other] =
            [root.clone(), root.rotate(1, NOW_S).unwrap(), Trust::with_authority(NOW_S).unwrap()]
                .map(|trust| trust.issue(&[], NOW_S, DAY_S).unwrap());
        let stolen = Bundle { authorities: old.authorities, ..issuing.clone() };
        let mut security = Security { rotation: Some(access::Rotation { eviction_epoch: 9 }), ..Security::default() };
        Trust::without_authority().found(&mut security, Some(&stolen));
        let next = |security: &Security, bundle| match Trust::next_command(security, bundle, None, false, NOW_S) {
            Ok(Some(Command::ReplaceTrust { trust, authorities })) => (trust, authorities.len()),
            other => panic!("{other:?}"),
        };
        security.trust = next(&security, &stolen).0;
        security.rotation = None;
        assert_eq!([&issuing, &other].map(|bundle| next(&security, bundle).1), [0, 1]);
        let trust = Trust::decode(&security.trust.bytes).unwrap();
        assert_eq!([&stolen, &issuing, &other].map(|bundle| trust.is_exposed(bundle)), [true, true, false]);
    }

    #[test]
    fn certificate_that_waits_in_the_files_counts_as_stolen_too() {
        let [used, waiting, other] =
            [(); 3].map(|()| Trust::with_authority(NOW_S).unwrap().issue(&[], NOW_S, DAY_S).unwrap());
        let mut security = Security { rotation: Some(access::Rotation { eviction_epoch: 9 }), ..Security::default() };
        Trust::without_authority().found(&mut security, Some(&used));
        let broken = ServerFiles { chain: waiting.server.chain[..99].into(), ..waiting.server.clone() };
        for (files, is_stolen) in [(&waiting.server, true), (&broken, false)] {
            let command = Trust::next_command(&security, &used, Some(files), false, NOW_S);
            let Ok(Some(Command::ReplaceTrust { trust, .. })) = command else { panic!("{command:?}") };
            let trust = Trust::decode(&trust.bytes).unwrap();
            assert_eq!([&used, &waiting, &other].map(|bundle| trust.is_exposed(bundle)), [true, is_stolen, false]);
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
        let key = KeyPair::generate().unwrap();
        let issuer = trust.current.authority.unwrap().issuer().unwrap();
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
        let new = old.rotate(1, NOW_S).unwrap();
        assert!([&old, &new].iter().all(|trust| accepts_at(&[old.pin().unwrap()], &node(trust), NOW_S)));
        for pem in [old.issue(&[], NOW_S, DAY_S).unwrap().server.key, new.current.authority.unwrap().key] {
            assert_eq!(KeyPair::from_pem(&pem).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
        }
    }
}
