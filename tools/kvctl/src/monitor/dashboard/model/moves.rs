//! The moves in a map, and the events of moves and splits.
//!
//! A move has finished when a shard's settled placement differs from the last one. A move that starts and finishes
//! between two maps of the dashboard therefore has an event too.

use std::collections::{BTreeMap, BTreeSet};

use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::ring::topology::{ClusterMap, ReplicaInfo, ReplicaRole, ShardInfo};

use super::events::{EventLog, describe_shards};
use crate::monitor::dashboard::snapshot::{EventKind, Move, Severity};

/// The source and the destination of a move. A shard that grows has no source, and one that shrinks no destination.
type Ends = (Option<NodeId>, Option<NodeId>);

/// Returns the moves that `map` lists.
pub fn in_progress(map: &ClusterMap) -> Vec<Move> {
    let name = |node: Option<NodeId>| node.map(|node| node.to_string());
    let moves = map.shards.iter().flat_map(|shard| running(shard).into_iter().map(|ends| (shard.id, ends)));
    moves.map(|(shard, (from, to))| Move { shard: shard.to_string(), from: name(from), to: name(to) }).collect()
}

fn running(shard: &ShardInfo) -> Vec<Ends> {
    differences(&shard.previous().copied().collect::<Vec<_>>(), &shard.wanted().copied().collect::<Vec<_>>())
}

/// Pairs the replicas that only `old` has with those that only `new` has.
fn differences(old: &[ReplicaInfo], new: &[ReplicaInfo]) -> Vec<Ends> {
    let only_in = |these: &[ReplicaInfo], others: &[ReplicaInfo]| -> Vec<NodeId> {
        let missing = these.iter().filter(|replica| others.iter().all(|other| other.member() != replica.member()));
        missing.map(|replica| replica.store.node).collect()
    };
    let from = only_in(old, new);
    let to = only_in(new, old);
    (0..from.len().max(to.len())).map(|at| (from.get(at).copied(), to.get(at).copied())).collect()
}

/// Compares each map with the one before.
#[derive(Default)]
pub struct MoveTracker {
    epoch: u64,
    /// Each shard's replicas before its moves, and those moves.
    shards: BTreeMap<ShardId, (Vec<ReplicaInfo>, Vec<Ends>)>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Finished,
    Cancelled,
    Started,
}

impl MoveTracker {
    pub fn update(&mut self, now_ms: u64, map: &ClusterMap, events: &mut EventLog) {
        if std::mem::replace(&mut self.epoch, map.epoch) == map.epoch {
            return;
        }
        let mut before = std::mem::take(&mut self.shards);
        // The key's flag tells whether the node is the destination.
        let mut changes: BTreeMap<(Stage, Option<NodeId>, bool), Vec<ShardId>> = BTreeMap::new();
        // A short split may start and finish between two maps, so its children reveal it.
        let new = map.shards.iter().filter(|shard| !before.is_empty() && !before.contains_key(&shard.id));
        let parents = Vec::from_iter(BTreeSet::from_iter(new.filter_map(|shard| map.parent_of(shard.id))));
        if !parents.is_empty() {
            let text = format!("The cluster splits {}.", describe_shards(&parents));
            events.add(now_ms, (EventKind::Cluster, Severity::Info), text, None, &[]);
        }
        for shard in &map.shards {
            let mut note = |stage, (from, to): Ends| {
                changes.entry((stage, to.or(from), to.is_some())).or_default().push(shard.id);
            };
            let now = running(shard);
            let previous = shard.previous().copied().collect();
            let (mut settled, old) = before.remove(&shard.id).unwrap_or_else(|| (previous, now.clone()));
            now.iter().filter(|ends| !old.contains(ends)).for_each(|&ends| note(Stage::Started, ends));
            if shard.replicas.iter().all(|replica| replica.role == ReplicaRole::Staying) {
                let finished = differences(&settled, &shard.replicas);
                match old.first() {
                    Some(_) if finished.is_empty() => note(Stage::Cancelled, (None, None)),
                    _ => finished.into_iter().for_each(|ends| note(Stage::Finished, ends)),
                }
                settled.clone_from(&shard.replicas);
            }
            self.shards.insert(shard.id, (settled, now));
        }
        for ((stage, node, is_destination), shards) in changes {
            let name = node.map(|node| node.to_string()).unwrap_or_default();
            let what = describe_shards(&shards);
            let (kind, text) = match (stage, is_destination) {
                (Stage::Started, true) => (EventKind::MoveStarted, format!("{name} is receiving a replica of {what}.")),
                (Stage::Started, false) => {
                    (EventKind::MoveStarted, format!("{name} is giving up its replica of {what}."))
                }
                (Stage::Finished, true) => (EventKind::MoveFinished, format!("{name} now has a replica of {what}.")),
                (Stage::Finished, false) => {
                    (EventKind::MoveFinished, format!("{name} has given up its replica of {what}."))
                }
                (Stage::Cancelled, _) => {
                    (EventKind::MoveFinished, format!("The cluster has reversed the move of {what}."))
                }
            };
            events.add(now_ms, (kind, Severity::Info), text, node, &shards);
        }
    }
}
