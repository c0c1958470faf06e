//! The client's side of read snapshots, as pure state machines. See `docs/design/requests.md`.
//!
//! A [`Coordinator`] takes the pins and returns a [`SnapshotHandle`]. The handle builds the calls that read, renew and
//! release them.

mod coordinator;
mod handle;

pub use coordinator::Coordinator;
pub use handle::{PinnedShard, SnapshotHandle};

use crate::{Call, Command, Error, Part, StoreQuery};
use ringkv_wire::ids::{KeyspaceId, ShardId, StoreId};
use ringkv_wire::msg::pin::PinRequest;
use ringkv_wire::msg::query::{Query, QueryKind};
use std::time::Duration;

/// The first interval between renewals. It is well below a pin's first lease, because a follower may take its pin late.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// The timeout of a request that goes to each store, and that not all stores need to answer, ms.
const STORE_TIMEOUT_MS: u64 = 1_000;

/// The consistency of a set of pins. No level tears a command within one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PinLevel {
    /// All shards at one instant during the call. It pauses their writes briefly, and every replica keeps a pin.
    Snapshot,
    /// Each shard at its own instant during the call. Only the leader keeps a pin.
    Shard,
    /// Each shard as the most advanced replica that answers has it. It needs no leader, and may lack writes.
    Stale,
}

/// The pins that a [`Coordinator`] takes.
#[derive(Clone, Debug)]
pub struct PinSpec {
    /// The consistency.
    pub level: PinLevel,
    /// The strong pools to pin.
    pub pools: Vec<u8>,
    /// Restricts the pins to this shard, or to its descendants if it has split.
    pub unit: Option<ShardId>,
    /// Restricts the pins to the shards that overlap this part of the ring. Default: the whole ring.
    pub part: Part,
    /// The time for which the pins outlast their last renewal. It is kept within 10 s and 1 hour. Default: 5 minutes.
    pub lease: Duration,
    /// The most rounds that may pause writes, at least 1. Default: 5.
    pub holds_max: u32,
    /// The keyspace that the requests name, for a token that has `admin` on it and cannot read the whole cluster.
    pub keyspace: Option<KeyspaceId>,
}

impl PinSpec {
    /// Selects all shards of `pools`.
    pub fn pools(level: PinLevel, pools: Vec<u8>) -> PinSpec {
        let lease = Duration::from_secs(300);
        PinSpec { level, pools, unit: None, part: Part::WHOLE, lease, holds_max: 5, keyspace: None }
    }

    /// Selects the hash range of `unit`.
    pub fn unit(level: PinLevel, unit: ShardId) -> PinSpec {
        PinSpec { unit: Some(unit), ..PinSpec::pools(level, vec![unit.pool()]) }
    }
}

/// The reason for which the last round of a [`Coordinator`] has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotFailure {
    /// A shard that has failed.
    pub shard: ShardId,
    /// Whether the round ended without pausing any write.
    pub in_probe: bool,
    /// The shard's error.
    pub cause: Error,
}

fn pin_query(shard: ShardId, keyspace: KeyspaceId, request: PinRequest) -> Query {
    Query { shard, keyspace, kind: QueryKind::Pin, payload: request.encode() }
}

fn store_call(store: StoreId, query: Query) -> Call {
    let command = Command::StoreQuery(Box::new(StoreQuery { query, stores: vec![store] }));
    Call { timeout_ms: Some(STORE_TIMEOUT_MS), ..Call::new(command) }
}
