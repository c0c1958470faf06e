//! Checks shard splits, and continues the history of a parent in its children.
//!
//! At most one shard accepts writes for a position: a parent until its `Split` entry, and one child after it. A store
//! may delete a parent only after both children have committed an entry of their own, because only then does a majority
//! of each child hold the parent's data.

use super::applied::executed_operations;
use crate::checker::{Checker, State};
use crate::model::HashRange;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::ring::topology::{ClusterMap, ShardState};

/// A step that each store of a splitting shard takes, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitStage {
    /// The store has a map that lists the children.
    Listed,
    /// The store has applied the parent's `Split` entry.
    Sealed,
    /// The parent's tables hold all entries up to the `Split` entry.
    Flushed,
    /// A child has the parent's tables, and starts to rewrite them.
    Linked,
    /// The store is about to delete the parent.
    Unlisted,
}

impl SplitStage {
    /// All stages, in order.
    pub const ALL: [SplitStage; 5] =
        [SplitStage::Listed, SplitStage::Sealed, SplitStage::Flushed, SplitStage::Linked, SplitStage::Unlisted];
}

/// Callback that receives a parent, a store and each stage that the store reaches, until the callback returns true. It
/// runs inside the store's event loop, and may receive a stage more than once.
pub type SplitWatcher = Box<dyn Fn(ShardId, StoreId, SplitStage) -> bool>;

impl State {
    /// Checks that the shard of `entry` owns the keys that the entry has written.
    pub(in crate::checker) fn check_owner(&self, entry: &Entry, results: &[WriteResult]) -> Option<String> {
        let shard = entry.shard;
        let index = entry.index;
        let range = self.maps.range_of(entry.shard)?;
        if let Some(sealed) = self.seals.get(&shard).filter(|&&sealed| sealed < index && !results.is_empty()) {
            return Some(format!("Single owner: {shard} accepted writes at index {index}, after its seal at {sealed}"));
        }
        // The results of all replicas are compared, so the first one to apply the entry suffices.
        if self.applied.get(&shard).is_some_and(|applied| index <= applied.last_index()) {
            return None;
        }
        if let Some(parent) = range.parent().map(HashRange::shard).filter(|parent| !self.seals.contains_key(parent)) {
            return Some(format!("Single owner: {shard} applied index {index} before its parent {parent} was sealed"));
        }
        let mut operations = executed_operations(entry, results).into_iter().map(|(_, op, _)| op);
        let foreign =
            operations.find(|op| self.maps.locate(op.keyspace, &op.key).is_some_and(|at| !range.contains(at)));
        foreign.map(|op| format!("Single owner: {shard} wrote {:?} at index {index}, outside its range", op.key))
    }

    /// Starts the histories of both children, if `entry` is the first `Split` entry that its shard applies.
    pub(in crate::checker) fn follow_split(&mut self, entry: &Entry) -> Option<String> {
        let shard = entry.shard;
        let index = entry.index;
        if entry.kind != EntryKind::Split || self.seals.contains_key(&shard) {
            return None;
        }
        self.seals.insert(shard, index);
        self.count("splits_sealed");
        let children = self.maps.range_of(shard)?.children().map(HashRange::shard);
        let applied = self.applied.get(&shard).cloned().unwrap_or_default();
        let parent = self.group(shard).0;
        // Every leader of a child must have these entries, whatever its term.
        let committed: Vec<_> = parent.committed.iter().take(index as usize).map(|&(term, _)| (term, 0)).collect();
        let configs = parent.inherited_configs(index);
        for child in children {
            self.applied.insert(child, applied.clone());
            let group = self.group(child).0;
            group.committed = committed.clone();
            group.configs = configs.clone();
        }
        let is_listed = self.maps.all().any(|map| children.iter().all(|child| map.shard(*child).is_some()));
        (!is_listed)
            .then(|| format!("Single owner: {shard} was sealed at index {index}, but no map lists its children"))
    }

    /// Checks that both children of `parent` have settled, so that its replicas may be deleted.
    pub(super) fn check_children_settled(&self, parent: ShardId) -> Result<(), String> {
        let sealed = *self.seals.get(&parent).ok_or("is unlisted, but was never sealed")?;
        let mut children = self.maps.range_of(parent).into_iter().flat_map(HashRange::children).map(HashRange::shard);
        let is_forming = |child: &ShardId| self.groups.get(child).is_none_or(|it| it.committed.len() as u64 <= sealed);
        children
            .find(is_forming)
            .map_or(Ok(()), |child| Err(format!("is a parent whose child {child} has not settled")))
    }
}

impl Checker {
    /// Adds a watcher of the stages of all splits.
    pub fn watch_splits(&self, watcher: SplitWatcher) {
        self.split_watchers.borrow_mut().push(watcher);
    }

    fn announce(&self, parent: ShardId, store: StoreId, stage: SplitStage) {
        tracing::info!(target: "kvsim", "{store} {parent}: split stage {stage:?}");
        self.split_watchers.borrow_mut().retain(|watcher| !watcher(parent, store, stage));
    }

    pub(in crate::checker) fn announce_listed(&self, store: StoreId, map: &ClusterMap) {
        for parent in map.shards_on(store).filter(|shard| shard.state == ShardState::Splitting) {
            self.announce(parent.id, store, SplitStage::Listed);
        }
    }

    /// Announces `stage` if `shard` is sealed.
    pub(in crate::checker) fn announce_if_sealed(&self, store: StoreId, shard: ShardId, stage: SplitStage) {
        if self.state.borrow().seals.contains_key(&shard) {
            self.announce(shard, store, stage);
        }
    }

    pub(in crate::checker) fn announce_flush(&self, store: StoreId, shard: ShardId, index: u64) {
        let state = self.state.borrow();
        let parent = state.maps.range_of(shard).and_then(HashRange::parent).map(HashRange::shard);
        let stages =
            parent.map(|parent| (parent, SplitStage::Linked)).into_iter().chain([(shard, SplitStage::Flushed)]);
        let reached: Vec<_> = stages.filter(|(parent, _)| state.seals.get(parent) == Some(&index)).collect();
        drop(state);
        reached.into_iter().for_each(|(parent, stage)| self.announce(parent, store, stage));
    }
}
