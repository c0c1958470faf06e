//! Node startup: turns a [`Config`] into running cores and hands them to the [`Supervisor`].
//!
//! [`run`] resolves the members, locks the data directory, probes the machine, selects the I/O backend, binds the port
//! and starts one thread per core. The decisions are pure functions in [`plan`].

pub mod plan;
pub mod probe;
pub mod store_factory;

use crate::boot::plan::{CorePlan, HostPlan};
use crate::boot::probe::Probes;
use crate::boot::store_factory::NodeStoreFactory;
use crate::cluster::members::Members;
use crate::config::Config;
use crate::data_dir::{DataDir, Identity};
use crate::error::NodeError;
use crate::host::HostKind;
use crate::host::core_thread::{ConnLimits, CoreConfig, CoreMessage, StoreExit};
use crate::host::dial::CoreDialer;
use crate::host::listener::HELLO_TIMEOUT;
use crate::host::mailbox::Mailbox;
use crate::supervisor::Supervisor;
use crate::sys::affinity;
use ringkv_net::Dialer;
use ringkv_wire::ring::topology::ClusterMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

/// Starts the node and blocks until it shuts down. Handles SIGTERM and SIGINT once the cores are running.
///
/// # Errors
/// Returns a [`NodeError`] if startup fails, or if all stores exit without a shutdown request.
pub fn run(config: Config) -> Result<(), NodeError> {
    let start = |source| NodeError::Start { what: "the main thread's runtime", source };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build().map_err(start)?;
    let open_files = probe::raise_open_files();
    let allowed = affinity::allowed_cpus();
    let dialer = Dialer::new(HELLO_TIMEOUT);
    let members = runtime.block_on(Members::resolve(&config, &dialer))?;
    let expected = members.expected_identity(&config, &allowed)?;
    // The pools come first, so that a refused shard count creates no directory.
    let pools = members.pools(&config, &expected, Identity::read(&config.data_dir)?)?;
    let mut dir = DataDir::open(&config.data_dir, &expected)?;
    let stores = dir.identity().stores;
    let map = Arc::new(members.map(&config, dir.identity().cluster, stores, &pools));
    dir.check_settings(&map)?;

    let probes = Probes::run(dir.path());
    let cores = plan::cores(&config, stores, &allowed)?;
    let memlock_bytes = plan::memlock_per_core(&config, &probes, &map.nodes, cores.len());
    let host = plan::host(config.io_backend, &probes, memlock_bytes)?;
    let listener = listen(config.listen, BIND_TIMEOUT)?;
    log_startup_summary(&config, &map, &dir, &probes, &host, &cores);
    let gossip = crate::gossip::start(runtime.handle(), &config, map.clone(), dir.count_boot());

    let (opened_tx, opened_rx) = unbounded_channel();
    let (exit_tx, exit_rx) = unbounded_channel();
    let limits = plan::limits(open_files, stores);
    let launcher = CoreLauncher {
        factory: NodeStoreFactory {
            node: config.node,
            incarnation: dir.identity().incarnation,
            map,
            initialized: dir.identity().initialized,
            limits: config.store_limits,
            opened_tx,
            gossip,
        },
        data_dir: dir.path(),
        host,
        spin: config.spin,
        memlock_bytes: usize::try_from(memlock_bytes).unwrap_or(usize::MAX),
        limits,
        dialer,
        runtime: runtime.handle().clone(),
        exit_tx,
    };
    let mut mailboxes: Vec<Mailbox<CoreMessage>> = Vec::new();
    for (number, core) in cores.iter().enumerate() {
        let started = launcher.start(number, core);
        mailboxes.push(started.map_err(|source| NodeError::Start { what: "a core thread", source })?);
    }
    // Dropping the launcher's senders lets the channels close with the cores.
    drop(launcher);
    let supervisor =
        Supervisor { dir, listener, cores, mailboxes, limits, exit_on_stdin_close: config.exit_on_stdin_close };
    supervisor.run(&runtime, opened_rx, exit_rx)
}

/// The settings shared by all core threads.
struct CoreLauncher<'a> {
    factory: NodeStoreFactory,
    data_dir: &'a Path,
    host: HostPlan,
    spin: Duration,
    memlock_bytes: usize,
    limits: ConnLimits,
    dialer: Dialer,
    runtime: Handle,
    exit_tx: UnboundedSender<StoreExit>,
}

impl CoreLauncher<'_> {
    /// Starts a core. If the backend was selected automatically and fails to start, falls back to epoll.
    fn start(&self, number: usize, core: &CorePlan) -> io::Result<Mailbox<CoreMessage>> {
        match self.start_on(self.host.kind, number, core) {
            Err(e) if self.host.may_fall_back => {
                tracing::warn!("core {number} cannot start on {}; falling back to epoll: {e}", self.host.kind);
                self.start_on(HostKind::Epoll, number, core)
            }
            started => started,
        }
    }

    fn start_on(&self, kind: HostKind, number: usize, core: &CorePlan) -> io::Result<Mailbox<CoreMessage>> {
        let mailbox = Mailbox::default();
        let core = CoreConfig {
            number,
            cpu: core.cpu,
            spin: self.spin,
            data_dir: self.data_dir.to_owned(),
            stores: core.stores.clone(),
            dialer: CoreDialer::new(self.dialer.clone(), self.runtime.clone(), mailbox.clone()),
            mailbox: mailbox.clone(),
            limits: self.limits,
            memlock_bytes: self.memlock_bytes,
        };
        crate::host::start(kind, core, self.factory.clone(), self.exit_tx.clone())?;
        Ok(mailbox)
    }
}

/// How long to retry binding an address that is in use.
///
/// The kernel tears down a killed process's io_uring instances asynchronously, and they hold its sockets until then. A
/// node that is restarted immediately would otherwise fail to bind its own port.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);
/// Length of the kernel's accept queue, which `net.core.somaxconn` may lower. After a restart, every peer and client of
/// every store connects at once.
const LISTEN_BACKLOG: i32 = 4096;

/// Binds a non-blocking listener to `address`. Blocks and retries for up to `timeout` while the address is in use.
fn listen(address: SocketAddr, timeout: Duration) -> Result<TcpListener, NodeError> {
    let since = Instant::now();
    let mut logged = false;
    loop {
        let listener = TcpListener::bind(address).and_then(|listener| {
            rustix::net::listen(&listener, LISTEN_BACKLOG)?;
            listener.set_nonblocking(true)?;
            Ok(listener)
        });
        match listener {
            Err(e) if e.kind() == io::ErrorKind::AddrInUse && since.elapsed() < timeout => {
                if !logged {
                    tracing::info!("{address} is in use; retrying for up to {} s", timeout.as_secs());
                    logged = true;
                }
                std::thread::sleep(Duration::from_millis(20));
            }
            other => return other.map_err(|source| NodeError::Listen { address, source }),
        }
    }
}

/// Logs one line with the probe results and the chosen settings. `kvctl demo` parses the I/O backend from it.
fn log_startup_summary(
    config: &Config,
    map: &ClusterMap,
    dir: &DataDir,
    probes: &Probes,
    host: &HostPlan,
    cores: &[CorePlan],
) {
    let cpus: Vec<String> = cores.iter().filter_map(|c| c.cpu).map(|cpu| cpu.to_string()).collect();
    let pinned = if cpus.is_empty() { "not pinned".to_owned() } else { format!("pinned to CPU {}", cpus.join(",")) };
    let cluster = map.cluster;
    let advertised = map.node(config.node).map_or_else(String::new, |own| match &own.client_address {
        Some(for_clients) => format!("{} to nodes and {for_clients} to clients", own.address),
        None => own.address.to_string(),
    });
    tracing::info!(
        "node {} of cluster {cluster}: {} stores on {} cores, {pinned}, spin {} us; I/O backend {host} ({probes}); \
         data in {}; listening on {}, advertising {advertised}",
        config.node.0,
        dir.identity().stores,
        cores.len(),
        config.spin.as_micros(),
        dir.path().display(),
        config.listen,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_retries_until_address_is_released() {
        let held = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = held.local_addr().unwrap();
        let waiting = std::thread::spawn(move || listen(address, Duration::from_secs(60)));
        std::thread::sleep(Duration::from_millis(50));
        drop(held);
        assert_eq!(waiting.join().unwrap().unwrap().local_addr().unwrap(), address);
    }

    #[test]
    fn listen_error_names_the_address_in_use() {
        let held = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = held.local_addr().unwrap();
        let error = listen(address, Duration::from_millis(30)).unwrap_err();
        assert!(error.to_string().contains(&address.to_string()), "{error}");
        assert_eq!(error.exit_code(), 1);
    }
}
