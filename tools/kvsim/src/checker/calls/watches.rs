//! Checks the events that an application gets from a watch against the [model](crate::model).
//!
//! In each shard, the events must equal the model's writes to the range, in order. Only the start is open: it lies
//! between the call and the moment at which the watch was established. The writes of one command may be in any order.
//!
//! The children of a split continue from their parent's progress, each with the writes to its own keys.

use crate::checker::Checker;
use crate::model::{HashRange, Location, Model, ShardModel, Write};
use crate::world::cluster::KEYSPACE;
use bytes::Bytes;
use ringkv_session::watch::Event;
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::watch::{Change, PollReply};
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_POOL};
use ringkv_wire::value::ttl_to_ms;
use ringkv_wire::version::index_of;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// The progress of one watch of the workload's keyspace. A copy that is saved with a cursor checks the resumed watch.
#[derive(Clone)]
pub struct WatchLedger {
    range: KeyRange,
    /// A map that the client had before the start, and in which the keyspace was watched.
    map: Arc<ClusterMap>,
    shards: BTreeMap<HashRange, Progress>,
    /// The polls since the start or the resumption of the watch.
    pub polls: PollTimes,
}

/// The time at which the client sent the first poll that has returned each version of each shard.
#[derive(Clone, Default)]
pub struct PollTimes(Rc<RefCell<BTreeMap<(ShardId, u64), u64>>>);

impl PollTimes {
    /// Records the `payload` of the reply to a poll that was sent at `sent_ns`.
    pub fn on_reply(&self, shard: ShardId, sent_ns: u64, payload: Bytes) {
        let Ok(PollReply::Changes(changes)) = PollReply::decode(payload) else { return };
        let mut rest = &changes.encoded[..];
        while let Ok(change) = Change::decode(&mut rest)
            && change.take_value(&mut rest).is_ok()
        {
            self.0.borrow_mut().entry((shard, change.version)).or_insert(sent_ns);
        }
    }
}

/// The progress in one shard. Its positions refer to [`ShardModel::writes`].
#[derive(Clone)]
struct Progress {
    /// The position after the command of the last event, or of the first write that the watch may report.
    next: usize,
    /// The writes of that command that are still to be reported.
    rest_of_command: Vec<usize>,
    /// The writes before this position may precede the start of the watch. It is 0 after the first event.
    optional_end: usize,
    /// The first write whose change record the watch may still read. A cursor inside a reply needs the whole reply.
    first_needed: usize,
}

/// Returns the number of writes in the entries up to `index`.
fn writes_up_to(shard: &ShardModel, index: u64) -> usize {
    shard.writes(KEYSPACE).partition_point(|write| index_of(write.version) <= index)
}

/// Returns whether the workload's keyspace records its changes in `map`.
pub fn is_watched(map: &ClusterMap) -> bool {
    map.keyspaces.iter().any(|info| info.id == KEYSPACE && info.watch.is_some())
}

impl WatchLedger {
    /// Records that a watch of `range` starts now, on a client that has `map`.
    pub fn new(checker: &Checker, map: &Arc<ClusterMap>, range: KeyRange) -> WatchLedger {
        let model = checker.model();
        let progress = |owner: HashRange| {
            let shard = model.shard(owner.shard());
            let next = writes_up_to(shard, shard.index_at(checker.exec.now_ns()));
            (owner, Progress { next, rest_of_command: Vec::new(), optional_end: 0, first_needed: next })
        };
        let shards = model.pool_owners(map, DEFAULT_POOL).into_iter().map(progress).collect();
        WatchLedger { range, map: map.clone(), shards, polls: PollTimes::default() }
    }

    fn locate(&self, key: &[u8]) -> Location {
        Location::of(&self.map, KEYSPACE, key).expect("the keyspace is never dropped")
    }

    /// Returns whether the watch must report `write` as a write of the shard `owner`.
    fn is_reported(&self, owner: HashRange, write: &Write) -> bool {
        self.range.contains(&write.key) && owner.contains(self.locate(&write.key))
    }

    /// Returns the progress in each of the model's current shards.
    fn current_shards(&self, model: &Model) -> BTreeMap<HashRange, Progress> {
        let inherit = |owner: HashRange, mut progress: Progress| {
            let writes = model.shard(owner.shard()).writes(KEYSPACE);
            progress.rest_of_command.retain(|&at| self.is_reported(owner, &writes[at]));
            (owner, progress)
        };
        let owners = self.shards.iter().map(|(&range, progress)| (model.owners(range), progress));
        owners.flat_map(|(owners, progress)| owners.into_iter().map(|owner| inherit(owner, progress.clone()))).collect()
    }

    /// Records that the watch is established. It must report every write that no replica has applied yet.
    pub fn on_established(&mut self, model: &Model) {
        self.shards = self.current_shards(model);
        for (owner, progress) in &mut self.shards {
            progress.optional_end = model.shard(owner.shard()).writes(KEYSPACE).len();
        }
    }

    /// Checks that `event` is the next write of its key's current shard.
    pub fn on_event(&mut self, checker: &Checker, event: &Event) -> Result<(), String> {
        let model = &*checker.model();
        let id = event.shard;
        let location = self.locate(&event.key);
        if !HashRange::of(&self.map, id).is_some_and(|range| range.contains(location)) {
            return Err(format!("got an event of {:?} from the foreign shard {id}", event.key));
        }
        let owner = model.owner(location);
        if !self.shards.contains_key(&owner) {
            self.shards = self.current_shards(model);
        }
        let shard = model.shard(owner.shard());
        let mut progress = self.shards[&owner].clone();
        let writes = shard.writes(KEYSPACE);
        let got = || format!("{:?} at version {}", event.key, event.version);
        if progress.rest_of_command.is_empty() {
            let is_reported = |&at: &usize| self.is_reported(owner, &writes[at]);
            let is_due =
                |&at: &usize| is_reported(&at) && (at >= progress.optional_end || writes[at].version >= event.version);
            let first = (progress.next..writes.len()).find(is_due);
            let first = first.ok_or_else(|| format!("got {} of {id}, but no further write is due", got()))?;
            let end = first + writes[first..].iter().take_while(|write| write.version == writes[first].version).count();
            progress.rest_of_command = (first..end).filter(is_reported).collect();
            progress.next = end;
            progress.optional_end = 0;
        }
        let rest = &mut progress.rest_of_command;
        let is_same = |&at: &usize| (&writes[at].key, writes[at].version) == (&event.key, event.version);
        let Some(found) = rest.iter().position(is_same) else {
            let due = &writes[rest[0]];
            let problem = if due.version < event.version { "skipped" } else { "got a repeated or wrong event before" };
            return Err(format!("{problem} {} of {id}; the event is {}", describe(due), got()));
        };
        let Write { record, version, is_expiry, .. } = &writes[rest.remove(found)];
        if event.value.as_ref() != record.as_ref().map(|record| &record.value) || event.is_expiry != *is_expiry {
            return Err(format!("got {} of {id} with another value than the write", got()));
        }
        let polled_ns = *self.polls.0.borrow().get(&(id, *version)).ok_or("got an event that no poll has returned")?;
        let read_ms = shard.log_time_ms(index_of(*version).max(shard.index_at(polled_ns)));
        // The client counts the TTL down with a clock that may drift.
        let drift_ms = (checker.exec.now_ns() - polled_ns) / 8_000_000;
        let latest_ms = checker.steady_times_ms().map_or(u64::MAX, |times| times.end() + drift_ms);
        let expiry_ms = record.as_ref().and_then(|record| record.expiry_ms);
        let left_ms = expiry_ms.map(|ms| ms.saturating_sub(latest_ms))..=expiry_ms.map(|ms| ms.saturating_sub(read_ms));
        if !left_ms.contains(&event.ttl.map(ttl_to_ms)) {
            return Err(format!("got {} of {id} with the TTL {:?}, but {left_ms:?} ms were left", got(), event.ttl));
        }
        self.shards.insert(owner, progress);
        Ok(())
    }

    /// Checks the events of a batch, and that it does not end inside a command.
    pub fn on_batch(&mut self, checker: &Checker, events: &[Event]) -> Result<(), String> {
        events.iter().try_for_each(|event| self.on_event(checker, event))?;
        let model = checker.model();
        for event in events {
            let owner = model.owner(self.locate(&event.key));
            let progress = self.shards.get_mut(&owner).expect("the event was checked");
            if let Some(&at) = progress.rest_of_command.first() {
                let id = event.shard;
                let write = &model.shard(owner.shard()).writes(KEYSPACE)[at];
                return Err(format!("got a batch that ends inside a command, before {} of {id}", describe(write)));
            }
            progress.first_needed = progress.next;
        }
        Ok(())
    }

    /// Returns whether one of `maps` has turned the recording off since the start of the watch.
    pub fn was_turned_off(&self, maps: &[Arc<ClusterMap>]) -> bool {
        maps.iter().any(|map| map.epoch > self.map.epoch && !is_watched(map))
    }

    /// Returns whether the retention has ended, in log time, for a write to shard `id` that the watch may not have
    /// passed. A write outside the range counts too, because a poll must read its record to know that.
    pub fn has_expired(&self, model: &Model, id: ShardId) -> bool {
        let shards = self.current_shards(model);
        HashRange::of(&self.map, id).into_iter().flat_map(|range| model.owners(range)).any(|owner| {
            let shard = model.shard(owner.shard());
            let first = shards.get(&owner).map_or(usize::MAX, |it| it.first_needed);
            let is_expired = |index| shard.has_outlived_retention(KEYSPACE, index);
            shard.writes(KEYSPACE).iter().skip(first).map(|write| index_of(write.version)).any(is_expired)
        })
    }

    /// Describes a write or an expiry that the watch must still report.
    pub fn find_unreported(&self, checker: &Checker) -> Option<String> {
        let model = &*checker.model();
        let now_ms = checker.steady_times_ms().map_or(0, |times| *times.start());
        let shards = self.current_shards(model);
        let due = shards.iter().flat_map(|(&owner, progress)| {
            let writes = model.shard(owner.shard()).writes(KEYSPACE);
            let due =
                progress.rest_of_command.iter().copied().chain(progress.next.max(progress.optional_end)..writes.len());
            due.map(move |at| (owner, &writes[at])).filter(|(owner, write)| self.is_reported(*owner, write))
        });
        if let Some((owner, write)) = due.min_by_key(|(_, write)| write.is_expiry) {
            return Some(format!("{} of {}", describe(write), owner.shard()));
        }
        shards.keys().find_map(|&owner| {
            let id = owner.shard();
            // The child of a split inherits its sibling's keys too, but only the owner reports their expiries.
            let is_watched_here = |key: &[u8]| self.range.contains(key) && owner.contains(self.locate(key));
            let key = model.shard(id).unreported_expiries(KEYSPACE, now_ms).find(|key| is_watched_here(key))?;
            Some(format!("the expiry of {key:?}, which {id} has not recorded"))
        })
    }
}

fn describe(write: &Write) -> String {
    format!("the {} of {:?} at version {}", if write.is_expiry { "expiry" } else { "write" }, write.key, write.version)
}
