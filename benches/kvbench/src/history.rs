//! Records every call as a history that the `lincheck` linearizability checker can verify.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lincheck::{Expect, Kind, Op, Outcome, Step, Transaction};
use serde::{Deserialize, Serialize};

use crate::{CasResult, Expected, Failure, HeldLock, ListStep, ReadResult, TransactionResult};

/// The client that made a call, and the call's start and end times.
#[derive(Debug, Clone, Copy)]
pub struct CallSpan {
    /// Client number. A client batches the calls of all its callers, so a history identifies the client, not the
    /// caller.
    pub client: u64,
    /// Time at which the call started.
    pub invoked: Instant,
    /// Time at which the reply arrived.
    pub completed: Instant,
}

/// Operation counts and the longest unavailable periods of a history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct HistorySummary {
    /// Number of operations. A batch counts once per key.
    pub operations: u64,
    /// Operations that succeeded, or whose condition did not hold.
    pub acknowledged: u64,
    /// Operations that were definitely not applied.
    pub failed: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Number of events that the watcher received. They do not count as operations.
    #[serde(default)]
    pub events: u64,
    /// Longest time between two consecutive successful replies, in ms.
    pub longest_gap_ms: f64,
    /// Longest such gap within any one shard, in ms; 0 if shards were not recorded.
    pub longest_shard_gap_ms: f64,
}

/// Collects the operations of all worker threads into one history.
#[derive(Debug)]
pub struct Recorder {
    started: Instant,
    ops: Mutex<Vec<Op>>,
    transactions: Mutex<Vec<Transaction>>,
}

impl Default for Recorder {
    fn default() -> Self {
        Recorder { started: Instant::now(), ops: Mutex::default(), transactions: Mutex::default() }
    }
}

/// Returns the tag that identifies a value in a history: the bytes before its first space, unique to each write.
pub fn tag_of(value: &[u8]) -> String {
    let tag = value.split(|byte| *byte == b' ').next().unwrap_or_default();
    String::from_utf8_lossy(tag).into_owned()
}

impl Recorder {
    fn ops(&self) -> MutexGuard<'_, Vec<Op>> {
        self.ops.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn transactions(&self) -> MutexGuard<'_, Vec<Transaction>> {
        self.transactions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets each operation's shard to the result of `shard_of` for its key.
    pub fn assign_shards(&self, shard_of: impl Fn(&[u8]) -> Option<u64>) {
        for op in self.ops().iter_mut() {
            op.shard = shard_of(op.key.as_bytes());
        }
    }

    /// Returns the highest version that any operation has written or seen, for each key that has one.
    pub(crate) fn highest_versions(&self) -> BTreeMap<String, u64> {
        let mut highest = BTreeMap::new();
        for (key, version) in self.ops().iter().filter_map(|op| Some((&op.key, op.version()?))) {
            highest.entry(key.clone()).and_modify(|known| *known = version.max(*known)).or_insert(version);
        }
        highest
    }

    /// Summarizes the operations recorded so far. A transaction counts as one operation.
    pub fn summary(&self) -> HistorySummary {
        let as_op = |&Transaction { ret, outcome, .. }: &Transaction| Op { ret, outcome, ..Op::default() };
        let transactions: Vec<Op> = self.transactions().iter().map(as_op).collect();
        summarize(self.ops().iter().chain(&transactions))
    }

    /// Removes all operations and returns them, sorted by start time.
    pub fn take_ops(&self) -> Vec<Op> {
        let mut ops = std::mem::take(&mut *self.ops());
        ops.sort_by_key(|op| (op.call, op.client));
        ops
    }

    /// Removes all operations and transactions, and writes them as JSON lines.
    pub fn write(&self, mut to: impl io::Write) -> io::Result<()> {
        lincheck::write(&self.take_ops(), &mut to)?;
        lincheck::write_transactions(&std::mem::take(&mut *self.transactions()), to)
    }

    /// Records that the watcher received the event of a write, or of a delete if there is no `value`.
    pub fn record_event(&self, key: &[u8], value: Option<&[u8]>, version: u64, arrived: Instant) {
        let op = self.op(key, Kind::Event, CallSpan { client: 0, invoked: arrived, completed: arrived });
        self.ops().push(Op { value: value.map(tag_of), version: Some(version), ..op });
    }

    fn op(&self, key: &[u8], kind: Kind, span: CallSpan) -> Op {
        Op {
            client: span.client,
            key: String::from_utf8_lossy(key).into_owned(),
            kind,
            call: self.elapsed_ns(span.invoked),
            ret: Some(self.elapsed_ns(span.completed)),
            ..Op::default()
        }
    }

    /// Returns the nanoseconds from the recorder's creation to `when`.
    fn elapsed_ns(&self, when: Instant) -> u64 {
        u64::try_from(when.duration_since(self.started).as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records a get and its result.
    pub(crate) fn record_get(&self, key: &[u8], span: CallSpan, reply: &ReadResult<'_>) {
        let mut op = self.op(key, Kind::Get, span);
        match reply {
            Ok(Some(value)) => {
                op.value = Some(tag_of(value.bytes));
                op.version = Some(value.version);
            }
            Ok(None) => {}
            Err(_) => op.outcome = Outcome::Failed,
        }
        self.ops().push(op);
    }

    /// Records a put and its version.
    pub(crate) fn record_put(&self, key: &[u8], value: &[u8], span: CallSpan, reply: &Result<u64, Failure>) {
        let mut op = self.op(key, Kind::Put, span);
        op.value = Some(tag_of(value));
        self.ops().push(with_outcome(op, reply));
    }

    /// Records a delete and its version.
    pub(crate) fn record_delete(&self, key: &[u8], span: CallSpan, reply: &Result<u64, Failure>) {
        let op = self.op(key, Kind::Delete, span);
        self.ops().push(with_outcome(op, reply));
    }

    /// Records a compare-and-set that writes the value with `tag`, or that deletes the key if there is no tag.
    pub(crate) fn record_cas(
        &self,
        key: &[u8],
        expected: &Expected,
        tag: Option<String>,
        span: CallSpan,
        reply: &CasResult,
    ) {
        let expect = Some(match expected {
            Expected::Absent => Expect::Absent,
            Expected::Version(version) => Expect::Version(*version),
            Expected::Value(value) => Expect::Value(tag_of(value)),
        });
        let op = Op { value: tag, expect, ..self.op(key, Kind::Cas, span) };
        self.ops().push(match *reply {
            Ok(Ok(version)) => with_outcome(op, &Ok(version)),
            Ok(Err(version)) => Op { outcome: Outcome::Mismatch, version, ..op },
            Err(failure) => with_outcome(op, &Err(failure)),
        });
    }

    /// Records an increment by 1, with its sum and version.
    pub(crate) fn record_increment(&self, key: &[u8], span: CallSpan, reply: &Result<(i64, u64), Failure>) {
        let value = reply.ok().map(|(sum, _)| sum.to_string());
        let op = Op { value, delta: Some(1), ..self.op(key, Kind::Increment, span) };
        self.ops().push(with_outcome(op, &reply.map(|(_, version)| version)));
    }

    /// Records a transaction on lists. A plain get or append of a list is a transaction with one step.
    pub(crate) fn record_transaction(&self, steps: &[ListStep], span: CallSpan, reply: &TransactionResult) {
        // An element that is no number counts as 0, which no caller appends.
        let parse = |list: &Bytes| {
            String::from_utf8_lossy(list).split_whitespace().map(|element| element.parse().unwrap_or(0)).collect()
        };
        let step = |(at, step): (usize, &ListStep)| {
            let key = String::from_utf8_lossy(&step.key).into_owned();
            match step.element {
                Some(value) => Some(Step::Append { key, value }),
                None => {
                    Some(Step::Read { key, list: reply.as_ref().ok()?.get(at)?.as_ref().map_or_else(Vec::new, parse) })
                }
            }
        };
        let steps = steps.iter().enumerate().filter_map(step).collect();
        let reply = reply.as_ref().map(|_| 0).map_err(|failure| *failure);
        let Op { client, call, ret, outcome, .. } = with_outcome(self.op(b"", Kind::Put, span), &reply);
        self.transactions().push(Transaction { client, steps, call, ret, outcome });
    }

    /// Records the acquire, the write, the release and the possible expiry of a lock as compare-and-sets of its key.
    ///
    /// The protected key is in the lock's shard, so its write can stand for a rewrite of the owner. `lincheck` then
    /// requires its version to lie between this holder's token and the next holder's.
    /// Records what the holder of a lock did. `owner` is unique to this acquisition.
    pub(crate) fn record_lock(&self, key: &[u8], owner: &str, ttl: Duration, span: CallSpan, lock: &HeldLock) {
        let during = |invoked, completed| CallSpan { invoked, completed, ..span };
        let is_held = Expected::Value(Bytes::from(owner.to_owned()));
        let tag = || Some(owner.to_owned());
        self.record_cas(key, &Expected::Absent, tag(), during(span.invoked, lock.acquired), &Ok(Ok(lock.token)));
        // A mismatch reports the real version of the lock's key, which this history does not follow.
        let write = lock.write.map(|write| write.map_err(|_| None));
        self.record_cas(key, &is_held, tag(), during(lock.acquired, lock.written), &write);
        // After a failed release, the client tries again in the background.
        let release = lock.release.map_err(|_| Failure::Unknown);
        self.record_cas(key, &is_held, None, during(lock.written, span.completed), &release);
        if !matches!(release, Ok(Ok(_))) {
            // The cluster's clock may differ a little from this one.
            let expiry = span.invoked + ttl * 9 / 10;
            self.record_cas(key, &is_held, None, during(expiry, expiry), &Err(Failure::Unknown));
        }
    }
}

/// Fills in a write's outcome from its reply. A write with an unknown outcome has no return time.
fn with_outcome(mut op: Op, reply: &Result<u64, Failure>) -> Op {
    match reply {
        Ok(version) => op.version = Some(*version),
        Err(Failure::Applied | Failure::Underreplicated) => {}
        Err(Failure::NotApplied) => op.outcome = Outcome::Failed,
        Err(Failure::Unknown) => (op.outcome, op.ret) = (Outcome::Unknown, None),
    }
    op
}

fn summarize<'a>(ops: impl Iterator<Item = &'a Op>) -> HistorySummary {
    let (events, ops): (Vec<&Op>, Vec<&Op>) = ops.partition(|op| op.kind == Kind::Event);
    let count = |outcome| ops.iter().filter(|op| op.outcome == outcome).count() as u64;
    let mut shards: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    let mut all = Vec::new();
    for op in ops.iter().filter(|op| op.outcome == Outcome::Ok) {
        all.extend(op.ret);
        if let Some(shard) = op.shard {
            shards.entry(shard).or_default().extend(op.ret);
        }
    }
    HistorySummary {
        operations: ops.len() as u64,
        acknowledged: count(Outcome::Ok) + count(Outcome::Mismatch),
        failed: count(Outcome::Failed),
        unknown: count(Outcome::Unknown),
        events: events.len() as u64,
        longest_gap_ms: longest_gap_ms(all),
        longest_shard_gap_ms: shards.into_values().map(longest_gap_ms).fold(0.0, f64::max),
    }
}

/// Returns the largest gap, in ms, between consecutive `times`, which are in nanoseconds.
fn longest_gap_ms(mut times: Vec<u64>) -> f64 {
    times.sort_unstable();
    let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
    gaps.max().unwrap_or_default() as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::VersionedValue;

    #[test]
    fn lincheck_reads_the_recorded_history() {
        let history = Recorder::default();
        let key = Bytes::from("k1");
        let value = Bytes::from("3.1 k1 filler");
        let start = history.started;
        let t = |ms| start + Duration::from_millis(ms);
        let span = |from, until| CallSpan { client: 3, invoked: t(from), completed: t(until) };
        history.record_put(&key, &value, span(0, 1), &Ok(9));
        history.record_get(&key, span(2, 3), &Ok(Some(VersionedValue { bytes: &value, version: 9 })));
        history.record_put(&key, &Bytes::from("3.2 k1"), span(4, 5), &Err(Failure::Unknown));
        let mut lines = Vec::new();
        history.write(&mut lines).unwrap();
        let read = lincheck::read(lines.as_slice()).unwrap();
        assert_eq!(read.len(), 3);
        assert_eq!(read[1].value.as_deref(), Some("3.1"));
        assert_eq!(read[2].ret, None);
        assert!(lincheck::check(&read).is_ok());
    }

    #[test]
    fn lock_history_is_valid_only_with_exclusion_and_fencing() {
        // The first holder acquires its lock of 100 ms at time 0 with token 10, and learns at 200 ms that it is lost.
        let is_valid = |first_write: CasResult, second_ms: u64, second_token: u64| {
            let history = Recorder::default();
            let start = history.started;
            let t = |ms| start + Duration::from_millis(ms);
            let hold = |owner, from, until, token, write, release| {
                let lock = HeldLock { token, acquired: t(from + 1), write, written: t(until - 1), release };
                let span = CallSpan { client: 1, invoked: t(from), completed: t(until) };
                history.record_lock(b"k", owner, Duration::from_millis(100), span, &lock);
            };
            hold("first", 0, 200, 10, first_write, Ok(Err(None)));
            hold("second", second_ms, second_ms + 5, second_token, Ok(Ok(21)), Ok(Ok(0)));
            lincheck::check(&history.take_ops()).is_ok()
        };
        assert!(is_valid(Ok(Ok(11)), 150, 20) && is_valid(Ok(Err(Some(23))), 150, 20));
        assert!(!is_valid(Ok(Ok(11)), 50, 20), "the second holder came before the expiry");
        assert!(!is_valid(Ok(Err(None)), 150, 9), "the token fell");
        assert!(!is_valid(Ok(Ok(22)), 150, 20), "the first holder wrote after the second");
    }

    #[test]
    fn gaps_are_reported_overall_and_per_shard() {
        let history = Recorder::default();
        let start = history.started;
        let wrote = |key: &'static str, ms, reply| {
            let at = start + Duration::from_millis(ms);
            let span = CallSpan { client: 1, invoked: at, completed: at };
            history.record_put(&Bytes::from(key), &Bytes::from(format!("{ms} {key}")), span, &reply);
        };
        wrote("a", 0, Ok(1));
        wrote("b", 10, Ok(1));
        wrote("a", 15, Err(Failure::Unknown));
        wrote("b", 17, Err(Failure::NotApplied));
        wrote("b", 30, Ok(2));
        wrote("a", 45, Ok(2));
        history.assign_shards(|key| key.first().map(|byte| u64::from(*byte)));
        let summary = history.summary();
        assert_eq!((summary.operations, summary.acknowledged, summary.failed, summary.unknown), (6, 4, 1, 1));
        assert_eq!((summary.longest_gap_ms, summary.longest_shard_gap_ms), (20.0, 45.0));
    }
}
