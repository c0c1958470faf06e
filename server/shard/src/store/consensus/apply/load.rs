//! Fetches the keys that commands read: from memory if possible, and otherwise with a task that reads the disk.
//!
//! The task's results are kept beside the block cache, because a full cache does not admit a block on its first read.
//! A result is valid until the tree is flushed beyond the applied index at which the task began. Until then, any later
//! write to the key is in a memtable, where the lookup finds it first.

use super::Batch;
use crate::host::StoreDisk;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::ApplyHandler;
use crate::store::shard_state::{ShardState, Slot};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use ringkv_core::command::{Stored, reads};
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::{DiskGet, Lookup, LookupKey, Outline, Tree};
use ringkv_wire::command::Command;
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeMap;

/// Maximum number of concurrent lookups of one task.
pub(in crate::store::consensus) const CONCURRENT_GETS_MAX: usize = 64;

/// A key that commands read, with the length up to which they need its value.
pub(super) struct Wanted {
    pub(super) keyspace: KeyspaceId,
    pub(super) key: Bytes,
    pub(super) bytes: usize,
}

/// Lists the keys that `commands` read, sorted and without duplicates.
pub(super) fn wanted_keys<'c>(commands: impl Iterator<Item = (KeyspaceId, &'c Command)>) -> Vec<Wanted> {
    let mut wanted = Vec::new();
    for (keyspace, command) in commands {
        wanted.extend(reads(command).map(|(key, bytes)| Wanted { keyspace, key: key.clone(), bytes }));
    }
    sort_and_merge(&mut wanted);
    wanted
}

/// Sorts the keys, and keeps the largest request for each.
pub(super) fn sort_and_merge(wanted: &mut Vec<Wanted>) {
    wanted.sort_unstable_by(|a, b| (a.keyspace, &a.key, b.bytes).cmp(&(b.keyspace, &b.key, a.bytes)));
    wanted.dedup_by(|later, first| later.keyspace == first.keyspace && later.key == first.key);
}

/// The state of the keys that the commands of one entry read, sorted by key.
#[derive(Default)]
pub(super) struct Inputs {
    keys: Vec<Wanted>,
    states: Vec<Option<Stored>>,
}

impl Inputs {
    fn position(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<usize> {
        self.keys.binary_search_by(|wanted| (wanted.keyspace, &wanted.key[..]).cmp(&(keyspace, key))).ok()
    }

    pub(super) fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<&Stored> {
        self.states[self.position(keyspace, key)?].as_ref()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (KeyspaceId, &Bytes, &Option<Stored>)> {
        self.keys.iter().zip(&self.states).map(|(wanted, stored)| (wanted.keyspace, &wanted.key, stored))
    }

    /// Records a write, if a command of the entry reads its key.
    pub(super) fn update(&mut self, keyspace: KeyspaceId, key: &[u8], stored: Option<&Stored>) {
        if let Some(at) = self.position(keyspace, key) {
            self.states[at] = stored.cloned();
        }
    }
}

/// A key's state as read from disk.
pub(crate) struct Loaded {
    /// The applied index at which the read began.
    applied: u64,
    stored: Option<Stored>,
}

/// The keys that tasks have read for one replica.
pub(super) type LoadedKeys = BTreeMap<(KeyspaceId, Bytes), Loaded>;

/// The result of a task that reads keys.
pub(crate) struct LoadResult {
    /// Identifies the task.
    pub(super) token: u64,
    pub(super) loaded: Result<LoadedKeys, StorageError>,
}

impl Wanted {
    pub(super) fn name(&self) -> (KeyspaceId, Bytes) {
        (self.keyspace, self.key.clone())
    }

    fn lookup_key(&self) -> LookupKey<'_> {
        LookupKey::new(self.keyspace, &self.key)
    }

    /// Returns the key's entry in `loaded` if it is still valid and has as much of the value as is wanted.
    fn usable<'l>(&self, loaded: &'l LoadedKeys, flushed: u64) -> Option<&'l Loaded> {
        let is_complete = |stored: &Stored| stored.value.is_some() || stored.len > self.bytes;
        loaded
            .get(&self.name())
            .filter(|found| flushed <= found.applied && found.stored.as_ref().is_none_or(is_complete))
    }
}

/// Returns the `wanted` keys that memory does not have, each with the rest of its lookup.
pub(super) fn uncached(tree: &Tree<StoreDisk>, wanted: Vec<Wanted>) -> Vec<(Wanted, DiskGet<StoreDisk>)> {
    let mut needs_io = Vec::with_capacity(wanted.len());
    let keys = wanted.iter().map(Wanted::lookup_key);
    let gets = tree.reader().multi_get(keys, |found| needs_io.push(found == Lookup::NeedsIo));
    wanted.into_iter().zip(needs_io).filter_map(|(key, needs_io)| needs_io.then_some(key)).zip(gets).collect()
}

impl ApplyHandler<'_> {
    /// Returns the state of all keys that the commands of `batch` read, or `None` if one of them needs a disk read.
    #[inline]
    pub(super) fn gather_inputs(&self, slot: Slot, batch: &Batch<'_>) -> Option<Inputs> {
        if batch.commands.is_empty() {
            return Some(Inputs::default());
        }
        self.gather_keys(slot, wanted_keys(batch.commands()))
    }

    /// Like [`Self::gather_inputs`], for `keys` that are sorted and have no duplicates.
    pub(super) fn gather_keys(&self, slot: Slot, keys: Vec<Wanted>) -> Option<Inputs> {
        let ShardState { tree, replica, .. } = &self.shards[slot];
        let flushed = tree.levels().flushed_index();
        let mut states = Vec::with_capacity(keys.len());
        let mut is_complete = true;
        tree.reader().multi_get_cached(keys.iter().map(Wanted::lookup_key), |found| {
            let wanted = &keys[states.len()];
            states.push(match found {
                Lookup::Found { version, value, expiry_ms, .. } => {
                    Some(Stored::copy(version, expiry_ms, value, wanted.bytes))
                }
                Lookup::Absent => None,
                Lookup::NeedsIo => {
                    let loaded = wanted.usable(&replica.apply_queue.loaded, flushed);
                    is_complete &= loaded.is_some();
                    loaded.and_then(|loaded| loaded.stored.clone())
                }
            });
        });
        is_complete.then_some(Inputs { keys, states })
    }

    /// Spawns a task that reads those of the `wanted` keys that neither memory nor an earlier task provides. Forgets
    /// all other loaded keys, which bounds their memory. Returns the task's token.
    pub(super) fn start_load(&mut self, slot: Slot, wanted: Vec<Wanted>) -> u64 {
        let token = self.consensus.new_token();
        let key = self.shards[slot].key();
        let ShardState { tree, replica, .. } = &mut self.shards[slot];
        let applied = replica.applied;
        let flushed = tree.levels().flushed_index();
        let mut earlier = std::mem::take(&mut replica.apply_queue.loaded);
        // A key that is cached now keeps its result too. Otherwise evictions could keep an entry from ever applying.
        let (kept, missing): (Vec<_>, Vec<_>) =
            wanted.into_iter().partition(|key| key.usable(&earlier, flushed).is_some());
        replica.apply_queue.loaded = kept.iter().filter_map(|key| earlier.remove_entry(&key.name())).collect();
        let missing = uncached(tree, missing);
        let is_outdated = |key: &Wanted| earlier.get(&key.name()).is_some_and(|found| found.applied < flushed);
        self.counters.apply_loads_invalidated += missing.iter().filter(|(key, _)| is_outdated(key)).count() as u64;
        self.counters.apply_loads += 1;
        // Each lookup sees the tree as of this call. Sorted keys that share a block also share its disk read.
        self.env.spawn_scan(async move {
            let gets = stream::iter(missing).map(async |(wanted, get)| {
                let found = get.read_up_to(wanted.bytes).await?;
                let stored = found.map(|Outline { version, expiry_ms, value_bytes, value }| Stored {
                    version,
                    expiry_ms,
                    len: value_bytes,
                    value,
                });
                Ok(((wanted.keyspace, wanted.key), Loaded { applied, stored }))
            });
            let loaded = gets.buffer_unordered(CONCURRENT_GETS_MAX).try_collect().await;
            TaskResult::Loaded { key, result: LoadResult { token, loaded } }
        });
        token
    }
}
