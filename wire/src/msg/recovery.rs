//! The descriptions and reports of a recovery from a lost majority (PROTOCOL.md §6.7 and §6.8).

use crate::ids::{NodeId, ReplicaId, ShardId, StoreId};
use crate::msg::admin::Ticket;
use serde::{Deserialize, Serialize};

/// One replica. For an eventual replica, only the first five fields have a meaning.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replica {
    /// The replica's shard.
    pub shard: ShardId,
    /// The store that holds the replica.
    pub store: StoreId,
    /// The replica's ID within its shard.
    pub id: ReplicaId,
    /// Whether the replica's tables are known to have unreadable records.
    pub is_corrupt: bool,
    /// Whether the replica no longer runs, because it has diverged from its shard.
    pub is_stopped: bool,
    /// The term and the index of the last entry. Raft prefers the log with the greater pair (Raft §5.4.1).
    pub last: (u64, u64),
    /// The log time of the last entry, as Unix time in ms.
    pub log_time_ms: u64,
    /// The voter sets of the latest configuration: two in a joint one, and none if the replica is empty.
    pub voters: Vec<Vec<(StoreId, ReplicaId)>>,
    /// Whether the log has the entry that starts a split.
    pub has_seal: bool,
}

/// The Raft replicas of one running store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// The ticket of the question. It tells the meta leader that the description is not older than that.
    pub ticket: Ticket,
    /// The epoch of the store's map.
    pub epoch: u64,
    /// The replicas. One that has discarded its tree counts as stopped.
    pub replicas: Vec<Replica>,
    /// The shards whose replicas lead, or have just heard from a leader.
    pub leading: Vec<ShardId>,
}

/// What a recovery makes of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    /// The survivors can elect a leader, or one of them owns the eventual shard. The shard repairs itself.
    Intact,
    /// The shard continues from one replica.
    Salvaged {
        /// The Unix time of the replica's last entry, if it has a Raft log.
        log_time_ms: Option<u64>,
    },
    /// No survivor has data of the shard. It starts empty.
    Lost,
}

/// The shards that a recovery of a running cluster would change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryReport {
    /// The epoch of the map on which the report is based.
    pub epoch: u64,
    /// The shards that own keys and are not intact, sorted by ID.
    pub shards: Vec<ShardRecovery>,
    /// The other shards that own keys and cannot serve. They stay as they are, and wait for `silent_nodes`.
    pub unavailable: Vec<ShardId>,
    /// The nodes that do not report, but were not named as lost.
    pub silent_nodes: Vec<NodeId>,
    /// The stores that count as lost because they await a reset.
    pub corrupt_stores: Vec<StoreId>,
}

/// The recovery of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardRecovery {
    /// The shard.
    pub shard: ShardId,
    /// Whether the shard keeps any data.
    pub fate: Fate,
    /// The store on which the shard continues.
    pub store: StoreId,
    /// Whether the replica there has unreadable records.
    pub is_corrupt: bool,
}

impl RecoveryReport {
    /// Returns a checksum of the possible losses, with which an operator accepts exactly those.
    pub fn digest(&self) -> u32 {
        let mut bytes = Vec::new();
        for recovery in &self.shards {
            bytes.extend(recovery.shard.0.to_le_bytes());
            bytes.push(u8::from(recovery.fate == Fate::Lost));
        }
        crate::checksum(&bytes)
    }
}
