//! Background writers that record the outcome of every write, and a check that reads the keys back.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use ringkv::{Client, Outcome};
use tokio::task::JoinHandle;

/// Number of concurrent writer tasks, and of concurrent calls in [`check`].
pub const CALLERS: usize = 8;
/// Keys per write call.
const BATCH: usize = 16;
/// Keys per read call in [`check`].
const CHECK_BATCH: usize = 64;
/// A writer stops after this many acknowledged keys, which bounds its memory.
const RECORDED_KEYS_MAX: usize = 200_000;

type Pair = (Bytes, Bytes);

/// Handle to the running writer tasks.
pub struct Writers {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    tasks: Vec<JoinHandle<WriteOutcomes>>,
}

/// The written pairs, grouped by outcome. Every key is written only once.
#[derive(Debug, Default)]
pub struct WriteOutcomes {
    /// Acknowledged writes, which must be readable.
    pub acknowledged: Vec<Pair>,
    /// Writes with an unknown outcome, which may or may not be readable.
    pub unknown: Vec<Pair>,
    /// Rejected writes, which must not be readable.
    pub rejected: Vec<Pair>,
}

impl WriteOutcomes {
    /// Adds the writes of `other`.
    pub fn extend(&mut self, other: WriteOutcomes) {
        self.acknowledged.extend(other.acknowledged);
        self.unknown.extend(other.unknown);
        self.rejected.extend(other.rejected);
    }
}

impl Writers {
    /// Starts the writer tasks. Their keys begin with `prefix`, and each task waits for `pause` between its calls.
    pub fn start(client: &Client, prefix: &str, pause: Duration) -> Writers {
        let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let start = |caller| {
            tokio::spawn(write(client.clone(), format!("{prefix}/{caller}"), pause, stop.clone(), acknowledged.clone()))
        };
        let tasks = (0..CALLERS).map(start).collect();
        Writers { stop, acknowledged, tasks }
    }

    /// Returns the number of keys acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Stops the tasks and returns the outcomes of their writes.
    pub async fn stop(self) -> anyhow::Result<WriteOutcomes> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = WriteOutcomes::default();
        for caller in self.tasks {
            all.extend(caller.await.context("a writer task panicked")?);
        }
        Ok(all)
    }
}

async fn write(
    client: Client,
    caller: String,
    pause: Duration,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
) -> WriteOutcomes {
    let mut written = WriteOutcomes::default();
    let mut number = 0u64;
    while !stop.load(Ordering::Relaxed) && written.acknowledged.len() < RECORDED_KEYS_MAX {
        let mut pairs = Vec::with_capacity(BATCH);
        for _ in 0..BATCH {
            number += 1;
            let key = format!("{caller}/{number}");
            let value = format!(
                "caller {caller} wrote this as number {number}, {}",
                number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
            );
            pairs.push((Bytes::from(key), Bytes::from(value)));
        }
        let before = written.acknowledged.len();
        let replies = client.put_many(pairs.clone()).await;
        for (pair, reply) in pairs.into_iter().zip(replies) {
            match reply.map_err(|error| error.outcome()) {
                Ok(_) | Err(Outcome::Applied) => written.acknowledged.push(pair),
                Err(Outcome::Unknown) => written.unknown.push(pair),
                Err(Outcome::NotApplied) => written.rejected.push(pair),
            }
        }
        acknowledged.fetch_add((written.acknowledged.len() - before) as u64, Ordering::Relaxed);
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
    written
}

/// Key counts from a [`check`].
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct CheckResult {
    /// Keys with the expected value.
    pub matching: u64,
    /// Keys that were not found.
    pub absent: u64,
    /// Keys with a different value.
    pub different: u64,
    /// Keys whose read failed.
    pub unreadable: u64,
}

impl CheckResult {
    /// Returns the number of keys that did not read back with the expected value.
    pub fn mismatches(&self) -> u64 {
        self.absent + self.different + self.unreadable
    }
}

/// Reads every key in `pairs` and compares its value.
pub async fn check(client: &Client, pairs: &[Pair]) -> anyhow::Result<CheckResult> {
    let mut checked = CheckResult::default();
    let chunks = pairs.chunks(CHECK_BATCH).map(<[Pair]>::to_vec);
    // Keep up to `CALLERS` reads in flight.
    let mut in_flight = std::collections::VecDeque::new();
    for chunk in chunks {
        let client = client.clone();
        in_flight.push_back(tokio::spawn(async move { check_chunk(&client, chunk).await }));
        if in_flight.len() == CALLERS
            && let Some(oldest) = in_flight.pop_front()
        {
            checked.add(oldest.await.context("a reader task panicked")?);
        }
    }
    for chunk in in_flight {
        checked.add(chunk.await.context("a reader task panicked")?);
    }
    Ok(checked)
}

async fn check_chunk(client: &Client, pairs: Vec<Pair>) -> CheckResult {
    let mut checked = CheckResult::default();
    let replies = client.get_many(pairs.iter().map(|(key, _)| key)).await;
    for ((_, value), reply) in pairs.iter().zip(&replies) {
        match reply {
            Ok(Some(found)) if found.value() == value.as_ref() => checked.matching += 1,
            Ok(Some(_)) => checked.different += 1,
            Ok(None) => checked.absent += 1,
            Err(_) => checked.unreadable += 1,
        }
    }
    // A key without a reply counts as unreadable.
    checked.unreadable += pairs.len() as u64 - (checked.matching + checked.mismatches());
    checked
}

impl CheckResult {
    fn add(&mut self, other: CheckResult) {
        self.matching += other.matching;
        self.absent += other.absent;
        self.different += other.different;
        self.unreadable += other.unreadable;
    }
}
