//! Node startup: turns a [`Config`] into running cores and hands them to the [`Supervisor`].
//!
//! [`run`] locks the data directory, probes the machine, binds the port, founds or joins a cluster if necessary, and
//! starts one thread per core. The decisions are pure functions in [`plan`]. An [`embedded`] node starts in the same
//! way, on a thread of another program.

pub mod embedded;
pub mod facts;
pub mod plan;
pub mod store_factory;

pub use ringkv_process::machine::probe;

use crate::boot::facts::SharedFacts;
use crate::boot::plan::{CorePlan, HostPlan};
use crate::boot::probe::Probes;
use crate::boot::store_factory::{NodeStoreFactory, StoreContext};
use crate::cluster::{self, SharedMap};
use crate::config::{Config, StoreSettings};
use crate::data_dir::{DataDir, Membership, saved_map};
use crate::error::NodeError;
use crate::host::HostKind;
use crate::host::core_thread::{ConnLimits, CoreConfig, Mailbox, StoreExit};
use crate::host::dial::CoreDialer;
use crate::host::listener::accept_only_http;
use crate::memory::{Budget, NodeMemory};
use crate::monitor::Monitor;
use crate::supervisor::{Owner, Supervisor};
use crate::sys::affinity;
use crate::tls::Tls;
use crate::watchdog::Watchdog;
use ringkv_core::spreading;
use ringkv_net::Dialer;
use ringkv_process::machine::Machine;
use ringkv_process::signals::ShutdownSignals;
use ringkv_shard::config::StoreLimits;
use ringkv_storage::disk::files::{disk_bytes, supports_direct_io};
use ringkv_wire::ring::topology::ClusterMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::LocalSet;

/// Starts the node and blocks until it shuts down. A node without a cluster first waits for one.
///
/// # Errors
/// Returns a [`NodeError`] if startup fails, if the node is removed, or if all stores exit without a shutdown request.
pub fn run(config: Config) -> Result<(), NodeError> {
    let runtime = main_runtime()?;
    let signals = runtime.block_on(async { ShutdownSignals::listen(config.exit_on_stdin_close) });
    let signals = signals.map_err(|source| NodeError::Start { what: "the signal handlers", source })?;
    run_for(Owner::Process(signals), config, runtime, ringkv_process::raise_open_files_limit())
}

fn main_runtime() -> Result<Runtime, NodeError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build();
    runtime.map_err(|source| NodeError::Start { what: "the main thread's runtime", source })
}

/// Checks that the disk and the limit of `open_files` descriptors allow `dir` to grow to `stores` stores.
fn check_growth(dir: &DataDir, stores: u16, limits: &StoreLimits, open_files: u64) -> Result<(), NodeError> {
    let disk = disk_bytes(dir.path());
    let identity = dir.identity();
    let map = (stores > identity.stores).then(|| saved_map::load(dir.path(), identity)).flatten();
    let others = map.iter().flat_map(|map| &map.nodes).filter(|node| node.incarnation != identity.incarnation);
    let others = Vec::from_iter(others.map(|node| node.stores));
    Ok(plan::check_growth((identity.stores, stores), &others, limits, open_files, disk)?)
}

/// Runs a node that may use `open_files` descriptors, until `owner` stops it. Changes no setting of the process.
fn run_for(mut owner: Owner, config: Config, runtime: Runtime, open_files: u64) -> Result<(), NodeError> {
    let is_embedded = matches!(owner, Owner::Embedder(_));
    let watchdog = Watchdog::start(runtime.handle(), owner.systemd());
    if Tls::must_wait(&config) && !wait_for_certificate(&mut owner, &config, &runtime)? {
        return Ok(());
    }
    let tls = Tls::new(&config)?.inspect(|tls| tls.start_refreshing(runtime.handle()));
    let allowed = affinity::allowed_cpus();
    let usable_cpus = affinity::usable_cpus(&allowed);
    let early_listener = listen_if_new(&config)?;
    let (mut dir, store_limits, memory) = open_within_budget(&config, usable_cpus, runtime.handle(), is_embedded)?;
    let stores = config.stores.unwrap_or(dir.identity().stores);
    let limits = plan::limits(open_files, stores).within(store_limits.buffer_bytes);
    let probes = Probes::run(supports_direct_io(dir.path()));
    let cores = plan::cores(&config, stores, &allowed, usable_cpus)?;
    // A node that cannot start its cores must fail before a cluster counts on it.
    cores.iter().filter_map(|core| core.cpu).filter(|cpu| !allowed.contains(cpu)).try_for_each(affinity::check)?;
    let host = plan::host(config.io_backend, &probes, cores.len())?;
    let listener = early_listener.map_or_else(|| listen(config.listen, BIND_TIMEOUT), Ok)?;
    check_growth(&dir, stores, &store_limits, open_files)?;
    tls.iter().try_for_each(|tls| tls.workers().start(stores))?;

    let monitor = Monitor::new(&config.name, &dir, stores, memory.clone(), tls.clone(), watchdog.clone());
    let port = cluster::Port { listener: &listener, limits, map: None, monitor: &monitor, tls: tls.as_ref() };
    LocalSet::new().block_on(&runtime, cluster::found_alone(&config, &mut dir, port))?;
    let Some(map) = enter_cluster(&mut owner, &config, &runtime, &mut dir, port)? else { return Ok(()) };
    if dir.identity().initialized_stores > 0 {
        runtime.block_on(cluster::refuse_copy(&config, &map, port))?;
    }
    let first_map = map.get();
    let membership = map.membership();

    // This step cannot be undone, so it follows every check that can refuse the start.
    dir.grow(stores)?;
    log_startup_summary(&config, membership, &dir, &probes, &host, &cores);
    warn_if_unoptimized();
    let gossip = crate::gossip::start(runtime.handle(), &config, map.clone(), dir.count_boot(), tls.clone());
    cluster::start_upkeep(runtime.handle(), &config, &dir, &map, tls.as_ref());
    runtime.spawn(report_descriptor_limit(map.clone(), stores, open_files));
    let facts = SharedFacts::start(runtime.handle(), dir.path(), &probes, &host, &cores, tls.clone());

    let (opened_tx, opened_rx) = unbounded_channel();
    let (exit_tx, exit_rx) = unbounded_channel();
    let launcher = CoreLauncher {
        factory: NodeStoreFactory {
            profile: config.profile(dir.identity().incarnation, stores, tls.as_ref().map(|tls| tls.member().key())),
            local_address: config.local_address(),
            map: first_map,
            initialized_stores: dir.identity().initialized_stores,
            limits: store_limits,
            opened_tx,
            context: StoreContext { disk_use: Arc::default(), gossip: gossip.clone(), map: map.clone(), memory, facts },
        },
        data_dir: dir.path(),
        host,
        spin: config.spin,
        limits,
        tls: tls.as_ref(),
        dialer: Tls::link_dialer(tls.as_ref()),
        runtime: runtime.handle().clone(),
        exit_tx,
    };
    let threads = launcher.start_all(&cores, &watchdog)?;
    let mailboxes = threads.iter().map(|(mailbox, _)| mailbox.clone()).collect();
    let _abort_on_return = is_embedded.then(|| embedded::AbortOnDrop(threads));
    Supervisor { dir, listener, cores, mailboxes, limits, owner, map, gossip, monitor, tls }
        .run(&runtime, opened_rx, exit_rx)
}

/// Logs the remedy once the cluster has so many stores that their reports would use up `open_files` descriptors.
async fn report_descriptor_limit(map: SharedMap, stores: u16, open_files: u64) {
    let needed = |map: &ClusterMap| plan::meta_leader_descriptors(stores, spreading::store_count(map));
    let mut maps = map.subscribe();
    let is_large = |map: &ClusterMap| spreading::is_large(map, spreading::SMALL_STORES_MAX);
    if maps.wait_for(|map| is_large(map) && needed(map) > open_files).await.is_ok() {
        tracing::warn!(
            "{open_files} file descriptors are too few to lead the meta group, to which every store connects; raise \
             `ulimit -n` to {}",
            (2 * needed(&map.get())).next_power_of_two()
        );
    }
}

/// Binds the port if the data directory is new. A new directory records its store count for good, so a first start must
/// not fail at the port afterwards. The lock of an existing one explains a second start better than the port does.
fn listen_if_new(config: &Config) -> Result<Option<TcpListener>, NodeError> {
    let is_new = !DataDir::exists(&config.data_dir);
    is_new.then(|| listen(config.listen, BIND_TIMEOUT)).transpose()
}

/// Blocks until the certificate is valid, and answers the probes meanwhile. Returns false if `owner` stops the node.
fn wait_for_certificate(owner: &mut Owner, config: &Config, runtime: &Runtime) -> Result<bool, NodeError> {
    let listener = listen(config.listen, BIND_TIMEOUT)?;
    LocalSet::new().block_on(runtime, async {
        let listener = tokio::net::TcpListener::from_std(listener);
        let listener = listener.map_err(|source| NodeError::Listen { address: config.listen, source })?;
        tokio::select! {
            () = Tls::wait_for_validity(config, owner.systemd()) => Ok(true),
            never = accept_only_http(listener, Monitor::serve_without_certificate) => match never {},
            _ = owner.next() => Ok(false),
        }
    })
}

/// Blocks until the node is a member, and returns its map. Returns `None` if `owner` stops the node first.
fn enter_cluster(
    owner: &mut Owner,
    config: &Config,
    runtime: &Runtime,
    dir: &mut DataDir,
    port: cluster::Port<'_>,
) -> Result<Option<SharedMap>, NodeError> {
    let watch = dir.watch();
    let entered = LocalSet::new().block_on(runtime, async {
        tokio::select! {
            // A member enters at the first poll, so only a node that has to wait reaches the second branch.
            biased;
            entered = cluster::enter(config, dir, port) => Ok(entered),
            never = owner.systemd().waiting() => match never {},
            displaced = watch.displaced() => Ok(Err(displaced.into())),
            stop = owner.next() => Err(stop.reason),
        }
    });
    entered.inspect_err(|reason| owner.announce_shutdown(reason)).ok().transpose()
}

/// Finds the memory budget, opens the data directory, and divides the budget among the directory's stores.
fn open_within_budget(
    config: &Config,
    usable_cpus: usize,
    runtime: &Handle,
    is_embedded: bool,
) -> Result<(DataDir, StoreLimits, Arc<NodeMemory>), NodeError> {
    let machine = Machine::detect();
    let budget = Budget::new(config.memory_bytes, machine.cgroup_limit_bytes(), machine.ram_bytes());
    let new_stores = plan::new_stores(config, usable_cpus, budget);
    // Check before a new directory records the store count. An existing one has at least one store.
    budget.store_limits(config.stores.unwrap_or(1), &config.store)?;
    let dir = DataDir::open(&config.data_dir, config.stores, new_stores)?;
    let stores = config.stores.unwrap_or(dir.identity().stores);
    let fitting_bytes = disk_bytes(dir.path()).map(|[_, total_bytes]| plan::segment_bytes(total_bytes, stores));
    let settings = StoreSettings { segment_bytes: config.store.segment_bytes.or(fitting_bytes), ..config.store };
    let limits = budget.store_limits(stores, &settings)?;
    tracing::info!(
        "the memory budget is {budget}; each store has up to {} MiB for memtables and {} MiB for its cache",
        limits.memtable_bytes_max() >> 20,
        limits.cache_bytes >> 20
    );
    Ok((dir, limits, NodeMemory::start(runtime, budget, stores, (!is_embedded).then_some(machine))))
}

/// The mailbox and the thread of a core that has started.
type Core = (Mailbox, JoinHandle<()>);

/// The settings shared by all core threads.
struct CoreLauncher<'a> {
    factory: NodeStoreFactory,
    data_dir: &'a Path,
    host: HostPlan,
    spin: Duration,
    limits: ConnLimits,
    tls: Option<&'a Tls>,
    dialer: Dialer,
    runtime: Handle,
    exit_tx: UnboundedSender<StoreExit>,
}

impl CoreLauncher<'_> {
    /// Starts every core. The launcher's senders are then dropped, so that the channels close with the cores.
    fn start_all(self, cores: &[CorePlan], watchdog: &Watchdog) -> Result<Vec<Core>, NodeError> {
        let mut started = Vec::new();
        for (number, core) in cores.iter().enumerate() {
            let (mailbox, thread) =
                self.start(number, core).map_err(|source| NodeError::Start { what: "a core thread", source })?;
            watchdog.watch(mailbox.clone(), core.stores.clone());
            started.push((mailbox, thread));
        }
        Ok(started)
    }

    /// Starts a core. If the backend was selected automatically and fails to start, falls back to epoll.
    fn start(&self, number: usize, core: &CorePlan) -> io::Result<Core> {
        match self.start_on(self.host.kind, number, core) {
            Err(e) if self.host.may_fall_back => {
                tracing::warn!(
                    "core {number} uses epoll, which is slower, because it cannot start on {}: {e}; allow io_uring \
                     and raise `ulimit -l`, or pass --io-backend epoll",
                    self.host.kind
                );
                self.factory.context.facts.record_fallback(&e);
                self.start_on(HostKind::Epoll, number, core)
            }
            started => started,
        }
    }

    fn start_on(&self, kind: HostKind, number: usize, core: &CorePlan) -> io::Result<Core> {
        let (mailbox, messages) = Mailbox::channel();
        let worker = self.tls.and_then(|tls| tls.workers().pick());
        let runtime = worker.map_or(&self.runtime, |worker| &worker.runtime).clone();
        let core = CoreConfig {
            number,
            cpu: core.cpu,
            spin: self.spin,
            data_dir: self.data_dir.to_owned(),
            stores: core.stores.clone(),
            dialer: CoreDialer::new(self.dialer.clone(), runtime, mailbox.clone()),
            mailbox: mailbox.clone(),
            messages,
            limits: self.limits,
        };
        Ok((mailbox, crate::host::start(kind, core, self.factory.clone(), self.exit_tx.clone())?))
    }
}

/// How long to retry binding an address that is in use.
///
/// The kernel tears down a killed process's io_uring instances asynchronously, and they hold its sockets until then. A
/// node that is restarted immediately would otherwise fail to bind its own port.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

/// Binds a non-blocking listener to `address`. Blocks and retries for up to `timeout` while the address is in use.
fn listen(address: SocketAddr, timeout: Duration) -> Result<TcpListener, NodeError> {
    let since = Instant::now();
    let mut logged = false;
    loop {
        match ringkv_process::listen(address) {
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

/// Warns of the demo's build, which could pass for a release.
fn warn_if_unoptimized() {
    if !ringkv_process::build::IS_OPTIMIZED {
        tracing::warn!(
            "this kvnode was built without optimization; for measurements and production, \
             use `cargo build --release --features s3`"
        );
    }
}

/// Logs one line with the probe results and the chosen settings. `kvctl demo` parses the I/O backend from it.
fn log_startup_summary(
    config: &Config,
    Membership { cluster, node }: Membership,
    dir: &DataDir,
    probes: &Probes,
    host: &HostPlan,
    cores: &[CorePlan],
) {
    let cpus: Vec<String> = cores.iter().filter_map(|c| c.cpu).map(|cpu| cpu.to_string()).collect();
    let pinned = if cpus.is_empty() { "not pinned".to_owned() } else { format!("pinned to CPU {}", cpus.join(",")) };
    let advertised = match &config.advertise_client {
        Some(for_clients) => format!("{} to nodes and {for_clients} to clients", config.advertise),
        None => config.advertise.to_string(),
    };
    tracing::info!(
        "node {} of cluster {cluster}: {} stores on {} cores, {pinned}, spin {} us; I/O backend {host} ({probes}); \
         data in {}; listening on {}, advertising {advertised}",
        node.0,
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
