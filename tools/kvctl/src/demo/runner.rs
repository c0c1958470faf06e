//! The steps of which a scenario consists. A step is shown once it has its real result.
//!
//! A step waits for a condition, and repeats a request that has failed, so a slow machine only makes it longer. A wrong
//! answer is never repeated.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use ringkv_admin::Survey;
use ringkv_admin::wait::{Moves, Until, Wait};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::ring::topology::{ClusterMap, NodeState};
use tokio::time::sleep;

use super::cluster::{Action, Demo};
use super::console::direct::Target;
use super::console::{self, Op, Report, Request};
use super::transcript::{Answer, Step, Transcript};
use crate::monitor::dashboard::Text;
use crate::output::count;

/// The time after which a step gives up. It only matters on a very slow machine, or if the cluster is at fault.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Repeats `attempt` until `is_done` accepts its result, or `limit` has passed. Returns the last result.
pub async fn repeat<T, F: Future<Output = T>>(
    limit: Duration,
    attempt: impl Fn() -> F,
    is_done: impl Fn(&T) -> bool,
) -> T {
    let started = Instant::now();
    loop {
        let result = attempt().await;
        if is_done(&result) || started.elapsed() >= limit {
            return result;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Repeats `attempt` until the cluster answers. The last error after [`STEP_TIMEOUT`] becomes a wrong answer.
pub async fn answer_of<F: Future<Output = anyhow::Result<Answer>>>(attempt: impl Fn() -> F) -> Answer {
    let answer = repeat(STEP_TIMEOUT, attempt, Result::is_ok).await;
    answer.unwrap_or_else(|error| Answer { result: format!("{error:#}"), passed: false })
}

/// One run of a scenario.
pub struct Runner<'a> {
    pub demo: &'a Arc<Demo>,
    pub out: &'a Transcript,
    /// The key of the scenario's requests, which no earlier run has used.
    pub key: String,
}

impl Runner<'_> {
    /// Returns a get of the scenario's key.
    pub fn get(&self) -> Request {
        Request { op: Op::Get, keyspace: "default".to_owned(), key: self.key.clone(), ..Request::default() }
    }

    /// Returns a put of the scenario's key.
    pub fn put(&self, value: &str) -> Request {
        Request { op: Op::Put, value: Some(value.to_owned()), ..self.get() }
    }

    /// Shows a step, and on the page leaves time to read it. Fails if its answer is wrong.
    pub async fn show(&self, step: Step) -> anyhow::Result<()> {
        let words = step.text.split(' ').count();
        self.out.push(step);
        if !self.out.is_for_terminal() {
            self.out.pace.wait_for_reader(words).await;
        }
        ensure!(self.out.has_passed(), "the last request had a wrong result");
        Ok(())
    }

    /// Shows a step that checks nothing.
    pub async fn say(&self, text: impl Into<String>, command: Option<String>) {
        let _has_no_answer = self.show(Step { text: text.into(), command, ..Step::default() }).await;
    }

    /// Carries out an action as a step.
    pub async fn act(&self, text: impl Into<String>, action: Action) -> anyhow::Result<()> {
        self.say(text, self.demo.act(action).await?.command).await;
        Ok(())
    }

    /// Sends `request` once, and returns the result without showing it.
    pub async fn send(&self, request: &Request) -> Report {
        console::run(&self.demo.survey(), request).await
    }

    /// Repeats `request` until it is served, and shows it as a step. Fails unless `judge` accepts the result.
    pub async fn check(
        &self,
        text: impl Into<String>,
        request: Request,
        judge: impl Fn(&Report) -> Answer,
    ) -> anyhow::Result<Report> {
        let report = repeat(STEP_TIMEOUT, || self.send(&request), Report::is_served).await;
        let answer =
            if report.is_served() { judge(&report) } else { Answer { result: report.message.clone(), passed: false } };
        self.show_report(text.into(), report.clone(), answer).await.map(|()| report)
    }

    /// Like [`Runner::check`], for a result that must have exactly `values`.
    pub async fn expect(&self, text: impl Into<String>, request: Request, values: &[&str]) -> anyhow::Result<Report> {
        self.check(text, request, |report| compare(&report.values, "value", values)).await
    }

    /// Shows the result of a request as a step. Fails if the request was served.
    pub async fn expect_refusal(&self, text: impl Into<String>, report: Report) -> anyhow::Result<()> {
        let answer = Answer { result: report.message.clone(), passed: !report.ok };
        self.show_report(text.into(), report, answer).await
    }

    async fn show_report(&self, text: String, report: Report, answer: Answer) -> anyhow::Result<()> {
        self.show(Step { text, command: report.command.clone(), report: Some(report), answer: Some(answer) }).await
    }

    /// Repeats a read until it returns `value`, without showing it.
    pub async fn wait_for_value(&self, request: &Request, value: &str) -> anyhow::Result<()> {
        let has_value = |report: &Report| compare(&report.values, "value", &[value]).passed;
        let report = repeat(STEP_TIMEOUT, || self.send(request), has_value).await;
        ensure!(has_value(&report), "a request kept giving an unexpected result: {}", report.message);
        Ok(())
    }

    /// Waits until `find` returns something for the nodes' latest reports.
    pub async fn wait<T>(&self, what: &str, find: impl Fn(&Survey) -> Option<T>) -> anyhow::Result<T> {
        self.out.set_status(&format!("waiting for {what}"));
        let found = repeat(STEP_TIMEOUT, || async { find(&self.demo.survey()) }, Option::is_some).await;
        found.with_context(|| format!("the demo has waited {STEP_TIMEOUT:?} for {what}"))
    }

    /// Waits until a node other than `except` leads the shard of the key. Returns that node.
    pub async fn leader(&self, except: Option<NodeId>) -> anyhow::Result<NodeId> {
        let find = |survey: &Survey| {
            let shard = Target::new(&survey.map, "default", self.key.clone().into()).ok()?.shard.id;
            let leader = survey.health.shards.iter().find(|health| health.id == shard)?.leader?;
            Some(leader.node).filter(|&node| Some(node) != except)
        };
        self.wait("a leader", find).await
    }

    /// Returns the nodes that have a replica of the key, by ID. There are at least two.
    pub fn replicas(&self, keyspace: &str) -> anyhow::Result<Vec<NodeId>> {
        let survey = self.demo.survey();
        let shard = Target::new(&survey.map, keyspace, self.key.clone().into())?.shard;
        let mut nodes: Vec<NodeId> = shard.stores().map(|store| store.node).collect();
        nodes.sort();
        Some(nodes).filter(|nodes| nodes.len() > 1).context("the key has only one replica")
    }

    /// Returns whether the cluster is healthy, and no node is joining or leaving.
    pub fn is_whole(&self, survey: &Survey) -> bool {
        let is_leaving = |id| survey.map.node(id).is_none_or(|node| node.state == NodeState::Draining);
        self.demo.is_intact(survey) && !self.demo.processes().draining.iter().copied().any(is_leaving)
    }

    /// Waits until no move is running or pending, and `is_healthy` accepts the reports on that map.
    pub async fn finish_moves(&self, is_healthy: impl Fn(&Survey) -> bool) -> anyhow::Result<()> {
        let mut admin = self.demo.admin();
        let mut moves = Moves::new(&mut admin, Until::AtRest);
        let plan = Wait::new(STEP_TIMEOUT).observe(&mut moves, |_, state| self.out.set_status(state)).await;
        let epoch = plan.context("the replica moves do not finish")?.epoch;
        self.wait("a healthy cluster", |survey| (survey.map.epoch >= epoch && is_healthy(survey)).then_some(())).await
    }

    /// Waits until the cluster [is whole](Runner::is_whole), and no move is running or pending.
    pub async fn settle(&self) -> anyhow::Result<()> {
        self.wait("a healthy cluster", |survey| self.is_whole(survey).then_some(())).await?;
        self.finish_moves(|survey| self.is_whole(survey)).await
    }

    /// Adds a node, and returns it once it has its share of the replicas. Only the page explains the stages.
    pub async fn join(&self) -> anyhow::Result<NodeId> {
        let new = self.demo.survey().map.next_node;
        let started = self.demo.act(Action::Add).await?;
        if !self.out.is_for_terminal() {
            self.say("A new node starts with an empty disk, and asks a seed to let it join.", started.command).await;
            self.wait("the new node", |survey| survey.map.node(new).map(|_| ())).await?;
            let text = format!("{new} has joined. The cluster moves replicas to it, while the shards keep serving.");
            self.say(text, Some("kvctl moves --watch".to_owned())).await;
        }
        self.wait("a move to the new node", |survey| (data_replicas(&survey.map, new) > 0).then_some(())).await?;
        self.finish_moves(|survey| self.is_whole(survey)).await.map(|()| new)
    }
}

/// Returns the number of replicas of data shards on `node`.
pub fn data_replicas(map: &ClusterMap, node: NodeId) -> usize {
    let shards = map.shards.iter().filter(|shard| shard.id != ShardId::META);
    shards.flat_map(|shard| shard.stores()).filter(|store| store.node == node).count()
}

/// Describes the sorted `values` of a read, and compares them with the `expected` ones.
pub fn compare(values: &[Text], noun: &str, expected: &[&str]) -> Answer {
    let texts: Vec<&str> = values.iter().map(|value| value.text.as_str()).collect();
    let separator = if texts.is_empty() { "" } else { ": " };
    Answer { result: format!("{}{separator}{}", count(texts.len(), noun), texts.join(", ")), passed: texts == expected }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn errors_are_retried_but_a_wrong_answer_fails_at_once() {
        let out = Transcript::default();
        let attempts = std::cell::Cell::new(0);
        let attempt = || async {
            ensure!(attempts.replace(attempts.get() + 1) > 0, "not ready");
            Ok(compare(&[], "value", &["milk"]))
        };
        out.push(Step { answer: Some(answer_of(attempt).await), ..Step::default() });
        assert!(attempts.get() == 2 && !out.has_passed());
        assert_eq!(out.to_json()[0]["passed"], false);
        assert!(out.to_page()[0]["text"].as_str().unwrap().contains("wrong"));
    }
}
