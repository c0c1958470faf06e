//! The durable part of a store's lineage (FORMAT.md §4.4).

use crate::clock::{Jump, Mark};
use ringkv_wire::ids::{ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::greeting::{BOOTS_MAX, Boot, History, Rollback};
use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A replica of one store, in the form that greetings and reports use.
pub type ReplicaName = (ShardId, ReplicaId);

/// The replicas that have lost writes in a rollback, and have yet to be given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredUnjudged", into = "StoredUnjudged")]
pub(super) struct Unjudged {
    /// The epoch of the last map that may have created such a replica.
    pub epoch: u64,
    /// The replicas that have gone on, or are judged already.
    pub except: BTreeSet<ReplicaName>,
}

/// The file has an array instead of an object.
type StoredUnjudged = (u64, BTreeSet<ReplicaName>);

impl From<StoredUnjudged> for Unjudged {
    fn from(stored: StoredUnjudged) -> Unjudged {
        let (epoch, except) = stored;
        Unjudged { epoch, except }
    }
}

impl From<Unjudged> for StoredUnjudged {
    fn from(unjudged: Unjudged) -> StoredUnjudged {
        (unjudged.epoch, unjudged.except)
    }
}

/// What a store remembers of its own history and of its peers. The default belongs to a new directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    cluster: [u8; 16],
    pub(super) history: History,
    /// The history of each peer, up to the last boot that has served.
    #[serde(with = "pairs")]
    pub(super) seen: BTreeMap<StoreId, History>,
    /// The last position at which each replica may have accepted a write.
    #[serde(with = "pairs")]
    pub(super) served: BTreeMap<ReplicaName, u64>,
    /// The last rollback that this store has admitted.
    pub(super) rollback: Option<Rollback>,
    /// Set from that admission until the store has all replicas of the witness's map.
    pub(super) unjudged: Option<Unjudged>,
    /// The jump of the system clock that the next boot should ignore too.
    pub clock_jump: Option<Jump>,
    /// A recent steady time, from which the next boot continues if its system clock is in doubt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_mark: Option<Mark>,
    /// The replicas that differ from the majority of their shard. They must not run.
    pub diverged: BTreeSet<ReplicaName>,
    /// The replicas that have lost writes in a rollback of this store. They must not run either.
    pub outdated: BTreeSet<ReplicaName>,
    /// The replicas whose files must be kept before the store follows another map.
    pub to_keep: BTreeSet<ReplicaName>,
    /// The epoch of a map that may belong to an undone history, or 0. The store must not pass that map on.
    pub doubted_epoch: u64,
    /// The position at which the last boot began a requested shutdown.
    pub(super) shutdown_position: Option<u64>,
    /// The epoch of a map that both of the store's map files have held.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub map_epoch: Option<u64>,
    /// The ID of the previous boot, if the directory holds its writes up to its shutdown.
    #[serde(skip)]
    pub(super) complete_boot: Option<u32>,
    /// Whether this boot is the first after an offline recovery, whose directories may be copies of different ages.
    #[serde(skip)]
    pub(super) follows_recovery: bool,
}

impl Record {
    /// Returns the highest position that this record proves. A WAL that ends before it has lost durable batches.
    pub fn durable_position(&self) -> u64 {
        let others = self.served.values().copied().chain(self.shutdown_position);
        others.fold(self.history.position, u64::max)
    }

    /// Returns whether an offline recovery has made `map` since the last boot. Nothing else changes the cluster ID of a
    /// directory, and a new record has none.
    pub fn precedes_recovery(&self, map: &ClusterMap) -> bool {
        self.cluster != map.cluster.0 && self.cluster != [0; 16]
    }

    /// Adds a boot of `store`, whose WAL has ended at `last_batch`. The record must be saved before any greeting.
    pub fn begin_boot(&mut self, store: StoreId, map: &ClusterMap, last_batch: u64, random: u64) {
        let has_new_cluster = self.cluster != map.cluster.0;
        self.follows_recovery = self.precedes_recovery(map);
        self.cluster = map.cluster.0;
        if has_new_cluster {
            self.forget_old_cluster(store, map);
        }
        let reaches_shutdown = self.shutdown_position.take().is_some_and(|position| position <= last_batch);
        self.complete_boot = reaches_shutdown.then(|| self.history.boot());
        let History { reset_epoch, boots, position } = &mut self.history;
        *reset_epoch = map.reset_epoch(store);
        *position = last_batch + 1;
        // An offline recovery may have accepted a WAL that lacks the last boots.
        boots.retain(|boot| boot.start <= last_batch);
        // In a greeting, the ID 0 means that there is no boot.
        boots.push(Boot { id: (random as u32).max(1), start: *position });
        boots.drain(..boots.len().saturating_sub(BOOTS_MAX));
        debug_assert!(self.served_since(self.boot_start()).is_empty(), "a new boot must not count as having served");
    }

    /// Drops the records of other histories, because an offline recovery has chosen one history.
    fn forget_old_cluster(&mut self, store: StoreId, map: &ClusterMap) {
        self.seen.clear();
        self.served.clear();
        self.rollback = None;
        self.unjudged = None;
        self.doubted_epoch = 0;
        // A stopped replica runs again if the recovery has chosen it.
        let role = |shard| map.replica_on(map.shard(shard)?, store).map(|replica| replica.role);
        for stopped in [&mut self.diverged, &mut self.outdated] {
            stopped.retain(|&(shard, _)| role(shard) != Some(ReplicaRole::Survivor));
        }
    }

    /// Returns the first position of the current boot.
    pub(super) fn boot_start(&self) -> u64 {
        self.history.boots.last().map_or(0, |boot| boot.start)
    }

    /// Returns the replicas that may have accepted a write at `position` or later.
    pub(super) fn served_since(&self, position: u64) -> Vec<ReplicaName> {
        self.served.iter().filter(|(_, last)| **last >= position).map(|(&name, _)| name).collect()
    }

    /// Returns the replicas that must not run, and that the cluster should replace.
    pub fn stopped(&self) -> impl Iterator<Item = ReplicaName> {
        self.diverged.union(&self.outdated).copied()
    }
}

/// Serializes a map as a list of pairs, because the keys of a JSON object must be strings.
mod pairs {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::collections::BTreeMap;

    pub fn serialize<S: Serializer>(map: &BTreeMap<impl Serialize, impl Serialize>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(map)
    }

    pub fn deserialize<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<BTreeMap<K, V>, D::Error> {
        Vec::<(K, V)>::deserialize(from).map(BTreeMap::from_iter)
    }
}
