//! The durable part of a store's lineage (FORMAT.md §4.4).

use crate::clock::Jump;
use ringkv_wire::ids::{ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::greeting::{BOOTS_MAX, Boot, History, Rollback};
use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A replica of one store.
pub type ReplicaName = (ShardId, ReplicaId);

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
    pub(super) rollback: Option<Rollback>,
    /// Until the store has all replicas of the witness's map: that map's epoch, and the replicas that are judged.
    pub(super) unjudged: Option<(u64, BTreeSet<ReplicaName>)>,
    /// The jump of the system clock that the next boot should ignore too.
    pub clock_jump: Option<Jump>,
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
    /// The ID of the previous boot, if the directory holds its writes up to its shutdown.
    #[serde(skip)]
    pub(super) complete_boot: Option<u32>,
    /// Whether this boot is the first after an offline recovery, whose directories may be copies of different ages.
    #[serde(skip)]
    pub(super) follows_recovery: bool,
}

impl Record {
    /// Adds a boot of `store`, whose WAL has ended at `last_batch`. The record must be saved before any greeting.
    pub fn begin_boot(&mut self, store: StoreId, map: &ClusterMap, last_batch: u64, random: u64) {
        self.follows_recovery = ![[0; 16], map.cluster.0].contains(&self.cluster);
        self.complete_boot = self.shutdown_position.take().filter(|it| *it <= last_batch).map(|_| self.history.boot());
        // An offline recovery has chosen among the histories.
        if std::mem::replace(&mut self.cluster, map.cluster.0) != map.cluster.0 {
            (self.seen, self.served, self.rollback, self.unjudged, self.doubted_epoch) = Default::default();
            let role = |shard| map.replica_on(map.shard(shard)?, store).map(|replica| replica.role);
            for stopped in [&mut self.diverged, &mut self.outdated] {
                stopped.retain(|name| role(name.0) != Some(ReplicaRole::Survivor));
            }
        }
        // The WAL may be older than this record, if the directory was copied while it was in use.
        self.served.values_mut().for_each(|position| *position = last_batch.min(*position));
        let History { reset_epoch, boots, position } = &mut self.history;
        *reset_epoch = map.reset_epoch(store);
        *position = last_batch + 1;
        boots.retain(|boot| boot.start <= last_batch);
        boots.push(Boot { id: (random as u32).max(1), start: *position });
        boots.drain(..boots.len().saturating_sub(BOOTS_MAX));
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
