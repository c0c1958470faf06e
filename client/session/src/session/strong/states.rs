//! Creates the state of a shard at its first call, and keeps it in step with the cluster map.

use super::stale_reads::rank_replicas;
use super::{ShardState, Shards};
use crate::group::SessionGroup;
use ringkv_wire::ids::{KeyspaceId, ShardId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, NodeState, ReplicaInfo, ReplicaRole, ShardInfo};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Shards {
    /// Returns the index of the shard that owns `key`, or `None` for an unknown keyspace.
    #[inline]
    pub(super) fn owner_of(&mut self, keyspace: KeyspaceId, key: &[u8]) -> Option<usize> {
        let at = self.finder.find(keyspace, key)?;
        self.state_at(at)
    }

    /// Returns the presumed leader for a key of a strong keyspace.
    pub(in crate::session) fn store_of(&mut self, keyspace: KeyspaceId, key: &[u8]) -> Option<StoreId> {
        let s = self.owner_of(keyspace, key)?;
        (!self.states[s].is_eventual).then_some(self.states[s].target)
    }

    /// Returns the index of the shard `id`, if it serves.
    pub(in crate::session) fn serving(&mut self, id: ShardId) -> Option<usize> {
        let at = self.map.as_ref()?.shard_index(id)?;
        self.state_at(at)
    }

    #[inline]
    fn state_at(&mut self, at: usize) -> Option<usize> {
        match *self.slots.get(at)? {
            Some(s) => Some(s as usize),
            None => self.create_state(at),
        }
    }

    /// Gives a state to the shard with the index `at` in the map, if it serves.
    #[cold]
    fn create_state(&mut self, at: usize) -> Option<usize> {
        let map = self.map.clone()?;
        let info = map.shards.get(at).filter(|info| info.is_serving())?;
        let s = *self.index_of_id.entry(info.id).or_insert_with(|| {
            self.states.push(ShardState::new(info.id));
            self.states.len() - 1
        });
        self.inherit(&map, s);
        self.update_state(&map, info, s);
        self.slots[at] = Some(s as u32);
        Some(s)
    }

    /// Switches to `map`. It touches only the states whose entry or nodes have changed, and those with queued keys.
    pub(in crate::session) fn follow_map(&mut self, map: &Arc<ClusterMap>, group: &Arc<SessionGroup>) {
        self.group = group.clone();
        self.finder = map.shard_locator();
        let slots = std::mem::replace(&mut self.slots, vec![None; map.shards.len()]);
        let Some(old) = self.map.replace(map.clone()) else { return };
        let changed_nodes = old.nodes.iter().filter(|&node| map.node(node.id) != Some(node));
        let changed_nodes = BTreeSet::from_iter(changed_nodes.map(|node| node.id));
        self.unpark_all();
        let queued = BTreeSet::from_iter(self.active.iter().copied());
        for (before, s) in old.shards.iter().zip(slots).filter_map(|(info, s)| Some((info, s? as usize))) {
            let Some(at) = map.shard_index(before.id).filter(|&at| map.shards[at].is_serving()) else {
                self.states[s].removed = true;
                continue;
            };
            self.slots[at] = Some(s as u32);
            let info = &map.shards[at];
            let has_changed = info != before || info.stores().any(|store| changed_nodes.contains(&store.node));
            if has_changed || queued.contains(&s) {
                self.update_state(map, info, s);
            }
        }
    }

    /// Copies the entry `info` of a serving shard to its state `s`.
    fn update_state(&mut self, map: &ClusterMap, info: &ShardInfo, s: usize) {
        let shard = &mut self.states[s];
        let replicas = likely_leaders(map, info);
        shard.generation = info.generation;
        shard.removed = false;
        shard.seen_index = self.group.seen_index(info.id);
        shard.is_eventual = map.eventual_pool(info.id).is_some();
        if replicas != shard.replicas {
            shard.failures = 0;
            shard.redirects = 0;
        }
        if !replicas.contains(&shard.target) {
            shard.set_target(replicas.first().copied().unwrap_or_default());
        }
        let ranked = rank_replicas(map, info, &self.rack);
        if ranked != shard.ranked_replicas {
            shard.ranked_replicas = ranked;
            shard.stale.iter_mut().for_each(|reads| reads.end_slice());
        }
        // The shard may be waiting to dial a store that it no longer needs, or that has a new address.
        shard.replicas = replicas;
        shard.ready_ns = 0;
    }

    /// Lets the new shard `s` go on from the state of its ancestors.
    fn inherit(&mut self, map: &ClusterMap, s: usize) {
        let ids = self.states[s].id.ancestors(map.shard_bits(self.states[s].id));
        let ancestors: Vec<usize> = ids.filter_map(|id| self.index_of_id.get(&id).copied()).collect();
        for &at in ancestors.iter().rev() {
            let ShardState { ref sequences, clock, target, .. } = self.states[at];
            let sequences = sequences.clone();
            let shard = &mut self.states[s];
            shard.sequences.continue_after(&sequences);
            shard.clock = clock;
            shard.target = target;
        }
        self.states[s].ancestors = ancestors;
    }
}

/// Returns the stores that host a replica of `shard`, each once. Joining replicas and dead nodes rarely lead, so they
/// come last.
fn likely_leaders(map: &ClusterMap, shard: &ShardInfo) -> Vec<StoreId> {
    let mut replicas: Vec<&ReplicaInfo> = shard.replicas.iter().filter(|replica| !map.is_lost(replica)).collect();
    replicas.sort_by_key(|replica| {
        let state = map.node(replica.store.node).map(|node| node.state);
        (state.is_some_and(NodeState::is_absent), replica.role == ReplicaRole::Joining)
    });
    replicas.iter().map(|replica| replica.store).collect()
}
