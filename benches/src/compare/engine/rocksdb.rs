//! Adapter for RocksDB, linked against an installed library.
//!
//! The WAL is enabled, with one unsynced `write` call per put. Synced batches set `sync`. Compaction is leveled (the
//! default) with 2 background jobs, and Bloom filters use 10 bits per key. Filters and indexes are kept in the block
//! cache, so that one budget covers all table memory. Direct reads are enabled only in the `get-disk` workload; in the
//! others, every engine may use the page cache.

use super::{KvEngine, WriteCounters};
use crate::compare::trial::{Compression, Trial};
use crate::compare::workload::Workload;
use crate::data::Key;
use anyhow::{Context, Result};
use rocksdb::{BlockBasedOptions, Cache, DB, DBCompressionType, Options, WriteBatch, WriteOptions};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const BACKGROUND_JOBS: i32 = 2;
const FILTER_BITS_PER_KEY: f64 = 10.0;
/// Properties that count running or pending background jobs. RocksDB is idle when all are zero.
const BUSY_PROPERTIES: [&str; 4] = [
    "rocksdb.mem-table-flush-pending",
    "rocksdb.num-running-flushes",
    "rocksdb.compaction-pending",
    "rocksdb.num-running-compactions",
];
/// RocksDB may briefly appear idle between two background jobs.
const QUIET_PERIOD: Duration = Duration::from_millis(100);
/// The marker that precedes a JSON event in RocksDB's `LOG` file.
const EVENT_MARKER: &str = "EVENT_LOG_v1 ";

struct Rocksdb {
    db: DB,
    dir: PathBuf,
    sync_options: WriteOptions,
    baseline_micros: u64,
}

/// Opens RocksDB with the trial's memory sizes and compression.
pub fn open(trial: &Trial) -> Result<Box<dyn KvEngine>> {
    let mut table_options = BlockBasedOptions::default();
    table_options.set_block_cache(&Cache::new_lru_cache(trial.cache_bytes as usize));
    table_options.set_bloom_filter(FILTER_BITS_PER_KEY, false);
    table_options.set_cache_index_and_filter_blocks(true);
    table_options.set_pin_l0_filter_and_index_blocks_in_cache(true);
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_write_buffer_size(trial.write_buffer_bytes as usize);
    options.set_max_background_jobs(BACKGROUND_JOBS);
    options.set_block_based_table_factory(&table_options);
    options.set_use_direct_reads(trial.workload == Workload::GetDisk);
    options.set_compression_type(match trial.compression {
        Compression::None => DBCompressionType::None,
        Compression::Lz4 => DBCompressionType::Lz4,
    });
    let mut sync_options = WriteOptions::default();
    sync_options.set_sync(true);
    let db = DB::open(&options, &trial.dir)?;
    Ok(Box::new(Rocksdb { db, dir: trial.dir.clone(), sync_options, baseline_micros: 0 }))
}

impl KvEngine for Rocksdb {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        Ok(self.db.put(key, value)?)
    }

    fn put_synced(&mut self, entries: &[(Key, &[u8])]) -> Result<()> {
        let mut batch = WriteBatch::default();
        entries.iter().for_each(|(key, value)| batch.put(key, value));
        Ok(self.db.write_opt(batch, &self.sync_options)?)
    }

    fn get(&mut self, key: &[u8], on_value: &mut dyn FnMut(&[u8])) -> Result<()> {
        if let Some(value) = self.db.get_pinned(key)? {
            on_value(&value);
        }
        Ok(())
    }

    fn scan(&mut self, from: &[u8], limit: usize, on_entry: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        let mut entries = self.db.raw_iterator();
        entries.seek(from);
        for _ in 0..limit {
            let Some((key, value)) = entries.item() else { break };
            on_entry(key, value);
            entries.next();
        }
        Ok(entries.status()?)
    }

    fn flush(&mut self) -> Result<()> {
        Ok(self.db.flush()?)
    }

    fn is_busy(&mut self) -> Result<bool> {
        for property in BUSY_PROPERTIES {
            if self.db.property_int_value(property)?.is_some_and(|jobs| jobs > 0) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn quiet_period(&self) -> Duration {
        QUIET_PERIOD
    }

    fn reset_counters(&mut self) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.baseline_micros = now.as_micros() as u64;
    }

    fn close(self: Box<Self>) -> Result<WriteCounters> {
        let Rocksdb { db, dir, sync_options: _, baseline_micros } = *self;
        // The `LOG` file is complete only after the database is closed.
        drop(db);
        read_write_counters(&dir, baseline_micros)
    }
}

/// Sums the flush and compaction output that the `LOG` file records from `since_micros` (Unix time) on.
///
/// RocksDB's statistics have the same numbers, but enabling them would slow down the measured calls.
fn read_write_counters(dir: &Path, since_micros: u64) -> Result<WriteCounters> {
    let mut created = 0;
    let mut compacted = 0;
    for event in fs::read_to_string(dir.join("LOG"))?.lines().filter_map(|line| line.split_once(EVENT_MARKER)) {
        let event: Value = serde_json::from_str(event.1)?;
        let number = |name: &str| event.get(name).and_then(Value::as_u64).unwrap_or_default();
        if number("time_micros") < since_micros {
            continue;
        }
        match event.get("event").and_then(Value::as_str) {
            Some("table_file_creation") => created += number("file_size"),
            Some("compaction_finished") => compacted += number("total_output_size"),
            _ => {}
        }
    }
    let flushed =
        created.checked_sub(compacted).context("LOG reports more compaction output than table bytes created")?;
    Ok(WriteCounters { flushed_bytes: Some(flushed), compacted_bytes: Some(compacted), wal_bytes: None })
}
