//! Counts the dead entries that a scan skips, and charges their cost to the memtable or table that must be compacted.
//!
//! That is always the source of the key's newest record: merging it downward removes the key's older versions, and then
//! the record itself if it is dead.

use crate::compaction::picker::dead_data::{FREE_SKIPS, skip_cost};
use crate::sst::reader::DeadData;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The skipped entries of one scan that are not reported yet.
pub struct SkipMeter {
    /// Number of entries that the scan may still skip at no cost.
    free_skips: u32,
    skipped: Skipped,
    /// The table that was charged last, and its cost so far. Batching avoids an atomic operation per entry.
    table: Option<(Arc<DeadData>, u64)>,
}

/// The skips that the owner of a scan must record.
#[derive(Clone, Copy, Default)]
pub struct Skipped {
    /// Number of skipped entries, without the free ones.
    pub entries: u64,
    /// The cost that only a flush can remove.
    pub memtable_cost: u64,
}

impl Default for SkipMeter {
    fn default() -> SkipMeter {
        SkipMeter { free_skips: FREE_SKIPS, skipped: Skipped::default(), table: None }
    }
}

impl SkipMeter {
    /// Charges one skipped entry to `table`, or to the memtables. The scan has read `read_bytes` of its value.
    pub(crate) fn skip(&mut self, table: Option<&Arc<DeadData>>, read_bytes: usize) {
        if self.free_skips > 0 {
            self.free_skips -= 1;
            return;
        }
        self.skipped.entries += 1;
        let cost = skip_cost(read_bytes);
        match (table, &mut self.table) {
            (None, _) => self.skipped.memtable_cost += cost,
            (Some(table), Some((last, sum))) if Arc::ptr_eq(table, last) => *sum += cost,
            (Some(table), _) => {
                self.charge_table();
                self.table = Some((table.clone(), cost));
            }
        }
    }

    /// Ends a step of the scan, at a live entry or at the end. Returns the step's skips, if it had any that count.
    #[inline]
    pub fn finish_step(&mut self) -> Option<Skipped> {
        self.free_skips = FREE_SKIPS;
        (self.skipped.entries > 0).then(|| {
            self.charge_table();
            std::mem::take(&mut self.skipped)
        })
    }

    fn charge_table(&mut self) {
        if let Some((table, cost)) = self.table.take() {
            table.skip_cost.fetch_add(cost, Ordering::Relaxed);
        }
    }
}
