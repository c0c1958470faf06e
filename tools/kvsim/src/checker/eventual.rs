//! The checker of eventual keyspaces.
//!
//! The checker learns each write from its coordinator, and derives from the client's update which earlier writes it
//! *supersedes*. A replica *reflects* a write if one of its objects' clocks or its `seen` has covered the write's dot.
//! The central invariant is that a replica holds exactly those reflected writes that no reflected write supersedes. The
//! checker evaluates it on explicit sets of writes, so it shares no code with the merge of the stores.
//!
//! - `history` has the writes and the calls of one key, and `replica` everything that one replica has logged.
//! - `writes`, `entries`, `hints` and `lifecycle` check the events of the stores, and `messages` the bytes they send.
//! - `calls` checks the clients' results, and `audit` the state after the last fault.
//!
//! Each violation starts with the name of a property. `docs/project/testing.md` lists them.

mod audit;
mod calls;
mod entries;
mod hints;
mod history;
mod hooks;
mod lifecycle;
mod messages;
mod replica;
mod write_set;
mod writes;

pub use audit::{audit, find_divergence};
pub(super) use calls::PendingEventual;

use hints::HintLog;
use history::KeyHistory;
use lifecycle::Overlap;
use replica::ReplicaLog;
use ringkv_wire::eventual::clock::Actor;
use ringkv_wire::eventual::object::ObjectKey;
use ringkv_wire::ids::{MemberId, ShardId, StoreId};
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// One replica of one shard.
type ReplicaKey = (ShardId, MemberId);
/// One directory of a store: the store, and the epoch of the reset that created the directory, or 0.
type Dir = (StoreId, u64);

/// Everything that the checker knows about the eventual keyspaces of a run.
pub(super) struct Eventual {
    /// The newest committed map.
    map: Arc<ClusterMap>,
    /// The map on which each store acts.
    store_maps: BTreeMap<StoreId, Arc<ClusterMap>>,
    /// The previous map of each store, and the virtual time at which it was replaced.
    replaced_maps: BTreeMap<StoreId, (u64, Arc<ClusterMap>)>,
    keys: BTreeMap<ObjectKey, KeyHistory>,
    /// Every replica that has existed.
    replicas: BTreeMap<ReplicaKey, ReplicaLog>,
    hints: BTreeMap<Dir, HintLog>,
    actors: BTreeMap<Actor, Author>,
    overlaps: BTreeMap<ShardId, Overlap>,
    /// The stores whose present and future tables may be corrupt.
    unreliable: BTreeSet<StoreId>,
    /// The number of events so far. It orders the stops and the ends of replicas.
    now: u64,
    now_ns: u64,
    /// The violations and the coverage events that the [`Checker`](super::Checker) has not taken yet.
    violations: Vec<String>,
    counted: Vec<&'static str>,
}

/// The replica behind an actor, and its writes.
struct Author {
    replica: ReplicaKey,
    /// For each counter, the write's key and its number in the history of that key.
    writes: BTreeMap<u64, (ObjectKey, usize)>,
}

impl Eventual {
    pub(super) fn new(map: Arc<ClusterMap>) -> Eventual {
        let (store_maps, keys, replicas, hints, actors, overlaps, unreliable, violations, counted) = Default::default();
        let (replaced_maps, now, now_ns) = Default::default();
        Eventual {
            map,
            store_maps,
            replaced_maps,
            now_ns,
            keys,
            replicas,
            hints,
            actors,
            overlaps,
            unreliable,
            now,
            violations,
            counted,
        }
    }

    fn map_of(&self, store: StoreId) -> &Arc<ClusterMap> {
        self.store_maps.get(&store).unwrap_or(&self.map)
    }

    /// Returns the directory that `store` uses now.
    fn dir_of(&self, store: StoreId) -> Dir {
        (store, self.map_of(store).reset_epoch(store))
    }

    /// Returns all replicas that `shard` has had.
    fn replicas_of(&self, shard: ShardId) -> impl Iterator<Item = (MemberId, &ReplicaLog)> + Clone {
        self.replicas.iter().filter(move |(id, _)| id.0 == shard).map(|(id, log)| (id.1, log))
    }

    /// Returns the keys of `shard` whose keyspace still exists. Nothing is promised for the others.
    fn keys_of(&self, shard: ShardId) -> impl Iterator<Item = (&ObjectKey, &KeyHistory)> {
        self.keys.iter().filter(move |(key, history)| history.shard == shard && !self.map.is_dropped(key.keyspace()))
    }
}

/// Returns the replicas of `shard` that `map` lists.
fn owners(map: &ClusterMap, shard: ShardId) -> impl Iterator<Item = MemberId> + Clone {
    map.shard(shard).into_iter().flat_map(|info| &info.replicas).map(|replica| replica.member())
}

fn is_listed(map: &ClusterMap, (shard, member): ReplicaKey) -> bool {
    owners(map, shard).any(|owner| owner == member)
}

/// Formats a key with its keyspace, for a violation.
fn name(key: &ObjectKey) -> String {
    format!("key {}/{}", key.keyspace().0, key.key().escape_ascii())
}
