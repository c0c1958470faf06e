//! Describes the nodes, pools, shards and hot keys of one moment.

use std::collections::BTreeMap;

use ringkv_admin::Survey;
use ringkv_admin::health::{ReplicaHealth, ShardHealth, ShardState, answers, notes, store_problem};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::ring::topology::{ClusterMap, META_POOL, NodeInfo, PoolInfo, ReplicaInfo, ShardInfo};
use ringkv_wire::store_status::{self, Role, ShardStatus, StoreStatus};

use super::leaders::{LeaderTracker, replica_status};
use super::moves;
use super::traffic::Traffic;
use crate::monitor::dashboard::Text;
use crate::monitor::dashboard::snapshot::{
    Cluster, Health, HotKey, Keyspace, Node, Pool, Rates, Replica, Shard, Snapshot, Totals,
};
use crate::output::move_label;

const HOT_KEYS_MAX: usize = 16;
/// The number of positions on the ring.
const RING_SIZE: f64 = (1u64 << 32) as f64;

/// The last known keys and bytes of each shard. A shard whose stores are all down has not become empty.
pub type Sizes = BTreeMap<ShardId, (u64, u64)>;

pub struct View<'a> {
    pub now_ms: u64,
    pub survey: &'a Survey,
    pub traffic: &'a Traffic,
    pub leaders: &'a LeaderTracker,
}

fn sum(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}

impl View<'_> {
    /// Sets the fields of `snapshot` that describe the cluster.
    pub fn fill(&self, sizes: &mut Sizes, snapshot: &mut Snapshot) {
        let Survey { map, health, .. } = self.survey;
        sizes.retain(|&shard, _| map.shard(shard).is_some());
        snapshot.shards = health.groups().filter_map(|shard| self.shard(shard, sizes)).collect();
        // The replicas and the leaders of each node.
        let mut counts: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
        for shard in &health.shards {
            shard.replicas.iter().for_each(|replica| counts.entry(replica.store.node).or_default().0 += 1);
            self.leader(shard).into_iter().for_each(|(node, _)| counts.entry(node).or_default().1 += 1);
        }
        snapshot.nodes =
            map.nodes.iter().map(|node| self.node(node, counts.remove(&node.id).unwrap_or_default())).collect();
        snapshot.pools = map.pools.iter().map(|info| pool(map, info)).collect();
        snapshot.moves = moves::in_progress(map);
        snapshot.hot_keys = self.hot_keys();
        let data_shards = || snapshot.shards.iter().filter(|shard| shard.pool != META_POOL);
        snapshot.totals = Totals { keys: sum(data_shards().map(|shard| shard.keys)), ..self.traffic.totals };
        let at_best = if health.problems.is_empty() { Health::Healthy } else { Health::Degraded };
        let health = data_shards().map(|shard| shard.health).fold(at_best, Health::max);
        let id = map.cluster.to_string();
        let findings = self.findings();
        snapshot.cluster = Some(Cluster { id, epoch: map.epoch, health, findings });
    }

    /// The tracker is not updated while no store answers, so the assessment must name a leader too.
    fn leader(&self, shard: &ShardHealth) -> Option<(NodeId, u64)> {
        shard.leader.and(self.leaders.leader(shard.id))
    }

    fn findings(&self) -> Vec<String> {
        let Survey { map, replies, health } = self.survey;
        let problems = health.worst_first().map(|(cause, problem)| {
            let words = cause.explain();
            let affected = problem.places();
            format!("{} ({affected}). {}", words.description.trim_end_matches('.'), problem.remedy(*cause))
        });
        problems.chain(notes(map, replies).into_iter().map(|note| format!("Note: {note}"))).collect()
    }

    fn node(&self, info: &NodeInfo, (replicas, leaders): (usize, usize)) -> Node {
        let Survey { map, replies, .. } = self.survey;
        let reports = || info.store_ids().filter_map(|store| self.survey.status(store));
        let traffic = || info.store_ids().filter_map(|store| self.traffic.store(store));
        let error = info.store_ids().find_map(|store| match replies.get(&store)? {
            Ok(status) => {
                let label = store_problem(map, store, replies)?.explain().label;
                Some(format!("store {store}: {}", status.failed.as_deref().unwrap_or(label)))
            }
            Err(cause) => Some(cause.to_string()),
        });
        let bytes = |status: &StoreStatus| {
            let eventual = status.eventual.replicas.iter().map(|replica| replica.bytes);
            sum(status.shards.iter().map(|shard| shard.table_bytes).chain(eventual))
        };
        Node {
            id: info.id.to_string(),
            name: info.name.clone(),
            address: info.address_for_clients().to_string(),
            rack: info.rack.clone(),
            state: info.state.to_string(),
            is_up: answers(info, replies),
            error,
            stores: info.stores,
            replicas,
            leaders,
            bytes: sum(reports().map(bytes)),
            hints: sum(reports().map(|status| status.eventual.hints)),
            rates: traffic().map(|store| store.rates).sum(),
            gossip: traffic().next().map(|store| store.last.gossip.clone()).unwrap_or_default(),
        }
    }

    fn shard(&self, assessed: &ShardHealth, sizes: &mut Sizes) -> Option<Shard> {
        let map = &self.survey.map;
        let id = assessed.id;
        let info = map.shard(assessed.id)?;
        let leader = self.leader(assessed);
        let describe = |(info, health): (&ReplicaInfo, _)| replica(health, replica_status(self.survey, id, info));
        let replicas: Vec<Replica> = info.replicas.iter().zip(&assessed.replicas).map(describe).collect();
        let health = match assessed.state {
            ShardState::Available if assessed.is_forming && self.leaders.is_in_doubt(self.now_ms, info.id) => {
                Health::Healthy
            }
            _ if self.leaders.is_in_doubt(self.now_ms, info.id) => Health::Degraded,
            _ if leader.is_none() && !assessed.is_eventual => Health::Unavailable,
            ShardState::Available => Health::Healthy,
            ShardState::UnderReplicated => Health::Degraded,
            ShardState::RefusingWrites => Health::RefusingWrites,
            ShardState::Unavailable => Health::Unavailable,
        };
        let size = sizes.entry(info.id).or_default();
        *size = self.size(info, assessed).unwrap_or(*size);
        Some(Shard {
            pool: info.id.pool(),
            start: f64::from(info.start.0) / RING_SIZE,
            end: (f64::from(map.hash_range(info.id).end().0) + 1.0) / RING_SIZE,
            health,
            leader: leader.map(|(node, _)| node.to_string()),
            term: leader.map(|(_, term)| term).or_else(|| replicas.iter().filter_map(|replica| replica.term).max()),
            keys: size.0,
            bytes: size.1,
            rates: info.stores().filter_map(|store| self.traffic.store(store)?.shard_rates.get(&id).copied()).sum(),
            replicas,
            id: id.to_string(),
        })
    }

    /// Returns the keys and bytes of a shard, unless none of its replicas has answered.
    fn size(&self, info: &ShardInfo, assessed: &ShardHealth) -> Option<(u64, u64)> {
        let raft =
            info.replicas.iter().filter_map(|info| Some(replica_status(self.survey, assessed.id, info)?.table_bytes));
        let bytes = raft.chain(assessed.replicas.iter().filter_map(|r| Some(r.eventual.as_ref()?.bytes))).max()?;
        let keys = |store| Some(self.traffic.store(store)?.last.load.get(&info.id)?.keys);
        Some((assessed.leader.and_then(keys).or_else(|| info.stores().filter_map(keys).max()).unwrap_or(0), bytes))
    }

    /// Merges the stores' lists, because several replicas may serve one key.
    fn hot_keys(&self) -> Vec<HotKey> {
        let mut by_key: BTreeMap<_, Vec<&store_status::HotKey>> = BTreeMap::new();
        for key in self.traffic.stores().flat_map(|store| &store.last.hot_keys) {
            by_key.entry((key.keyspace, &key.shard, &key.key_hex, key.key_bytes)).or_default().push(key);
        }
        let load = |reports: &[&store_status::HotKey]| reports.iter().map(|k| k.reads_per_s + k.writes_per_s).sum();
        let mut ranked: Vec<(f64, _)> = by_key.into_values().map(|reports| (load(&reports), reports)).collect();
        ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
        let describe = |(_, reports): (f64, Vec<&store_status::HotKey>)| {
            let key = reports.first()?;
            Some(HotKey {
                keyspace: self.survey.map.keyspace_by_id(key.keyspace)?.name.clone(),
                key: Text::from_prefix(&key.prefix(), key.key_bytes),
                shard: key.shard.to_string(),
                rates: reports
                    .iter()
                    .map(|key| Rates { reads_per_s: key.reads_per_s, writes_per_s: key.writes_per_s })
                    .sum(),
            })
        };
        ranked.into_iter().filter_map(describe).take(HOT_KEYS_MAX).collect()
    }
}

fn replica(health: &ReplicaHealth, status: Option<&ShardStatus>) -> Replica {
    let store = health.store.to_string();
    let role = match status {
        Some(status) if status.role == Role::Leader => "leader",
        Some(status) if matches!(status.role, Role::PreCandidate | Role::Candidate) => "candidate",
        Some(status) if status.voters.is_empty() || status.learners.contains(&health.store) => "learner",
        Some(_) => "follower",
        None if health.eventual.is_some() => "owner",
        None => "unknown",
    };
    Replica {
        node: health.store.node.to_string(),
        store,
        role,
        term: status.map(|status| status.term),
        lag: health.lag_entries,
        part_in_move: move_label(health.role),
    }
}

fn pool(map: &ClusterMap, info: &PoolInfo) -> Pool {
    let mode = match (info.id, info.eventual) {
        (META_POOL, _) => "meta",
        (_, Some(_)) => "eventual",
        (_, None) => "strong",
    };
    let keyspaces = map.keyspaces_in(info.id).map(|keyspace| Keyspace {
        name: keyspace.name.clone(),
        resolve: keyspace.eventual.map(|setting| setting.resolve.to_string()),
    });
    Pool { id: info.id, mode, replicas: info.replicas, keyspaces: keyspaces.collect() }
}
