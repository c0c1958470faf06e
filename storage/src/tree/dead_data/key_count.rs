//! Estimates the number of live keys in a tree, without disk I/O.
//!
//! Each memtable and each table adds its values, and subtracts the older entries that it hides. A memtable finds these
//! by testing a sample of its keys against the older data. A table knows them once
//! [`measure_hidden_bytes`](crate::tree::Compactor::measure_hidden_bytes) has run. Until then, only its tombstones are
//! taken to hide anything, as in RocksDB's `estimate-num-keys`.

use crate::disk::Disk;
use crate::tree::{Estimator, LookupKey};

/// The number of keys of one memtable that are tested.
const SAMPLE_KEYS: usize = 128;

impl<D: Disk> Estimator<'_, D> {
    /// Estimates the number of keys that have a value, in all keyspaces.
    ///
    /// The estimate is too high while heavy load overwrites flushed keys, and it includes expired values until a
    /// compaction drops them. The call makes up to 128 filter lookups per memtable and run, and changes nothing.
    pub fn estimate_keys(&self) -> u64 {
        let version = self.levels.version();
        let memtables = self.memtables.borrow();
        let log_time_ms = self.visibility.log_time_ms();
        let mut keys = 0_i64;
        for (at, memtable) in memtables.iter().enumerate() {
            let mut samples = 0;
            let mut added = 0;
            for (keyspace, key) in memtable.sample_keys().take(SAMPLE_KEYS) {
                let key = LookupKey::new(keyspace, key);
                let record = memtable.get(key.tree_key(), key.hash);
                let is_live = record.is_some_and(|record| record.as_of(log_time_ms).value.is_some());
                let hidden = memtables.iter().skip(at + 1).find_map(|older| older.get(key.tree_key(), key.hash));
                let was_live = match hidden {
                    Some(record) => record.as_of(log_time_ms).value.is_some(),
                    None => version.may_contain(key),
                };
                samples += 1;
                added = added + i64::from(is_live) - i64::from(was_live);
            }
            keys += added * memtable.entries() as i64 / samples.max(1);
        }
        for table in version.tables() {
            let properties = table.properties();
            let hidden = table.dead_data().hidden_entries.get().unwrap_or(properties.tombstones);
            // About half of the keys of an inherited table belong to the sibling.
            let is_shared = self.visibility.is_inherited_id(table.table_ref().id);
            let added = (properties.entries.saturating_sub(properties.tombstones) as i64).saturating_sub(hidden as i64);
            keys = keys.saturating_add(if is_shared { added / 2 } else { added });
        }
        keys.max(0) as u64
    }
}
