//! Measures the bytes that a table *hides*: the values in older tables that its entries delete or overwrite.
//!
//! An average value size would not do, because a few keys can hold most of a tree's bytes. The measurement reads the
//! table once, and finds each key in the filters and indexes of the older tables. A value with a block of its own has
//! its size in the index. For smaller values, the measurement reads a sample.

use crate::compaction::activity::Load;
use crate::disk::Disk;
use crate::error::StorageError;
use crate::key::KeyRange;
use crate::limits::LAST_LEVEL;
use crate::sst::reader::Table;
use crate::throttle::yield_budget::{JobKind, YieldBudget};
use crate::tree::blocks::block_fetch::CachedFetcher;
use crate::tree::run::{LiveTable, Run};
use crate::tree::version::{Version, get_from_table};
use crate::tree::{Compactor, LookupKey};
use std::sync::Arc;

/// Number of small values that one measurement reads, if each of the table's keys matches one older table.
const SAMPLES: u64 = 256;

impl<D: Disk> Compactor<'_, D> {
    /// Whether [`Self::measure_hidden_bytes`] has work to do. The owner calls it when no compaction is due.
    pub fn needs_measurement(&self) -> bool {
        self.unmeasured_table(&self.levels.version()).is_some()
    }

    /// Measures the bytes that one table hides in older tables, which may make a compaction due.
    ///
    /// Each table is measured once per opening of the engine, and again after a trim below it. A table that cannot be
    /// read counts as hiding nothing, and [`Levels::corruption`](crate::tree::Levels::corruption) reports any
    /// corruption.
    pub async fn measure_hidden_bytes(&self) {
        let version = self.levels.version();
        let Some((run, live)) = self.unmeasured_table(&version) else { return };
        let (bytes, entries) = self.hidden_by(live, &version.runs[run + 1..]).await.unwrap_or((0, 0));
        if let Ok(table) = &live.table {
            table.dead_data().hidden_bytes.set(Some(bytes));
            table.dead_data().hidden_entries.set(Some(entries));
        }
        if !self.levels.is_retired() {
            self.levels.update_compaction_inputs(self.engine);
        }
    }

    /// Returns the next table to measure, and the position of its run. Under heavy load, only tables with tombstones
    /// are worth the time: overwrites cause compactions by their own size.
    fn unmeasured_table<'v>(&self, version: &'v Version<D>) -> Option<(usize, &'v LiveTable<D>)> {
        let is_heavy = self.levels.load() == Load::Heavy;
        let is_wanted = |table: &Arc<Table<D>>| {
            table.dead_data().hidden_bytes.get().is_none() && (!is_heavy || table.properties().tombstones > 0)
        };
        let tables =
            version.runs.iter().enumerate().flat_map(|(at, run)| run.live_tables().iter().map(move |t| (at, t)));
        let mut upper = tables.take_while(|(_, live)| live.entry.level < LAST_LEVEL);
        upper.find(|(_, live)| live.is_readable() && live.table.as_ref().is_ok_and(is_wanted))
    }

    /// Returns the bytes and the number of the entries that `live` hides in the `older` runs.
    async fn hidden_by(&self, live: &LiveTable<D>, older: &[Arc<Run<D>>]) -> Result<(u64, u64), StorageError> {
        let stride = live.table.as_ref().map_or(0, |table| table.properties().entries).div_ceil(SAMPLES).max(1);
        let mut iter = live.iter(KeyRange::all());
        let mut yielder = YieldBudget::for_job(&self.engine.shares, JobKind::Compaction);
        let cache = CachedFetcher { cache: &self.engine.cache, fetcher: &self.engine.reads_in_flight };
        // A larger block has only one entry, even in the tables to which release 0.4 gave 4 times the usual block size.
        let shared_bytes_max = 8 * self.engine.options.block_bytes;
        let mut hidden_bytes = 0;
        let mut hidden_entries = 0;
        let mut matches = vec![0_u64; older.len()];
        while iter.next().await? {
            let Some((keyspace, key)) = iter.key() else { break };
            let key = LookupKey::new(keyspace, key);
            for (run, matches) in older.iter().zip(&mut matches) {
                let table = run.table_for(key.tree_key()).and_then(|live| live.table.as_ref().ok());
                let Some(table) = table.filter(|table| !table.is_corrupt() && table.may_contain(key.hash)) else {
                    continue;
                };
                let block = table.index().and_then(|index| index.handle(index.find(key.tree_key())?));
                let has_filter = table.filter().is_some();
                hidden_entries += u64::from(has_filter);
                let is_large = |bytes: u32| has_filter && bytes as usize > shared_bytes_max;
                if let Some(block) = block.filter(|block| is_large(block.bytes)) {
                    hidden_bytes += u64::from(block.bytes);
                    break;
                }
                // The first match is read and counts once, so that a table with few matches is measured too.
                if matches.is_multiple_of(stride) {
                    let found = get_from_table(table, &cache, block.map(|block| block.number), key).await?.value();
                    let bytes = found.map_or(0, |found| stored_bytes(table, key.key.len() + found.value.len()));
                    hidden_bytes += if *matches == 0 { bytes } else { bytes * stride };
                }
                *matches += 1;
                // The table has the key almost certainly, and its own measurement counts the still older values.
                if has_filter {
                    break;
                }
            }
            yielder.consume(key.key.len()).await;
        }
        Ok((hidden_bytes, hidden_entries))
    }
}

/// Estimates the file bytes of an entry with `entry_bytes` of key and value, from the compression ratio of `table`.
fn stored_bytes<D: Disk>(table: &Table<D>, entry_bytes: usize) -> u64 {
    let raw_bytes = table.properties().key_bytes.saturating_add(table.properties().value_bytes).max(1);
    (entry_bytes as u64).saturating_mul(table.footer().blocks_bytes) / raw_bytes
}
