//! Runs the steps, measures the meta leader in each, and applies the checks that all steps share.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::ValueEnum;
use futures_util::future::join_all;
use ringkv_net::admin::fetch_status;
use ringkv_process::errln;
use ringkv_testbed::Node;
use ringkv_wire::ids::{ClusterId, ShardId, StoreId};
use ringkv_wire::store_status::{Role, StoreStatus};
use serde::Serialize;
use tokio::time::{Instant, timeout};

use super::hollow::Progress;
use super::processes::Fleet;
use super::report::{Report, Row};

mod script;

use script::Script;

/// The steps, in their order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// Founds the cluster, waits until all shards have settled, and adds the real data node
    #[default]
    Found,
    /// Does nothing
    Idle,
    /// Runs `kvctl keyspace create` 8 times at once
    Keyspaces,
    /// Adds nodes at once
    Join,
    /// Waits until all moves have ended
    Rebalance,
    /// Kills a node, and waits until its replicas are rebuilt
    KillNode,
    /// Kills a zone with a follower of the meta group, and runs `kvctl status` once all nodes have noticed
    KillZone,
    /// Restarts that zone
    RestartZone,
    /// Kills all nodes, and starts them at once
    ColdStart,
    /// Takes a read snapshot of all shards
    Snapshot,
    /// Runs `kvctl status`
    Status,
    /// Runs `kvctl doctor`
    Doctor,
    /// Runs `kvctl node can-stop` for a zone
    CanStop,
    /// Kills the meta leader
    KillLeader,
    /// Does nothing, to show that the new leader stays
    IdleAgain,
}

impl Step {
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Returns the most elections that the meta group may have. Load alone must cause none.
    fn elections_max(self) -> u64 {
        // A real node that returns may be the preferred leader.
        match self {
            Step::KillNode | Step::KillZone | Step::RestartZone | Step::KillLeader => 1,
            // The first election may end in a split vote.
            Step::ColdStart => 3,
            _ => 0,
        }
    }
}

/// The state of the real nodes at one time, by their numbers.
#[derive(Default)]
struct Sample {
    cpu_s: BTreeMap<u32, f64>,
    /// The statuses of those that have answered.
    statuses: BTreeMap<u32, StoreStatus>,
}

impl Sample {
    async fn take(fleet: &Fleet) -> Sample {
        let cpu_of = |node: &Node| Some((node.number, node.process()?.cpu_seconds().ok()?));
        let cpu_s = fleet.meta.running().filter_map(cpu_of).collect();
        let status = async |number: u32| {
            let json = status_json(fleet, number).await.ok()?;
            Some((number, ringkv_admin::parse_status(&json).ok()?))
        };
        let statuses = join_all(fleet.meta.running().map(|node| status(node.number))).await;
        Sample { cpu_s, statuses: statuses.into_iter().flatten().collect() }
    }

    fn term(&self) -> u64 {
        self.statuses.values().filter_map(|status| status.shard(ShardId::META)).map(|it| it.term).max().unwrap_or(0)
    }

    fn epoch(&self) -> u64 {
        self.statuses.values().map(|status| status.epoch).max().unwrap_or(0)
    }

    fn leader(&self) -> Option<u32> {
        let term = self.term();
        let leads =
            |it: &StoreStatus| it.shard(ShardId::META).is_some_and(|it| it.role == Role::Leader && it.term == term);
        self.statuses.iter().find(|(_, status)| leads(status)).map(|(&number, _)| number)
    }

    fn passes(&self, node: u32) -> Option<u64> {
        self.statuses.get(&node)?.counters.get("controller_passes").copied()
    }
}

/// Fetches the whole status of a real node's store.
async fn status_json(fleet: &Fleet, number: u32) -> anyhow::Result<String> {
    let address = fleet.meta.node(number).address.into();
    Ok(fetch_status(&fleet.dialer(), &address, ClusterId::default(), StoreId::new(number, 0)).await?)
}

/// Returns the number of hollow stores whose recent reports the real `node` has confirmed as the meta leader.
fn confirmed_by(progress: &[Progress], node: u32) -> usize {
    progress.iter().filter_map(|group| group.confirmed.get(&node)).sum()
}

/// Runs the chosen steps. A failure ends the run only if it leaves the cluster in an unknown state.
pub async fn run(fleet: &mut Fleet, report: &mut Report) {
    let chosen = fleet.args.steps.clone();
    let is_chosen = |step: &Step| *step == Step::Found || chosen.is_empty() || chosen.contains(step);
    let mut before = Sample::default();
    for step in Step::value_variants().iter().copied().filter(is_chosen) {
        let name = format!("step {} with {} nodes", step.name(), fleet.args.nodes);
        let idle_s = if matches!(step, Step::Idle | Step::IdleAgain) { fleet.args.idle_seconds } else { 0 };
        let limit_s = u64::from(fleet.args.step_seconds) + u64::from(idle_s);
        errln!("kvbench: {name}");
        let start = Instant::now();
        let mut script = Script::new(fleet, before.leader().unwrap_or(1));
        let outcome = timeout(Duration::from_secs(limit_s), script.run(step)).await;
        if step == Step::ColdStart {
            before.cpu_s.clear();
        }
        let Script { figures, mut failures, awaited, founding_term, .. } = script;
        let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("waited {limit_s} s until {awaited}")));

        let mut row = Row { step, seconds: start.elapsed().as_secs_f64(), figures, ..Row::default() };
        let after = Sample::take(fleet).await;
        row.elections = after.term().saturating_sub(founding_term.unwrap_or(before.term()));
        let measured = measure(fleet, &before, &after, &mut row);
        if row.elections > step.elections_max() {
            failures.push(format!("the meta group has had {} elections", row.elections));
        }
        row.confirmed_stores = outcome.as_ref().map_or(row.confirmed_stores, |confirmed| *confirmed);
        let outcome = outcome.and(measured);
        failures.extend(outcome.as_ref().err().map(|error| format!("{error:#}")));
        report.failures.extend(failures.iter().map(|failure| format!("{name}: {failure}")));
        if let Some(run) = report.runs.last_mut() {
            run.steps.push(row);
        }
        if outcome.is_err() {
            return;
        }
        before = after;
    }
}

/// Fills in `row` for the node that leads at the end of the step, or else for the busiest one.
fn measure(fleet: &mut Fleet, before: &Sample, after: &Sample, row: &mut Row) -> anyhow::Result<()> {
    row.stores = fleet.running_stores();
    row.epochs = after.epoch().saturating_sub(before.epoch());
    let busiest = after.cpu_s.iter().max_by(|a, b| a.1.total_cmp(b.1)).map(|(&number, _)| number);
    let node = after.leader().or(busiest).context("no real node runs")?;
    let cpu_s = |sample: &Sample| sample.cpu_s.get(&node).copied().unwrap_or(0.0);
    row.leader_cpu_s = cpu_s(after) - cpu_s(before);
    row.controller_passes = after.passes(node).map(|passes| passes.saturating_sub(before.passes(node).unwrap_or(0)));
    row.confirmed_stores = confirmed_by(&fleet.progress()?, node);
    let process = fleet.meta.node(node).process().context("the meta leader has exited")?;
    row.leader_resident_mib = process.memory_kib("VmRSS")? >> 10;
    after.leader().map(drop).context("no real node answers as the meta leader")
}
