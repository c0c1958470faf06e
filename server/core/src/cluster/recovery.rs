//! Plans the recovery from a lost majority: computes the map of the recovered cluster from the surveys of the
//! surviving nodes. [`online`] applies the same rules to a running cluster. See `docs/design/accidents.md`.
//!
//! # Invariants
//!
//! - The plan depends only on the set of surveys, so that all survivors compute the same map.
//! - The new epoch is above that of every survey. Survivors are active in it, and all other nodes are evicted.
//! - The first index is above the previous one and above every surveyed log, so that no version repeats.
//! - Every shard that owns keys has a fate. Unless that is *intact*, the shard has one replica and a new revision.
//! - A shard starts empty only if none of its surviving replicas has data.
//! - A splitting parent never serves again.
//!
//! Surveys come from files, so a contradiction between them is a [`PlanError`].

pub mod online;

use std::collections::{BTreeMap, BTreeSet};

use crate::meta::eventual::{keep_owners, owners};
use ringkv_wire::codec::WireError;
use ringkv_wire::ids::{ClusterId, NodeId, ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::recovery::{Fate, Replica};
use ringkv_wire::ring::topology::{
    ClusterMap, NodeInfo, NodeState, ReplicaInfo, ReplicaRole, ShardInfo, ShardState, StoreReset,
};
use ringkv_wire::version::FIRST_INDEX_MAX;

/// The number of epochs that a recovery skips. The logs of the survivors may mention maps that no survivor has saved.
const EPOCH_GAP: u64 = 1 << 20;
/// The least number of log indexes that a recovery skips if the clock is behind the logs.
const INDEX_GAP: u64 = 1 << 32;

/// What one stopped node holds.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The node's ID.
    pub node: NodeId,
    /// The Unix time of the survey, µs.
    pub time_us: u64,
    /// The newest map of the node's stores.
    pub map: ClusterMap,
    /// The stores that cannot start, because their WAL, manifest or map is corrupt.
    pub corrupt_stores: Vec<StoreId>,
    /// Whether the files have lost writes that the node may have acknowledged, as an older copy or a short WAL has.
    pub is_outdated: bool,
    /// Whether the files are a copy for a fork, which may be older than those of the other nodes.
    pub is_copy: bool,
    /// The replicas of the other stores.
    pub replicas: Vec<Replica>,
}

/// The reason why no recovery can be planned from a set of surveys.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The set is empty.
    #[error("there is no survey")]
    NoSurvey,
    /// The maps have different cluster IDs.
    #[error("the nodes belong to two clusters, {0} and {1}; pass those of one, or make new copies to repeat a fork")]
    TwoClusters(ClusterId, ClusterId),
    /// A node occurs twice.
    #[error("node {0} has two surveys; pass only its latest")]
    Duplicate(NodeId),
    /// The newest map does not list a surveyed node.
    #[error("node {0} was removed from the cluster; leave its survey out")]
    Removed(NodeId),
    /// The first log index, which follows from the time, would exceed [`FIRST_INDEX_MAX`].
    #[error("a node's clock is far in the future; correct it, and repeat the survey or the command")]
    FutureTime,
    /// The epoch would overflow.
    #[error("the cluster map has the highest possible epoch")]
    EpochExhausted,
    /// The planned map is invalid.
    #[error("the surveys contradict each other; take new ones")]
    Contradiction(#[source] WireError),
}

/// A recovery.
#[derive(Debug)]
pub struct Plan {
    /// The newest map that a survivor has.
    pub old: ClusterMap,
    /// The first map of the recovered cluster.
    pub map: ClusterMap,
    /// The nodes that have a survey.
    pub survivors: BTreeSet<NodeId>,
    /// The stores of the survivors that are reset, and start empty.
    pub corrupt_stores: BTreeSet<StoreId>,
    /// The shards whose remaining replicas all have unreadable records.
    pub corrupt_shards: Vec<ShardId>,
    /// The fate of each shard that owns keys, and of the meta group.
    pub fates: BTreeMap<ShardId, Fate>,
    /// Whether a survey [is outdated](Survey::is_outdated) or [a copy](Survey::is_copy).
    pub has_copies: bool,
    /// Whether any group has lost its majority. That may be the parent of a split, which has no fate.
    has_forced: bool,
}

impl Plan {
    /// Returns whether the cluster cannot repair itself.
    pub fn is_needed(&self) -> bool {
        self.has_forced
    }
}

/// Plans the recovery of the cluster whose only remaining nodes have these `surveys`, in any order.
///
/// `cluster` is the ID of the recovered cluster. It must be new, and equal only for survivors with equal surveys.
///
/// # Errors
/// Fails if the surveys contradict each other, or are not those of distinct members of one cluster.
pub fn plan(surveys: &[Survey], cluster: ClusterId) -> Result<Plan, PlanError> {
    let mut surveys: Vec<&Survey> = surveys.iter().collect();
    surveys.sort_by_key(|survey| survey.node);
    let old = newest_map(&surveys)?;
    let survivors: BTreeSet<NodeId> = surveys.iter().map(|survey| survey.node).collect();
    let corrupt_stores: BTreeSet<StoreId> = surveys.iter().flat_map(|it| it.corrupt_stores.iter().copied()).collect();

    let replicas = || surveys.iter().flat_map(|survey| &survey.replicas);
    let time_us = surveys.iter().map(|survey| survey.time_us).max().unwrap_or(0);
    let first_index = first_index(&old, replicas(), time_us)?;
    let epoch = old.epoch.checked_add(EPOCH_GAP).ok_or(PlanError::EpochExhausted)?;
    let predecessor = Some(old.cluster);
    let mut map = ClusterMap { cluster, epoch, first_index, predecessor, requests: Vec::new(), ..old.clone() };
    map.nodes.iter_mut().for_each(|node| update_node(node, &survivors, &corrupt_stores, epoch));

    let has_copies = surveys.iter().any(|survey| survey.is_outdated || survey.is_copy);
    let outdated = surveys.iter().filter(|survey| survey.is_outdated).map(|survey| survey.node).collect();
    let mut planner = Planner { has_copies, outdated, ..Planner::new(&map, &survivors, replicas()) };
    let shards = planner.plan_shards();
    let corrupt_shards = shards.iter().filter(|shard| planner.is_corrupt(shard)).map(|shard| shard.id).collect();
    let Planner { fates, has_forced, .. } = planner;
    map.shards = shards.into();
    // The default quorums must not wait for the lost owners.
    for at in 0..map.pools.len() {
        let owners = owners(&map, &map.pools[at], 1);
        map.pools[at].eventual.iter_mut().for_each(|pool| pool.owners = owners);
    }
    // A lost node stays listed until the controller has moved its replicas of the intact shards.
    let hosts: BTreeSet<NodeId> = map.shards.iter().flat_map(ShardInfo::stores).map(|store| store.node).collect();
    map.nodes.retain(|node| survivors.contains(&node.id) || hosts.contains(&node.id));
    // The stores would refuse an invalid map only after it has replaced their old one.
    let mut encoded = Vec::new();
    map.encode(&mut encoded);
    ClusterMap::decode(encoded.into()).map_err(PlanError::Contradiction)?;
    assert!(surveys.iter().all(|survey| survey.map.epoch < map.epoch), "a store accepts only a newer map");
    debug_assert!(
        map.nodes.iter().all(|node| survivors.contains(&node.id) == (node.state == NodeState::Active)),
        "exactly the survivors must be active"
    );
    debug_assert!(map.serving_shards().all(|shard| fates.contains_key(&shard.id)), "the report must omit no keys");
    assert!(has_forced || fates.values().all(|fate| *fate == Fate::Intact), "a loss needs the operator's consent");
    Ok(Plan { old, map, survivors, corrupt_stores, corrupt_shards, fates, has_copies, has_forced })
}

/// Returns the index at which the restarted logs continue. It is also their term, and the end of their change logs.
///
/// No group commits a million entries or change records per second, so the time in µs is above every such number that
/// only lost nodes have seen.
fn first_index<'a>(
    old: &ClusterMap,
    mut replicas: impl Iterator<Item = &'a Replica> + Clone,
    time_us: u64,
) -> Result<u64, PlanError> {
    let known = replicas.clone().map(|replica| replica.last.1).fold(old.first_index, u64::max).saturating_add(1);
    // A refusal would block the recovery of a cluster whose clocks were once ahead, because log time never goes back.
    let is_behind = time_us < known || replicas.any(|replica| time_us / 1000 < replica.log_time_ms);
    let first_index = if is_behind { known.saturating_add(INDEX_GAP).max(time_us) } else { time_us };
    assert!(first_index >= known, "a restarted log must not repeat an index");
    if first_index > FIRST_INDEX_MAX { Err(PlanError::FutureTime) } else { Ok(first_index) }
}

/// Returns the newest map of the `surveys`, which are sorted by node.
fn newest_map(surveys: &[&Survey]) -> Result<ClusterMap, PlanError> {
    let newest = surveys.iter().map(|survey| &survey.map).max_by_key(|map| map.epoch).ok_or(PlanError::NoSurvey)?;
    for (at, survey) in surveys.iter().enumerate() {
        if survey.map.cluster != newest.cluster {
            return Err(PlanError::TwoClusters(survey.map.cluster, newest.cluster));
        }
        if at > 0 && surveys[at - 1].node == survey.node {
            return Err(PlanError::Duplicate(survey.node));
        }
        newest.node(survey.node).filter(|_| !newest.is_expelled(survey.node)).ok_or(PlanError::Removed(survey.node))?;
    }
    Ok(newest.clone())
}

/// Marks a lost node for removal, and resets the corrupt stores of a survivor.
fn update_node(node: &mut NodeInfo, survivors: &BTreeSet<NodeId>, corrupt_stores: &BTreeSet<StoreId>, epoch: u64) {
    // The cluster needs even a survivor that it was draining or had given up.
    // A lost node cannot enter the new cluster, so its removal must not wait for undelivered writes.
    node.state = if survivors.contains(&node.id) { NodeState::Active } else { NodeState::Evicted };
    for StoreId { store, .. } in node.store_ids().filter(|store| corrupt_stores.contains(store)) {
        node.resets.retain(|reset| reset.store != store);
        node.resets.push(StoreReset { store, epoch, token: 0 });
    }
    node.resets.sort_by_key(|reset| reset.store);
}

struct Planner<'a> {
    /// The new map, still with the old shards.
    map: &'a ClusterMap,
    survivors: &'a BTreeSet<NodeId>,
    surveyed: BTreeMap<ShardId, Vec<&'a Replica>>,
    /// The number of replicas on each surviving store.
    loads: BTreeMap<StoreId, usize>,
    fates: BTreeMap<ShardId, Fate>,
    /// The survivors that have lost writes. A majority that needs one of them may lack a committed entry.
    outdated: BTreeSet<NodeId>,
    has_copies: bool,
    has_forced: bool,
}

impl<'a> Planner<'a> {
    fn new(map: &'a ClusterMap, survivors: &'a BTreeSet<NodeId>, all: impl Iterator<Item = &'a Replica>) -> Self {
        let stores = map.nodes.iter().filter(|node| survivors.contains(&node.id)).flat_map(NodeInfo::store_ids);
        let mut loads: BTreeMap<_, _> = stores.map(|store| (store, 0)).collect();
        let mut surveyed = BTreeMap::<_, Vec<_>>::new();
        for replica in all {
            surveyed.entry(replica.shard).or_default().push(replica);
            loads.entry(replica.store).and_modify(|load| *load += 1);
        }
        Planner {
            map,
            survivors,
            surveyed,
            loads,
            fates: BTreeMap::new(),
            outdated: BTreeSet::new(),
            has_copies: false,
            has_forced: false,
        }
    }

    fn plan_shards(&mut self) -> Vec<ShardInfo> {
        let mut planned = BTreeMap::<ShardId, ShardInfo>::new();
        // A parent has a lower ID than its children.
        for mut shard in self.with_unknown_splits() {
            let parent = self.map.parent_of(shard.id).and_then(|parent| planned.get(&parent));
            let fate = self.plan_shard(&mut shard, parent);
            self.has_forced |= fate != Fate::Intact;
            if shard.is_serving() {
                self.fates.insert(shard.id, fate);
            } else if fate == Fate::Lost {
                // A parent without data has nothing to pass on, and its children must not wait for it.
                continue;
            }
            planned.insert(shard.id, shard);
        }
        planned.into_values().collect()
    }

    /// Returns the shards of the map, and the children of each shard that a lost leader has sealed by a newer map.
    fn with_unknown_splits(&self) -> Vec<ShardInfo> {
        let mut shards = Vec::new();
        for shard in &self.map.shards {
            let is_sealed = shard.is_serving() && self.listed(shard).any(|replica| replica.has_seal);
            let Some(children) = self.map.children_of(shard.id).filter(|_| is_sealed) else {
                shards.push(shard.clone());
                continue;
            };
            let stay = |replica: &ReplicaInfo| ReplicaInfo { role: ReplicaRole::Staying, ..*replica };
            let parent = ShardInfo { replicas: shard.wanted().map(stay).collect(), ..shard.clone() };
            for id in children {
                let start = *self.map.hash_range(id).start();
                shards.push(ShardInfo { id, start, state: ShardState::Forming, ..parent.clone() });
            }
            shards.push(ShardInfo { state: ShardState::Splitting, ..parent });
        }
        shards.sort_by_key(|shard| shard.id);
        shards
    }

    fn survives(&self, replica: &ReplicaInfo) -> bool {
        self.survivors.contains(&replica.store.node) && !self.map.is_lost(replica)
    }

    /// Returns the surveyed replicas that `shard` lists.
    fn listed(&self, shard: &ShardInfo) -> impl Iterator<Item = &'a Replica> {
        let is_listed = move |found: &&Replica| {
            shard.replicas.iter().any(|info| (info.store, info.id) == (found.store, found.id) && self.survives(info))
        };
        self.surveyed.get(&shard.id).into_iter().flatten().copied().filter(is_listed)
    }

    /// Returns whether a surviving replica can win an election with the votes of the survivors.
    fn can_elect(&self, shard: &ShardInfo) -> bool {
        let may_vote = |replica: &&Replica| !replica.is_stopped && !self.outdated.contains(&replica.store.node);
        let running = || self.listed(shard).filter(may_vote);
        running().any(|candidate| {
            // Raft's election restriction: no replica votes for a log that is behind its own.
            let votes = |voter: &&(StoreId, ReplicaId)| {
                running().any(|other| (other.store, other.id) == **voter && other.last <= candidate.last)
            };
            let has_majority = |set: &Vec<_>| set.iter().filter(votes).count() > set.len() / 2;
            // A joint configuration needs a majority of both of its sets.
            candidate.voters.first().is_some_and(|set| set.contains(&(candidate.store, candidate.id)))
                && candidate.voters.iter().all(has_majority)
        })
    }

    /// Returns the surviving replica with the most up-to-date log, unless all are empty. A corrupt replica is the
    /// last choice: an older log lacks only the latest writes, whereas a corrupt table may lack a key of any age.
    fn best(&self, shard: &ShardInfo) -> Option<&'a Replica> {
        self.listed(shard)
            .filter(|replica| replica.last.1 > 0)
            .max_by_key(|replica| (!replica.is_corrupt, !replica.is_stopped, replica.last))
    }

    /// Returns whether `shard` has surviving replicas, and all of them are corrupt.
    fn is_corrupt(&self, shard: &ShardInfo) -> bool {
        self.listed(shard).next().is_some() && self.listed(shard).all(|replica| replica.is_corrupt)
    }

    /// `parent` is the planned entry of the shard's parent, while that is listed.
    fn plan_shard(&mut self, shard: &mut ShardInfo, parent: Option<&ShardInfo>) -> Fate {
        let fate = match self.map.eventual_pool(shard.id) {
            Some(_) => self.plan_eventual(shard),
            None => self.plan_strong(shard, parent),
        };
        assert!(fate == Fate::Intact || shard.replicas.len() == 1, "two restarted replicas could diverge");
        assert!(fate == Fate::Intact || is_forced(shard), "a store restarts only the log of a survivor");
        fate
    }

    fn plan_strong(&mut self, shard: &mut ShardInfo, parent: Option<&ShardInfo>) -> Fate {
        // A configuration may be a step toward a newer map than the survivors have. The new revision overrides it.
        shard.revision = self.map.epoch;
        if shard.is_serving() && (shard.state != ShardState::Forming || parent.is_none()) {
            shard.state = ShardState::Moving;
        }
        let best = self.best(shard);
        // An empty child has no voters yet. It gets them from an intact parent, as in any split.
        let awaits_parent = best.is_none()
            && shard.state == ShardState::Forming
            && parent.is_some_and(|parent| !is_forced(parent))
            && shard.replicas.iter().filter(|replica| self.survives(replica)).count() > shard.replicas.len() / 2;
        let has_majority = self.can_elect(shard);
        // Older copies could elect a leader that lacks an entry which a newer one has committed.
        let is_uneven = self.has_copies && self.listed(shard).any(|it| best.is_some_and(|best| it.last != best.last));
        if awaits_parent || (has_majority && !is_uneven) {
            // An earlier recovery may have got as far as restarting the group.
            shard
                .replicas
                .iter_mut()
                .filter(|it| it.role == ReplicaRole::Survivor)
                .for_each(|it| it.role = ReplicaRole::Staying);
            return Fate::Intact;
        }
        // A child without data inherits the tables of its parent on the same store.
        let source = best.or_else(|| parent.and_then(|parent| self.best(parent)));
        match shard.state {
            ShardState::Splitting => {}
            _ if best.is_none() && source.is_some() => shard.state = ShardState::Forming,
            _ => shard.state = ShardState::Moving,
        }
        self.force(shard, source);
        let salvaged = |source: &Replica| Fate::Salvaged { log_time_ms: Some(source.log_time_ms) };
        if has_majority { Fate::Intact } else { source.map_or(Fate::Lost, salvaged) }
    }

    fn plan_eventual(&mut self, shard: &mut ShardInfo) -> Fate {
        let is_here = |info: &ReplicaInfo| self.listed(shard).any(|it| (it.store, it.id) == (info.store, info.id));
        // An eventual shard needs no majority: anti-entropy rebuilds the other owners from one.
        if shard.previous().any(is_here) {
            let kept = shard.replicas.iter().copied().filter(|replica| self.survives(replica)).collect();
            keep_owners(shard, kept, self.map.epoch);
            assert!(!shard.replicas.is_empty(), "an intact shard must keep an owner");
            debug_assert!(shard.replicas.iter().all(|it| self.survives(it)), "no quorum may wait for a lost owner");
            return Fate::Intact;
        }
        // A joining replica may have only a part of the keys, which is still more than an empty one has.
        let joining = self.listed(shard).min_by_key(|replica| replica.is_corrupt);
        shard.state = ShardState::Moving;
        shard.revision = self.map.epoch;
        self.force(shard, joining);
        joining.map_or(Fate::Lost, |_| Fate::Salvaged { log_time_ms: None })
    }

    /// Makes `source` the only replica of `shard`, or else a new replica on the store with the fewest.
    fn force(&mut self, shard: &mut ShardInfo, source: Option<&Replica>) {
        assert_eq!(shard.revision, self.map.epoch, "the new revision must override every earlier configuration");
        assert!(source.is_some() || self.best(shard).is_none(), "a shard with surviving data must not start empty");
        assert!(source.is_none_or(|it| self.survivors.contains(&it.store.node)), "the source must be on a survivor");
        let (store, id) = source.map(|source| (source.store, source.id)).unwrap_or_else(|| {
            // A store must delete an unlisted replica before it creates another one of the same shard.
            let surveyed = || self.surveyed.get(&shard.id).into_iter().flatten().map(|replica| replica.store);
            let is_taken = |store| surveyed().chain(shard.stores()).any(|taken| taken == store);
            let is_meta_only = |store: StoreId| self.map.node(store.node).is_some_and(|node| node.meta_only);
            let is_unfit = |store| shard.id != ShardId::META && is_meta_only(store);
            let store = self.loads.iter().min_by_key(|&(&store, &load)| (is_taken(store), is_unfit(store), load));
            let store = store.map(|(&store, _)| store).unwrap_or_default();
            self.loads.entry(store).and_modify(|load| *load += 1);
            (store, ReplicaId(self.map.epoch))
        });
        shard.replicas = vec![ReplicaInfo { store, id, role: ReplicaRole::Survivor }];
    }
}

/// Returns whether a recovery has left `shard` only one replica, and the shard has not settled since.
pub(crate) fn is_forced(shard: &ShardInfo) -> bool {
    shard.replicas.iter().any(|replica| replica.role == ReplicaRole::Survivor)
}

#[cfg(test)]
mod tests;
