//! The types of eventual keyspaces, which are replicated without a leader (PROTOCOL.md §11).
//!
//! - [`clock`] has dots and version vectors, and [`object`] the replicated state of one key.
//! - [`context`] is the token with which a write names the values that it replaces.
//! - [`request`] has the messages between a client and a replica, and [`peer`] those between replicas.
//! - [`history`] has the earlier owners of a shard.
//! - [`in_place`] reads gets and objects without decoding them in full.
//! - [`page`] is one replica's part of a scan.
//! - [`log`] is the body of a replica's log entries, and [`status`] its part of a status reply.
//!
//! The design follows DeCandia et al., "Dynamo" (2007), §4, with the dotted version vectors of Preguiça et al.,
//! "Dotted Version Vectors: Logical Clocks for Optimistic Replication" (2010).

pub mod clock;
pub mod context;
pub mod history;
pub mod in_place;
pub mod log;
pub mod object;
pub mod page;
pub mod peer;
pub mod request;
pub mod status;
mod varint;

use crate::codec::{Reader, WireError};
use crate::ring::topology::ShardInfo;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The data type of an eventual keyspace, which decides what becomes of concurrent writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, zerocopy::TryFromBytes)]
#[serde(rename_all = "snake_case")]
#[repr(u8)]
pub enum Resolve {
    /// All concurrent values are kept, and a read returns them.
    Siblings = 1,
    /// Last writer wins: the write with the highest timestamp is the value.
    Lww = 2,
    /// A set of byte strings, in which an addition wins over a concurrent removal.
    Set = 3,
    /// A signed 64-bit counter, to which all increments contribute.
    Counter = 4,
}

impl Resolve {
    /// All types.
    pub const ALL: [Resolve; 4] = [Resolve::Siblings, Resolve::Lww, Resolve::Set, Resolve::Counter];

    pub(crate) fn decode(r: &mut Reader) -> Result<Resolve, WireError> {
        r.variant("data type")
    }
}

impl fmt::Display for Resolve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The settings of an eventual keyspace. N is the replica count of its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventualSetting {
    /// The data type. It never changes.
    pub resolve: Resolve,
    /// R: the number of replicas that a read asks by default, from 1 to N. `None` means a majority.
    pub read_quorum: Option<u8>,
    /// W: the number of nodes that store a write before it is acknowledged, from 1 to N. `None` means a majority.
    pub write_quorum: Option<u8>,
}

/// The state of a pool of eventual shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventualPool {
    /// The epoch that created the pool. The replicas with this ID start established, and all later ones with a copy.
    pub created_epoch: u64,
    /// The replica count that all shards have reached, at least 1. It is below N while the cluster has fewer nodes or
    /// the pool is growing. The loss of a replica does not lower it.
    pub owners: u8,
}

impl EventualPool {
    /// Returns the default of R and W.
    pub fn majority(&self) -> u8 {
        self.owners / 2 + 1
    }

    /// Returns the default of R and W for `shard`, which may have more owners than the pool while N changes.
    pub fn majority_of(&self, shard: &ShardInfo) -> u8 {
        self.majority().max((shard.counted_owners().count() / 2 + 1) as u8)
    }

    /// Returns how many members of a set of `size` owners a quorum of `wanted` may leave out, or else a majority. The
    /// pool has this count of `replicas` (PROTOCOL.md §11.4).
    pub fn slack(self, shard: &ShardInfo, replicas: u8, wanted: Option<u8>, size: u8) -> u8 {
        let owners = shard.counted_owners().count() as u8;
        match wanted {
            // A majority must meet the majorities of the set, and each quorum that exceeds the replica count with it.
            None => (size / 2).min(size.max(owners).max(replicas).saturating_sub(self.majority_of(shard))),
            // R + W > N must hold for a set of more than N too. The larger of the two quorums makes up for the surplus.
            Some(quorum) if quorum >= replicas.div_ceil(2) => size.min(replicas).saturating_sub(quorum),
            Some(quorum) => size.saturating_sub(quorum),
        }
    }

    /// Returns the R of a read that names none. A cluster with fewer nodes than the keyspace's R reads from all owners.
    pub fn read_quorum(&self, setting: EventualSetting, shard: &ShardInfo) -> u8 {
        match setting.read_quorum {
            Some(quorum) => quorum.min(self.owners.max(shard.counted_owners().count() as u8)),
            None => self.majority_of(shard),
        }
    }
}
