//! Adapter for the embedded database of ringkv. As with RocksDB, direct I/O is enabled only in the `get-disk` workload.

use super::{KvEngine, WriteCounters};
use crate::compare::trial::{self, Trial};
use crate::compare::workload::Workload;
use crate::data::Key;
use anyhow::Result;
use ringkv_db::{Compression, Db, Durability, Tree};

struct Ringkv {
    db: Db,
    tree: Tree,
    /// Flushed and compacted bytes at the last `reset_counters` call.
    baseline: [u64; 2],
}

/// Opens the database with the trial's memory sizes and compression. Other options keep their defaults.
pub fn open(trial: &Trial) -> Result<Box<dyn KvEngine>> {
    let compression = match trial.compression {
        trial::Compression::None => Compression::None,
        trial::Compression::Lz4 => Compression::Lz4,
    };
    // `memtable_bytes` also covers memtables that are being flushed. Twice the write buffer size matches RocksDB, which
    // keeps up to two write buffers.
    let builder = Db::builder()
        .memtable_bytes(2 * trial.write_buffer_bytes as usize)
        .cache_bytes(trial.cache_bytes as usize)
        .compression(compression)
        .direct_io(trial.workload == Workload::GetDisk);
    let db = builder.open(&trial.dir)?;
    let tree = db.tree("default")?;
    Ok(Box::new(Ringkv { db, tree, baseline: [0; 2] }))
}

impl Ringkv {
    fn written(&self) -> [u64; 2] {
        let stats = self.db.stats();
        [stats.flushed_bytes, stats.compacted_bytes]
    }
}

impl KvEngine for Ringkv {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        Ok(self.tree.put(key, value)?)
    }

    fn put_synced(&mut self, entries: &[(Key, &[u8])]) -> Result<()> {
        let mut batch = self.db.batch();
        entries.iter().for_each(|(key, value)| batch.put(&self.tree, key, value));
        Ok(self.db.write(batch, Durability::Synced)?)
    }

    fn get(&mut self, key: &[u8], on_value: &mut dyn FnMut(&[u8])) -> Result<()> {
        if let Some(value) = self.tree.get(key)? {
            on_value(&value);
        }
        Ok(())
    }

    fn scan(&mut self, from: &[u8], limit: usize, on_entry: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        let mut entries = self.tree.range(from..);
        for _ in 0..limit {
            let Some((key, value)) = entries.next_borrowed()? else { break };
            on_entry(key, value);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.db.flush()?;
        Ok(self.db.wait_for_compaction()?)
    }

    fn reset_counters(&mut self) {
        self.baseline = self.written();
    }

    fn close(self: Box<Self>) -> Result<WriteCounters> {
        let [flushed, compacted] = self.written();
        let before = self.baseline;
        let [flushed_bytes, compacted_bytes] = [flushed - before[0], compacted - before[1]].map(Some);
        Ok(WriteCounters { flushed_bytes, compacted_bytes, wal_bytes: None })
    }
}
