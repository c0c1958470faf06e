//! What holds the space of a file system, and how an operator frees each item.

use super::text;
use crate::ids::{KeyspaceId, ShardId};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A kind of data that holds disk space. `docs/operate/operations.md` gives the bound of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DiskItem {
    /// The live keys and values in the tables.
    LiveKeys,
    /// Overwritten, deleted and expired values.
    DeadData,
    /// The data of dropped keyspaces, and of Raft replicas that have moved away.
    DroppedData,
    /// The recorded changes of watched keyspaces.
    ChangeLogs,
    /// The tombstones of eventual keyspaces.
    Tombstones,
    /// The writes that wait for an eventual replica on another node.
    Hints,
    /// The eventual replicas that have left the map, and wait until the owners have pulled from them.
    UnlistedReplicas,
    /// The parts of a split shard's tables that a child has already rewritten.
    SplitTables,
    /// The obsolete tables that read snapshots and backups still use.
    PinnedTables,
    /// The received tables of unfinished snapshot transfers.
    Transfers,
    /// The WAL segments before the current one.
    RetainedWal,
    /// The current WAL segment and the spare ones.
    PreallocatedWal,
    /// The ballast files.
    Ballast,
    /// The manifest, the session tables and the meta group.
    Metadata,
    /// The directories from before a reset.
    ResetStores,
    /// The folders `.diverged` and `lost+found`.
    KeptFiles,
    /// The rest of the used space, mainly that of other programs. An item of a later release counts here too.
    #[serde(other)]
    OtherFiles,
}

impl DiskItem {
    /// Returns the item's name for people.
    pub fn label(self) -> &'static str {
        match self {
            DiskItem::LiveKeys => "live keys",
            DiskItem::DeadData => "dead data",
            DiskItem::DroppedData => "dropped data",
            DiskItem::ChangeLogs => "change logs",
            DiskItem::Tombstones => "tombstones",
            DiskItem::Hints => "hints",
            DiskItem::UnlistedReplicas => "unlisted replicas",
            DiskItem::SplitTables => "split tables",
            DiskItem::PinnedTables => "pinned tables",
            DiskItem::Transfers => "transfers",
            DiskItem::RetainedWal => "retained WAL",
            DiskItem::PreallocatedWal => "preallocated WAL",
            DiskItem::Ballast => "ballast",
            DiskItem::Metadata => "metadata",
            DiskItem::ResetStores => "reset stores",
            DiskItem::KeptFiles => "kept files",
            DiskItem::OtherFiles => "other files",
        }
    }

    /// Returns what frees the item's space, as a clause without a full stop.
    pub fn remedy(self) -> &'static str {
        match self {
            DiskItem::LiveKeys => {
                "delete keys, drop a keyspace, enlarge the disk, or add a node unless `kvctl doctor` names a shard \
                 that outgrows the disks"
            }
            DiskItem::DeadData | DiskItem::RetainedWal => "run `kvctl compact`",
            DiskItem::DroppedData => "wait while the node deletes it, and see its log if that does not end",
            DiskItem::ChangeLogs => {
                "shorten the retention with `kvctl keyspace alter NAME --watch DURATION`, or enlarge the disk"
            }
            DiskItem::Tombstones | DiskItem::Hints | DiskItem::UnlistedReplicas => {
                "start or replace the nodes that are down, free space on other full nodes, and then run \
                 `kvctl repair` and `kvctl compact`"
            }
            DiskItem::SplitTables => "start the nodes that are down, and wait for `kvctl moves --wait`",
            DiskItem::PinnedTables => "end the running backups and read snapshots",
            DiskItem::Transfers => "run `kvctl moves resume` if moves are paused, and wait for `kvctl moves --wait`",
            DiskItem::PreallocatedWal => "enlarge the disk, or restart the node with a lower `store.segment_mib`",
            DiskItem::Ballast => "enlarge the disk, or restart the node with a lower `store.disk_reserve_mib`",
            DiskItem::Metadata => "enlarge the disk",
            DiskItem::ResetStores => "wait for `kvctl moves --wait`; if a shard is lost, run `kvctl recover online`",
            DiskItem::KeptFiles => {
                "move or delete the folders `store-*.diverged` and `store-*/lost+found` of the data directory"
            }
            DiskItem::OtherFiles => "remove the files of other programs from the file system, or enlarge it",
        }
    }

    /// Returns whether a running node always needs the item.
    fn is_fixed(self) -> bool {
        matches!(self, DiskItem::PreallocatedWal | DiskItem::Ballast | DiskItem::Metadata)
    }
}

/// A node's file system, with the items of one store or, after [`DiskUse::merge`], of several.
///
/// ```
/// use ringkv_wire::store_status::{DiskItem, DiskUse};
///
/// let mut store = DiskUse { total_bytes: 100, free_bytes: 20, ..DiskUse::default() };
/// store.add(DiskItem::LiveKeys, 30);
/// let node = store.clone().merge(store);
/// assert_eq!(node.largest_first(), [(DiskItem::LiveKeys, 60), (DiskItem::OtherFiles, 20)]);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskUse {
    /// The size of the file system.
    pub total_bytes: u64,
    /// Its free space.
    pub free_bytes: u64,
    /// The part of the free space that the node's next flushes and WAL segments will take.
    pub pending_bytes: u64,
    /// The WAL and the ballast, as far as they give way to data.
    pub reclaimable_bytes: u64,
    /// The space that writes leave free.
    pub reserve_bytes: u64,
    /// The usable space below which the node receives no replicas.
    pub low_watermark_bytes: u64,
    /// The usable space below which replicas leave the node.
    pub high_watermark_bytes: u64,
    /// The sizes that are not 0, without [`DiskItem::OtherFiles`]. The division of a table among items is an estimate.
    pub items: BTreeMap<DiskItem, u64>,
    /// The replicas of data shards.
    pub replicas: Vec<ReplicaSize>,
}

/// The space that one replica needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSize {
    /// The shard.
    #[serde(with = "text")]
    pub shard: ShardId,
    /// The size of its tables and memtables, without dead and dropped data.
    pub bytes: u64,
    /// The keyspace with the most bytes, including its change log, if that is known.
    pub largest_keyspace: Option<KeyspaceId>,
}

impl DiskUse {
    /// Adds `bytes` to the size of `item`.
    pub fn add(&mut self, item: DiskItem, bytes: u64) {
        if bytes > 0 {
            self.items.insert(item, self.bytes(item).saturating_add(bytes));
        }
    }

    /// Returns the size of one of [`DiskUse::items`].
    pub fn bytes(&self, item: DiskItem) -> u64 {
        self.items.get(&item).copied().unwrap_or(0)
    }

    /// Adds the report of another store of the same node.
    pub fn merge(mut self, other: DiskUse) -> DiskUse {
        self.pending_bytes = self.pending_bytes.max(other.pending_bytes);
        self.reclaimable_bytes = self.reclaimable_bytes.saturating_add(other.reclaimable_bytes);
        self.replicas.extend(other.replicas);
        other.items.into_iter().for_each(|(item, bytes)| self.add(item, bytes));
        self
    }

    /// Returns the space that the watermarks refer to.
    pub fn usable_bytes(&self) -> u64 {
        self.free_bytes.saturating_sub(self.pending_bytes).saturating_add(self.reclaimable_bytes)
    }

    /// Returns the items and their sizes. The used space that no store has reported is [`DiskItem::OtherFiles`].
    pub fn largest_first(&self) -> Vec<(DiskItem, u64)> {
        let mut items = Vec::from_iter(self.items.clone());
        items.retain(|&(item, _)| item != DiskItem::OtherFiles);
        let used_bytes = self.total_bytes.saturating_sub(self.free_bytes);
        let other_bytes = items.iter().fold(used_bytes, |rest, &(_, bytes)| rest.saturating_sub(bytes));
        items.extend((other_bytes > 0).then_some((DiskItem::OtherFiles, other_bytes)));
        items.sort_by_key(|&(_, bytes)| Reverse(bytes));
        items
    }

    /// Returns the largest item. If a running node cannot free it, the largest one that it can free follows.
    pub fn items_to_free(&self) -> Vec<(DiskItem, u64)> {
        let items = self.largest_first();
        let freeable = items.iter().find(|(item, _)| !item.is_fixed());
        let mut chosen = Vec::from_iter(items.first().into_iter().chain(freeable).copied());
        chosen.dedup();
        chosen
    }
}
