//! The rolling restart: it restarts one node or one rack at a time, and halts at the first one that does not return.
//!
//! Each step waits until its nodes [can stop](Survey::can_stop), runs the caller's action, and waits until the nodes
//! have a higher boot count and their replicas have caught up. The choice of the next step is a pure function of a
//! [`Survey`]: a node that is down goes first, and otherwise the oldest process. A repeated run therefore begins where
//! an interrupted one has ended. Two runs at once choose the same node, and a run halts if the other gets ahead of it.
//! That is no lock: runs for different nodes may still get a yes at the same moment.
//!
//! ```no_run
//! use ringkv_admin::restart::{Options, Restart};
//!
//! # async fn example(admin: &mut ringkv_admin::Admin) -> Result<(), ringkv_admin::restart::RestartError> {
//! # async fn reboot(name: &str) -> Result<(), String> { Ok(()) }
//! let mut restart = Restart::new(&admin.survey().await?, &[], Options::default())?;
//! restart.run(admin, async |node| reboot(&node.name).await, |state| println!("{state}")).await?;
//! # Ok(()) }
//! ```

mod run;

use std::collections::BTreeMap;
use std::time::Duration;

use ringkv_wire::eventual::log::Phase;
use ringkv_wire::ring::topology::{NodeInfo, ReplicaRole};
use ringkv_wire::store_status::StoreStatus;

use crate::admin::commands::check_members;
use crate::health::{Cause, ReplicaHealth, ShardHealth};
use crate::stop::voter_problem;
use crate::text::names;
use crate::wait::Step;
use crate::{AdminError, NodeId, Survey};

/// The options of a [`Restart`].
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Whether the nodes of a rack restart together. A node without a rack restarts alone.
    pub by_rack: bool,
    /// The time limit of each wait, and of each action. The default is 10 minutes.
    pub timeout: Duration,
    /// The time for which every node must have run before another stops. It exposes a node that fails soon after its
    /// start, and lets clients connect again. The default is 10 s.
    pub settle: Duration,
}

impl Default for Options {
    fn default() -> Options {
        Options { by_rack: false, timeout: Duration::from_secs(600), settle: Duration::from_secs(10) }
    }
}

/// The reason why a restart has halted. It stops no further node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestartError {
    /// The nodes could not stop, or have not returned, within the time limit. Holds the last state.
    #[error("timed out, because {0}")]
    TimedOut(String),
    /// The caller's action has failed. Holds the node and the cause.
    #[error("{0}")]
    Action(String),
    /// A node that was still to come has restarted, by a crash or by someone else. Holds its label.
    #[error("{0} has restarted meanwhile; check its log, and whether someone else is restarting nodes")]
    Interference(String),
    /// The credential lacks the right `monitor`, a node is unknown, or the cluster has too few replicas for a stop.
    #[error(transparent)]
    Admin(#[from] AdminError),
}

/// A rolling restart, and its progress.
#[derive(Debug)]
pub struct Restart {
    options: Options,
    /// The steps that are not complete. Each has the nodes that restart together.
    steps: Vec<Vec<NodeId>>,
    /// The boot counts of the nodes that were running at the start.
    boots: BTreeMap<NodeId, u32>,
    done: Vec<NodeId>,
}

impl Restart {
    /// Plans the restart of `nodes`, or of all if the list is empty. Replaced and evicted nodes are left out.
    ///
    /// # Errors
    /// [`AdminError::Refused`] if the map does not list one of the nodes.
    pub fn new(survey: &Survey, nodes: &[NodeId], options: Options) -> Result<Restart, AdminError> {
        check_members(&survey.map, nodes)?;
        let is_chosen = |node: &&NodeInfo| !node.state.is_obsolete() && (nodes.is_empty() || nodes.contains(&node.id));
        let mut steps: BTreeMap<_, Vec<NodeId>> = BTreeMap::new();
        let mut boots = BTreeMap::new();
        for node in survey.map.nodes.iter().filter(is_chosen) {
            let is_alone = !options.by_rack || node.rack.is_empty();
            steps.entry((&node.rack, is_alone.then_some(node.id))).or_default().push(node.id);
            boots.extend(Process::of(survey, node).and_then(|process| process.boot).map(|boot| (node.id, boot)));
        }
        Ok(Restart { options, steps: steps.into_values().collect(), boots, done: Vec::new() })
    }

    /// Returns the nodes that have restarted and returned, in that order.
    pub fn done(&self) -> &[NodeId] {
        &self.done
    }

    /// Returns the other nodes, including those that have stopped and not returned.
    pub fn remaining(&self) -> Vec<NodeId> {
        self.steps.concat()
    }

    /// Chooses the next step, and tells whether it may begin.
    fn next(&self, survey: &Survey) -> Result<Step<Next>, RestartError> {
        let members = |step: usize| self.steps[step].iter().filter_map(|&id| survey.map.node(id));
        for node in (0..self.steps.len()).flat_map(members) {
            let boot = Process::of(survey, node).and_then(|process| process.boot);
            if boot.zip(self.boots.get(&node.id)).is_some_and(|(now, &before)| now > before) {
                return Err(RestartError::Interference(node.label()));
            }
        }
        // `None` sorts first, and stands for a node that is down.
        let first_start_ms = |&step: &usize| members(step).map(|it| Some(Process::of(survey, it)?.started_ms)).min();
        let step = (0..self.steps.len()).min_by_key(first_start_ms).expect("the caller has a step left");
        let ids = &self.steps[step];
        let labels = names(members(step).map(NodeInfo::label));
        let answer = survey.can_stop(ids)?;
        if let Some(risk) = answer.risks.iter().min_by_key(|risk| !risk.is_lasting()) {
            let reason = format!("{labels} cannot stop: {risk}");
            return match risk.is_lasting() {
                true => Err(AdminError::Refused(format!("{reason} {}", risk.remedy)).into()),
                false => Ok(Step::Pending(reason)),
            };
        }
        // With many nodes or replicas, a release that fails after a while could otherwise spread.
        let mut restarted = self.done.iter().filter_map(|&id| survey.map.node(id));
        if let Some(failed) = restarted.find(|node| Process::of(survey, node).is_none()) {
            return Ok(Step::Pending(format!("{} is down again", failed.label())));
        }
        let is_new = |node: &&NodeInfo| Process::of(survey, node).is_some_and(|it| it.uptime < self.options.settle);
        if let Some(new) = survey.map.nodes.iter().filter(|node| !ids.contains(&node.id)).find(is_new) {
            return Ok(Step::Pending(format!("{} has only just started", new.label())));
        }
        let nodes = members(step).map(|node| (node.clone(), highest_boot(survey, node.id))).collect();
        Ok(Step::Done(Next { step, nodes }))
    }

    /// Tells why `node` has not returned from a restart, before which it had the count `boot`. `None` means it has.
    fn absence(&self, survey: &Survey, node: &NodeInfo, boot: u32) -> Option<String> {
        let label = node.label();
        let Some(node) = survey.map.node(node.id).filter(|node| !node.state.is_obsolete()) else {
            return Some(format!("{label} was replaced or removed, so it may have lost its data directory"));
        };
        let Some(process) = Process::of(survey, node) else { return Some(format!("{label} is down")) };
        let Some(new_boot) = process.boot else { return Some(format!("{label} does not gossip")) };
        if new_boot <= boot {
            return Some(format!("{label} has not restarted"));
        }
        let of_store = node.store_ids().find_map(|store| survey.health.store_problem(store));
        let replicas = survey.health.groups().flat_map(|shard| shard.replicas.iter().map(move |it| (shard, it)));
        let mut own = replicas.filter(|(_, replica)| replica.store.node == node.id);
        if let Some(cause) = of_store.or_else(|| own.find_map(|(shard, it)| replica_problem(survey, shard, it))) {
            return Some(format!("{label} has not caught up: {}", cause.explain().label));
        }
        (process.uptime < self.options.settle).then(|| format!("{label} has only just started"))
    }
}

/// A step that may begin.
#[derive(Debug)]
struct Next {
    /// The index in [`Restart::steps`].
    step: usize,
    /// The nodes, each with its boot count.
    nodes: Vec<(NodeInfo, u32)>,
}

/// A running node, as it describes itself.
struct Process {
    /// The number of its starts. `None` while it does not gossip.
    boot: Option<u32>,
    /// The time of its start by its own clock. Unlike the uptime, it does not depend on the time of the survey.
    started_ms: u64,
    uptime: Duration,
}

impl Process {
    /// Returns `None` if `node` does not answer, or is shutting down.
    fn of(survey: &Survey, node: &NodeInfo) -> Option<Process> {
        let reports = || node.store_ids().filter_map(|store| survey.status(store));
        let report = reports().find(|report| report.is_stopping() == Some(false))?;
        let wall_ms = report.host.as_ref()?.clock.wall_ms;
        Some(Process {
            boot: boot_in(report, node.id),
            started_ms: wall_ms.saturating_sub(report.uptime_ms),
            uptime: Duration::from_millis(reports().map(|report| report.uptime_ms).max()?),
        })
    }
}

fn boot_in(report: &StoreStatus, node: NodeId) -> Option<u32> {
    Some(report.gossip.as_ref()?.nodes.iter().find(|member| member.node == node)?.boot)
}

/// Returns the highest boot count of `node` that any node knows, so that it also works for a node that is down.
fn highest_boot(survey: &Survey, node: NodeId) -> u32 {
    survey.replies.values().flatten().filter_map(|report| boot_in(report, node)).max().unwrap_or(0)
}

/// Returns the reason why `replica` cannot yet stand in for another one.
fn replica_problem(survey: &Survey, shard: &ShardHealth, replica: &ReplicaHealth) -> Option<Cause> {
    let is_filling = replica.eventual.as_ref().is_some_and(|status| status.phase != Phase::Established);
    match replica.problem.filter(|&cause| cause != Cause::ClockSkew) {
        Some(cause) => Some(cause),
        None if shard.is_eventual => (is_filling && replica.role == ReplicaRole::Staying).then_some(Cause::Rebuilding),
        None if replica.votes => voter_problem(survey, shard, replica),
        None => None,
    }
}

#[cfg(test)]
mod tests;
