//! Messages with which stores spread the cluster map and talk to the meta leader (PROTOCOL.md §6.8).
//!
//! Any message may be lost or repeated. The senders retry.

use crate::access::TokenHash;
use crate::codec::{Put, Reader, WireError, decode_json, encode_json};
use crate::eventual::history::PullReport;
use crate::ids::{ClusterId, ReplicaId, ShardId, StoreId};
use crate::limits::VERSION;
use crate::msg::admin::{AdminReply, AdminRequest, Ticket};
use crate::msg::recovery::Description;
use crate::ring::topology::{ClusterMap, NodeProfile};
use crate::store_status::KeyspaceSize;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const BINARY_MAP: u8 = 1;
const JSON: u8 = 2;

/// The body of a [`Kind::Meta`](crate::frame::Kind::Meta) message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "most messages are reports, so a box would save nothing")]
pub enum MetaMessage {
    /// A committed cluster map. It has a binary encoding; the other messages are JSON.
    #[serde(skip)]
    Map(Arc<ClusterMap>),
    /// The epoch of the sender's map. A receiver with a newer map sends it, and one with an older map sends its epoch.
    Epoch(u64),
    /// A store's periodic report to the meta leader.
    Report(StoreReport),
    /// The [`StoreReport::settled`] of this store, which the sender passes on to the meta leader.
    Settled(StoreId, Vec<(ShardId, u64)>),
    /// The reply to a report: the meta leader, as far as the sender knows.
    Leader(Option<StoreId>),
    /// An admin request that the sender has received from a client, with the client's token if it has one. The meta
    /// leader checks the token again, because the sender's map may be older than a revocation.
    Request(AdminRequest, Option<TokenHash>),
    /// The reply to the request with this ID.
    Reply(u64, AdminReply),
    /// The reply to [`StoreReport::awaits_redundancy`]: no shard lacks a replica that another node could take.
    Redundant,
    /// The reply to a [`StoreReport::clock`] that differs from the clocks of most nodes: their time.
    Time(ClockReading),
    /// The meta leader asks for a report at once.
    RollCall,
    /// The meta leader says that some store may yet deliver eventual writes that it holds outside the owners.
    Undelivered,
    /// The meta leader plans a recovery, and asks for a [`MetaMessage::Replicas`] with this ticket.
    Describe(Ticket),
    /// The reply to [`MetaMessage::Describe`].
    Replicas(Description),
    /// The sender's result for an [`EntryKind::Verify`](crate::entry::EntryKind::Verify) entry.
    Digest(RangeDigest),
}

/// The hash of a range of a replica's keys at one log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeDigest {
    /// The shard.
    pub shard: ShardId,
    /// The log index.
    pub index: u64,
    /// The number of dropped keyspaces, which the hash omits. Only digests with the same number can be compared.
    pub dropped: u32,
    /// The hash of each key with its version, value and expiry.
    pub hash: u64,
}

/// The state of one store. Reports are not logged: a new meta leader collects them again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreReport {
    /// The epoch of the store's map.
    pub epoch: u64,
    /// The current settings of the store's node, if they differ from the store's map.
    pub profile: Option<NodeProfile>,
    /// A random token if the store's files are corrupt. The store then hosts nothing and asks for a reset.
    pub reset_token: Option<u64>,
    /// The revisions that groups led by the store have reached, and that the store's map does not show as settled.
    /// For an eventual shard, the store's replica has completed its part of the move.
    pub settled: Vec<(ShardId, u64)>,
    /// The size in bytes of each shard that the store leads.
    pub sizes: Vec<(ShardId, u64)>,
    /// The part of each such size that change logs take, if there is one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub change_log_sizes: Vec<(ShardId, u64)>,
    /// The size of each keyspace with a limit in those shards, as far as it is measured.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keyspace_sizes: Vec<KeyspaceSize>,
    /// The bytes received so far of each snapshot that the store is fetching, and the snapshot's size.
    pub incoming: Vec<(ShardId, u64, u64)>,
    /// The replicas that are damaged or have diverged, and ask to be replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<(ShardId, ReplicaId)>,
    /// Whether the store holds hints, or eventual replicas that its map no longer lists.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_undelivered: bool,
    /// All eventual replicas of the store whose shards have past owners. `None` if the store does not serve, or its map
    /// has no owner histories.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pulls: Option<Vec<PullReport>>,
    /// The state of the store's file system, if its free space is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub space: Option<SpaceReport>,
    /// The shards whose replicas wait for the tables of their parent, or have not rewritten them yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rewriting: Vec<ShardId>,
    /// Whether the store has not received [`MetaMessage::Redundant`] since it opened.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_redundancy: bool,
    /// Whether the store has failed so often, or for so long, that other stores should take its replicas.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unreliable: bool,
    /// Whether the store is slow, unable or low on space, or its links to most peers have stalled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unfit: bool,
    /// The peers whose links have been stalled for the replacement delay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_peers: Vec<StoreId>,
    /// Whether the meta leader cannot connect to the store. The meta leader sets this when the report arrives.
    #[serde(skip)]
    pub is_unreachable: bool,
    /// Whether the store's map may belong to a history that a rollback has undone. It then needs a higher epoch.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub doubts_map: bool,
    /// Whether such a history may exist, and may have used the next keyspace IDs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub doubts_ids: bool,
    /// The store's clocks at the time of the report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock: Option<ClockReading>,
}

/// A reading of the sender's steady clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// The boot time of the reporting store. The meta leader echoes it, plus the time for which it has held the report.
    pub boot_ns: u64,
    /// The steady time, Unix ms.
    pub wall_ms: u64,
}

/// One store's view of the file system that the stores of its node share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceReport {
    /// The free space, less what the next flushes and WAL segments will take.
    pub free_bytes: u64,
    /// The size of this store's surplus WAL segments and ballast.
    pub reclaimable_bytes: u64,
    /// The size of the replicas that the store's map no longer lists, and that the store will delete.
    pub unlisted_bytes: u64,
    /// The node's reserve.
    pub reserve_bytes: u64,
    /// Whether the store lacks space for writes that add data.
    pub is_full: bool,
}

impl MetaMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        if let MetaMessage::Map(map) = self {
            out.put_u8(BINARY_MAP);
            return map.encode(out);
        }
        out.put_u8(JSON);
        encode_json(self, out);
    }

    /// Returns the epoch of the map in `body` without decoding it. Returns `None` for any other message, and for a map
    /// of a later protocol version, which may have another layout.
    pub fn map_epoch(body: &[u8]) -> Option<u64> {
        let (version, rest) = body.strip_prefix(&[BINARY_MAP])?.split_first_chunk::<2>()?;
        let epoch = rest.get(size_of::<ClusterId>()..)?.first_chunk::<8>()?;
        (u16::from_le_bytes(*version) <= VERSION).then_some(u64::from_le_bytes(*epoch))
    }

    /// Decodes a message, which must take up all of `body`.
    pub fn decode(body: Bytes) -> Result<MetaMessage, WireError> {
        let mut r = Reader::new(body);
        match r.u8()? {
            BINARY_MAP => Ok(MetaMessage::Map(Arc::new(ClusterMap::decode(r.into_remaining())?))),
            JSON => decode_json(&r.into_remaining()),
            got => Err(WireError::invalid("meta message encoding", got)),
        }
    }
}
