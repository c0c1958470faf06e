//! Returns the disk space of the values that eventual replicas and hints have removed.
//!
//! To the engine, an eventual tombstone is an overwrite, and a small one causes no flush or compaction by its size. The
//! store instead compares the size of each tree with that of its objects.

use super::TOMBSTONE_BYTES;
use crate::store::handlers::EventualHandler;
use crate::store::shard_state::ShardState;
use ringkv_core::eventual::{Rows, ScanPurpose};
use ringkv_wire::ids::ShardId;

/// Removals of fewer bytes are not worth a flush, which also writes a checkpoint.
const FREED_BYTES_MIN: u64 = 64 << 10;
/// A disk that lacks space flushes a tree once its objects have shrunk by this fraction.
const FREED_DIVISOR: u64 = 8;

impl EventualHandler<'_> {
    /// Marks the trees that should be flushed or compacted for the sake of their removed values.
    pub(crate) fn find_removed_values(&mut self) {
        let lacks_space = self.wal.lacks_space(self.env);
        for ShardState { shard, tree, replica, maintenance, .. } in self.shards.eventual.values_mut() {
            let held = replica.journal().state();
            let removals = &mut maintenance.removals;
            removals.peak_bytes = removals.peak_bytes.max(held.bytes);
            let freed_bytes = removals.peak_bytes - held.bytes;
            removals.wants_flush =
                lacks_space && freed_bytes >= FREED_BYTES_MIN.max(removals.peak_bytes / FREED_DIVISOR);
            let may_have_tombstones = held.tombstones > 0 || *shard == ShardId::HINTS;
            let is_mostly_dead =
                may_have_tombstones && tree.levels().table_bytes() / 2 > held.bytes.max(FREED_BYTES_MIN);
            removals.wants_compaction = lacks_space || is_mostly_dead;
        }
    }

    /// Returns whether the WAL can take the removals that a scan's `rows` may cause.
    pub(super) fn has_room_for_removals(&self, purpose: &ScanPurpose, rows: &Rows) -> bool {
        let may_remove = matches!(purpose, ScanPurpose::Purge(_) | ScanPurpose::Hints);
        let bytes = rows.rows.iter().map(|(key, _)| key.len() + TOMBSTONE_BYTES).sum();
        !may_remove || self.wal.has_room(&self.env.config.limits, bytes, false)
    }
}
