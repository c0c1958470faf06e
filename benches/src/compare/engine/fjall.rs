//! Adapter for fjall.
//!
//! A put reaches the journal with one `write` call (`PersistMode::Buffer`, the default). A synced batch uses
//! `PersistMode::SyncAll`. fjall has no write counters, so table bytes are estimated from the files in its directory.

use super::{KvEngine, WriteCounters};
use crate::compare::trial::{Compression, Trial};
use crate::data::Key;
use anyhow::Result;
use fjall::config::CompressionPolicy;
use fjall::{CompressionType, Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use std::time::Duration;

/// fjall's workers take tasks from a queue. If none has run for this long, the queue is assumed to be empty.
const QUIET_PERIOD: Duration = Duration::from_millis(300);

struct Fjall {
    database: Database,
    keyspace: Keyspace,
}

/// Opens fjall with the trial's memory sizes and compression. Other options keep their defaults: filters of at least 10
/// bits per key, 4 KiB blocks and leveled compaction.
pub fn open(trial: &Trial) -> Result<Box<dyn KvEngine>> {
    let database = Database::builder(&trial.dir).cache_size(trial.cache_bytes).open()?;
    let compression = match trial.compression {
        Compression::None => CompressionType::None,
        Compression::Lz4 => CompressionType::Lz4,
    };
    let options = || {
        KeyspaceCreateOptions::default()
            .max_memtable_size(trial.write_buffer_bytes)
            .data_block_compression_policy(CompressionPolicy::all(compression))
    };
    let keyspace = database.keyspace("default", options)?;
    Ok(Box::new(Fjall { database, keyspace }))
}

impl KvEngine for Fjall {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        Ok(self.keyspace.insert(key, value)?)
    }

    fn put_synced(&mut self, entries: &[(Key, &[u8])]) -> Result<()> {
        let mut batch = self.database.batch().durability(Some(PersistMode::SyncAll));
        entries.iter().for_each(|(key, value)| batch.insert(&self.keyspace, key, *value));
        Ok(batch.commit()?)
    }

    fn get(&mut self, key: &[u8], on_value: &mut dyn FnMut(&[u8])) -> Result<()> {
        if let Some(value) = self.keyspace.get(key)? {
            on_value(&value);
        }
        Ok(())
    }

    fn scan(&mut self, from: &[u8], limit: usize, on_entry: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        for entry in self.keyspace.range(from..).take(limit) {
            let (key, value) = entry.into_inner()?;
            on_entry(&key, &value);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        Ok(self.keyspace.rotate_memtable_and_wait()?)
    }

    fn is_busy(&mut self) -> Result<bool> {
        Ok(self.database.active_compactions() > 0 || self.database.outstanding_flushes() > 0)
    }

    fn quiet_period(&self) -> Duration {
        QUIET_PERIOD
    }

    fn close(self: Box<Self>) -> Result<WriteCounters> {
        Ok(WriteCounters::default())
    }
}
