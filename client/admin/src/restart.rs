//! The rolling restart: it restarts one node or one rack at a time, and halts at the first one that does not return.
//!
//! Each step waits until its nodes [can stop](Survey::can_stop), runs the caller's action, and waits until the nodes
//! have a higher boot count and their replicas have caught up. The choice of the next step is a pure function of a
//! [`Survey`]: a node that is down goes first, and otherwise the oldest process. A repeated run therefore begins where
//! an interrupted one has ended. A run halts if any other node stops or restarts. A lease makes a second run wait
//! for the end of the first.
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

mod lease;
mod run;

use std::collections::BTreeMap;
use std::time::Duration;

use ringkv_wire::eventual::log::Phase;
use ringkv_wire::ring::topology::{NodeInfo, ReplicaRole};
use ringkv_wire::store_status::StoreStatus;

use crate::admin::commands::check_members;
use crate::health::{Cause, ReplicaHealth, ShardHealth, ShardState};
use crate::stop::{Danger, voter_problem};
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
    /// Whether nodes that do not answer may restart although shards are unavailable. The caller must know that they are
    /// down: beyond a network partition, they may be the majority that still serves.
    pub assumes_down: bool,
    /// Whether a node may restart although shards [need all of their replicas](crate::stop::Answer::allow_outage).
    pub allows_outage: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            by_rack: false,
            timeout: Duration::from_secs(600),
            settle: Duration::from_secs(10),
            assumes_down: false,
            allows_outage: false,
        }
    }
}

/// The reason why a restart has halted. It stops no further node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestartError {
    /// The nodes could not stop, or have not returned, within the time limit. Holds the last state.
    #[error("timed out, because {0}")]
    TimedOut(String),
    /// The caller's action has failed. Holds the error of each node for which it has.
    #[error("{0}")]
    Action(String),
    /// A node has stopped or restarted unexpectedly: by a crash, someone else or a wrong action. Holds its label.
    #[error("{0} has stopped or restarted meanwhile; check its log, the command, and whether another run is active")]
    Interference(String),
    /// A node has left the cluster instead of returning. Holds its label.
    #[error("{0} was replaced or removed during its restart; check that it keeps its data directory")]
    Replaced(String),
    /// The credential lacks the right `admin`, a node is unknown, or the cluster has too few replicas for a stop.
    #[error(transparent)]
    Admin(#[from] AdminError),
}

/// A rolling restart, and its progress.
#[derive(Debug)]
pub struct Restart {
    options: Options,
    /// The steps that are not complete. Each has the nodes that restart together.
    steps: Vec<Vec<NodeId>>,
    /// The boot counts of the nodes that were running at the start, or at the end of the last step.
    boots: Boots,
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
        for node in survey.map.nodes.iter().filter(is_chosen) {
            let is_alone = !options.by_rack || node.rack.is_empty();
            steps.entry((&node.rack, is_alone.then_some(node.id))).or_default().push(node.id);
        }
        Ok(Restart { options, steps: steps.into_values().collect(), boots: boots(survey), done: Vec::new() })
    }

    /// Returns the nodes that have restarted and returned, in that order.
    pub fn done(&self) -> &[NodeId] {
        &self.done
    }

    /// Returns the other nodes, including those that have stopped and not returned.
    pub fn remaining(&self) -> Vec<NodeId> {
        self.steps.concat()
    }

    /// Fails if a node that was running has stopped or restarted, unless it is `expected` to. Returns the reason to
    /// wait if that is not known yet. A release that crashes after a while, or a second run, thus halts this run.
    fn check_others(&self, survey: &Survey, expected: &[NodeId]) -> Result<Option<String>, RestartError> {
        let down = survey.down_nodes();
        let mut doubt = None;
        for node in survey.map.nodes.iter().filter(|it| !it.state.is_obsolete() && !expected.contains(&it.id)) {
            let Some(&before) = self.boots.get(&node.id) else { continue };
            let is_stopping =
                node.store_ids().any(|id| survey.status(id).is_some_and(|it| it.is_stopping() == Some(true)));
            let process = Process::of(survey, node);
            if is_stopping || down.contains(&node.id) || process.as_ref().is_some_and(|it| it.boot > Some(before)) {
                return Err(RestartError::Interference(node.label()));
            }
            doubt = doubt.or(process.is_none().then(|| format!("{} does not answer", node.label())));
        }
        Ok(doubt)
    }

    /// Chooses the next nodes, and tells whether they may restart.
    fn next(&self, survey: &Survey) -> Result<Step<Next>, RestartError> {
        if let Some(doubt) = self.check_others(survey, &[])? {
            return Ok(Step::Pending(doubt));
        }
        let start_ms = |&id: &NodeId| Some(Process::of(survey, survey.map.node(id)?)?.started_ms);
        let down = survey.down_nodes();
        // `None` sorts first, and stands for a node that does not answer.
        let rank = |step: &&Vec<NodeId>| (!step.iter().any(|id| down.contains(id)), step.iter().map(start_ms).min());
        let mut ids = self.steps.iter().min_by_key(rank).expect("the caller has a step left").clone();
        let mut answer = survey.can_stop(&ids)?;
        if self.options.allows_outage {
            answer.allow_outage();
        }
        // A node that is down serves nothing, and its restart may be the only way to end an outage.
        if !answer.is_yes() && ids.iter().any(|id| down.contains(id)) {
            ids.retain(|id| down.contains(id));
            // The minority side of a partition looks the same as an outage.
            let is_outage = answer.risks.iter().any(|risk| risk.danger == Danger::AlreadyUnavailable);
            if is_outage && !self.options.assumes_down {
                let silent = names(down.iter().filter_map(|&id| survey.map.node(id)).map(NodeInfo::label));
                return Ok(Step::Pending(format!(
                    "shards are unavailable from here, but {silent} may still serve them beyond a network partition; \
                     rule that out, and add --assume-down"
                )));
            }
            answer.risks.clear();
        }
        let members = || ids.iter().filter_map(|&id| survey.map.node(id));
        let explain = |reason| format!("{} cannot stop: {reason}", names(members().map(NodeInfo::label)));
        if let Some(reason) = answer.obstacle().map_err(|error| AdminError::Refused(explain(error.to_string())))? {
            return Ok(Step::Pending(explain(reason)));
        }
        let is_new = |node: &&NodeInfo| Process::of(survey, node).is_some_and(|it| it.uptime < self.options.settle);
        if let Some(new) = survey.map.nodes.iter().filter(|node| !ids.contains(&node.id)).find(is_new) {
            return Ok(Step::Pending(format!("{} has only just started", new.label())));
        }
        let nodes = members().map(|node| (node.clone(), highest_boot(survey, node.id))).collect();
        Ok(Step::Done(Next { nodes, outages: answer.outages }))
    }

    /// Tells whether the nodes of `next` have returned. The result then has the boot counts of all running nodes.
    fn check_return(&self, survey: &Survey, next: &Next) -> Result<Step<Boots>, RestartError> {
        let doubt = self.check_others(survey, &next.ids())?;
        let is_gone = |node: &NodeInfo| survey.map.node(node.id).is_none_or(|it| it.state.is_obsolete());
        if let Some((node, _)) = next.nodes.iter().find(|(node, _)| is_gone(node)) {
            return Err(RestartError::Replaced(node.label()));
        }
        let absence = next.nodes.iter().find_map(|(node, boot)| self.absence(survey, node, *boot));
        Ok(absence.or(doubt).map_or_else(|| Step::Done(boots(survey)), Step::Pending))
    }

    /// Records that the nodes of `next` have returned.
    fn complete(&mut self, next: &Next, boots: Boots) {
        let ids = next.ids();
        self.steps.iter_mut().for_each(|step| step.retain(|id| !ids.contains(id)));
        self.steps.retain(|step| !step.is_empty());
        self.done.extend(ids);
        self.boots.extend(boots);
    }

    /// Tells why `node` has not returned from a restart, before which it had the count `boot`. `None` means it has.
    fn absence(&self, survey: &Survey, node: &NodeInfo, boot: u32) -> Option<String> {
        let label = node.label();
        let node = survey.map.node(node.id).unwrap_or(node);
        let Some(process) = Process::of(survey, node) else { return Some(format!("{label} is down")) };
        let Some(new_boot) = process.boot else { return Some(format!("{label} does not gossip")) };
        if new_boot <= boot {
            return Some(format!("{label} has not restarted"));
        }
        let of_store = node.store_ids().find_map(|store| survey.health.store_problem(store));
        let replicas = survey.health.groups().flat_map(|shard| shard.replicas.iter().map(move |it| (shard, it)));
        // A replica cannot catch up while its shard waits for further nodes that this run has yet to bring back.
        let down = survey.down_nodes();
        let awaits_others = self.steps.iter().flatten().any(|id| *id != node.id && down.contains(id));
        let can_catch_up = |shard: &ShardHealth| !awaits_others || shard.state != ShardState::Unavailable;
        let mut own = replicas.filter(|(shard, replica)| replica.store.node == node.id && can_catch_up(shard));
        if let Some(cause) = of_store.or_else(|| own.find_map(|(shard, it)| replica_problem(survey, shard, it))) {
            return Some(format!("{label} has not caught up: {}", cause.explain().label));
        }
        (process.uptime < self.options.settle).then(|| format!("{label} has only just started"))
    }
}

/// The nodes that may restart now.
#[derive(Debug)]
struct Next {
    /// The nodes, each with its boot count.
    nodes: Vec<(NodeInfo, u32)>,
    /// The outages that the caller has allowed.
    outages: Vec<String>,
}

impl Next {
    /// Returns whether none of the processes that were to stop is still seen running.
    fn has_stopped(&self, survey: &Survey) -> bool {
        self.nodes.iter().all(|(node, boot)| Process::of(survey, node).is_none_or(|it| it.boot > Some(*boot)))
    }

    fn ids(&self) -> Vec<NodeId> {
        self.nodes.iter().map(|(node, _)| node.id).collect()
    }
}

type Boots = BTreeMap<NodeId, u32>;

/// Returns the boot count of each running node.
fn boots(survey: &Survey) -> Boots {
    survey.map.nodes.iter().filter_map(|node| Some((node.id, Process::of(survey, node)?.boot?))).collect()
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
