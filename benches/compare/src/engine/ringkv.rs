//! The engine of ringkv. As with RocksDB, tables bypass the page cache only in the row that reads from disk.

use super::{KvEngine, WriteCounters};
use crate::data::Key;
use crate::error::EngineError;
use crate::trial::{self, Trial};
use crate::workload::Workload;
use ringkv_storage::db::{Compression, Db, Durability, Tree};

struct Ringkv {
    db: Db,
    tree: Tree,
    /// Flushed and merged bytes at the mark.
    baseline: [u64; 2],
}

/// Opens it with the memory of this turn; all else as it comes.
pub fn open(trial: &Trial) -> Result<Box<dyn KvEngine>, EngineError> {
    let compression = match trial.compression {
        trial::Compression::None => Compression::None,
        trial::Compression::Lz4 => Compression::Lz4,
    };
    let builder = Db::builder()
        .memtable_bytes(2 * trial.write_buffer_bytes as usize)
        .cache_bytes(trial.cache_bytes as usize)
        .compression(compression)
        .direct_io(trial.row == Workload::GetDisk);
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
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        Ok(self.tree.put(key, value)?)
    }

    fn put_synced(&mut self, entries: &[(Key, &[u8])]) -> Result<(), EngineError> {
        let mut batch = self.db.batch();
        entries.iter().for_each(|(key, value)| batch.put(&self.tree, key, value));
        Ok(self.db.write(batch, Durability::Synced)?)
    }

    fn get(&mut self, key: &[u8], on_value: &mut dyn FnMut(&[u8])) -> Result<(), EngineError> {
        if let Some(value) = self.tree.get(key)? {
            on_value(&value);
        }
        Ok(())
    }

    fn scan(&mut self, from: &[u8], limit: usize, on_entry: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), EngineError> {
        let mut entries = self.tree.range(from..);
        for _ in 0..limit {
            let Some((key, value)) = entries.next_borrowed()? else { break };
            on_entry(key, value);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), EngineError> {
        self.db.flush()?;
        Ok(self.db.wait_for_compaction()?)
    }

    fn reset_counters(&mut self) {
        self.baseline = self.written();
    }

    fn close(self: Box<Self>) -> Result<WriteCounters, EngineError> {
        let ([flushed, compacted], before) = (self.written(), self.baseline);
        let [flushed_bytes, compacted_bytes] = [flushed - before[0], compacted - before[1]].map(Some);
        Ok(WriteCounters { flushed_bytes, compacted_bytes, log_bytes: None })
    }
}
