//! Records every call as a history that the `lincheck` linearizability checker can verify.

use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

use bytes::Bytes;
use lincheck::{Kind, Op, Outcome};
use serde::{Deserialize, Serialize};

use crate::targets::{Failure, ReadResult};

/// Collects the operations of all worker threads into one history.
#[derive(Debug)]
pub struct Recorder {
    started: Instant,
    ops: Vec<Op>,
}

impl Default for Recorder {
    fn default() -> Self {
        Recorder { started: Instant::now(), ops: Vec::new() }
    }
}

/// Returns the tag that identifies a value in a history: the bytes before its first space, unique to each write.
pub fn tag_of(value: &[u8]) -> String {
    let tag = value.split(|byte| *byte == b' ').next().unwrap_or_default();
    String::from_utf8_lossy(tag).into_owned()
}

/// The operations recorded by one worker thread.
#[derive(Debug)]
pub struct WorkerHistory {
    started: Instant,
    ops: Vec<Op>,
}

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

impl Recorder {
    /// Returns an empty per-worker history that shares this recorder's time origin.
    pub fn worker_history(&self) -> WorkerHistory {
        WorkerHistory { started: self.started, ops: Vec::new() }
    }

    /// Adds the operations of one worker.
    pub fn append(&mut self, history: WorkerHistory) {
        self.ops.extend(history.ops);
    }

    /// Sets each operation's shard to the result of `shard_of` for its key.
    pub fn assign_shards(&mut self, shard_of: impl Fn(&[u8]) -> Option<u64>) {
        for op in &mut self.ops {
            op.shard = shard_of(op.key.as_bytes());
        }
    }

    /// Summarizes the operations recorded so far.
    pub fn summary(&self) -> HistorySummary {
        HistorySummary::from_ops(&self.ops)
    }

    /// Returns all operations, sorted by start time.
    pub fn into_ops(mut self) -> Vec<Op> {
        self.ops.sort_by_key(|op| (op.call, op.client));
        self.ops
    }

    /// Writes all operations as JSON lines.
    pub fn write(self, to: impl io::Write) -> io::Result<()> {
        lincheck::write(&self.into_ops(), to)
    }
}

impl WorkerHistory {
    /// Returns the nanoseconds from the recorder's creation to `when`.
    fn elapsed_ns(&self, when: Instant) -> u64 {
        u64::try_from(when.duration_since(self.started).as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records a get and its result.
    pub fn record_get(&mut self, key: &[u8], span: CallSpan, reply: &ReadResult<'_>) {
        let mut op = self.op(key, Kind::Get, span);
        match reply {
            Ok(Some(value)) => {
                op.value = Some(tag_of(value.bytes));
                op.version = Some(value.version);
            }
            Ok(None) => {}
            Err(_) => op.outcome = Outcome::Failed,
        }
        self.ops.push(op);
    }

    /// Records a put and its result.
    pub fn record_put(&mut self, key: &[u8], value: &Bytes, span: CallSpan, reply: &Result<u64, Failure>) {
        let mut op = self.op(key, Kind::Put, span);
        op.value = Some(tag_of(value));
        self.ops.push(with_outcome(op, reply));
    }

    /// Records a delete and its result.
    pub fn record_delete(&mut self, key: &[u8], span: CallSpan, reply: &Result<u64, Failure>) {
        let op = self.op(key, Kind::Delete, span);
        self.ops.push(with_outcome(op, reply));
    }

    fn op(&self, key: &[u8], kind: Kind, span: CallSpan) -> Op {
        Op {
            client: span.client,
            key: String::from_utf8_lossy(key).into_owned(),
            kind,
            value: None,
            call: self.elapsed_ns(span.invoked),
            ret: Some(self.elapsed_ns(span.completed)),
            outcome: Outcome::Ok,
            version: None,
            shard: None,
        }
    }
}

/// Fills in a write's outcome from its reply. A write with an unknown outcome has no return time.
fn with_outcome(mut op: Op, reply: &Result<u64, Failure>) -> Op {
    match reply {
        Ok(version) => op.version = Some(*version),
        Err(Failure::Applied) => {}
        Err(Failure::NotApplied) => op.outcome = Outcome::Failed,
        Err(Failure::Unknown) => (op.outcome, op.ret) = (Outcome::Unknown, None),
    }
    op
}

/// Operation counts and the longest unavailable periods of a history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct HistorySummary {
    /// Number of operations. A batch counts once per key.
    pub operations: u64,
    /// Operations that succeeded.
    pub acknowledged: u64,
    /// Operations that were definitely not applied.
    pub failed: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Longest time between two consecutive successful replies, in ms.
    pub longest_gap_ms: f64,
    /// Longest such gap within any one shard, in ms; 0 if shards were not recorded.
    pub longest_shard_gap_ms: f64,
}

impl HistorySummary {
    fn from_ops(ops: &[Op]) -> HistorySummary {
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
            acknowledged: count(Outcome::Ok),
            failed: count(Outcome::Failed),
            unknown: count(Outcome::Unknown),
            longest_gap_ms: longest_gap_ms(all),
            longest_shard_gap_ms: shards.into_values().map(longest_gap_ms).fold(0.0, f64::max),
        }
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
    use crate::targets::VersionedValue;
    use std::time::Duration;

    #[test]
    fn lincheck_reads_the_recorded_history() {
        let mut recorder = Recorder::default();
        let mut history = recorder.worker_history();
        let (key, value) = (Bytes::from("k1"), Bytes::from("3.1 k1 filler"));
        let start = history.started;
        let t = |ms| start + Duration::from_millis(ms);
        let span = |from, until| CallSpan { client: 3, invoked: t(from), completed: t(until) };
        history.record_put(&key, &value, span(0, 1), &Ok(9));
        history.record_get(&key, span(2, 3), &Ok(Some(VersionedValue { bytes: &value, version: 9 })));
        history.record_put(&key, &Bytes::from("3.2 k1"), span(4, 5), &Err(Failure::Unknown));
        recorder.append(history);
        let mut lines = Vec::new();
        recorder.write(&mut lines).unwrap();
        let read = lincheck::read(lines.as_slice()).unwrap();
        assert_eq!(read.len(), 3);
        assert_eq!(read[1].value.as_deref(), Some("3.1"));
        assert_eq!(read[2].ret, None);
        assert!(lincheck::check(&read).is_ok());
    }

    #[test]
    fn gaps_are_reported_overall_and_per_shard() {
        let mut recorder = Recorder::default();
        let mut history = recorder.worker_history();
        let start = history.started;
        let mut wrote = |key: &'static str, ms, reply| {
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
        recorder.append(history);
        recorder.assign_shards(|key| key.first().map(|byte| u64::from(*byte)));
        let summary = recorder.summary();
        assert_eq!((summary.operations, summary.acknowledged, summary.failed, summary.unknown), (6, 4, 1, 1));
        assert_eq!((summary.longest_gap_ms, summary.longest_shard_gap_ms), (20.0, 45.0));
    }
}
