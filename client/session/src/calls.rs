//! The calls that are not done: what is known of each key of each, and when their time is up.

use crate::answers::{Found, found};
use crate::call::{CallId, Completion, Written};
use crate::error::{Cause, Error, Failure};
use crate::item::Item;
use crate::keys::Keys;
use crate::slab::Slab;
use bytes::Bytes;
use ringkv_wire::entry::Operation;
use ringkv_wire::ids::{KeyspaceId, NodeId, ShardId, StoreId};
use ringkv_wire::status::Outcome;
use smallvec::{SmallVec, smallvec};
use std::collections::BTreeMap;

/// No pool has so many arcs.
const NO_SHARD: ShardId = ShardId(u32::MAX);

/// How far one key got. Many are under way at a time, and each is looked at three times: it is kept small.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    /// [`NO_SHARD`]: not known yet, or none.
    pub shard: ShardId,
    /// Who was asked last, if anybody was.
    asked: (NodeId, u16),
    pub attempts: u16,
    pub cause: Cause,
    /// An attempt is on its way.
    pub in_flight: bool,
    /// An attempt ended without a definite refusal.
    pub undecided: bool,
}

const _: () = assert!(size_of::<Option<Progress>>() <= 20);

impl Progress {
    fn new(cause: Cause) -> Progress {
        let asked = Default::default();
        Progress { shard: NO_SHARD, asked, attempts: 0, cause, in_flight: false, undecided: false }
    }

    /// An attempt is made at this store; gives how many there were before.
    pub fn send(&mut self, store: StoreId) -> u16 {
        let before = self.attempts;
        (self.asked, self.attempts) = ((store.node, store.store), before.saturating_add(1));
        (self.cause, self.in_flight) = (Cause::NoAnswer, true);
        before
    }

    fn failure(&self, writes: bool) -> Box<Failure> {
        let unknown = writes && (self.in_flight || self.undecided);
        Box::new(Failure {
            outcome: if unknown { Outcome::Unknown } else { Outcome::NotApplied },
            shard: (self.shard != NO_SHARD).then_some(self.shard),
            store: (self.attempts > 0).then_some(StoreId { node: self.asked.0, store: self.asked.1 }),
            attempts: self.attempts,
            cause: self.cause,
        })
    }
}

/// When a call was made and when its time is up, boot ns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Times {
    pub since_ns: u64,
    pub deadline_ns: u64,
}

/// What a call is about.
#[derive(Debug)]
pub(crate) enum Subject {
    /// The keys of a read: they stay here until all are answered.
    Read(KeyspaceId, Keys),
    /// Writes, likewise. A single one takes no memory of its own.
    Write(SmallVec<[Operation; 1]>),
    /// What has no key.
    Other,
}

#[derive(Debug)]
struct CallState {
    times: Times,
    subject: Subject,
    /// What the caller gets: each key's result is put in its place as soon as it is known.
    results: Completion,
    /// Of each key; none: it is settled.
    progress: SmallVec<[Option<Progress>; 1]>,
    left: usize,
    /// Bytes it holds.
    bytes: usize,
}

impl CallState {
    fn writes(&self) -> bool {
        matches!(self.subject, Subject::Write(_))
    }
}

/// A key of a read that still waits.
pub(crate) struct Sought<'c> {
    pub times: Times,
    pub progress: &'c mut Progress,
    pub keyspace: KeyspaceId,
    pub key: &'c [u8],
}

/// A write that still waits.
pub(crate) struct Pending<'c> {
    pub times: Times,
    pub progress: &'c mut Progress,
    pub op: &'c mut Operation,
}

/// Calls that end at the same time: those of one turn, mostly.
#[derive(Debug, Default)]
struct Group {
    calls: Vec<u64>,
    /// Those of them that are not done.
    left: usize,
}

/// A group forgets calls that are done when they are more than this and most of it.
const GROUP_DONE_MAX: usize = 64;

/// The table.
#[derive(Debug)]
pub(crate) struct Calls {
    table: Slab<CallState>,
    deadlines: BTreeMap<u64, Group>,
    held_bytes: usize,
    /// Keys of which their caller was told that the outcome is unknown.
    unknown: u64,
    done: Vec<(CallId, Completion)>,
}

impl Calls {
    pub fn new() -> Calls {
        Calls { table: Slab::new(), deadlines: BTreeMap::new(), held_bytes: 0, unknown: 0, done: Vec::new() }
    }

    /// A call whose keys all wait. One without keys is done at once. `results` has a place for each of them.
    pub fn open(&mut self, subject: Subject, results: Completion, bytes: usize, times: Times, cause: Cause) -> CallId {
        let keys = match &subject {
            Subject::Read(_, keys) => keys.len(),
            Subject::Write(ops) => ops.len(),
            Subject::Other => 1,
        };
        let progress = smallvec![Some(Progress::new(cause)); keys];
        let id = self.table.insert(CallState { times, subject, results, progress, left: keys, bytes });
        let group = self.deadlines.entry(times.deadline_ns).or_default();
        group.calls.push(id);
        group.left += 1;
        self.held_bytes += bytes;
        if keys == 0 {
            self.close(id);
        }
        CallId(id)
    }

    pub fn unknown(&self) -> u64 {
        self.unknown
    }

    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Calls that are not done, and their keys without a result.
    pub fn waiting(&self) -> (usize, usize) {
        self.table.iter().fold((0, 0), |(calls, keys), (_, call)| (calls + 1, keys + call.left))
    }

    pub fn next_deadline_ns(&self) -> u64 {
        if self.done.is_empty() { self.deadlines.first_key_value().map_or(u64::MAX, |d| *d.0) } else { 0 }
    }

    /// Asks for the memory of calls whose keys are about to be looked at one by one: of thousands under way, none is in a near cache.
    pub fn prefetch<'i>(&self, items: impl IntoIterator<Item = &'i Item>) {
        // The keys of a batch share their call.
        items.into_iter().filter(|item| item.at == 0).for_each(|item| self.table.prefetch(item.call.0));
    }

    /// What is known of a key that still waits.
    pub fn progress(&mut self, call: CallId, at: u32) -> Option<&mut Progress> {
        self.table.get_mut(call.0)?.progress.get_mut(at as usize)?.as_mut()
    }

    /// A write, unless nobody waits for it any more.
    #[inline]
    pub fn pending(&mut self, call: CallId, at: u32) -> Option<Pending<'_>> {
        let CallState { times, subject, progress, .. } = self.table.get_mut(call.0)?;
        let Subject::Write(ops) = subject else { return None };
        let (progress, op) = (progress.get_mut(at as usize)?.as_mut()?, ops.get_mut(at as usize)?);
        Some(Pending { times: *times, progress, op })
    }

    /// What a write of a call that is not done asks for.
    pub fn operation(&self, call: CallId, at: u32) -> Option<&Operation> {
        let Subject::Write(ops) = &self.table.get(call.0)?.subject else { return None };
        ops.get(at as usize)
    }

    /// A key of a read, unless nobody waits for it any more.
    #[inline]
    pub fn sought(&mut self, call: CallId, at: u32) -> Option<Sought<'_>> {
        let CallState { times, subject, progress, .. } = self.table.get_mut(call.0)?;
        let Subject::Read(keyspace, keys) = subject else { return None };
        let (progress, key) = (progress.get_mut(at as usize)?.as_mut()?, keys.get(at as usize)?);
        Some(Sought { times: *times, progress, keyspace: *keyspace, key })
    }

    /// All keys of a read that has just begun, with what is known of each.
    pub fn all_sought(&mut self, call: CallId) -> impl Iterator<Item = (&[u8], &mut Progress)> {
        let state = self.table.get_mut(call.0);
        let sought = state.and_then(|CallState { subject, progress, .. }| match subject {
            Subject::Read(_, keys) => Some(keys.iter().zip(progress.iter_mut().flatten())),
            Subject::Write(_) | Subject::Other => None,
        });
        sought.into_iter().flatten()
    }

    /// Settles a key of a read: its value stands there in a store's message, or there is none.
    #[inline]
    pub fn answered(&mut self, call: CallId, at: u32, message: &Bytes, place: Option<usize>) {
        self.settle(call, at, |results| match results {
            Completion::Got(result) => *result = Ok(place.and_then(|at| found(message, at)).map(Found::to_value)),
            Completion::GotMany(answers) => answers.answered(at, message, place),
            _ => {}
        });
    }

    /// Settles a write that was applied.
    pub fn written(&mut self, call: CallId, at: u32, written: Written) {
        self.settle(call, at, |results| match results {
            Completion::Written(result) => *result = Ok(written),
            Completion::WrittenMany(results) => results[at as usize] = Ok(written),
            _ => {}
        });
    }

    /// Settles a call that has no keys.
    pub fn told(&mut self, call: CallId, what: Completion) {
        self.settle(call, 0, |results| *results = what);
    }

    /// Settles a key that failed.
    pub fn fail(&mut self, call: CallId, at: u32, error: Error) {
        let unknown = error.outcome() == Outcome::Unknown;
        let told = self.settle(call, at, |results| match results {
            Completion::Got(result) => *result = Err(error),
            Completion::GotMany(answers) => answers.fail(at, error),
            Completion::Written(result) => *result = Err(error),
            Completion::WrittenMany(results) => results[at as usize] = Err(error),
            Completion::Map(result) => *result = Err(error),
            Completion::Stats(result) => *result = Err(error),
            Completion::Status(result) => *result = Err(error),
        });
        self.unknown += u64::from(told && unknown);
    }

    /// Puts in a key's result, once; the call is done with its last.
    #[inline]
    fn settle(&mut self, call: CallId, at: u32, put: impl FnOnce(&mut Completion)) -> bool {
        let Some(state) = self.table.get_mut(call.0) else { return false };
        if state.progress.get_mut(at as usize).and_then(Option::take).is_none() {
            return false;
        }
        put(&mut state.results);
        state.left -= 1;
        if state.left == 0 {
            self.close(call.0);
        }
        true
    }

    /// Settles one key with what its progress says.
    pub fn refuse(&mut self, call: CallId, at: u32, kind: fn(Box<Failure>) -> Error) {
        if let Some(failure) = self.failure(call, at) {
            self.fail(call, at, kind(failure));
        }
    }

    /// What the progress of a key that still waits says, as a failure.
    pub fn failure(&self, call: CallId, at: u32) -> Option<Box<Failure>> {
        let state = self.table.get(call.0)?;
        Some(state.progress.get(at as usize)?.as_ref()?.failure(state.writes()))
    }

    /// Ends the calls whose time is up; whether there were any.
    pub fn expire(&mut self, now_ns: u64) -> bool {
        let mut any = false;
        while self.deadlines.first_key_value().is_some_and(|(&at, _)| at <= now_ns) {
            let due = self.deadlines.pop_first().map(|(_, group)| group.calls).unwrap_or_default();
            due.into_iter().for_each(|id| self.end(CallId(id), Error::Deadline));
            any = true;
        }
        any
    }

    /// Ends a call: what is not settled fails.
    pub fn end(&mut self, call: CallId, kind: fn(Box<Failure>) -> Error) {
        let keys = self.table.get(call.0).map_or(0, |c| c.progress.len());
        (0..keys).for_each(|at| self.refuse(call, at as u32, kind));
    }

    /// Forgets a call: nobody waits for it.
    pub fn forget(&mut self, call: CallId) {
        if self.take(call.0).is_some() {
            self.table.release(call.0);
        }
    }

    /// Every call that is not done.
    pub fn all(&self) -> Vec<CallId> {
        self.table.iter().map(|(id, _)| CallId(id)).collect()
    }

    pub fn take_done(&mut self, out: &mut Vec<(CallId, Completion)>) {
        self.done.iter().for_each(|(call, _)| self.table.release(call.0));
        out.append(&mut self.done);
    }

    fn take(&mut self, id: u64) -> Option<CallState> {
        let state = self.table.take(id)?;
        self.held_bytes -= state.bytes;
        if let Some(group) = self.deadlines.get_mut(&state.times.deadline_ns) {
            group.left -= 1;
            let done = group.calls.len() - group.left;
            if group.left == 0 {
                self.deadlines.remove(&state.times.deadline_ns);
            } else if done > GROUP_DONE_MAX.max(group.left) {
                // Calls without an end all end together: their group would grow with every one ever made.
                group.calls.retain(|&id| self.table.get(id).is_some());
            }
        }
        Some(state)
    }

    fn close(&mut self, id: u64) {
        if let Some(state) = self.take(id) {
            self.done.push((CallId(id), state.results));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_that_are_done_are_not_kept_for_one_that_ends_at_the_same_time() {
        let mut calls = Calls::new();
        let open = |calls: &mut Calls| {
            let times = Times { since_ns: 0, deadline_ns: u64::MAX };
            calls.open(Subject::Other, Completion::Got(Ok(None)), 1, times, Cause::NotSent)
        };
        let slow = open(&mut calls);
        for _ in 0..10_000 {
            let call = open(&mut calls);
            calls.told(call, Completion::Got(Ok(None)));
            calls.take_done(&mut Vec::new());
        }
        assert!(calls.deadlines[&u64::MAX].calls.len() <= 2 * GROUP_DONE_MAX);
        assert!(calls.expire(u64::MAX), "the one that is left still ends in time");
        let mut done = Vec::new();
        calls.take_done(&mut done);
        assert_eq!((done.len(), done[0].0), (1, slow));
    }
}
