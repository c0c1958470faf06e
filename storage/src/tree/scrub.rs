//! A slow walk over all tables of a tree, to find rot that nobody reads.

use crate::disk::Disk;
use crate::sst::verify::scrub::scrub_table;
use crate::tree::Tree;

/// Where a walk over a tree's tables goes on: by file number, and by offset in that file; the default: where one begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScrubCursor {
    table: u64,
    offset: u64,
    /// The highest number when the walk began: what is written meanwhile is the next one's, else a busy tree's walk would have no end.
    last_table: u64,
}

impl<D: Disk> Tree<D> {
    /// Checks the next `bytes` bytes or so, at most to the end of a table. Answers where to go on and how many bytes were
    /// read; no place when all tables have been walked. What is wrong is found in [`Tree::damage`] afterwards, and that table
    /// is left alone.
    pub fn scrub(&self, from: ScrubCursor, bytes: u64) -> impl Future<Output = (Option<ScrubCursor>, u64)> + 'static {
        let version = self.state.version();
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
            // An index that is not in memory is read for each piece of the blocks.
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
