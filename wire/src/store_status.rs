//! The JSON text of a store's status reply (PROTOCOL.md §6.3).
//!
//! A reader accepts fields that it does not know, so a later release may add some. It rejects a text that lacks a
//! field, even one that may be null, because a default such as "not failed" or "not stopping" would mislead a safety
//! check. The only exceptions are the fields that a store omits unless they are set.

mod cause;
mod disk;
pub mod host;
mod measurements;
mod node;
mod short;
mod stalls;
mod text;
mod usage;

pub use cause::{Cause, Explanation};
pub use disk::{DiskItem, DiskUse, ReplicaSize};
pub use measurements::{HotKey, Latency, LatencyCounts, ReplicaLoad};
pub use node::{GossipMember, GossipState, GossipView, MemoryUse};
pub use stalls::{CauseStalls, RecentStalls, Stalls};
pub use usage::{KeyspaceLoad, KeyspaceSize, Usage};

use crate::eventual::status::EventualStatus;
use crate::ids::{NodeId, ReplicaId, ShardId, StoreId};
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// Statistics by name. The names may change between releases.
pub type Counters = BTreeMap<String, u64>;

/// The pins of a store, and the resources that their release would free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinUse {
    /// The number of pins. A read snapshot has one on each replica.
    pub count: u64,
    /// The size of the flushed memtables that are still in use.
    pub memory_bytes: u64,
    /// The size of the obsolete tables that are still in use.
    pub disk_bytes: u64,
}

/// What a store reports about itself, its replicas and its node.
///
/// ```
/// use ringkv_wire::store_status::StoreStatus;
/// # let reply = serde_json::to_string(&StoreStatus::default())?;
/// let status: StoreStatus = serde_json::from_str(&reply)?;
/// println!("{} leads {} shards", status.store, status.leader_count());
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StoreStatus {
    /// The store.
    #[serde(with = "text")]
    pub store: StoreId,
    /// The store's node.
    pub node: NodeId,
    /// The epoch of the store's cluster map.
    pub epoch: u64,
    /// Whether the store has corrupt files, and waits for the permission to start again empty.
    pub awaiting_reset: bool,
    /// The error that stopped the store, if any.
    #[serde(deserialize_with = "nullable")]
    pub failed: Option<String>,
    /// Whether the store is down to its reserve of disk space, or has run out of space.
    pub disk_full: bool,
    /// The space that new replicas may take on the node's file system, if it is known.
    #[serde(deserialize_with = "nullable")]
    pub spare_bytes: Option<u64>,
    /// What the store holds on that file system. It is `None` if the size is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskUse>,
    /// Whatever the store has refused or waited for during at least 2 s.
    pub conditions: Vec<Condition>,
    /// How far the system clock is ahead of the time that the store uses, or 0 if the store follows it.
    pub clock_step_ms: i64,
    /// The number of open connections of clients and peers.
    pub connections: usize,
    /// The stores that this one needs, for a shared shard or for recent messages, and whose links are down or stalled.
    #[serde(with = "text::list")]
    pub unlinked_peers: Vec<StoreId>,
    /// The size of all memtables.
    pub memtable_bytes: usize,
    /// The pins of read snapshots and backups.
    pub pins: PinUse,
    /// The store's share for memtables, indexes, filters and blocks.
    pub memory_budget_bytes: usize,
    /// The node's memory budget and its use. It is `None` in the simulator, like `gossip` and `host`.
    #[serde(deserialize_with = "nullable")]
    pub node_memory: Option<MemoryUse>,
    /// The statistics of the WAL, as text for people.
    pub wal: String,
    /// The statistics of the storage engine.
    pub engine: Counters,
    /// The counts of events since the store opened.
    pub counters: Counters,
    /// The Raft replicas.
    pub shards: Vec<ShardStatus>,
    /// The eventual replicas and the hints.
    pub eventual: EventualStatus,
    /// The time since the store opened.
    pub uptime_ms: u64,
    /// The latency of requests and of WAL writes.
    pub latency: Latency,
    /// The time between two polls of the sockets. It is `None` in the simulator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stalls: Option<Stalls>,
    /// The load of each Raft or eventual replica.
    pub load: Vec<ReplicaLoad>,
    /// Those of [`Usage::sizes`] whose keyspaces have a size limit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keyspace_sizes: Vec<KeyspaceSize>,
    /// Up to 16 of the most used keys, the hottest first. Empty unless the requester may read all keyspaces.
    pub hot_keys: Vec<HotKey>,
    /// The node's gossip view.
    #[serde(deserialize_with = "nullable")]
    pub gossip: Option<GossipView>,
    /// The node's release, and facts about its machine.
    #[serde(deserialize_with = "nullable")]
    pub host: Option<host::Facts>,
    /// The fields that a later release has added, so that a tool can pass them on.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

/// A problem that a store has noticed. [`Cause::explain`] gives its remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The kind of problem.
    pub cause: Cause,
    /// The other store that the problem concerns, if any.
    #[serde(with = "text::nullable")]
    pub peer: Option<StoreId>,
    /// The affected shards. Empty if the problem concerns a whole store.
    #[serde(with = "text::list")]
    pub shards: Vec<ShardId>,
    /// The time since the store noticed the problem.
    pub age_ms: u64,
}

/// One Raft replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardStatus {
    /// The shard.
    #[serde(with = "text")]
    pub shard: ShardId,
    /// The replica's ID.
    pub replica: ReplicaId,
    /// The replica's role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader's store, if the replica knows it.
    #[serde(with = "text::nullable")]
    pub leader: Option<StoreId>,
    /// The commit index.
    pub commit: u64,
    /// The applied index.
    pub applied: u64,
    /// The index of the last log entry.
    pub last: u64,
    /// The index after which the Raft log starts.
    pub compacted_index: u64,
    /// The corruption found in the replica's tree, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub corruption: Option<String>,
    /// The log time at the applied index.
    pub log_time_ms: u64,
    /// Whether the replica applies no entries, because its tree is being replaced or repaired.
    pub rebuilding: bool,
    /// Whether the replica leads, and serves no reads until the first entry of its term commits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_first_commit: bool,
    /// The voters in the replica's active Raft configuration. Empty if the replica has none yet.
    #[serde(with = "text::list")]
    pub voters: Vec<StoreId>,
    /// The old voters, while the configuration is joint.
    #[serde(with = "text::list")]
    pub outgoing: Vec<StoreId>,
    /// The learners.
    #[serde(with = "text::list")]
    pub learners: Vec<StoreId>,
    /// The size of the replica's SSTables.
    pub table_bytes: u64,
    /// The leader's view of its followers. Empty unless the replica leads.
    pub followers: Vec<FollowerStatus>,
    /// The number of transactions whose part in this shard is prepared, and awaits its outcome.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub prepared_parts: usize,
    /// The number of transactions that this shard has committed, and that a participant has yet to acknowledge.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub commit_records: usize,
    /// The oldest lock of a transaction, or the oldest stuck one if there is any. `None` unless the replica leads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_lock: Option<LockStatus>,
}

/// The locks that one transaction holds in a shard while it commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockStatus {
    /// The time for which the shard's current leader has known the locks.
    pub age_ms: u64,
    /// The shard that decides the transaction's outcome, if the store's cluster map lists it.
    #[serde(with = "text::nullable")]
    pub coordinator: Option<ShardId>,
    /// Whether the outcome is overdue, so that the leader refuses requests for the locked keys without a wait.
    pub is_stuck: bool,
}

/// A leader's view of one follower.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerStatus {
    /// The follower's store.
    #[serde(with = "text")]
    pub store: StoreId,
    /// The follower durably holds the leader's log up to this index.
    pub matched: u64,
    /// The time since the follower's last reply.
    pub silent_ms: u64,
    /// Whether the follower needs entries that are no longer in the log.
    pub needs_snapshot: bool,
}

/// The Raft role of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Follows a leader, or waits for one. Learners and stopped replicas are always followers.
    #[default]
    Follower,
    /// Runs a pre-vote (dissertation §9.6).
    PreCandidate,
    /// Runs an election.
    Candidate,
    /// Leads the current term.
    Leader,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl StoreStatus {
    /// Returns the Raft replica of `shard`. If the store has several, this is the newest.
    pub fn shard(&self, shard: ShardId) -> Option<&ShardStatus> {
        self.shards.iter().filter(|status| status.shard == shard).max_by_key(|status| status.replica)
    }

    /// Returns the number of Raft groups that the store leads.
    pub fn leader_count(&self) -> usize {
        self.shards.iter().filter(|shard| shard.role == Role::Leader).count()
    }

    /// Returns the number of reads that the store has served, in both modes.
    pub fn reads(&self) -> u64 {
        self.sum(["reads", "eventual_reads"])
    }

    /// Returns the number of writes that the store has taken from clients, in both modes.
    pub fn writes(&self) -> u64 {
        self.sum(["writes", "eventual_writes"])
    }

    /// Returns whether the node has begun to shut down, or `None` if the report does not say.
    pub fn is_stopping(&self) -> Option<bool> {
        Some(self.host.as_ref()?.node.as_ref()?.is_stopping)
    }

    fn sum(&self, counters: [&str; 2]) -> u64 {
        counters.iter().filter_map(|name| self.counters.get(*name).copied()).fold(0, u64::saturating_add)
    }
}

/// Collects named numbers into [`Counters`].
pub fn named_counters<'a>(named: impl IntoIterator<Item = (&'a str, u64)>) -> Counters {
    named.into_iter().map(|(name, count)| (name.to_owned(), count)).collect()
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}

/// Reads a field that may be null, but must be present. By itself, serde reads a missing `Option` as `None`.
pub(crate) fn nullable<'de, T: Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<Option<T>, D::Error> {
    Option::deserialize(from)
}
