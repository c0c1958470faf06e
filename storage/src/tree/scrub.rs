//! Scrubbing: verifies the tables of a tree incrementally, to find corruption in data that is rarely read.

use crate::disk::Disk;
use crate::error::StorageError;
use crate::sst::verify::scrub::scrub_table;
use crate::tree::Scrubber;

/// Position of a scrub pass: a file number and an offset in that file. The default value starts a new pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScrubCursor {
    table: u64,
    offset: u64,
    /// Highest file number at the start of the pass. Newer tables wait for the next pass, or a pass over a busy tree
    /// would never end.
    last_table: u64,
}

impl<D: Disk> Scrubber<'_, D> {
    /// Reads the corrupt tables again, and clears the mark of each that verifies in full.
    ///
    /// A table that could not be opened stays closed. If [`Levels::corruption`](super::Levels::corruption) remains
    /// after a success, the engine must be opened again.
    ///
    /// # Errors
    /// The error of a table that is still corrupt or unreadable.
    pub fn recheck(&self) -> impl Future<Output = Result<(), StorageError>> + use<D> {
        let version = self.levels.version();
        let engine = self.engine.clone();
        async move {
            let mut result = Ok(());
            for live in version.live_tables().filter(|live| !live.is_readable()) {
                result = result.and(match &live.table {
                    Ok(table) => scrub_table(table, 0, u64::MAX).await.map(|_| table.set_corruption(None)),
                    Err(_) => engine.open_table_lenient(live.entry.file).await.map(drop),
                });
            }
            result
        }
    }

    /// Verifies about `bytes` bytes starting at `from`, and stops early at the end of a table.
    ///
    /// Returns the next cursor (`None` when the pass is complete) and the number of bytes read. After an error, the
    /// pass continues with the next table. [`Levels::corruption`](super::Levels::corruption) reports any corruption
    /// found, and later passes skip that table.
    pub fn scrub(&self, from: ScrubCursor, bytes: u64) -> impl Future<Output = (Option<ScrubCursor>, u64)> + use<D> {
        let version = self.levels.version();
        async move {
            let last_table = match from.last_table {
                0 => version.tables().map(|table| table.table_ref().number).max().unwrap_or(0),
                last_table => last_table,
            };
            let is_left = |number: u64| (from.table..=last_table).contains(&number);
            let tables =
                version.tables().filter(|table| is_left(table.table_ref().number) && table.corruption().is_none());
            let Some(table) = tables.min_by_key(|table| table.table_ref().number) else { return (None, 0) };
            let number = table.table_ref().number;
            let offset = if number == from.table { from.offset } else { 0 };
            let next_table = Some(ScrubCursor { table: number + 1, offset: 0, last_table });
            // An unpinned index is read again for each step over the blocks, so count its bytes too.
            let reads_index = table.index().is_none() && offset < table.footer().blocks_bytes;
            let index_bytes = if reads_index { table.pinnable_bytes().0 as u64 } else { 0 };
            match scrub_table(table, offset, bytes).await {
                Ok(Some(next)) => {
                    (Some(ScrubCursor { table: number, offset: next, last_table }), next - offset + index_bytes)
                }
                Ok(None) => (next_table, table.table_ref().bytes - offset + index_bytes),
                Err(_) => (next_table, bytes),
            }
        }
    }
}
