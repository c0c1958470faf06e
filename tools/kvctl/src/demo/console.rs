//! Sends one get, put or delete for a scenario or for `POST /api/request`, and reports the path that it took.
//!
//! The console routes the request itself, so that it sees every attempt. Each step names its source: a computation,
//! the map, a reply, or the state that the nodes report afterwards.

pub mod direct;
mod eventual;
mod request;
mod route;
mod strong;

use anyhow::ensure;
use ringkv::Outcome;
use ringkv_admin::Survey;
use ringkv_wire::ids::NodeId;
use ringkv_wire::ring::hash::{key_hash, position};
use serde::Serialize;

use super::checker;
use crate::monitor::dashboard::Text;
use crate::output::strings;
use direct::Target;
pub use request::{Op, Request};

/// The body of the reply.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Report {
    pub ok: bool,
    /// For a write: `applied`, `not applied` or `unknown`.
    pub outcome: Option<&'static str>,
    pub message: String,
    pub command: Option<String>,
    /// The time until the last reply, including the new connections and the failed attempts.
    latency_us: u64,
    shard: Option<String>,
    pool: Option<u8>,
    /// The key's position on the ring, from 0 to 1.
    position: Option<f64>,
    hash: Option<String>,
    served_by: Option<String>,
    /// The value, the siblings or the elements. It is empty if the key is absent.
    pub values: Vec<Text>,
    pub context: Option<String>,
    /// The nodes that have stored an eventual write.
    #[serde(skip)]
    pub copies: usize,
    steps: Vec<Step>,
}

/// One step of a request's path.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Step {
    kind: Kind,
    node: Option<String>,
    state: State,
    text: String,
    source: Source,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    Hash,
    Shard,
    Leader,
    Coordinator,
    Redirect,
    Replica,
    Reply,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Ok,
    /// The replica lacks the write, or has not said whether it has it.
    Missing,
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Source {
    Computed,
    Map,
    /// The reply to the request, or the lack of one.
    Reply,
    /// A separate question to a node, after the reply.
    Status,
}

/// A request in progress.
struct Console<'a> {
    survey: &'a Survey,
    target: Target<'a>,
    request: &'a Request,
    /// The node that gets the request first. No other node stands in for it.
    via: Option<NodeId>,
    report: &'a mut Report,
}

/// Runs `request`, which takes at most a few seconds. An invalid request is reported like one that the cluster refused.
pub async fn run(survey: &Survey, request: &Request) -> Report {
    let mut report = Report::default();
    if request.op != Op::Get {
        report.set_outcome(Outcome::NotApplied);
    }
    if let Err(error) = send(survey, request, &mut report).await {
        report.message = format!("The request was not sent: {error:#}.");
    }
    report
}

async fn send(survey: &Survey, request: &Request, report: &mut Report) -> anyhow::Result<()> {
    let target = Target::new(&survey.map, &request.keyspace, request.key())?;
    let is_allowed = request.op == Op::Get || !checker::owns(&request.keyspace);
    ensure!(is_allowed, "only the checker writes to this keyspace; choose another one");
    let find = |text| ringkv_admin::find_node(&survey.map, text).map_err(|_| anyhow::anyhow!("`via` names no node"));
    let via = request.via.as_deref().map(find).transpose()?.map(|node| node.id);
    report.command = Some(request.command(&target, via));
    let mut console = Console { survey, target, request, via, report };
    match console.target.keyspace.eventual {
        Some(setting) => console.run_eventual(setting.resolve).await,
        None => console.run_strong().await,
    }
}

impl Report {
    /// Returns whether a read has a result, or a write is applied, if only on fewer than W nodes.
    pub fn is_served(&self) -> bool {
        self.ok || self.outcome == Some("applied")
    }

    fn set_outcome(&mut self, outcome: Outcome) {
        self.outcome = Some(match outcome {
            Outcome::Applied => "applied",
            Outcome::NotApplied => "not applied",
            Outcome::Unknown => "unknown",
        });
    }
}

impl Console<'_> {
    /// Adds a step, unless the path has it already. The retries of a request thus show each distinct answer once.
    fn step(&mut self, (kind, state, source): (Kind, State, Source), node: Option<NodeId>, text: String) {
        let step = Step { kind, node: node.map(|node| node.to_string()), state, text, source };
        if !self.report.steps.contains(&step) {
            self.report.steps.push(step);
        }
    }

    /// Adds the steps from the key to its shard.
    fn locate(&mut self) {
        let Target { keyspace, shard, ref key, .. } = self.target;
        let hash = key_hash(keyspace.id, keyspace.routing.routing_key(key));
        let fraction = f64::from(position(hash).0) / (f64::from(u32::MAX) + 1.0);
        self.report.hash = Some(format!("{hash:016x}"));
        self.report.position = Some(fraction);
        self.report.shard = Some(shard.id.to_string());
        self.report.pool = Some(keyspace.pool);
        let text = format!("The key hashes to {hash:016x}, which is at {:.1}% of the ring.", fraction * 100.0);
        self.step((Kind::Hash, State::Ok, Source::Computed), None, text);
        let nodes = strings(shard.stores().map(|store| store.node));
        let text = format!("Shard {} owns that position. Its replicas are on {}.", shard.id, nodes.join(", "));
        self.step((Kind::Shard, State::Ok, Source::Map), None, text);
    }

    /// Ends the path with the result.
    fn finish(&mut self, ok: bool, node: Option<NodeId>, message: String) {
        self.step((Kind::Reply, if ok { State::Ok } else { State::Failed }, Source::Reply), node, message.clone());
        self.report.ok = ok;
        self.report.message = message;
        self.report.served_by = node.map(|node| node.to_string());
    }
}
