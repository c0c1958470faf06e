//! A survey of the running nodes, and the pure checks that tell from it whether the shards serve.

use crate::Error;
use ringkv_net::{Credential, Dialer, admin};
use ringkv_wire::address::Address;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::eventual::status::EventualStatus;
use ringkv_wire::ids::{ClusterId, NodeId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, ShardInfo};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;

const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a check has not passed.
pub(crate) enum Obstacle {
    /// A temporary state, such as an election. The text names the unmet condition.
    NotYet(String),
    /// Waiting does not help.
    Final(Error),
}

impl From<Error> for Obstacle {
    fn from(error: Error) -> Obstacle {
        Obstacle::Final(error)
    }
}

/// Returns [`Obstacle::NotYet`] with the text of `missing`, unless `condition` holds.
fn require(condition: bool, missing: impl FnOnce() -> String) -> Result<(), Obstacle> {
    if condition { Ok(()) } else { Err(Obstacle::NotYet(missing())) }
}

/// The fields of a store's status reply that the checks need.
#[derive(Deserialize)]
struct StoreStatus {
    epoch: u64,
    failed: Option<String>,
    shards: Vec<RaftStatus>,
    eventual: EventualStatus,
}

#[derive(Deserialize)]
struct RaftStatus {
    shard: String,
    role: String,
    term: u64,
    leader: Option<String>,
    applied: u64,
    last: u64,
}

/// The cluster map, and the status of each running node's only store.
pub(crate) struct Survey {
    pub map: ClusterMap,
    stores: BTreeMap<NodeId, StoreStatus>,
}

/// The index that each Raft shard's replicas have to apply. It is fixed at first sight, so that a wait also ends while
/// the test goes on writing. A new term replaces it, because a new leader may discard uncommitted entries.
#[derive(Default)]
pub(crate) struct Targets(BTreeMap<String, (u64, u64)>);

impl Survey {
    /// Asks each of the `running` nodes. All of them must answer.
    pub async fn take(running: &[(NodeId, Address)], credential: Option<Credential>) -> Result<Survey, Obstacle> {
        let (dialer, any_cluster) = (Dialer::new(DIAL_TIMEOUT).with_credential(credential), ClusterId::default());
        let mut stores = BTreeMap::new();
        for &(node, ref address) in running {
            let json = admin::fetch_status(&dialer, address, any_cluster, StoreId { node, store: 0 }).await;
            let json = json.map_err(|e| Obstacle::NotYet(e.to_string()))?;
            let status: StoreStatus = serde_json::from_str(&json)
                .map_err(|e| Error::NodeFailed { node, reason: format!("its status is unreadable: {e}") })?;
            if let Some(reason) = status.failed {
                return Err(Error::NodeFailed { node, reason }.into());
            }
            stores.insert(node, status);
        }
        // A node that has just restarted may have an old map.
        let newest = running.iter().max_by_key(|(node, _)| stores.get(node).map(|store| store.epoch));
        let (_, address) = newest.ok_or_else(|| Obstacle::NotYet("no node is running".into()))?;
        let map = admin::fetch_map(&dialer, address, any_cluster).await.map_err(|e| Obstacle::NotYet(e.to_string()))?;
        Ok(Survey { map, stores })
    }

    /// Checks that every shard serves, and that its running replicas have caught up.
    pub fn check_health(&self, targets: &mut Targets) -> Result<(), Obstacle> {
        // A shard that cannot recover is reported before one that only needs time.
        self.map.shards.iter().try_for_each(|shard| self.check_quorum(shard))?;
        self.check_epochs()?;
        self.map.shards.iter().try_for_each(|shard| match self.map.eventual_pool(shard.id) {
            Some(_) => self.check_eventual(shard),
            None => self.check_raft(shard, targets),
        })
    }

    /// Checks that the running nodes know the new keyspace `name`. A strong keyspace uses the shards of `default`.
    pub fn check_keyspace(&self, name: &str) -> Result<(), Obstacle> {
        self.check_epochs()?;
        let info = self.map.keyspace(name).ok_or_else(|| Obstacle::NotYet(format!("no node knows {name:?}")))?;
        let mut shards = self.map.shards.iter().filter(|shard| info.eventual.is_some() && shard.id.pool() == info.pool);
        shards.try_for_each(|shard| self.check_eventual(shard))
    }

    fn check_epochs(&self) -> Result<(), Obstacle> {
        self.stores.iter().try_for_each(|(node, store)| {
            require(store.epoch >= self.map.epoch, || format!("node {node} lacks the newest cluster map"))
        })
    }

    /// Fails for good if `shard` lacks a running majority or, if it is eventual, any running replica.
    fn check_quorum(&self, shard: &ShardInfo) -> Result<(), Error> {
        let (running, all) = (self.running(shard).count(), shard.replicas.len());
        let needed = if self.map.eventual_pool(shard.id).is_some() { 1 } else { all / 2 + 1 };
        if running >= needed {
            return Ok(());
        }
        Err(Error::TooFewNodes(format!("shard {} needs {needed} of its {all} replicas, but has {running}", shard.id)))
    }

    /// Returns the node that leads `shard`, once all running replicas follow it.
    pub fn leader(&self, shard: &ShardInfo) -> Result<NodeId, Obstacle> {
        self.check_quorum(shard)?;
        Ok(elected(shard, &self.raft_replicas(shard)?)?.0)
    }

    /// Returns the node to which the cluster moves the leadership of `shard`, if that node runs.
    pub fn preferred_leader(&self, shard: &ShardInfo) -> Option<NodeId> {
        shard.stores().next().map(|store| store.node).filter(|node| self.stores.contains_key(node))
    }

    fn running(&self, shard: &ShardInfo) -> impl Iterator<Item = (NodeId, &StoreStatus)> {
        shard.stores().filter_map(|store| Some((store.node, self.stores.get(&store.node)?)))
    }

    fn raft_replicas(&self, shard: &ShardInfo) -> Result<Vec<(NodeId, &RaftStatus)>, Obstacle> {
        let name = shard.id.to_string();
        let replicas = self.running(shard).map(|(node, store)| {
            let replica = store.shards.iter().find(|replica| replica.shard == name);
            Ok((node, replica.ok_or_else(|| Obstacle::NotYet(format!("node {node} has not opened shard {name}")))?))
        });
        replicas.collect()
    }

    fn check_raft(&self, shard: &ShardInfo, targets: &mut Targets) -> Result<(), Obstacle> {
        let replicas = self.raft_replicas(shard)?;
        let (_, leader) = elected(shard, &replicas)?;
        let target = targets.0.entry(leader.shard.clone()).or_default();
        if target.0 != leader.term {
            *target = (leader.term, leader.last);
        }
        replicas.iter().try_for_each(|(node, replica)| {
            require(replica.applied >= target.1, || format!("node {node} is behind in shard {}", shard.id))
        })
    }

    fn check_eventual(&self, shard: &ShardInfo) -> Result<(), Obstacle> {
        self.running(shard).try_for_each(|(node, store)| {
            let replica = store.eventual.replicas.iter().find(|replica| replica.shard == shard.id);
            let serves = replica.is_some_and(|replica| replica.phase == Phase::Established);
            require(serves, || format!("node {node} does not serve shard {} yet", shard.id))
        })
    }
}

/// Returns the leader among `replicas`, if all of them know it and share its term.
fn elected<'r>(shard: &ShardInfo, replicas: &[(NodeId, &'r RaftStatus)]) -> Result<(NodeId, &'r RaftStatus), Obstacle> {
    let is_followed = |leader: &RaftStatus| replicas.iter().all(|(_, r)| r.term == leader.term && r.leader.is_some());
    let leader = replicas.iter().find(|(_, replica)| replica.role == "leader" && is_followed(replica));
    leader.copied().ok_or_else(|| Obstacle::NotYet(format!("shard {} has no leader", shard.id)))
}
