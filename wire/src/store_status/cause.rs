//! The causes of poor health, each with its description and remedy.

use serde::{Deserialize, Serialize};

/// The cause of a problem. Causes that concern whole stores come first, because they often explain the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[expect(missing_docs, reason = "`Cause::explain` describes each variant")]
pub enum Cause {
    NoAnswer,
    Dead,
    Replaced,
    Failed,
    AwaitingReset,
    Conflict,
    LostWrites,
    DiskFull,
    DiskStalled,
    FlushStalled,
    LinkStalled,
    NoDescriptors,
    Unreliable,
    ClockJump,
    SlowCpu,
    SlowDisk,
    SlowNetwork,
    CpuOverload,
    DiskOverload,
    MemoryOverload,
    NetworkOverload,
    TooManyClients,
    Lost,
    Missing,
    Corrupt,
    Damaged,
    Diverged,
    Mismatch,
    Rebuilding,
    ApplyStalled,
    StaleLeader,
    Disconnected,
    Behind,
    OutOfSync,
    ClockSkew,
    TooFewReplicas,
    NoSpace,
    NoMetaQuorum,
    NoQuorum,
    NoLeader,
    CommitStalled,
    SplitStuck,
    Partitioned,
    LockStuck,
    NoReadQuorum,
    NoServingReplica,
    NoIntactReplica,
    #[serde(other)]
    Unknown,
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

impl Explanation {
    /// Returns the start of the description and of the remedy as the end of one sentence, for a log line.
    ///
    /// ```
    /// let brief = ringkv_wire::store_status::Cause::Corrupt.explain().brief();
    /// assert_eq!(brief, "a replica has corrupt tables; check the disk");
    /// ```
    pub fn brief(&self) -> String {
        let clause = |text: &str| {
            let mut letters = text.split(". ").next().unwrap_or(text).trim_end_matches('.').chars();
            letters.next().map(|first| first.to_ascii_lowercase()).into_iter().chain(letters).collect::<String>()
        };
        format!("{}; {}", clause(self.description), clause(self.remedy))
    }
}

impl Cause {
    /// The causes that a store notices itself. The others follow from a comparison of the stores' reports.
    pub const OF_CONDITIONS: [Cause; 27] = [
        Cause::Failed,
        Cause::AwaitingReset,
        Cause::Conflict,
        Cause::LostWrites,
        Cause::DiskFull,
        Cause::DiskStalled,
        Cause::FlushStalled,
        Cause::LinkStalled,
        Cause::NoDescriptors,
        Cause::Unreliable,
        Cause::ClockJump,
        Cause::SlowCpu,
        Cause::SlowDisk,
        Cause::SlowNetwork,
        Cause::CpuOverload,
        Cause::DiskOverload,
        Cause::MemoryOverload,
        Cause::NetworkOverload,
        Cause::TooManyClients,
        Cause::Corrupt,
        Cause::Damaged,
        Cause::Diverged,
        Cause::Mismatch,
        Cause::ApplyStalled,
        Cause::Behind,
        Cause::NoSpace,
        Cause::CommitStalled,
    ];

    /// Returns the words for this cause.
    pub fn explain(self) -> Explanation {
        let (_, label, description, remedy) = EXPLANATIONS[self as usize];
        Explanation { label, description, remedy }
    }
}

/// The label, description and remedy of each cause, in the order of [`Cause`].
const EXPLANATIONS: [(Cause, &str, &str, &str); Cause::Unknown as usize + 1] = [
    (
        Cause::NoAnswer,
        "no answer",
        "A store does not answer.",
        "Start its node, or check its log, its `--advertise` and the network. A rebuild needs a majority and a spare node.",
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
        "A node that still has replicas was evicted, or a new node has taken its name.",
        "Wait for `kvctl moves`. The cluster rebuilds each replica whose shard has a majority. For the other shards, \
         start the replaced node if it still has its data. Otherwise run `kvctl recover online NODE..`.",
    ),
    (
        Cause::Failed,
        "failed",
        "A store has stopped after a storage error.",
        "Check the disk. The store reopens by itself.",
    ),
    (
        Cause::AwaitingReset,
        "awaiting reset",
        "A store's WAL or manifest is corrupt, missing or an older copy. It has asked to start again empty.",
        "Check the disk. The cluster resets the store once each of its shards has a live majority elsewhere. If most \
         nodes report this, stop all nodes, and run `kvctl recover survey` and `kvctl recover apply` on each.",
    ),
    (
        Cause::Conflict,
        "conflicting history",
        "A store refuses a peer, because a copy of a data directory runs or has run. The log names the copied node.",
        "Stop the copies, or start the copied node if it is down. `kvctl recover fork` makes a separate cluster of \
         copies. If the copied node is gone, see docs/protect/recovery.md.",
    ),
    (
        Cause::LostWrites,
        "writes may be lost",
        "A replica has differed from the majority of its shard, or is an older copy, so acknowledged writes may be \
         lost. Its files were kept.",
        "Examine the `.diverged` folder in the node's data directory, and then move or delete it. \
         docs/protect/recovery.md describes its files.",
    ),
    (
        Cause::DiskFull,
        "disk full",
        "A store's disk is down to its reserve (5% to 25%, or `store.disk_reserve_mib`), or takes no new files. A \
         shard takes new data only if most of its replicas have space.",
        "Free the largest item of `kvctl disk`, or enlarge the disk. If the disk has space, check its inodes, its \
         quota and the node's log. Writes then resume by themselves.",
    ),
    (
        Cause::DiskStalled,
        "disk stalled",
        "A store's WAL write, or a read from its disk, does not end.",
        "Check the node's disk and its kernel log. Its leaders move to other nodes if those work better.",
    ),
    (
        Cause::FlushStalled,
        "flush stalled",
        "A store accepts no writes, because its flushes or its compactions are too far behind.",
        "Check the node's disk and its log. Its leaders move to other nodes if those work better.",
    ),
    (
        Cause::LinkStalled,
        "link stalled",
        "Some data between two running stores does not arrive.",
        "Check the MTU, the firewall and the packet loss between the nodes, for example with `ping -M do -s 1472`. \
         Each node must reach the others at their `--advertise` addresses.",
    ),
    (
        Cause::NoDescriptors,
        "no descriptors",
        "A node cannot accept connections, because it has no free file descriptor.",
        "Raise its `ulimit -n`, or close unused clients. Its leaders move to other nodes if those work better.",
    ),
    (
        Cause::Unreliable,
        "unreliable",
        "A store has had three storage errors in a short time, so its replicas move to other stores if possible.",
        "Check the disk, and replace it. The store takes replicas again after the replacement delay.",
    ),
    (
        Cause::ClockJump,
        "clock jump",
        "A node ignores its system clock. That clock has jumped by over 2 s, differs that much from most others, or is \
         not synchronized and far from the time of the node's last stop.",
        "Correct the clock, or run `kvctl cluster accept-clock` if most nodes have the new time and it is right. Until \
         then, TTLs and timestamps continue from the earlier time.",
    ),
    (
        Cause::SlowCpu,
        "slow CPU",
        "A store gets much less CPU time than it needs, unlike its peers.",
        "Check the node's CPU limit and its other processes. Its leaders move to other nodes if those work better.",
    ),
    (
        Cause::SlowDisk,
        "slow disk",
        "A store's WAL writes or reads take much longer than those of its peers.",
        "Check the node's disk and its I/O limit. Its leaders move to other nodes if those work better.",
    ),
    (
        Cause::SlowNetwork,
        "slow network",
        "A store's round trips take much longer than those between its peers.",
        "Check the node's link for packet loss and overload. If the node is far away on purpose, run `kvctl node leaders NODE off`.",
    ),
    (
        Cause::CpuOverload,
        "CPU overload",
        "Calls are refused, because they need more CPU time than a store has.",
        "Lower the load, raise the node's CPU limit, or add nodes. If only one store is affected, look for hot keys.",
    ),
    (
        Cause::DiskOverload,
        "disk overload",
        "Calls are refused, because they need more reads or writes than a store's disk can do.",
        "Lower the load, or add nodes or faster disks. More memory saves reads.",
    ),
    (
        Cause::MemoryOverload,
        "memory overload",
        "Calls are refused, because the requests and replies in progress fill a store's buffers.",
        "Send fewer large values at a time, raise `--memory`, or add nodes.",
    ),
    (
        Cause::NetworkOverload,
        "network overload",
        "Calls are refused, although a store has CPU time and disk capacity to spare.",
        "Lower the load. If transactions compete for the same keys, run fewer at once. Otherwise check the followers, \
         the client's CPU, and the bandwidth to the clients and between the nodes.",
    ),
    (
        Cause::TooManyClients,
        "too many clients",
        "A store refuses new clients, because it has reached its limit of connections.",
        "Close idle clients, and share one client in each process. A store takes 8,192 connections, and fewer only if \
         `ulimit -n` is below 16,000 for each store.",
    ),
    (
        Cause::Lost,
        "lost",
        "A replica was lost when its store was reset.",
        "If its shard is unavailable, run `kvctl recover online`. Otherwise wait for `kvctl moves`.",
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
        Cause::Diverged,
        "diverged",
        "A replica has stopped, because it differs from the majority of its shard or is an older copy.",
        "Wait for `kvctl moves`. The cluster builds a new replica once the shard has a majority and moves are not paused.",
    ),
    (
        Cause::Mismatch,
        "replicas differ",
        "The replicas of a shard hold different data, and no majority of them agrees.",
        "Start the replicas that are down, so that a majority decides. Otherwise stop all nodes, and run \
         `kvctl recover apply --fork` without the nodes that you distrust.",
    ),
    (
        Cause::Rebuilding,
        "rebuilding",
        "A replica is being rebuilt from the tables of another.",
        "Wait for the transfer. If it does not end, check the node's log.",
    ),
    (
        Cause::ApplyStalled,
        "apply stalled",
        "A replica has committed entries, but does not apply them.",
        "Check the node's disk and its log for read errors. Its leaders move to other nodes if those work better.",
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
        "A replica is running, but does not follow its leader, or reaches no other replica.",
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
        Cause::NoSpace,
        "no space to rebuild",
        "Replicas cannot be rebuilt or moved, because that would fill the disks of the other nodes.",
        "Add a node, enlarge the disks, or free the largest items of `kvctl disk`. The moves then start by themselves.",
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
        "Bring back the stores of its replicas, and check the network between the nodes. If nodes are gone for \
         good, `kvctl recover online NODE..` shows what a recovery would lose.",
    ),
    (
        Cause::NoLeader,
        "no leader",
        "A majority of a shard's replicas is running, but none of those that answer leads.",
        "An election takes about 1 s. If this lasts, check for full disks, and the network to and between the nodes.",
    ),
    (
        Cause::CommitStalled,
        "commit stalled",
        "A shard has a leader, but no majority of its replicas stores the new writes.",
        "Check the disks of its replicas, and the network between them.",
    ),
    (
        Cause::SplitStuck,
        "split stuck",
        "A split has started, but a new shard has no leader yet, so its keys cannot be read or written.",
        "A majority of the old shard's replicas must be running and connected, and able to flush. Check their disks \
         and logs. The split then finishes by itself; it cannot be cancelled.",
    ),
    (
        Cause::Partitioned,
        "partitioned",
        "The leaders of some shards cannot reach each other, also not through their replicas. Transactions between \
         those shards fail, and the other calls work.",
        "Check the routes, the firewall and the MTU between the named nodes.",
    ),
    (
        Cause::LockStuck,
        "lock stuck",
        "A transaction keeps some keys locked, because the shard that coordinates it does not deliver the outcome. \
         Requests for those keys fail, and the other keys work.",
        "Bring back a majority of the coordinating shard, and check its disks and the network between the two \
         leaders. The lock then ends by itself. If that shard is lost for good, see `kvctl recover --help`.",
    ),
    (
        Cause::NoReadQuorum,
        "no read quorum",
        "An eventual shard has too few serving replicas for the default R of a keyspace, so such reads fail.",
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
        "Bring back an intact replica. If there is none, stop the node of one replica, and run \
         `kvctl repair --store DIR --shard SHARD` on it.",
    ),
    (
        Cause::Unknown,
        "unknown",
        "A store reports a problem that this release does not know.",
        "Use the kvctl of the node's release.",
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
