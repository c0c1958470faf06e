//! Connects the checker of eventual keyspaces to the stores, the disks, the clients and the faults.

use super::calls::PendingEventual;
use super::replica::LATEST;
use super::{Dir, Eventual};
use crate::checker::Checker;
use crate::checker::excuses::Excuse;
use bytes::Bytes;
use ringkv_core::eventual::Coordinated;
use ringkv_session::{Call, Command, Completion};
use ringkv_storage::wal::HardState;
use ringkv_storage::wal::durable_model::DurableLog;
use ringkv_wire::entry::Entry;
use ringkv_wire::eventual::clock::VersionVector;
use ringkv_wire::eventual::log::{Changes, ReplicaState, TERM};
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::ids::{KeyspaceId, MemberId, NodeId, ShardId, StoreId};
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::Arc;

impl Checker {
    /// Runs `action` as one event, and then collects its violations and counts.
    pub(super) fn with_eventual<T>(&self, action: impl FnOnce(&mut Eventual) -> T) -> T {
        let mut eventual = self.eventual.borrow_mut();
        eventual.now += 1;
        eventual.now_ns = self.exec.now_ns();
        eventual.wall_ms = self.steady_times_ms().map(|times| times.into_inner());
        let result = action(&mut eventual);
        eventual.counted.drain(..).for_each(|name| self.count(name));
        self.report_violations(std::mem::take(&mut eventual.violations));
        result
    }

    /// Returns the object that the newest replica of the key's shard on `store` has logged for `key`.
    pub fn stored_object(&self, store: StoreId, keyspace: KeyspaceId, key: &[u8]) -> Option<Object> {
        let eventual = self.eventual.borrow();
        let key = ObjectKey::new(keyspace, key);
        let replicas = eventual.replicas_of(eventual.keys.get(&key)?.shard);
        let (_, log) = replicas.filter(|(member, _)| member.store == store).last()?;
        log.object(&key).filter(|_| log.fate.ended_at.is_none()).cloned()
    }

    /// Returns whether the newest replica of the key's shard on `store` reflects all `writes` of `key`.
    pub fn has_writes(&self, store: StoreId, keyspace: KeyspaceId, key: &[u8], writes: &VersionVector) -> bool {
        let mut known = self.stored_object(store, keyspace, key).map(|object| object.clock).unwrap_or_default();
        let eventual = self.eventual.borrow();
        let replicas = eventual.map.shard_of(keyspace, key).into_iter().flat_map(|it| eventual.replicas_of(it.id));
        if let Some((_, log)) = replicas.filter(|(member, _)| member.store == store).last() {
            known.merge(&log.state(LATEST).seen);
        }
        known.covers_all(writes)
    }

    /// Accepts the loss of the eventual writes that only `node` holds, after a wipe or before a forced removal.
    pub fn mark_node_lost(&self, node: NodeId) {
        self.excuse(Excuse::LostNode);
        self.with_eventual(|eventual| eventual.mark_destroyed(|(store, _)| store.node == node));
    }

    /// Accepts the loss of the eventual writes that only the present replicas and hints of `store` hold, because a
    /// table was corrupted. With `is_lasting`, this also holds for its future ones.
    pub fn mark_tables_corrupt(&self, store: StoreId, is_lasting: bool) {
        self.excuse(Excuse::CorruptTables);
        self.with_eventual(|eventual| {
            eventual.mark_damaged(|dir| dir.0 == store);
            eventual.unreliable.extend(is_lasting.then_some(store));
        });
    }

    /// Checks the messages of eventual keyspaces in `frames`, which `store` sends to a peer or a client.
    pub(in crate::checker) fn on_eventual_send(&self, store: StoreId, frames: &Bytes) {
        self.with_eventual(|eventual| eventual.on_send(store, frames));
    }

    /// Takes over the newest committed map, and records the map that a store is about to use.
    pub(in crate::checker) fn follow_maps(&self, used: Option<(StoreId, &ClusterMap)>) {
        let newest = self.newest_map();
        self.with_eventual(|eventual| {
            if let Some((store, map)) = used {
                let map = if map.epoch == newest.epoch { newest.clone() } else { Arc::new(map.clone()) };
                let replaced = eventual.store_maps.insert(store, map);
                eventual.replaced_maps.extend(replaced.map(|map| (store, (eventual.now_ns, map))));
            }
            if newest.epoch > eventual.map.epoch {
                eventual.on_newest_map(newest);
            }
        });
    }

    /// Advances the durable index of the replicas and the hints in `dir` to what its disk has synced.
    pub(in crate::checker) fn follow_disk(&self, dir: Dir) {
        let mut state = self.state.borrow_mut();
        let eventual = &mut *self.eventual.borrow_mut();
        let disk = state.disk_states.dir(dir.0, dir.1);
        for ((shard, member), log) in eventual.replicas.iter_mut().filter(|(_, log)| log.dir == dir) {
            let synced = disk.durable_state(*shard, member.replica).map_or(0, DurableLog::last_index);
            log.durable = log.durable.max(synced);
        }
        if let Some(log) = eventual.hints.get_mut(&dir) {
            let synced = log.id.and_then(|id| disk.durable_state(ShardId::HINTS, id));
            log.durable = log.durable.max(synced.map_or(0, DurableLog::last_index));
        }
    }

    pub(in crate::checker) fn on_eventual_open(
        &self,
        shard: ShardId,
        member: MemberId,
        index: u64,
        state: &ReplicaState,
    ) {
        let (store, reset_epoch) = self.eventual.borrow().dir_of(member.store);
        let is_corrupt = {
            let mut state = self.state.borrow_mut();
            let disk = state.disk_states.dir(store, reset_epoch);
            let mut recovered = DurableLog::new(HardState::default(), (index, TERM), []);
            recovered.replica = member.replica;
            // A new replica enters the model with its first sync.
            if index > 0 {
                disk.set_recovered(shard, recovered);
            }
            disk.corrupt
        };
        self.with_eventual(|eventual| match shard {
            ShardId::HINTS => eventual.on_hints_open(member, index, is_corrupt),
            _ => eventual.on_open((shard, member), index, state, is_corrupt),
        });
    }

    pub(in crate::checker) fn on_eventual_write(&self, replica: (ShardId, MemberId), write: &Coordinated) {
        self.with_eventual(|eventual| eventual.on_write(replica, write));
    }

    pub(in crate::checker) fn on_eventual_entry(&self, member: MemberId, entry: &Entry) {
        let shard = entry.shard;
        let index = entry.index;
        self.exec.add_to_trace(index << 32 | u64::from(entry.body_crc));
        let changes = Changes::decode(entry.body.clone()).expect("a store must log valid entries");
        tracing::debug!(target: "kvsim", "{member} {shard} logs {index}: {}", super::entries::describe(shard, &changes));
        self.with_eventual(|eventual| match shard {
            ShardId::HINTS => eventual.on_hints_entry(member.store, index, changes),
            _ => eventual.on_entry((shard, member), index, changes),
        });
    }

    /// Takes the store's word for a durable index, but only if the model of its WAL is unreliable.
    pub(in crate::checker) fn on_eventual_durable(&self, shard: ShardId, member: MemberId, index: u64) {
        let eventual = &mut *self.eventual.borrow_mut();
        let dir = eventual.dir_of(member.store);
        if self.state.borrow_mut().disk_states.dir(dir.0, dir.1).corrupt {
            let hints = eventual.hints.get_mut(&dir).filter(|_| shard == ShardId::HINTS).map(|log| &mut log.durable);
            let replica = eventual.replicas.get_mut(&(shard, member)).map(|log| &mut log.durable);
            hints.or(replica).into_iter().for_each(|durable| *durable = index.max(*durable));
        }
    }

    pub(in crate::checker) fn on_eventual_delete(&self, shard: ShardId, member: MemberId) {
        self.with_eventual(|eventual| match shard {
            ShardId::HINTS => eventual.on_hints_deleted(member.store),
            _ => eventual.on_delete((shard, member)),
        });
    }

    pub(crate) fn begin_eventual_call(&self, call: &Call) -> Option<PendingEventual> {
        let Command::Eventual(call) = &call.command else { return None };
        self.with_eventual(|eventual| eventual.begin_call(call))
    }

    pub(crate) fn end_eventual_call(&self, call: &PendingEventual, completion: &Completion) {
        if let Completion::Eventual(result) = completion {
            self.with_eventual(|eventual| eventual.end_call(call, result.as_deref()));
        }
    }
}
