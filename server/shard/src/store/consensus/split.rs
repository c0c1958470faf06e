//! A store's part in a shard split: seals the parent, and starts the children from it. See `docs/design/cluster.md`.
//!
//! The `Split` entry at index S *seals* a replica: its state stays that of S, and it refuses all requests. Each child
//! is created as an ordinary empty replica. It then installs the parent's tables at S as a Raft snapshot.

use crate::host::StoreDisk;
use crate::store::consensus::replica::RaftReplica;
use crate::store::env::Env;
use crate::store::handlers::{MembershipHandler, SnapshotHandler};
use crate::store::shard_state::{ShardState as State, Shards, Slot};
use bytes::Bytes;
use ringkv_core::sessions::{Seal, StoredState};
use ringkv_storage::tree::Tree;
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::{KeyspaceId, Now, ShardId};
use ringkv_wire::ring::topology::{ClusterMap, ShardState};
use std::collections::BTreeMap;

/// Time for which a child waits for the parent on its store before it accepts a peer's snapshot, ns.
const PARENT_WAIT_NS: u64 = 10_000_000_000;
/// Delay before a child tries again to link the parent's tables, ns.
const INHERIT_RETRY_NS: u64 = 1_000_000_000;

/// One replica's progress in a split. Times are in boot ns.
#[derive(Default)]
pub(super) struct SplitState {
    /// The term in which this replica has proposed the seal.
    proposed_term: Option<u64>,
    /// The time at which this empty child first saw a peer's offer.
    offered_ns: Option<u64>,
    /// Earliest time of the next attempt to link the parent's tables, or to install a first snapshot.
    pub(super) inherit_from_ns: u64,
    /// This sealed parent has an empty child on a full disk. Only its own dead data may be left to free.
    pub(super) awaits_space: bool,
}

impl RaftReplica {
    /// Returns the entry that has sealed this replica, if it is applied.
    #[inline]
    pub(crate) fn seal(&self) -> Option<Seal> {
        self.sessions.seal.filter(|seal| seal.shard == self.raft.shard())
    }

    /// Returns whether the children may be serving. A leader cannot wait until it has applied the seal: its followers
    /// may apply the seal first, while its lease is still valid.
    #[inline]
    pub(super) fn has_handed_over(&self) -> bool {
        self.seal().is_some() || self.split.proposed_term.is_some_and(|term| term == self.raft.term())
    }
}

/// Hides the sibling's keys in the inherited tables of `tree`, if it belongs to a child.
///
/// A client that knows a keyspace which is newer than the split also knows the children. Inherited tables therefore
/// hold only keyspaces that `map` lists or has dropped, besides the internal one and the change logs, which stay whole.
pub(super) fn restrict_to_range(tree: &Tree<StoreDisk>, map: &ClusterMap) {
    if map.parent_of(tree.levels().shard()).is_some() {
        let range = map.hash_range(tree.levels().shard());
        let routings: BTreeMap<KeyspaceId, _> = map.keyspaces.iter().map(|info| (info.id, info.routing)).collect();
        tree.visibility().restrict_inherited(move |keyspace, key| {
            let routing = routings.get(&keyspace);
            routing.is_none_or(|routing| range.contains(&routing.position(keyspace, key)))
        });
    }
}

impl MembershipHandler<'_> {
    /// Proposes the seal, once per term. The replica must lead a group that has settled.
    pub(super) fn propose_seal(&mut self, now: Now, slot: Slot) {
        // Waiting for disk space would not help, because clients already route to the children.
        if self.raft().propose_internal(now, slot, EntryKind::Split, Bytes::new()) {
            let replica = &mut self.shards[slot].replica;
            replica.split.proposed_term = Some(replica.raft.term());
        }
    }

    /// Takes the next step of a split for the replica in `slot`: a sealed parent flushes, and an empty child inherits.
    pub(super) fn advance_split(&mut self, now: Now, slot: Slot) {
        if self.shards[slot].replica.seal().is_some() {
            let is_empty_child = |child| self.shards.local_parent(&self.env.map, child) == Some(slot);
            let awaits_space = self.wal.lacks_space(self.env) && self.shards.slots().any(is_empty_child);
            self.shards[slot].replica.split.awaits_space = awaits_space;
        }
        let State { tree, replica, .. } = &self.shards[slot];
        if replica.seal().is_some_and(|seal| tree.levels().flushed_index() < seal.index) {
            return self.flushes().flush_sealed(now, slot);
        }
        let Some(parent) = self.shards.local_parent(&self.env.map, slot).map(|parent| &self.shards[parent]) else {
            return;
        };
        let tables = parent.tree.levels().tables();
        let seal = parent.replica.seal();
        let at = tables.flush_point();
        let is_ready = seal.is_some_and(|seal| seal.index == at.index) && !parent.replica.is_busy();
        let is_free = !replica.is_busy() && !replica.is_stopped() && !self.shards[slot].maintenance.is_busy();
        let is_due = now.boot_ns >= replica.split.inherit_from_ns && replica.raft.needs_snapshot(at.index, at.term);
        if !is_ready || !is_free || !is_due {
            return;
        }
        // The copy in memory is intact even if a table is corrupt, and needs no disk read.
        let budget = self.env.config.limits.session_bytes;
        let Ok(stored) = StoredState::decode(&parent.replica.encode_stored_state(), budget) else { return };
        let tree = tree.clone();
        let key = self.shards[slot].key();
        self.snapshots().abort_snapshot(now, key);
        self.shards[slot].replica.split.inherit_from_ns = now.boot_ns + INHERIT_RETRY_NS;
        let install = async move { tree.installer().inherit(tables).await.map(|()| stored) };
        self.snapshots().start_installation(slot, at, None, install);
    }

    /// Returns whether the leader of a child should put off its report that the child has settled. The report ends the
    /// parent, which a slower follower still needs.
    pub(super) fn awaits_followers(&self, now: Now, slot: Slot) -> bool {
        let replica = &self.shards[slot].replica;
        replica.raft.leader_since_ns().is_some_and(|since_ns| now.boot_ns < since_ns + PARENT_WAIT_NS)
            && replica.followers().iter().any(|peer| peer.matched == 0 && self.net.links.is_up(peer.member.store))
    }
}

impl Shards {
    /// Returns the parent of the replica in `slot`, if that replica is empty and the same split has listed both.
    pub(super) fn local_parent(&self, map: &ClusterMap, slot: Slot) -> Option<Slot> {
        let child = Some(&self[slot]).filter(|child| child.replica.applied == 0)?;
        let parent = self.slot(map.parent_of(child.shard)?)?;
        (self[parent].replica.id() == child.replica.id()).then_some(parent)
    }

    /// Counts the seals, flushes and links for which the empty children on this store wait.
    pub(super) fn split_steps_left(&self, map: &ClusterMap) -> usize {
        let steps_left = |parent: Slot| match self[parent].replica.seal() {
            None => 3,
            Some(seal) if self[parent].tree.levels().flushed_index() < seal.index => 2,
            Some(_) => 1,
        };
        self.slots().filter_map(|slot| self.local_parent(map, slot)).map(steps_left).sum()
    }

    /// Returns the shards whose replicas wait for their parent's tables, or have not rewritten them yet. Balancing
    /// waits for those shards, so a store that `lacks_space` leaves out the rewrites, which may never fit.
    pub(crate) fn rewriting_shards(&self, env: &Env, lacks_space: bool) -> Vec<ShardId> {
        let forming = env.map.shards_on(env.config.id).filter(|info| info.state == ShardState::Forming);
        let inherited = self.iter().filter(|state| !lacks_space && state.tree.rewriter().has_inherited_tables());
        let mut shards: Vec<_> = forming.map(|info| info.id).chain(inherited.map(|state| state.shard)).collect();
        shards.sort_unstable();
        shards.dedup();
        shards
    }
}

impl SnapshotHandler<'_> {
    /// Returns whether the replica should refuse a peer's snapshot, because its parent is about to fill it for free.
    pub(super) fn awaits_parent(&mut self, now: Now, slot: Slot) -> bool {
        self.shards.local_parent(&self.env.map, slot).is_some()
            && now.boot_ns < *self.shards[slot].replica.split.offered_ns.get_or_insert(now.boot_ns) + PARENT_WAIT_NS
    }
}
