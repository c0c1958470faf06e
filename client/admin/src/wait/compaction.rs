//! Asks stores to remove their dead data, and follows their progress.

use std::time::Duration;

use bytesize::ByteSize;
use ringkv_net::admin::command_store;
use ringkv_wire::access::Right;
use ringkv_wire::msg::admin::{AdminReply, Command, CompactionReport};
use ringkv_wire::ring::topology::NodeInfo;
use serde::Serialize;
use tokio::time::Instant;

use super::{Goal, Step};
use crate::admin::commands::check_members;
use crate::admin::fan_out::ask_all;
use crate::{Admin, AdminError, NodeId, StoreId};

/// Compacts all replicas of some nodes fully. The first poll starts the work.
///
/// Each replica has its own files, so the requests go to the stores directly and need no leader. The wait ends when
/// each store has finished or stays silent. Its output tells whether every replica is compacted.
#[derive(Debug)]
pub struct Compaction<'a> {
    admin: &'a Admin,
    id: u64,
    nodes: Vec<(&'a NodeInfo, Vec<StoreProgress>)>,
}

/// The latest knowledge about one store.
#[derive(Debug, Default)]
struct StoreProgress {
    store: StoreId,
    report: Option<CompactionReport>,
    /// The start of the first request since the store's last reply.
    silent_since: Option<Instant>,
    /// The reason why the store is no longer asked.
    error: Option<String>,
}

/// The state of a compaction on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CompactionState {
    /// Every replica is compacted.
    Done,
    /// A store is still at work.
    Running,
    /// A store does not answer, or has skipped a replica.
    Incomplete,
    /// No store answers.
    Unreachable,
}

/// The progress of one node. The numbers cover the stores that have answered.
#[derive(Debug, Serialize)]
pub struct NodeCompaction {
    /// The node.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// The state.
    pub state: CompactionState,
    /// The number of replicas.
    pub replicas: usize,
    /// The number of those that are compacted.
    pub replicas_compacted: usize,
    /// The size of the tables and WALs at the start, unless no store has answered.
    pub bytes_before: Option<u64>,
    /// Their current size.
    pub bytes_after: Option<u64>,
    /// What could not be compacted, each with its cause and a remedy.
    pub problems: Vec<String>,
}

/// The sums over all nodes.
#[derive(Debug)]
#[expect(missing_docs, reason = "the fields are documented on `NodeCompaction`")]
pub struct CompactionTotals {
    pub replicas: usize,
    pub replicas_compacted: usize,
    pub bytes_before: u64,
    pub bytes_after: u64,
}

impl<'a> Compaction<'a> {
    /// Prepares the compaction of `nodes`, or of all nodes if the list is empty.
    ///
    /// # Errors
    /// [`AdminError::Denied`] without the right `admin`, and [`AdminError::Refused`] for an unknown node.
    pub fn new(admin: &'a Admin, nodes: &[NodeId]) -> Result<Compaction<'a>, AdminError> {
        admin.require(Right::Admin)?;
        check_members(&admin.map, nodes)?;
        let named = admin.map.nodes.iter().filter(|node| nodes.contains(&node.id));
        let chosen = named.chain(admin.map.expected_nodes().filter(|_| nodes.is_empty()));
        let start = |store| StoreProgress { store, ..StoreProgress::default() };
        let nodes = chosen.map(|node| (node, node.store_ids().map(start).collect())).collect();
        Ok(Compaction { admin, id: ringkv_net::unique_id(), nodes })
    }

    fn running_stores(&self) -> Vec<StoreId> {
        self.nodes.iter().flat_map(|(_, stores)| stores).filter(|it| it.is_running()).map(|it| it.store).collect()
    }

    /// Starts the compaction, or fetches its progress.
    async fn ask(&mut self) {
        let admin = self.admin;
        let map = &admin.map;
        let id = self.id;
        let ask = |store: StoreId| async move {
            let dialer = admin.dialer_to(map, store.node);
            let compact = |to| async move {
                match command_store(&dialer, to, map.cluster, store, id, Command::Compact).await? {
                    AdminReply::Compaction(report) => Ok(report),
                    _ => Err(AdminError::Unreachable(format!("{to}: the store sent no compaction report"))),
                }
            };
            admin.ask_store(map, store, compact).await
        };
        let asked_at = Instant::now();
        let mut results = ask_all(self.running_stores(), ask).await;
        for progress in self.nodes.iter_mut().flat_map(|(_, stores)| stores) {
            if let Some(result) = results.remove(&progress.store) {
                progress.record(result, asked_at, admin.store_timeout);
            }
        }
    }

    /// Returns the progress of each node.
    pub fn nodes(&self) -> Vec<NodeCompaction> {
        self.nodes.iter().map(|(node, stores)| summarize(node, stores)).collect()
    }

    /// Returns the progress of all nodes together.
    pub fn totals(&self) -> CompactionTotals {
        let nodes = self.nodes();
        CompactionTotals {
            replicas: nodes.iter().map(|node| node.replicas).fold(0, usize::saturating_add),
            replicas_compacted: nodes.iter().map(|node| node.replicas_compacted).fold(0, usize::saturating_add),
            bytes_before: nodes.iter().filter_map(|node| node.bytes_before).fold(0, u64::saturating_add),
            bytes_after: nodes.iter().filter_map(|node| node.bytes_after).fold(0, u64::saturating_add),
        }
    }
}

impl Goal for Compaction<'_> {
    type Output = bool;

    fn interval(&self) -> Duration {
        self.admin.poll_interval(super::INTERVAL)
    }

    async fn poll(&mut self) -> Result<Step<bool>, AdminError> {
        self.ask().await;
        let nodes = self.nodes();
        if nodes.iter().all(|node| node.state != CompactionState::Running) {
            return Ok(Step::Done(nodes.iter().all(|node| node.state == CompactionState::Done)));
        }
        let CompactionTotals { replicas, replicas_compacted, bytes_before, bytes_after } = self.totals();
        let before = ByteSize(bytes_before);
        let now = ByteSize(bytes_after);
        Ok(Step::Pending(format!("{replicas_compacted} of {replicas} replicas compacted; {before} before, {now} now")))
    }
}

impl StoreProgress {
    fn is_running(&self) -> bool {
        self.error.is_none() && self.report.as_ref().is_none_or(|report| !report.done)
    }

    /// Records the result of a request. Gives up on a store that has failed twice, and is silent for `timeout`.
    fn record(&mut self, result: Result<CompactionReport, String>, asked_at: Instant, timeout: Duration) {
        let is_overdue = self.silent_since.is_some_and(|since| since.elapsed() >= timeout);
        self.silent_since.get_or_insert(asked_at);
        match result {
            Ok(report) => {
                // A store that has restarted measures its size again.
                let bytes_before = self.report.as_ref().unwrap_or(&report).bytes_before;
                self.report = Some(CompactionReport { bytes_before, ..report });
                self.silent_since = None;
            }
            Err(cause) if is_overdue => self.error = Some(cause),
            Err(_) => {}
        }
    }
}

fn summarize(node: &NodeInfo, stores: &[StoreProgress]) -> NodeCompaction {
    let reports = || stores.iter().filter_map(|store| store.report.as_ref());
    let sum = |field: fn(&CompactionReport) -> u64| reports().map(field).reduce(u64::saturating_add);
    let mut problems: Vec<String> = stores.iter().filter_map(|store| store.error.as_ref()).map(not_compacted).collect();
    problems.dedup();
    problems.extend(reports().flat_map(|report| report.skipped.clone()));
    let state = if stores.iter().all(|store| store.error.is_some()) {
        CompactionState::Unreachable
    } else if stores.iter().any(StoreProgress::is_running) {
        CompactionState::Running
    } else if problems.is_empty() {
        CompactionState::Done
    } else {
        CompactionState::Incomplete
    };
    let compacted = |r: &CompactionReport| r.replicas.saturating_sub(r.replicas_left).saturating_sub(r.skipped.len());
    NodeCompaction {
        node: node.id,
        name: node.name.clone(),
        state,
        replicas: reports().map(|report| report.replicas).fold(0, usize::saturating_add),
        replicas_compacted: reports().map(compacted).fold(0, usize::saturating_add),
        bytes_before: sum(|report| report.bytes_before),
        bytes_after: sum(|report| report.bytes),
        problems,
    }
}

fn not_compacted(cause: &String) -> String {
    format!("not compacted: {cause}; run `kvctl compact --node` for it once it is back")
}
