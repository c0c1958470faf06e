//! Finds the partitions that stop transactions although each shard has its majority.
//!
//! The leaders of two shards exchange their messages directly, or through one other replica of either shard.

use std::collections::{BTreeMap, BTreeSet};

use ringkv_wire::store_status::GossipState;

use super::{Cause, Health, ShardHealth};
use crate::{NodeId, Replies};

/// The links between nodes, as their stores report them.
struct Links {
    answering: BTreeSet<NodeId>,
    /// The pairs of answering nodes that lack a working link in either direction. Each pair is listed in both orders.
    broken: BTreeSet<(NodeId, NodeId)>,
}

impl Links {
    fn new(replies: &Replies, health: &Health) -> Links {
        let statuses = || replies.values().flatten();
        let mut links = Links { answering: statuses().map(|status| status.node).collect(), broken: BTreeSet::new() };
        for status in statuses() {
            // The node of a store that has stopped may still be reachable.
            let running = status.unlinked_peers.iter().filter(|peer| replies.get(peer).is_some_and(Result::is_ok));
            running.for_each(|peer| links.mark_broken(status.node, peer.node));
        }
        // Only gossip knows of the links that no store has needed yet. Alone it proves nothing, because it uses UDP.
        let affected = BTreeSet::from_iter(links.broken.iter().map(|&(node, _)| node));
        let mut with_heartbeats = BTreeSet::new();
        for shard in health.groups().filter(|_| !affected.is_empty()) {
            let nodes = || shard.replicas.iter().map(|replica| replica.store.node);
            with_heartbeats.extend(nodes().flat_map(|from| nodes().map(move |to| (from, to))));
        }
        for status in statuses().filter(|status| affected.contains(&status.node)) {
            let members = status.gossip.iter().flat_map(|view| &view.nodes);
            let down = members.filter(|member| member.state == GossipState::Down);
            let untested = down.filter(|member| !with_heartbeats.contains(&(status.node, member.node)));
            untested.for_each(|member| links.mark_broken(status.node, member.node));
        }
        links
    }

    fn mark_broken(&mut self, from: NodeId, to: NodeId) {
        if from != to && self.answering.contains(&to) {
            self.broken.extend([(from, to), (to, from)]);
        }
    }

    /// Returns whether a replica of `shard` has working links to both nodes.
    fn has_relay(&self, shard: &ShardHealth, ends: [NodeId; 2]) -> bool {
        let reaches_both = |relay: NodeId| ends.iter().all(|&end| !self.broken.contains(&(relay, end)));
        let mut nodes = shard.replicas.iter().map(|replica| replica.store.node);
        nodes.any(|node| self.answering.contains(&node) && reaches_both(node))
    }
}

pub(super) fn add(replies: &Replies, health: &mut Health) {
    let links = Links::new(replies, health);
    let mut led: BTreeMap<NodeId, Vec<&ShardHealth>> = BTreeMap::new();
    // A node whose links all work relays between any two nodes.
    let mut relays = links.answering.clone();
    for (node, _) in &links.broken {
        relays.remove(node);
    }
    let may_lack_relay = |shard: &&ShardHealth| shard.replicas.iter().all(|it| !relays.contains(&it.store.node));
    for shard in health.shards.iter().filter(may_lack_relay) {
        shard.leader.into_iter().for_each(|leader| led.entry(leader.node).or_default().push(shard));
    }
    for &(from, to) in links.broken.iter().filter(|(from, to)| led.contains_key(from) && led.contains_key(to)) {
        let without_relay = |node| led.get(&node).into_iter().flatten().filter(|it| !links.has_relay(it, [from, to]));
        // A transaction stays within one pool.
        let pools = BTreeSet::from_iter(without_relay(to).map(|shard| shard.id.pool()));
        let affected = Vec::from_iter(without_relay(from).filter(|shard| pools.contains(&shard.id.pool())));
        if affected.is_empty() {
            continue;
        }
        let problem = health.problems.entry(Cause::Partitioned).or_default();
        problem.shards.extend(affected.iter().map(|shard| shard.id));
        problem.stores.extend(affected.iter().filter_map(|shard| shard.leader));
        problem.details.extend((from < to).then(|| format!("{from} and {to} have no working link")));
    }
}
