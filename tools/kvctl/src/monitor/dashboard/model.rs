//! The dashboard's model: a pure state machine that takes maps, reports and the time, and yields snapshots.
//!
//! It keeps the newest report of each store, and forgets it when the store stops answering. The assessment is that of
//! `kvctl status`. The reports are of different moments, so [`leaders`] also checks them against each other.

mod events;
mod leaders;
mod moves;
mod report;
mod series;
mod traffic;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringkv_admin::{NoStatus, Replies, Survey};
use ringkv_wire::address::Address;
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::ring::topology::ClusterMap;

use super::snapshot::{EventKind, Severity, Snapshot};
use crate::output::{count, strings};
use events::{EventLog, NodeTracker};
use leaders::LeaderTracker;
use moves::MoveTracker;
pub use report::Report;
use traffic::Traffic;
use view::{Sizes, View};

/// The most causes that the error of an unreachable cluster quotes.
const CAUSES_MAX: usize = 3;

/// The result of [`Model::step`].
pub struct Step {
    pub snapshot: Arc<Snapshot>,
    pub survey: Option<Arc<Survey>>,
    /// The stores that should be asked early, because their shards elect leaders or gossip suspects them.
    pub urgent: BTreeSet<StoreId>,
}

/// All that the dashboard knows. Times are Unix times in ms, and must never decrease.
pub struct Model {
    cluster: Option<ClusterState>,
    seed_errors: BTreeMap<Address, String>,
    events: EventLog,
    answered_ms: u64,
    /// Whether the last step found the cluster reachable. `None` before the first.
    was_reachable: Option<bool>,
    /// The nodes that have ever answered. If one of these is silent, the cause is not its address.
    reached: BTreeSet<NodeId>,
}

/// The state that a new cluster at the same seeds must not inherit.
struct ClusterState {
    map: ClusterMap,
    replies: Replies,
    /// The highest epoch beyond that of `map` that a store has reported, and that store.
    ahead: Option<(u64, StoreId)>,
    is_shown: bool,
    traffic: Traffic,
    sizes: Sizes,
    nodes: NodeTracker,
    leaders: LeaderTracker,
    moves: MoveTracker,
}

impl Model {
    pub fn new(now_ms: u64) -> Model {
        let (seed_errors, events, reached) = Default::default();
        Model { cluster: None, seed_errors, events, answered_ms: now_ms, was_reachable: None, reached }
    }

    /// Adopts and returns `map` if it is newer. A map of another cluster counts only while no store answers.
    pub fn offer_map(&mut self, map: ClusterMap) -> Option<&ClusterMap> {
        let is_reachable = self.is_reachable();
        match &mut self.cluster {
            Some(state) if state.map.cluster == map.cluster && state.map.epoch < map.epoch => {
                state.replies.retain(|&store, _| map.client_address(store).is_some());
                state.traffic.retain(|store| state.replies.contains_key(&store));
                state.map = map;
            }
            Some(state) if state.map.cluster == map.cluster || is_reachable => return None,
            _ => {
                let (replies, traffic, sizes, nodes, leaders, moves) = Default::default();
                let ahead = None;
                let is_shown = false;
                self.cluster =
                    Some(ClusterState { map, replies, ahead, is_shown, traffic, sizes, nodes, leaders, moves });
                self.was_reachable = None;
            }
        }
        self.cluster.as_ref().map(|state| &state.map)
    }

    /// Takes a store's report, or the reason why it has sent none.
    pub fn record(&mut self, now_ms: u64, store: StoreId, reply: Result<Report, NoStatus>) {
        let Some(state) = self.cluster.as_mut().filter(|state| state.map.client_address(store).is_some()) else {
            return;
        };
        state.ahead = state.ahead.filter(|&(epoch, holder)| epoch > state.map.epoch && holder != store);
        match reply {
            Ok(Report { status, measured }) => {
                self.answered_ms = now_ms;
                if status.epoch > state.map.epoch && state.ahead.is_none_or(|(epoch, _)| epoch <= status.epoch) {
                    state.ahead = Some((status.epoch, store));
                }
                if state.traffic.record(now_ms, store, measured) {
                    state.nodes.note_restart(store.node);
                }
                state.replies.insert(store, Ok(status));
                self.reached.insert(store.node);
            }
            Err(cause) => {
                state.traffic.record_silence(store);
                state.replies.insert(store, Err(cause));
            }
        }
    }

    /// Takes the reason why a seed has sent no map.
    pub fn record_seed_error(&mut self, seed: Address, cause: String) {
        self.seed_errors.insert(seed, cause);
    }

    /// Returns whether `seed` has ever failed to send a map.
    pub fn has_seed_error(&self, seed: &Address) -> bool {
        self.seed_errors.contains_key(seed)
    }

    /// Adds an event from outside the model.
    pub fn add_event(&mut self, now_ms: u64, kind: EventKind, severity: Severity, text: String, node: Option<NodeId>) {
        self.events.add(now_ms, (kind, severity), text, node, &[]);
    }

    /// Returns whether any store answers.
    pub fn is_reachable(&self) -> bool {
        self.cluster.iter().flat_map(|state| state.replies.values()).any(Result::is_ok)
    }

    /// Returns whether a snapshot has shown the current cluster.
    pub fn has_shown_cluster(&self) -> bool {
        self.cluster.as_ref().is_some_and(|state| state.is_shown)
    }

    /// Returns a store that has reported a newer map than the model's.
    pub fn newer_map_holder(&self) -> Option<StoreId> {
        let state = self.cluster.as_ref()?;
        state.ahead.filter(|&(epoch, _)| epoch > state.map.epoch).map(|(_, store)| store)
    }

    /// Derives the events since the last step, and returns the new snapshot. It always has at least one event.
    pub fn step(&mut self, now_ms: u64) -> Step {
        let is_reachable = self.is_reachable();
        let error = (!is_reachable).then(|| self.error());
        self.note_reachability(now_ms, error.as_deref());
        let age_ms = now_ms.saturating_sub(self.answered_ms);
        let mut snapshot = Snapshot { now_ms, age_ms, is_reachable, error, ..Snapshot::default() };
        let mut urgent = BTreeSet::new();
        let survey = self.cluster.as_mut().map(|state| {
            let mut survey = Survey::new(state.map.clone(), state.replies.clone());
            if is_reachable && survey.hidden_nodes().is_disjoint(&self.reached) {
                survey.mark_hidden_nodes();
                snapshot.error = survey.describe_unknown();
            }
            // Without any report, the model cannot tell a failed cluster from a failed network to it.
            if is_reachable {
                state.nodes.update(now_ms, &survey, &mut self.events);
                state.leaders.update(now_ms, &survey, &state.traffic, &mut self.events);
                state.moves.update(now_ms, &survey.map, &mut self.events);
                urgent = state.leaders.urgent_stores(now_ms, &survey);
                urgent.extend(state.traffic.suspected_stores(now_ms));
            } else {
                state.leaders.stop_awaiting_reports();
            }
            snapshot.report_age_ms = state.traffic.oldest_report_ms().map_or(0, |ms| now_ms.saturating_sub(ms));
            snapshot.series = state.traffic.points(now_ms);
            let view = View { now_ms, survey: &survey, traffic: &state.traffic, leaders: &state.leaders };
            view.fill(&mut state.sizes, &mut snapshot);
            state.is_shown = true;
            Arc::new(survey)
        });
        snapshot.events = self.events.to_vec();
        Step { snapshot: Arc::new(snapshot), survey, urgent }
    }

    fn note_reachability(&mut self, now_ms: u64, error: Option<&str>) {
        let (severity, text) = match (self.was_reachable.replace(error.is_none()), error, &self.cluster) {
            (None | Some(true), Some(error), _) => (Severity::Error, format!("The cluster is unreachable: {error}")),
            (Some(false), None, _) => (Severity::Info, "The cluster is reachable again.".to_owned()),
            (None, None, Some(ClusterState { map, .. })) => (
                Severity::Info,
                format!("The dashboard has connected to a cluster of {}.", count(map.nodes.len(), "node")),
            ),
            _ => return,
        };
        self.add_event(now_ms, EventKind::Cluster, severity, text, None);
    }

    /// Describes why no store answers.
    fn error(&self) -> String {
        let causes: BTreeSet<String> = match &self.cluster {
            Some(state) => state.replies.values().filter_map(|reply| Some(reply.as_ref().err()?.to_string())).collect(),
            None => self.seed_errors.values().cloned().collect(),
        };
        let mut quoted = strings(causes.iter().take(CAUSES_MAX));
        quoted.extend((causes.len() > CAUSES_MAX).then(|| format!("and {} more", causes.len() - CAUSES_MAX)));
        let (who, check) = if self.cluster.is_some() { ("node", "the network") } else { ("seed", "--seeds") };
        format!("no {who} answers ({}). Check the nodes and {check}; the dashboard keeps trying.", quoted.join("; "))
    }
}

#[cfg(test)]
mod tests;
