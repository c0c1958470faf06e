//! A process of hollow nodes, which have a real node's protocol and no data.
//!
//! Toward real nodes and clients, they run the product's state machines for reports, greetings, backoff, gossip and
//! access control. What hollow stores would tell each other is modelled: maps spread through a file, a shard's leader
//! is its first live replica, and a move ends after a delay.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use bytes::Bytes;
use futures_util::future::{try_join, try_join_all};
use ringkv_wire::ids::{NodeId, Now, ShardId};
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_POOL, NodeInfo, NodeProfile, NodeState, ShardState};
use ringkv_wire::store_status::StoreStatus;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::task::{LocalSet, spawn_local};

mod links;
mod node;
mod requests;
mod status;
mod store;

use super::data_node;
use super::founding::META_NODES;
use node::Node;

pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The newest map that any hollow node has, as a meta message.
pub const MAP_FILE: &str = "hollow.map";
/// The status of a real store, from which hollow stores take the fields that they do not model.
pub const STATUS_FILE: &str = "status.json";
/// The real nodes would have their own cores, so they get the CPU before the hollow ones.
const NICENESS: i32 = 5;

/// The input of one process.
#[derive(Serialize, Deserialize)]
pub struct Spec {
    pub dir: PathBuf,
    pub name: String,
    pub nodes: Vec<NodeProfile>,
    /// The size of the default pool, without its replication.
    pub data_bytes: u64,
    /// The number of starts, including this one.
    pub boot: u32,
}

impl Spec {
    /// Returns the path of one of the process's files.
    pub fn path(&self, extension: &str) -> PathBuf {
        self.dir.join(format!("{}.{extension}", self.name))
    }

    /// Replaces the file at `path` atomically.
    fn publish(&self, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
        fs::write(self.path("new"), bytes)?;
        fs::rename(self.path("new"), path)
    }
}

/// The output of one process, which it writes to a file after each [`PROGRESS_INTERVAL`].
#[derive(Default, Serialize, Deserialize)]
pub struct Progress {
    /// Rises with each write.
    pub sequence: u64,
    /// The number of stores whose recent reports are confirmed, by the node of their meta leader.
    pub confirmed: BTreeMap<u32, usize>,
    /// The range of the numbers of nodes that the gossip of one node calls down.
    pub fewest_down: usize,
    pub most_down: usize,
    /// The following five describe the newest map, without the meta group.
    pub has_data_node: bool,
    pub unsettled_shards: usize,
    pub dead_nodes: usize,
    pub dead_replicas: usize,
    /// The fewest replicas of a node in this process's zone, in percent of the zone's mean.
    pub emptiest_node_percent: u64,
    pub join_epochs: BTreeSet<u64>,
    /// The cause of the last join with an unknown outcome.
    pub unknown_join: Option<String>,
    /// The size of all status replies.
    pub status_bytes: u64,
    /// The IDs of the first rounds of snapshots.
    pub pins: BTreeSet<u64>,
    pub longest_hold_ms: u64,
}

/// A map with its meta message.
struct KnownMap {
    map: Arc<ClusterMap>,
    message: Bytes,
    arrived_ns: u64,
}

impl KnownMap {
    fn decode(message: Bytes) -> anyhow::Result<KnownMap> {
        let MetaMessage::Map(map) = MetaMessage::decode(message.clone())? else { bail!("the message has no map") };
        Ok(KnownMap { map, message, arrived_ns: now().boot_ns })
    }
}

/// What the nodes of one process share.
struct Shared {
    spec: Spec,
    started_ns: u64,
    /// The process decodes each map only once.
    newest: RefCell<KnownMap>,
    nodes: RefCell<BTreeMap<NodeId, Rc<Node>>>,
    progress: RefCell<Progress>,
    status_template: OnceCell<StoreStatus>,
}

fn now() -> Now {
    let boot = clock_gettime(ClockId::Boottime);
    Now { boot_ns: boot.tv_sec as u64 * 1_000_000_000 + boot.tv_nsec as u64, wall_ms: wall_us() / 1_000 }
}

fn wall_us() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

fn sleep_until(boot_ns: u64) -> tokio::time::Sleep {
    tokio::time::sleep(Duration::from_nanos(boot_ns.saturating_sub(now().boot_ns)))
}

/// Runs the nodes of the [`Spec`] in the file `spec`, until one fails.
pub async fn run(spec: &Path) -> anyhow::Result<()> {
    let spec: Spec = serde_json::from_slice(&fs::read(spec)?)?;
    rustix::process::nice(NICENESS).context("cannot lower the priority")?;
    let newest = RefCell::new(KnownMap::decode(fs::read(spec.dir.join(MAP_FILE))?.into())?);
    let (nodes, progress, status_template) = Default::default();
    let shared = Rc::new(Shared { spec, started_ns: now().boot_ns, newest, nodes, progress, status_template });
    shared.summarize_map();
    let nodes = try_join_all(shared.spec.nodes.iter().map(|profile| spawn_node(shared.clone(), profile.clone())));
    let all = try_join(nodes, shared.follow_files());
    LocalSet::new().run_until(all).await.map(drop)
}

async fn spawn_node(shared: Rc<Shared>, profile: NodeProfile) -> anyhow::Result<()> {
    spawn_local(node::run(shared, profile)).await?
}

impl Shared {
    fn newest_map(&self) -> Arc<ClusterMap> {
        self.newest.borrow().map.clone()
    }

    /// Takes the map in the meta `message` if that is newer, and passes it to the other processes.
    fn receive_map(&self, message: Bytes) -> anyhow::Result<()> {
        let epoch = MetaMessage::map_epoch(&message).context("the map is of a later release")?;
        if epoch > self.newest_map().epoch {
            if epoch > self.published_epoch()? {
                self.spec.publish(&self.spec.dir.join(MAP_FILE), &message)?;
            }
            self.newest.replace(KnownMap::decode(message)?);
            self.summarize_map();
        }
        Ok(())
    }

    fn published_epoch(&self) -> anyhow::Result<u64> {
        let mut start = [0; 32];
        File::open(self.spec.dir.join(MAP_FILE))?.read_exact(&mut start)?;
        MetaMessage::map_epoch(&start).context("the file has no map")
    }

    fn summarize_map(&self) {
        let map = self.newest_map();
        let shards = || map.shards.iter().filter(|shard| shard.id != ShardId::META);
        let dead = Vec::from_iter(map.nodes.iter().filter(|node| node.state == NodeState::Dead).map(|node| node.id));
        let mut progress = self.progress.borrow_mut();
        progress.unsettled_shards = shards().filter(|shard| shard.state != ShardState::Settled).count();
        progress.has_data_node = map.nodes.iter().any(|node| node.name == data_node::NAME);
        progress.dead_nodes = dead.len();
        progress.dead_replicas = shards().flat_map(|shard| shard.stores()).filter(|it| dead.contains(&it.node)).count();

        let is_of_zone = |node: &&NodeInfo| self.spec.nodes.first().is_some_and(|own| own.rack == node.rack);
        let hollow = map.nodes.iter().skip(META_NODES.into()).filter(is_of_zone);
        let mut replicas = BTreeMap::from_iter(hollow.map(|node| (node.id, 0)));
        for store in shards().flat_map(|shard| shard.stores()) {
            replicas.entry(store.node).and_modify(|count| *count += 1);
        }
        let fewest = replicas.values().copied().min().unwrap_or(0);
        progress.emptiest_node_percent = 100 * fewest * replicas.len() as u64 / replicas.values().sum::<u64>().max(1);
    }

    /// Returns the size of one replica: the shard's share of the ring, to within 5%. Further pools are empty.
    fn shard_bytes(&self, map: &ClusterMap, shard: ShardId) -> u64 {
        let range = map.hash_range(shard);
        let positions = u64::from(range.end().0 - range.start().0) + 1;
        let percent = if shard.pool() == DEFAULT_POOL { 95 + u64::from(shard.0 % 11) } else { 0 };
        (self.spec.data_bytes >> 32) * positions / 100 * percent
    }

    /// Reads the maps of the other processes, and writes the progress.
    async fn follow_files(&self) -> anyhow::Result<()> {
        loop {
            if self.published_epoch()? > self.newest_map().epoch {
                self.receive_map(fs::read(self.spec.dir.join(MAP_FILE))?.into())?;
            }
            self.write_progress()?;
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    }

    fn write_progress(&self) -> anyhow::Result<()> {
        let nodes = self.nodes.borrow();
        let down = || nodes.values().map(|node| node.down_count());
        let mut progress = self.progress.borrow_mut();
        progress.sequence += 1;
        progress.fewest_down = down().min().unwrap_or(0);
        progress.most_down = down().max().unwrap_or(0);
        progress.confirmed.clear();
        for leader in nodes.values().flat_map(|node| node.stores()).filter_map(|store| store.confirmed_leader()) {
            *progress.confirmed.entry(leader.node.0).or_default() += 1;
        }
        Ok(self.spec.publish(&self.spec.path("progress"), &serde_json::to_vec(&*progress)?)?)
    }
}
