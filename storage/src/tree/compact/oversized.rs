//! Cuts up the tables that are far above the engine's size limit, while there is still space for that.
//!
//! Such a table comes from a peer with a larger disk, or is older than the limit. On a full disk, a trim could not
//! rewrite it. See [`Engine::set_table_bytes_max`](crate::engine::Engine::set_table_bytes_max).

use crate::disk::Disk;
use crate::error::StorageError;
use crate::throttle::yield_budget::JobKind;
use crate::tree::Rewriter;
use crate::tree::run::LiveTable;

impl<D: Disk> Rewriter<'_, D> {
    /// Whether [`Rewriter::cut_oversized_table`] has work that fits into `free_bytes`.
    pub fn has_oversized_table(&self, free_bytes: u64) -> bool {
        self.next_oversized_table(free_bytes).is_some()
    }

    /// Rewrites one table of more than twice the limit, and at most `free_bytes`. Returns whether there was one.
    ///
    /// # Errors
    /// Fails on a disk error or on newly found corruption. Retrying is safe.
    pub async fn cut_oversized_table(&self, free_bytes: u64) -> Result<bool, StorageError> {
        let _guard = self.compaction_lock.lock().await;
        let Some(live) = self.next_oversized_table(free_bytes) else { return Ok(false) };
        let last_number = self.levels.version().live_tables().map(|it| it.entry.file.number).max();
        let running = self.engine.shares.begin(JobKind::Compaction);
        let result = self.compactor.rewrite_table(&live, &self.compactor.local_writer()).await;
        // A large value can make the output oversized too, and another rewrite would not change that.
        for new in self.levels.version().live_tables().filter(|it| Some(it.entry.file.number) > last_number) {
            self.indivisible_bytes.update(|bytes| bytes.max(new.entry.file.bytes));
        }
        drop((running, live));
        self.engine.purge_and_repin().await;
        result.map(|()| true)
    }

    fn next_oversized_table(&self, free_bytes: u64) -> Option<LiveTable<D>> {
        let indivisible_bytes = self.indivisible_bytes.get();
        let limit_bytes = self.engine.table_bytes_max.get().saturating_mul(2).max(indivisible_bytes);
        // The rewrite of an inherited table has its own schedule, and cuts it too.
        let is_due = |live: &&LiveTable<D>| {
            let bytes = live.entry.file.bytes;
            bytes > limit_bytes && bytes <= free_bytes && live.is_readable() && !self.visibility.is_inherited(live)
        };
        self.levels.version().live_tables().find(is_due).filter(|_| !self.levels.has_exempt_tables()).cloned()
    }
}
