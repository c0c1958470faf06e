//! A cluster map and the reports of its stores, for the unit tests of this crate and of kvctl.

use ringkv_admin::health::{Cause, Health, ShardState, Verdict};
use ringkv_admin::{ClusterMap, NoStatus, Replies, Survey};
use ringkv_wire::eventual::status::ReplicaStatus;
use ringkv_wire::eventual::{EventualPool, EventualSetting, Resolve};
use ringkv_wire::ids::{ClusterId, KeyspaceId, NodeId, ReplicaId, ShardId, StoreId};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{self, KeyspaceInfo, NodeInfo, PoolInfo, ReplicaInfo, ReplicaRole, ShardInfo};
use ringkv_wire::store_status::host::{Clock, Disk, Facts, Limits, Memory, Node};
use ringkv_wire::store_status::{FollowerStatus, Role, ShardStatus, StoreStatus};

pub const MIB: u64 = 1 << 20;
pub const GIB: u64 = 1 << 30;
pub const TERM: u64 = 5;
pub const COMMIT: u64 = 100_000;
pub const LOG_TIME_MS: u64 = 1_000_000;

/// A map and the reports of its stores. They start out healthy, and a test edits them.
pub struct Scene {
    pub map: ClusterMap,
    pub replies: Replies,
}

impl Scene {
    /// Returns a healthy cluster with one store per node, in which the first replica of each shard leads.
    pub fn new(nodes: u32, replicas: u8, shard_bits: u8) -> Scene {
        Scene::with_pools(nodes, &[PoolInfo { id: 1, replicas, shard_bits, eventual: None }])
    }

    pub fn with_pools(nodes: u32, pools: &[PoolInfo]) -> Scene {
        let node = |id| NodeInfo::new(NodeId(id), format!("127.0.0.{id}:7400").parse().unwrap(), 1);
        let nodes: Vec<NodeInfo> = (1..=nodes).map(node).collect();
        Scene::with_map(ClusterMap::from_members(ClusterId([1; 16]), &nodes, &[], pools))
    }

    /// Returns a healthy cluster with a meta group, in which node `n` is in the rack `z{n % racks}`.
    pub fn with_racks(nodes: u32, stores: u16, racks: u32, shard_bits: u8) -> Scene {
        let node = |id: u32| NodeInfo {
            rack: format!("z{}", id % racks),
            ..NodeInfo::new(NodeId(id), format!("db{id}:7400").parse().unwrap(), stores)
        };
        let meta = PoolInfo { id: 0, replicas: 3, shard_bits: 0, eventual: None };
        let pools = [meta, PoolInfo { id: 1, shard_bits, ..meta }];
        Scene::with_map(ClusterMap::from_members(
            ClusterId([1; 16]),
            &Vec::from_iter((1..=nodes).map(node)),
            &[],
            &pools,
        ))
    }

    pub fn with_map(map: ClusterMap) -> Scene {
        let report = |id: StoreId| StoreStatus {
            store: id,
            node: id.node,
            host: Some(laptop()),
            shards: map.shards_on(id).map(|shard| healthy_replica(shard, id)).collect(),
            ..StoreStatus::default()
        };
        let replies = map.stores().map(|id| (id, Ok(report(id)))).collect();
        Scene { replies, map }
    }

    /// Returns a healthy cluster with one last-writer-wins shard of three replicas.
    pub fn eventual(nodes: u32) -> Scene {
        let eventual = Some(EventualPool { created_epoch: 1, owners: 3 });
        let mut scene = Scene::with_pools(nodes, &[PoolInfo { id: 1, replicas: 3, shard_bits: 0, eventual }]);
        let eventual = Some(EventualSetting { resolve: Resolve::Lww, read_quorum: None, write_quorum: None });
        let id = KeyspaceId(1);
        let name = "cache".to_owned();
        let routing = Routing::Whole;
        scene.map.keyspaces.push(KeyspaceInfo { id, name, pool: 1, routing, watch: None, eventual });
        let shard = scene.map.shards[0].id;
        let replica = ReplicaId(1);
        let status = ReplicaStatus { shard, replica, is_listed: true, agreed_ms: Some(900), ..Default::default() };
        for at in 0..3 {
            scene.store(at).shards.clear();
            scene.store(at).eventual.replicas.push(status.clone());
        }
        scene
    }

    /// Returns the report of eventual replica number `at`.
    pub fn owner(&mut self, at: usize) -> &mut ReplicaStatus {
        &mut self.store(at).eventual.replicas[0]
    }

    /// Returns the store of replica number `at` of the first shard. Replica 0 leads.
    pub fn id(&self, at: usize) -> StoreId {
        self.map.shards[0].replicas[at].store
    }

    pub fn store(&mut self, at: usize) -> &mut StoreStatus {
        self.replies.get_mut(&self.id(at)).unwrap().as_mut().unwrap()
    }

    pub fn replica(&mut self, at: usize) -> &mut ShardStatus {
        &mut self.store(at).shards[0]
    }

    /// Returns the leader's view of replica number `at`.
    pub fn view(&mut self, at: usize) -> &mut FollowerStatus {
        &mut self.replica(0).followers[at - 1]
    }

    /// Makes a store stop answering both kvctl and its leaders.
    pub fn kill(&mut self, id: StoreId) {
        self.replies.insert(id, Err(NoStatus::NoAnswer("timed out".to_owned())));
        let views = self.replies.values_mut().flatten().flat_map(|s| &mut s.shards).flat_map(|s| &mut s.followers);
        views.filter(|view| view.store == id).for_each(|view| view.silent_ms = 60_000);
    }

    /// Returns the stores of these replicas.
    pub fn ids(&self, replicas: &[usize]) -> Vec<StoreId> {
        replicas.iter().map(|&at| self.id(at)).collect()
    }

    /// Lists a move of replica number `from` to the store `to` in the map.
    pub fn start_move(&mut self, from: usize, to: StoreId) {
        let replicas = &mut self.map.shards[0].replicas;
        replicas[from].role = ReplicaRole::Leaving;
        replicas.push(ReplicaInfo { store: to, id: ReplicaId(3), role: ReplicaRole::Joining });
    }

    /// Lists the children of `parent` in the map. No store has created them yet.
    pub fn start_split(&mut self, parent: ShardId) {
        let at = self.map.shard_index(parent).unwrap();
        for id in self.map.children_of(parent).unwrap() {
            let start = *self.map.hash_range(id).start();
            let state = topology::ShardState::Forming;
            self.map.shards.push(ShardInfo { id, start, state, ..self.map.shards[at].clone() });
        }
        self.map.shards[at].state = topology::ShardState::Splitting;
        self.map.shards.sort_by_key(|shard| shard.id);
    }

    /// Removes the parents from the map, and makes all replicas healthy.
    pub fn finish_splits(&mut self) {
        self.map.shards.retain(|shard| shard.state != topology::ShardState::Splitting);
        self.map.shards.iter_mut().for_each(|shard| shard.state = topology::ShardState::Settled);
        *self = Scene::with_map(self.map.clone());
    }

    /// Makes the store of the joining replica number `at` host it and answer the leader.
    pub fn host_joining(&mut self, at: usize) {
        self.store(at).shards = vec![ShardStatus { replica: ReplicaId(3), ..self.replica(1).clone() }];
        let view = FollowerStatus { store: self.id(at), ..self.view(1).clone() };
        self.replica(0).followers.push(view);
    }

    /// Puts follower number `at` behind its leader.
    pub fn lag(&mut self, at: usize, entries: u64, ms: u64) {
        self.view(at).matched = COMMIT - entries;
        let replica = self.replica(at);
        replica.commit = COMMIT - entries;
        replica.applied = COMMIT - entries;
        replica.log_time_ms = LOG_TIME_MS - ms;
    }

    /// Returns a copy of the map and the reports, with their assessment.
    pub fn survey(&self) -> Survey {
        Survey::new(self.map.clone(), self.replies.clone())
    }

    /// Asserts the state of the first shard, the verdict and all causes.
    #[track_caller]
    pub fn expect(&self, state: ShardState, verdict: Verdict, causes: &[Cause]) -> Health {
        let health = self.survey().health;
        let found: Vec<Cause> = health.problems.keys().copied().collect();
        assert_eq!((health.shards[0].state, health.verdict(), &found[..]), (state, verdict, causes));
        health
    }
}

fn healthy_replica(shard: &ShardInfo, id: StoreId) -> ShardStatus {
    let leads = shard.replicas[0].store == id;
    let view = |store: StoreId| FollowerStatus { store, matched: COMMIT, silent_ms: 20, needs_snapshot: false };
    ShardStatus {
        shard: shard.id,
        role: if leads { Role::Leader } else { Role::Follower },
        term: TERM,
        leader: Some(shard.replicas[0].store),
        replica: ReplicaId(1),
        voters: shard.stores().collect(),
        commit: COMMIT,
        applied: COMMIT,
        last: COMMIT,
        log_time_ms: LOG_TIME_MS,
        followers: shard.stores().skip(1).filter(|_| leads).map(view).collect(),
        ..ShardStatus::default()
    }
}

/// Returns the facts of a node on a laptop with the defaults of a Linux distribution.
pub fn laptop() -> Facts {
    let release = env!("CARGO_PKG_VERSION").to_owned();
    let io_backend = "glommio".to_owned();
    Facts {
        node: Some(Node { release, stores: 8, cores: 8, io_backend, ..Node::default() }),
        boot_id: Some("laptop".to_owned()),
        kernel: Some("6.1.0-13-amd64".to_owned()),
        io_uring_error: None,
        cpus: Some(8),
        limits: Limits { open_files: Some(524_288), locked_bytes: Some(8 * MIB), ..Limits::default() },
        memory: Memory { ram_bytes: 8 * GIB, spare_bytes: Some(1), ..Memory::default() },
        disk: Disk {
            file_system: Some("xfs".to_owned()),
            total_bytes: Some(500 * GIB),
            free_bytes: Some(20 * GIB),
            direct_io: true,
            fsync_us: Some(7_000),
            ..Disk::default()
        },
        clock: Clock { wall_ms: 1_800_000_000_000, source: Some("tsc".to_owned()), is_synchronized: Some(true) },
    }
}
