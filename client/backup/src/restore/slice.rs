//! Writes the slices of one keyspace in batches, with a checkpoint after each batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use ringkv::{Client, Error, ErrorKind, Lock, Outcome};
use ringkv_admin::ClusterClock;
use ringkv_wire::limits::TTL_MS_MAX;

use super::writer::{BATCH_BYTES, BATCH_KEYS, Writer, Written};
use crate::layer::Merge;
use crate::layer::record::{POSITION_BYTES, Record, unpack};
use crate::line::escaped;
use crate::manifest::Slice;
use crate::reporter::Reporter;
use crate::repository::Repository;

/// The checkpoint of a finished slice. That of a begun one is `+` and the last key that is known to be written.
const DONE: &[u8] = b"done";
const CHECKPOINT_FAILED: &str = "cannot save a checkpoint";
/// The number of omitted values whose keys are reported.
const WARNINGS_MAX: u64 = 100;
/// The attempts of a write. Each ends with the lock's TTL, which is too short for a store that throttles writes.
const ATTEMPTS_MAX: u32 = 6;

/// The keys of a slice that one pass over it writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Keys {
    All,
    /// The keys without a TTL.
    Lasting,
    Expiring,
}

impl Keys {
    /// Returns the end of the pass's checkpoint key.
    pub fn suffix(self) -> &'static str {
        match self {
            Keys::All => "",
            Keys::Lasting => "/lasting",
            Keys::Expiring => "/expiring",
        }
    }

    fn contain(self, record: &Record) -> bool {
        self == Keys::All || (self == Keys::Expiring) == (record.expiry_ms != 0)
    }
}

/// The state that the slices of one keyspace share.
pub struct SliceLoader {
    pub repository: Repository,
    pub writer: Writer,
    /// The most writes of one slice in flight.
    pub writes_max: usize,
    /// A client of the keyspace with the checkpoints.
    pub progress: Client,
    pub lock: Arc<Lock>,
    pub clock: ClusterClock,
    pub reporter: Arc<dyn Reporter>,
    pub expired: AtomicU64,
    pub omitted: AtomicU64,
}

impl SliceLoader {
    /// Writes those `keys` of `slice` that come after its `checkpoint`.
    pub async fn load(self: Arc<Self>, slice: Slice, keys: Keys, checkpoint: String) -> anyhow::Result<()> {
        let state = self.progress.get(checkpoint.clone()).await?;
        // The condition keeps a run that has lost the lock from moving the checkpoint back.
        let save =
            |state: Vec<u8>, version: Option<u64>| self.progress.put(checkpoint.clone(), state).if_version(version);
        let mut version = state.as_ref().map(|found| found.version);
        // An earlier run may have written any part of the batch after its checkpoint.
        let (written, mut may_repeat) = match state.map(|found| found.value) {
            Some(state) if state == DONE => {
                self.reporter.advance(if keys == Keys::Expiring { 0 } else { slice.content.keys });
                return Ok(());
            }
            Some(state) => (state.slice(state.len().min(1)..), true),
            None => {
                version = Some(save(b"+".to_vec(), None).await.context(CHECKPOINT_FAILED)?.version);
                (Bytes::new(), false)
            }
        };
        let mut records = Merge::open(&self.repository, &slice).await?;
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(record) = records.next().await? {
            if !keys.contain(&record) {
                continue;
            }
            if record.key <= written {
                self.reporter.advance(1);
                continue;
            }
            bytes += record.bytes();
            // Without the copy, each record could keep a whole segment of deleted keys in memory.
            batch.push(record.compacted());
            if batch.len() >= BATCH_KEYS || bytes >= BATCH_BYTES {
                self.write_batch(batch, may_repeat).await?;
                version =
                    Some(save([b"+", &record.key[..]].concat(), version).await.context(CHECKPOINT_FAILED)?.version);
                batch = Vec::new();
                bytes = 0;
                may_repeat = false;
            }
        }
        self.write_batch(batch, may_repeat).await?;
        save(DONE.to_vec(), version).await.context(CHECKPOINT_FAILED)?;
        Ok(())
    }

    /// Writes all values of `batch` concurrently.
    async fn write_batch(&self, batch: Vec<Record>, may_repeat: bool) -> anyhow::Result<()> {
        let keys = batch.len();
        let mut writes = Vec::with_capacity(batch.len());
        for Record { key, value, expiry_ms, .. } in batch {
            let value = value.unwrap_or_default();
            if let Writer::Strong(_) = self.writer {
                writes.push(Ok((key, value, expiry_ms)));
            } else {
                let values = unpack(value).filter(|_| key.len() > POSITION_BYTES).context("a record is malformed")?;
                writes.extend(values.into_iter().map(|value| Ok((key.slice(POSITION_BYTES..), value, expiry_ms))));
            }
        }
        stream::iter(writes).try_for_each_concurrent(self.writes_max, |write| self.write(write, may_repeat)).await?;
        self.reporter.advance(keys as u64);
        Ok(())
    }

    async fn write(&self, (key, value, expiry_ms): (Bytes, Bytes, u64), may_repeat: bool) -> anyhow::Result<()> {
        let left = || Duration::from_millis(expiry_ms.saturating_sub(self.clock.now_ms()).min(TTL_MS_MAX));
        let may_retry = |error: &Error| {
            error.kind() == ErrorKind::Timeout
                && (error.outcome() == Outcome::NotApplied
                    || !matches!(self.writer, Writer::Counter(_) | Writer::Siblings(_)))
        };
        let lock = Some(&*self.lock);
        let mut attempts = 0;
        let mut written = loop {
            let written = match (expiry_ms != 0).then(left) {
                Some(Duration::ZERO) => {
                    self.expired.fetch_add(1, Relaxed);
                    return Ok(());
                }
                ttl if may_repeat => Box::pin(self.writer.put_once(key.clone(), value.clone(), ttl, lock)).await,
                ttl => self.writer.put(key.clone(), value.clone(), ttl, lock).await,
            };
            attempts += 1;
            if attempts == ATTEMPTS_MAX || !written.as_ref().is_err_and(may_retry) {
                break written;
            }
        };
        for _ in attempts..ATTEMPTS_MAX {
            written = match written {
                Err(error) => Box::pin(self.writer.spread(key.clone(), error)).await,
                stored => stored,
            };
        }
        if let Written::Omitted = written.with_context(|| format!("cannot write the key {}", escaped(&key)))?
            && self.omitted.fetch_add(1, Relaxed) < WARNINGS_MAX
        {
            self.reporter
                .warn(&format!("a value of the key {} exceeds the key's limits, and is left out", escaped(&key)));
        }
        Ok(())
    }
}
