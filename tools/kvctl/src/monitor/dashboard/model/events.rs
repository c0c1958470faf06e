//! The event log, and the events of nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ringkv_admin::Survey;
use ringkv_admin::health::answers;
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::ring::topology::{NodeInfo, NodeState};

use crate::monitor::dashboard::snapshot::EventKind::{Cluster, NodeDown, NodeJoined, NodeLeft, NodeUp};
use crate::monitor::dashboard::snapshot::Severity::{Error, Info, Warning};
use crate::monitor::dashboard::snapshot::{Event, EventKind, Severity};

const EVENTS_MAX: usize = 200;
/// The most shards that an event lists.
const LISTED_SHARDS_MAX: usize = 256;
/// The most shards that the text of an event names. It counts them if there are more.
const NAMED_SHARDS_MAX: usize = 4;

/// The newest events.
#[derive(Default)]
pub struct EventLog(VecDeque<Event>);

impl EventLog {
    pub fn add(
        &mut self,
        t_ms: u64,
        (kind, severity): (EventKind, Severity),
        text: String,
        node: Option<NodeId>,
        shards: &[ShardId],
    ) {
        let id = self.0.back().map_or(1, |last| last.id + 1);
        let node = node.map(|node| node.to_string());
        let shards = shards.iter().take(LISTED_SHARDS_MAX).map(ToString::to_string).collect();
        if self.0.len() == EVENTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Event { id, t_ms, kind, severity, text, node, shards });
    }

    pub fn to_vec(&self) -> Vec<Event> {
        self.0.iter().cloned().collect()
    }
}

/// Returns `s1.0, s1.3 and s1.7`, or `12 shards`.
pub fn describe_shards(shards: &[ShardId]) -> String {
    let name = |&shard: &ShardId| if shard == ShardId::META { "the meta group".to_owned() } else { shard.to_string() };
    match shards {
        [only] => name(only),
        [rest @ .., last] if shards.len() <= NAMED_SHARDS_MAX => {
            format!("{} and {}", rest.iter().map(name).collect::<Vec<_>>().join(", "), name(last))
        }
        _ => format!("{} shards", shards.len()),
    }
}

/// Compares the nodes with those of the last step.
#[derive(Default)]
pub struct NodeTracker {
    /// Each node's state in the map, and whether it answered. That is `None` while a new node opens its stores.
    known: BTreeMap<NodeId, (NodeState, Option<bool>)>,
    restarted: BTreeSet<NodeId>,
    /// The time of each node's last `node_up` event. The stores of a node come back one by one.
    up_ms: BTreeMap<NodeId, u64>,
}

/// Restarts of a node's stores within this time after its return belong to that return.
const RETURN_MS: u64 = 10_000;

impl NodeTracker {
    /// Notes that a store of `node` has restarted.
    pub fn note_restart(&mut self, node: NodeId) {
        self.restarted.insert(node);
    }

    pub fn update(&mut self, now_ms: u64, survey: &Survey, events: &mut EventLog) {
        let is_first = self.known.is_empty();
        let mut before = std::mem::take(&mut self.known);
        self.up_ms.retain(|_, up_ms| now_ms.saturating_sub(*up_ms) < RETURN_MS);
        for node in &survey.map.nodes {
            let id = node.id;
            let is_up = answers(node, &survey.replies);
            let mut add = |class, text: &str| events.add(now_ms, class, format!("{id} {text}"), Some(id), &[]);
            let (state, was_up) = before.remove(&id).unwrap_or_else(|| {
                if !is_first {
                    add((NodeJoined, Info), "has joined the cluster.");
                }
                (node.state, is_first.then_some(is_up))
            });
            let has_restarted = self.restarted.contains(&id);
            match (was_up, is_up) {
                (Some(true), false) if node.state == NodeState::Draining && survey.map.replica_count(id) == 0 => {
                    add((NodeDown, Info), "has stopped after its drain.");
                }
                (Some(true), false) => add((NodeDown, Error), &format!("is down ({}).", silence(node, survey))),
                (Some(was_up), true) if !was_up || (has_restarted && !self.up_ms.contains_key(&id)) => {
                    add((NodeUp, Info), if has_restarted { "has restarted." } else { "answers again." });
                    self.up_ms.insert(id, now_ms);
                }
                _ => {}
            }
            match node.state {
                unchanged if unchanged == state => {}
                NodeState::Active => add((Cluster, Info), "is active again."),
                NodeState::Draining => add((Cluster, Info), "is draining: its replicas move to other nodes."),
                NodeState::Dead => add((Cluster, Warning), "counts as dead: the cluster rebuilds its replicas."),
                NodeState::Replaced => add((Cluster, Warning), "was replaced by a new node."),
                NodeState::Evicted => add((Cluster, Warning), "was evicted."),
            }
            self.known.insert(id, (node.state, (is_up || was_up.is_some()).then_some(is_up)));
        }
        for id in before.into_keys() {
            events.add(now_ms, (NodeLeft, Info), format!("{id} was removed from the cluster."), Some(id), &[]);
        }
        self.restarted.clear();
    }
}

/// Returns the reason why a node that is down does not answer.
fn silence(node: &NodeInfo, survey: &Survey) -> String {
    let error = node.store_ids().find_map(|store| survey.replies.get(&store)?.as_ref().err());
    error.map_or("no reply".to_owned(), ToString::to_string)
}
