//! The checker of eventual keyspaces.
//!
//! The checker learns each write from its coordinator, and derives from the client's update which earlier writes it
//! *supersedes*. A replica *reflects* a write if one of its objects' clocks or its `seen` has covered the write's dot.
//! The central invariant is that a replica holds exactly those reflected writes that no reflected write supersedes. The
//! checker evaluates it on explicit sets of writes, so it shares no code with the merge of the stores.
//!
//! - `history` has the writes and the calls of one key, and `replica` everything that one replica has logged.
//! - `writes`, `entries`, `hints` and `lifecycle` check the events of the stores, and `messages` the bytes they send.
//! - `calls` and `overlap` check the clients' results, and `audit` the state after the last fault.
//!
//! Each violation starts with the name of a property:
//!
//! | Violation | When | Property |
//! |---|---|---|
//! | `Dot reused` | every write and restart | An actor belongs to one replica, and its counters rise. Only a dot that was neither durable nor sent may return. |
//! | `Extra write` | every write and call | A call with this very update and context explains the write. An increment counts at most once, and a call that failed as *not applied* never does. |
//! | `Wrong write` | every write | The result replaces exactly what the update covers. A first attempt's timestamp exceeds all that the coordinator reflects on the key, and follows no other key's wrong clock. |
//! | `Late attempt` | every write, and at the end | A retry has no higher timestamp than its earlier attempts, and replaces or undoes no later write. A first attempt keeps the newest write since its stamp. No cancelled item remains. |
//! | `Unwritten value` | every log entry and read | Each item equals a write of its key. |
//! | `Dropped write`, `Seen ahead` | every log entry, read and pull | An item is absent only if a reflected write supersedes it. A replica reports only its durable `seen`. |
//! | `Resurrection` | every log entry and read | No superseded item is present, and none returns to a replica that has dropped it. |
//! | `Dot before sync` | every message and reply | A dot leaves its store only after the disk has synced it. |
//! | `Missing copies` | every reply | The disks of as many nodes have held the write as the reply says. Hints count unless the write is strict. |
//! | `Quorum overlap` | every read | If R + W > N, or both are the default, the read reflects each earlier strict write that an intact replica holds, whatever has become of the owners. |
//! | `Wrong expiry` | every write and read | A TTL starts, is judged and leads to a deletion by the true time, unless a node has taken a wrong one. |
//! | `Eventual scan` | every scan | Each key passes the checks of a read, and the rows are exactly the live values of those reads. |
//! | `Premature purge` | every purge | The durable `seen` of every owner covers the tombstone. |
//! | `Undelivered hint` | every removal of a hint | The owner durably reflects the hint, or another replica does if the owner has left or later writes have replaced all its values. |
//! | `Stopped replica`, `Early hand-over` | every log entry | Only an established replica coordinates. A newcomer serves only after the leaver has stopped, and with all its writes. |
//! | `Premature deletion`, `Deleted replica` | every deletion and write | A deleted replica is unlisted, another established replica has its writes, and it writes no more. |
//! | `Durability after restart`, `Data loss` | every restart and log entry | A replica recovers its durable log and state, and finds damage only after a fault. |
//! | `Eventual divergence`, `Merkle mismatch`, `Stored object` | at the end | Without any read, all owners get equal objects and roots, which match their trees and logs. No hint, unlisted replica or object of a dropped keyspace remains. |
//! | `Lost write`, `Counter out of range` | at the end | The owners reflect every acknowledged or durable write. A counter lies between its acknowledged increments and those plus the unknown ones. |
//! | `Tombstone kept` | at the end | Every tombstone and expired value is purged, unless no `seen` covers one of its dots because a replica was lost. |
//! | `Eventual unavailability` | at the end | Once the wiped nodes are removed, no earlier set of owners remains. Reads and writes then succeed with R = W = N, or with R = W = 1 while a disk is still corrupt. |

mod audit;
mod calls;
mod entries;
mod hints;
mod history;
mod hooks;
mod lifecycle;
mod messages;
mod overlap;
mod replica;
mod retries;
mod write_set;
mod writes;

pub use audit::{audit, find_divergence};
pub(crate) use calls::PendingEventual;

use hints::HintLog;
use history::KeyHistory;
use overlap::Sizes;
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
    /// The sizes of each shard by epoch.
    sizes: BTreeMap<ShardId, BTreeMap<u64, Sizes>>,
    /// The stores whose present and future tables may be corrupt.
    unreliable: BTreeSet<StoreId>,
    /// The number of events so far. It orders the stops and the ends of replicas.
    now: u64,
    now_ns: u64,
    /// The earliest and the latest steady time of a store, in Unix ms, unless a node may have taken a wrong one.
    wall_ms: Option<(u64, u64)>,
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
        let (store_maps, keys, replicas, hints, actors, sizes, unreliable, violations, counted) = Default::default();
        let (replaced_maps, now, now_ns) = Default::default();
        Eventual {
            map,
            store_maps,
            replaced_maps,
            now_ns,
            wall_ms: None,
            keys,
            replicas,
            hints,
            actors,
            sizes,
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
