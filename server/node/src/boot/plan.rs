//! Startup decisions as pure functions: store placement, CPU pinning, the I/O backend and resource limits.

use crate::boot::probe::Probes;
use crate::config::{Config, ConfigError, Cores, IoBackendChoice, Pin};
use crate::host::HostKind;
use crate::host::core_thread::{ConnLimits, PEER_SOCKETS};
use crate::memory::Budget;
use ringkv_core::space::default_reserve_bytes;
use ringkv_shard::config::StoreLimits;
use ringkv_storage::disk::file_cache;
use ringkv_wire::limits::STORES_MAX;
use ringkv_wire::store_status::host::memlock_bytes_needed;

/// File descriptors of the main thread: the standard streams, its runtime, the listener, gossip and the directory lock.
const NODE_DESCRIPTORS: u64 = 16;
/// File descriptors of a store: its event loop, WAL and manifest, the tables that it writes, and admin connections.
const STORE_DESCRIPTORS: u64 = 24;
/// Minimum number of clients, and of pending handshakes, per store.
const CONNS_MIN: usize = 4;
/// The peers of a store in a large cluster: the default shard count gives it 8 replicas, each with 2 others.
const USUAL_PEERS_MAX: u64 = 16;
/// Peers keep 1 in this number of a store's sockets.
const PEER_SHARE: usize = 4;

/// The plan for one core thread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorePlan {
    /// The CPU to pin the thread to, if any.
    pub cpu: Option<usize>,
    /// The numbers of the stores that run on the thread.
    pub stores: Vec<u16>,
}

/// Returns the configured number of core threads. The default is `usable_cpus`, the CPUs within the quota.
fn requested_cores(config: &Config, usable_cpus: usize) -> usize {
    match &config.cores {
        Some(Cores::Count(n)) => *n,
        Some(Cores::Cpus(cpus)) => cpus.len(),
        None => usable_cpus,
    }
}

/// Returns the store count of a new node: the configured one, or one per core as far as `budget` allows.
pub fn new_stores(config: &Config, usable_cpus: usize, budget: Budget) -> u16 {
    let default = requested_cores(config, usable_cpus).min(budget.default_stores_max());
    config.stores.unwrap_or(default.clamp(1, STORES_MAX.into()) as u16)
}

/// Assigns `stores` stores to core threads round-robin and selects a CPU for each thread.
///
/// The result has at most one thread per store. `allowed` lists the CPUs of the affinity mask, the best first, and the
/// process's quota covers `usable_cpus` of them. A node under a quota, or with fewer stores than CPUs, probably shares
/// the machine. It is not pinned by default, because all such nodes would choose the same CPUs.
///
/// # Errors
/// Fails if the configured CPU list is too short. It may name CPUs outside `allowed`, such as isolated ones.
pub fn cores(
    config: &Config,
    stores: u16,
    allowed: &[usize],
    usable_cpus: usize,
) -> Result<Vec<CorePlan>, ConfigError> {
    let count = requested_cores(config, usable_cpus).clamp(1, usize::from(stores).max(1));
    let is_shared = usable_cpus < allowed.len() || (config.cores.is_none() && count < allowed.len());
    let cpus = match (&config.pin, &config.cores) {
        (Pin::None, _) => Vec::new(),
        (Pin::Cpus(cpus), _) | (Pin::Auto, Some(Cores::Cpus(cpus))) => {
            if cpus.len() < count {
                return Err(ConfigError(format!("pin: {} CPUs listed for {count} core threads", cpus.len())));
            }
            cpus.clone()
        }
        (Pin::Auto, _) if count <= allowed.len() && !is_shared => allowed.to_vec(),
        (Pin::Auto, _) => Vec::new(),
    };
    let stores_of = |core: usize| (0..stores).filter(|store| usize::from(*store) % count == core).collect();
    Ok((0..count).map(|core| CorePlan { cpu: cpus.get(core).copied(), stores: stores_of(core) }).collect())
}

/// The selected I/O backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPlan {
    /// The host implementation to start.
    pub kind: HostKind,
    /// The reason why automatic selection chose epoll instead of glommio.
    pub fallback_reason: Option<String>,
    /// Whether a core that fails to start on this backend may fall back to epoll.
    pub may_fall_back: bool,
}

impl std::fmt::Display for HostPlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.fallback_reason {
            None => write!(f, "{}", self.kind),
            Some(reason) => write!(f, "{} because {reason}", self.kind),
        }
    }
}

/// Selects the I/O backend of `cores` core threads.
///
/// `RLIMIT_MEMLOCK` applies per user, so other processes may leave too little. A core then fails to start on glommio.
///
/// # Errors
/// Fails if `choice` is glommio, but io_uring is unavailable or the limit on locked memory is too low.
pub fn host(choice: IoBackendChoice, probes: &Probes, cores: usize) -> Result<HostPlan, ConfigError> {
    let needed_bytes = memlock_bytes_needed(cores as u64);
    let fast = match &probes.uring {
        Err(_) => Err("io_uring is unavailable".to_owned()),
        Ok(()) if probes.lockable_bytes.is_some_and(|bytes| bytes < needed_bytes) => {
            Err(format!("io_uring needs {} KiB of locked memory", needed_bytes >> 10))
        }
        Ok(()) => Ok(HostKind::Glommio),
    };
    let (kind, fallback_reason) = match (choice, fast) {
        (IoBackendChoice::Epoll, _) => (HostKind::Epoll, None),
        (IoBackendChoice::Auto, Err(fallback_reason)) => (HostKind::Epoll, Some(fallback_reason)),
        (IoBackendChoice::Auto | IoBackendChoice::Glommio, Ok(kind)) => (kind, None),
        (IoBackendChoice::Glommio, Err(e)) => {
            return Err(ConfigError(format!("cannot use glommio: {e} ({probes}); use --io-backend epoll")));
        }
    };
    Ok(HostPlan { kind, fallback_reason, may_fall_back: choice == IoBackendChoice::Auto && kind != HostKind::Epoll })
}

/// Returns connection limits that fit the process's limit of `open_files` descriptors.
///
/// The file cache and the fixed needs of the stores come first. Of the rest, peers keep 25%, pending handshakes get
/// 12.5%, and clients get the remainder. Both limits are at least 4 per store and at most the default. The node's
/// listener gets the handshakes of all stores together.
pub fn limits(open_files: u64, stores: u16) -> ConnLimits {
    let stores = stores.max(1);
    let shared = open_files.saturating_sub(file_cache::capacity(open_files) + NODE_DESCRIPTORS);
    let sockets = (shared / u64::from(stores)).saturating_sub(STORE_DESCRIPTORS);
    let sockets = usize::try_from(sockets).unwrap_or(usize::MAX);
    let limits = ConnLimits::default();
    let handshakes = (sockets / 8).clamp(CONNS_MIN, limits.handshakes_max);
    let clients_max = (sockets - sockets / PEER_SHARE).saturating_sub(handshakes).clamp(CONNS_MIN, limits.clients_max);
    ConnLimits { handshakes_max: handshakes * usize::from(stores), clients_max, ..limits }
}

/// Returns the descriptors that a node with `stores` stores needs to lead the meta group, without any client.
pub fn meta_leader_descriptors(stores: u16, cluster_stores: usize) -> u64 {
    let of_stores = u64::from(stores) * (STORE_DESCRIPTORS + USUAL_PEERS_MAX * PEER_SOCKETS);
    // The file cache takes a quarter of the limit.
    ((NODE_DESCRIPTORS + of_stores + cluster_stores as u64) * 4).div_ceil(3)
}

/// Returns the default size of a WAL segment on a file system of `total_bytes`. The preallocated segments of its
/// `stores` would otherwise fill a small one.
pub fn segment_bytes(total_bytes: u64, stores: u16) -> u64 {
    let share_bytes = total_bytes / u64::from(stores.max(1)) / 32;
    1 << share_bytes.clamp(4 << 20, StoreLimits::default().segment_bytes).ilog2()
}

/// Checks that a node can go from `before` to `stores` stores. `others` has the store count of each other node, and
/// `disk` the free and the total bytes, if known.
pub fn check_growth(
    (before, stores): (u16, u16),
    others: &[u16],
    limits: &StoreLimits,
    open_files: u64,
    disk: Option<[u64; 2]>,
) -> Result<(), ConfigError> {
    let added @ 1.. = u64::from(stores.saturating_sub(before)) else { return Ok(()) };
    let refuse =
        |problem| Err(ConfigError(format!("cannot grow to {stores} stores: {problem}, or restore --stores {before}")));
    // The other nodes usually grow too. Clients may take all sockets beyond the peers' share, so that must suffice.
    let peers: u64 = others.iter().map(|&count| u64::from(count.max(stores))).sum();
    let sockets = peers.clamp(1, USUAL_PEERS_MAX) * PEER_SOCKETS * PEER_SHARE as u64;
    let descriptors = u64::from(stores) * (STORE_DESCRIPTORS + sockets) + NODE_DESCRIPTORS;
    if open_files < descriptors + file_cache::capacity(open_files) {
        let wanted = (descriptors * 4).div_ceil(3).next_power_of_two();
        return refuse(format!("{open_files} file descriptors are too few; raise `ulimit -n` to {wanted}"));
    }
    let Some([free_bytes, total_bytes]) = disk else { return Ok(()) };
    let default_bytes = default_reserve_bytes(total_bytes, u64::from(stores) * limits.working_disk_bytes());
    let needed_bytes =
        limits.disk_reserve_bytes.unwrap_or(default_bytes).saturating_add(added * limits.working_disk_bytes());
    if free_bytes < needed_bytes {
        let needed = needed_bytes >> 20;
        let free = free_bytes >> 20;
        return refuse(format!(
            "they need {needed} MiB of disk space with the reserve, but {free} are free; add space"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    fn config(args: &str) -> Config {
        let base = "kvnode --data-dir /nowhere --listen 127.0.0.1:7000 ";
        let args = format!("{base}{args}");
        Config::load(crate::config::Flags::try_parse_from(args.split_whitespace()).unwrap()).unwrap()
    }

    fn plan(args: &str, stores: u16, allowed: &[usize]) -> Vec<(Option<usize>, Vec<u16>)> {
        let plans = cores(&config(args), stores, allowed, allowed.len()).unwrap();
        plans.into_iter().map(|p| (p.cpu, p.stores)).collect()
    }

    #[test]
    fn stores_are_spread_over_any_number_of_cores() {
        assert_eq!(plan("", 2, &[0, 1]), [(Some(0), vec![0]), (Some(1), vec![1])]);
        assert_eq!(plan("--cores 1", 4, &[3, 5]), [(Some(3), vec![0, 1, 2, 3])]);
        assert_eq!(plan("--cores 2", 3, &[0, 1]), [(Some(0), vec![0, 2]), (Some(1), vec![1])]);
        // Cores without a store are not started.
        assert_eq!(plan("--cores 4", 2, &[0, 1]).len(), 2);
    }

    #[test]
    fn cores_are_pinned_as_configured() {
        assert_eq!(plan("--pin none", 2, &[0, 1]), [(None, vec![0]), (None, vec![1])]);
        assert_eq!(plan("--pin 1,0", 2, &[0, 1]), [(Some(1), vec![0]), (Some(0), vec![1])]);
        assert_eq!(plan("--cores 1,", 2, &[0, 1]), [(Some(1), vec![0, 1])]);
        // With more threads than CPUs, no thread is pinned.
        assert_eq!(plan("--cores 2", 2, &[0]), [(None, vec![0]), (None, vec![1])]);
        assert!(cores(&config("--pin 1"), 2, &[0, 1], 2).is_err());
        assert_eq!(plan("--cores 6-7", 2, &[0, 1]), [(Some(6), vec![0]), (Some(7), vec![1])]);
    }

    #[test]
    fn defaults_on_a_large_host_follow_the_quota_and_the_memory_limit() {
        let allowed: Vec<usize> = (0..64).collect();
        let threads_and_pins = |usable_cpus, limit_bytes| {
            let stores = new_stores(&config(""), usable_cpus, Budget::new(None, limit_bytes, 256 << 30));
            let plans = cores(&config(""), stores, &allowed, usable_cpus).unwrap();
            (plans.len(), plans.iter().filter_map(|plan| plan.cpu).count())
        };
        assert_eq!(threads_and_pins(64, None), (64, 64));
        assert_eq!(threads_and_pins(2, None), (2, 0));
        assert_eq!(threads_and_pins(64, Some(512 << 20)), (1, 0));
    }

    #[test]
    fn io_uring_needs_the_permission_and_locked_memory_for_all_cores() {
        let probes = |lockable_bytes| Probes { uring: Ok(()), direct_io: true, lockable_bytes };
        let automatic = |limit, cores| host(IoBackendChoice::Auto, &probes(limit), cores).unwrap().to_string();
        assert_eq!(automatic(None, 1024), "glommio");
        assert_eq!(automatic(Some(8 << 20), 64), "glommio");
        assert_eq!(automatic(Some(8 << 20), 128), "epoll because io_uring needs 12288 KiB of locked memory");
        assert!(host(IoBackendChoice::Glommio, &probes(Some(64 << 10)), 1).is_err());
        let forbidden = Probes { uring: Err("EPERM".into()), ..probes(None) };
        assert_eq!(host(IoBackendChoice::Auto, &forbidden, 1).unwrap().kind, HostKind::Epoll);
        assert!(host(IoBackendChoice::Glommio, &forbidden, 1).unwrap_err().to_string().contains("EPERM"));
    }

    #[test]
    fn limits_on_peers_follow_the_size_of_the_cluster() {
        let admits = |stores| limits(1 << 20, 32).admits(ringkv_wire::hello::Role::Store, 0, 18_000, stores);
        assert_eq!([3, 9_000].map(admits), [false, true]);
        assert_eq!([3, 1_024, 9_000].map(|stores| limits(20_000, 1).handshakes_for(stores)), [256, 1_024, 2_048]);
    }

    #[test]
    fn low_fd_limit_lowers_client_limit() {
        assert_eq!(limits(1 << 20, 1).clients_max, ConnLimits::default().clients_max);
        assert_eq!(limits(1024, 2).clients_max, 220);
        assert_eq!(limits(0, 2).clients_max, CONNS_MIN);
    }

    #[test]
    fn growth_is_accepted_only_if_the_peers_fit_beside_all_clients() {
        let may_grow = |open_files| check_growth((1, 4), &[4, 4], &StoreLimits::default(), open_files, None).is_ok();
        let open_files = (0..8192).find(|&open_files| may_grow(open_files)).unwrap();
        let limits = limits(open_files, 4);
        let clients = (limits.clients_max * 4 + limits.handshakes_max) as u64;
        let files = file_cache::capacity(open_files) + NODE_DESCRIPTORS + STORE_DESCRIPTORS * 4;
        assert!(files + clients + 4 * 8 * 6 <= open_files, "{open_files} descriptors lack the links to 8 peers");
    }

    #[test]
    fn clients_leave_descriptors_for_tables_and_peers() {
        for (open_files, stores) in [(256, 2), (1024, 1), (1024, 16), (20_000, 2), (65_536, 64)] {
            let limits = limits(open_files, stores);
            let clients = (limits.clients_max * usize::from(stores) + limits.handshakes_max) as u64;
            let files = file_cache::capacity(open_files) + NODE_DESCRIPTORS + STORE_DESCRIPTORS * u64::from(stores);
            assert!(clients <= (open_files - files) * 4 / 5, "{open_files} descriptors, {stores} stores");
        }
    }
}
