//! Admission control for large writes, strong and eventual.
//!
//! A shard sends its queue in order, so a small write would wait for all values that were queued before it. Large
//! writes therefore wait here, and enter their shard's queue a few MiB at a time. Small writes overtake them, except
//! those of a key that has a waiting write.

use crate::call::queued_key::QueuedKey;
use crate::call::table::CallTable;
use crate::call::{CallId, SMALL_BYTES_MAX};
use crate::session::handlers::{AdmissionHandler, SubmitHandler};
use ringkv_wire::ids::ShardId;
use ringkv_wire::ring::hash::key_hash;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

/// A shard admits no further write while this many admitted bytes have no result.
const SHARD_WINDOW_BYTES: usize = 4 << 20;
/// The window of all shards together, as a multiple of a connection's window.
const WINDOW_FACTOR: usize = 2;
/// After this time, an admitted write counts in the window of all shards only while it is in flight. Unavailable shards
/// thus do not block the others.
const UNSENT_NS_MAX: u64 = 100_000_000;

#[derive(Clone, Copy, Debug)]
struct Write {
    call: CallId,
    index: u32,
    bytes: usize,
    /// The hash of the key. A command with conditions or several steps has none, because its first key may be a lock.
    key: Option<u64>,
}

#[derive(Debug, Default)]
struct ShardWrites {
    waiting: VecDeque<Write>,
    /// The admitted writes, each with the time of its admission (ns).
    admitted: Vec<(Write, u64)>,
    admitted_bytes: usize,
}

/// For each key hash, the shard at which the key's writes wait, and their number. The shard may have split since.
type WaitingKeys = BTreeMap<u64, (Option<ShardId>, usize)>;

#[derive(Debug, Default)]
pub(in crate::session) struct LargeWrites {
    /// The writes that were submitted before the first map have no shard.
    shards: BTreeMap<Option<ShardId>, ShardWrites>,
    keys: WaitingKeys,
    window_bytes: usize,
    /// The shard that has last admitted a waiting write. The shards alternate.
    last_shard: Option<ShardId>,
    /// The time of the next check of the window, while writes wait.
    pub due_ns: Option<u64>,
}

impl LargeWrites {
    /// Drops the waiting writes of cancelled and expired calls.
    pub fn purge(&mut self, calls: &mut CallTable) {
        for shard in self.shards.values_mut() {
            shard.waiting.retain(|write| {
                let is_pending = calls.progress(write.call, write.index).is_some();
                release_key(&mut self.keys, write.key.filter(|_| !is_pending));
                is_pending
            });
        }
    }

    pub fn waiting_count(&self) -> usize {
        self.shards.values().map(|shard| shard.waiting.len()).sum()
    }

    /// Removes the writes that have ended from the windows.
    fn recount(&mut self, now_ns: u64, calls: &mut CallTable) {
        self.window_bytes = 0;
        self.shards.retain(|_, shard| {
            shard.admitted_bytes = 0;
            shard.admitted.retain(|&(write, admitted_ns)| {
                let Some(progress) = calls.progress(write.call, write.index) else { return false };
                shard.admitted_bytes += write.bytes;
                if progress.in_flight || now_ns < admitted_ns + UNSENT_NS_MAX {
                    self.window_bytes += write.bytes;
                }
                true
            });
            !(shard.admitted.is_empty() && shard.waiting.is_empty())
        });
    }

    /// Takes the next write of shard `id`, if the windows have room.
    fn take_next(&mut self, id: Option<ShardId>, window_bytes_max: usize) -> Option<Write> {
        let has_room = self.window_bytes < window_bytes_max;
        let shard = self.shards.get_mut(&id).filter(|shard| has_room && shard.admitted_bytes < SHARD_WINDOW_BYTES)?;
        shard.waiting.pop_front().inspect(|write| release_key(&mut self.keys, write.key))
    }

    fn on_admitted(&mut self, now_ns: u64, id: Option<ShardId>, write: Write) {
        let shard = self.shards.entry(id).or_default();
        shard.admitted.push((write, now_ns));
        shard.admitted_bytes += write.bytes;
        self.window_bytes += write.bytes;
        self.last_shard = id;
    }

    /// Returns whether no write waits or counts in a window.
    pub fn is_empty(&self) -> bool {
        self.shards.is_empty()
    }
}

fn release_key(keys: &mut WaitingKeys, key: Option<u64>) {
    if let Some(Entry::Occupied(mut entry)) = key.map(|key| keys.entry(key)) {
        entry.get_mut().1 -= 1;
        if entry.get().1 == 0 {
            entry.remove();
        }
    }
}

impl SubmitHandler<'_> {
    /// Returns whether admission control has taken a new write, whose call holds `call_bytes`. If not, the caller
    /// routes the write.
    #[inline]
    pub(in crate::session) fn defer_write(&mut self, now_ns: u64, call: CallId, index: u32, call_bytes: usize) -> bool {
        (call_bytes > SMALL_BYTES_MAX || !self.large_writes.keys.is_empty())
            && self.admission().queue_for_admission(now_ns, call, index).is_some()
    }
}

impl AdmissionHandler<'_> {
    fn queue_for_admission(&mut self, now_ns: u64, call: CallId, index: u32) -> Option<()> {
        let (keyspace, key, value_bytes, is_ordered) = match self.calls.operation(call, index) {
            Some(op) => (op.keyspace, &op.key, op.value.len(), op.weight().keys == 1),
            None => {
                let (.., request) = self.calls.pending_eventual(call)?;
                request.update().map(|_| (request.keyspace, &request.key, request.value_bytes(), true))?
            }
        };
        let bytes = key.len() + value_bytes;
        let large = &mut *self.large_writes;
        if bytes <= SMALL_BYTES_MAX && (large.keys.is_empty() || !large.keys.contains_key(&key_hash(keyspace, key))) {
            return None;
        }
        let hash = key_hash(keyspace, key);
        let listed = || Some(self.map.current.as_ref()?.shards.get(self.shards.finder.find(keyspace, key)?)?.id);
        let shard = large.keys.get(&hash).map_or_else(listed, |&(shard, _)| shard);
        if is_ordered {
            large.keys.entry(hash).or_insert((shard, 0)).1 += 1;
        }
        let write = Write { call, index, bytes, key: is_ordered.then_some(hash) };
        large.shards.entry(shard).or_default().waiting.push_back(write);
        if let Some((progress, shard)) = self.calls.progress(call, index).zip(shard) {
            progress.shard = shard;
        }
        self.admit_write(now_ns, shard);
        Some(())
    }

    /// Routes the next waiting write of `shard`. Returns false if there is none, or no room for it.
    fn admit_write(&mut self, now_ns: u64, shard: Option<ShardId>) -> bool {
        let window_bytes = self.config.window_bytes.saturating_mul(WINDOW_FACTOR);
        let Some(write @ Write { call, index, .. }) = self.large_writes.take_next(shard, window_bytes) else {
            return false;
        };
        match self.calls.operation(call, index) {
            Some(_) => self.routes().route(QueuedKey::write(call, index)),
            None => self.eventual_routes().start(call),
        }
        if self.calls.progress(call, index).is_some() {
            self.large_writes.on_admitted(now_ns, shard, write);
        }
        true
    }

    /// Routes the waiting writes for which the windows have room.
    pub(in crate::session) fn admit_large_writes(&mut self, now_ns: u64) {
        let large = &mut *self.large_writes;
        large.recount(now_ns, self.calls);
        let waiting = large.shards.iter().filter(|(_, shard)| !shard.waiting.is_empty());
        let mut rotation = Vec::from_iter(waiting.map(|(&id, _)| id));
        large.due_ns = (!rotation.is_empty()).then_some(now_ns + UNSENT_NS_MAX);
        let next = rotation.partition_point(|&id| id <= large.last_shard);
        rotation.rotate_left(next);
        while !rotation.is_empty() {
            rotation.retain(|&shard| self.admit_write(now_ns, shard));
        }
    }
}
