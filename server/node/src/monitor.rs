//! The node's HTTP routes for monitoring: `/metrics`, `/livez` and `/readyz`. See `docs/operate/health.md`.
//!
//! The [`Monitor`] runs on the main thread. For each request it takes a snapshot of the node, for which every store
//! copies its measurements between two iterations. The stores therefore share nothing with it while they serve.
//!
//! - `http` serves one connection.
//! - `stores` asks the stores, and sums their answers.
//! - `readiness` decides whether the node serves.
//! - `process` reads the figures of the process and the disk, and `exposition` writes the metrics.

mod exposition;
mod http;
mod process;
mod readiness;
mod stores;

use crate::cluster::SharedMap;
use crate::data_dir::DataDir;
use crate::gossip::{GossipHandle, View};
use crate::host::core_thread::Mailbox;
use crate::memory::NodeMemory;
use crate::tls::{self, Tls};
use crate::watchdog::Watchdog;
use bytes::Bytes;
use process::Process;
use readiness::Phase;
use ringkv_net::Stream;
use ringkv_shard::host::Transport;
use ringkv_shard::metrics::{Gauges, Totals};
use ringkv_wire::ids::{KeyspaceId, NodeId};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, ReplicaRole, ShardInfo};
use ringkv_wire::store_status::{Cause, Stalls};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use stores::{StoreState, Stores};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Minimum interval between two snapshots. It bounds the work that a flood of requests causes on the stores.
const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(25);
/// The time for which the figures of the process are reused. Counting many file descriptors is slow.
const PROCESS_REUSE: Duration = Duration::from_secs(1);

/// Answers the HTTP requests to one node. Clones share their state.
#[derive(Clone)]
pub struct Monitor(Arc<Shared>);

struct Shared {
    name: String,
    data_dir: PathBuf,
    started: SystemTime,
    memory: Arc<NodeMemory>,
    tls: Option<Tls>,
    watchdog: Watchdog,
    /// Set once the node is a member and has started its cores.
    member: OnceLock<Member>,
    is_stopping: AtomicBool,
    /// Whether each store has exited.
    has_exited: Vec<AtomicBool>,
    /// The request that holds this lock takes the next snapshot for all that wait.
    cache: Mutex<Cache>,
}

struct Member {
    map: SharedMap,
    gossip: GossipHandle,
    /// The mailbox of each store's core, indexed by store number.
    mailboxes: Vec<Mailbox>,
}

impl Member {
    /// Returns whether the map lists a replica on this node that is not being moved.
    fn should_have_replicas(&self) -> bool {
        let map = self.map.get();
        let node = self.map.membership().node;
        let mut replicas = map.shards.on_node(node).flat_map(|shard| &shard.replicas);
        replicas.any(|replica| replica.store.node == node && replica.role == ReplicaRole::Staying)
    }
}

/// Returns the shard and the role of each replica that a store of `node` should host, without a pass over all shards.
fn replicas_on(map: &ClusterMap, node: NodeId) -> impl Iterator<Item = (&ShardInfo, ReplicaRole)> {
    let stores = map.node(node).into_iter().flat_map(NodeInfo::store_ids);
    stores.flat_map(move |store| {
        map.shards_on(store).filter_map(move |shard| Some((shard, map.replica_on(shard, store)?.role)))
    })
}

struct Cache {
    stores: Stores,
    /// The last snapshot, with the time at which it was begun.
    snapshot: Option<(Instant, Arc<Snapshot>)>,
    process: Option<(Instant, Process)>,
}

/// The state of the node at one time.
#[derive(Debug)]
struct Snapshot {
    name: String,
    started: SystemTime,
    /// The node's ID, its map and its gossip view, once it is a member.
    member: Option<(NodeId, Arc<ClusterMap>, Arc<View>)>,
    /// The reasons why the node does not serve. The list is empty if the node is ready.
    problems: Vec<String>,
    stores: Vec<StoreState>,
    totals: Totals,
    gauges: Gauges,
    keyspace_bytes: BTreeMap<KeyspaceId, u64>,
    conditions: Vec<Cause>,
    stalls: Vec<Stalls>,
    process: Process,
    tls: Option<tls::Report>,
    /// The body of `/metrics`, which the first request for it renders.
    page: OnceLock<Bytes>,
}

impl Monitor {
    /// Creates the monitor of the node `name`. It reports that the node waits to join, until [`Monitor::attach`].
    pub fn new(
        name: &str,
        dir: &DataDir,
        stores: u16,
        memory: Arc<NodeMemory>,
        tls: Option<Tls>,
        watchdog: Watchdog,
    ) -> Monitor {
        Monitor(Arc::new(Shared {
            name: name.to_owned(),
            data_dir: dir.path().to_owned(),
            started: SystemTime::now(),
            memory,
            tls,
            watchdog,
            member: OnceLock::new(),
            is_stopping: AtomicBool::new(false),
            has_exited: (0..stores).map(|_| AtomicBool::new(false)).collect(),
            cache: Mutex::new(Cache { stores: Stores::new(stores), snapshot: None, process: None }),
        }))
    }

    /// Connects the monitor to the running node. `mailboxes` has the mailbox of each store's core, by store number.
    pub fn attach(&self, map: SharedMap, gossip: GossipHandle, mailboxes: Vec<Mailbox>) {
        self.0.member.get_or_init(|| Member { map, gossip, mailboxes });
    }

    /// Returns the function with which the listener serves an HTTP connection.
    pub fn http_server(&self) -> impl AsyncFn(Stream, Transport) + use<> {
        let monitor = self.clone();
        async move |stream, transport| monitor.serve(stream, transport).await
    }

    /// Records that the node has begun to shut down.
    pub fn report_shutdown(&self) {
        self.0.is_stopping.store(true, Relaxed);
    }

    /// Records that `store` has exited.
    pub fn report_exit(&self, store: u16) {
        self.0.has_exited.get(usize::from(store)).into_iter().for_each(|has_exited| has_exited.store(true, Relaxed));
    }

    /// Returns a snapshot that was begun after this call, so that it reflects every reply that the caller has seen.
    async fn snapshot(&self) -> Arc<Snapshot> {
        let shared = &self.0;
        let asked = Instant::now();
        let mut cache = shared.cache.lock().await;
        match &cache.snapshot {
            Some((begun, snapshot)) if *begun > asked => return snapshot.clone(),
            Some((begun, _)) => tokio::time::sleep_until(*begun + SNAPSHOT_INTERVAL).await,
            None => {}
        }
        let begun = Instant::now();
        let member = shared.member.get();
        if let Some(member) = member {
            cache.stores.gather(&member.mailboxes, |store| shared.has_exited[store].load(Relaxed)).await;
        }
        let recent = cache.process.filter(|(at, _)| at.elapsed() < PROCESS_REUSE);
        let (_, process) =
            *cache.process.insert(recent.unwrap_or_else(|| (begun, Process::read(&shared.data_dir, &shared.memory))));
        let mut stores = cache.stores.states();
        let gauges = cache.stores.gauges();
        for (state, store) in stores.iter_mut().zip(0..).filter(|(state, _)| **state != StoreState::Stopped) {
            let has_failed = member.is_some_and(|member| member.gossip.has_store_failed(store));
            if shared.watchdog.is_stalled(store) {
                *state = StoreState::StalledCore;
            } else if *state == StoreState::Recovering && has_failed {
                *state = StoreState::Failed("it cannot open its files, and the node's log has the cause".into());
            }
        }
        let is_empty = gauges.raft_replicas + gauges.eventual_replicas == 0;
        let phase = match member.map(|member| member.map.exclusion()) {
            None => Phase::Joining,
            Some(Some(exclusion)) => Phase::Excluded(exclusion.to_string()),
            Some(None) if shared.is_stopping.load(Relaxed) => Phase::Stopping,
            Some(None) if is_empty && member.is_some_and(Member::should_have_replicas) => Phase::Starting,
            Some(None) => Phase::Running,
        };
        // An added store that the map does not list yet has nothing to serve.
        let listed = member.and_then(|member| Some(member.map.get().node(member.map.membership().node)?.stores));
        let listed = stores.len().min(listed.map_or(usize::MAX, usize::from));
        let tls = shared.tls.as_ref().map(Tls::report);
        let mut problems = readiness::problems(&phase, &stores[..listed], &gauges);
        problems.extend(tls.filter(|tls| tls.has_expired).map(|_| readiness::INVALID_CERTIFICATE.to_owned()));
        let snapshot = Arc::new(Snapshot {
            name: shared.name.clone(),
            started: shared.started,
            member: member.map(|member| (member.map.membership().node, member.map.get(), member.gossip.view())),
            problems,
            stores,
            keyspace_bytes: member.map(|member| cache.stores.keyspace_bytes(&member.map.get())).unwrap_or_default(),
            totals: cache.stores.totals().clone(),
            gauges,
            conditions: cache.stores.conditions(),
            stalls: cache.stores.stalls(),
            process,
            tls,
            page: OnceLock::new(),
        });
        cache.snapshot = Some((begun, snapshot.clone()));
        snapshot
    }
}
