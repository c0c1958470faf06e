//! Routing: queueing each key at its shard.

use super::Shards;
use crate::call::CallId;
use crate::call::queued_key::{Lane, QueuedKey};
use crate::call::table::CallTable;
use crate::error::{Cause, Error};
use crate::session::check_key;
use crate::session::discovery::{MapState, Refresh};
use crate::session::handlers::RouteHandler;
use crate::session::writes::as_transaction;
use ringkv_wire::access::Right;
use ringkv_wire::command::names_turn;
use ringkv_wire::entry::OpKind;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::client::ReadLevel;
use ringkv_wire::prefetch::prefetch_ahead;
use ringkv_wire::status::Outcome;

impl Shards {
    /// Returns the descendant of shard `s` that now owns the key of the write `item`, if there is one.
    fn descendant_for(&mut self, calls: &CallTable, s: usize, item: &QueuedKey) -> Option<usize> {
        let op = calls.operation(item.call, item.index)?;
        let owner = self.owner_of(op.keyspace, &op.key)?;
        self.states[owner].ancestors.contains(&s).then_some(owner)
    }

    /// Returns the shard of `key`, unless a read of it must fail or wait for the map.
    #[inline]
    pub(in crate::session) fn shard_of_valid_get(
        &mut self,
        map: &MapState,
        keyspace: KeyspaceId,
        key: &[u8],
    ) -> Option<usize> {
        check_key(key).and_then(|()| map.check_right(keyspace, Right::Read)).ok()?;
        self.owner_of(keyspace, key).filter(|&s| !self.states[s].is_eventual)
    }

    #[inline]
    pub(in crate::session) fn enqueue(&mut self, calls: &mut CallTable, s: usize, item: QueuedKey) {
        if let Some(progress) = calls.progress(item.call, item.index) {
            progress.shard = self.states[s].id;
            if progress.cause == Cause::NoMap {
                progress.cause = Cause::NotSent;
            }
        }
        if calls.operation(item.call, item.index).is_some_and(|op| op.kind == OpKind::Command && names_turn(&op.value))
        {
            self.states[s].writes.turn_commit = Some(item.call);
        }
        self.push(s, item);
    }

    /// Queues a key whose progress already names shard `s`.
    #[inline]
    pub(in crate::session) fn push(&mut self, s: usize, item: QueuedKey) {
        let shard = &mut self.states[s];
        let queue = &mut shard.key_queue(item.lane).queue;
        queue.push_back(item);
        prefetch_ahead(queue.back());
        shard.mark_active(s, &mut self.active);
    }
}

impl RouteHandler<'_> {
    /// Passes all queued keys through [`Self::requeue`], after a keyspace was dropped or the client ID has changed.
    pub(in crate::session) fn requeue_all(&mut self) {
        self.shards.unpark_all();
        for s in self.shards.active.clone() {
            for lane in Lane::ALL {
                let queue = std::mem::take(&mut self.shards[s].key_queue(lane).queue);
                self.requeue(s, queue.into());
            }
        }
    }

    /// Reroutes the queued keys of the shards that have split or that the new map no longer lists.
    pub(in crate::session) fn reroute_removed_shards(&mut self) {
        let removed = Vec::from_iter(self.shards.active.iter().copied().filter(|&s| self.shards[s].removed));
        for s in removed {
            for lane in Lane::ALL {
                let queue = std::mem::take(&mut self.shards[s].key_queue(lane).queue);
                queue.into_iter().for_each(|item| self.requeue(s, [item].into()));
            }
        }
    }

    /// Routes the keys that have waited for the first map.
    pub(in crate::session) fn route_unrouted(&mut self) {
        for item in std::mem::take(&mut self.shards.unrouted) {
            self.route(item);
        }
    }

    /// Validates the keys of a new read and queues each at its shard. If `overloaded` is set, valid keys fail with it.
    pub(in crate::session) fn route_read(
        &mut self,
        call: CallId,
        keyspace: KeyspaceId,
        level: ReadLevel,
        overloaded: Option<&Error>,
    ) {
        let has_map = self.map.current.is_some();
        let mut rejected = Vec::new();
        let forbidden = self.map.check_right(keyspace, Right::Read).err();
        for (at, (key, progress)) in self.calls.pending_reads(call).enumerate() {
            let item = QueuedKey::read(call, at as u32, level);
            if let Some(error) = check_key(key).err().or_else(|| forbidden.as_ref().or(overloaded).cloned()) {
                rejected.push((at, error));
            } else if !has_map {
                self.shards.unrouted.push(item);
            } else if let Some(s) = self.shards.owner_of(keyspace, key)
                && !self.shards[s].is_eventual
            {
                let shard = &mut self.shards.states[s];
                progress.shard = shard.id;
                shard.key_queue(item.lane).queue.push_back(item);
                shard.mark_active(s, &mut self.shards.active);
            } else {
                rejected.push((at, not_strong(self.map, keyspace)));
            }
        }
        rejected.into_iter().for_each(|(at, error)| self.calls.fail(call, at as u32, error));
    }

    /// Queues a key at its shard, or in `unrouted` if there is no map yet.
    pub(in crate::session) fn route(&mut self, item: QueuedKey) {
        let Some(map) = &self.map.current else { return self.shards.unrouted.push(item) };
        let found = match item.is_write() {
            true => {
                let Some(op) = self.calls.operation(item.call, item.index) else { return };
                if let Some(transaction) = as_transaction(map, op) {
                    return self.queries.queue_transaction(self.calls, item.call, transaction);
                }
                Some((op.keyspace, &op.key[..]))
            }
            false => self.calls.pending_read(item.call, item.index).map(|read| (read.keyspace, read.key)),
        };
        let Some((keyspace, key)) = found else { return };
        if let Err(error) = self.map.check_right(keyspace, if item.is_write() { Right::Write } else { Right::Read }) {
            return self.calls.fail(item.call, item.index, error);
        }
        let Some(s) = self.shards.owner_of(keyspace, key).filter(|&s| !self.shards[s].is_eventual) else {
            return self.calls.fail(item.call, item.index, not_strong(self.map, keyspace));
        };
        self.shards.enqueue(self.calls, s, item);
    }

    /// Returns keys to the front of the queue of shard `s`, in order. Drops keys that are no longer pending, fails
    /// those of dropped keyspaces, takes back the tokens of a former client ID, and reroutes the keys if the shard was
    /// removed.
    pub(super) fn requeue(&mut self, s: usize, items: Vec<QueuedKey>) {
        for mut item in items.into_iter().rev() {
            if self.calls.progress(item.call, item.index).is_none() || self.fail_if_dropped(&item) {
                self.shards[s].sequences.finish(item.seq);
                continue;
            }
            let has_token = item.seq != 0 && !self.shards[s].sequences.is_retired(item.seq);
            if self.shards[s].removed
                && has_token
                && let Some(child) = self.shards.descendant_for(self.calls, s, &item)
            {
                self.shards[s].sequences.finish(item.seq);
                self.shards[child].sequences.adopt(item.seq);
                self.calls.progress(item.call, item.index).into_iter().for_each(|it| it.shard = self.shards[child].id);
                self.requeue(child, vec![item]);
                continue;
            }
            let shard = &mut self.shards.states[s];
            // A token is valid only in its shard and that shard's descendants, and under its client ID. A write may get
            // a new one only if it was definitely not applied.
            if shard.removed || shard.sequences.is_retired(item.seq) {
                shard.sequences.finish(std::mem::take(&mut item.seq));
                if item.maybe_applied {
                    self.calls.fail_with(item.call, item.index, Error::Rejected);
                    continue;
                }
            }
            if shard.removed {
                self.route(item);
                continue;
            }
            let queue = &mut shard.key_queue(item.lane).queue;
            // Sequence numbers must increase within a request (`wire/PROTOCOL.md` §4), so insert the key after the
            // requeued writes with lower numbers. A write without a number gets a higher one than all of them.
            let seq = if item.seq == 0 { u64::MAX } else { item.seq };
            // A stale read goes to the back, so that it does not block reads with a larger bound during an outage.
            // So does a cache miss, which would otherwise starve the earlier ones.
            let goes_last = item.lane.is_stale() || item.lane == Lane::Uncached;
            let position = if goes_last { queue.len() } else { queue.partition_point(|i| (1..seq).contains(&i.seq)) };
            queue.insert(position, item);
            shard.mark_active(s, &mut self.shards.active);
        }
    }

    /// Fails a key if the map shows that its keyspace was dropped. Returns whether it did.
    fn fail_if_dropped(&mut self, item: &QueuedKey) -> bool {
        let is_dropped = |keyspace: &KeyspaceId| self.map.current.as_ref().is_some_and(|map| map.is_dropped(*keyspace));
        let Some(keyspace) = self.calls.keyspace(item.call, item.index).filter(is_dropped) else { return false };
        let outcome = if item.maybe_applied { Outcome::Unknown } else { Outcome::NotApplied };
        self.calls.fail(item.call, item.index, Error::KeyspaceDropped { keyspace, outcome });
        true
    }
}

/// Returns the error for a strong call whose keyspace is eventual or unknown.
#[cold]
pub(in crate::session) fn not_strong(map: &mut MapState, keyspace: KeyspaceId) -> Error {
    let info = map.current.as_ref().and_then(|map| map.keyspaces.iter().find(|info| info.id == keyspace));
    info.map(Error::wrong_mode).unwrap_or_else(|| unknown_keyspace(map, keyspace))
}

/// Returns the error for a new key whose keyspace the map does not list. Schedules a refresh if the ID may be new.
#[cold]
pub(in crate::session) fn unknown_keyspace(map: &mut MapState, keyspace: KeyspaceId) -> Error {
    if map.current.as_ref().is_some_and(|map| map.is_dropped(keyspace)) {
        return Error::KeyspaceDropped { keyspace, outcome: Outcome::NotApplied };
    }
    map.refresh(Refresh::Urgent);
    Error::NoKeyspace(format!("number {}", keyspace.0))
}
