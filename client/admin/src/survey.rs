//! The survey of a cluster: its map, the status of every store, and their assessment.

mod fetch;
pub mod overview;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringkv_wire::access::Right;
use ringkv_wire::store_status::StoreStatus;
use tokio::time::Instant;

use crate::health::{FORMING_MS_MAX, Health, ReplicaHealth, ShardHealth, ShardState, assess};
use crate::overview::is_large;
use crate::stop::voter_problem;
use crate::{Admin, AdminError, ClusterMap, NodeId, ShardId, StoreId};
use fetch::Whole;

/// The pause before the stores are asked again, which lets a leadership transfer finish.
const CONFIRM_DELAY: Duration = Duration::from_millis(250);
/// The most times that the stores are asked again for that reason.
const REPEATS_MAX: usize = 3;
/// How long the other nodes must go on hearing from a silent node before it counts as running. It exceeds an election
/// timeout.
const HIDDEN_TIME: Duration = Duration::from_secs(3);
/// The most newer maps that one survey fetches. The map keeps changing while replicas move.
const NEWER_MAPS_MAX: usize = 4;

/// The status of each store, or the reason why there is none.
pub type Replies = BTreeMap<StoreId, Result<StoreStatus, NoStatus>>;

/// The reason why the status of a store is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoStatus {
    /// The store has not answered. Holds the cause.
    #[error("{0}")]
    NoAnswer(String),
    /// The reply lacks a field or has an invalid one, so the node is probably of another release. Holds the cause.
    #[error("invalid report ({0}); use the kvctl of the node's build")]
    Unreadable(String),
}

/// Parses the JSON text of a status reply.
///
/// # Errors
/// [`NoStatus::Unreadable`] if a field is missing or invalid. An unknown field is no error.
pub fn parse_status(json: &str) -> Result<StoreStatus, NoStatus> {
    StoreStatus::from_json(json).map_err(|error| NoStatus::Unreadable(error.to_string()))
}

/// The state of a cluster at one time. [`Admin::survey`] takes one.
#[derive(Debug)]
pub struct Survey {
    /// The newest map that any store has.
    pub map: ClusterMap,
    /// What the stores have reported. Of a node's short reports, only one has `gossip`, `host` and `node_memory`.
    pub replies: Replies,
    /// The assessment of the replies.
    pub health: Health,
}

impl Survey {
    /// Assesses `replies`, without any I/O. A store of `map` that has no entry counts as not answering.
    pub fn new(map: ClusterMap, replies: Replies) -> Survey {
        Survey { health: assess(&map, &replies), map, replies }
    }

    /// Returns the status of `store`, if it has sent one.
    pub fn status(&self, store: StoreId) -> Option<&StoreStatus> {
        self.replies.get(&store)?.as_ref().ok()
    }

    /// Like [`Admin::survey`], but without the right `monitor`, all stores count as not answering.
    pub async fn take(admin: &Admin) -> Survey {
        Survey::take_with(admin, Whole::Of(&[])).await
    }

    async fn take_with(admin: &Admin, whole: Whole<'_>) -> Survey {
        let mut survey = Survey { map: admin.map.clone(), replies: Replies::new(), health: Health::default() };
        survey.update(admin, whole).await;
        let forming = |survey: &Survey| -> BTreeSet<ShardId> {
            survey.health.shards.iter().filter(|shard| shard.is_forming).map(|shard| shard.id).collect()
        };
        let awaited = forming(&survey);
        let start = Instant::now();
        while !forming(&survey).is_disjoint(&awaited) && start.elapsed() < Duration::from_millis(FORMING_MS_MAX) {
            tokio::time::sleep(CONFIRM_DELAY).await;
            survey.update(admin, whole).await;
        }
        survey.renew_changed_nodes(admin, whole).await;
        let is_hidden = survey.confirm_hidden_nodes(admin, whole).await;
        survey.health.mark_stuck(|shard| awaited.contains(&shard));
        if is_hidden {
            survey.mark_hidden_nodes();
        }
        survey
    }

    /// Returns whether the failing shards have only nodes that are out of reach, and none that have just failed.
    async fn confirm_hidden_nodes(&mut self, admin: &Admin, whole: Whole<'_>) -> bool {
        let start = Instant::now();
        while !self.hidden_nodes().is_empty() {
            if start.elapsed() >= HIDDEN_TIME {
                // A node may have restarted since it has failed to answer.
                self.replies.retain(|_, reply| reply.is_ok());
                self.update(admin, whole).await;
                return true;
            }
            tokio::time::sleep(CONFIRM_DELAY).await;
            self.update(admin, whole).await;
        }
        false
    }

    /// Asks the nodes of a large cluster again that have failed or begun to stop during the survey.
    ///
    /// If any store was silent, the other replies are several timeouts old. One request per node finds these changes.
    async fn renew_changed_nodes(&mut self, admin: &Admin, whole: Whole<'_>) {
        if !is_large(&self.map) || self.replies.values().all(Result::is_ok) {
            return;
        }
        let answering = self.replies.values().flatten();
        let probed = BTreeMap::from_iter(answering.clone().map(|status| (status.node, status.store)));
        let was_stopping = BTreeMap::from_iter(answering.filter_map(|it| Some((it.node, it.is_stopping()?))));
        let mut probes = admin.short_statuses(&self.map, probed.into_values().collect()).await;
        probes.retain(|store, reply| match reply {
            Ok(status) => status.is_stopping() != was_stopping.get(&store.node).copied(),
            Err(_) => true,
        });
        let changed = BTreeSet::from_iter(probes.keys().map(|store| store.node));
        if !changed.is_empty() {
            self.replies.retain(|store, reply| reply.is_err() || !changed.contains(&store.node));
            self.update(admin, whole).await;
        }
    }

    /// Asks the stores until the assessment is confirmed.
    async fn update(&mut self, admin: &Admin, whole: Whole<'_>) {
        let mut repeats = 0;
        let mut maps_left = NEWER_MAPS_MAX;
        let mut doubtful = self.doubtful_shards();
        loop {
            self.ask(admin, whole, doubtful.as_ref()).await;
            if maps_left > 0
                && let Some(newer) = admin.newer_map(&self.map, &self.replies).await
            {
                // The newer map may have removed a node, or may have a new address for one that did not answer.
                self.replies.retain(|&store, _| newer.client_address(store) == self.map.client_address(store));
                self.map = newer;
                maps_left -= 1;
                continue;
            }
            let earlier = std::mem::replace(&mut self.health, assess(&self.map, &self.replies));
            let is_confirmed = self.health.is_confirmed_by((repeats > 0).then_some(&earlier));
            let earlier_doubtful = std::mem::replace(&mut doubtful, self.doubtful_shards());
            let is_final = match &doubtful {
                Some(shards) => shards.is_empty() || (is_confirmed && doubtful == earlier_doubtful),
                None => is_confirmed,
            };
            if is_final || repeats == REPEATS_MAX {
                return;
            }
            repeats += 1;
            tokio::time::sleep(CONFIRM_DELAY).await;
        }
    }

    /// Asks the stores that have not failed to answer before.
    ///
    /// A pass over a large cluster takes seconds, so each would span some other leadership transfer. There, a
    /// repetition renews only the `doubtful` shards. Their number thus falls, and their reports come closer in time.
    async fn ask(&mut self, admin: &Admin, whole: Whole<'_>, doubtful: Option<&BTreeSet<ShardId>>) {
        let stores = self.stores_to_ask(doubtful);
        for (store, mut reply) in admin.reports(&self.map, stores, whole).await {
            if let Some(doubtful) = doubtful
                && let Ok(new) = &mut reply
                && let Some(Ok(old)) = self.replies.remove(&store)
            {
                new.shards.retain(|it| doubtful.contains(&it.shard));
                new.shards.extend(old.shards.into_iter().filter(|it| !doubtful.contains(&it.shard)));
            }
            self.replies.insert(store, reply);
        }
    }

    /// Returns the stores that were never asked, and the answering ones that host any of `shards`. `None` means all.
    fn stores_to_ask(&self, shards: Option<&BTreeSet<ShardId>>) -> Vec<StoreId> {
        let listed = shards.into_iter().flatten().filter_map(|&id| self.map.shard(id));
        let hosts = BTreeSet::from_iter(listed.flat_map(|shard| shard.stores()));
        let is_due = |store: &StoreId| match self.replies.get(store) {
            Some(reply) => reply.is_ok() && (shards.is_none() || hosts.contains(store)),
            None => true,
        };
        self.map.stores().filter(is_due).collect()
    }

    /// Returns the doubtful shards and their parents, or `None` if the cluster is small enough to ask for all again.
    fn doubtful_shards(&self) -> Option<BTreeSet<ShardId>> {
        let doubtful = self.health.groups().filter(|shard| self.is_doubtful(shard));
        let with_parents = doubtful.flat_map(|shard| self.map.parent_of(shard.id).into_iter().chain([shard.id]));
        is_large(&self.map).then(|| with_parents.collect())
    }

    /// Returns whether `shard` has a problem that may stem from the different times of its reports.
    fn is_doubtful(&self, shard: &ShardHealth) -> bool {
        let answers = |it: &ReplicaHealth| self.status(it.store).is_some();
        let is_faulty =
            |it: &ReplicaHealth| it.problem.is_some() || (it.votes && voter_problem(self, shard, it).is_some());
        let is_explained = match shard.state {
            ShardState::Available => !shard.is_forming,
            ShardState::UnderReplicated => !shard.is_forming && !shard.replicas.iter().all(answers),
            ShardState::RefusingWrites | ShardState::Unavailable => false,
        };
        !is_explained || shard.replicas.iter().any(|replica| answers(replica) && is_faulty(replica))
    }
}

impl Admin {
    /// Fetches the [short report](StoreStatus::into_json) of every store, and assesses them. The call needs no leader
    /// and no majority, and has at most 256 connections at a time.
    ///
    /// If the replies show a problem, the stores that answered are asked again. Their first replies may span a
    /// leadership transfer, and are a whole timeout old if another store did not answer. If a split has created a shard
    /// that has no leader yet, the survey waits for one, up to [`FORMING_MS_MAX`]. If shards seem to fail only because
    /// of silent nodes that the others still hear, it watches them for 3 s, and its verdict is then
    /// [unknown](crate::health::Verdict::Unknown).
    ///
    /// ```no_run
    /// # async fn example(admin: &mut ringkv_admin::Admin) -> Result<(), ringkv_admin::AdminError> {
    /// for (cause, problem) in admin.survey().await?.health.problems {
    ///     println!("{} {} shards are affected.", cause.explain().description, problem.shards.len());
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`AdminError::Denied`] without the right `monitor`. A store that does not answer is part of the result.
    pub async fn survey(&mut self) -> Result<Survey, AdminError> {
        self.survey_with(Whole::Of(&[])).await
    }

    /// Like [`Admin::survey`], with the whole reports of `nodes`, or of all nodes if the list is empty. They have all
    /// counters, and are several times as large.
    pub async fn survey_in_full(&mut self, nodes: &[NodeId]) -> Result<Survey, AdminError> {
        self.survey_with(if nodes.is_empty() { Whole::All } else { Whole::Of(nodes) }).await
    }

    async fn survey_with(&mut self, whole: Whole<'_>) -> Result<Survey, AdminError> {
        self.require(Right::Monitor)?;
        let survey = Survey::take_with(self, whole).await;
        self.map = survey.map.clone();
        Ok(survey)
    }

    /// Fetches the newest map that any of `replies` mentions. Returns `None` if that is `map`, or cannot be fetched.
    pub async fn newer_map(&self, map: &ClusterMap, replies: &Replies) -> Option<ClusterMap> {
        let newest = replies.iter().filter_map(|(&store, reply)| Some((reply.as_ref().ok()?.epoch, store))).max();
        let (_, store) = newest.filter(|(epoch, _)| *epoch > map.epoch)?;
        self.store_map(map, store).await.ok()
    }
}

#[cfg(test)]
mod tests;
