//! The state of one shard on this store, and the table of all its shards.
//!
//! A [`ShardState`] separates three concerns: the data (`tree`), its flushes and compactions (`maintenance`), and its
//! replication (`replica`). [`Shards`] indexes the Raft shards by [`Slot`] and by id. It also keeps the dirty list and
//! the tick timers, so that an iteration steps only the shards that have work. Background jobs serve Raft and eventual
//! shards alike, and see each as a [`TreeState`].

mod maintenance;
pub(super) mod pins;
mod slot;
mod timers;

pub(super) use self::maintenance::{Maintenance, ManualStep, Recheck};
pub(super) use self::slot::{ReplicaKey, Slot};

use self::timers::TickTimers;
use crate::host::StoreDisk;
use crate::store::consensus::replica::RaftReplica;
use crate::store::eventual::Leaderless;
use crate::store::meter::ReplicaMeter;
use bytes::Bytes;
use ringkv_storage::tree::{FlushPoint, LookupKey, Tree};
use ringkv_wire::ids::{Generation, KeyspaceId, Position, ReplicaId, ShardId};
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::ring::hash::{key_hash, position};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo};
use ringkv_wire::status::Status;
use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

pub(super) use crate::data_dir::INTERNAL_KEYSPACE;

/// What background jobs need from the replica that writes a tree.
pub(super) trait TreeWriter {
    fn id(&self) -> ReplicaId;
    /// Returns the index of the last entry applied to the tree.
    fn applied(&self) -> u64;
    fn allows_flush(&self) -> bool;
    fn allows_compaction(&self) -> bool;
    /// Returns the flush point for a flush that starts now.
    fn flush_point(&self) -> FlushPoint;
    /// Returns the replica's own records, which the same flush must write.
    fn flush_records(&self) -> Vec<(KeyspaceId, Bytes, Bytes)>;

    /// Returns the log time at the applied index, ms. A tree without TTLs never waits for that time.
    fn applied_log_time_ms(&self) -> u64 {
        u64::MAX
    }

    /// Returns whether the replica waits for a repair. Its tables may be readable even so.
    fn is_corrupt(&self) -> bool {
        false
    }

    /// Returns the number of log entries after the applied index.
    fn unapplied_entries(&self) -> u64 {
        0
    }
}

/// A shard of either kind.
pub(super) type TreeState = ShardState<dyn TreeWriter>;

/// One shard on this store.
pub(super) struct ShardState<R: ?Sized = RaftReplica> {
    pub(super) shard: ShardId,
    pub(super) generation: Generation,
    /// First and last position of the shard on the hash ring, both inclusive.
    hash_range: (Position, Position),
    pub(super) tree: Tree<StoreDisk>,
    /// Whether the shard is in the dirty list of [`Shards`].
    dirty: bool,
    pub(super) maintenance: Maintenance,
    pub(super) meter: ReplicaMeter,
    pub(super) replica: R,
}

impl<R> ShardState<R> {
    pub(super) fn new(
        (shard, generation): (ShardId, Generation),
        hash_range: (Position, Position),
        tree: Tree<StoreDisk>,
        replica: R,
    ) -> Self {
        let (maintenance, meter) = Default::default();
        ShardState { shard, generation, hash_range, tree, dirty: false, maintenance, meter, replica }
    }
}

impl<R: TreeWriter + ?Sized> ShardState<R> {
    pub(super) fn key(&self) -> ReplicaKey {
        ReplicaKey { shard: self.shard, id: self.replica.id() }
    }
}

impl ShardState {
    /// Returns `None` if `key` belongs to this shard, otherwise the status for rejecting it. `epoch` is that of the
    /// client's map.
    pub(super) fn check_ownership(&self, map: &ClusterMap, epoch: u64, key: LookupKey<'_>) -> Option<Status> {
        let info = match self.check_keyspace(map, epoch, key.keyspace) {
            Ok(info) => info,
            Err(status) => return Some(status),
        };
        let part = info.routing.routing_key(key.key);
        // The routing key is usually the whole key, whose hash is already computed.
        let hash = if part.len() == key.key.len() { key.hash } else { key_hash(key.keyspace, part) };
        (!(self.hash_range.0..=self.hash_range.1).contains(&position(hash))).then_some(Status::Moved)
    }

    /// Returns a keyspace of this shard's pool, or the status for rejecting it. `epoch` is that of the client's map.
    #[inline]
    pub(super) fn check_keyspace<'m>(
        &self,
        map: &'m ClusterMap,
        epoch: u64,
        keyspace: KeyspaceId,
    ) -> Result<&'m KeyspaceInfo, Status> {
        check_keyspace(self.shard, map, epoch, keyspace)
    }
}

/// Like [`ShardState::check_keyspace`], for a shard of which the store need not have a replica.
#[inline]
pub(super) fn check_keyspace(
    shard: ShardId,
    map: &ClusterMap,
    epoch: u64,
    keyspace: KeyspaceId,
) -> Result<&KeyspaceInfo, Status> {
    let Some(info) = map.keyspaces.iter().find(|info| info.id == keyspace && keyspace.0 != 0) else {
        // `UnknownKeyspace` is final, so a store that has not heard of a new keyspace yet asks for a retry.
        let is_behind = epoch > map.epoch && keyspace >= map.next_keyspace;
        return Err(if is_behind { Status::Busy } else { Status::UnknownKeyspace });
    };
    match info.eventual {
        _ if info.pool == shard.pool() => Ok(info),
        Some(_) => Err(Status::WrongMode),
        None => Err(Status::Moved),
    }
}

/// All shards of a store. Only the methods that return a [`TreeState`] cover the eventual shards too.
pub(super) struct Shards {
    /// The Raft shards, in the order of their IDs.
    states: Vec<ShardState>,
    /// The eventual replicas and the hints.
    pub(super) eventual: BTreeMap<ShardId, ShardState<Leaderless>>,
    by_shard: crate::host::IdMap<ShardId, Slot>,
    timers: TickTimers,
    /// Shards with effects or new reads to process in this iteration, each listed once.
    dirty: Vec<Slot>,
}

impl Shards {
    pub(super) fn new(mut states: Vec<ShardState>, eventual: BTreeMap<ShardId, ShardState<Leaderless>>) -> Shards {
        states.sort_by_key(|state| state.shard);
        let slots = || (0..).map(Slot::new).zip(&states);
        Shards {
            by_shard: slots().map(|(slot, state)| (state.shard, slot)).collect(),
            timers: TickTimers::new(states.iter().map(|state| state.replica.next_deadline_ns())),
            dirty: slots().filter(|(_, state)| state.dirty).map(|(slot, _)| slot).collect(),
            states,
            eventual,
        }
    }

    /// Adds a replica. This invalidates all slots.
    pub(super) fn insert(&mut self, state: ShardState) {
        assert!(self.slot(state.shard).is_none(), "a store hosts at most one replica of a shard");
        self.states.push(state);
        self.reindex();
    }

    /// Removes a replica. This invalidates all slots.
    pub(super) fn remove(&mut self, slot: Slot) {
        self.states.remove(slot.index());
        self.reindex();
    }

    fn reindex(&mut self) {
        *self = Shards::new(std::mem::take(&mut self.states), std::mem::take(&mut self.eventual));
    }

    pub(super) fn len(&self) -> usize {
        self.states.len()
    }

    /// Returns the slot of `shard`, or `None` if this store has no replica of it.
    pub(super) fn slot(&self, shard: ShardId) -> Option<Slot> {
        self.by_shard.get(&shard).copied()
    }

    /// Returns the slot of the replica `key`, or `None` if this store has no replica of the shard or a different one.
    pub(super) fn slot_of(&self, key: ReplicaKey) -> Option<Slot> {
        self.slot(key.shard).filter(|&slot| self[slot].replica.id() == key.id)
    }

    pub(super) fn get(&self, slot: Slot) -> Option<&ShardState> {
        self.states.get(slot.index())
    }

    /// Iterates over all slots in order, without borrowing `self`.
    pub(super) fn slots(&self) -> impl Iterator<Item = Slot> + use<> {
        (0..self.states.len()).map(Slot::new)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ShardState> {
        self.states.iter()
    }

    /// Passes the loop lag to every replica.
    pub(super) fn set_loop_lag(&mut self, lag_ns: u64) {
        self.states.iter_mut().for_each(|state| state.replica.set_loop_lag(lag_ns));
    }

    /// Adds the shard to the dirty list, unless it is already listed.
    pub(super) fn mark_dirty(&mut self, slot: Slot) {
        if !self[slot].dirty {
            self[slot].dirty = true;
            self.dirty.push(slot);
        }
    }

    pub(super) fn is_dirty(&self, slot: Slot) -> bool {
        self[slot].dirty
    }

    pub(super) fn dirty_slots(&self) -> &[Slot] {
        &self.dirty
    }

    /// Takes the dirty list. The caller must call [`Shards::mark_clean`] on each slot before processing it.
    pub(super) fn take_dirty(&mut self) -> Vec<Slot> {
        std::mem::take(&mut self.dirty)
    }

    pub(super) fn mark_clean(&mut self, slot: Slot) {
        debug_assert!(self[slot].dirty, "a shard in the dirty list is not marked dirty");
        self[slot].dirty = false;
    }

    /// Reuses the allocation of a list from [`Shards::take_dirty`], unless a new list was started in the meantime.
    pub(super) fn recycle_dirty(&mut self, mut list: Vec<Slot>) {
        if self.dirty.is_empty() {
            list.clear();
            self.dirty = list;
        }
    }

    /// Arms the shard's timer for its replica's current deadline.
    pub(super) fn arm_timer(&mut self, slot: Slot) {
        self.timers.set(slot, self[slot].replica.next_deadline_ns());
    }

    /// Returns the time of the earliest tick of any replica, boot ns.
    pub(super) fn next_tick_ns(&mut self, now_ns: u64) -> Option<u64> {
        let due_ns = |slot: Slot| self.states[slot.index()].replica.tick_deadline_ns(now_ns);
        self.timers.earliest(due_ns).map(|(due_ns, _)| due_ns)
    }

    /// Returns a shard whose tick is due, and disarms its timer.
    pub(super) fn pop_due_tick(&mut self, now_ns: u64) -> Option<Slot> {
        self.timers.pop_due(now_ns, |slot| self.states[slot.index()].replica.tick_deadline_ns(now_ns))
    }

    /// Iterates over the Raft shards, and then over the eventual shards and the hints.
    pub(super) fn trees(&self) -> impl Iterator<Item = &TreeState> {
        let eventual = self.eventual.values().map(|state| state as &TreeState);
        self.states.iter().map(|state| state as &TreeState).chain(eventual)
    }

    pub(super) fn trees_mut(&mut self) -> impl Iterator<Item = &mut TreeState> {
        let eventual = self.eventual.values_mut().map(|state| state as &mut TreeState);
        self.states.iter_mut().map(|state| state as &mut TreeState).chain(eventual)
    }

    pub(super) fn tree(&self, shard: ShardId) -> Option<&TreeState> {
        match self.slot(shard) {
            Some(slot) => Some(&self[slot]),
            None => self.eventual.get(&shard).map(|state| state as &TreeState),
        }
    }

    /// Returns the shard of the replica `key`, or `None` if the store has no replica of the shard or a different one.
    pub(super) fn tree_mut(&mut self, key: ReplicaKey) -> Option<&mut TreeState> {
        let state: &mut TreeState = match self.slot(key.shard) {
            Some(slot) => &mut self[slot],
            None => self.eventual.get_mut(&key.shard)?,
        };
        (state.key() == key).then_some(state)
    }

    /// Returns the log time by which a reply with this `header` judges TTLs, ms.
    pub(super) fn read_time_ms(&self, slot: Slot, header: &StatusHeader) -> u64 {
        header.log_time_ms.max(self[slot].replica.applied_log_time_ms())
    }

    /// Returns whether the store has the replica `key`, of either kind.
    pub(super) fn contains(&self, key: ReplicaKey) -> bool {
        self.tree(key.shard).is_some_and(|state| state.key() == key)
    }
}

impl Index<Slot> for Shards {
    type Output = ShardState;

    fn index(&self, slot: Slot) -> &ShardState {
        &self.states[slot.index()]
    }
}

impl IndexMut<Slot> for Shards {
    fn index_mut(&mut self, slot: Slot) -> &mut ShardState {
        &mut self.states[slot.index()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{StoreConfig, StoreLimits};
    use crate::store::consensus::recover::ReplicaBuilder;
    use ringkv_storage::disk::Disk;
    use ringkv_storage::disk::fault::{FaultDisk, block_on};
    use ringkv_storage::engine::{Engine, EngineOptions};
    use ringkv_wire::address::Address;
    use ringkv_wire::ids::{ClusterId, Now, StoreId};
    use ringkv_wire::ring::topology::{NodeInfo, PoolInfo, ShardInfo};

    fn first_replica(shard: ShardId) -> ShardState {
        let id = StoreId::new(1, 0);
        let address: Address = "127.0.0.1:7400".parse().unwrap();
        let nodes = [NodeInfo::new(id.node, address, 1)];
        let pool = PoolInfo { id: 1, replicas: 1, shard_bits: 0, eventual: None };
        let shards = vec![ShardInfo::new(shard, Position(0), 1, [id])].into();
        let config = StoreConfig {
            id,
            profile: nodes[0].profile(),
            local_address: nodes[0].address.clone(),
            map: ClusterMap { shards, ..ClusterMap::from_members(ClusterId([7; 16]), &nodes, &[], &[pool]) }.into(),
            dir: "store".into(),
            initialized: false,
            limits: StoreLimits::default(),
        };
        let disk = StoreDisk::boxed(FaultDisk::new(1));
        block_on(disk.create_dir(&config.dir)).unwrap();
        let engine = block_on(Engine::open(disk, &config.dir, EngineOptions::default())).unwrap();
        let builder = ReplicaBuilder::new(&config, &config.map, shard).unwrap();
        let record = builder.first_record();
        builder.create(record, engine.tree(shard), (Now { boot_ns: 1, wall_ms: 0 }, 0)).unwrap()
    }

    /// A completion names its replica by a key, and its handler returns if one of these lookups finds nothing.
    #[test]
    fn io_completions_of_another_replica_are_ignored() {
        let shard = ShardId::new(1, 0);
        let mut shards = Shards::new(vec![first_replica(shard)], BTreeMap::new());
        for (id, is_hosted) in [(ReplicaId::INITIAL, true), (ReplicaId(0), false), (ReplicaId(7), false)] {
            let key = ReplicaKey { shard, id };
            assert_eq!(shards.slot_of(key).is_some(), is_hosted, "WAL writes and reads of {key:?}");
            assert_eq!(shards.contains(key), is_hosted, "flushes and compactions of {key:?}");
            assert_eq!(shards.tree_mut(key).is_some(), is_hosted, "the tree of {key:?}");
        }
    }
}
