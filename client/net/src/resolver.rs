//! Name resolution on helper threads, with a bound on the number of concurrent lookups.
//!
//! The system resolver (`getaddrinfo`) blocks, cannot be cancelled, and may take many seconds. Callers that want the
//! same name therefore share one lookup, so that a name that hangs occupies only one thread. Nothing is cached.

use ringkv_wire::address::Address;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Maximum number of concurrent lookups. Callers that need a further one wait in FIFO order.
const LOOKUPS_MAX: usize = 16;

/// The socket addresses of a name, or the text of the error.
type Answer = Result<Vec<SocketAddr>, String>;
/// Receives the answer of one lookup.
type Lookup = watch::Receiver<Option<Answer>>;
type LookupFn = dyn Fn(&Address) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Resolves names. Clones share their lookups and the bound.
#[derive(Clone)]
pub struct Resolver {
    lookup_fn: Arc<LookupFn>,
    permits: Arc<Semaphore>,
    running: Arc<Mutex<BTreeMap<Address, Lookup>>>,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Resolver {
    /// Creates a resolver that asks the operating system.
    pub fn system() -> Resolver {
        Resolver::new(|address| address.to_string().to_socket_addrs().map(Vec::from_iter))
    }

    /// Creates a resolver that calls `lookup_fn`, which may block.
    pub fn new(lookup_fn: impl Fn(&Address) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Resolver {
        let permits = Arc::new(Semaphore::new(LOOKUPS_MAX));
        Resolver { lookup_fn: Arc::new(lookup_fn), permits, running: Arc::default() }
    }

    /// Returns the socket addresses of `address`. An IP address needs no lookup. Cancel-safe.
    ///
    /// # Errors
    /// Returns the system resolver's message if the lookup fails.
    pub async fn resolve(&self, address: &Address) -> Answer {
        if let Some(literal) = address.socket_addr() {
            return Ok(vec![literal]);
        }
        let running = self.running().get(address).cloned();
        let mut lookup = match running {
            Some(lookup) => lookup,
            None => {
                let permit = self.permits.clone().acquire_owned().await.map_err(|e| e.to_string())?;
                self.start(address, permit).map_err(|e| format!("cannot start a lookup thread: {e}"))?
            }
        };
        let answer = lookup.wait_for(Option::is_some).await.ok().and_then(|answer| answer.clone());
        answer.unwrap_or_else(|| Err("the lookup thread exited".into()))
    }

    /// Starts a lookup, or joins one that started while the caller waited for its permit.
    ///
    /// The thread is detached. Unlike a task in tokio's blocking pool, it does not delay the runtime's shutdown.
    fn start(&self, address: &Address, permit: OwnedSemaphorePermit) -> io::Result<Lookup> {
        let mut running = self.running();
        if let Some(lookup) = running.get(address) {
            return Ok(lookup.clone());
        }
        let (sender, lookup) = watch::channel(None);
        let resolver = self.clone();
        let name = address.clone();
        std::thread::Builder::new().name("lookup".into()).spawn(move || {
            let answer = (resolver.lookup_fn)(&name).map_err(|e| e.to_string());
            resolver.running().remove(&name);
            drop(permit);
            sender.send_replace(Some(answer));
        })?;
        running.insert(address.clone(), lookup.clone());
        Ok(lookup)
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<Address, Lookup>> {
        // Poisoning is harmless: a panic under this lock cannot leave a partial update.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use pollster::block_on;
    use std::sync::RwLock;
    use std::sync::atomic::{AtomicU16, Ordering};

    fn name(number: usize) -> Address {
        format!("db{number}:7400").parse().unwrap()
    }

    /// Returns a resolver whose lookups wait for `gate`, except that of `db0`. Each answer has the next port number.
    fn gated(gate: &Arc<RwLock<()>>) -> Resolver {
        let gate = gate.clone();
        let port = AtomicU16::new(1);
        Resolver::new(move |address| {
            let _open = (*address != name(0)).then(|| gate.read());
            Ok(vec![([127, 0, 0, 1], port.fetch_add(1, Ordering::SeqCst)).into()])
        })
    }

    #[test]
    fn answers_are_not_cached() {
        let resolver = gated(&Arc::default());
        let ports = [(); 3].map(|()| block_on(resolver.resolve(&name(1))).unwrap()[0].port());
        assert_eq!(ports, [1, 2, 3]);
    }

    #[test]
    fn hanging_name_takes_one_thread_and_delays_no_other_name() {
        let gate = Arc::default();
        let resolver = gated(&gate);
        let _closed = gate.write().unwrap();
        (0..100).for_each(|_| assert!(resolver.resolve(&name(1)).now_or_never().is_none()));
        assert_eq!(resolver.permits.available_permits(), LOOKUPS_MAX - 1);
        assert!(block_on(resolver.resolve(&name(0))).is_ok());
    }

    #[test]
    fn cancelled_lookups_count_toward_the_bound_until_they_end() {
        let gate = Arc::default();
        let resolver = gated(&gate);
        let closed = gate.write().unwrap();
        (1..100).for_each(|n| assert!(resolver.resolve(&name(n)).now_or_never().is_none()));
        assert_eq!(resolver.running().len(), LOOKUPS_MAX);
        let literal = "127.0.0.1:7400".parse().unwrap();
        assert!(resolver.resolve(&literal).now_or_never().is_some(), "an IP address must not wait for a thread");
        drop(closed);
        assert!(block_on(resolver.resolve(&name(99))).is_ok());
    }
}
