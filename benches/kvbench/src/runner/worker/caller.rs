//! A caller: a task that repeatedly takes a call from the schedule, makes it, and checks the result.
//!
//! Only the futures of a single get, put or delete are not boxed. This keeps the caller's own future small, which
//! matters with thousands of callers.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use smallvec::SmallVec;

use super::phase_state::PhaseState;
use super::schedule::ScheduledCall;
use crate::history::CallSpan;
use crate::target::{Failure, ReadResult, Target, VersionedValue};
use crate::workload::keys::Key;
use crate::workload::{PhaseKind, WorkloadOp};

mod atomic;
mod scan;
mod transaction;

/// Identifies a caller and its client.
#[derive(Debug, Clone, Copy)]
pub struct CallerId {
    /// Caller number, unique across all workers.
    pub number: u64,
    /// Number of the client that this caller uses.
    pub client: u64,
}

struct Caller<T> {
    state: Rc<PhaseState>,
    target: T,
    id: CallerId,
    /// The keys of the current call.
    key_numbers: SmallVec<u64, 1>,
    /// Number of values written while recording a history.
    writes: u64,
    /// Whether the current call has failed.
    has_failed: Cell<bool>,
}

/// Makes calls until the schedule ends.
pub async fn run<T: Target>(state: Rc<PhaseState>, target: T, id: CallerId) {
    let think_time = state.workload.think_time;
    let mut caller = Caller {
        state: state.clone(),
        target,
        id,
        key_numbers: SmallVec::new(),
        writes: 0,
        has_failed: Cell::new(false),
    };
    let mut now = Instant::now();
    while let Some(slot) = state.schedule.next(now).await {
        let op = state.next_op();
        caller.choose_keys(op, slot);
        // In a closed loop, a call starts when the previous one completed, so each call reads the clock only once.
        let scheduled = slot.scheduled.unwrap_or(now);
        if slot.scheduled.is_some() {
            now = state.on_started(scheduled);
        }
        let first = caller.key_numbers.first().copied().unwrap_or_default();
        let completed = match op {
            WorkloadOp::Get if slot.count == 1 => {
                let reply = caller.target.get(caller.key(first)).await;
                caller.on_get(first, now, &reply)
            }
            WorkloadOp::Get => Box::pin(caller.get_many(now)).await,
            WorkloadOp::Put | WorkloadOp::Insert if caller.is_recording() => Box::pin(caller.put_recorded(now)).await,
            WorkloadOp::Put | WorkloadOp::Insert if slot.count == 1 => {
                let reply = caller.target.put(caller.key(first), state.values.for_key(first)).await;
                caller.count_failed(&reply);
                Instant::now()
            }
            WorkloadOp::Put | WorkloadOp::Insert => Box::pin(caller.put_many()).await,
            WorkloadOp::Delete => caller.delete(first, now).await,
            WorkloadOp::ReadModifyWrite => Box::pin(caller.read_modify_write(first, now)).await,
            WorkloadOp::Cas => Box::pin(caller.replace_last_seen(first, now)).await,
            WorkloadOp::Increment => Box::pin(caller.increment(first, now)).await,
            WorkloadOp::Lock => Box::pin(caller.lock(first, now)).await,
            WorkloadOp::Transfer => Box::pin(caller.transfer(first)).await,
            WorkloadOp::Total => Box::pin(caller.check_total()).await,
            WorkloadOp::ListAppend => Box::pin(caller.use_lists(now)).await,
            WorkloadOp::Scan => {
                // YCSB E draws the length of each scan uniformly from 1 to 100.
                let drawn = || 1 + u64::from(state.chooser.borrow_mut().percent());
                let limit = if state.kind == PhaseKind::Scan { slot.count } else { drawn() };
                Box::pin(caller.scan(first, limit, now)).await
            }
        };
        if op == WorkloadOp::Insert {
            let mut keys = state.chooser.borrow_mut();
            caller.key_numbers.iter().for_each(|number| keys.mark_inserted(*number));
        }
        let keys = if op == WorkloadOp::Scan { slot.count } else { caller.key_numbers.len() as u64 };
        state.on_completed(keys, scheduled, completed);
        if !matches!(op, WorkloadOp::Get | WorkloadOp::Scan | WorkloadOp::Total) {
            state.counters.borrow_mut().write_latencies.record(completed.saturating_duration_since(scheduled));
        }
        if caller.has_failed.take() {
            state.counters.borrow_mut().failed_latencies.record(completed.saturating_duration_since(scheduled));
        }
        now = completed;
        if !think_time.is_zero() {
            Box::pin(tokio::time::sleep(think_time)).await;
            now = Instant::now();
        }
    }
}

impl<T: Target> Caller<T> {
    /// Chooses the keys of a call. When a history is recorded, a write batch is deduplicated: if a batch wrote a key
    /// twice, the history could not express which value wins.
    fn choose_keys(&mut self, op: WorkloadOp, slot: ScheduledCall) {
        let key_count = self.state.workload.keys;
        let mut keys = self.state.chooser.borrow_mut();
        self.key_numbers.clear();
        match op {
            _ if self.state.kind.is_sequential() => {
                self.key_numbers.extend((slot.first..slot.first + slot.count).map(|position| position % key_count));
            }
            WorkloadOp::Insert => self.key_numbers.extend((0..slot.count).map(|_| keys.next_insert())),
            WorkloadOp::Get | WorkloadOp::Put if slot.count != 1 => {
                self.key_numbers.extend((0..slot.count).map(|_| keys.choose()))
            }
            _ => self.key_numbers.push(keys.choose()),
        }
        if op != WorkloadOp::Get && self.is_recording() {
            self.key_numbers.sort_unstable();
            self.key_numbers.dedup();
        }
    }

    fn key(&self, number: u64) -> Key {
        self.state.formatter.key(number)
    }

    fn is_recording(&self) -> bool {
        self.state.history.is_some()
    }

    /// Returns a tag that no other write of the run has.
    fn next_tag(&mut self) -> String {
        self.writes += 1;
        let phase = self.state.kind.name().chars().next().unwrap_or('?');
        format!("{}{phase}{}.{}", self.id.number, self.state.interval_id, self.writes)
    }

    fn pairs(&self) -> Vec<(Key, Bytes)> {
        self.key_numbers.iter().map(|number| (self.key(*number), self.state.values.for_key(*number))).collect()
    }

    /// Checks the reply to a single get and returns the completion time.
    fn on_get(&self, number: u64, invoked: Instant, reply: &Result<Option<VersionedValue<Bytes>>, Failure>) -> Instant {
        let completed = Instant::now();
        let result =
            reply.as_ref().map(|value| value.as_ref().map(VersionedValue::borrowed)).map_err(|failure| *failure);
        self.check_read(number, self.span(invoked, completed), &result);
        completed
    }

    /// Reads the chosen keys and returns the completion time.
    async fn get_many(&mut self, invoked: Instant) -> Instant {
        let mut unanswered = self.key_numbers.iter();
        let keys = self.key_numbers.iter().map(|number| self.key(*number));
        let on_result = |completed: Instant, reply: ReadResult<'_>| {
            let number = unanswered.next();
            number.into_iter().for_each(|number| self.check_read(*number, self.span(invoked, completed), &reply));
        };
        let completed = self.target.get_many(keys, on_result).await;
        self.count_unanswered(self.key_numbers.len() - unanswered.len());
        completed
    }

    /// Writes the chosen keys and returns the completion time.
    async fn put_many(&mut self) -> Instant {
        let pairs = self.pairs();
        let replies = self.target.put_many(pairs).await;
        let completed = Instant::now();
        let mut answered = 0;
        for reply in replies.take(self.key_numbers.len()) {
            self.count_failed(&reply);
            answered += 1;
        }
        self.count_unanswered(answered);
        completed
    }

    /// Like `put_many`, but writes a unique value for each key and records the writes in the history.
    async fn put_recorded(&mut self, invoked: Instant) -> Instant {
        let mut pairs = Vec::new();
        for number in self.key_numbers.clone() {
            let key = self.key(number);
            let tag = self.next_tag();
            pairs.push((key, self.state.values.tagged(&tag, &key)));
        }
        let replies: Vec<_> = match pairs.as_slice() {
            [(key, value)] => vec![self.target.put(*key, value.clone()).await],
            _ => self.target.put_many(pairs.clone()).await.collect(),
        };
        let completed = Instant::now();
        self.count_unanswered(replies.len());
        let span = self.span(invoked, completed);
        for ((key, value), reply) in pairs.iter().zip(&replies) {
            self.count_failed(reply);
            if let Some(history) = &self.state.history {
                history.record_put(key, value, span, reply);
            }
        }
        completed
    }

    /// Deletes key `number` and returns the completion time.
    async fn delete(&mut self, number: u64, invoked: Instant) -> Instant {
        let key = self.key(number);
        let reply = self.target.delete(key).await;
        let completed = Instant::now();
        self.count_failed(&reply);
        if let Some(history) = &self.state.history {
            history.record_delete(&key, self.span(invoked, completed), &reply);
        }
        completed
    }

    fn span(&self, invoked: Instant, completed: Instant) -> CallSpan {
        CallSpan { client: self.id.client, invoked, completed }
    }

    fn count_failed<R>(&self, reply: &Result<R, Failure>) {
        if let Err(failure) = reply {
            self.has_failed.update(|has_failed| has_failed || *failure != Failure::Underreplicated);
            self.state.counters.borrow_mut().count(*failure);
        }
    }

    fn count_unanswered(&self, answered: usize) {
        let unanswered = self.key_numbers.len().saturating_sub(answered) as u64;
        self.state.counters.borrow_mut().errors.unanswered += unanswered;
    }

    /// Checks that a read returned a value that belongs to its key, and records the read in the history.
    fn check_read(&self, number: u64, span: CallSpan, reply: &ReadResult<'_>) {
        if self.state.has_lists {
            return self.record_list_read(number, span, reply);
        }
        match reply {
            Ok(Some(value)) => {
                let belongs = match self.state.has_counters || self.target.holds_counters() {
                    true => value.bytes.iter().all(u8::is_ascii_digit),
                    false => self.state.values.matches_key(value.bytes, number, || self.key(number)),
                };
                if !belongs {
                    self.state.counters.borrow_mut().errors.wrong += 1;
                }
            }
            Ok(None) if self.state.allow_absent => {}
            Ok(None) => self.state.counters.borrow_mut().errors.absent += 1,
            Err(_) => self.count_failed(reply),
        }
        if let Some(history) = &self.state.history {
            history.record_get(&self.key(number), span, reply);
        }
    }
}
