//! The causes of poor health, each with its description and remedy.

use serde::Serialize;

/// The cause of a problem. Causes that concern whole stores come first, because they often explain the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[expect(missing_docs, reason = "`Cause::explain` describes each variant")]
pub enum Cause {
    NoAnswer,
    Dead,
    Replaced,
    Failed,
    AwaitingReset,
    DiskFull,
    Lost,
    Missing,
    Corrupt,
    Damaged,
    Rebuilding,
    StaleLeader,
    Disconnected,
    Behind,
    OutOfSync,
    ClockSkew,
    TooFewReplicas,
    NoMetaQuorum,
    NoQuorum,
    NoLeader,
    SplitStuck,
    NoReadQuorum,
    NoServingReplica,
    NoIntactReplica,
}

/// The words for one cause.
#[derive(Clone, Copy, Debug)]
pub struct Explanation {
    /// A short form, for a table cell.
    pub label: &'static str,
    /// What is wrong, in whole sentences.
    pub description: &'static str,
    /// What the operator can do.
    pub remedy: &'static str,
}

impl Cause {
    /// Returns the words for this cause.
    pub fn explain(self) -> Explanation {
        let (_, label, description, remedy) = EXPLANATIONS[self as usize];
        Explanation { label, description, remedy }
    }
}

/// The label, description and remedy of each cause, in the order of [`Cause`].
const EXPLANATIONS: [(Cause, &str, &str, &str); Cause::NoIntactReplica as usize + 1] = [
    (
        Cause::NoAnswer,
        "no answer",
        "A store does not answer.",
        "Start its node, or check its log and the network. An automatic rebuild needs a majority and a spare node.",
    ),
    (
        Cause::Dead,
        "dead",
        "A node has been down for so long that the cluster rebuilds its replicas on other nodes.",
        "Wait for `kvctl moves`. If too few nodes are left, start the node again or add another.",
    ),
    (
        Cause::Replaced,
        "replaced",
        "A new node has taken the name or address of a node that still has replicas.",
        "Wait for `kvctl moves`. The cluster rebuilds each replica whose shard has a majority, and then removes the \
         old node.",
    ),
    (Cause::Failed, "failed", "A store has stopped after a storage error.", "Check the disk, then restart the node."),
    (
        Cause::AwaitingReset,
        "awaiting reset",
        "A store's WAL or manifest is corrupt, missing or an older copy. It has asked to start again empty.",
        "Check the disk. The cluster resets the store once each of its shards has a live majority elsewhere.",
    ),
    (
        Cause::DiskFull,
        "disk full",
        "A store's disk is full. The store accepts no writes once its preallocated WAL is used up.",
        "Free some space. No restart is needed.",
    ),
    (
        Cause::Lost,
        "lost",
        "A replica was lost when its store was reset.",
        "Wait for `kvctl moves`. The cluster copies the shard from its other replicas.",
    ),
    (
        Cause::Missing,
        "missing",
        "A store lacks a replica that the cluster map assigns to it.",
        "The store creates it when the new map arrives. If this lasts, check the node's log.",
    ),
    (
        Cause::Corrupt,
        "corrupt",
        "A replica has corrupt tables.",
        "Check the disk. An intact replica supplies new tables automatically.",
    ),
    (
        Cause::Damaged,
        "damaged",
        "A replica of an eventual shard has corrupt tables or has lost writes.",
        "Check the disk. The cluster builds a new replica; `kvctl moves` shows the progress, or why it cannot.",
    ),
    (
        Cause::Rebuilding,
        "rebuilding",
        "A replica is being rebuilt from the tables of another.",
        "Wait for the transfer. If it does not end, check the node's log.",
    ),
    (
        Cause::StaleLeader,
        "stale leader",
        "A replica still acts as the leader of an old term.",
        "Check the network between the nodes. The replica steps down by itself.",
    ),
    (
        Cause::Disconnected,
        "disconnected",
        "A replica is running, but does not follow its leader.",
        "Check the network between the nodes, and their logs for rejected handshakes.",
    ),
    (
        Cause::Behind,
        "far behind",
        "A replica is far behind its leader.",
        "Wait for it to catch up. If the lag grows, check the node's disk and CPU, or reduce the write load.",
    ),
    (
        Cause::OutOfSync,
        "out of sync",
        "The replicas of an eventual shard are running, but have not completed anti-entropy for over a minute.",
        "Check the network between the nodes. `kvctl repair` shows whether they make progress.",
    ),
    (
        Cause::ClockSkew,
        "clock skew",
        "The nodes' clocks differ by over 10 s, so an earlier write can win in a last-writer-wins keyspace.",
        "Synchronize the clocks, for example with NTP.",
    ),
    (
        Cause::TooFewReplicas,
        "too few replicas",
        "A shard has fewer replicas than its pool needs.",
        "Wait for the new replicas. `kvctl moves` shows their progress, or why they cannot be placed.",
    ),
    (
        Cause::NoMetaQuorum,
        "no meta quorum",
        "The meta group cannot change the cluster map. Reads and writes do not need it; commands and repairs do.",
        "Bring back a majority of its replicas, and check their disks and the network between them. If they are gone \
         for good, see `kvctl recover --help`.",
    ),
    (
        Cause::NoQuorum,
        "no quorum",
        "A shard has no working leader, because no majority of its replicas is running and connected.",
        "Bring back the stores of its replicas, and check the network between the nodes.",
    ),
    (
        Cause::NoLeader,
        "no leader",
        "A majority of a shard's replicas is running, but none of them leads.",
        "An election takes about 1 s. If this lasts, check for full disks, and the network to and between the nodes.",
    ),
    (
        Cause::SplitStuck,
        "split stuck",
        "A split has started, but a new shard has no leader yet, so its keys cannot be read or written.",
        "A majority of the old shard's replicas must be running and connected, and able to flush. Check their disks \
         and logs. The split then finishes by itself; it cannot be cancelled.",
    ),
    (
        Cause::NoReadQuorum,
        "no read quorum",
        "An eventual shard has fewer serving replicas than the default R of a keyspace, so such reads fail.",
        "Bring back the stores of its replicas. Until then, reads with R = 1 and writes with W = 1 succeed.",
    ),
    (
        Cause::NoServingReplica,
        "no serving replica",
        "An eventual shard has no replica that is running, intact and complete.",
        "Bring back the store of any of its replicas. If a replica is being rebuilt, wait for `kvctl moves`.",
    ),
    (
        Cause::NoIntactReplica,
        "no intact replica",
        "Some keys of a shard may be unreadable, because none of its connected replicas is intact.",
        "Bring back an intact replica. If the shard has only one, stop its node and run `kvctl repair --store DIR`.",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explanations_are_in_the_order_of_the_causes() {
        assert!(EXPLANATIONS.iter().enumerate().all(|(at, (cause, ..))| *cause as usize == at));
    }
}
