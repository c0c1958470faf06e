//! From a configuration to a serving node, and to its end.

pub mod plan;
pub mod probe;
pub mod store_factory;

use crate::boot::plan::{CorePlan, HostPlan};
use crate::boot::probe::Probes;
use crate::boot::store_factory::NodeStoreFactory;
use crate::cluster::members::Members;
use crate::config::{Config, ConfigError};
use crate::data_dir::{DataDir, DirError};
use crate::host::HostKind;
use crate::host::core_thread::{ConnLimits, CoreConfig, CoreMessage, StoreExit};
use crate::host::mailbox::Mailbox;
use crate::supervisor::Supervisor;
use crate::sys::affinity;
use ringkv_wire::ids::ClusterId;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

/// Why a node does not serve, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The configuration.
    #[error("configuration: {0}")]
    Config(#[from] ConfigError),
    /// The data directory.
    #[error("data directory: {0}")]
    Dir(#[from] DirError),
    /// An address cannot be listened on.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The system's word.
        source: io::Error,
    },
    /// A core cannot be started, or the main thread's own runtime.
    #[error("cannot start {what}: {source}")]
    Start {
        /// What.
        what: &'static str,
        /// The system's word.
        source: io::Error,
    },
    /// No store is left.
    #[error("no store is left: {0}")]
    NoStores(String),
}

impl NodeError {
    /// The process's exit code: see the flags' help.
    pub fn exit_code(&self) -> u8 {
        match self {
            NodeError::Config(_) => 2,
            NodeError::Dir(_) => 3,
            NodeError::Listen { .. } | NodeError::Start { .. } | NodeError::NoStores(_) => 1,
        }
    }
}

/// Boots the node and serves until it is asked to end. Blocks; signals are taken while it runs.
pub fn run(config: Config) -> Result<(), NodeError> {
    let open_files = probe::raise_open_files();
    let allowed = affinity::allowed_cpus();
    let members = Members::resolve(&config)?;
    let mut dir = DataDir::open(&config.data_dir, &members.expected_identity(&config, &allowed)?)?;
    let stores = dir.identity().stores;
    let own = members.own_entry_or_default(&config, stores)?;
    let map = members.map(&config, dir.identity().cluster, &own);
    dir.check_key_placement(&map)?;

    let probes = Probes::run(dir.path());
    let cores = plan::cores(&config, stores, &allowed)?;
    let memlock_bytes = plan::memlock_per_core(&probes, &map.nodes, &own, cores.len());
    let host = plan::host(config.host, &probes, memlock_bytes)?;
    let common_listener = listen(config.listen, BIND_TIMEOUT)?;
    let mut listeners = Vec::new();
    for address in &own.stores {
        listeners.push(listen(SocketAddr::new(config.listen.ip(), address.port()), BIND_TIMEOUT)?);
    }
    log_startup_summary(&config, &dir, &probes, &host, &cores);

    let (opened_tx, opened_rx) = unbounded_channel();
    let (exit_tx, exit_rx) = unbounded_channel();
    let limits = plan::limits(open_files, stores);
    let launcher = CoreLauncher {
        factory: NodeStoreFactory {
            node: config.node,
            incarnation: dir.identity().incarnation,
            map: Arc::new(map),
            initialized: dir.identity().initialized,
            limits: config.store_limits,
            opened_tx,
        },
        data_dir: dir.path(),
        host,
        spin: config.spin,
        memlock_bytes: usize::try_from(memlock_bytes).unwrap_or(usize::MAX),
        limits,
        exit_tx,
    };
    let mut mailboxes: Vec<Mailbox<CoreMessage>> = Vec::new();
    for (number, core) in cores.iter().enumerate() {
        let started = launcher.start(number, core, &listeners);
        mailboxes.push(started.map_err(|source| NodeError::Start { what: "a core", source })?);
    }
    // Each core has descriptors of its own.
    drop((launcher, listeners));
    let supervisor =
        Supervisor { dir, common_listener, cores, mailboxes, limits, exit_on_stdin_close: config.exit_on_stdin_close };
    supervisor.run(opened_rx, exit_rx)
}

/// What all cores are started with.
struct CoreLauncher<'a> {
    factory: NodeStoreFactory,
    data_dir: &'a Path,
    host: HostPlan,
    spin: Duration,
    memlock_bytes: usize,
    limits: ConnLimits,
    exit_tx: UnboundedSender<StoreExit>,
}

impl CoreLauncher<'_> {
    /// Starts a core; on the plain host when it cannot start on the picked one and nobody insisted.
    fn start(&self, number: usize, core: &CorePlan, listeners: &[TcpListener]) -> io::Result<Mailbox<CoreMessage>> {
        match self.start_on(self.host.kind, number, core, listeners) {
            Err(e) if self.host.may_fall_back => {
                tracing::warn!("core {number} cannot start on host {}, so it starts on plain: {e}", self.host.kind);
                self.start_on(HostKind::Epoll, number, core, listeners)
            }
            started => started,
        }
    }

    fn start_on(
        &self,
        kind: HostKind,
        number: usize,
        core: &CorePlan,
        listeners: &[TcpListener],
    ) -> io::Result<Mailbox<CoreMessage>> {
        let mut stores = Vec::new();
        for store in &core.stores {
            stores.push((*store, listeners[usize::from(*store)].try_clone()?));
        }
        let mailbox = Mailbox::default();
        let core = CoreConfig {
            number,
            cpu: core.cpu,
            spin: self.spin,
            data_dir: self.data_dir.to_owned(),
            stores,
            mailbox: mailbox.clone(),
            limits: self.limits,
            memlock_bytes: self.memlock_bytes,
        };
        crate::host::start(kind, core, self.factory.clone(), self.exit_tx.clone())?;
        Ok(mailbox)
    }
}

/// How long a node waits for an address that is taken. A process that was killed is gone before the kernel has torn
/// its rings down, and until then they hold its sockets: a supervisor that restarts it at once would meet itself.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

/// Listens on `address`, trying again while somebody else does, for at most `patience`. Blocks.
fn listen(address: SocketAddr, timeout: Duration) -> Result<TcpListener, NodeError> {
    let since = Instant::now();
    let mut logged = false;
    loop {
        let listener = TcpListener::bind(address).and_then(|listener| {
            listener.set_nonblocking(true)?;
            Ok(listener)
        });
        match listener {
            Err(e) if e.kind() == io::ErrorKind::AddrInUse && since.elapsed() < timeout => {
                if !logged {
                    tracing::info!("{address} is in use: trying again for {} s", timeout.as_secs());
                    logged = true;
                }
                std::thread::sleep(Duration::from_millis(20));
            }
            other => return other.map_err(|source| NodeError::Listen { address, source }),
        }
    }
}

/// The one line that says what was found and chosen.
fn log_startup_summary(config: &Config, dir: &DataDir, probes: &Probes, host: &HostPlan, cores: &[CorePlan]) {
    let cpus: Vec<String> = cores.iter().filter_map(|c| c.cpu).map(|cpu| cpu.to_string()).collect();
    let pinned = if cpus.is_empty() { "not pinned".to_owned() } else { format!("pinned to CPU {}", cpus.join(",")) };
    let cluster: ClusterId = dir.identity().cluster;
    tracing::info!(
        "node {} of cluster {cluster}: {} stores on {} cores, {pinned}, spin {} us; host {host} ({probes}); data in {}; \
         listening on {}",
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
