//! Writes the records of a backup to a keyspace of any type.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use indicatif::ProgressBar;
use ringkv::eventual::{Context, Counter, Lww, Resolve, Set, Siblings};
use ringkv::internal::{ClientExt, Detail, ErrorExt};
use ringkv::{Client, Error, Outcome};
use ringkv_process::errln;
use ringkv_process::machine::facts::wall_ms;
use ringkv_wire::limits::TTL_MS_MAX;
use ringkv_wire::status::Status;

use crate::Work;
use crate::layer::Merge;
use crate::line::escaped;
use crate::record::{POSITION_BYTES, Record, unpack};

/// A batch of concurrent writes ends with this many keys, or this many bytes.
const BATCH_KEYS: usize = 4096;
const BATCH_BYTES: usize = 4 << 20;
/// The most writes in flight. A coordinator of eventual writes waits only 2 s for its peers, so it gets fewer.
const STRONG_WRITES_MAX: usize = 2048;
const EVENTUAL_WRITES_MAX: usize = 256;
/// The number of omitted values whose keys are printed.
const WARNINGS_MAX: u64 = 100;

/// What one run of a restore could not write.
#[derive(Default)]
pub struct Totals {
    /// The keys whose TTL has run out since the backup.
    pub expired: u64,
    /// The values that only a merge of concurrent writes could add to their key, because they exceed its limits.
    pub omitted: u64,
}

/// The key in which a restore records how far it has come in one keyspace.
pub struct Checkpoint<'a> {
    /// A client of the keyspace that holds `key`.
    pub client: &'a Client,
    /// After each batch, its value is `+` and the last key of the batch.
    pub key: &'a str,
    /// The last key that an earlier run has written. It is empty if there is none.
    pub written: Bytes,
}

/// Writes the `records` after the checkpoint to the keyspace `name`, to which `client` is bound.
pub fn write_records<'a>(
    client: Client,
    name: &'a str,
    mut records: Merge,
    checkpoint: Checkpoint<'a>,
    totals: &'a mut Totals,
    bar: &'a ProgressBar,
) -> Work<'a, ()> {
    Box::pin(async move {
        let writer = Writer::new(client, name).await?;
        let (mut batch, mut bytes, mut has_more) = (Vec::new(), 0, true);
        while has_more {
            match records.next().await? {
                Some(record) if record.key <= checkpoint.written => bar.inc(1),
                Some(record) => {
                    bytes += record.bytes();
                    // Without the copy, each record could keep a whole segment of deleted keys in memory.
                    let (key, value) = (Bytes::copy_from_slice(&record.key), record.value.as_deref());
                    batch.push(Record { key, value: value.map(Bytes::copy_from_slice), ..record });
                }
                None => has_more = false,
            }
            if let Some(last) = batch.last().filter(|_| !has_more || batch.len() >= BATCH_KEYS || bytes >= BATCH_BYTES)
            {
                writer.write(&batch, totals).await?;
                checkpoint.client.put(checkpoint.key.to_owned(), [b"+", &last.key[..]].concat()).await?;
                bar.inc(batch.len() as u64);
                (batch, bytes) = (Vec::new(), 0);
            }
        }
        Ok(())
    })
}

/// Writes values to a keyspace of any type, for a restore or an import.
pub(crate) enum Writer {
    Strong(Client),
    Siblings(Siblings),
    Lww(Lww),
    Set(Set),
    Counter(Counter),
}

pub(crate) enum Written {
    Stored,
    Expired,
    Omitted,
}

impl Writer {
    /// Returns the writer of the keyspace `name`, to which `client` is bound.
    pub async fn new(client: Client, name: &str) -> anyhow::Result<Writer> {
        let map = client.map().await?;
        let info = map.keyspace(name).ok_or_else(|| Error::from(Detail::NoKeyspace(name.to_owned())))?;
        let Some(setting) = info.eventual else { return Ok(Writer::Strong(client)) };
        // A keyspace with W = 1 would otherwise count as restored while a single node has the data.
        let majority = map.pool(info.pool).and_then(|pool| pool.eventual).map_or(1, |pool| pool.majority());
        let copies = majority.max(setting.write_quorum.unwrap_or(1));
        Ok(match setting.resolve {
            Resolve::Siblings => Writer::Siblings(client.siblings(name).await?.strict().r(majority).w(copies)),
            Resolve::Lww => Writer::Lww(client.lww(name).await?.strict().w(copies)),
            Resolve::Set => Writer::Set(client.set(name).await?.strict().w(copies)),
            Resolve::Counter => Writer::Counter(client.counter(name).await?.strict().r(majority).w(copies)),
        })
    }

    /// Writes all values of `batch` concurrently.
    async fn write(&self, batch: &[Record], totals: &mut Totals) -> anyhow::Result<()> {
        let mut writes = Vec::with_capacity(batch.len());
        for Record { key, value, expiry_ms, .. } in batch {
            let value = value.clone().unwrap_or_default();
            if let Writer::Strong(_) = self {
                writes.push((key.clone(), value, *expiry_ms));
            } else {
                let values = unpack(value).filter(|_| key.len() > POSITION_BYTES).context("a record is malformed")?;
                writes.extend(values.into_iter().map(|value| (key.slice(POSITION_BYTES..), value, *expiry_ms)));
            }
        }
        let write = async |(key, value, expiry_ms): (Bytes, Bytes, u64)| {
            let ttl = match expiry_ms.saturating_sub(wall_ms()).min(TTL_MS_MAX) {
                _ if expiry_ms == 0 => None,
                0 => return (key, Ok(Written::Expired)),
                ttl_ms => Some(Duration::from_millis(ttl_ms)),
            };
            (key.clone(), self.put(key, value, ttl).await)
        };
        let mut results = stream::iter(writes).map(write).buffer_unordered(self.writes_max());
        while let Some((key, written)) = results.next().await {
            match written.with_context(|| format!("cannot write the key {}", escaped(&key)))? {
                Written::Stored => {}
                Written::Expired => totals.expired += 1,
                Written::Omitted => {
                    totals.omitted += 1;
                    if totals.omitted <= WARNINGS_MAX {
                        errln!("kvctl: a value of the key {} exceeds the key's limits, and is left out", escaped(&key));
                    }
                }
            }
        }
        Ok(())
    }

    pub fn writes_max(&self) -> usize {
        if let Writer::Strong(_) = self { STRONG_WRITES_MAX } else { EVENTUAL_WRITES_MAX }
    }

    /// Writes one value. That of a counter is the amount to add, as an `i128`.
    pub async fn put(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<Written, Error> {
        let stored = match self {
            Writer::Strong(client) => {
                let error = client.put(key, value).ttl(ttl).await.err();
                return error.filter(|error| error.outcome() != Outcome::Applied).map_or(Ok(Written::Stored), Err);
            }
            Writer::Siblings(siblings) => siblings.put(key.clone(), value.clone(), &Context::none()).await,
            Writer::Lww(lww) => lww.put(key.clone(), value.clone()).ttl(ttl).await,
            Writer::Set(set) => set.add(key.clone(), value.clone()).await,
            Writer::Counter(counter) => {
                let sum = value[..].try_into().ok().and_then(|sum| i128::from_le_bytes(sum).try_into().ok());
                let Some(sum) = sum else { return Ok(Written::Omitted) };
                counter.add(key.clone(), sum).await
            }
        };
        match (stored, self) {
            (Err(error), _) if let Some(&Detail::Underreplicated { wanted, .. }) = error.detail() => {
                self.repair(key, wanted).await.map(|()| Written::Stored)
            }
            (Err(error), _) if error.status() != Some(Status::ObjectFull) => Err(error),
            // The client may have repeated the write, and only the second copy did not fit.
            (Err(_), Writer::Siblings(all)) if all.get(key).await?.values.contains(&value) => Ok(Written::Stored),
            (Err(_), _) => Ok(Written::Omitted),
            (Ok(_), _) => Ok(Written::Stored),
        }
    }

    /// Spreads a write that is stored on too few replicas, by read repair. Repeating it could apply it twice.
    async fn repair(&self, key: Bytes, copies: u8) -> Result<(), Error> {
        match self {
            Writer::Strong(_) => Ok(()),
            Writer::Siblings(siblings) => siblings.r(copies).get(key).await.map(drop),
            Writer::Lww(lww) => lww.r(copies).get(key).await.map(drop),
            Writer::Set(set) => set.r(copies).members(key).await.map(drop),
            Writer::Counter(counter) => counter.r(copies).get(key).await.map(drop),
        }
    }
}
