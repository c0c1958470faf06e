//! The survey of a cluster: its map, the status of every store, and their assessment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use ringkv_net::admin::fetch_status;
use ringkv_wire::access::Right;
use ringkv_wire::store_status::StoreStatus;
use tokio::time::Instant;

use crate::health::{FORMING_MS_MAX, Health, assess};
use crate::{Admin, AdminError, ClusterMap, ShardId, StoreId};

/// The pause before the stores are asked again, which lets a leadership transfer finish.
const CONFIRM_DELAY: Duration = Duration::from_millis(250);
/// The most times that the stores are asked again for that reason.
const REPEATS_MAX: usize = 3;
/// The most newer maps that one survey fetches. The map keeps changing while replicas move.
const NEWER_MAPS_MAX: usize = 4;
/// The most stores that are asked at a time.
pub(crate) const CONNECTIONS_MAX: usize = 256;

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
    serde_json::from_str(json).map_err(|error| NoStatus::Unreadable(error.to_string()))
}

/// The state of a cluster at one time. [`Admin::survey`] takes one.
#[derive(Debug)]
pub struct Survey {
    /// The newest map that any store has.
    pub map: ClusterMap,
    /// What the stores have reported.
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
        let mut survey = Survey::update(admin, admin.map.clone(), Replies::new()).await;
        let forming = |survey: &Survey| -> BTreeSet<ShardId> {
            survey.health.shards.iter().filter(|shard| shard.is_forming).map(|shard| shard.id).collect()
        };
        let awaited = forming(&survey);
        let start = Instant::now();
        while !forming(&survey).is_disjoint(&awaited) && start.elapsed() < Duration::from_millis(FORMING_MS_MAX) {
            tokio::time::sleep(CONFIRM_DELAY).await;
            survey = Survey::update(admin, survey.map, survey.replies).await;
        }
        survey.health.mark_stuck(|shard| awaited.contains(&shard));
        survey
    }

    /// Asks the stores that have not failed to answer before.
    async fn update(admin: &Admin, mut map: ClusterMap, mut replies: Replies) -> Survey {
        let mut earlier = None;
        let mut repeats_left = REPEATS_MAX;
        let mut maps_left = NEWER_MAPS_MAX;
        loop {
            let stores = map.stores().filter(|id| replies.get(id).is_none_or(Result::is_ok)).collect();
            replies.extend(admin.statuses(&map, stores).await);
            if maps_left > 0
                && let Some(newer) = admin.newer_map(&map, &replies).await
            {
                // The newer map may have removed a node, or may have a new address for one that did not answer.
                replies.retain(|&store, _| newer.client_address(store) == map.client_address(store));
                map = newer;
                maps_left -= 1;
                continue;
            }
            let health = assess(&map, &replies);
            if health.is_confirmed_by(earlier.as_ref()) || repeats_left == 0 {
                return Survey { map, replies, health };
            }
            earlier = Some(health);
            repeats_left -= 1;
            tokio::time::sleep(CONFIRM_DELAY).await;
        }
    }
}

impl Admin {
    /// Fetches the status of all stores and assesses it. The call needs no leader and no majority.
    ///
    /// If the replies show a problem, the stores that answered are asked again. Their first replies may span a
    /// leadership transfer, and are a whole timeout old if another store did not answer. If a split has created a shard
    /// that has no leader yet, the survey waits for one, up to [`FORMING_MS_MAX`].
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
        self.require(Right::Monitor)?;
        let survey = Survey::take(self).await;
        self.map = survey.map.clone();
        Ok(survey)
    }

    /// Fetches the status of some `stores` of `map` concurrently, in one attempt each.
    pub async fn statuses(&self, map: &ClusterMap, stores: Vec<StoreId>) -> Replies {
        let fetch = |store| async move {
            let json = self.status_json(map, store).await.map_err(NoStatus::NoAnswer);
            (store, json.and_then(|json| parse_status(&json)))
        };
        stream::iter(stores).map(fetch).buffer_unordered(CONNECTIONS_MAX).collect().await
    }

    /// Fetches the newest map that any of `replies` mentions. Returns `None` if that is `map`, or cannot be fetched.
    pub async fn newer_map(&self, map: &ClusterMap, replies: &Replies) -> Option<ClusterMap> {
        let newest = replies.iter().filter_map(|(&store, reply)| Some((reply.as_ref().ok()?.epoch, store))).max();
        let (_, store) = newest.filter(|(epoch, _)| *epoch > map.epoch)?;
        self.store_map(map, store).await.ok()
    }

    pub(crate) async fn status_json(&self, map: &ClusterMap, store: StoreId) -> Result<String, String> {
        self.ask_store(map, store, |to| fetch_status(&self.dialer, to, map.cluster, store)).await
    }
}
