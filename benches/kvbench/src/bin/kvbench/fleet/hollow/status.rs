//! The status of a hollow store. It starts from that of a real store, so that it has the same size.

use ringkv_core::gossip::NodeStatus;
use ringkv_core::space::Watermark;
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::client::StatusRequest;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole, ShardInfo};
use ringkv_wire::store_status::host::Facts;
use ringkv_wire::store_status::{
    DiskItem, DiskUse, FollowerStatus, GossipMember, GossipView, ReplicaLoad, ReplicaSize, Role, ShardStatus,
    StoreStatus, Usage, named_counters,
};

use super::store::Store;
use super::{STATUS_FILE, now};

/// The last index of every replica. It has as many digits as that of a full shard.
pub(super) const LOG_INDEX: u64 = 33_554_432;
const RECORD_BYTES: u64 = 1 << 10;

impl Store {
    pub fn status_json(&self, request: StatusRequest) -> anyhow::Result<String> {
        Ok(match request {
            StatusRequest::Clock => now().wall_ms.to_string(),
            StatusRequest::Usage => serde_json::to_string(&Usage::default())?,
            _ => self.status(request)?.into_json(request),
        })
    }

    fn template(&self) -> anyhow::Result<&StoreStatus> {
        let shared = &self.node.shared;
        if let Some(template) = shared.status_template.get() {
            return Ok(template);
        }
        let mut real = StoreStatus::from_json(&std::fs::read_to_string(shared.spec.dir.join(STATUS_FILE))?)?;
        real.gossip = Some(GossipView::default());
        real.conditions.clear();
        real.disk_full = false;
        Ok(shared.status_template.get_or_init(|| real))
    }

    fn status(&self, request: StatusRequest) -> anyhow::Result<StoreStatus> {
        let map = self.map();
        let mut status = self.template()?.clone();
        status.shorten(request);
        status.store = self.id;
        status.node = self.id.node;
        status.epoch = map.epoch;
        status.uptime_ms = (now().boot_ns - self.node.shared.started_ns) / 1_000_000;
        status.shards = self.shards(&map).map(|shard| self.replica_status(&map, shard)).collect();
        let load = |it: &ShardStatus| ReplicaLoad {
            shard: it.shard,
            reads: 0,
            writes: 0,
            keys: it.table_bytes / RECORD_BYTES,
        };
        status.load = status.shards.iter().map(load).collect();
        let peers = self.shards(&map).flat_map(|shard| shard.stores());
        status.unlinked_peers = peers.filter(|peer| self.node.is_down(peer.node)).collect();
        let disk = self.disk(&status.shards);
        status.engine.insert("table_bytes".to_owned(), disk.bytes(DiskItem::LiveKeys));
        status.spare_bytes = Some(disk.free_bytes.saturating_sub(disk.low_watermark_bytes));
        status.disk = Some(disk);
        status.gossip = status.gossip.is_some().then(|| self.gossip_view());
        status.host.iter_mut().for_each(|facts| self.describe_machine(facts));
        Ok(status)
    }

    fn replica_status(&self, map: &ClusterMap, shard: &ShardInfo) -> ShardStatus {
        let leader = self.node.leader_of(shard);
        let is_leader = leader == Some(self.id);
        let follower = |store: StoreId| {
            let silent_ms = if self.node.is_down(store.node) { 10_000 } else { 10 };
            FollowerStatus { store, matched: LOG_INDEX, silent_ms, needs_snapshot: false }
        };
        let joining = shard.replicas.iter().filter(|replica| replica.role == ReplicaRole::Joining);
        ShardStatus {
            shard: shard.id,
            replica: map.replica_on(shard, self.id).map(|replica| replica.id).unwrap_or_default(),
            role: if is_leader { Role::Leader } else { Role::Follower },
            term: 1,
            leader,
            commit: LOG_INDEX,
            applied: LOG_INDEX,
            last: LOG_INDEX,
            compacted_index: LOG_INDEX,
            log_time_ms: now().wall_ms,
            voters: shard.previous().map(|replica| replica.store).collect(),
            learners: joining.map(|replica| replica.store).collect(),
            table_bytes: self.node.shared.shard_bytes(map, shard.id),
            followers: shard.stores().filter(|&store| is_leader && store != self.id).map(follower).collect(),
            ..ShardStatus::default()
        }
    }

    fn disk(&self, replicas: &[ShardStatus]) -> DiskUse {
        let reserve_bytes = self.node.reserve_bytes();
        let largest_keyspace = self.map().keyspaces.first().map(|keyspace| keyspace.id);
        let size = |it: &ShardStatus| ReplicaSize { shard: it.shard, bytes: it.table_bytes, largest_keyspace };
        let mut disk = DiskUse {
            total_bytes: self.node.disk_bytes(),
            free_bytes: self.node.free_bytes(),
            reserve_bytes,
            low_watermark_bytes: Watermark::Low.free_bytes(reserve_bytes),
            high_watermark_bytes: Watermark::High.free_bytes(reserve_bytes),
            replicas: replicas.iter().map(size).collect(),
            ..DiskUse::default()
        };
        disk.add(DiskItem::LiveKeys, replicas.iter().map(|replica| replica.table_bytes).sum());
        disk
    }

    fn gossip_view(&self) -> GossipView {
        let gossip = self.node.gossip.borrow();
        let member = |NodeStatus { node, state, boot, details, phi }: NodeStatus<'_>| GossipMember {
            node,
            state,
            boot,
            phi,
            address: details.address.clone(),
            failed_stores: Vec::new(),
        };
        let nodes = gossip.nodes(now()).map(member).collect();
        GossipView { nodes, counters: named_counters(gossip.counters().named()), stopped: None }
    }

    /// Gives the node a machine of its own, with one core for each store.
    fn describe_machine(&self, facts: &mut Facts) {
        let stores = u64::from(self.node.profile.stores);
        facts.boot_id = Some(self.node.profile.name.clone());
        facts.clock.wall_ms = now().wall_ms;
        facts.cpus = Some(stores);
        facts.disk.total_bytes = Some(self.node.disk_bytes());
        facts.disk.free_bytes = Some(self.node.free_bytes());
        if let Some(node) = &mut facts.node {
            node.stores = stores;
            node.cores = stores;
        }
    }
}
