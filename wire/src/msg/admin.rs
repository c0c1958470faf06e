//! Commands that change or inspect a cluster, and their replies (PROTOCOL.md §6.7).
//!
//! The bodies are JSON. Any store accepts a request and forwards it to the leader of the meta group, except
//! [`Command::Compact`], [`Command::Repair`], [`Command::Verify`], [`Command::AcceptClock`] and
//! [`Command::LeaseRestart`].

use crate::access::{Grant, TokenHash, TokenInfo, Trust};
use crate::codec::{WireError, decode_json, encode_json};
use crate::entry::check_limit;
use crate::eventual::EventualSetting;
use crate::ids::{ClusterId, KeyspaceId, NodeId, ShardId, StoreId};
use crate::limits::ADMIN_REQUEST_BYTES_MAX;
use crate::msg::recovery::RecoveryReport;
use crate::ring::hash::Routing;
use crate::ring::topology::NodeProfile;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The body of a [`Kind::Admin`](crate::frame::Kind::Admin) message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminRequest {
    /// 64 random bits. A retry repeats them, and the cluster then applies the command only once.
    pub id: u64,
    /// The command.
    pub command: Command,
    /// The ticket of the last [`AdminReply::Renew`]. The first attempt has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ticket: Option<Ticket>,
}

/// A request's place in the order of commands. The meta leader issues it, and only a sender that still waits gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// The leader's term.
    pub term: u64,
    /// The leader's boot clock. It differs between any two tickets of a term.
    pub issued_ns: u64,
}

/// A command. A command that is refused changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Founds a cluster. Only a node without a cluster accepts it.
    Init(InitOptions),
    /// Adds a node. The node finds its ID in the map by its incarnation. A repeated join changes nothing.
    Join(NodeProfile),
    /// Moves all replicas off a node. Refused if fewer nodes would remain than a pool has replicas.
    Drain(NodeId),
    /// Cancels a drain.
    Activate(NodeId),
    /// Moves all leaders off a node, or lets them return. The node keeps its replicas.
    EvictLeaders {
        /// The node.
        node: NodeId,
        /// Whether the node should lead only the shards that no other replica can lead.
        evicted: bool,
    },
    /// Removes a node that has no replicas. The node can never return under its ID. In a cluster with eventual pools,
    /// the node must also have reported that it holds no undelivered writes.
    Remove(NodeId),
    /// Like [`Command::Remove`], but accepts the loss of the eventual writes that only this node holds.
    ForceRemove(NodeId),
    /// Expels a node at once, with or without a spare for its replicas. In a secured cluster, the command also revokes
    /// all join tokens and the tokens that [stem from](TokenInfo::origin) the node, and requests a rotation.
    Evict {
        /// The node. It may have been removed already.
        node: NodeId,
        /// Accepts that shards lose their majority, and that old credentials may be locked out.
        force: bool,
        /// Keeps the tokens that stem from the node.
        keep_tokens: bool,
    },
    /// Returns the [`AdminReply::Recovery`] that [`Command::Recover`] would carry out, and changes nothing.
    PlanRecovery {
        /// The nodes that are gone for good, besides the evicted ones.
        lost: Vec<NodeId>,
    },
    /// Evicts nodes, and lets each shard that cannot repair itself without them continue from one replica, or empty.
    /// Refused while one of the nodes reports, or while a surviving replica of such a shard is not described.
    Recover {
        /// The nodes that are gone for good, besides the evicted ones.
        lost: Vec<NodeId>,
        /// The [`RecoveryReport::digest`] of the losses that the operator has accepted.
        digest: u32,
    },
    /// Creates an empty keyspace, in the first pool that has the requested counts or else in a new pool.
    CreateKeyspace {
        /// 1 to 255 ASCII letters, digits, `_`, `-` and `.`.
        name: String,
        /// Selects the part of a key that is hashed.
        routing: Routing,
        /// The replica count, from 1 to 9. `None` means that of the default pool.
        replicas: Option<u8>,
        /// The shard count, a power of two. `None` accepts any count.
        shards: Option<u32>,
        /// The retention of [`Command::WatchKeyspace`].
        #[serde(skip_serializing_if = "Option::is_none")]
        watch_ms: Option<u64>,
        /// Makes the keyspace eventual instead of strong. Its routing must be [`Routing::Whole`].
        #[serde(skip_serializing_if = "Option::is_none")]
        eventual: Option<EventualSetting>,
    },
    /// Like [`Command::CreateKeyspace`] with the default counts, but succeeds if any keyspace has the name.
    EnsureKeyspace {
        /// The keyspace.
        name: String,
        /// The routing of a new keyspace.
        routing: Routing,
        /// Makes a new keyspace eventual.
        #[serde(skip_serializing_if = "Option::is_none")]
        eventual: Option<EventualSetting>,
    },
    /// Changes the default R and W of an eventual keyspace.
    SetQuorums {
        /// The keyspace.
        name: String,
        /// R, from 1 to the replica count. `None` means a majority.
        read_quorum: Option<u8>,
        /// W, from 1 to the replica count. `None` means a majority.
        write_quorum: Option<u8>,
    },
    /// Turns the recording of a keyspace's changes on or off, or changes their retention.
    WatchKeyspace {
        /// The keyspace.
        name: String,
        /// The time for which changes are kept, from 1 s to 365 days. `None` turns the recording off.
        retention_ms: Option<u64>,
    },
    /// Changes the replica count of a keyspace's pool.
    AlterKeyspace {
        /// The keyspace.
        name: String,
        /// The new replica count, from 1 to 9 and at most the number of active nodes.
        replicas: u8,
        /// Confirms the change for the other keyspaces of the pool. Without it, the refusal names them.
        whole_pool: bool,
    },
    /// Sets or removes the size limit for a name. It applies to the present and to any later keyspace of that name.
    LimitKeyspace {
        /// The keyspace, which need not exist.
        name: String,
        /// At least 1 MiB. `None` removes the limit.
        bytes: Option<u64>,
    },
    /// Deletes a keyspace and its data. A pool other than the default pool is deleted with its last keyspace.
    DropKeyspace {
        /// The keyspace.
        name: String,
        /// If set, the command is refused unless the keyspace has this ID.
        #[serde(skip_serializing_if = "Option::is_none")]
        id: Option<KeyspaceId>,
    },
    /// Replaces the shards of the default pool by new ones, and starts the logs of all strong shards from now on after
    /// `first_index`. A restore thus avoids the versions of the old cluster. Refused if the cluster has a keyspace.
    RaiseVersions {
        /// 1 to 2^52. The map keeps its own first index if that is higher.
        first_index: u64,
        /// If set, the cluster may have keyspaces, and only later pools are affected. The command is then refused
        /// unless this is the ID of the next keyspace, so that the sender knows all keyspaces.
        #[serde(skip_serializing_if = "Option::is_none")]
        next_keyspace: Option<KeyspaceId>,
    },
    /// Records that a complete backup has ended now. Refused within a minute of the recorded time.
    RecordBackup,
    /// Records that a backup of the given cluster has been restored in full.
    RecordRestore(ClusterId),
    /// Starts to split a strong shard into two. The reply comes once the map lists the children, and does not wait
    /// for them to serve. The command changes nothing if the shard is splitting or has split.
    Split(ShardId),
    /// Changes the cluster's settings.
    Configure(SettingsChange),
    /// Returns the moves that would follow these commands, and changes nothing. The list may be empty.
    Plan(Vec<Command>),
    /// Removes all dead data from the replicas of the receiving store. The store replies at once, and works in the
    /// background. A request with the same ID returns the progress.
    Compact,
    /// Makes each eventual replica of the receiving store pull from all other owners now. The store replies at once.
    /// [`ReplicaStatus::agreed_ms`](crate::eventual::status::ReplicaStatus::agreed_ms) shows the progress.
    Repair,
    /// Makes the receiving store compare the replicas of the shards that it leads, and check its eventual replicas.
    /// The store replies at once. It works at full speed while the sender repeats the request at least every 10 s.
    Verify,
    /// Makes the receiving store follow its system clock again, after a step that it has not taken.
    AcceptClock {
        /// The store's [`clock_step_ms`](crate::store_status::StoreStatus::clock_step_ms). The store refuses another
        /// value, so that a late request cannot confirm a later step.
        step_ms: i64,
    },
    /// Takes, renews or releases the receiving store's restart lease. Refused while another holder has it.
    LeaseRestart {
        /// 64 random bits that identify one rolling restart.
        holder: u64,
        /// The time until the lease ends, of which at most 1 hour counts. 0 releases it.
        ttl_ms: u64,
    },
    /// Adds a token to a secured cluster. The sender generates the token, so its secret never reaches the meta group.
    CreateToken {
        /// 1 to 64 ASCII letters, digits, `_`, `-` and `.`. The new token replaces an expired one of this name.
        name: String,
        /// The hash of the token.
        hash: TokenHash,
        /// 1 to 32 grants.
        grants: Vec<Grant>,
        /// The time after which the token expires, from 1 ms to 100 years. `None` means never.
        ttl_ms: Option<u64>,
        /// The number of nodes that may join with a token that has that grant, from 1 to 4,096. `None` means 1.
        #[serde(skip_serializing_if = "Option::is_none")]
        joins: Option<u32>,
        /// The [`TokenInfo::origin`]. The store that receives the command sets it.
        #[serde(skip_serializing_if = "Option::is_none")]
        origin: Option<NodeId>,
    },
    /// Deletes a token, and closes its connections. Refused if no administrator would remain.
    RevokeToken {
        /// The token's name.
        name: String,
        /// Accepts that all remaining administrators' tokens expire. One that is valid now must still remain.
        force: bool,
    },
    /// Returns [`AdminReply::Tokens`], and changes nothing.
    ListTokens,
    /// Requests new shared secrets, which a node then creates. Refused if that may lock out a credential or a node.
    Rotate {
        /// Accepts such a lockout, except that of the sender.
        force: bool,
    },
    /// Records that the credentials of some tokens now pin the current CA.
    RecordRepin {
        /// The tokens. Unknown ones are ignored.
        hashes: Vec<TokenHash>,
        /// The [`Trust::revision`] from before the sender has looked up the CA.
        revision: u64,
    },
    /// Replaces the trust state, increments its revision, and ends a rotation. Refused if the revision is no longer the
    /// given one. Only a node may send it.
    ReplaceTrust {
        /// The new state, with the old revision.
        trust: Trust,
        /// The key hashes of new CAs of the operator, whose certificates then admit nodes.
        authorities: Vec<TokenHash>,
    },
}

impl Command {
    /// Returns whether the meta leader applies the command only with a current [`Ticket`].
    pub fn needs_ticket(&self) -> bool {
        use Command::{AcceptClock, Compact, Init, LeaseRestart, Repair, Verify};
        !self.is_query()
            && !matches!(self, Init(_) | Compact | Repair | Verify | AcceptClock { .. } | LeaseRestart { .. })
    }

    /// Returns whether the command only asks the meta leader a question.
    pub fn is_query(&self) -> bool {
        matches!(self, Command::Plan(_) | Command::PlanRecovery { .. } | Command::ListTokens)
    }
}

/// The options of a new cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitOptions {
    /// The number of nodes to wait for. If `None`, the founder waits briefly for the nodes that are starting.
    pub nodes: Option<u32>,
    /// The replica count of the default pool, from 1 to 9. Default: 3.
    pub replicas: Option<u8>,
    /// The shard count of the default pool, a power of two. The default follows the number of stores.
    pub shards: Option<u32>,
    /// The settings that differ from their defaults.
    pub settings: SettingsChange,
    /// Secures the cluster, and gives the token with this hash the right to administer it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin_token: Option<TokenHash>,
}

/// New values for the fields of [`ClusterSettings`](crate::ring::topology::ClusterSettings). `None` keeps a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are documented on `ClusterSettings`")]
pub struct SettingsChange {
    pub replace_after_ms: Option<u64>,
    pub move_bytes_per_s: Option<u64>,
    pub paused: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_split: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub split_bytes: Option<u64>,
}

/// The body of a [`Kind::AdminReply`](crate::frame::Kind::AdminReply) message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminReply {
    /// The command is applied. All stores that are up normally have the new map.
    Done {
        /// The epoch of a map that reflects the command.
        epoch: u64,
    },
    /// The result of [`Command::Plan`].
    Plan(PlanReport),
    /// The result of [`Command::PlanRecovery`].
    Recovery(RecoveryReport),
    /// The result of [`Command::Compact`].
    Compaction(CompactionReport),
    /// The result of [`Command::Verify`].
    Verification(VerificationReport),
    /// The result of [`Command::ListTokens`], sorted by name.
    Tokens(Vec<TokenInfo>),
    /// The command was not applied, and a retry will not help. The text gives the cause and a remedy.
    Refused(String),
    /// The outcome is unknown, for the given reason. The sender should retry with the same request ID.
    Unavailable(String),
    /// The attempt had no current ticket, and was not applied. The sender repeats the request with this one.
    Renew(Ticket),
    /// The node has not founded or joined a cluster yet. The command was not applied.
    NoCluster,
}

/// The progress of [`Command::Compact`] on one store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactionReport {
    /// Whether the store has finished.
    pub done: bool,
    /// The number of replicas that the store had when the work started.
    pub replicas: usize,
    /// The number of those replicas that still wait or are being compacted.
    pub replicas_left: usize,
    /// The size of the store's tables and WAL when it first received the request, in bytes.
    pub bytes_before: u64,
    /// Their current size, in bytes.
    pub bytes: u64,
    /// The replicas that could not be compacted, each with its shard, the cause and a remedy.
    pub skipped: Vec<String>,
}

/// The progress of [`Command::Verify`] on one store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationReport {
    /// Whether the store is at work on a shard.
    pub is_running: bool,
    /// The shards that the store has verified since it first received the request.
    pub shards: Vec<ShardVerification>,
}

/// The result of one pass over a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardVerification {
    /// The shard.
    pub shard: ShardId,
    /// The number of keys.
    pub keys: u64,
    /// The stores whose replicas differ from the majority, or from each other if there is no majority.
    pub differing: BTreeSet<StoreId>,
    /// The stores whose replicas have not taken part in the whole pass.
    pub unchecked: BTreeSet<StoreId>,
}

/// The replica moves of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanReport {
    /// The epoch of the map on which the plan is based.
    pub epoch: u64,
    /// Whether moves are paused.
    pub paused: bool,
    /// The number of shards that are new, moving, splitting or forming, or that are about to split automatically.
    pub unsettled: usize,
    /// The shards of which a replica still has tables of its parent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rewriting: Vec<ShardId>,
    /// The moves in progress.
    pub running: Vec<MoveReport>,
    /// The moves that have not started, the most urgent first.
    pub pending: Vec<MoveReport>,
    /// Whether the change is too large for one plan. More moves may be planned once those in `pending` start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
    /// The nodes that have a store which does not report. They receive no replicas.
    pub down: Vec<NodeId>,
    /// The work that cannot be done now, each with its cause and a remedy.
    pub obstacles: Vec<String>,
}

/// The addition, removal or replacement of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveReport {
    /// The shard.
    pub shard: ShardId,
    /// The store that loses its replica, if any.
    pub from: Option<StoreId>,
    /// The store that receives a replica, if any.
    pub to: Option<StoreId>,
    /// Why the replica moves: `cancel`, `lost`, `missing`, `surplus`, `space`, `drain`, `rack` or `balance`.
    pub reason: String,
    /// The estimated number of bytes to copy.
    pub bytes: u64,
    /// The number of bytes copied so far, at most `bytes`.
    pub copied_bytes: u64,
}

impl PlanReport {
    /// Returns whether no move and no split is running or pending.
    pub fn is_at_rest(&self) -> bool {
        self.unsettled == 0 && self.pending.is_empty()
    }

    /// Returns the running moves, and then the pending ones.
    pub fn moves(&self) -> impl Iterator<Item = &MoveReport> {
        self.running.iter().chain(&self.pending)
    }

    /// Returns the estimated number of bytes that all moves have yet to copy.
    pub fn bytes_left(&self) -> u64 {
        self.moves().map(|step| step.bytes.saturating_sub(step.copied_bytes)).fold(0, u64::saturating_add)
    }
}

impl AdminRequest {
    /// Appends the encoded request to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode_json(self, out);
    }

    /// Decodes a request of at most [`ADMIN_REQUEST_BYTES_MAX`] bytes.
    pub fn decode(body: &[u8]) -> Result<AdminRequest, WireError> {
        check_limit("admin request bytes", body.len(), ADMIN_REQUEST_BYTES_MAX)?;
        decode_json(body)
    }
}

impl AdminReply {
    /// Appends the encoded reply to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode_json(self, out);
    }

    /// Decodes a reply.
    pub fn decode(body: &[u8]) -> Result<AdminReply, WireError> {
        decode_json(body)
    }
}
