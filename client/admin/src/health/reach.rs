//! Tells a failing cluster from one whose nodes this machine cannot reach, as outside their private network.
//!
//! The nodes that answer are the witnesses. A node that has just failed also seems alive to them for a moment, so the
//! caller must see the same result for some time before it trusts it.

use std::collections::BTreeSet;

use ringkv_wire::ring::topology::NodeInfo;
use ringkv_wire::store_status::GossipState;

use super::{Cause, ReplicaHealth, SILENT_MS_MAX, ShardHealth, ShardState, Verdict};
use crate::text::names;
use crate::{NoStatus, NodeId, Survey};

/// What an operator can do about [`Verdict::Unknown`].
pub const REACH_REMEDY: &str = "Run the command inside the nodes' network, or forward a port to each node and give all \
    of these ports as seeds. `kvnode --advertise-client` names an address for clients outside.";

/// The causes that follow from missing reports alone.
const INFERRED: [Cause; 5] =
    [Cause::NoQuorum, Cause::NoLeader, Cause::NoMetaQuorum, Cause::NoServingReplica, Cause::NoReadQuorum];

impl Survey {
    /// Returns the nodes that do not answer although the others hear from them, if that explains every failing shard.
    /// Otherwise the result is empty.
    #[doc(hidden)]
    pub fn hidden_nodes(&self) -> BTreeSet<NodeId> {
        if self.health.verdict() != Verdict::Failing {
            return BTreeSet::new();
        }
        let mut hidden = self.running_nodes();
        hidden.retain(|&id| self.map.node(id).is_some_and(|node| self.is_silent(node)));
        let mut failing = self.health.shards.iter().filter(|shard| shard.state > ShardState::UnderReplicated);
        if failing.all(|shard| self.may_serve(shard, &hidden)) { hidden } else { BTreeSet::new() }
    }

    /// Makes the verdict [`Verdict::Unknown`] if there are [hidden nodes](Survey::hidden_nodes).
    #[doc(hidden)]
    pub fn mark_hidden_nodes(&mut self) {
        self.health.out_of_reach = self.hidden_nodes();
        if !self.health.out_of_reach.is_empty() {
            self.health.problems.retain(|cause, _| !INFERRED.contains(cause));
            let problem = self.health.problems.entry(Cause::NoAnswer).or_default();
            problem.remedies = vec![REACH_REMEDY.to_owned()];
            // A connection error ends with advice that takes the node for down.
            problem.details.iter_mut().for_each(|detail| detail.truncate(detail.rfind("; ").unwrap_or(detail.len())));
        }
    }

    /// Explains [`Verdict::Unknown`] in one sentence. Returns `None` for another verdict.
    pub fn describe_unknown(&self) -> Option<String> {
        let nodes = self.health.out_of_reach.iter().filter_map(|&id| self.map.node(id));
        let nodes = names(nodes.map(|node| format!("{} ({})", node.id, node.address_for_clients())));
        (!nodes.is_empty()).then(|| format!("This machine cannot reach {nodes}, which the other nodes see running."))
    }

    /// Returns the nodes that do not answer, and that every node which does answer has given up on too.
    pub(crate) fn down_nodes(&self) -> BTreeSet<NodeId> {
        let views = self.replies.values().flatten().filter_map(|status| status.gossip.as_ref());
        let (absent, seen): (Vec<_>, Vec<_>) =
            views.flat_map(|view| &view.nodes).partition(|member| member.state <= GossipState::Down);
        let mut running = self.running_nodes();
        running.extend(seen.iter().map(|member| member.node));
        let is_silent = |id: &NodeId| self.map.node(*id).is_some_and(|node| self.is_silent(node));
        let absent = BTreeSet::from_iter(absent.iter().map(|member| member.node));
        absent.difference(&running).copied().filter(is_silent).collect()
    }

    fn is_silent(&self, node: &NodeInfo) -> bool {
        node.store_ids().all(|store| matches!(self.replies.get(&store), Some(Err(NoStatus::NoAnswer(_)))))
    }

    /// Returns the nodes that a replica follows or hears, and those that only gossip knows of and calls alive.
    fn running_nodes(&self) -> BTreeSet<NodeId> {
        let reports = || self.replies.values().flatten();
        let members = reports().filter_map(|status| status.gossip.as_ref()).flat_map(|view| &view.nodes);
        let mut running = BTreeSet::from_iter(members.filter(|it| it.state == GossipState::Alive).map(|it| it.node));
        let replicas = || reports().flat_map(|status| &status.shards);
        let (heard, silent): (Vec<_>, Vec<_>) =
            replicas().flat_map(|replica| &replica.followers).partition(|view| view.silent_ms <= SILENT_MS_MAX);
        // A node whose stores hang still gossips.
        for view in silent {
            running.remove(&view.store.node);
        }
        running.extend(heard.iter().map(|view| view.store.node));
        running.extend(replicas().filter_map(|replica| Some(replica.leader?.node)));
        running
    }

    /// Returns whether the reports leave it open that `shard` serves, with its replicas on the `hidden` nodes.
    fn may_serve(&self, shard: &ShardHealth, hidden: &BTreeSet<NodeId>) -> bool {
        let is_hidden = |replica: &ReplicaHealth| hidden.contains(&replica.store.node);
        let reports = Vec::from_iter(shard.replicas.iter().filter_map(|it| self.status(it.store)?.shard(shard.id)));
        if !reports.is_empty() {
            return reports.iter().any(|report| report.leader.is_some_and(|leader| hidden.contains(&leader.node)));
        }
        let possible = shard.replicas.iter().filter(|replica| is_hidden(replica) || replica.problem.is_none());
        shard.replicas.iter().any(is_hidden) && possible.count() > shard.replicas.len() / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scene::Scene;
    use crate::stop::Danger;

    #[test]
    fn verdict_is_unknown_only_while_a_replica_follows_the_silent_leader() {
        let mut scene = Scene::new(3, 3, 0);
        let leader = scene.id(0);
        scene.kill(leader);
        let mut survey = scene.survey();
        survey.mark_hidden_nodes();
        assert_eq!(survey.health.verdict(), Verdict::Unknown);
        assert_eq!(Vec::from_iter(survey.health.problems.keys()), [&Cause::NoAnswer]);
        let risks = survey.can_stop(&[leader.node]).unwrap().risks;
        assert_eq!(Vec::from_iter(risks.iter().map(|risk| risk.danger)), [Danger::OutOfReach]);

        (1..3).for_each(|at| scene.replica(at).leader = None);
        let mut survey = scene.survey();
        survey.mark_hidden_nodes();
        assert_eq!(survey.health.verdict(), Verdict::Failing);
    }
}
