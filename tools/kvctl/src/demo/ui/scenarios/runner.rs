//! The steps of which a scenario consists. A step appears on the page once it has its real result.
//!
//! A step waits for a condition, and repeats a request that has failed, so a slow machine only makes it longer.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use ringkv::NodeId;
use ringkv_admin::Survey;
use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::ring::topology::NodeState;
use tokio::time::{Instant, sleep};

use super::{Id, Step, is_healthy};
use crate::demo::direct::Target;
use crate::demo::ui::Demo;
use crate::demo::ui::actions::Action;
use crate::demo::ui::console::{self, Op, Report, Request};

/// The time for which a visitor can read a step before the next one starts.
const READING_TIME: Duration = Duration::from_millis(1_400);
/// The time after which a step gives up. It only matters on a very slow machine, or if the cluster is at fault.
const PATIENCE: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// One run of a scenario, with a key that no earlier run has used.
pub struct Runner<'a> {
    pub demo: &'a Demo,
    keyspace: &'static str,
    key: String,
}

impl<'a> Runner<'a> {
    pub fn new(demo: &'a Demo, id: Id, number: u64) -> Runner<'a> {
        let (keyspace, prefix) = if id == Id::Cart { ("carts", "cart") } else { ("default", "order") };
        Runner { demo, keyspace, key: format!("scenario/{prefix}-{number}") }
    }

    /// Returns a get of the scenario's key.
    pub fn get(&self) -> Request {
        Request { op: Op::Get, keyspace: self.keyspace.to_owned(), key: self.key.clone(), ..Request::default() }
    }

    /// Returns a put of the scenario's key.
    pub fn put(&self, value: &str) -> Request {
        Request { op: Op::Put, value: Some(value.to_owned()), ..self.get() }
    }

    /// Returns the ID and the name of a node.
    pub fn label(&self, node: NodeId) -> String {
        self.demo.survey().map.node(node).map_or(node.to_string(), ringkv_wire::ring::topology::NodeInfo::label)
    }

    /// Shows a step, and leaves time to read it.
    pub async fn show(&self, text: impl Into<String>, command: Option<String>, result: Option<Report>) {
        self.demo.scenarios.push(Step { text: text.into(), command, result });
        sleep(READING_TIME).await;
    }

    /// Carries out an action as a step.
    pub async fn act(&self, text: impl Into<String>, action: Action) -> anyhow::Result<()> {
        let done = self.demo.act(action).await?;
        self.show(text, done.command, None).await;
        Ok(())
    }

    /// Repeats `request` until `is_expected` accepts the result, and returns that without showing it.
    pub async fn repeat(&self, request: &Request, is_expected: impl Fn(&Report) -> bool) -> anyhow::Result<Report> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let report = self.send(request).await;
            if is_expected(&report) {
                return Ok(report);
            }
            ensure!(Instant::now() < deadline, "a request kept giving an unexpected result: {}", report.message);
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Repeats `request` until it is served, and shows it as a step. Fails unless the result has exactly `values`.
    pub async fn expect(&self, text: impl Into<String>, request: Request, values: &[&str]) -> anyhow::Result<Report> {
        let report = self.repeat(&request, |report| report.ok || report.outcome == Some("applied")).await?;
        self.show_checked(text.into(), report.clone(), has_values(&report, values)).await.map(|()| report)
    }

    /// Sends `request` once, and returns the result without showing it.
    pub async fn send(&self, request: &Request) -> Report {
        console::run(&self.demo.survey(), request).await
    }

    /// Shows the result of a request as a step. Fails if the request was served.
    pub async fn expect_refusal(&self, text: impl Into<String>, report: Report) -> anyhow::Result<()> {
        let is_refused = !report.ok;
        self.show_checked(text.into(), report, is_refused).await
    }

    async fn show_checked(&self, text: String, report: Report, is_expected: bool) -> anyhow::Result<()> {
        let text = if is_expected { text } else { format!("This result is wrong. The expected one was: {text}") };
        self.show(text, report.command.clone(), Some(report)).await;
        ensure!(is_expected, "the last request had a wrong result");
        Ok(())
    }

    /// Waits until `find` returns something for the nodes' latest reports.
    pub async fn wait<T>(&self, what: &str, find: impl Fn(&Survey) -> Option<T>) -> anyhow::Result<T> {
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            if let Some(found) = find(&self.demo.survey()) {
                return Ok(found);
            }
            sleep(RETRY_INTERVAL / 4).await;
        }
        bail!("it has waited {PATIENCE:?} for {what}")
    }

    /// Waits until a node other than `except` leads the shard of the key. Returns that node.
    pub async fn leader(&self, except: Option<NodeId>) -> anyhow::Result<NodeId> {
        let find = |survey: &Survey| {
            let shard = Target::new(&survey.map, self.keyspace, self.key.clone().into()).ok()?.shard.id;
            let leader = survey.health.shards.iter().find(|health| health.id == shard)?.leader?;
            Some(leader.node).filter(|&node| Some(node) != except)
        };
        self.wait("a leader", find).await
    }

    /// Returns the nodes that have a replica of the key. There are at least two.
    pub fn replicas(&self) -> anyhow::Result<Vec<NodeId>> {
        let survey = self.demo.survey();
        let shard = Target::new(&survey.map, self.keyspace, self.key.clone().into())?.shard;
        let nodes: Vec<NodeId> = shard.stores().map(|store| store.node).collect();
        Some(nodes).filter(|nodes| nodes.len() > 1).context("the key has only one replica")
    }

    /// Returns whether the cluster is healthy, and no node is joining or leaving.
    pub fn is_whole(&self, survey: &Survey) -> bool {
        let processes = self.demo.processes();
        let is_leaving = |id| survey.map.node(id).is_none_or(|node| node.state == NodeState::Draining);
        is_healthy(survey) && processes.is_intact() && !processes.draining.iter().copied().any(is_leaving)
    }

    /// Waits until the cluster is healthy, and no move is running or pending.
    pub async fn settle(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            self.wait("a healthy cluster", |survey| self.is_whole(survey).then_some(())).await?;
            if let Ok(AdminReply::Plan(plan)) = self.demo.administer(Command::Plan(Vec::new())).await
                && plan.is_at_rest()
            {
                let is_current = |survey: &Survey| survey.map.epoch >= plan.epoch && self.is_whole(survey);
                return self.wait("a healthy cluster", |survey| is_current(survey).then_some(())).await;
            }
            ensure!(Instant::now() < deadline, "the replica moves do not finish; see `kvctl moves`");
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Returns whether a request was served, and has returned exactly `values`.
pub fn has_values(report: &Report, values: &[&str]) -> bool {
    (report.ok || report.outcome == Some("applied")) && report.values.iter().map(|value| &value.text).eq(values)
}
