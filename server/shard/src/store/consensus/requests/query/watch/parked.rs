//! The polls that wait at the end of a change log.
//!
//! The store reads the keys of new records once for all these polls, and wakes only those whose range has one.

use super::{Poll, get_cached};
use crate::host::StoreDisk;
use crate::store::handlers::QueryHandler;
use ringkv_core::change_log::{ChangeLog, changed_keys};
use ringkv_core::share::FairQueue;
use ringkv_storage::tree::Tree;
use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::range::KeyRange;

/// Minimum interval between two searches for polls whose wait has ended, ns.
const SWEEP_INTERVAL_NS: u64 = 50_000_000;

/// The parked polls of one log.
pub(super) struct Parked {
    /// The log as of the last check. The polls have no match before its end.
    log: ChangeLog,
    /// The epoch of the map against which the polls were checked.
    map_epoch: u64,
    next_sweep_ns: u64,
    polls: Vec<Poll>,
}

impl Parked {
    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.next_sweep_ns
    }

    /// Moves the polls that `should_wake` selects to `ready`.
    fn wake(&mut self, ready: &mut FairQueue<Poll>, should_wake: impl Fn(&Poll) -> bool) {
        for mut poll in self.polls.extract_if(.., |poll| should_wake(poll)) {
            poll.request.from = self.log.end;
            poll.make_ready(ready);
        }
    }
}

impl QueryHandler<'_> {
    /// Parks a poll that is at the end of `log`, or answers it if it may not wait. [`Self::wake_parked_polls`] must
    /// have run since the last entry was applied.
    pub(super) fn park_poll(&mut self, now: Now, log: ChangeLog, poll: Poll) {
        if !poll.may_wait(now) {
            return self.end_poll(poll, Ok(log.reply_at_end()));
        }
        let new = || Parked { log, map_epoch: self.env.map.epoch, next_sweep_ns: u64::MAX, polls: Vec::new() };
        let parked = self.queries.watches.parked.entry((poll.shard, log.keyspace)).or_insert_with(new);
        debug_assert_eq!(parked.log, log, "the parked polls of a log must all be at its end");
        parked.next_sweep_ns = parked.next_sweep_ns.min(poll.deadline_ns);
        parked.polls.push(poll);
    }

    /// Makes the polls ready that have a match, whose wait has ended, or that need a new check.
    pub(super) fn wake_parked_polls(&mut self, now: Now) {
        let mut all = std::mem::take(&mut self.queries.watches.parked);
        all.retain(|&(shard, _), parked| {
            self.wake_polls_of_log(now, shard, parked);
            !parked.polls.is_empty()
        });
        self.queries.watches.parked = all;
    }

    fn wake_polls_of_log(&mut self, now: Now, shard: ShardId, parked: &mut Parked) {
        let slot = parked.polls.first().and_then(|poll| self.shards.leader_slot(self.env, shard, poll.generation).ok());
        let state = slot.filter(|_| self.env.map.epoch == parked.map_epoch).map(|slot| &self.shards[slot]);
        let log = state.and_then(|state| state.replica.change_logs().get(parked.log.keyspace));
        let unchanged = state.zip(log).filter(|(_, log)| log.setting == parked.log.setting);
        let news = unchanged.and_then(|(state, log)| Some((log, sorted_keys(&state.tree, log, parked.log.end)?)));
        let ready = &mut self.queries.watches.ready;
        let Some((log, keys)) = news else { return parked.wake(ready, |_| true) };
        if !keys.is_empty() {
            parked.wake(ready, |poll| contains_any(&poll.request.range, &keys));
        }
        parked.log = log;
        if now.boot_ns >= parked.next_sweep_ns {
            parked.wake(ready, |poll| !poll.may_wait(now));
            let first_ns = parked.polls.iter().map(|poll| poll.deadline_ns).min().unwrap_or(u64::MAX);
            parked.next_sweep_ns = first_ns.max(now.boot_ns + SWEEP_INTERVAL_NS);
        }
    }
}

/// Returns the keys that the records of `log` from `from` on change, or `None` unless memory has all these records.
fn sorted_keys(tree: &Tree<StoreDisk>, log: ChangeLog, from: u64) -> Option<Vec<Box<[u8]>>> {
    let mut keys = Vec::new();
    for number in from..log.end {
        let mut is_read = false;
        get_cached(tree, log.keyspace, &log.record_key(number), |record| {
            is_read = record.is_some_and(|record| changed_keys(record, |key| keys.push(key.into())));
        });
        if !is_read {
            return None;
        }
    }
    keys.sort_unstable();
    Some(keys)
}

fn contains_any(range: &KeyRange, sorted_keys: &[Box<[u8]>]) -> bool {
    let first = sorted_keys.partition_point(|key| key[..] < range.start[..]);
    sorted_keys.get(first).is_some_and(|key| range.contains(key))
}
