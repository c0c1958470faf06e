//! The certificates and keys of a secured node, which follow the cluster map, the operator's files and the clock.
//!
//! With the cluster's own CA, the node issues its certificate to itself and keeps it only in memory. Until it is a
//! member, it uses a provisional [`Trust`] that no other node knows. Founding makes that the trust of the new cluster,
//! and joining replaces it. `docs/design/security.md` explains the design.

mod lockout;
mod upkeep;

use crate::config::{Config, ConfigError, TlsSettings};
use crate::data_dir::{DataDir, DirError};
use crate::host::listener::{HELLO_TIMEOUT, TLS_TIMEOUT, Workers};
use crate::systemd::Systemd;
use ringkv_net::Dialer;
use ringkv_net::tls::{Identity, Pin};
use ringkv_pki::{Bundle, Error, Loaded, Member, NODE_LIFETIME_S, Trust, now_s};
use ringkv_storage::util::lock;
use ringkv_wire::access::Security;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::store_status::host::{Certificates, Expiries};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The time between two checks of the operator's files, or of the age of the node's own certificate.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a node still uses a gossip key after its replacement, and the most such keys. Nodes get the new
/// key at different times, and would otherwise call each other down meanwhile.
const GOSSIP_OVERLAP: Duration = Duration::from_secs(15);
const OVERLAPPING_KEYS_MAX: usize = 3;
/// The log line for a change of the certificate or the CAs.
const REPLACED: &str = "new connections use a new certificate or new CAs";
/// The most tokens that a warning names.
const NAMED_TOKENS_MAX: usize = 10;
/// The age at which a node replaces the certificate that it has issued to itself.
const RENEW_AFTER_S: u64 = NODE_LIFETIME_S / 3;

/// The TLS state of a secured node. Clones share it, and any thread may use them.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    source: Source,
    state: Mutex<State>,
    identity: watch::Sender<Identity>,
    member: Arc<Member>,
    failures: Failures,
    workers: Workers,
}

/// The origin of the node's certificate.
enum Source {
    /// The cluster's CA. The certificate also has these host names and IP addresses.
    Authority(Vec<String>),
    /// The operator's files in this folder.
    Files(PathBuf),
}

struct State {
    trust: Trust,
    bundle: Bundle,
    loaded: Loaded,
    /// The time at which `bundle` was issued or read.
    obtained: Times,
    /// The expiry of each token that is meant to last, in seconds since the Unix epoch, with the token's name.
    token_expiries: Vec<(u64, String)>,
    /// The tokens of the newest map.
    security: Arc<Security>,
    /// The operator's CAs that `ca.crt` has lacked at the node's start or has lost since, each with the revision of the
    /// trust state at its return.
    dropped_authorities: BTreeMap<Pin, u64>,
    /// The gossip keys that were replaced, the newest first, each with the end of its use. `None` until a map has
    /// replaced the provisional trust.
    replaced_keys: Option<Vec<([u8; 32], Instant)>>,
    /// The error of the last refresh.
    refusal: Option<String>,
}

/// The earlier and the later of the system clock and the steady clock, in seconds since the Unix epoch.
type Times = [u64; 2];

fn now() -> Times {
    // The steady reading is a moment old.
    let system_s = now_s();
    let steady_s = ringkv_net::tls::steady_time();
    let steady_s = steady_s.filter(|steady_s| steady_s.abs_diff(system_s) > 60).unwrap_or(system_s);
    [system_s.min(steady_s), system_s.max(steady_s)]
}

/// Counts the input that the node has rejected.
#[derive(Debug, Default)]
pub struct Failures {
    /// Inbound connections whose TLS handshake failed, or that sent a hello in plaintext.
    pub handshakes: AtomicU64,
    /// Gossip datagrams that were forged, replayed or too old.
    pub datagrams: AtomicU64,
}

/// The figures of [`Tls`] for the metrics.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// The coming expiries.
    pub expiries: Expiries,
    /// Whether the certificate has expired, so that no client can connect.
    pub has_expired: bool,
    /// The two counts of [`Failures`].
    pub failures: [u64; 2],
}

impl Source {
    fn obtain(&self, trust: &Trust, now: Times) -> Result<Bundle, Error> {
        match self {
            Source::Authority(hosts) => trust.issue_for_clocks(hosts, now, NODE_LIFETIME_S),
            Source::Files(dir) => Bundle::read(dir).map(|bundle| trust.complete(bundle)),
        }
    }
}

impl Tls {
    /// Loads or issues the first certificate. Returns `None` if `config` does not secure the node.
    ///
    /// # Errors
    /// Fails if the operator's files are missing or unusable.
    pub fn new(config: &Config) -> Result<Option<Tls>, ConfigError> {
        let create = |settings: &TlsSettings, now_s| {
            let (source, trust) = match &settings.dir {
                Some(dir) => (Source::Files(dir.clone()), Trust::without_authority()),
                None => (Source::Authority(hosts(config)), Trust::with_authority(now_s)?),
            };
            let bundle = source.obtain(&trust, [now_s; 2])?;
            let loaded = bundle.load(now_s)?;
            let member = Arc::new(Member::new(settings.dir.is_some())?);
            let identity = watch::Sender::new(Identity { membership: Some(member.clone()), ..loaded.identity.clone() });
            let state = Mutex::new(State {
                trust,
                bundle,
                loaded,
                obtained: [now_s; 2],
                token_expiries: Vec::new(),
                security: Arc::default(),
                dropped_authorities: BTreeMap::new(),
                replaced_keys: None,
                refusal: None,
            });
            let (failures, workers) = Default::default();
            Ok(Tls(Arc::new(Shared { source, state, identity, member, failures, workers })))
        };
        config.tls.as_ref().map(|settings| create(settings, now_s())).transpose().map_err(|Error(e)| ConfigError(e))
    }

    /// Returns whether the operator's certificate has expired or is not valid yet.
    pub(crate) fn must_wait(config: &Config) -> bool {
        let bundle = config.tls.as_ref().and_then(|settings| Bundle::read(settings.dir.as_ref()?).ok());
        bundle.is_some_and(|it| it.is_outside_validity(now_s()) && it.load(now_s()).is_err())
    }

    /// Waits until the operator's certificate is valid. The clock may not be synchronized yet, or a renewal may be due.
    pub(crate) async fn wait_for_validity(config: &Config, systemd: Systemd) {
        let Some(dir) = config.tls.as_ref().and_then(|settings| settings.dir.as_ref()) else { return };
        for check in (0u64..).take_while(|_| Tls::must_wait(config)) {
            if check.is_multiple_of(60) {
                tracing::warn!(
                    "the node waits, because its certificate in {} has expired or is not valid yet; check the clock, \
                     or replace the files",
                    dir.display()
                );
            }
            systemd.recovering();
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }

    /// Returns the dialer of a node that has `tls`, or that of an unsecured node.
    pub fn dialer(tls: Option<&Tls>) -> Dialer {
        let plain = Dialer::new(HELLO_TIMEOUT);
        match tls {
            Some(tls) => plain.with_identity(tls.identity()),
            None => plain,
        }
    }

    /// Like [`Tls::dialer`], for the links of stores. They have no other node to turn to, so they wait for a slow one.
    pub fn link_dialer(tls: Option<&Tls>) -> Dialer {
        Tls::dialer(tls).with_handshake_timeout(tls.map_or(HELLO_TIMEOUT, |_| TLS_TIMEOUT))
    }

    /// Returns the dialer with which a node that is not a member yet proves its key to a cluster with the CAs `pins`.
    pub fn joiner_dialer(&self, pins: &[Pin]) -> Dialer {
        let identity = Identity { pins: pins.into(), ..self.0.identity.borrow().clone() };
        Dialer::new(HELLO_TIMEOUT).with_identity(watch::channel(identity).1)
    }

    /// Returns the node's key and its view of the members.
    pub fn member(&self) -> &Arc<Member> {
        &self.0.member
    }

    /// Takes the node's key from `dir`, or creates it there.
    ///
    /// # Errors
    /// Fails if the key's file is corrupt, or cannot be read or written.
    pub fn load_key(&self, dir: &DataDir) -> Result<(), DirError> {
        let id = dir.identity().membership.map(|membership| membership.node);
        let is_found = self.member().load(dir.path(), dir.identity().incarnation, id);
        let is_found = is_found.map_err(|Error(what)| dir.corruption(what))?;
        if is_found { Ok(()) } else { self.save_key(dir) }
    }

    /// Writes the node's key with its current endorsements to `dir`.
    ///
    /// # Errors
    /// [`DirError::Io`].
    pub fn save_key(&self, dir: &DataDir) -> Result<(), DirError> {
        let failed =
            |e| DirError::Io { path: dir.path().into(), what: "save the key", source: std::io::Error::other(e) };
        self.member().save(dir.path(), dir.identity().incarnation).map_err(failed)
    }

    /// Returns the threads that run the handshakes.
    pub fn workers(&self) -> &Workers {
        &self.0.workers
    }

    /// Returns a receiver of the node's current certificate and CAs.
    pub fn identity(&self) -> watch::Receiver<Identity> {
        self.0.identity.subscribe()
    }

    /// Returns the node's current certificate, key and CAs as text.
    pub fn bundle(&self) -> Bundle {
        self.state().bundle.clone()
    }

    /// Returns the keys with which gossip is sent and accepted at `now`. There are several only around a rotation.
    pub fn gossip_keys(&self, now: Instant) -> Vec<[u8; 32]> {
        let state = self.state();
        let replaced = state.replaced_keys.iter().flatten().filter(|(_, until)| now < *until).map(|(key, _)| *key);
        std::iter::once(state.trust.gossip_key()).chain(replaced).collect()
    }

    /// Returns the counters of rejected input.
    pub fn failures(&self) -> &Failures {
        &self.0.failures
    }

    /// Returns the figures for the metrics.
    pub fn report(&self) -> Report {
        let state = self.state();
        let Failures { handshakes, datagrams } = self.failures();
        let Loaded { node_expiry_s, ca_expiry_s, .. } = state.loaded.clone();
        let [now_s, _] = now();
        let token_s = state.token_expiries.iter().map(|(expiry_s, _)| *expiry_s).find(|&expiry_s| expiry_s >= now_s);
        let expiries = Expiries { certificate_s: node_expiry_s, authority_s: ca_expiry_s, token_s };
        Report {
            expiries,
            has_expired: now_s > node_expiry_s,
            failures: [handshakes.load(Relaxed), datagrams.load(Relaxed)],
        }
    }

    /// Returns the facts for `kvctl doctor`. The call may wait while the node reads the operator's files.
    pub fn certificates(&self) -> Certificates {
        let expiries = self.report().expiries;
        let state = self.state();
        let is_exposed = state.trust.is_exposed(&state.bundle);
        let exposed_before = state.trust.exposed_before();
        Certificates {
            expiries,
            expiring: state.loaded.expiring(),
            refusal: state.refusal.clone(),
            is_exposed,
            exposed_before,
        }
    }

    /// Puts the node's provisional trust into `map`, which is the first map of a secured cluster.
    pub fn found(&self, map: &mut ClusterMap) {
        if let Some(security) = &mut map.security {
            let state = self.state();
            state.trust.found(Arc::make_mut(security), Some(&state.bundle));
        }
    }

    /// Takes over the trust in `map`, and issues a new certificate if that has changed.
    ///
    /// # Errors
    /// Fails if the cluster is not secured, or gets its certificates in another way than this node.
    pub fn adopt(&self, map: &ClusterMap) -> Result<(), Error> {
        let Some(security) = &map.security else {
            return Err(Error(format!(
                "cluster {} was founded without TLS; remove --tls and --tls-dir, or found a secured cluster with \
                 empty data directories and restore a backup into it",
                map.cluster
            )));
        };
        let trust = Trust::decode(&security.trust.bytes)?;
        let mut state = self.state();
        if trust.has_authority() && matches!(self.0.source, Source::Files(_)) {
            return Err(Error(format!("cluster {} has its own CA; replace --tls-dir by --tls", map.cluster)));
        }
        let lasting = security.tokens.iter().filter(|token| !token.only_joins());
        state.token_expiries =
            lasting.filter_map(|token| Some((token.expires_ms? / 1000, token.name.clone()))).collect();
        state.token_expiries.sort();
        state.security = security.clone();
        let old_key = Some(state.trust.gossip_key()).filter(|key| *key != trust.gossip_key());
        if let Some((keys, key)) = state.replaced_keys.as_mut().zip(old_key) {
            keys.insert(0, (key, Instant::now() + GOSSIP_OVERLAP));
            keys.truncate(OVERLAPPING_KEYS_MAX);
        }
        let is_first_map = state.replaced_keys.is_none();
        if is_first_map {
            let present = state.loaded.identity.pins.clone();
            state.follow_authorities(trust.known_authorities(), &present);
        }
        state.replaced_keys.get_or_insert_default();
        if trust != state.trust {
            let earlier = state.bundle.clone();
            let replaced = self.0.source.obtain(&trust, now()).and_then(|it| self.replace(&mut state, it, now()));
            // The refresh task reports files that are unusable at this moment, but would not notice those taken here.
            if let Source::Authority(_) = self.0.source {
                replaced?;
            } else if replaced.is_ok() && state.bundle != earlier {
                tracing::info!("{REPLACED}");
            }
            state.trust = trust;
        }
        Ok(())
    }

    /// Replaces the certificate if it is due for renewal, or if the files have changed. Returns whether it has.
    fn refresh(&self, now: Times) -> Result<bool, Error> {
        let mut state = self.state();
        // A certificate from the future was issued while the clock was wrong.
        let is_fresh =
            state.obtained.iter().zip(now).all(|(&from_s, now_s)| (from_s..from_s + RENEW_AFTER_S).contains(&now_s));
        if is_fresh && matches!(self.0.source, Source::Authority(_)) {
            return Ok(false);
        }
        let bundle = self.0.source.obtain(&state.trust, now)?;
        if bundle == state.bundle && now[0] > state.loaded.node_expiry_s {
            return Err(Error("it has expired, so new connections fail; put a valid one into --tls-dir".into()));
        }
        if bundle == state.bundle {
            return Ok(false);
        }
        self.replace(&mut state, bundle, now).map(|()| true)
    }

    fn replace(&self, state: &mut State, bundle: Bundle, now: Times) -> Result<(), Error> {
        let loaded = bundle.load(now[0]).or_else(|_| bundle.load(now[1]))?;
        if let Source::Files(_) = self.0.source
            && let Err(refusal) = state.check_lockout(&loaded, now[0])
        {
            // Credentials are repinned to the CAs that the node announces, so it takes those already.
            let interim = state.bundle.with_authorities_of(&bundle);
            if interim != state.bundle
                && let Ok(loaded) = interim.load(now[0])
                && state.loaded.shares_anchors_with(&loaded, now[0])
            {
                self.install(state, interim, loaded, now);
            }
            return Err(refusal);
        }
        self.install(state, bundle, loaded, now);
        Ok(())
    }

    fn install(&self, state: &mut State, bundle: Bundle, loaded: Loaded, now: Times) {
        if let Source::Files(_) = self.0.source {
            let earlier = state.loaded.identity.pins.clone();
            state.follow_authorities(earlier.iter().copied(), &loaded.identity.pins);
        }
        self.0.identity.send_replace(Identity { membership: Some(self.0.member.clone()), ..loaded.identity.clone() });
        state.bundle = bundle;
        state.loaded = loaded;
        state.obtained = now;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Poisoning is harmless: each field is usable by itself.
        lock(&self.0.state)
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

/// Returns the host names and IP addresses at which HTTP clients may reach the node.
fn hosts(config: &Config) -> Vec<String> {
    let addresses = [Some(config.advertise.clone()), config.advertise_client.clone(), Some(config.local_address())];
    let host = |address: String| Some(address.rsplit_once(':')?.0.trim_matches(['[', ']']).to_owned());
    let hosts = addresses.iter().flatten().filter_map(|address| host(address.to_string()));
    hosts.chain(["localhost".to_owned()]).collect::<BTreeSet<_>>().into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Flags;

    pub(super) fn tls(flags: Flags) -> Tls {
        Tls::new(&Config::load(flags).expect("valid flags")).expect("a certificate").expect("secured")
    }

    #[test]
    fn own_certificate_is_renewed_after_a_third_of_its_lifetime() {
        let tls = tls(Flags { tls: true, ..Flags::default() });
        let issued_s = tls.state().obtained[0];
        let first = tls.identity().borrow().clone();
        assert_eq!(tls.refresh([issued_s + RENEW_AFTER_S - 1; 2]), Ok(false));
        assert_eq!(tls.refresh([issued_s + RENEW_AFTER_S; 2]), Ok(true));
        assert_eq!(tls.report().expiries.certificate_s, issued_s + RENEW_AFTER_S + NODE_LIFETIME_S);
        assert!(tls.identity().borrow().key.cert[0] != first.key.cert[0]);
        assert_eq!(tls.refresh([issued_s; 2]), Ok(true), "the clock was set back");
    }

    #[test]
    fn replaced_gossip_key_stays_in_use_while_the_new_one_spreads() {
        let tls = tls(Flags { tls: true, ..Flags::default() });
        let old = Trust::with_authority(now_s()).unwrap();
        let new = old.rotate(1, now_s()).unwrap();
        for trust in [&old, &new] {
            let mut security = ringkv_wire::access::Security::default();
            trust.found(&mut security, None);
            let map = ClusterMap::from_members(Default::default(), &[], &[], &[]);
            tls.adopt(&ClusterMap { security: Some(security.into()), ..map }).unwrap();
        }
        let [old, new] = [old, new].map(|trust| trust.gossip_key());
        let now = Instant::now();
        assert_eq!([now, now + GOSSIP_OVERLAP].map(|at| tls.gossip_keys(at)), [vec![new, old], vec![new]]);
    }

    #[test]
    fn broken_files_and_files_that_lock_everyone_out_keep_the_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let write = || Trust::with_authority(now_s()).unwrap().issue(&[], now_s(), 3600).unwrap().write(dir.path());
        write().unwrap();
        let tls = tls(Flags { tls_dir: Some(dir.path().into()), ..Flags::default() });
        let first = tls.identity().borrow().clone();
        assert_eq!(tls.refresh(now()), Ok(false));
        assert!(tls.refresh([now_s() + 3601; 2]).unwrap_err().0.contains("expired"));
        std::fs::write(dir.path().join("tls.key"), "half written").unwrap();
        assert!(tls.refresh(now()).is_err() && tls.identity().borrow().pins == first.pins);
        write().unwrap();
        assert!(tls.refresh(now()).unwrap_err().0.contains("lock out") && tls.identity().borrow().pins == first.pins);
        tls.state().loaded.node_expiry_s = 0;
        assert_eq!(tls.refresh(now()), Ok(true), "an expired certificate protects nobody");
    }
}
