//! The interface through which callers record a history. `kvbench` implements it in the format of `lincheck`.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::target::{CasResult, Expected, Failure, HeldLock, ListStep, ReadResult, TransactionResult};

/// Receives the completed calls of all workers.
pub trait History: Send + Sync {
    /// Records a get and its result.
    fn record_get(&self, key: &[u8], span: CallSpan, reply: &ReadResult<'_>);
    /// Records a put and its version.
    fn record_put(&self, key: &[u8], value: &[u8], span: CallSpan, reply: &Result<u64, Failure>);
    /// Records a delete and its version.
    fn record_delete(&self, key: &[u8], span: CallSpan, reply: &Result<u64, Failure>);
    /// Records a compare-and-set that writes the value with `tag`, or that deletes the key if there is no tag.
    fn record_cas(&self, key: &[u8], expected: &Expected, tag: Option<String>, span: CallSpan, reply: &CasResult);
    /// Records an increment by 1, with its sum and version.
    fn record_increment(&self, key: &[u8], span: CallSpan, reply: &Result<(i64, u64), Failure>);
    /// Records what the holder of a lock did. `owner` is unique to this acquisition.
    fn record_lock(&self, key: &[u8], owner: &str, ttl: Duration, span: CallSpan, lock: &HeldLock);
    /// Records a transaction on lists. A plain get or append of a list is a transaction with one step.
    fn record_transaction(&self, steps: &[ListStep], span: CallSpan, reply: &TransactionResult);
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
