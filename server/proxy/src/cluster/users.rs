//! The backends of the tokens with which Redis clients have authenticated. Each has its own ringkv client.
//!
//! The proxy checks no rights itself. It sends each client's commands under that client's token, and the stores decide.
//! A client can hold resources of the proxy without calling a store, so one task per backend keeps checking the token.

use super::Cluster;
use crate::lock;
use ringkv::internal::{ClientExt, Detail, ErrorExt};
use ringkv::{Builder, Credential, Error};
use ringkv_core::share::network_of;
use ringkv_wire::access::{Token, TokenHash};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore};

/// Maximum number of tokens that one worker has the cluster check at a time. Each check may open connections.
const CHECKS_MAX: usize = 64;
/// The same for the clients of one address. Their further logins wait behind those of other addresses.
const CHECKS_PER_SOURCE_MAX: usize = 8;
/// The time that a check waits for the epoch of the cluster's map.
const EPOCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit of a check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a check also answers later `AUTH` commands. The stores still refuse a revoked token at once.
const CHECK_REUSE: Duration = Duration::from_secs(1);
/// The interval between the checks of a token that has a backend.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time after its last login at which a backend without clients may be dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The backend of each token, and the time at which a login has last checked it.
type Backends = RefCell<BTreeMap<TokenHash, (Rc<Cluster>, Instant)>>;

/// Tells the clients of a backend that its token was revoked or has expired.
#[derive(Default)]
pub struct Revocation {
    has_happened: Cell<bool>,
    wake: Notify,
}

impl Revocation {
    /// Returns whether the cluster has refused the token.
    pub fn has_happened(&self) -> bool {
        self.has_happened.get()
    }

    /// Waits until the cluster has refused the token.
    pub async fn wait(&self) {
        if !self.has_happened() {
            self.wake.notified().await;
        }
    }
}

/// One worker's means to connect to a secured cluster under other tokens.
pub struct Users {
    builder: Builder,
    /// The proxy's own credential, which supplies the pins.
    credential: Credential,
    /// Whether a client that sends no `AUTH` gets the rights of the proxy's own token.
    pub allows_anonymous: bool,
    /// Only tokens that the cluster has accepted get a backend. Only its [`supervise`] task removes it.
    backends: Rc<Backends>,
    checks: Semaphore,
    /// The permits of each address that has a login in progress.
    sources: RefCell<BTreeMap<IpAddr, Weak<Semaphore>>>,
}

impl Users {
    /// `builder` has the settings of the proxy's own client, which uses `credential`.
    pub fn new(builder: Builder, credential: Credential, allows_anonymous: bool) -> Users {
        let builder = builder.connect_timeout(CHECK_TIMEOUT);
        let checks = Semaphore::new(CHECKS_MAX);
        Users { builder, credential, allows_anonymous, backends: Rc::default(), checks, sources: RefCell::default() }
    }

    fn permits_of(&self, from: IpAddr) -> Rc<Semaphore> {
        let mut sources = self.sources.borrow_mut();
        sources.get(&network_of(from)).and_then(Weak::upgrade).unwrap_or_else(|| {
            let permits = Rc::new(Semaphore::new(CHECKS_PER_SOURCE_MAX));
            sources.retain(|_, permits| permits.strong_count() > 0);
            sources.insert(network_of(from), Rc::downgrade(&permits));
            permits
        })
    }

    /// Has the cluster check `token` of a client at `from`, and returns a backend like `own` that uses the token.
    ///
    /// # Errors
    /// [`ringkv::ErrorKind::AccessDenied`] if the cluster refuses the token, and another error if it does not answer.
    pub async fn log_in(&self, own: &Cluster, token: Token, from: IpAddr) -> Result<Rc<Cluster>, Error> {
        let hash = token.hash();
        let known = || self.backends.borrow().get(&hash).cloned();
        let backend = match known() {
            Some((backend, checked)) if checked.elapsed() < CHECK_REUSE => return Ok(backend),
            Some((backend, _)) => backend.databases.client().refresh_map().await.map(|_| backend)?,
            None => {
                // A token that claims a future epoch would be retried until the timeout. With the present epoch, the
                // first handshake decides. Concurrent logins share one request for the map.
                let map = tokio::time::timeout(EPOCH_TIMEOUT, own.databases.client().refresh_map().into_future()).await;
                let token = if let Ok(Ok(map)) = map { token.with_epoch(map.epoch) } else { token };
                let source = self.permits_of(from);
                let _permits = (source.acquire().await, self.checks.acquire().await);
                if let Some((concurrent, _)) = known() {
                    return Ok(concurrent);
                }
                let credential = Some(self.credential.with_token(token.to_bytes()));
                let client = self.builder.clone().credential(credential).connect().await?;
                known().map_or_else(|| own.with_client(client, hash), |(concurrent, _)| concurrent)
            }
        };
        let mut backends = self.backends.borrow_mut();
        let (backend, checked) = backends.entry(hash).or_insert_with(|| {
            tokio::task::spawn_local(supervise(self.backends.clone(), hash, backend.clone()));
            (backend, Instant::now())
        });
        *checked = Instant::now();
        Ok(backend.clone())
    }
}

/// Removes the `backend` of the token `hash` once it is unused, or the cluster refuses the token. A cluster that does
/// not answer ends no connection.
async fn supervise(backends: Rc<Backends>, hash: TokenHash, backend: Rc<Cluster>) {
    let scripts = &backend.coordination.scripts;
    while !backend.revocation.has_happened() {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        // This task and `backends` have one reference each.
        let has_clients = Rc::strong_count(&backend) > 2;
        let is_recent = backends.borrow().get(&hash).is_some_and(|(_, checked)| checked.elapsed() < IDLE_TIMEOUT);
        // Nothing else would free the loaded scripts at the end of the token.
        if !has_clients && !is_recent && !lock(scripts).has_loaded(backend.owner) {
            break;
        }
        let answer = backend.databases.client().refresh_map().await;
        if answer.is_err_and(|error| matches!(error.detail(), Some(Detail::Unauthenticated { .. }))) {
            backend.revocation.has_happened.set(true);
            backend.revocation.wake.notify_waiters();
            lock(scripts).flush(backend.owner);
        }
    }
    backends.borrow_mut().remove(&hash);
}
