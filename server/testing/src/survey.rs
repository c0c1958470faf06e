//! Waits for a survey of the running nodes that passes a check.
//!
//! `ringkv-admin` assesses the health. The checks here add what only the test cluster knows: which nodes are stopped on
//! purpose, and which writes precede a call.

use crate::{Error, TestCluster};
use ringkv_admin::health::ShardHealth;
use ringkv_admin::wait::{Goal, Step};
use ringkv_admin::{AdminError, NodeId, Replies, ShardId, StoreId, Survey};
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between two surveys, for each node.
const POLL_INTERVAL: Duration = Duration::from_millis(15);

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

/// The goal that all running nodes answer, and that `check` passes.
pub(crate) struct Checked<'a, F> {
    pub cluster: &'a TestCluster,
    pub check: F,
}

impl<T, F: FnMut(&Survey) -> Result<T, Obstacle> + Send> Goal for Checked<'_, F> {
    type Output = Result<T, Error>;

    fn interval(&self) -> Duration {
        POLL_INTERVAL * self.cluster.nodes().len() as u32
    }

    async fn poll(&mut self) -> Result<Step<Self::Output>, AdminError> {
        Ok(match survey(self.cluster).await.and_then(|survey| (self.check)(&survey)) {
            Ok(result) => Step::Done(Ok(result)),
            Err(Obstacle::Final(error)) => Step::Done(Err(error)),
            Err(Obstacle::NotYet(missing)) => Step::Pending(missing),
        })
    }
}

/// Asks the running nodes one after the other, which needs few file descriptors. All of them must answer.
async fn survey(cluster: &TestCluster) -> Result<Survey, Obstacle> {
    let admin = cluster.admin_builder()?.connect().await.map_err(|error| Obstacle::NotYet(error.to_string()))?;
    let mut replies = Replies::new();
    for (node, _) in cluster.running()? {
        replies.extend(admin.statuses(&admin.map, vec![StoreId { node, store: 0 }]).await);
    }
    for reply in replies.values() {
        let status = reply.as_ref().map_err(|error| Obstacle::NotYet(error.to_string()))?;
        if let Some(reason) = status.failed.clone() {
            return Err(Error::NodeFailed { node: status.node, reason }.into());
        }
    }
    // A node that has just restarted may have an old map.
    let newer = admin.newer_map(&admin.map, &replies).await;
    Ok(Survey::new(newer.unwrap_or(admin.map), replies))
}

/// The index that each Raft shard's replicas have to apply. It is fixed at first sight, so that a wait also ends while
/// the test goes on writing. A new term replaces it, because a new leader may discard uncommitted entries.
#[derive(Default)]
pub(crate) struct Targets(BTreeMap<ShardId, (u64, u64)>);

/// Checks that every shard serves, and that its running replicas have caught up.
pub(crate) fn check_health(survey: &Survey, targets: &mut Targets) -> Result<(), Obstacle> {
    // A shard that cannot recover is reported before one that only needs time.
    survey.health.groups().try_for_each(|shard| check_enough_run(survey, shard))?;
    check_epochs(survey)?;
    survey.health.groups().try_for_each(|shard| match shard.is_eventual {
        true => check_replicas(survey, shard),
        false => check_applied(survey, shard, targets),
    })
}

/// Checks that the running nodes know the new keyspace `name`. A strong keyspace uses the shards of `default`.
pub(crate) fn check_keyspace(survey: &Survey, name: &str) -> Result<(), Obstacle> {
    check_epochs(survey)?;
    let info = survey.map.keyspace(name).ok_or_else(|| Obstacle::NotYet(format!("no node knows {name:?}")))?;
    let mut shards = survey.health.groups().filter(|shard| shard.is_eventual && shard.id.pool() == info.pool);
    shards.try_for_each(|shard| check_replicas(survey, shard))
}

/// Returns the node that leads the shard `id`, once all running replicas follow it.
pub(crate) fn leader(survey: &Survey, id: ShardId) -> Result<NodeId, Obstacle> {
    let no_leader = || Obstacle::NotYet(format!("shard {id} has no leader"));
    let shard = survey.health.groups().find(|shard| shard.id == id).ok_or_else(no_leader)?;
    check_enough_run(survey, shard)?;
    check_replicas(survey, shard)?;
    Ok(shard.leader.ok_or_else(no_leader)?.node)
}

fn check_epochs(survey: &Survey) -> Result<(), Obstacle> {
    survey.replies.values().flatten().try_for_each(|status| {
        require(status.epoch == survey.map.epoch, || format!("node {} has another cluster map", status.node))
    })
}

/// Fails for good if `shard` lacks a running majority or, if it is eventual, any running replica.
fn check_enough_run(survey: &Survey, shard: &ShardHealth) -> Result<(), Error> {
    let running = shard.replicas.iter().filter_map(|replica| survey.status(replica.store)).count();
    let all = shard.replicas.len();
    let needed = if shard.is_eventual { 1 } else { all / 2 + 1 };
    if running >= needed {
        return Ok(());
    }
    Err(Error::TooFewNodes(format!("shard {} needs {needed} of its {all} replicas, but has {running}", shard.id)))
}

/// Checks that only replicas on stopped nodes have a problem.
fn check_replicas(survey: &Survey, shard: &ShardHealth) -> Result<(), Obstacle> {
    let mut running = shard.replicas.iter().filter(|replica| survey.status(replica.store).is_some());
    match running.find_map(|replica| Some((replica.store.node, replica.problem?.explain().label))) {
        Some((node, problem)) => Err(Obstacle::NotYet(format!("shard {} on node {node}: {problem}", shard.id))),
        None => Ok(()),
    }
}

fn check_applied(survey: &Survey, shard: &ShardHealth, targets: &mut Targets) -> Result<(), Obstacle> {
    let status = |node| survey.status(StoreId { node, store: 0 })?.shard(shard.id);
    let target = targets.0.entry(shard.id).or_default();
    if let Some(leader) = status(leader(survey, shard.id)?).filter(|leader| leader.term != target.0) {
        *target = (leader.term, leader.last);
    }
    shard.replicas.iter().map(|replica| replica.store.node).try_for_each(|node| {
        let has_applied = status(node).is_none_or(|replica| replica.leader.is_some() && replica.applied >= target.1);
        require(has_applied, || format!("node {node} is behind in shard {}", shard.id))
    })
}
