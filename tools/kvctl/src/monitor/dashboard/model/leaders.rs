//! Finds the current leader of each Raft shard, and the events of elections.

use std::collections::{BTreeMap, BTreeSet};

use ringkv_admin::Survey;
use ringkv_admin::health::{FORMING_MS_MAX, ShardHealth};
use ringkv_wire::ids::{NodeId, ShardId, StoreId};
use ringkv_wire::ring::topology::ReplicaInfo;
use ringkv_wire::store_status::ShardStatus;

use super::events::{EventLog, describe_shards};
use super::traffic::Traffic;
use crate::monitor::dashboard::snapshot::{EventKind, Severity};

/// A shard is leaderless only after this time. Reports from both sides of a leadership transfer show no leader either.
const CONFIRM_MS: u64 = 400;
/// For this long after a shard has lost its leader, its stores are asked in every round.
const URGENT_MS: u64 = 5_000;
/// The changes of more nodes in one step share an event, so that they do not push their cause out of the log.
const NAMED_NODES_MAX: usize = 16;

#[derive(Default)]
pub struct LeaderTracker(BTreeMap<ShardId, Tracked>);

#[derive(Clone, Copy, Default)]
struct Tracked {
    /// The last known leader and its term.
    leader: Option<(NodeId, u64)>,
    /// The time since which the shard has had no leader.
    lost_ms: Option<u64>,
    /// Whether a store of the shard has not been asked since the loss. It may be the new leader.
    awaits_reports: bool,
    /// Whether an event has reported the loss.
    is_reported: bool,
    /// Whether the shard is a child of a split that waits for its first leader.
    is_forming: bool,
}

impl Tracked {
    /// Returns the time without a leader after which the shard is leaderless.
    fn confirm_ms(&self) -> u64 {
        if self.is_forming { FORMING_MS_MAX } else { CONFIRM_MS }
    }
}

/// Returns the report of a Raft replica.
pub fn replica_status<'a>(survey: &'a Survey, shard: ShardId, replica: &ReplicaInfo) -> Option<&'a ShardStatus> {
    let hosted = &survey.status(replica.store)?.shards;
    hosted.iter().find(|status| status.replica == replica.id && status.shard == shard)
}

/// Returns the leader's node and term. A leader's report is outdated once any replica knows of a later leader.
fn current_leader(survey: &Survey, shard: &ShardHealth) -> Option<(NodeId, u64)> {
    let leader = shard.leader?;
    let replicas = &survey.map.shard(shard.id)?.replicas;
    let reports =
        || replicas.iter().filter_map(|replica| Some((replica.store, replica_status(survey, shard.id, replica)?)));
    let term = reports().find(|(store, _)| *store == leader)?.1.term;
    reports().all(|(_, status)| status.term <= term || status.leader.is_none()).then_some((leader.node, term))
}

impl LeaderTracker {
    pub fn update(&mut self, now_ms: u64, survey: &Survey, traffic: &Traffic, events: &mut EventLog) {
        let is_first = self.0.is_empty();
        let before = std::mem::take(&mut self.0);
        let mut elected: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
        let mut lost: BTreeMap<Option<NodeId>, Vec<ShardId>> = BTreeMap::new();
        for shard in survey.health.groups().filter(|shard| !shard.is_eventual) {
            let mut tracked = before.get(&shard.id).copied().unwrap_or_default();
            // A leader of an older term is deposed, and its successor is silent. If it lasts, the nodes were restored
            // from a backup.
            let has_lasted = tracked.lost_ms.is_some_and(|ms| now_ms.saturating_sub(ms) >= URGENT_MS);
            match (current_leader(survey, shard), tracked.leader) {
                (Some((node, term)), old) if has_lasted || old.is_none_or(|(_, old_term)| term >= old_term) => {
                    if !is_first && old != Some((node, term)) {
                        elected.entry(node).or_default().push(shard.id);
                    }
                    tracked = Tracked { leader: Some((node, term)), ..Tracked::default() };
                }
                (_, old) => {
                    // The first step has nothing to compare with, so it believes the reports.
                    let since_ms = if is_first { now_ms.saturating_sub(CONFIRM_MS) } else { now_ms };
                    let lost_ms = *tracked.lost_ms.get_or_insert(since_ms);
                    tracked.is_forming = shard.is_forming;
                    let mut reports = shard.replicas.iter().filter_map(|replica| traffic.store(replica.store));
                    tracked.awaits_reports = reports.any(|store| store.last_ms <= lost_ms);
                    let is_overdue = now_ms.saturating_sub(lost_ms) >= tracked.confirm_ms();
                    if is_overdue && !tracked.is_reported && !tracked.awaits_reports {
                        tracked.is_reported = true;
                        lost.entry(old.map(|(node, _)| node)).or_default().push(shard.id);
                    }
                }
            }
            self.0.insert(shard.id, tracked);
        }
        if lost.len() > NAMED_NODES_MAX {
            lost = BTreeMap::from([(None, lost.into_values().flatten().collect())]);
        }
        for (node, shards) in lost {
            let was = node.map(|node| format!(" The last leader was {node}.")).unwrap_or_default();
            let text = format!("No node leads {}.{was}", describe_shards(&shards));
            events.add(now_ms, (EventKind::Leaderless, Severity::Warning), text, node, &shards);
        }
        self.announce(now_ms, elected, events);
    }

    fn announce(&self, now_ms: u64, elected: BTreeMap<NodeId, Vec<ShardId>>, events: &mut EventLog) {
        if elected.len() > NAMED_NODES_MAX {
            let shards = Vec::from_iter(elected.values().flatten().copied());
            let text = format!("{} nodes were elected leaders of {}.", elected.len(), describe_shards(&shards));
            return events.add(now_ms, (EventKind::Election, Severity::Info), text, None, &shards);
        }
        for (node, shards) in elected {
            let term = shards.first().filter(|_| shards.len() == 1).and_then(|&shard| self.leader(shard));
            let term = term.map(|(_, term)| format!(" in term {term}")).unwrap_or_default();
            let text = format!("{node} was elected leader of {}{term}.", describe_shards(&shards));
            events.add(now_ms, (EventKind::Election, Severity::Info), text, Some(node), &shards);
        }
    }

    /// Notes that no store answers.
    pub fn stop_awaiting_reports(&mut self) {
        self.0.values_mut().for_each(|tracked| tracked.awaits_reports = false);
    }

    /// Returns the node and the term of the leader that the last update found.
    pub fn leader(&self, shard: ShardId) -> Option<(NodeId, u64)> {
        self.0.get(&shard).filter(|tracked| tracked.lost_ms.is_none())?.leader
    }

    /// Returns whether `shard` has lacked a leader for too short a time to call it unavailable.
    pub fn is_in_doubt(&self, now_ms: u64, shard: ShardId) -> bool {
        self.has_lost_leader_within(now_ms, shard, self.0.get(&shard).map_or(0, Tracked::confirm_ms))
    }

    /// Returns the answering stores of the shards that have just lost their leader.
    pub fn urgent_stores(&self, now_ms: u64, survey: &Survey) -> BTreeSet<StoreId> {
        let electing =
            survey.map.shards.iter().filter(|shard| self.has_lost_leader_within(now_ms, shard.id, URGENT_MS));
        electing.flat_map(|shard| shard.stores()).filter(|&id| survey.status(id).is_some()).collect()
    }

    /// A loss counts as recent for as long as it awaits reports.
    fn has_lost_leader_within(&self, now_ms: u64, shard: ShardId, limit_ms: u64) -> bool {
        let Some(tracked) = self.0.get(&shard) else { return false };
        tracked.awaits_reports || tracked.lost_ms.is_some_and(|ms| now_ms.saturating_sub(ms) < limit_ms)
    }
}
