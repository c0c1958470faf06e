//! The table of pending calls: their payloads, per-key progress, partial results and deadlines.

mod eventual;
mod overload;

use crate::call::arena::Arena;
use crate::call::deadlines::Deadlines;
use crate::call::eventual::EventualCall;
use crate::call::get::{GetCounts, ReadKey};
use crate::call::keys::Keys;
use crate::call::queued_key::QueuedKey;
use crate::call::{Admission, CallId, Commit, Completion, ReadSource, SMALL_BYTES_MAX, WriteAck};
use crate::conns::diagnosis::Diagnosis;
use crate::error::{Cause, Error, Failure};
use crate::overload::{End, Overload, QueueId};
use crate::slab::Slab;
use crate::stats::calls::{CallKind, CallStats};
use bytes::Bytes;
use ringkv_wire::command::{decode_results, step_count};
use ringkv_wire::entry::Operation;
use ringkv_wire::ids::{KeyspaceId, NodeId, ShardId, StoreId};
use ringkv_wire::msg::client::{ReadLevel, WriteResult, value_at};
use ringkv_wire::prefetch::prefetch_ahead;
use ringkv_wire::status::{Outcome, Status};
use ringkv_wire::value::Value;
use smallvec::SmallVec;

/// Sentinel for an unknown shard. No pool has enough shards to use this ID.
const NO_SHARD: ShardId = ShardId(u32::MAX);

/// The progress of one pending key. Limited to 20 bytes, so that thousands of them fit in the CPU caches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyProgress {
    /// The key's shard, or [`NO_SHARD`] if the key has not been routed.
    pub shard: ShardId,
    /// The target of the last attempt. The node ID is 0 if there is none.
    last_store: (NodeId, u16),
    pub attempts: u16,
    pub cause: Cause,
    /// The last refusal before the latest attempt. A deadline often cuts that attempt short.
    refusal: Option<Status>,
    /// True while an attempt is waiting for its reply.
    pub in_flight: bool,
    /// True if an attempt ended without a definite rejection.
    pub maybe_applied: bool,
}

const _: () = assert!(size_of::<Option<KeyProgress>>() <= 20);

impl KeyProgress {
    fn new(cause: Cause) -> KeyProgress {
        let (last_store, refusal) = Default::default();
        KeyProgress { shard: NO_SHARD, last_store, attempts: 0, cause, refusal, in_flight: false, maybe_applied: false }
    }

    /// Records the store that the key is meant for.
    pub fn set_store(&mut self, store: StoreId) {
        self.last_store = (store.node, store.store);
    }

    /// Records an attempt sent to `store`. Returns the number of earlier attempts.
    #[inline]
    pub fn begin_attempt(&mut self, store: StoreId) -> u16 {
        let before = self.attempts;
        self.last_store = (store.node, store.store);
        self.attempts = before.saturating_add(1);
        if let Cause::Replied(status) = self.cause {
            self.refusal = Some(status);
        }
        self.cause = Cause::NoReply;
        self.in_flight = true;
        before
    }

    fn failure(&self, writes: bool) -> Box<Failure> {
        let unknown = writes && (self.in_flight || self.maybe_applied);
        Box::new(Failure {
            shard: (self.shard != NO_SHARD).then_some(self.shard),
            store: (self.last_store.0.0 > 0).then_some(StoreId { node: self.last_store.0, store: self.last_store.1 }),
            attempts: self.attempts,
            refusal: self.refusal.filter(|&status| self.cause != Cause::Replied(status)),
            ..Failure::new(if unknown { Outcome::Unknown } else { Outcome::NotApplied }, self.cause)
        })
    }
}

/// A call's submission time and deadline on the boot clock, and its kind.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallTimes {
    pub start_ns: u64,
    pub deadline_ns: u64,
    /// True if the stores must refuse the call's writes after the deadline.
    pub expires: bool,
    /// See [`Call::omits_values`](crate::Call::omits_values).
    pub omits_values: bool,
    /// The kind under which the statistics count the call, if they do.
    pub kind: Option<CallKind>,
    pub admission: Admission,
    /// The queue of overload control in which the call counts.
    pub queue: Option<QueueId>,
}

impl CallTimes {
    #[inline]
    pub fn new(start_ns: u64, timeout_ms: u64, kind: Option<CallKind>) -> CallTimes {
        let deadline_ns = start_ns.saturating_add(timeout_ms.saturating_mul(1_000_000));
        let admission = Admission::Checked;
        CallTimes { start_ns, deadline_ns, expires: false, omits_values: false, kind, admission, queue: None }
    }

    #[inline]
    pub fn timeout_ns(&self) -> u64 {
        self.deadline_ns.saturating_sub(self.start_ns)
    }

    #[inline]
    fn is_single_get(&self) -> bool {
        matches!(self.kind, Some(CallKind::Get | CallKind::EventualRead))
    }
}

/// The keys and values of a call. They stay in the table until the call ends, because a retry needs them.
#[derive(Debug)]
pub(crate) enum Payload {
    /// The keys of a strong read, or the key of an eventual get in its compact form.
    Read(KeyspaceId, Keys, ReadLevel),
    /// The operations of a write. A single operation is stored inline.
    Write(SmallVec<Operation, 1>),
    /// The one operation of a call to an eventual keyspace.
    Eventual(Box<EventualCall>),
    /// A query, or a map, stats or status call. It is tracked as if it had one key.
    Other,
}

#[derive(Debug)]
struct CallState {
    times: CallTimes,
    payload: Payload,
    /// The completion for the caller, filled in key by key.
    results: Completion,
    /// One entry per key, or `None` once the key has its result.
    progress: SmallVec<Option<KeyProgress>, 1>,
    remaining: usize,
    /// The call's share of `CallTable::pending_bytes`.
    bytes: usize,
    deadline_group: u64,
}

impl CallState {
    /// Records that a key gets its result. Returns false if it has one already.
    #[inline]
    fn end_key(&mut self, at: u32) -> bool {
        let was_pending = self.progress.get_mut(at as usize).and_then(Option::take).is_some();
        self.remaining -= usize::from(was_pending);
        was_pending
    }

    fn is_write(&self) -> bool {
        match &self.payload {
            Payload::Write(_) => true,
            Payload::Eventual(call) => call.update().is_some(),
            Payload::Read(..) | Payload::Other => false,
        }
    }
}

/// A view of a read key that has no result yet.
pub(crate) struct PendingRead<'c> {
    pub times: CallTimes,
    pub progress: &'c mut KeyProgress,
    pub keyspace: KeyspaceId,
    pub key: &'c [u8],
    pub level: ReadLevel,
}

/// A view of a write that has no result yet.
pub(crate) struct PendingWrite<'c> {
    pub times: CallTimes,
    pub progress: &'c mut KeyProgress,
    pub op: &'c mut Operation,
}

/// All pending calls, and the completions that the driver has not collected yet.
#[derive(Debug)]
pub(crate) struct CallTable {
    table: Slab<CallState>,
    deadlines: Deadlines,
    gets: GetCounts,
    /// The memory of the small calls and of the large calls.
    pending_bytes: [usize; 2],
    /// The number of keys that failed with an unknown outcome.
    unknown_outcomes: u64,
    done: Vec<(CallId, Completion)>,
    arena: Arena,
    /// The connection errors, which explain why calls fail.
    pub diagnosis: Diagnosis,
    pub stats: CallStats,
    pub overload: Overload,
    /// The time of the latest reply or poll, which the statistics take as the end of a call.
    pub now_ns: u64,
}

impl CallTable {
    pub fn new(is_patient: bool) -> CallTable {
        CallTable {
            table: Slab::new(),
            deadlines: Deadlines::new(),
            gets: GetCounts::default(),
            pending_bytes: [0; 2],
            unknown_outcomes: 0,
            done: Vec::new(),
            arena: Arena::default(),
            diagnosis: Diagnosis::default(),
            stats: CallStats::default(),
            overload: Overload::new(is_patient),
            now_ns: 0,
        }
    }

    /// Adds a call whose keys are all pending. A call without keys completes immediately.
    ///
    /// `results` must have one slot per key. `cause` is reported for keys that fail before their first attempt.
    #[inline]
    pub fn open(
        &mut self,
        payload: Payload,
        results: Completion,
        bytes: usize,
        times: CallTimes,
        cause: Cause,
    ) -> CallId {
        let keys = match &payload {
            Payload::Read(_, keys, _) => keys.len(),
            Payload::Write(ops) => ops.len(),
            Payload::Eventual(_) | Payload::Other => 1,
        };
        let first = Some(KeyProgress::new(cause));
        let progress = if keys == 1 { SmallVec::inline([first]) } else { smallvec::from_elem(first, keys) };
        let deadline_group = self.deadlines.group_for(times.deadline_ns);
        let state = || CallState { times, payload, results, progress, remaining: keys, bytes, deadline_group };
        let id = self.table.insert_with(state);
        self.on_opened(id, deadline_group, bytes, times);
        if keys == 0 {
            self.finish(id);
        }
        CallId(id)
    }

    /// Like [`Self::open`] for a get whose shard is known. The state is built in its slot, and never moved.
    #[inline]
    pub fn open_get(
        &mut self,
        shard: ShardId,
        keyspace: KeyspaceId,
        key: ReadKey,
        level: ReadLevel,
        bytes: usize,
        times: CallTimes,
    ) -> CallId {
        let deadline_group = self.deadlines.group_for(times.deadline_ns);
        let id = self.table.insert_with(|| CallState {
            times,
            payload: Payload::Read(keyspace, key.into(), level),
            results: Completion::Get(Ok(None)),
            progress: SmallVec::inline([Some(KeyProgress { shard, ..KeyProgress::new(Cause::NotSent) })]),
            remaining: 1,
            bytes,
            deadline_group,
        });
        self.on_opened(id, deadline_group, bytes, times);
        CallId(id)
    }

    #[inline]
    fn on_opened(&mut self, id: u64, deadline_group: u64, bytes: usize, times: CallTimes) {
        self.deadlines.add(deadline_group, id);
        self.pending_bytes[usize::from(bytes > SMALL_BYTES_MAX)] += bytes;
        self.gets.pending += usize::from(times.is_single_get());
    }

    pub fn unknown_outcomes(&self) -> u64 {
        self.unknown_outcomes
    }

    pub fn pending_bytes(&self) -> [usize; 2] {
        self.pending_bytes
    }

    /// Returns the number of pending calls and the number of their keys that have no result yet.
    pub fn pending_counts(&self) -> (usize, usize) {
        self.table.iter().fold((0, 0), |(calls, keys), (_, call)| (calls + 1, keys + call.remaining))
    }

    /// Returns the earliest call deadline, or 0 if completions are waiting to be collected.
    pub fn next_deadline_ns(&self) -> u64 {
        if self.done.is_empty() { self.deadlines.next_ns() } else { 0 }
    }

    /// Prefetches the call state for `items`. With thousands of pending calls, it is unlikely to be in the CPU caches.
    #[inline]
    pub fn prefetch<'i>(&self, items: impl IntoIterator<Item = &'i QueuedKey>) {
        // The keys of a multi-key call share their call state, so only the first key triggers a prefetch.
        items.into_iter().filter(|item| item.index == 0).for_each(|item| self.table.prefetch(item.call.0));
    }

    /// Returns the progress of a key, or `None` if the key is no longer pending.
    #[inline]
    pub fn progress(&mut self, call: CallId, at: u32) -> Option<&mut KeyProgress> {
        self.table.get_mut(call.0)?.progress.get_mut(at as usize)?.as_mut()
    }

    /// Returns a write, or `None` if it is no longer pending.
    #[inline]
    pub fn pending_write(&mut self, call: CallId, at: u32) -> Option<PendingWrite<'_>> {
        let CallState { times, payload, progress, .. } = self.table.get_mut(call.0)?;
        let Payload::Write(ops) = payload else { return None };
        let progress = progress.get_mut(at as usize)?.as_mut()?;
        let op = ops.get_mut(at as usize)?;
        Some(PendingWrite { times: *times, progress, op })
    }

    /// Returns operation number `at` of a pending write call.
    #[inline]
    pub fn operation(&self, call: CallId, at: u32) -> Option<&Operation> {
        let Payload::Write(ops) = &self.table.get(call.0)?.payload else { return None };
        ops.get(at as usize)
    }

    /// Returns the keyspace of a key whose call is pending.
    pub fn keyspace(&self, call: CallId, at: u32) -> Option<KeyspaceId> {
        match &self.table.get(call.0)?.payload {
            Payload::Read(keyspace, ..) => Some(*keyspace),
            Payload::Write(ops) => ops.get(at as usize).map(|op| op.keyspace),
            Payload::Eventual(call) => Some(call.keyspace),
            Payload::Other => None,
        }
    }

    /// Returns a read key, or `None` if it is no longer pending.
    #[inline]
    pub fn pending_read(&mut self, call: CallId, at: u32) -> Option<PendingRead<'_>> {
        let CallState { times, payload, progress, .. } = self.table.get_mut(call.0)?;
        let Payload::Read(keyspace, keys, level) = payload else { return None };
        let progress = progress.get_mut(at as usize)?.as_mut()?;
        let key = keys.get(at as usize)?;
        Some(PendingRead { times: *times, progress, keyspace: *keyspace, key, level: *level })
    }

    /// Iterates over the keys of a read and their progress. Valid only while none of the keys has a result.
    #[inline]
    pub fn pending_reads(&mut self, call: CallId) -> impl Iterator<Item = (&[u8], &mut KeyProgress)> {
        let state = self.table.get_mut(call.0);
        let reads = state.and_then(|CallState { payload, progress, .. }| match payload {
            Payload::Read(_, keys, _) => Some(keys.iter().zip(progress.iter_mut().flatten())),
            Payload::Write(_) | Payload::Eventual(_) | Payload::Other => None,
        });
        reads.into_iter().flatten()
    }

    /// Completes a read key with the value at `offset` in `message`. `None` means that the key is absent.
    #[inline]
    pub fn complete_read(
        &mut self,
        call: CallId,
        at: u32,
        message: &Bytes,
        offset: Option<usize>,
        source: &ReadSource,
    ) {
        let Some(state) = self.table.get_mut(call.0) else { return };
        // The result of a single get goes directly to the completions.
        if state.times.kind == Some(CallKind::Get) {
            self.stats.record_get(CallKind::Get, self.now_ns.saturating_sub(state.times.start_ns));
            let found = offset.and_then(|at| value_at(message, at)).map(|(version, value, ttl)| {
                let is_small = value.len() <= Arena::COPY_BYTES_MAX;
                let value = if is_small { self.arena.copy(value) } else { message.slice_ref(value) };
                Value { value, version, ttl }
            });
            self.done.push((call, Completion::Get(Ok(found))));
            prefetch_ahead(self.done.last());
            self.gets.done += 1;
            return self.remove(call.0, End::Served);
        }
        if !state.end_key(at) {
            return;
        }
        if let Completion::GetMany(values) = &mut state.results {
            values.set_value(at, message, offset, source);
            if values.exceeds_limit() && state.remaining > 0 {
                return self.abort(call, |_| Error::ResultLimit);
            }
        }
        if state.remaining == 0 {
            self.finish(call.0);
        }
    }

    /// Completes a write that was applied.
    pub fn complete_write(&mut self, call: CallId, at: u32, result: &WriteResult) {
        let Some(state) = self.table.get(call.0) else { return };
        if matches!(state.results, Completion::Atomic(_)) {
            return self.complete_atomic(call, result);
        }
        let ack = WriteAck { version: result.version };
        self.complete_key(call, at, |results| match results {
            Completion::Write(result) => *result = Ok(ack),
            Completion::WriteMany(results) => results[at as usize] = Ok(ack),
            _ => {}
        });
    }

    fn complete_atomic(&mut self, call: CallId, result: &WriteResult) {
        let steps = self.operation(call, 0).map_or(0, |op| step_count(&op.value));
        match decode_results(result.output.clone(), steps) {
            Ok(results) => self.complete(call, Completion::Atomic(Ok(Commit { version: result.version, results }))),
            Err(_) => self.fail_applied(call, 0),
        }
    }

    /// Fails a write that was applied, but whose result is not available.
    pub fn fail_applied(&mut self, call: CallId, at: u32) {
        if let Some(mut failure) = self.failure(call, at) {
            failure.outcome = Outcome::Applied;
            failure.cause = Cause::Replied(Status::ResultEvicted);
            self.fail(call, at, Error::ResultEvicted(failure));
        }
    }

    /// Completes a call that has a single result.
    pub fn complete(&mut self, call: CallId, completion: Completion) {
        self.complete_key(call, 0, |results| *results = completion);
    }

    /// Completes a key with `error`.
    pub fn fail(&mut self, call: CallId, at: u32, error: Error) {
        let unknown = error.outcome() == Outcome::Unknown;
        let completed = self.complete_key(call, at, |results| match results {
            Completion::Get(result) => *result = Err(error),
            Completion::GetMany(values) => values.set_error(at, error),
            Completion::Write(result) => *result = Err(error),
            Completion::WriteMany(results) => results[at as usize] = Err(error),
            Completion::Atomic(result) => *result = Err(error),
            Completion::Eventual(result) => *result = Err(error),
            Completion::Query(result) => *result = Err(error),
            Completion::Map(result) => *result = Err(error),
            Completion::Stats(result) => *result = Err(error),
            Completion::Status(result) => *result = Err(error),
        });
        self.unknown_outcomes += u64::from(completed && unknown);
    }

    /// Stores a key's result using `put`, and finishes the call after its last key. Returns false, without calling
    /// `put`, if the key is no longer pending.
    #[inline]
    fn complete_key(&mut self, call: CallId, at: u32, put: impl FnOnce(&mut Completion)) -> bool {
        let Some(state) = self.table.get_mut(call.0) else { return false };
        if !state.end_key(at) {
            return false;
        }
        put(&mut state.results);
        if state.remaining == 0 {
            self.finish(call.0);
        }
        true
    }

    /// Fails a key with an error of the given `kind`, built from the key's progress.
    pub fn fail_with(&mut self, call: CallId, at: u32, kind: impl Fn(Box<Failure>) -> Error) {
        if let Some(failure) = self.failure(call, at) {
            self.fail(call, at, kind(failure));
        }
    }

    /// Describes a pending key's progress as a [`Failure`].
    pub fn failure(&self, call: CallId, at: u32) -> Option<Box<Failure>> {
        let state = self.table.get(call.0)?;
        let mut failure = state.progress.get(at as usize)?.as_ref()?.failure(state.is_write());
        self.diagnosis.explain(&mut failure);
        if failure.cause == Cause::Replied(Status::OverLimit) {
            failure.size_limit = self.keyspace(call, at).and_then(|keyspace| self.diagnosis.size_limit(keyspace));
        }
        Some(failure)
    }

    /// Fails the calls whose deadline has passed. Returns true if there were any.
    pub fn expire(&mut self, now_ns: u64) -> bool {
        let mut any = false;
        while let Some(due) = self.deadlines.pop_due(now_ns) {
            due.into_iter().for_each(|id| self.abort(CallId(id), Error::Deadline));
            any = true;
        }
        any
    }

    /// Ends a call by failing all of its keys that have no result yet.
    pub fn abort(&mut self, call: CallId, kind: impl Fn(Box<Failure>) -> Error) {
        let keys = self.table.get(call.0).map_or(0, |c| c.progress.len());
        (0..keys).for_each(|at| self.fail_with(call, at as u32, &kind));
    }

    /// Removes a call without producing a completion.
    pub fn cancel(&mut self, call: CallId) {
        if let Some(state) = self.table.get(call.0) {
            self.stats.cancelled += u64::from(state.times.kind.is_some());
            self.remove(call.0, End::Other);
            self.table.release(call.0);
        }
    }

    /// Returns the IDs of all pending calls.
    pub fn all(&self) -> Vec<CallId> {
        self.table.iter().map(|(id, _)| CallId(id)).collect()
    }

    /// Moves all completions to `out`. Only now may their slots be reused; see [`CallId::slot`].
    pub fn drain_completions(&mut self, out: &mut Vec<(CallId, Completion)>) {
        self.gets.done = 0;
        self.done.iter().for_each(|(call, _)| self.table.release(call.0));
        if out.is_empty() { std::mem::swap(out, &mut self.done) } else { out.append(&mut self.done) }
    }

    pub fn gets(&self) -> &GetCounts {
        &self.gets
    }

    /// Like [`Self::drain_completions`], but keeps the newest `deferred` ones, which is at most [`GetCounts::done`].
    pub fn drain_early_completions(&mut self, deferred: usize, out: &mut Vec<(CallId, Completion)>) {
        if deferred == 0 {
            return self.drain_completions(out);
        }
        self.gets.done = deferred;
        let early = self.done.drain(..self.done.len() - deferred);
        early.as_slice().iter().for_each(|(call, _)| self.table.release(call.0));
        out.extend(early);
    }

    /// Drops the state of a call. Its slot stays reserved.
    #[inline]
    fn remove(&mut self, id: u64, end: End) {
        let Some(&CallState { times, bytes, deadline_group, .. }) = self.table.get(id) else { return };
        self.table.clear(id);
        self.overload.on_ended(self.now_ns, &times, bytes, end);
        self.pending_bytes[usize::from(bytes > SMALL_BYTES_MAX)] -= bytes;
        self.gets.pending -= usize::from(times.is_single_get());
        self.deadlines.on_ended(deadline_group, |call| self.table.get(call).is_some());
    }

    fn finish(&mut self, id: u64) {
        if let Some(state) = self.table.get_mut(id) {
            let mut end = End::Other;
            if let Some(kind) = state.times.kind {
                let error = kind.error_of(&state.results);
                self.stats.record(kind, error.as_ref(), self.now_ns.saturating_sub(state.times.start_ns));
                end = End::of(error.as_ref());
            }
            self.gets.done += usize::from(state.times.is_single_get());
            self.done.push((CallId(id), std::mem::replace(&mut state.results, Completion::Get(Ok(None)))));
            self.remove(id, end);
        }
    }

    /// Records how a key's last attempt ended.
    pub fn record_attempt(&mut self, call: CallId, at: u32, cause: Cause, maybe_applied: bool) {
        if let Some(progress) = self.progress(call, at) {
            progress.in_flight = false;
            progress.cause = cause;
            progress.maybe_applied |= maybe_applied;
        }
        if let Some(state) = self.table.get_mut(call.0) {
            self.overload.on_failed_attempt(self.now_ns, &mut state.times, state.bytes, cause);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_group_drops_completed_calls() {
        let mut calls = CallTable::new(false);
        let open = |calls: &mut CallTable| {
            let times = CallTimes::new(0, u64::MAX, None);
            calls.open(Payload::Other, Completion::Get(Ok(None)), 1, times, Cause::NotSent)
        };
        let slow = open(&mut calls);
        for _ in 0..10_000 {
            let call = open(&mut calls);
            calls.complete(call, Completion::Get(Ok(None)));
            calls.drain_completions(&mut Vec::new());
        }
        assert!(calls.deadlines.is_compact());
        assert!(calls.expire(u64::MAX), "the remaining call must still expire");
        let mut done = Vec::new();
        calls.drain_completions(&mut done);
        assert_eq!((done.len(), done[0].0), (1, slow));
    }
}
